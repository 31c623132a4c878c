//! The status page at `/`, which is one self-contained document. The server renders all of it, so it works without
//! JavaScript. With JavaScript, it refreshes its main part from `/status`. All text is escaped, because it may include
//! error messages from other servers.

use std::sync::LazyLock;

use openssl::{base64, sha::sha256};

use super::describe::{RemedyLine, facts, or_unknown, remedy_lines};
use super::health::{ShardStatus, SlotStatus, Status};
use super::recent::{EventStatus, RecentActivity, TopicStatus};
use super::summary::{
    Severity, needs_attention, outbox_title, overall_severity, readiness, severity, state_title, summaries,
};
use crate::printable;
use crate::units::{ago, human_count, human_rate, human_seconds};

mod chart;

use chart::Unit;

const DOCUMENT: &str = include_str!("page/page.html");
pub(super) const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// The content security policy, which allows only the page's own script and style, and requests to this server.
pub(crate) static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| base64::encode_block(&sha256(text.as_bytes()));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    )
});

/// Renders the whole document.
pub(crate) fn render(status: &Status) -> String {
    // External text is inserted last, so that it is not searched for placeholders.
    let document = DOCUMENT.replace("{{style}}", STYLE).replace("{{script}}", SCRIPT);
    document.replace("{{title}}", &title(status)).replacen("{{main}}", &main(status), 1)
}

fn title(status: &Status) -> String {
    format!("{} · walpost ({})", status.state, slot_name(&status.slot))
}

/// Renders the part of the page that changes.
pub(crate) fn main(status: &Status) -> String {
    let mut page = format!("<main data-title=\"{}\">\n", title(status));
    state(&mut page, status);
    numbers(&mut page, status);
    if let Some(recent) = &status.recent {
        charts(&mut page, status, recent);
    }
    shards(&mut page, status);
    if let Some(recent) = &status.recent {
        topics(&mut page, recent);
        events(&mut page, &recent.events);
    }
    all_numbers(&mut page, status);
    page + "</main>"
}

fn state(page: &mut String, status: &Status) {
    let (class, sign) = match overall_severity(status) {
        Severity::Good => ("good", "✓"),
        Severity::Busy if needs_attention(status) => ("busy", "!"),
        Severity::Busy => ("busy", "…"),
        Severity::Bad => ("bad", "✕"),
    };
    let outbox = escaped(&outbox_title(status));
    let words = state_title(status.state);
    let readiness = readiness(status);
    let reason = with_code(&escaped(status.reason()));
    *page += &format!(
        "<section class=\"state {class}\" role=\"status\">\n<p class=\"of\">walpost, {outbox}</p>\n<h1><span><span \
         aria-hidden=\"true\">{sign}</span> {words}</span> <small>{readiness}</small></h1>\n<p>{reason}</p>\n"
    );
    if let Some(note) = status.leader_note() {
        *page += &format!("<p class=\"remedy\"><b>Note:</b> {}</p>\n", with_code(&escaped(&note)));
    }
    if let Some(remedy) = &status.remedy {
        let lines = remedy_lines(remedy).into_iter().map(|line| match line {
            RemedyLine::Text(text) => with_code(&escaped(text)),
            RemedyLine::Command(command) => format!("<code class=\"command\">{}</code>", escaped(command)),
        });
        *page += &format!("<p class=\"remedy\"><b>What to do:</b> {}</p>\n", Vec::from_iter(lines).join(" "));
    }
    if let Some(section) = status.runbook_section() {
        *page += &format!("<p>See <a href=\"runbook#{section}\">the runbook</a>.</p>\n");
    }
    for warning in &status.warnings {
        let text = with_code(&escaped(&format!("{}; {}", warning.reason, warning.remedy)));
        *page += &format!("<p class=\"remedy\"><b>Warning:</b> {text}</p>\n");
    }
    if let Some(incident) = &status.last_incident {
        *page += &format!("<p><b>Last incident:</b> {}</p>\n", with_code(&escaped(&incident.to_string())));
    }
    if let Some(recovery) = &status.last_recovery {
        *page += &format!("<p><b>Last recovery:</b> {}</p>\n", escaped(&recovery.to_string()));
    }
    if let Some(phantoms) = status.phantoms.as_ref().filter(|found| found.records > 0 || found.error.is_some()) {
        let text = with_code(&escaped(&phantoms.to_string()));
        *page += &format!("<p><b><a href=\"runbook#walpostphantoms\">Phantoms</a>:</b> {text}</p>\n");
    }
    *page += "</section>\n";
}

fn numbers(page: &mut String, status: &Status) {
    *page += "<dl class=\"glance\" aria-label=\"Now\">\n";
    for answer in summaries(status) {
        let alarming = if answer.alarming { " class=\"alarming\"" } else { "" };
        let value = escaped(&with_whole_amounts(&answer.value));
        let detail = with_code(&escaped(&with_whole_amounts(&answer.detail)));
        *page += &format!("<div{alarming}><dt>{}</dt><dd>{value} <small>{detail}</small></dd></div>\n", answer.label);
    }
    *page += "</dl>\n";
}

