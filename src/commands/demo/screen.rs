//! Prints the demo's output: timestamped steps, SQL, and a table with one row for each message. Every line fits
//! into 80 columns.

use std::cell::Cell;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::kafka::reading::consumer::ConsumedRecord;

const WIDTH: usize = 80;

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
        self.item("", text)
    }

    /// Prints text beside a label.
    pub(crate) fn item(&self, label: &str, text: &str) -> io::Result<()> {
        write_line(&wrapped(label, text))
    }

    pub(crate) fn title(&self, text: &str) -> io::Result<()> {
        write_line(&format!("\n{}", self.style(Style::Bold, &wrapped("", text))))
    }

    /// Prints a step with the seconds since the start.
    pub(crate) fn step(&self, text: &str) -> io::Result<()> {
        self.item(&format!("{:>6.1} s  ", self.started.elapsed().as_secs_f64()), text)
    }

    /// Prints a highlighted block.
    pub(crate) fn warning(&self, text: &str) -> io::Result<()> {
        write_line(&format!("\n{}\n", self.style(Style::Yellow, &wrapped("  ! ", text))))
    }

    /// Prints SQL or a command line.
    pub(crate) fn code(&self, text: &str) -> io::Result<()> {
        let lines: Vec<String> = text.trim_end().lines().map(|line| format!("    {line}")).collect();
        write_line(&self.style(Style::Dim, &lines.join("\n")))
    }

    /// Prints the table row for a message. `outcome` is the time since its commit, or what is special about it.
    pub(crate) fn row(&self, arrival: &ConsumedRecord, outcome: &str) -> io::Result<()> {
        if !self.heading_shown.replace(true) {
            for heading in [["time", "part", "key", "event", "payload", "commit to"], ["", "", "", "", "", "arrival"]] {
                write_line(&self.style(Style::Bold, &table_row(heading)))?;
            }
        }
        let time = format!("{:.2}", (arrival.at - self.started).as_secs_f64());
        let [key, payload] = [&arrival.key, &arrival.value].map(|bytes| text(bytes.as_deref()));
        let event = arrival.header("eventType").unwrap_or("-");
        write_line(&table_row([&time, &arrival.partition.to_string(), &key, event, &payload, outcome]))
    }

    /// Prints a note between the rows of the table.
    pub(crate) fn note(&self, text: &str) -> io::Result<()> {
        write_line(&self.style(Style::Dim, &self.between(text)))
    }

    /// Prints a highlighted note between the rows of the table.
    pub(crate) fn important_note(&self, text: &str) -> io::Result<()> {
        write_line(&self.style(Style::Yellow, &self.between(text)))
    }

    fn between(&self, text: &str) -> String {
        wrapped(&format!("{:>6.2}  ", self.started.elapsed().as_secs_f64()), text)
    }

    /// Prints the final result.
    pub(crate) fn verdict(&self, good: bool, text: &str) -> io::Result<()> {
        let style = if good { Style::Green } else { Style::Red };
        write_line(&format!("\n{}", self.style(style, &wrapped("", text))))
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

fn write_line(text: &str) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{text}")
}

/// Breaks text at its spaces. The first line begins with `label`, and the others are indented as far.
fn wrapped(label: &str, text: &str) -> String {
    let indent = " ".repeat(label.chars().count());
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    textwrap::fill(&text, crate::printable::wrapping(WIDTH).initial_indent(label).subsequent_indent(&indent))
}

/// The payload gets the width that the other columns leave.
fn table_row([time, partition, key, event, payload, outcome]: [&str; 6]) -> String {
    let (left, right) = (format!("{time:>6}  {partition:>4}  {key:<4}  {event:<13}  "), format!("  {outcome:>9}"));
    let width = WIDTH.saturating_sub(left.chars().count() + right.chars().count()).max(1);
    format!("{left}{:<width$}{right}", shortened(payload, width))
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
    fn rows_and_sentences_fit_into_80_columns() {
        for outcome in ["6 ms", "WAS NEVER WRITTEN"] {
            let row = table_row(["12.34", "2", "1001", "order_shipped", &"x".repeat(60), outcome]);
            assert!(row.chars().count() == 80 && row.ends_with(outcome), "{row}");
        }
        let text = wrapped("label ", &"word ".repeat(16));
        assert_eq!(text, format!("label {}word\n      word", "word ".repeat(14)));
    }

    #[test]
    fn durations_are_formatted_compactly() {
        assert_eq!(milliseconds(Duration::from_micros(300)), "<1 ms");
        assert_eq!(milliseconds(Duration::from_micros(6_900)), "6 ms");
        assert_eq!(milliseconds(Duration::from_millis(6_340)), "6.3 s");
    }
}
