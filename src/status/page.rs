//! The page for people at `/`: one self-contained document. The server writes all of it, so that it is whole without scripts; with
//! them it renews itself by asking `/status` for its main part. What it shows may come from a server's error text, so everything
//! is escaped.

use std::fmt::Write as _;
use std::sync::LazyLock;

use openssl::{base64, sha::sha256};

use super::describe::facts;
use super::health::Status;
use super::recent::{EventStatus, Recent};
use super::summary::{Severity, consequence, glance, in_words, mood};
use crate::units::{ago, human_bytes, human_count, human_rate};

mod chart;

const DOCUMENT: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// Below these a chart does not fill its height: some log is always just being read.
const LAG_LEAST: f64 = (1 << 20) as f64;
const RATE_LEAST: f64 = 1.0;

/// What the document may do: its own script and style and no others, and asking this server.
pub static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| base64::encode_block(&sha256(text.as_bytes()));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    )
});

/// The whole document.
pub fn render(status: &Status) -> String {
    // Last what others may have a say in: it is not looked through for further places.
    let document = DOCUMENT.replace("{{style}}", STYLE).replace("{{script}}", SCRIPT);
    document.replace("{{title}}", &title(status)).replacen("{{main}}", &main(status), 1)
}

fn title(status: &Status) -> String {
    let name = status.slot.name.as_deref().unwrap_or("no slot yet");
    escaped(&format!("{} · walpost ({name})", status.state))
}

/// The part that changes.
pub fn main(status: &Status) -> String {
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
    let (class, sign) = match mood(status.state) {
        Severity::Good => ("good", "✓"),
        Severity::Busy => ("busy", "…"),
        Severity::Bad => ("bad", "✕"),
    };
    let name = escaped(status.slot.name.as_deref().unwrap_or("no slot yet"));
    let (words, consequence) = (in_words(status.state), consequence(status.state));
    let reason = with_code(&escaped(status.reason()));
    push(
        page,
        format_args!(
            "<section class=\"state {class}\" role=\"status\">\n<p class=\"of\">walpost, slot {name}</p>\n\
             <h1><span><span aria-hidden=\"true\">{sign}</span> {words}</span> <small>{consequence}</small></h1>\n<p>{reason}</p>\n"
        ),
    );
    if let Some(remedy) = &status.remedy {
        push(page, format_args!("<p class=\"remedy\"><b>What to do:</b> {}</p>\n", with_code(&escaped(remedy))));
    }
    *page += "</section>\n";
}

fn numbers(page: &mut String, status: &Status) {
    *page += "<dl class=\"glance\" aria-label=\"Now\">\n";
    for answer in glance(status) {
        let alarming = if answer.alarming { " class=\"alarming\"" } else { "" };
        let (value, detail) = (escaped(&answer.value), with_code(&escaped(&answer.detail)));
        push(
            page,
            format_args!("<div{alarming}><dt>{}</dt><dd>{value} <small>{detail}</small></dd></div>\n", answer.label),
        );
    }
    *page += "</dl>\n";
}

fn charts(page: &mut String, status: &Status, recent: &Recent) {
    let history = &recent.history;
    let lag: Vec<Option<f64>> = history.lag_bytes.iter().map(|bytes| bytes.map(|bytes| bytes as f64)).collect();
    *page += "<div class=\"charts\">\n";
    let lag_text = |bytes: f64| human_bytes(bytes as u64);
    chart(page, "Lag", &lag, LAG_LEAST, lag_text, history.interval_seconds);
    if status.published.is_some() {
        chart(page, "Published", &history.published_per_second, RATE_LEAST, human_rate, history.interval_seconds);
    }
    *page += "</div>\n";
}

fn chart(page: &mut String, name: &str, values: &[Option<f64>], least: f64, text: fn(f64) -> String, interval: u64) {
    const MINUTES: u64 = 10;
    let width = usize::try_from(MINUTES * 60 / interval.max(1)).unwrap_or_default();
    let most = values.iter().flatten().copied().reduce(f64::max);
    let most = most.map_or_else(|| "nothing is known yet".to_owned(), |most| format!("at most {}", text(most)));
    let label = format!("{name}, last {MINUTES} min: {most}");
    let drawing = chart::svg(values, width, least, &label);
    push(
        page,
        format_args!(
            "<figure><figcaption><span><b>{name}</b>, last {MINUTES} min</span> <span>{most}</span></figcaption>{drawing}</figure>\n"
        ),
    );
}

