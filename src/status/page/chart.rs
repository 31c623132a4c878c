//! Draws a line chart as SVG, with the newest value at the right edge and gaps for unknown values.

use crate::units::{human_bytes, human_count, human_rate};

/// The height in SVG units. The browser stretches the chart to fit.
const HEIGHT: f64 = 40.0;
const MINUTES: u64 = 60;

/// What the values of a chart measure.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    Bytes,
    /// Messages per second.
    Rate,
    Count,
}

impl Unit {
    fn text(self, value: f64) -> String {
        match self {
            Unit::Bytes => human_bytes(value as u64),
            Unit::Rate => human_rate(value),
            Unit::Count => human_count(value as u64),
        }
    }

    /// Returns the round value at which the scale ends. It has a minimum, because the small lag of a healthy relay would
    /// otherwise fill the whole height.
    fn end_of_scale(self, peak: f64) -> f64 {
        match self {
            Unit::Bytes => peak.log2().ceil().max(20.0).exp2(),
            Unit::Count => Unit::Rate.end_of_scale(peak.max(10.0)),
            Unit::Rate => {
                let power = 10_f64.powf(peak.log10().floor().max(0.0));
                [1.0, 2.0, 5.0].map(|step| step * power).into_iter().find(|end| *end >= peak).unwrap_or(10.0 * power)
            }
        }
    }
}

/// Renders a chart with its caption and both scales. The values are `interval_seconds` apart.
pub(super) fn figure(name: &str, values: &[Option<f64>], unit: Unit, interval_seconds: u64) -> String {
    let width = usize::try_from(MINUTES * 60 / interval_seconds.max(1)).unwrap_or_default();
    let peak = values.iter().flatten().copied().reduce(f64::max);
    let end = unit.end_of_scale(peak.unwrap_or_default());
    let peak = peak.map_or_else(|| "no data yet".to_owned(), |peak| format!("peak {}", unit.text(peak)));
    let drawing = svg(values, width, end, &format!("{name}, last {MINUTES} min: {peak}"));
    let spans = |labels: [String; 3]| labels.map(|label| format!("<span>{label}</span>")).concat();
    let amounts = spans([unit.text(end), unit.text(end / 2.0), "0".to_owned()]);
    let times = spans([format!("{MINUTES} min ago"), format!("{} min ago", MINUTES / 2), "now".to_owned()]);
    format!(
        "<figure><figcaption><b>{name}</b> <span>{peak}</span></figcaption><div class=\"amounts\" \
         aria-hidden=\"true\">{amounts}</div>{drawing}<div class=\"ages\" aria-hidden=\"true\">{times}</div></figure>\n"
    )
}

/// Draws `values` in a chart that has room for `width` values, and whose scale ends at `most`. `label` is for screen
/// readers.
fn svg(values: &[Option<f64>], width: usize, most: f64, label: &str) -> String {
    let mut begin = width.saturating_sub(values.len());
    let mut line = String::new();
    let mut area = String::new();
    // The margin keeps the stroke inside.
    let point = |(x, value): (usize, &f64)| format!("{x} {:.1}", HEIGHT - 1.0 - value / most * (HEIGHT - 2.0));
    for run in values.split(Option::is_none) {
        let mut points: Vec<String> = (begin..).zip(run.iter().flatten()).map(point).collect();
        if !points.is_empty() {
            area += &format!("M{begin} {HEIGHT}L{}L{} {HEIGHT}Z", points.join("L"), begin + run.len() - 1);
            // Makes a single value visible.
            points[0] += "h.01";
            line += &format!("M{}", points.join("L"));
        }
        begin += run.len() + 1;
    }
    let (right, middle) = (width.saturating_sub(1).max(1), HEIGHT / 2.0);
    format!(
        "<svg viewBox=\"0 0 {right} {HEIGHT}\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{label}\">\
         <path class=\"grid\" d=\"M0 1H{right}M0 {middle}H{right}\"/><path class=\"area\" d=\"{area}\"/><path class=\"line\" d=\"{line}\"/></svg>"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_value_is_at_the_right_edge_and_unknown_values_are_gaps() {
        let drawn = svg(&[Some(0.0), None, Some(5.0), Some(10.0)], 10, 10.0, "lag");
        assert!(drawn.contains("viewBox=\"0 0 9 40\"") && drawn.contains("aria-label=\"lag\""), "{drawn}");
        assert!(drawn.contains("class=\"line\" d=\"M6 39.0h.01M8 20.0h.01L9 1.0\""), "{drawn}");
        assert!(drawn.contains("d=\"M6 40L6 39.0L6 40ZM8 40L8 20.0L9 1.0L9 40Z\""), "{drawn}");
    }

    #[test]
    fn the_scale_ends_at_a_round_value_above_the_peak() {
        assert_eq!([0.0, 1.2, 50.0, 730.0].map(|peak| Unit::Rate.end_of_scale(peak)), [1.0, 2.0, 50.0, 1000.0]);
        let drawn = figure("Lag", &[Some(3e6)], Unit::Bytes, 5);
        assert!(drawn.contains("<span>4.0 MiB</span><span>2.0 MiB</span><span>0</span>"), "{drawn}");
        assert!(figure("Lag", &[], Unit::Bytes, 5).contains("<span>1.0 MiB</span>"));
    }

    #[test]
    fn small_values_are_drawn_small_and_an_empty_chart_is_valid() {
        assert!(svg(&[Some(1.0)], 2, 1000.0, "").contains("M1 39.0h.01"));
        assert!(svg(&[], 0, 1.0, "").contains("d=\"\""));
    }
}
