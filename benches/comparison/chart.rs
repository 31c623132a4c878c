//! Draws the README's chart. Its panels are stacked, so that it fits a phone, and it has its own background, so that it
//! looks the same on a light and on a dark page.

use super::markdown::number;
use super::plan::{self, BACKLOG_PARTITIONS, EVENT_IN_EVERY, Form};
use super::published::Published;
use super::spec::{Peer, Spec};
use super::tables::heading;

const PEERS: [Peer; 5] = [Peer::Walpost, Peer::PollingNotify, Peer::Polling, Peer::DebeziumTuned, Peer::None];

/// Returns the load of each panel, its figure and its title. The writers' own CPU time is left out, because it varies more
/// between runs than between relays.
fn panels() -> [(Spec, &'static str, &'static str); 4] {
    let [volume, ..] = plan::volumes();
    let backlog = plan::replicated_backlog(u64::MAX, BACKLOG_PARTITIONS[0]);
    let business = plan::business_load(EVENT_IN_EVERY[0], 0);
    [
        (volume, "p50_ms", "Median latency at 5,000 events/s, ms"),
        (backlog, "rate", "Backlog, rows/s (more is better)"),
        (business.clone(), "wal_bytes", "WAL per transaction, bytes"),
        (business, "background_cpu_us", "Postgres's CPU outside the writers, µs"),
    ]
}

const BACKGROUND_COLOR: &str = "#f6f8fa";
const TEXT_COLOR: &str = "#1f2328";
const WALPOST_COLOR: &str = "#0969da";
const OTHER_COLOR: &str = "#818b98";

const WIDTH: usize = 380;
const MARGIN: usize = 14;
const BARS_LEFT: usize = 156;
const LONGEST_BAR: f64 = 150.0;
const ROW_HEIGHT: usize = 23;
const PANEL_GAP: usize = 12;

/// Returns an SVG image of the short form's figures, or `None` if one of them is missing.
pub fn draw(published: &Published) -> Option<String> {
    let mut elements = Vec::new();
    let mut top = MARGIN;
    for (load, figure, title) in panels() {
        elements.push(format!(r#"<text x="{MARGIN}" y="{}" font-weight="bold">{title}</text>"#, top + 14));
        top += ROW_HEIGHT;
        let bars = values(published, &load, figure)?;
        let highest = bars.iter().map(|&(_, value)| value).max_by(f64::total_cmp)?;
        for (peer, value) in bars {
            let length = (value / highest * LONGEST_BAR).ceil() as usize;
            let color = if peer.is_walpost() { WALPOST_COLOR } else { OTHER_COLOR };
            elements.push(label(MARGIN, top, &heading(peer).replace('`', "")));
            elements.push(format!(r#"<rect x="{BARS_LEFT}" y="{top}" width="{length}" height="17" fill="{color}"/>"#));
            elements.push(label(BARS_LEFT + length + 5, top, &number(value)));
            top += ROW_HEIGHT;
        }
        top += PANEL_GAP;
    }
    let size = format!(r#"width="{WIDTH}" height="{top}""#);
    let style = format!(r#"font-family="Helvetica, Arial, sans-serif" font-size="15" fill="{TEXT_COLOR}""#);
    let start = format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {top}" {style}>"#);
    let background = format!(r#"<rect {size} rx="6" fill="{BACKGROUND_COLOR}"/>"#);
    Some([vec![start, background], elements].concat().join("\n  ") + "\n</svg>\n")
}

/// Returns the figure of each peer that runs this load.
fn values(published: &Published, load: &Spec, figure: &str) -> Option<Vec<(Peer, f64)>> {
    let jobs = plan::comparisons(Form::Short).concat();
    let mut values = Vec::new();
    for peer in PEERS {
        if let Some((spec, _)) = jobs.iter().find(|(spec, _)| spec.is_like(&load.with(peer))) {
            values.push((peer, published.median(spec, figure)?));
        }
    }
    Some(values)
}

fn label(left: usize, top: usize, text: &str) -> String {
    format!(r#"<text x="{left}" y="{}">{text}</text>"#, top + 14)
}
