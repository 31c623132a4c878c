//! Parses durations, sizes and counts, both for walpost's settings and for librdkafka's properties.

use std::time::Duration;

use super::redact;

/// The kind of an amount. Times are in milliseconds, and sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AmountKind {
    Time,
    Size,
    Count,
}

const TIMES: &[(&str, u64)] = &[
    ("ms msec msecs millis millisecond milliseconds", 1),
    ("s sec secs second seconds", 1_000),
    ("m min mins minute minutes", 60_000),
    ("h hr hrs hour hours", 3_600_000),
    ("d day days", 86_400_000),
    ("w week weeks", 604_800_000),
];
const SIZES: &[(&str, u64)] = &[
    ("b byte bytes", 1),
    ("kb", 1_000),
    ("kib ki", 1 << 10),
    ("mb", 1_000_000),
    ("mib mi", 1 << 20),
    ("gb", 1_000_000_000),
    ("gib gi", 1 << 30),
    ("tb", 1_000_000_000_000),
    ("tib ti", 1 << 40),
];
const COUNTS: &[(&str, u64)] = &[("k", 1_000), ("m", 1_000_000)];

impl AmountKind {
    /// Parses an amount, and also returns whether it had a unit.
    pub(crate) fn read(self, text: &str) -> Result<(u64, bool), String> {
        let (units, form) = match self {
            AmountKind::Time => (TIMES, "a duration such as 500ms, 25s, 1m, 1h or 7d"),
            AmountKind::Size => (SIZES, "a size such as 32MiB, 64MB or a number of bytes"),
            AmountKind::Count => (COUNTS, "an integer"),
        };
        let bare = text.trim().trim_start_matches('+');
        if let Some(number) = scaled(bare, 1) {
            return Ok((number, false));
        }
        if self == AmountKind::Size
            && let Some(number) = bare.strip_suffix(['k', 'm', 'g', 't', 'K', 'M', 'G', 'T'])
            && scaled(number.trim_end(), 1_000).is_some()
        {
            let unit = bare[number.len()..].to_ascii_uppercase();
            let number = number.trim_end();
            return Err(format!("{number}{unit} is ambiguous; write {number}{unit}iB or {number}{unit}B"));
        }
        let parts = if self == AmountKind::Time { iso(bare) } else { None };
        let amount = sum(parts.as_deref().unwrap_or(bare), units);
        amount.map(|amount| (amount, true)).ok_or_else(|| format!("{} is not {form}", redact::value(text)))
    }
}

/// Converts an ISO 8601 duration such as `PT1M30S` to `1m30s`. Months and years are rejected, because their length
/// varies.
fn iso(text: &str) -> Option<String> {
    let (days, rest) = text.strip_prefix('P')?.split_once('T').unwrap_or((&text[1..], ""));
    (!days.contains(['M', 'Y'])).then(|| format!("{days}{rest}").to_ascii_lowercase())
}

/// Adds up numbers with units, as in `1m30s` or `1 h 30 min`. The time unit `M` is rejected, because it often means
/// months.
fn sum(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let mut rest = text;
    let mut sum = 0_u64;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_')?;
        let (number, after) = rest.split_at(end);
        let after = after.trim_start();
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        let is_month = unit == "M" && std::ptr::eq(units, TIMES);
        let lower = unit.to_lowercase();
        let known = units.iter().find(|(names, _)| names.split(' ').any(|name| name == lower))?;
        sum = sum.checked_add(scaled(number, known.1).filter(|_| !is_month)?)?;
        rest = after.trim_start();
    }
    (!text.is_empty()).then_some(sum)
}

/// Multiplies a decimal number by its unit. A fractional result is truncated only if the loss is negligible, as with
/// 0.3GiB.
fn scaled(number: &str, unit: u64) -> Option<u64> {
    // TOML and JSON can write a number as `1e6`.
    let power = number
        .split_once(['e', 'E'])
        .and_then(|(number, zeros)| Some((number, zeros.trim_start_matches('+').parse::<usize>().ok()?)));
    let number = match power {
        Some((digits, zeros @ 0..=18)) if digits.bytes().all(|b| b.is_ascii_digit()) => {
            format!("{digits}{}", "0".repeat(zeros))
        }
        _ => number.replace('_', ""),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if whole.is_empty() || fraction.len() > 9 || !number.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
        return None;
    }
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(unit.into())?;
    let value = u64::try_from(scaled / scale).ok()?;
    (scaled % scale == 0 || value >= 1_000).then_some(value)
}

