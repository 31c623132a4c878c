//! Provides the statements in `sql/statements/`, which has one file for each module. A line `-- name: NAME` precedes
//! each statement, and `build.rs` splits the files at these lines.

/// `statement!(checkpoint, read)` is the statement `read` of `sql/statements/checkpoint.sql`. An unknown name fails the
/// build.
macro_rules! statement {
    ($file:ident, $name:ident) => {
        include_str!(concat!(env!("OUT_DIR"), "/statements/", stringify!($file), ".", stringify!($name), ".sql"))
    };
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

/// Indents all lines of a statement but the first, for a place in another one. It must precede [`fill`], because a value
/// can contain a line break.
pub(crate) fn indented(statement: &str, columns: usize) -> String {
    statement.replace('\n', &format!("\n{}", " ".repeat(columns)))
}

/// Quotes the body of a block or a function with a tag that it does not contain.
pub(crate) fn dollar_quoted(body: &str) -> String {
    let mut tag = "$walpost$".to_owned();
    while body.contains(&tag) {
        tag.insert(tag.len() - 1, '_');
    }
    format!("{tag}\n{body}\n{tag}")
}

/// Returns a DO block with the result of [`fill`].
pub(crate) fn block(statement: &str, words: &[(&str, &str)]) -> String {
    format!("DO {};", dollar_quoted(&fill(statement, words)))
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
    fn a_statement_has_neither_its_comment_nor_the_next_statement() {
        assert_eq!(statement!(checkpoint, version), "SELECT max(version) FROM walpost.schema_version");
    }
}
