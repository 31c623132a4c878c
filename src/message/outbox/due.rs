//! Detects rows that are not yet due according to `available_at`, which a polling relay uses to delay them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::DateTimeParser;

/// The tolerance allows for clock skew between Postgres and the relay.
const TOLERANCE: Duration = Duration::from_secs(60);

/// Returns whether a timestamp, as Postgres prints it in ISO style and UTC, is more than a minute after `now`. That is
/// true for `infinity`, and false for text that cannot be parsed.
pub fn is_ahead(text: &[u8], now: SystemTime) -> bool {
    // Postgres allows years of up to six digits, but jiff ends at 9999.
    let year_digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if text == b"infinity" || matches!(year_digits, 5 | 6) && text.get(year_digits) == Some(&b'-') {
        return true;
    }
    let now = (now + TOLERANCE).duration_since(UNIX_EPOCH).unwrap_or_default();
    unix_seconds(text).is_some_and(|seconds| seconds > i64::try_from(now.as_secs()).unwrap_or(i64::MAX))
}

/// Returns whether a row was due more than a minute after its creation. Both times must be in the same zone.
pub fn is_delayed(due: &[u8], created: &[u8]) -> bool {
    let created = unix_seconds(created).and_then(|seconds| u64::try_from(seconds).ok());
    created.is_some_and(|seconds| is_ahead(due, UNIX_EPOCH + Duration::from_secs(seconds)))
}

/// Returns whether a timestamp is more than a day before `now`.
pub fn is_history(text: &[u8], now: SystemTime) -> bool {
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed();
    unix_seconds(text).is_some_and(|seconds| seconds < now - 86_400)
}

/// Returns whether a column is named like the time at which a row is due.
pub fn is_schedule(column: &str) -> bool {
    const VERBS: [&str; 11] = [
        "available",
        "scheduled",
        "schedule",
        "enqueue",
        "due",
        "deliver",
        "send",
        "publish",
        "process",
        "run",
        "delay",
    ];
    const ENDINGS: [&str; 8] = ["at", "on", "for", "from", "after", "until", "time", "date"];
    let name = super::field::plain(column);
    let name = name.trim_end_matches("utc");
    name == "notbefore" || VERBS.iter().filter_map(|verb| name.strip_prefix(verb)).any(|rest| ENDINGS.contains(&rest))
}

/// Returns the time that a timestamp stands for, in whole seconds.
pub fn system_time(text: &[u8]) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_secs(u64::try_from(unix_seconds(text)?).ok()?))
}

/// Parses a timestamp such as `2026-11-30 16:00:00`, and ignores any fraction and zone that follow it.
/// A number counts seconds, milliseconds, microseconds or nanoseconds since 1970, as its size shows.
fn unix_seconds(text: &[u8]) -> Option<i64> {
    const UNIX_START: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
    if let Some(number) = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok()) {
        return std::iter::successors(Some(number), |number| Some(number / 1000)).find(|it| *it < 100_000_000_000);
    }
    let text = text.get(.."2026-11-30 16:00:00".len()).filter(|text| text[10] == b' ')?;
    Some(DateTimeParser::new().parse_datetime(text).ok()?.duration_since(UNIX_START).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn timestamps_are_parsed_in_postgres_format() {
        assert_eq!(unix_seconds(b"1970-01-01 00:00:00"), Some(0));
        assert_eq!(unix_seconds(b"2000-02-29 23:59:59.5+00"), Some(951_868_799));
        assert_eq!(unix_seconds(b"2026-11-30 16:00:00"), Some(1_796_054_400));
        assert_eq!(unix_seconds(b"1969-12-31 23:59:59"), Some(-1));
        assert_eq!(unix_seconds(b"16:00"), None);
    }

    #[test]
    fn a_row_is_early_only_if_it_is_due_in_more_than_a_minute() {
        let now = UNIX_EPOCH + Duration::from_secs(1_796_054_400);
        for (text, ahead) in [
            ("2026-11-30 16:00:59", false),
            ("2026-11-30 16:01:01", true),
            ("2026-11-30 15:00:00+00", false),
            ("9999-12-31 23:59:59+00", true),
            ("12026-11-30 16:00:00", true),
            ("1796054461", true),
            ("1796054461000", true),
            ("1796054459000000", false),
            ("infinity", true),
            ("-infinity", false),
            ("", false),
            ("tomorrow", false),
        ] {
            assert_eq!(is_ahead(text.as_bytes(), now), ahead, "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text: String, digits in "[0-9]{0,20}-[0-9]{0,20}-[0-9]{0,20} \
                                                           [0-9]{0,4}:[0-9:]{0,9}") {
            is_ahead(text.as_bytes(), SystemTime::now());
            is_ahead(digits.as_bytes(), SystemTime::now());
        }
    }
}