/// Parses a duration such as `500ms`, `1m30s` or `7d`. A number without a unit is rejected, because it could mean
/// seconds or milliseconds.
pub(crate) fn duration(text: &str, min: Duration, max: Duration) -> Result<Duration, String> {
    let value = match AmountKind::Time.read(text)? {
        (number @ 1.., false) => return Err(format!("{number} has no unit; write {number}s or {number}ms")),
        (milliseconds, _) => Duration::from_millis(milliseconds),
    };
    within(value, min, max, duration_text)
}

/// Parses a size such as `32MiB` or `64MB`, or a number of bytes.
pub(crate) fn size(text: &str, min: u64, max: u64) -> Result<u64, String> {
    within(AmountKind::Size.read(text)?.0, min, max, size_text)
}

pub(crate) fn integer(text: &str, min: u64, max: u64) -> Result<u64, String> {
    let (value, _) = AmountKind::Count.read(text).map_err(|wrong| format!("{wrong} from {min} to {max}"))?;
    within(value, min, max, |value| value.to_string())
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
    fn common_spellings_of_durations_are_accepted() {
        let read = |text| duration(text, Duration::ZERO, 24 * 30 * HOUR).map(|value| value.as_millis());
        for (text, milliseconds) in [
            ("25s", 25_000),
            ("500ms", 500),
            ("1 m", 60_000),
            ("1h", 3_600_000),
            ("0s", 0),
            ("0", 0),
            ("25 sec", 25_000),
            ("1.5s", 1_500),
            ("1.0s", 1_000),
            ("1m30s", 90_000),
            ("1 h 30 min", 5_400_000),
            ("5 minutes", 300_000),
            ("PT1S", 1_000),
            ("PT1M30S", 90_000),
            ("P7D", 604_800_000),
            ("P1DT12H", 129_600_000),
            ("7 days", 604_800_000),
            ("1w", 604_800_000),
            ("1_000ms", 1_000),
            ("5MIN", 300_000),
        ] {
            assert_eq!(read(text), Ok(milliseconds), "{text}");
        }
        assert!(read("25").unwrap_err().contains("write 25s or 25ms"));
        let long = "99999999999999999999s";
        for wrong in [
            "",
            "s",
            "-1s",
            "31d",
            "1M",
            "P1M",
            "1 month",
            "1,5s",
            "1.5ms",
            "1s5",
            "PT",
            "P",
            long,
            "99999999999999999h",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_accept_binary_and_decimal_units() {
        let read = |text| size(text, 0, u64::MAX);
        for (text, bytes) in [
            ("5", 5),
            ("32MiB", 32 << 20),
            ("64mb", 64_000_000),
            ("1 GiB", 1 << 30),
            ("0.5GB", 500_000_000),
            ("32Mi", 32 << 20),
            ("1.5MiB", 3 << 19),
            ("33554432.0", 32 << 20),
            ("1_000", 1_000),
            ("1TB", 1_000_000_000_000),
        ] {
            assert_eq!(read(text), Ok(bytes), "{text}");
        }
        assert!(read("32M").unwrap_err().contains("32MiB or 32MB"));
        for wrong in ["", "MiB", "-1", "1.5", "1,000", "99999999999999999999", "99999999999GiB"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn counts_must_be_integers() {
        for (text, count) in
            [("7", 7), (" +7 ", 7), ("1_000", 1_000), ("1000.0", 1_000), ("50k", 50_000), ("1e6", 1_000_000)]
        {
            assert_eq!(integer(text, 0, 1 << 40), Ok(count), "{text}");
        }
        for wrong in ["", "1.5", "-1", "x", "1 2", "7s"] {
            assert!(integer(wrong, 0, 1 << 40).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in ".{0,40}", near in "[PT0-9a-zMS._ ]{0,12}") {
            for text in [text, near] {
                let _ = [AmountKind::Time, AmountKind::Size, AmountKind::Count].map(|amount| amount.read(&text));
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
