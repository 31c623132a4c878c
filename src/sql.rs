//! Provides the statements in `sql/statements/`, which has one file for each module. A line `-- name: NAME` precedes
//! each statement.

/// `statement!(checkpoint, read)` is the statement `read` of `sql/statements/checkpoint.sql`. An unknown name fails the
/// build.
#[macro_export]
macro_rules! statement {
    ($file:ident, $name:ident) => {{
        const STATEMENT: &str = $crate::sql::named(
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/sql/statements/", stringify!($file), ".sql")),
            concat!("-- name: ", stringify!($name), "\n"),
        );
        STATEMENT
    }};
}

/// Returns the text between `heading` and the next heading, without its leading comment lines.
pub const fn named<'a>(file: &'a str, heading: &str) -> &'a str {
    let mut rest = split_before(file, heading).1;
    assert!(!rest.is_empty(), "the file has no statement of this name");
    while let [b'-', b'-', ..] = rest.as_bytes() {
        rest = split_before(rest, "\n").1.trim_ascii_start();
    }
    split_before(rest, "-- name: ").0.trim_ascii()
}

/// Splits `text` before `needle`, because `str::find` is not `const`. The second part is empty if it does not occur.
const fn split_before<'a>(text: &'a str, needle: &str) -> (&'a str, &'a str) {
    let bytes = text.as_bytes();
    let needle = needle.as_bytes();
    let mut at = 0;
    let mut matched = 0;
    while matched < needle.len() && at + matched < bytes.len() {
        (at, matched) = if bytes[at + matched] == needle[matched] { (at, matched + 1) } else { (at + 1, 0) };
    }
    text.split_at(if matched == needle.len() { at } else { bytes.len() })
}

/// Replaces whole words of a statement with values, and removes its comment lines. It works in one pass, so a value is
/// never searched for words, and a value with a line break cannot end a comment.
pub(crate) fn fill(statement: &str, words: &[(&str, &str)]) -> String {
    let code = without_comments(statement);
    let mut filled = String::with_capacity(code.len());
    let mut rest = code.as_str();
    while !rest.is_empty() {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let inside = rest.starts_with(is_word);
        let end = rest.find(|c| is_word(c) != inside).unwrap_or(rest.len());
        let (token, after) = rest.split_at(end);
        filled.push_str(words.iter().find(|(word, _)| *word == token).map_or(token, |(_, value)| value));
        rest = after;
    }
    filled
}

/// Returns the contents of an SQL file without its comment lines.
pub(crate) fn without_comments(file: &str) -> String {
    file.lines().filter(|line| !line.trim_start().starts_with("--")).collect::<Vec<_>>().join("\n").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_in_replaces_whole_words_once() {
        let file = "-- a comment about t\nSELECT t, t_id FROM s.t; -- t\n";
        assert_eq!(fill(file, &[("t", "s"), ("s", "\"T\"")]), "SELECT s, t_id FROM \"T\".s; -- s");
    }

    #[test]
    fn a_statement_is_found_by_its_whole_name() {
        let file = "-- name: read_all\n-- Why.\nSELECT 'ä';\n\n-- name: read\nSELECT 2\n  -- inner\nFROM t;\n";
        assert_eq!(named(file, "-- name: read_all\n"), "SELECT 'ä';");
        assert_eq!(named(file, "-- name: read\n"), "SELECT 2\n  -- inner\nFROM t;");
    }
}
