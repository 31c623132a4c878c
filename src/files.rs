//! Reads files with a size limit, so that a wrong path never exhausts memory.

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
}
