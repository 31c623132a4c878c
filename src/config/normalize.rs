//! Removes the quotes, whitespace and encodings that editors, shells, Docker and Kubernetes leave around a value. The
//! values from all sources pass through this module. Only [`file()`] performs I/O.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Pairs of opening and closing quotes, including the typographic ones that editors and chat programs substitute.
const QUOTES: [(char, char); 6] = [('"', '"'), ('\'', '\''), ('“', '”'), ('„', '“'), ('‘', '’'), ('«', '»')];

/// Returns whether a character is whitespace, a byte order mark or a DOS end-of-file mark.
fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\0' | '\u{1a}' | '\u{200b}' | '\u{feff}')
}

pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// Removes whitespace and one pair of surrounding quotes, which `docker --env-file` and many templates keep.
pub(crate) fn clean(text: &str) -> &str {
    let text = trim(text);
    quoted(text).map_or(text, trim)
}

/// Returns the text inside a pair of surrounding quotes.
fn quoted(text: &str) -> Option<&str> {
    let between = |(open, close)| text.strip_prefix(open)?.strip_suffix(close).filter(|inside| !inside.contains(close));
    QUOTES.into_iter().find_map(between)
}

/// Removes a trailing comment, as in `shop # the shop`, which `docker --env-file` keeps. A quoted value is left intact,
/// and so are SQL's operators `#>`, `#>>` and `#-` and its string constants.
pub(crate) fn without_comment(text: &str) -> &str {
    let text = trim(text);
    if quoted(text).is_some() {
        return text;
    }
    let comment = text.match_indices('#').find(|(at, _)| {
        let (before, after) = (&text[..*at], &text[at + 1..]);
        let is_in_constant = before.matches('\'').count() % 2 == 1 && after.contains('\'');
        before.ends_with(is_blank) && !after.starts_with(['>', '-']) && !is_in_constant
    });
    comment.map_or(text, |(at, _)| trim(&text[..at]))
}

/// Extracts a secret, or returns the reason why the input is ambiguous. A quoted secret keeps the whitespace at its
/// ends.
pub(crate) fn secret(text: &str) -> Result<&str, &'static str> {
    let text = trim(text);
    if text.contains("-----BEGIN ") {
        return Ok(text);
    }
    let text = of_env_file(text).unwrap_or(text);
    if let Some(inside) = quoted(text) {
        return Ok(inside);
    }
    if text.contains(['\n', '\r']) {
        return Err("contains a line break, but a secret must be a single line");
    }
    let scheme = text.split_once("://").map(|(scheme, _)| scheme);
    if scheme.is_some_and(names_postgres) {
        return Ok(without_comment(text));
    }
    // Any other secret may contain a URL too. It is not cut at a `#`, and may have any form.
    if scheme.is_none() && serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(text).is_ok() {
        return Err("is a JSON object; use only the field that contains the secret");
    }
    if let [_, port, _, _, _] = text.split(':').collect::<Vec<_>>().as_slice()
        && scheme.is_none()
        && (*port == "*" || port.parse::<u16>().is_ok())
    {
        return Err("is a line of a .pgpass file; use only the password, or set PGPASSFILE to that file");
    }
    match text.contains(" # ") {
        true => Err(
            "contains ` # `; remove the comment, or put the value in quotes if these characters are part of the secret",
        ),
        false => Ok(text),
    }
}

/// Returns whether the scheme of a URL denotes Postgres, as do `postgresql+psycopg`, `pdo_pgsql` and `ecto`.
pub(crate) fn names_postgres(scheme: &str) -> bool {
    const PARTS: [&str; 7] = ["postgre", "postgis", "pgsql", "psql", "timescale", "psycopg", "asyncpg"];
    const NAMES: [&str; 5] = ["pg", "pgx", "pgx4", "pgx5", "ecto"];
    let name = scheme.split('+').next().unwrap_or_default().to_ascii_lowercase();
    NAMES.contains(&name.as_str()) || PARTS.iter().any(|part| name.contains(part))
}

/// Extracts the value from a line of an `.env` file, such as `POSTGRES_PASSWORD=...`.
fn of_env_file(text: &str) -> Option<&str> {
    const LAST: [&str; 7] = ["URL", "URI", "DSN", "PASSWORD", "SECRET", "TOKEN", "PASSPHRASE"];
    let (name, value) = text.strip_prefix("export ").unwrap_or(text).split_once('=')?;
    let is_name = name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
    // A value that ends with `==` is base64 and not an assignment.
    (is_name && !value.trim_matches('=').is_empty() && LAST.iter().any(|last| name.ends_with(last)))
        .then(|| trim(value))
}

