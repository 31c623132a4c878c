//! Prints the demo's output: timestamped steps, SQL, and a table with one row for each message.

use std::cell::Cell;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::kafka::reading::consumer::ConsumedRecord;

const PAYLOAD_WIDTH: usize = 40;

/// The demo's standard output.
pub(crate) struct Screen {
    started: Instant,
    styled: bool,
    /// Whether the table's heading was printed.
    heading_shown: Cell<bool>,
}

/// The terminal's SGR codes.
enum Style {
    Bold = 1,
    Dim = 2,
    Red = 31,
    Green = 32,
    Yellow = 33,
}

impl Screen {
    pub(crate) fn new() -> Screen {
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Screen {
            started: Instant::now(),
            styled: io::stdout().is_terminal() && !plain,
            heading_shown: Cell::new(false),
        }
    }

    /// Prints text without a style.
    pub(crate) fn print(&self, text: &str) -> io::Result<()> {
        writeln!(io::stdout().lock(), "{text}")
    }

    pub(crate) fn title(&self, text: &str) -> io::Result<()> {
        self.print(&format!("\n{}", self.style(Style::Bold, text)))
    }

    /// Prints a step with the seconds since the start.
    pub(crate) fn step(&self, text: &str) -> io::Result<()> {
        self.print(&format!("{:>6.1} s  {text}", self.started.elapsed().as_secs_f64()))
    }

    /// Prints a highlighted block.
    pub(crate) fn warning(&self, text: &str) -> io::Result<()> {
        let lines: Vec<String> = text.lines().map(|line| self.style(Style::Yellow, &format!("  ! {line}"))).collect();
        self.print(&format!("\n{}\n", lines.join("\n")))
    }

    /// Prints SQL or a command line.
    pub(crate) fn code(&self, text: &str) -> io::Result<()> {
        let lines: Vec<String> = text.trim_end().lines().map(|line| format!("    {line}")).collect();
        self.print(&self.style(Style::Dim, &lines.join("\n")))
    }

    /// Prints the table row for a message that arrived `wait` after its commit.
    pub(crate) fn row(&self, arrival: &ConsumedRecord, wait: Option<Duration>, note: &str) -> io::Result<()> {
        if !self.heading_shown.replace(true) {
            let heading = table_row(["time", "topic", "part", "key", "event", "payload", "commit to", ""]);
            self.print(&self.style(Style::Bold, heading.trim_end()))?;
            let heading = table_row(["", "", "", "", "", "", "arrival", ""]);
            self.print(&self.style(Style::Bold, heading.trim_end()))?;
        }
        let time = format!("{:.2}", (arrival.at - self.started).as_secs_f64());
        let key = text(arrival.key.as_deref());
        let payload = shortened(&text(arrival.value.as_deref()), PAYLOAD_WIDTH);
        let event = arrival.header("eventType").unwrap_or("-");
        let wait = wait.map_or_else(|| "-".to_owned(), milliseconds);
        let row =
            table_row([&time, &arrival.topic, &arrival.partition.to_string(), &key, event, &payload, &wait, note]);
        self.print(row.trim_end())
    }

    /// Prints a note between the rows of the table.
    pub(crate) fn note(&self, text: &str) -> io::Result<()> {
        self.print(&self.style(Style::Dim, &self.between(text)))
    }

    /// Prints a highlighted note between the rows of the table.
    pub(crate) fn important_note(&self, text: &str) -> io::Result<()> {
        self.print(&self.style(Style::Yellow, &self.between(text)))
    }

    fn between(&self, text: &str) -> String {
        format!("{:>7.2}  {text}", self.started.elapsed().as_secs_f64())
    }

    /// Prints the final result.
    pub(crate) fn verdict(&self, good: bool, text: &str) -> io::Result<()> {
        self.print(&self.style(if good { Style::Green } else { Style::Red }, text))
    }

    fn style(&self, style: Style, text: &str) -> String {
        let code = style as u8;
        if self.styled { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Formats a duration as `6 ms` or `6.3 s`.
pub(crate) fn milliseconds(duration: Duration) -> String {
    match duration.as_millis() {
        0 => "<1 ms".to_owned(),
        ms if ms < 1_000 => format!("{ms} ms"),
        _ => format!("{:.1} s", duration.as_secs_f64()),
    }
}

fn table_row([time, topic, partition, key, event, payload, wait, note]: [&str; 8]) -> String {
    format!(
        "{time:>7}  {topic:<18}  {partition:>4}  {key:<5}  {event:<13}  {payload:<PAYLOAD_WIDTH$}  {wait:>9}  {note}"
    )
}

fn text(bytes: Option<&[u8]>) -> String {
    bytes.map_or_else(|| "-".to_owned(), |bytes| String::from_utf8_lossy(bytes).into_owned())
}

/// Truncates text to `width` characters, and replaces control characters.
fn shortened(text: &str, width: usize) -> String {
    let is_cut = text.chars().nth(width).is_some();
    let kept = text.chars().take(width - usize::from(is_cut)).map(|c| if c.is_control() { '.' } else { c });
    kept.chain(is_cut.then_some('…')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_payload_is_shortened_and_a_short_one_is_not() {
        assert_eq!(shortened("{\"a\": 1}", 8), "{\"a\": 1}");
        assert_eq!(shortened("{\"a\": 12}", 8), "{\"a\": 1…");
        assert_eq!(shortened("größer als das", 7), "größer…");
        assert_eq!(shortened("a\x1b[2Jb\n", 40), "a.[2Jb.");
        assert_eq!(shortened("", 4), "");
    }

    #[test]
    fn durations_are_formatted_compactly() {
        assert_eq!(milliseconds(Duration::from_micros(300)), "<1 ms");
        assert_eq!(milliseconds(Duration::from_micros(6_900)), "6 ms");
        assert_eq!(milliseconds(Duration::from_millis(6_340)), "6.3 s");
    }
}
