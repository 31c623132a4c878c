//! Formats JSON for people. Each field has its own line, but an array stays on one line, because a series of numbers
//! would otherwise fill several screens.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{Formatter, PrettyFormatter, Serializer};

use crate::printable;

/// Formats a value as JSON, without a trailing newline.
pub fn json_text(value: &impl Serialize) -> serde_json::Result<String> {
    let mut text = Vec::new();
    value.serialize(&mut Serializer::with_formatter(&mut text, InlineArrayFormatter(PrettyFormatter::new())))?;
    Ok(printable::lines(&String::from_utf8_lossy(&text)).into_owned())
}

/// A pretty formatter that does not break lines between the elements of an array.
struct InlineArrayFormatter(PrettyFormatter<'static>);

impl Formatter for InlineArrayFormatter {
    fn begin_array_value<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { writer.write_all(b", ") }
    }

    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.begin_object(writer)
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_object(writer)
    }

    fn begin_object_key<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        self.0.begin_object_key(writer, first)
    }

    fn begin_object_value<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.begin_object_value(writer)
    }

    fn end_object_value<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0.end_object_value(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_is_written_on_one_line() {
        let value =
            serde_json::json!({ "a": [1, null, 2.5], "b": [{ "c": 1 }, { "d": {} }], "e": [], "f": { "g": "h" } });
        let text = json_text(&value).unwrap();
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
        let wanted = "{\n  \"a\": [1, null, 2.5],\n  \"b\": [{\n    \"c\": 1\n  }, {\n    \"d\": {}\n  }],\n  \"e\": \
                      [],\n  \"f\": {\n    \"g\": \"h\"\n  }\n}";
        assert_eq!(text, wanted);
    }
}
