//! Formats the fields of a log line for a person. Unlike a JSON line, it omits the fields that the message states.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;

use crate::printable;

/// The field formatter of `log.format = "pretty"`.
pub(super) struct PrettyFields;

impl<'writer> FormatFields<'writer> for PrettyFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut line = Line::default();
        fields.record(&mut line);
        writer.write_str(&printable::line(&line.message))?;
        for (name, value) in line.fields.iter().filter(|(_, value)| !states(&line.message, value.trim_matches('"'))) {
            write!(writer, " {name}={}", printable::line(value))?;
        }
        Ok(())
    }
}

/// Returns whether `message` contains `value` as whole words.
fn states(message: &str, value: &str) -> bool {
    let is_whole = |at: usize| {
        !message[..at].ends_with(char::is_alphanumeric)
            && !message[at + value.len()..].starts_with(char::is_alphanumeric)
    };
    !value.is_empty() && message.match_indices(value).any(|(at, _)| is_whole(at))
}

#[derive(Default)]
struct Line {
    message: String,
    fields: Vec<(&'static str, String)>,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            // These describe the origin of a line from the `log` crate.
            name if name.starts_with("log.") => {}
            name => self.fields.push((name, format!("{value:?}"))),
        }
    }
}
