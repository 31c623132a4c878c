//! Draws the README's chart. It has no background, and its colors are legible on a light and on a dark page.

use super::markdown::number;
use super::plan::APPLICATION_PEERS;
use super::results::Results;
use super::spec::{Peer, Spec};
use super::tables::{application_loads, heading};

const TEXT_COLOR: &str = "#737c87";
const WALPOST_COLOR: &str = "#2f81f7";
const OTHER_COLOR: &str = "#8c959f";

const LABELS_WIDTH: usize = 160;
const PANEL_WIDTH: usize = 225;
const LONGEST_BAR: f64 = 160.0;
const HEADER_HEIGHT: usize = 52;
const ROW_HEIGHT: usize = 30;

/// The bars of one figure.
struct Panel<'a> {
    title: &'a str,
    condition: &'a str,
    load: &'a Spec,
    figure: &'a str,
}

/// Returns an SVG image of the commit rates and the latencies, or `None` if the results lack one of them.
pub fn application(results: &Results) -> Option<String> {
    let [steady, unthrottled] = application_loads();
    let at_rate = format!("at {} commits/s; lower is better", steady.rate);
    let panels = [
        Panel {
            title: "Commits per second",
            condition: "unthrottled; higher is better",
            load: &unthrottled,
            figure: "rate_reached",
        },
        Panel { title: "Median latency, ms", condition: &at_rate, load: &steady, figure: "p50_ms" },
        Panel { title: "p99 latency, ms", condition: &at_rate, load: &steady, figure: "p99_ms" },
    ];
    let width = LABELS_WIDTH + panels.len() * PANEL_WIDTH;
    let height = top_of(APPLICATION_PEERS.len());
    let style = format!(r#"font-family="Helvetica, Arial, sans-serif" font-size="15" fill="{TEXT_COLOR}""#);
    let size = format!(r#"width="{width}" height="{height}" viewBox="0 0 {width} {height}""#);
    let mut elements = vec![format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>"#)];
    for (row, peer) in APPLICATION_PEERS.into_iter().enumerate() {
        elements.push(label(0, row, &heading(peer).replace('`', "")));
    }
    for (column, panel) in panels.iter().enumerate() {
        elements.extend(panel.draw(results, LABELS_WIDTH + column * PANEL_WIDTH)?);
    }
    Some(elements.join("\n  ") + "\n</svg>\n")
}

impl Panel<'_> {
    fn draw(&self, results: &Results, left: usize) -> Option<Vec<String>> {
        let values = APPLICATION_PEERS.map(|peer| results.latest(&self.load.with(peer), self.figure));
        let highest = values.into_iter().flatten().max_by(f64::total_cmp)?;
        let mut elements = vec![
            format!(r#"<text x="{left}" y="18" font-weight="bold">{}</text>"#, self.title),
            format!(r#"<text x="{left}" y="37" font-size="13">{}</text>"#, self.condition),
        ];
        for (row, (peer, value)) in APPLICATION_PEERS.into_iter().zip(values).enumerate() {
            // Without a relay, events have no latency.
            if peer == Peer::None && value.is_none() {
                continue;
            }
            let value = value?;
            let (top, width) = (top_of(row), (value / highest * LONGEST_BAR).ceil() as usize);
            let color = if peer.is_walpost() { WALPOST_COLOR } else { OTHER_COLOR };
            elements.push(format!(r#"<rect x="{left}" y="{top}" width="{width}" height="20" fill="{color}"/>"#));
            elements.push(label(left + width + 6, row, &number(value)));
        }
        Some(elements)
    }
}

fn top_of(row: usize) -> usize {
    HEADER_HEIGHT + row * ROW_HEIGHT
}

fn label(left: usize, row: usize, text: &str) -> String {
    format!(r#"<text x="{left}" y="{}">{text}</text>"#, top_of(row) + 15)
}
