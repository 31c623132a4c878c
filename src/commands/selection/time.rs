//! Parses the values of `--since` and `--until`. It accepts only forms that have one reading.

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

use crate::config;

/// Returns the time that an age or an ISO 8601 date stands for. The default zone is UTC.
pub(super) fn parse(text: &str, now: Timestamp) -> Option<Timestamp> {
    let text = text.trim();
    if text == "now" {
        return Some(now);
    }
    if let Ok(age) = config::duration(text) {
        return now.checked_sub(age).ok();
    }
    // walpost prints times with the suffix UTC, and many logs have a space before the offset.
    let in_utc = text.strip_suffix("UTC").map(str::trim_end);
    let text = in_utc.unwrap_or(text).replace(" +", "+").replace(" -", "-");
    let pieces = Pieces::parse(&text).ok()?;
    let offset = pieces.to_numeric_offset();
    let has_two_zones = in_utc.is_some() && offset.is_some_and(|offset| offset != Offset::UTC);
    if has_two_zones || pieces.time_zone_annotation().is_some() || pieces.date().year() < 1_000 {
        return None;
    }
    offset.unwrap_or(Offset::UTC).to_timestamp(pieces.date().to_datetime(pieces.time().unwrap_or_default())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<String> {
        parse(text, "2026-12-01T10:00Z".parse().unwrap()).map(|time| time.to_string())
    }

    #[test]
    fn ages_and_iso_times_are_read_in_utc_unless_they_have_an_offset() {
        for text in [
            "2h",
            "2026-12-01T08:00Z",
            "2026-12-01T08:00:00.000Z",
            "2026-12-01 08:00",
            "2026-12-01 08:00:00 UTC",
            "2026-12-01 08:00:00+00",
            "2026-12-01T10:00+02:00",
            "2026-12-01 03:00:00 -0500\r",
        ] {
            assert_eq!(read(text).as_deref(), Some("2026-12-01T08:00:00Z"), "{text}");
        }
        for text in ["2026-12-01", "20261201"] {
            assert_eq!(read(text).as_deref(), Some("2026-12-01T00:00:00Z"), "{text}");
        }
    }

    #[test]
    fn a_time_with_several_readings_is_rejected() {
        for text in [
            "2026-12-01 10:00 UTC+2",
            "2026-12-01 10:00+02 UTC",
            "2026-12-01 10:00 CST",
            "2026-12-01T10:00[Europe/Berlin]",
            "03.02.2026",
            "03/02/2026 08:00",
            "03022026",
            "08:00",
            "1M",
            "yesterday",
            "1796112000",
            "",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
