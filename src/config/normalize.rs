//! Removes the whitespace and the pair of quotes that Docker and Kubernetes leave around a value, and splits lists. It
//! repairs nothing else: a value that can be read in two ways is rejected. This module does no I/O.

use std::path::{Path, PathBuf};

use super::redact;

const QUOTES: [char; 2] = ['"', '\''];

/// Returns whether a character is whitespace, a byte order mark or a DOS end-of-file mark.
fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{1a}' | '\u{200b}' | '\u{feff}')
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
pub(crate) fn quoted(text: &str) -> Option<&str> {
    let between = |quote| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inside| !inside.contains(quote));
    QUOTES.into_iter().find_map(between)
}

/// Rejects a value in typographic quotes, which an editor has probably substituted for plain ones.
pub(crate) fn check_quotes(text: &str) -> Result<(), String> {
    let is_typographic = |character| matches!(character, '\u{2018}'..='\u{201f}' | '«' | '»');
    let text = clean(text);
    if text.starts_with(is_typographic) && text.ends_with(is_typographic) {
        return Err("is enclosed in typographic quotes; remove them, or replace them with plain quotes".to_owned());
    }
    Ok(())
}

/// Rejects a variable that may end with a comment, as in `shop # the shop`, which `docker --env-file` keeps. A quoted
/// value has no comment, and neither have SQL's operators `#>`, `#>>` and `#-` and its string constants.
pub(crate) fn check_comment(text: &str) -> Result<(), &'static str> {
    let text = trim(text);
    let may_begin_comment = |(at, _): (usize, &str)| {
        let (before, after) = (&text[..at], &text[at + 1..]);
        let is_in_constant = before.matches('\'').count() % 2 == 1 && after.contains('\'');
        before.ends_with(is_blank) && !after.starts_with(['>', '-']) && !is_in_constant
    };
    if quoted(text).is_none() && text.match_indices('#').any(may_begin_comment) {
        return Err(
            "contains a `#` after a space; remove the comment, or put the whole value in quotes if the `#` is part of it",
        );
    }
    Ok(())
}

/// Extracts a secret, or returns the reason why the input is ambiguous. A quoted secret keeps the whitespace at its
/// ends.
pub(crate) fn secret(text: &str) -> Result<&str, &'static str> {
    let text = trim(text);
    if let Some(inside) = quoted(text) {
        return Ok(inside);
    }
    if text.contains("-----BEGIN ") {
        return Ok(text);
    }
    if text.contains(['\n', '\r']) {
        return Err("contains a line break, but a secret must be a single line");
    }
    if text.contains(" # ") {
        return Err(
            "contains ` # `; remove the comment, or put the value in quotes if these characters are part of the secret",
        );
    }
    // The path would otherwise become the secret, and an admin server's token would be easy to guess.
    if text.starts_with("file://") {
        return Err(
            "begins with file://; to read a secret from a file, append _FILE to the variable or _file to the key, and \
             give the path alone",
        );
    }
    Ok(text)
}

/// Splits a list such as `a,b`. The notations of other programs are rejected, because they would be one odd item.
pub(crate) fn list(text: &str) -> Result<Vec<&str>, String> {
    let items = split(text)?;
    let has_semicolon = |item: &&str| item.split(QUOTES).step_by(2).any(|unquoted| unquoted.contains(';'));
    if text.starts_with('[') || items.iter().any(has_semicolon) {
        return Err("must be a list in the form a,b, without brackets or semicolons".to_owned());
    }
    Ok(items)
}

/// Splits a map such as `a=b,c=d`. Quotes around a value let it contain a comma.
pub(crate) fn members(text: &str) -> Result<Vec<(String, String)>, String> {
    if text.starts_with(['{', '[']) {
        return Err("must be pairs in the form a=1,b=2, without braces or brackets".to_owned());
    }
    let mut members = Vec::new();
    for (item, number) in split(text)?.into_iter().zip(1..) {
        let (name, value) =
            clean(item).split_once('=').ok_or_else(|| format!("item {number} is not of the form name=value"))?;
        [item, name, value].into_iter().try_for_each(check_quotes).map_err(|wrong| format!("item {number} {wrong}"))?;
        members.push((clean(name).to_owned(), clean(value).to_owned()));
    }
    Ok(members)
}

/// Splits at commas, and omits empty items. A comma inside a string constant, as in `status = 'a,b'` or
/// `body->>'a,b'`, belongs to its item.
fn split(text: &str) -> Result<Vec<&str>, String> {
    let mut items = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(',') {
        let is_inside = |quote| ends_inside_constant(&text[start..at], quote) && text[at..].contains(quote);
        if !QUOTES.into_iter().any(is_inside) {
            items.push(trim(&text[start..at]));
            start = at + 1;
        }
    }
    items.push(trim(&text[start..]));
    items.retain(|item| !item.is_empty());
    match items.iter().find_map(|item| redact::first(item, |character| matches!(character, '\n' | '\r'))) {
        Some(found) => Err(format!("has an item with {found}; separate the items with commas")),
        None => Ok(items),
    }
}

