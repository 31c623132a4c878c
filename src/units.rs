//! Defines WAL positions, and formats counts, sizes and times for people to read.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

/// A byte position in the WAL. It is printed like a `pg_lsn`, as two hexadecimal numbers separated by a slash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The position `0/0`, which no WAL record has. In START_REPLICATION, it stands for the slot's own position.
    pub const INVALID: Lsn = Lsn(0);

    /// Returns the number of bytes from `earlier` to `self`, or 0 if `earlier` is the later position.
    pub fn bytes_since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The position of a row within one WAL history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct StreamPosition {
    pub commit_lsn: Lsn,
    pub ordinal: u32,
}

impl StreamPosition {
    /// A position after that of every row.
    pub const LAST: StreamPosition = StreamPosition { commit_lsn: Lsn(u64::MAX), ordinal: u32::MAX };
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

impl fmt::Debug for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A string is not a valid WAL position.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0:?} is not a WAL position such as 16/B374D848")]
pub struct ParseLsnError(String);

impl FromStr for Lsn {
    type Err = ParseLsnError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let half = |digits: &str| {
            let wellformed = (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit());
            wellformed.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
        };
        text.split_once('/')
            .and_then(|(high, low)| Some(Lsn(half(high)? << 32 | half(low)?)))
            .ok_or_else(|| ParseLsnError(text.to_owned()))
    }
}

impl serde::Serialize for Lsn {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Lsn {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Lsn, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Formats a count with thousands separators, as in `1,234,567`.
pub fn human_count(count: u64) -> String {
    indicatif::HumanCount(count).to_string()
}

/// Formats a count with a noun, which gets a plural "s" unless the count is 1.
pub fn counted(count: u64, one: &str) -> String {
    let end = if count == 1 { "" } else { "s" };
    format!("{} {one}{end}", human_count(count))
}

/// Lists the first `shown` items and counts the others, as in `a, b and 3 more`.
pub(crate) fn list_first(items: impl ExactSizeIterator<Item: fmt::Display>, shown: usize) -> String {
    let more = items.len().saturating_sub(shown);
    let named: Vec<String> = items.take(shown).map(|item| item.to_string()).collect();
    let named = named.join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}

/// Formats a size, as in `1.5 MiB` or `512 B`.
pub fn human_bytes(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        // 1023.95 would be rounded to 1024.0.
        if value < 1023.95 {
            break;
        }
        value /= 1024.0;
        unit = next;
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") }
}

/// Formats a duration, as in `12 ms`, `3.2 s`, `4 min 10 s` or `3 d 4 h`.
pub fn human_seconds(seconds: f64) -> String {
    let seconds = seconds.max(0.0);
    if seconds < 1.0 {
        return format!("{:.0} ms", seconds * 1000.0);
    }
    if seconds < 60.0 {
        return format!("{seconds:.1} s");
    }
    let whole = seconds as u64;
    match whole {
        0..3_600 => format!("{} min {} s", whole / 60, whole % 60),
        3_600..86_400 => format!("{} h {} min", whole / 3_600, whole % 3_600 / 60),
        _ => format!("{} d {} h", whole / 86_400, whole % 86_400 / 3_600),
    }
}

/// Formats an approximate duration with a single unit.
pub fn human_estimate(seconds: f64) -> String {
    match seconds as u64 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Formats a rate, as in `1,204/s`. A rate below ten has one decimal place.
pub fn human_rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 9.95 {
        format!("{per_second:.1}/s")
    } else {
        format!("{}/s", human_count(per_second.round() as u64))
    }
}

/// Formats an age, as in `just now` or `4 min ago`.
pub fn ago(seconds: u64) -> String {
    match seconds {
        0..10 => "just now".to_owned(),
        10..60 => format!("{seconds} s ago"),
        60..3_600 => format!("{} min ago", seconds / 60),
        3_600..86_400 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} d ago", seconds / 86_400),
    }
}

/// Formats a time in UTC, as in `2026-11-30T22:41:05Z`.
pub fn utc(at: SystemTime) -> String {
    let timestamp = jiff::Timestamp::try_from(at.max(SystemTime::UNIX_EPOCH)).unwrap_or(jiff::Timestamp::MAX);
    timestamp.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_lsn_is_printed_and_parsed_as_in_postgres() {
        assert_eq!(Lsn(0x16_B374_D848).to_string(), "16/B374D848");
        assert_eq!("0/0".parse(), Ok(Lsn::INVALID));
        assert_eq!("ffffffff/FFFFFFFF".parse(), Ok(Lsn(u64::MAX)));
        for wrong in ["", "/", "1/", "/1", "1/2/3", "+1/2", "123456789/0", "g/0", "16B374D848"] {
            assert!(wrong.parse::<Lsn>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_distance_is_never_negative() {
        assert_eq!(Lsn(10).bytes_since(Lsn(4)), 6);
        assert_eq!(Lsn(4).bytes_since(Lsn(10)), 0);
    }

    #[test]
    fn quantities_are_printed_in_readable_units() {
        assert_eq!(
            [0, 1023, 1024, 1_048_575, 5 << 20, u64::MAX].map(human_bytes),
            ["0 B", "1023 B", "1.0 KiB", "1.0 MiB", "5.0 MiB", "16384.0 PiB"]
        );
        assert_eq!([0, 999, 1000, 1_234_567].map(human_count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(
            [-1.0, 0.012, 3.21, 250.9, 7_500.0, 273_600.0].map(human_seconds),
            ["0 ms", "12 ms", "3.2 s", "4 min 10 s", "2 h 5 min", "3 d 4 h"]
        );
    }

    #[test]
    fn a_timestamp_is_printed_as_date_and_time() {
        let at = |seconds| utc(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds));
        assert_eq!(at(0), "1970-01-01T00:00:00Z");
        assert_eq!(at(951_782_399), "2000-02-28T23:59:59Z");
        assert_eq!(at(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(at(1_796_082_065), "2026-11-30T23:41:05Z");
        assert_eq!(at(4_107_542_400), "2100-03-01T00:00:00Z");
    }

    proptest! {
        #[test]
        fn every_position_reads_back_as_it_was_printed(position: u64) {
            prop_assert_eq!(Lsn(position).to_string().parse(), Ok(Lsn(position)));
        }
    }
}