/// Keeps a line from breaking between a number and its unit, or after `<` or `>`.
fn with_whole_amounts(text: &str) -> String {
    const UNITS: [&str; 12] = ["ms", "s", "min", "h", "d", "days", "B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut joined = String::new();
    for word in text.split(' ') {
        let is_unit = UNITS.contains(&word.trim_end_matches("/s").trim_end_matches([',', ';']));
        if is_unit || joined.ends_with(['<', '>']) {
            joined.push('\u{a0}');
        } else if !joined.is_empty() {
            joined.push(' ');
        }
        joined += word;
    }
    joined
}

fn charts(page: &mut String, status: &Status, recent: &RecentActivity) {
    let history = &recent.history;
    *page += "<div class=\"charts\">\n";
    *page += &chart::figure("Unconfirmed WAL", &status.lag_history(), Unit::Bytes, history.interval_seconds);
    if status.published.is_some() {
        *page += &chart::figure("Published", &history.published_per_second, Unit::Rate, history.interval_seconds);
        let waiting = Vec::from_iter(history.waiting_events.iter().map(|count| count.map(|count| count as f64)));
        *page += &chart::figure("Waiting events", &waiting, Unit::Count, history.interval_seconds);
    }
    *page += "</div>\n";
}

fn shards(page: &mut String, status: &Status) {
    let row = |shard: &ShardStatus| {
        let is_bad = severity(shard.state) == Severity::Bad;
        let reason = shard.reason.as_deref().filter(|_| is_bad).map(|reason| format!(": {}", escaped(reason)));
        let cells = [
            (if is_bad { "failed" } else { "" }, state_title(shard.state) + &reason.unwrap_or_default()),
            ("number", or_unknown(shard.oldest_unconfirmed_seconds.map(human_seconds))),
            ("number", or_unknown(shard.published.map(human_count))),
        ];
        table_row(&slot_name(&shard.slot), cells)
    };
    let columns = [("", "Slot"), ("", "State"), ("number", "Lag"), ("number", "Published")];
    table(page, "Shards", "", columns, status.shards.iter().map(row).collect());
}

fn topics(page: &mut String, recent: &RecentActivity) {
    let row = |topic: &TopicStatus| {
        let rate = or_unknown(topic.published_per_second.map(human_rate));
        let cells = [
            if topic.waiting { ("number failed", "waiting".to_owned()) } else { ("number", rate) },
            ("number", human_count(topic.published)),
            (if topic.failed > 0 { "number failed" } else { "number" }, human_count(topic.failed)),
        ];
        // Long names may wrap after a dot.
        table_row(&escaped(&topic.name).replace('.', ".<wbr>"), cells)
    };
    let shown = recent.topics.len();
    let all = recent.topic_count;
    let caption = format!("<caption>{shown} of {all} topics: those with failures first, then the busiest</caption>\n");
    let columns = [("", "Topic"), ("number", "Now"), ("number", "Published"), ("number", "Failed")];
    table(page, "Topics", if all > shown { &caption } else { "" }, columns, recent.topics.iter().map(row).collect());
}

/// Renders a table, unless it has no rows. Each column is given as a CSS class and a heading.
fn table(page: &mut String, title: &str, caption: &str, columns: [(&str, &str); 4], rows: String) {
    let head = columns.map(|(class, name)| format!("<th scope=\"col\" class=\"{class}\">{name}</th>")).concat();
    if !rows.is_empty() {
        *page += &format!("<section class=\"wide\">\n<h2>{title}</h2>\n<table>\n{caption}");
        *page += &format!("<thead><tr>{head}</tr></thead>\n<tbody>\n{rows}</tbody>\n</table>\n</section>\n");
    }
}

/// Renders a table row. Each cell is given as a CSS class and escaped content.
fn table_row<const N: usize>(heading: &str, cells: [(&str, String); N]) -> String {
    let cells = cells.map(|(class, html)| format!("<td class=\"{class}\">{html}</td>")).concat();
    format!("<tr><th scope=\"row\">{heading}</th>{cells}</tr>\n")
}

fn slot_name(slot: &SlotStatus) -> String {
    escaped(slot.name.as_deref().unwrap_or("no slot yet"))
}

fn events(page: &mut String, events: &[EventStatus]) {
    const DAY_SECONDS: u64 = 86_400;
    *page += "<section>\n<h2>Recent log messages <small>(UTC)</small></h2>\n<ol>\n";
    if events.is_empty() {
        *page += "<li>None</li>\n";
    }
    for event in events {
        let at = escaped(&event.at);
        let (day, clock) = at.trim_end_matches('Z').split_once('T').unwrap_or(("", &at));
        let day = if event.age_seconds < DAY_SECONDS { "" } else { day };
        let times = if event.times > 1 {
            format!(" <span class=\"times\">{} times</span>", event.times)
        } else {
            String::new()
        };
        let level = escaped(&event.level);
        let text = with_code(&escaped(&event.text));
        let ago = ago(event.age_seconds);
        *page += &format!(
            "<li class=\"{level}\"><time datetime=\"{at}\">{day} {clock}, {ago}</time> <b>{level}</b> \
             {text}{times}</li>\n"
        );
    }
    *page += "</ol>\n</section>\n";
}

fn all_numbers(page: &mut String, status: &Status) {
    *page += "<section><details>\n<summary>Positions and details</summary>\n<table>\n";
    for (label, value) in facts(status) {
        *page += &table_row(&escaped(&label), [("", escaped(&or_unknown(value)))]);
    }
    *page += "</table>\n</details></section>\n";
}

/// Renders the text between backticks as code.
fn with_code(escaped: &str) -> String {
    let parts = escaped.split('`').enumerate();
    parts.map(|(index, part)| if index % 2 == 1 { format!("<code>{part}</code>") } else { part.to_owned() }).collect()
}

fn escaped(text: &str) -> String {
    printable::lines(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
        .replace('\'', "&#39;")
}

#[cfg(test)]
mod tests;
