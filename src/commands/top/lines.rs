//! Lays out the screen of `walpost top` for a terminal of any size. It performs no I/O.

use crate::printable;
use crate::status::client::{RequestError, StatusResponse};
use crate::status::{
    RecentActivity, RemedyLine, Severity, Status, outbox_title, overall_severity, readiness, remedy_lines, severity,
    state_title, summaries,
};
use crate::units::{ago, human_bytes, human_count, human_rate};

/// The result of one status request.
pub(crate) type StatusResult = Result<StatusResponse, RequestError>;

/// The size and capabilities of the terminal.
#[derive(Clone, Copy)]
pub(crate) struct Terminal {
    pub width: usize,
    pub height: usize,
    /// Whether the terminal can show characters other than ASCII.
    pub is_unicode: bool,
}

/// The emphasis and color of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineStyle {
    Plain,
    Heading,
    Good,
    Busy,
    Bad,
}

/// One line of the screen.
pub(crate) struct StyledLine {
    pub text: String,
    pub style: LineStyle,
}

/// The column widths of the summary and the charts.
const LABEL_WIDTH: usize = 18;
const VALUE_WIDTH: usize = 15;
const CHART_WIDTH: usize = 60;

/// Returns as many lines as fit, with the most important first. `latest` is `None` until the first request has
/// finished.
pub(crate) fn of(latest: Option<&StatusResult>, terminal: Terminal) -> Vec<StyledLine> {
    let mut page = ScreenBuilder { terminal, lines: Vec::new(), continued: Vec::new() };
    match latest {
        None => page.add(LineStyle::Heading, "walpost: connecting to the relay"),
        Some(Ok(answer)) => page.relay(&answer.status, &answer.from),
        Some(Err(silence)) => {
            page.add(LineStyle::Bad, "No relay responds");
            page.wrapped(&silence.to_string());
            page.add(LineStyle::Plain, "");
            page.wrapped("walpost retries every second. `walpost status` shows the state of the slot in Postgres.");
        }
    }
    page.keep(terminal.height.saturating_sub(1));
    page.add(LineStyle::Plain, "Press q to quit");
    page.lines.truncate(terminal.height.max(1));
    page.lines
}

/// Collects the lines of one screen, and fits them to the terminal's width.
struct ScreenBuilder {
    terminal: Terminal,
    lines: Vec<StyledLine>,
    /// The indices of the lines whose text continues on the next line.
    continued: Vec<usize>,
}

impl Terminal {
    /// Ends a text with an ellipsis, and shortens it as far as the width requires.
    fn with_ellipsis(self, text: &str) -> String {
        let ellipsis = if self.is_unicode { "…" } else { "..." };
        let kept = text.chars().take(self.width.saturating_sub(ellipsis.chars().count()));
        kept.chain(ellipsis.chars()).take(self.width).collect()
    }
}

impl ScreenBuilder {
    /// Adds one line, truncated to the terminal's width and without control characters.
    fn add(&mut self, style: LineStyle, text: &str) {
        let is_unicode = self.terminal.is_unicode;
        let shown = |character: char| match character {
            character if printable::is_control(character) => ' ',
            character if !is_unicode && !character.is_ascii() => '?',
            character => character,
        };
        let mut text: String = text.chars().map(shown).collect();
        if text.chars().count() > self.terminal.width {
            text = self.terminal.with_ellipsis(&text);
        }
        self.lines.push(StyledLine { text, style });
    }

    /// Keeps the first `count` lines. An ellipsis marks a text that loses its remaining lines.
    fn keep(&mut self, count: usize) {
        self.lines.truncate(count);
        if let Some(last) = self.lines.last_mut()
            && self.continued.contains(&(count - 1))
        {
            last.text = self.terminal.with_ellipsis(&last.text);
        }
    }

    fn heading(&mut self, text: &str) {
        self.add(LineStyle::Plain, "");
        self.add(LineStyle::Heading, text);
    }

    /// Adds text that wraps over as many lines as necessary.
    fn wrapped(&mut self, text: &str) {
        self.hanging(LineStyle::Plain, "", text);
    }

    /// Adds `text` after `prefix`, wrapped at spaces. Continuation lines are indented, unless the terminal is too
    /// narrow.
    fn hanging(&mut self, style: LineStyle, prefix: &str, text: &str) {
        let width = self.terminal.width.max(1);
        let length = prefix.chars().count();
        let indent = " ".repeat(if length <= width / 2 { length } else { 0 });
        let text = Vec::from_iter(with_whole_commands(text, width - indent.len()).split_whitespace()).join(" ");
        // Only a word that is longer than a whole line is split.
        let options = printable::wrapping(width).break_words(true).initial_indent(prefix).subsequent_indent(&indent);
        for (number, line) in textwrap::wrap(&text, options).iter().enumerate() {
            if number > 0 {
                self.continued.push(self.lines.len() - 1);
            }
            self.add(style, line);
        }
    }