fn shards(page: &mut String, status: &Status) {
    if status.shards.is_empty() {
        return;
    }
    *page += "<section class=\"wide\">\n<h2>Shards</h2>\n<table>\n<thead><tr><th scope=\"col\">Slot</th><th scope=\"col\">State</th>\
              <th scope=\"col\" class=\"number\">Lag</th><th scope=\"col\" class=\"number\">Published</th></tr></thead>\n<tbody>\n";
    for shard in &status.shards {
        let number = |value: Option<String>| value.unwrap_or_else(|| "unknown".to_owned());
        let is_bad = mood(shard.state) == Severity::Bad;
        push(
            page,
            format_args!(
                "<tr><th scope=\"row\">{}</th><td{}>{}{}</td><td class=\"number\">{}</td><td class=\"number\">{}</td></tr>\n",
                escaped(shard.slot.name.as_deref().unwrap_or("no slot yet")),
                if is_bad { " class=\"failed\"" } else { "" },
                in_words(shard.state),
                shard.reason.as_deref().filter(|_| is_bad).map(|why| format!(": {}", escaped(why))).unwrap_or_default(),
                number(shard.lag_bytes.map(human_bytes)),
                number(shard.published.map(human_count)),
            ),
        );
    }
    *page += "</tbody>\n</table>\n</section>\n";
}

fn topics(page: &mut String, recent: &Recent) {
    if recent.topics.is_empty() {
        return;
    }
    *page += "<section class=\"wide\">\n<h2>Topics</h2>\n<table>\n";
    if recent.topic_count > recent.topics.len() {
        let (shown, all) = (recent.topics.len(), recent.topic_count);
        push(page, format_args!("<caption>{shown} of {all}: those with failures, then the busiest</caption>\n"));
    }
    *page += "<thead><tr><th scope=\"col\">Topic</th><th scope=\"col\" class=\"number\">Now</th>\
              <th scope=\"col\" class=\"number\">Published</th><th scope=\"col\" class=\"number\">Failed</th></tr></thead>\n<tbody>\n";
    for topic in &recent.topics {
        let failed = if topic.failed > 0 { " failed" } else { "" };
        push(
            page,
            format_args!(
                "<tr><th scope=\"row\">{}</th><td class=\"number\">{}</td><td class=\"number\">{}</td>\
                 <td class=\"number{failed}\">{}</td></tr>\n",
                // Long names may break where they have a dot.
                escaped(&topic.name).replace('.', ".<wbr>"),
                topic.published_per_second.map_or_else(|| "unknown".to_owned(), human_rate),
                human_count(topic.published),
                human_count(topic.failed),
            ),
        );
    }
    *page += "</tbody>\n</table>\n</section>\n";
}

fn events(page: &mut String, events: &[EventStatus]) {
    const DAY_SECONDS: u64 = 86_400;
    *page += "<section>\n<h2>Lately <small>(times in UTC)</small></h2>\n<ol>\n";
    if events.is_empty() {
        *page += "<li>nothing of note</li>\n";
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
        let (level, text, ago) = (escaped(&event.level), with_code(&escaped(&event.text)), ago(event.age_seconds));
        push(
            page,
            format_args!(
                "<li class=\"{level}\"><time datetime=\"{at}\">{day} {clock}, {ago}</time> <b>{level}</b> {text}{times}</li>\n"
            ),
        );
    }
    *page += "</ol>\n</section>\n";
}

fn all_numbers(page: &mut String, status: &Status) {
    *page += "<section><details>\n<summary>Positions and all numbers</summary>\n<table>\n";
    for (label, value) in facts(status) {
        push(page, format_args!("<tr><th scope=\"row\">{}</th><td>{}</td></tr>\n", escaped(&label), escaped(&value)));
    }
    *page += "</table>\n</details></section>\n";
}

fn push(page: &mut String, part: std::fmt::Arguments<'_>) {
    // Writing to a String cannot fail.
    let _ = page.write_fmt(part);
}

/// What stands between backticks is a command.
fn with_code(escaped: &str) -> String {
    let parts = escaped.split('`').enumerate();
    parts.map(|(index, part)| if index % 2 == 1 { format!("<code>{part}</code>") } else { part.to_owned() }).collect()
}

fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            other => safe.push(other),
        }
    }
    safe
}

#[cfg(test)]
mod tests;