/// Removes case and punctuation from a name, so that `on-poison`, `onPoison` and `ON_POISON` are equal.
pub(crate) fn fold(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Splits a list such as `a,b` or `["a", "b"]`. `separators` are accepted in addition to commas, and empty items are
/// ignored. A separator inside a string constant, as in `status = 'a,b'` or `body->>'a,b'`, belongs to its item.
pub(crate) fn items(text: &str, separators: &[char]) -> Vec<String> {
    if let Ok(items) = serde_json::from_str::<Vec<String>>(text) {
        return items;
    }
    // `[::1]` is an address.
    let inside = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let text = inside.filter(|inside| !inside.contains(['[', ']', ':']) || inside.contains('"')).unwrap_or(text);
    let mut items = Vec::new();
    let mut start = 0;
    for (at, separator) in text.match_indices(|c: char| matches!(c, ',' | '\n') || separators.contains(&c)) {
        if !(ends_inside_constant(&text[start..at]) && text[at..].contains('\'')) {
            items.push(&text[start..at]);
            start = at + separator.len();
        }
    }
    items.push(&text[start..]);
    items.into_iter().map(clean).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns whether `text` ends inside a string constant. A constant must follow `=` or an arrow, which distinguishes
/// its opening quote from an apostrophe.
fn ends_inside_constant(text: &str) -> bool {
    let opening = text.match_indices('\'').find(|(at, _)| trim(&text[..*at]).ends_with(['=', '>']));
    opening.is_some_and(|(at, _)| text[at..].matches('\'').count() % 2 == 1)
}

/// Splits a map such as `a=b,c=d` or `{"a": "b"}`.
pub(crate) fn members(text: &str) -> Result<Vec<(String, String)>, String> {
    if let Ok(members) = serde_json::from_str::<BTreeMap<String, String>>(text) {
        return Ok(members.into_iter().collect());
    }
    let text = text.strip_prefix('{').and_then(|text| text.strip_suffix('}')).unwrap_or(text);
    let member = |(index, item): (usize, &String)| match item.split_once('=') {
        Some((name, value)) => Ok((clean(name).to_owned(), clean(value).to_owned())),
        None => Err(format!("item {} is not of the form name=value", index + 1)),
    };
    items(text, &[]).iter().enumerate().map(member).collect()
}

/// Converts a setting's value to a path, and resolves a relative path against `base`.
pub(crate) fn path(text: &str, base: &Path) -> PathBuf {
    let text = clean(text);
    let text = text.strip_prefix("file://").unwrap_or(text);
    match (text.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest),
        _ => base.join(text),
    }
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell and Notepad save it.
pub(crate) fn file(path: &Path, limit: u64) -> io::Result<String> {
    decode(crate::files::read_limited(path, limit)?)
}

/// Decodes the bytes of a text file in the same way as [`file()`].
pub(crate) fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes[2..].as_chunks::<2>();
        let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
        text.ok()
            .filter(|_| rest.is_empty())
            .ok_or_else(|| wrong("the file has a UTF-16 byte order mark, but is not valid UTF-16".to_owned()))
    };
    match bytes.as_slice() {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        [first, 0, ..] if *first != 0 => {
            Err(wrong("the file is UTF-16 without a byte order mark; save it as UTF-8".to_owned()))
        }
        _ => {
            let text = String::from_utf8(bytes).map_err(|error| {
                let valid = error.utf8_error().valid_up_to();
                let line = error.as_bytes()[..valid].iter().filter(|byte| **byte == b'\n').count() + 1;
                wrong(format!("line {line} is not valid UTF-8; save the file as UTF-8"))
            })?;
            Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
        }
    }
}

