//! Formats messages and rows. The short form identifies a message in the log and the status, and must never have its key,
//! a header or its payload. The full form is for commands and for the log level `debug`.

use std::fmt;

use serde_json::{Map, Value as Json, json};

use super::{OutboxMessage, column_bytes};
use crate::pgoutput::Row;
use crate::printable::is_control;

/// The number of characters of a value that a message shows.
const SHOWN_CHARS: usize = 64;

/// The number of bytes of each value that the full form includes, which keeps log lines bounded.
const WHOLE_BYTES: usize = 64 * 1024;

impl OutboxMessage {
    /// Identifies the message for a log line, as in `message_id "42", topic "orders"`.
    pub fn describe(&self) -> String {
        let route = match (&self.topic, &self.aggregate_type) {
            (Some(topic), _) => format!(", topic {}", QuotedBytes(topic)),
            (None, Some(kind)) => format!(", aggregate_type {}", QuotedBytes(kind)),
            (None, None) => String::new(),
        };
        format!("message_id {}{route}", QuotedBytes(&self.message_id))
    }
}

/// Formats all columns of a row as a JSON object on one line. Invalid UTF-8 appears as `{"escaped": "\\xff..."}`, and a
/// value above 64 KiB is truncated and given with its size.
pub fn row_json(row: &Row) -> String {
    object_json(
        row.relation.columns.iter().enumerate().map(|(index, column)| (column.name.as_str(), column_bytes(row, index))),
    )
}

/// Formats named values as a JSON object on one line.
pub fn object_json<'a>(values: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>)>) -> String {
    let members = values.into_iter().map(|(name, value)| (name.to_owned(), value.map_or(Json::Null, whole)));
    Json::Object(members.collect::<Map<_, _>>()).to_string()
}

fn whole(value: &[u8]) -> Json {
    let text = |bytes| match std::str::from_utf8(bytes) {
        Ok(text) => ("text", text.to_owned()),
        // The truncation may have split a character.
        Err(error) if bytes.len() < value.len() && error.error_len().is_none() => {
            ("text", String::from_utf8_lossy(bytes.get(..error.valid_up_to()).unwrap_or_default()).into_owned())
        }
        Err(_) => ("escaped", bytes.escape_ascii().to_string()),
    };
    match value.get(..WHOLE_BYTES) {
        Some(beginning) if value.len() > WHOLE_BYTES => {
            let (kind, text) = text(beginning);
            json!({ kind: text, "cut": true, "size_bytes": value.len() })
        }
        _ => match text(value) {
            ("text", text) => Json::String(text),
            (kind, text) => json!({ kind: text }),
        },
    }
}

/// Displays user-supplied text in full and without quotes, but with control characters escaped.
pub struct EscapedText<'a>(pub &'a str);

impl fmt::Display for EscapedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in self.0.split_inclusive(is_control) {
            match part.char_indices().next_back().filter(|(_, last)| is_control(*last)) {
                Some((at, control)) => write!(f, "{}{}", &part[..at], control.escape_default())?,
                None => f.write_str(part)?,
            }
        }
        Ok(())
    }
}

/// Displays user-supplied bytes in quotes, with control characters escaped. After 64 characters, the text is truncated
/// and its length is given.
pub struct QuotedBytes<'a>(pub &'a [u8]);

impl fmt::Display for QuotedBytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A character has at most four bytes, and one more character reveals whether the text continues.
        let beginning = self.0.get(..SHOWN_CHARS * 4 + 4).unwrap_or(self.0);
        let text = String::from_utf8_lossy(beginning);
        let mut chars = text.chars();
        f.write_str("\"")?;
        for shown in chars.by_ref().take(SHOWN_CHARS) {
            match shown {
                '"' | '\\' => write!(f, "\\{shown}")?,
                '\'' => f.write_str("'")?,
                other => write!(f, "{}", other.escape_debug())?,
            }
        }
        match chars.next() {
            Some(_) => write!(f, "…\" ({} bytes)", self.0.len()),
            None => f.write_str("\""),
        }
    }
}
