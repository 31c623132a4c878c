//! A line over the last minutes as SVG: the newest value at the right edge, holes where nothing was known.

use std::fmt::Write as _;

/// Units of the drawing, which is stretched to its place.
const HEIGHT: f64 = 40.0;

/// `width`: how many values there are once there is history enough. The top is the largest value, or `least` where all are smaller,
/// so that a trifle looks like one. `label` says for who cannot see it what there is to see.
pub(super) fn svg(values: &[Option<f64>], width: usize, least: f64, label: &str) -> String {
    let most = values.iter().flatten().copied().fold(least, f64::max);
    let begin = width.saturating_sub(values.len());
    let (mut line, mut area) = (String::new(), String::new());
    let mut from = None;
    for (index, value) in values.iter().enumerate() {
        let x = begin + index;
        let Some(value) = value else {
            end(&mut area, from.take(), x);
            continue;
        };
        // A line of a width stays inside.
        let y = HEIGHT - 1.0 - value / most * (HEIGHT - 2.0);
        // Writing to a String cannot fail.
        let _ = match from {
            Some(_) => write!(line, "L{x} {y:.1}").and_then(|()| write!(area, "L{x} {y:.1}")),
            // Also one value alone is seen.
            None => write!(line, "M{x} {y:.1}h.01").and_then(|()| write!(area, "M{x} {HEIGHT}L{x} {y:.1}")),
        };
        from.get_or_insert(x);
    }
    end(&mut area, from, begin + values.len());
    let right = width.saturating_sub(1).max(1);
    format!(
        "<svg viewBox=\"0 0 {right} {HEIGHT}\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{label}\">\
         <path class=\"area\" d=\"{area}\"/><path class=\"line\" d=\"{line}\"/></svg>"
    )
}

/// Closes an area that began somewhere, after its last value.
fn end(area: &mut String, from: Option<usize>, after: usize) {
    if from.is_some() {
        let _ = write!(area, "L{} {HEIGHT}Z", after.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_value_is_at_the_right_edge_and_what_is_not_known_is_a_hole() {
        let drawn = svg(&[Some(0.0), None, Some(5.0), Some(10.0)], 10, 1.0, "lag");
        assert!(drawn.contains("viewBox=\"0 0 9 40\"") && drawn.contains("aria-label=\"lag\""), "{drawn}");
        assert!(drawn.contains("class=\"line\" d=\"M6 39.0h.01M8 20.0h.01L9 1.0\""), "{drawn}");
        assert!(drawn.contains("d=\"M6 40L6 39.0L6 40ZM8 40L8 20.0L9 1.0L9 40Z\""), "{drawn}");
    }

    #[test]
    fn a_trifle_looks_like_one_and_nothing_at_all_is_drawn_too() {
        assert!(svg(&[Some(1.0)], 2, 1000.0, "").contains("M1 39.0h.01"));
        assert!(svg(&[], 0, 1.0, "").contains("d=\"\""));
    }
}
