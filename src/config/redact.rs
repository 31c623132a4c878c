//! Decides which parts of the user's input may be printed. A password is easily entered in place of a path, a broker, a
//! flag or a name, and cannot be distinguished from a misspelling.
//!
//! Input that was understood may be printed. Other input is only described, by its position, its length and what was
//! expected.

use std::path::{Component, Path, PathBuf};

use super::problem::nearest;

/// The extensions of common configuration files. A value that ends with one of them is assumed not to be a password.
const EXTENSIONS: [&str; 16] = [
    "toml", "conf", "cfg", "ini", "env", "json", "yaml", "yml", "txt", "pem", "crt", "cer", "key", "p12", "pfx", "jks",
];

/// Describes an invalid value as the subject of a sentence: `the value (6 characters, not shown)`.
pub(crate) fn value(text: &str) -> String {
    format!("the value ({}, not shown)", length(text))
}

/// Describes the length of a value, as in `6 characters`.
pub(crate) fn length(text: &str) -> String {
    match text.chars().count() {
        1 => "1 character".to_owned(),
        count => format!("{count} characters"),
    }
}

/// Quotes an unknown name if it resembles one in `known`. Otherwise, it only describes the name, which may be a
/// misplaced secret.
pub(crate) fn name<'a>(text: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    match nearest(text, known) {
        Some(_) => format!("{text:?}"),
        None => format!("a name ({}, not shown)", length(text)),
    }
}

/// Describes the first invalid character and its position, as in `a space as character 7 of 12`. Letters and digits are
/// not quoted, because they may be part of a secret.
pub(crate) fn first(text: &str, wrong: impl Fn(char) -> bool) -> Option<String> {
    let (position, found) = text.chars().enumerate().find(|(_, character)| wrong(*character))?;
    Some(format!("{} as character {} of {}", character(found), position + 1, text.chars().count()))
}

/// Returns a clause for a syntax error if its line has a character that only looks like the right one, as editors and
/// chat programs substitute them. Lines are counted from 1.
pub(crate) fn odd_character(text: &str, line: usize) -> String {
    let line = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let is_odd = |c: char| if c.is_ascii() { c.is_control() && c != '\t' } else { !c.is_alphanumeric() };
    first(line, is_odd).map(|found| format!("; the line has {found}")).unwrap_or_default()
}

/// Describes a character, even an invisible one.
pub(crate) fn character(character: char) -> String {
    let name = match character {
        ' ' => "a space",
        '\t' => "a tab",
        '\n' => "a line break",
        '\r' => "a carriage return",
        '\0' => "a zero byte",
        '\u{a0}' => "a non-breaking space (U+00A0)",
        '\u{feff}' => "a byte order mark (U+FEFF)",
        '\u{2018}' | '\u{2019}' | '\u{201c}' | '\u{201d}' | '\u{201e}' => "a typographic quote",
        '\u{2010}'..='\u{2015}' => "a typographic dash",
        _ if character.is_uppercase() => "a capital letter",
        _ if character.is_alphabetic() => "a letter",
        _ if character.is_numeric() => "a digit",
        _ if character.is_ascii_punctuation() => return format!("`{character}`"),
        _ => return format!("the character U+{:04X}", u32::from(character)),
    };
    name.to_owned()
}

/// Formats an unusable path. It shows the part that exists on this machine, or the whole path if it has a known
/// extension. The rest is hidden, because it may be the secret itself instead of its path.
pub(crate) fn path(path: &Path) -> String {
    let plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-~ ".contains(c));
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let text = path.to_string_lossy();
    if plain(&text) && EXTENSIONS.contains(&extension.to_ascii_lowercase().as_str()) || path.exists() {
        return text.into_owned();
    }
    let exists = |folder: &&Path| folder.exists() && folder.components().any(|part| part != Component::RootDir);
    let shown = path.ancestors().skip(1).find(exists).map(Path::to_path_buf).unwrap_or_default();
    let rest: PathBuf = path.strip_prefix(&shown).unwrap_or(path).to_path_buf();
    let hidden = format!("({}, not shown, because it may be the secret itself)", length(&rest.to_string_lossy()));
    if shown.as_os_str().is_empty() { hidden } else { format!("{}/{hidden}", shown.display()) }
}

/// Removes the credentials from the URLs in a valid value or a library's message, as in `https://***@host`.
pub(crate) fn addresses(text: &str) -> String {
    let mut parts = text.split("://");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let address = part.split(char::is_whitespace).next().unwrap_or_default();
        let login = address.rsplit_once('@').map_or("", |(login, _)| login);
        shown.push_str(if login.is_empty() { "://" } else { "://***" });
        shown.push_str(part.get(login.len()..).unwrap_or_default());
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unrecognized_value_is_described_but_not_echoed() {
        assert_eq!(value("hunter2"), "the value (7 characters, not shown)");
        assert_eq!(name("hots", ["host", "port"]), "\"hots\"");
        assert_eq!(name("hunter2", ["host", "port"]), "a name (7 characters, not shown)");
        assert_eq!(first("a b", char::is_whitespace).unwrap(), "a space as character 2 of 3");
        assert_eq!(first("My", char::is_uppercase).unwrap(), "a capital letter as character 1 of 2");
        assert_eq!(first("ab", char::is_whitespace), None);
    }

    #[test]
    fn a_path_is_shown_only_as_far_as_it_exists_or_looks_like_a_file_name() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| path(&folder.path().join(name));
        let shown = folder.path().display().to_string();
        for secret in ["hunter2", "hun/ter2", "hunter2=="] {
            assert!(at(secret).starts_with(&shown) && !at(secret).contains("ter2"), "{}", at(secret));
            assert!(!path(Path::new(secret)).contains("ter2"));
        }
        std::fs::write(folder.path().join("secret"), "").unwrap();
        assert_eq!(at("secret"), format!("{shown}/secret"));
        assert_eq!(path(Path::new("/nowhere/client.pem")), "/nowhere/client.pem");
        assert!(path(Path::new("/hunter2")).starts_with("(8 characters"));
    }

    #[test]
    fn an_address_is_shown_without_its_login() {
        assert_eq!(addresses("https://u:hunter2/@h:1/a"), "https://***@h:1/a");
        assert_eq!(addresses("ssl://b:1: \"http://u:p@h\": no, me@h"), "ssl://b:1: \"http://***@h\": no, me@h");
    }
}
