//! The statements of `sql/statements/`: one file for each module, and a line `-- name: NAME` before each statement.

/// `statement!(checkpoint, read)` is the statement `read` of `sql/statements/checkpoint.sql`. An unknown name fails the build.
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

/// The text between `heading` and the next heading, without the comment lines that open it.
pub const fn named<'a>(file: &'a str, heading: &str) -> &'a str {
    let mut rest = split_before(file, heading).1;
    assert!(!rest.is_empty(), "the file has no statement of this name");
    while let [b'-', b'-', ..] = rest.as_bytes() {
        rest = split_before(rest, "\n").1.trim_ascii_start();
    }
    split_before(rest, "-- name: ").0.trim_ascii()
}

/// The second part is empty if `needle` does not occur. (`str::find` is not `const`.)
const fn split_before<'a>(text: &'a str, needle: &str) -> (&'a str, &'a str) {
    let (bytes, needle) = (text.as_bytes(), needle.as_bytes());
    let (mut at, mut matched) = (0, 0);
    while matched < needle.len() && at + matched < bytes.len() {
        (at, matched) = if bytes[at + matched] == needle[matched] { (at, matched + 1) } else { (at + 1, 0) };
    }
    text.split_at(if matched == needle.len() { at } else { bytes.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_is_found_by_its_whole_name() {
        let file = "-- name: read_all\n-- Why.\nSELECT 'ä';\n\n-- name: read\nSELECT 2\n  -- inner\nFROM t;\n";
        assert_eq!(named(file, "-- name: read_all\n"), "SELECT 'ä';");
        assert_eq!(named(file, "-- name: read\n"), "SELECT 2\n  -- inner\nFROM t;");
    }
}