    fn relay(&mut self, status: &Status, from: &str) {
        let style = match overall_severity(status) {
            Severity::Good => LineStyle::Good,
            Severity::Busy => LineStyle::Busy,
            Severity::Bad => LineStyle::Bad,
        };
        self.add(LineStyle::Plain, &format!("walpost at {from}"));
        self.add(style, &format!("{} ({})", state_title(status.state), readiness(status)));
        self.wrapped(&outbox_title(status));
        self.wrapped(status.reason());
        if let Some(note) = status.leader_note() {
            self.wrapped(&format!("Note: {note}"));
        }
        if let Some(remedy) = &status.remedy {
            for (index, RemedyLine::Text(text) | RemedyLine::Command(text)) in
                remedy_lines(remedy).into_iter().enumerate()
            {
                self.wrapped(&format!("{}{text}", if index == 0 { "What to do: " } else { "" }));
            }
        }
        for warning in &status.warnings {
            self.wrapped(&format!("Warning: {}; {}", warning.reason, warning.remedy));
        }
        self.add(LineStyle::Plain, "");
        for answer in summaries(status) {
            let style = if answer.alarming { LineStyle::Bad } else { LineStyle::Plain };
            let mark = if answer.alarming { "! " } else { "  " };
            let detail = with_whole_commands(&answer.detail, self.terminal.width / 2).replace('`', "");
            self.hanging(style, &format!("{mark}{:LABEL_WIDTH$}{:VALUE_WIDTH$} ", answer.label, answer.value), &detail);
        }
        if let Some(recent) = &status.recent {
            self.charts(status, recent);
            self.shards(status);
            self.topics(recent);
            self.events(recent);
        }
    }

    fn charts(&mut self, status: &Status, recent: &RecentActivity) {
        let width = self.terminal.width.saturating_sub(LABEL_WIDTH + VALUE_WIDTH + 3).min(CHART_WIDTH);
        if !self.terminal.is_unicode || width < 10 {
            return;
        }
        let history = &recent.history;
        let lag = status.lag_history();
        let minutes = (lag.len() as u64 * history.interval_seconds).div_ceil(60);
        self.heading(&format!("Last {minutes} min"));
        for (name, values, text) in [
            ("Unconfirmed WAL", &lag, (|bytes| human_bytes(bytes as u64)) as fn(f64) -> String),
            ("Published", &history.published_per_second, human_rate),
        ] {
            let most = values.iter().flatten().copied().fold(0.0, f64::max);
            let most_text = format!("max {}", text(most));
            self.add(
                LineStyle::Plain,
                &format!("  {name:LABEL_WIDTH$}{most_text:VALUE_WIDTH$} {}", bars(values, width, most)),
            );
        }
    }

    fn shards(&mut self, status: &Status) {
        if status.shards.is_empty() {
            return;
        }
        self.heading("Shards");
        for shard in &status.shards {
            let style = if severity(shard.state) == Severity::Bad { LineStyle::Bad } else { LineStyle::Plain };
            let lag = shard.lag_bytes.map(|bytes| format!("{} behind", human_bytes(bytes))).unwrap_or_default();
            let slot = shard.slot.name.as_deref().unwrap_or_default();
            self.add(style, &format!("  {slot:24} {:20} {lag}", state_title(shard.state)));
        }
    }

    fn topics(&mut self, recent: &RecentActivity) {
        if recent.topics.is_empty() {
            return;
        }
        self.heading(&format!("{:>12} {:>14} {:>8}  Topic", "Now", "Published", "Failed"));
        for topic in &recent.topics {
            let style = if topic.waiting || topic.failed > 0 { LineStyle::Bad } else { LineStyle::Plain };
            let rate = topic.published_per_second.map(human_rate).unwrap_or_default();
            let rate = if topic.waiting { "waiting" } else { &rate };
            let published = human_count(topic.published);
            let failed = human_count(topic.failed);
            self.hanging(style, &format!("{rate:>12} {published:>14} {failed:>8}  "), &topic.name);
        }
    }

    fn events(&mut self, recent: &RecentActivity) {
        self.heading("Recent log messages");
        for event in &recent.events {
            let times = if event.times > 1 { format!("({} times) ", event.times) } else { String::new() };
            let prefix = format!("  {:>10}  {:7}  ", ago(event.age_seconds), event.level);
            self.hanging(LineStyle::Plain, &prefix, &format!("{times}{}", event.text));
        }
    }
}