fn wrong(text: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_characters_around_a_value_are_removed() {
        for written in [
            "shop",
            " shop ",
            "shop\n",
            "shop\r\n\n",
            "\u{feff}shop",
            "\"shop\"",
            "'shop'",
            "\" shop \"",
            "“shop”",
            "shop\u{a0}",
            "\u{feff}\"shop\"\r\n",
        ] {
            assert_eq!(clean(written), "shop", "{written:?}");
        }
        for kept in ["o'clock", "\"a\",\"b\"", "it's 'one'", "\""] {
            assert_eq!(clean(kept), kept);
        }
    }

    #[test]
    fn a_comment_is_removed_unless_it_is_quoted() {
        for written in ["shop # note", "shop\t#note", "\"shop\" # note", "shop #"] {
            assert_eq!(clean(without_comment(written)), "shop", "{written:?}");
        }
        assert_eq!(clean(without_comment("a#b")), "a#b");
        for sql in ["payload #>> '{a}' = 'x'", "payload #- '{a}'", "kind = 'order #1'"] {
            assert_eq!(without_comment(sql), sql);
            assert_eq!(without_comment(&format!("{sql} # note")), sql);
        }
        assert_eq!(clean(without_comment("\"a # b\"")), "a # b");
    }

    #[test]
    fn only_extraneous_characters_are_removed_from_a_secret() {
        for written in [
            "hunter2",
            "hunter2\r\n\n",
            "\u{feff}hunter2",
            "\"hunter2\"",
            "POSTGRES_PASSWORD=hunter2",
            "export DB_PASSWORD='hunter2'\n",
        ] {
            assert_eq!(secret(written), Ok("hunter2"), "{written:?}");
        }
        for kept in ["a b", "a=b==", "AB=", "a#b", "it's", "a://b #c", "{\"url\": \"https://h\"}", "a:1:b://c:d"] {
            assert_eq!(secret(kept), Ok(kept));
        }
        assert_eq!(secret("\" a # b \""), Ok(" a # b "));
        for url in ["postgres://h/d", "ecto://h/d", "jdbc:postgresql://h/d"] {
            assert_eq!(secret(&format!("{url} # note")), Ok(url));
        }
        let pem = "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----";
        assert_eq!(secret(&format!("{pem}\n")), Ok(pem));
        for unclear in [
            "hunter2\nhunter3",
            "hunter2 # note",
            "a://b # c",
            "{\"username\": \"u\", \"password\": \"hunter2\"}",
            "*:*:*:relay:hunter2",
        ] {
            assert!(secret(unclear).is_err(), "{unclear}");
        }
    }

    #[test]
    fn a_list_accepts_any_separator() {
        for written in ["a,b", " a , b ,", "a,,b", "[\"a\", \"b\"]", "[a, b]", "['a','b']", "\"a\",'b'", "a\nb"] {
            assert_eq!(items(written, &[]), ["a", "b"], "{written:?}");
        }
        assert_eq!(items("a; b", &[';']), ["a", "b"]);
        let header = [("type".to_owned(), "text/html; charset=utf-8".to_owned()), ("b".to_owned(), "c".to_owned())];
        assert_eq!(members("type=text/html; charset=utf-8, b='c'").unwrap(), header);
        assert_eq!(members("{\"b\": \"c\"}").unwrap(), header[1..]);
        assert!(members("a=b,hunter2").unwrap_err().contains("item 2"));
    }

    #[test]
    fn a_separator_inside_a_string_constant_does_not_split_the_item() {
        for item in ["status = 'a,b'", "status='it''s, here; now'", "body->'a'->>'b,c'"] {
            assert_eq!(items(&format!("{item}, {item};x"), &[';']), [item, item, "x"]);
        }
        let pairs = |text: &str| Vec::from_iter(members(text).unwrap().into_iter().map(|(_, value)| value));
        assert_eq!(pairs("accept='a,b',c=d"), ["a,b", "d"]);
        assert_eq!(pairs("a=it's,b=o'clock"), ["it's", "o'clock"]);
        assert_eq!(pairs("a='90s,b=c"), ["'90s", "c"]);
    }

    #[test]
    fn windows_file_encodings_are_decoded() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            file(&path, 100)
        };
        let utf16: Vec<u16> = "\u{feff}é\r\n".encode_utf16().collect();
        let little = utf16.iter().flat_map(|unit| unit.to_le_bytes());
        let big = utf16.iter().flat_map(|unit| unit.to_be_bytes());
        assert_eq!(read(&little.collect::<Vec<_>>()).unwrap(), "é\r\n");
        assert_eq!(read(&big.collect::<Vec<_>>()).unwrap(), "é\r\n");
        assert_eq!(read("\u{feff}é".as_bytes()).unwrap(), "é");
        assert!(read(b"a\nb\xe9").unwrap_err().to_string().contains("line 2 is not valid UTF-8"));
        assert!(read(&[0xff, 0xfe, 0x41]).is_err());
    }
}
