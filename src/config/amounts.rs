//! Parses and formats durations, sizes and counts.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

use super::redact;

/// Parses a duration such as `500ms`, `1m30s` or `7d`. A number without a unit is rejected, because it could mean
/// seconds or milliseconds.
pub(crate) fn duration(text: &str, min: Duration, max: Duration) -> Result<Duration, String> {
    let value = match text.parse::<u64>() {
        Ok(0) => Duration::ZERO,
        Ok(number) => return Err(format!("{number} has no unit; add ms, s, m (minutes), h or d")),
        Err(_) => with_units(text).ok_or_else(|| {
            format!(
                "{} is not a duration such as 500ms, 25s, 1m, 1h or 7d. The unit m means minutes, and months and \
                 ISO 8601 are not supported",
                redact::value(text)
            )
        })?,
    };
    within(value, min, max, duration_text)
}

/// Parses a whole number of milliseconds in units of up to a week. Months and years have no fixed length.
fn with_units(text: &str) -> Option<Duration> {
    // The parser would read `1,500s` as a second and a half, and a time of day as a duration.
    if text.contains([',', ':']) {
        return None;
    }
    let span = SpanParser::new().parse_span(text).ok()?;
    let duration = Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?).ok()?;
    duration.subsec_nanos().is_multiple_of(1_000_000).then_some(duration)
}

/// Parses a size such as `32MiB` or `64MB`, or a number of bytes.
pub(crate) fn size(text: &str, min: u64, max: u64) -> Result<u64, String> {
    // The parser would drop the end of a number of bytes such as `2000000.000`.
    let is_decimal = text.contains('.') && text.parse::<f64>().is_ok();
    match text.parse::<ByteSize>() {
        Ok(size) if !is_decimal => within(size.as_u64(), min, max, size_text),
        _ => Err(format!("{} is not a size such as 32MiB, 64MB or a number of bytes", redact::value(text))),
    }
}

pub(crate) fn integer(text: &str, min: u64, max: u64) -> Result<u64, String> {
    let wrong = |_| format!("{} is not an integer from {min} to {max}, written with digits only", redact::value(text));
    within(text.parse().map_err(wrong)?, min, max, |value| value.to_string())
}

fn within<T: PartialOrd + Copy>(value: T, min: T, max: T, text: fn(T) -> String) -> Result<T, String> {
    match min <= value && value <= max {
        true => Ok(value),
        false => Err(format!("{} is outside the range from {} to {}", text(value), text(min), text(max))),
    }
}

/// Formats a duration in the syntax that [`duration`] accepts.
pub(crate) fn duration_text(value: Duration) -> String {
    let milliseconds = u64::try_from(value.as_millis()).unwrap_or(u64::MAX);
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    in_units(milliseconds, &units)
        .unwrap_or_else(|| if milliseconds == 0 { "0s".to_owned() } else { format!("{milliseconds}ms") })
}

/// Formats a size in the syntax that [`size`] accepts.
pub(crate) fn size_text(value: u64) -> String {
    let units =
        [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("GB", 1_000_000_000), ("MB", 1_000_000), ("KB", 1_000)];
    in_units(value, &units).unwrap_or_else(|| value.to_string())
}

fn in_units(value: u64, units: &[(&str, u64)]) -> Option<String> {
    let whole = units.iter().filter(|(_, unit)| value > 0 && value.is_multiple_of(*unit));
    let (name, unit) = whole.max_by_key(|(_, unit)| *unit)?;
    Some(format!("{}{name}", value / unit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_duration_has_units_of_a_fixed_length() {
        let read = |text| duration(text, Duration::ZERO, 24 * 30 * HOUR).map(|value| value.as_millis());
        for (text, milliseconds) in [
            ("25s", 25_000),
            ("500ms", 500),
            ("1 m", 60_000),
            ("1h", 3_600_000),
            ("0s", 0),
            ("0", 0),
            ("1.5s", 1_500),
            ("1m30s", 90_000),
            ("1 h 30 min", 5_400_000),
            ("7d", 604_800_000),
            ("7 days", 604_800_000),
            ("1w", 604_800_000),
        ] {
            assert_eq!(read(text), Ok(milliseconds), "{text}");
        }
        assert!(read("25").unwrap_err().contains("25 has no unit; add ms, s"));
        let unclear = ["P6m", "P7D", "PT1S", "1M", "1mo", "1 month", "1y", "1,500s", "12:00:00", "1.000", "1s5"];
        for wrong in ["", "s", "-1s", "1s ago", "31d", "1.5ms", "99999999999999999999s"].into_iter().chain(unclear) {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_size_is_a_whole_number_of_bytes_or_has_a_unit() {
        let read = |text| size(text, 0, 1 << 40);
        for (text, bytes) in [
            ("5", 5),
            ("32MiB", 32 << 20),
            ("64mb", 64_000_000),
            ("1 GiB", 1 << 30),
            ("0.5GB", 500_000_000),
            ("32Mi", 32 << 20),
            ("32M", 32_000_000),
            ("1TB", 1_000_000_000_000),
        ] {
            assert_eq!(read(text), Ok(bytes), "{text}");
        }
        for wrong in ["", "MiB", "-1", "1.000", "1,000", "1,5MB", "1e6", "99999999999999999999", "99999999999GiB"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_count_consists_of_digits() {
        assert_eq!(integer("1000", 0, 1 << 40), Ok(1_000));
        for wrong in ["", "1.000", "1,000", "1_000", "50k", "1e6", "-1", "x", "1 2", "7s"] {
            assert!(integer(wrong, 0, 1 << 40).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in ".{0,40}", near in "[PT0-9a-zMS._ ]{0,12}") {
            for text in [text, near] {
                let _ = (duration(&text, Duration::ZERO, HOUR), size(&text, 0, 1), integer(&text, 0, 1));
            }
        }

        #[test]
        fn what_is_printed_is_parsed_to_the_same_amount(value in 0..3_600_000u64) {
            let value_duration = Duration::from_millis(value);
            prop_assert_eq!(duration(&duration_text(value_duration), Duration::ZERO, HOUR), Ok(value_duration));
            prop_assert_eq!(size(&size_text(value * 1000), 0, u64::MAX), Ok(value * 1000));
        }
    }
}
