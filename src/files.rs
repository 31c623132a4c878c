//! Reads files with a size limit, so that a wrong path never exhausts memory, and decodes their text.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use crate::units::human_bytes;

/// The size limit for a configuration file, and for a file with several credentials, such as `.pgpass`.
pub(crate) const SETTINGS_BYTES_MAX: u64 = 1 << 20;
/// The size limit for one password, key or token.
pub(crate) const SECRET_BYTES_MAX: u64 = 64 << 10;
/// The size limit for certificates, keys, key stores and revocation lists.
pub(crate) const TLS_BYTES_MAX: u64 = 16 << 20;
/// The size limit for `/etc/passwd`.
pub(crate) const PASSWD_BYTES_MAX: u64 = 16 << 20;

/// The files in which systems keep their CA certificates.
const CA_BUNDLES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/usr/local/share/certs/ca-root-nss.crt",
];

/// Returns the file with the system's CA certificates.
pub(crate) fn system_ca_bundle() -> Option<&'static Path> {
    CA_BUNDLES.iter().map(Path::new).find(|path| path.exists())
}

/// Reads a file of at most `limit` bytes. A larger file fails with [`io::ErrorKind::FileTooLarge`].
pub(crate) fn read_limited(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut bytes = Vec::new();
    // A pipe or a device reports no length, so the read has its own limit.
    if file.metadata()?.len() > limit || file.take(limit.saturating_add(1)).read_to_end(&mut bytes)? as u64 > limit {
        let text = format!("it is larger than the limit of {}; check the path", human_bytes(limit));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a text file of at most `limit` bytes, and decodes it with [`text`].
pub(crate) fn read_text(path: &Path, limit: u64) -> io::Result<String> {
    text(&read_limited(path, limit)?)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as PowerShell and Notepad save it.
pub(crate) fn text(bytes: &[u8]) -> io::Result<String> {
    match decode(bytes)? {
        (text, false) => Ok(text),
        (text, true) => {
            let line = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default().matches('\n').count() + 1;
            Err(not_text(&format!("line {line} is not valid UTF-8")))
        }
    }
}

/// Like [`text`], but replaces invalid bytes. It serves the files that walpost shares with other programs, in which a
/// line of no concern to walpost may have another encoding.
pub(crate) fn lossy_text(bytes: &[u8]) -> io::Result<String> {
    Ok(decode(bytes)?.0)
}

/// Returns the text, and whether invalid bytes were replaced.
fn decode(bytes: &[u8]) -> io::Result<(String, bool)> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(not_text(
            "it contains zero bytes, so it is not a text file, or is UTF-16 without a byte order mark",
        ));
    }
    Ok((text.into_owned(), is_malformed))
}

fn not_text(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{why}; save it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_up_to_the_limit_and_refused_beyond_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "1234").unwrap();
        assert_eq!(read_limited(file.path(), 4).unwrap(), b"1234");
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read_limited(path, 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        }
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        let utf16 = || "\u{feff}é\r\n".encode_utf16();
        let little = Vec::from_iter(utf16().flat_map(u16::to_le_bytes));
        let big = Vec::from_iter(utf16().flat_map(u16::to_be_bytes));
        for bytes in [&little, &big, "\u{feff}é\r\n".as_bytes(), "é\r\n".as_bytes()] {
            assert_eq!(text(bytes).unwrap(), "é\r\n");
        }
        assert!(text(b"a\nb\xe9").unwrap_err().to_string().contains("line 2 is not valid UTF-8"));
        assert_eq!(lossy_text(b"a\nb\xe9").unwrap(), "a\nb\u{fffd}");
        assert!(lossy_text(b"a\0b\0").unwrap_err().to_string().contains("UTF-16"));
        assert!(text(&[0xff, 0xfe, 0x41]).is_err());
    }
}