/// Joins the words of each command that fits into a line with a control character, which is printed as a space.
fn with_whole_commands(text: &str, width: usize) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| {
        let is_short_command = index % 2 == 1 && part.len() + "``,".len() <= width;
        if is_short_command { part.replace(' ', "\u{1}") } else { part.to_owned() }
    });
    Vec::from_iter(parts).join("`")
}

/// Draws a bar chart with the newest value on the right. Unknown values leave a gap.
fn bars(values: &[Option<f64>], width: usize, most: f64) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let each = values.len().div_ceil(width.max(1)).max(1);
    let bar = |values: &[Option<f64>]| match values.iter().flatten().copied().reduce(f64::max) {
        None => ' ',
        Some(_) if most <= 0.0 => BARS[0],
        Some(value) => BARS[((value / most * 8.0) as usize).min(7)],
    };
    values.rchunks(each).map(bar).collect::<Vec<_>>().into_iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{EventStatus, LagAndRateHistory, State, TopicStatus};

    fn answer() -> StatusResult {
        let mut status = Status::of(State::Stalled);
        status.reason = Some("no broker answers ".repeat(10) + "\u{1b}[2J");
        status.remedy = Some("start a broker".into());
        status.slot.name = Some("orders".into());
        status.parked.messages = Some(3);
        let lag_bytes = (0..120).map(|step| Some(step << 20)).collect();
        status.recent = Some(RecentActivity {
            history: LagAndRateHistory {
                interval_seconds: 5,
                lag_bytes,
                published_per_second: vec![None, Some(0.0)],
                waiting_events: Vec::new(),
            },
            topics: vec![TopicStatus { name: "outbox.event.order".into(), failed: 2, ..TopicStatus::default() }],
            events: vec![EventStatus { text: "stalled: why".into(), times: 7, ..EventStatus::default() }],
            ..RecentActivity::default()
        });
        Ok(StatusResponse { from: "http://127.0.0.1:9464".into(), document: serde_json::Value::Null, status })
    }

    fn shown(latest: Option<&StatusResult>, width: usize, height: usize, is_unicode: bool) -> Vec<String> {
        of(latest, Terminal { width, height, is_unicode }).into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn the_screen_shows_the_state_remedy_figures_topics_and_events() {
        let text = shown(Some(&answer()), 100, 50, true).join("\n");
        for part in [
            "Stalled (not ready)",
            "What to do: start a broker",
            "! Parked",
            "outbox.event.order",
            "(7 times) stalled",
            "█",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        assert!(!text.contains('\u{1b}'));
    }

    #[test]
    fn a_long_error_is_wrapped_between_words_and_keeps_its_cause() {
        let error = format!("{}because the broker refused the login", "the producer could not be replaced ".repeat(4));
        let mut latest = answer();
        latest.as_mut().unwrap().status.recent.as_mut().unwrap().events[0].text.clone_from(&error);
        let lines = shown(Some(&latest), 80, 50, true);
        let words: Vec<&str> = lines.iter().flat_map(|line| line.split_whitespace()).collect();
        assert!(words.join(" ").contains(&error), "{lines:#?}");
    }

    #[test]
    fn only_a_text_that_is_cut_ends_with_an_ellipsis() {
        let mut latest = answer();
        latest.as_mut().unwrap().status.recent.as_mut().unwrap().events[0].text = "word ".repeat(40);
        for (is_unicode, ellipsis) in [(true, "…"), (false, "...")] {
            let height = shown(Some(&latest), 80, 100, is_unicode).len();
            let last_text = |height: usize| shown(Some(&latest), 80, height, is_unicode).swap_remove(height - 2);
            assert!(last_text(height).ends_with("word"), "{}", last_text(height));
            assert!(last_text(height - 1).ends_with(ellipsis), "{}", last_text(height - 1));
        }
        assert_eq!(shown(None, 12, 5, true)[0], "walpost: co…");
    }

    #[test]
    fn the_screen_fits_every_terminal_and_begins_with_the_state() {
        for (width, height) in [(0, 0), (1, 1), (20, 3), (40, 10), (300, 100)] {
            for latest in [None, Some(answer()), Some(Err(RequestError::Off))] {
                let lines = shown(latest.as_ref(), width, height, false);
                assert!(lines.len() <= height.max(1), "{width}x{height}: {lines:?}");
                assert!(lines.iter().all(|line| line.chars().count() <= width && line.is_ascii()), "{lines:?}");
            }
        }
        assert!(shown(Some(&answer()), 20, 3, true)[1].starts_with("Stalled"));
    }

    #[test]
    fn the_screen_reports_that_no_relay_responds() {
        let text = shown(Some(&Err(RequestError::Off)), 80, 24, true).join("\n");
        assert!(
            text.starts_with("No relay responds\ncannot query the relay") && text.ends_with("Press q to quit"),
            "{text}"
        );
    }
}
