//! Keeps a user's text from controlling a terminal. Everything that walpost prints passes through this module.

use std::borrow::Cow;
use std::io::{self, Write};

/// Returns whether a character controls a terminal, breaks a line or changes the direction of text.
pub(crate) fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control characters, in a form that has the same meaning in a JSON or TOML string.
pub(crate) fn line(text: &str) -> Cow<'_, str> {
    escape(text, is_control)
}

/// Does the same as [`line()`], but keeps line feeds and tabs.
pub(crate) fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |character| is_control(character) && !matches!(character, '\n' | '\t'))
}

fn escape(text: &str, is_escaped: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match is_escaped(character) {
            true => escaped += &format!("\\u{:04x}", u32::from(character)),
            false => escaped.push(character),
        }
    }
    escaped.into()
}

/// Returns the options for wrapping text at spaces only, so that names, paths and flags stay whole.
pub(crate) fn wrapping<'a>(width: usize) -> textwrap::Options<'a> {
    textwrap::Options::new(width).break_words(false).word_splitter(textwrap::WordSplitter::NoHyphenation)
}

/// A writer that applies [`lines`]. Each write must consist of whole characters, as those of `write!` do.
pub(crate) struct Printable<W>(pub W);

impl<W: Write> Write for Printable<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(lines(&String::from_utf8_lossy(bytes)).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "a\u{1b}[2J\r\u{7f}\u{9b}\u{202e}\u{2066}\u{61c}ü";

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_meaning() {
        assert_eq!(line("a\n\u{9b}ü"), "a\\u000a\\u009bü");
        let mut out = Printable(Vec::new());
        writeln!(out, "{:#}", serde_json::json!([HOSTILE])).unwrap();
        let printed = String::from_utf8(out.0).unwrap();
        assert_eq!(printed.replace(['\n', 'ü'], "").matches(|it: char| !matches!(it, ' '..='~')).count(), 0);
        assert_eq!(serde_json::from_str::<[String; 1]>(&printed).unwrap(), [HOSTILE]);
    }
}