/// Returns whether `text` ends inside a string constant. A constant must follow `=` or an arrow, which distinguishes
/// its opening quote from an apostrophe.
fn ends_inside_constant(text: &str, quote: char) -> bool {
    let opening = text.match_indices(quote).find(|(at, _)| trim(&text[..*at]).ends_with(['=', '>']));
    opening.is_some_and(|(at, _)| text[at..].matches(quote).count() % 2 == 1)
}

/// Converts a setting's value to a path, and resolves a relative path against `base`.
pub(crate) fn path(text: &str, base: &Path) -> PathBuf {
    let text = clean(text);
    match (text.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest),
        _ => base.join(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_and_one_pair_of_plain_quotes_are_removed() {
        for written in
            ["shop", " shop ", "shop\r\n\n", "\"shop\"", "'shop'", "\" shop \"", "shop\u{a0}", "\u{feff}\"shop\"\r\n"]
        {
            assert_eq!(clean(written), "shop", "{written:?}");
        }
        for kept in ["o'clock", "\"a\",\"b\"", "it's 'one'", "\"", "it’s “one”"] {
            assert_eq!((clean(kept), check_quotes(kept)), (kept, Ok(())));
        }
        for unclear in ["“shop”", "„shop“", " ‘shop’", "«shop»"] {
            assert!(check_quotes(unclear).is_err(), "{unclear}");
        }
    }

    #[test]
    fn what_may_be_a_comment_is_rejected_unless_it_is_quoted() {
        for unclear in ["shop # note", "shop\t#note", "\"shop\" # note", "shop #", "flags # 1 = 0"] {
            assert!(check_comment(unclear).is_err(), "{unclear:?}");
        }
        for clear in ["a#b", "\"a # b\"", "payload #>> '{a}' = 'x'", "payload #- '{a}'", "kind = 'order #1'"] {
            assert_eq!(check_comment(clear), Ok(()), "{clear}");
            assert!(check_comment(&format!("{clear} # note")).is_err(), "{clear}");
        }
    }

    #[test]
    fn a_secret_may_have_any_shape() {
        for written in ["hunter2", "hunter2\r\n\n", "\u{feff}hunter2", "\"hunter2\""] {
            assert_eq!(secret(written), Ok("hunter2"), "{written:?}");
        }
        for kept in
            ["a b", "a=b==", "a#b", "it's", "a://b #c", "TOKEN=abc", "«abc»", "“abc”", "a:1:b:c:d", "{\"a\": \"b\"}"]
        {
            assert_eq!(secret(kept), Ok(kept));
        }
        assert_eq!(secret("\" a # b \""), Ok(" a # b "));
        assert_eq!(secret("'file://a'"), Ok("file://a"));
        let pem = "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----";
        assert_eq!(secret(&format!("{pem}\n")), Ok(pem));
        for unclear in ["hunter2\nhunter3", "hunter2 # note", "postgres://h/d # note", "file:///run/secrets/a"] {
            assert!(secret(unclear).is_err(), "{unclear}");
        }
    }

    #[test]
    fn only_a_comma_separates_items() {
        for written in ["a,b", " a , b ,", "a,,b", "a,\nb"] {
            assert_eq!(list(written).unwrap(), ["a", "b"], "{written:?}");
        }
        for foreign in ["[\"a\", \"b\"]", "[a, b]", "a\nb", "a; b"] {
            assert!(list(foreign).is_err(), "{foreign:?}");
        }
        let header = [("type".to_owned(), "text/html; charset=utf-8".to_owned()), ("b".to_owned(), "c".to_owned())];
        assert_eq!(members("type=text/html; charset=utf-8, b='c'").unwrap(), header);
        for foreign in ["{\"b\": \"c=\"}", "{a=b}", "a=b\nc=d", "a=“b”"] {
            assert!(members(foreign).is_err(), "{foreign:?}");
        }
        assert!(members("a=b,hunter2").unwrap_err().contains("item 2"));
    }

    #[test]
    fn a_separator_inside_a_string_constant_does_not_split_the_item() {
        for item in ["status = 'a,b'", "status='it''s, here; now'", "body->'a'->>'b,c'"] {
            assert_eq!(list(&format!("{item}, {item},x")).unwrap(), [item, item, "x"]);
        }
        let pairs = |text: &str| Vec::from_iter(members(text).unwrap().into_iter().map(|(_, value)| value));
        assert_eq!(pairs("accept='a,b',c=d"), ["a,b", "d"]);
        assert_eq!(pairs("a=\"x,b=y\""), ["x,b=y"]);
        assert_eq!(pairs("a=it's,b=o'clock"), ["it's", "o'clock"]);
        assert_eq!(pairs("a='90s,b=c"), ["'90s", "c"]);
    }
}
