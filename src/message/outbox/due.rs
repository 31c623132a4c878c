//! Decides whether a row must wait for its due time. This module performs no I/O. Decision 20 has the reasons.
//!
//! A row waits if it is due more than two seconds after both its commit and its creation. A column without a zone is read
//! in the zone of `columns.time_zone`.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

use super::column_bytes;
use crate::config::Columns;
use crate::pgoutput::Row;

/// A shorter delay may be due to rounding or to a small difference between two clocks.
const IGNORED_DELAY: f64 = 2.0;
/// The application's clock may be this many seconds ahead of the server's.
const CLOCK_AHEAD_MAX: f64 = 120.0;
/// The seconds by which a time that was the present when the application wrote it is ahead of the commit.
const PRESENT: RangeInclusive<f64> = -60.0..=IGNORED_DELAY;
/// The seconds by which the last zone reaches a time after UTC.
const LAST_ZONE: f64 = 12.0 * 3600.0;

/// The moment with which a due time is compared.
#[derive(Clone, Copy, Debug)]
pub enum Moment {
    /// The row was inserted by a transaction that committed at this time.
    Committed(SystemTime),
    /// The row was inserted at an unknown time before this one.
    Read(SystemTime),
}

impl Moment {
    fn seconds(self) -> f64 {
        let (Moment::Committed(time) | Moment::Read(time)) = self;
        seconds(time)
    }

    /// Returns whether a row that is due at this time has yet to wait.
    fn precedes(self, due: f64) -> bool {
        match self {
            Moment::Committed(_) => due > self.seconds() + IGNORED_DELAY,
            Moment::Read(_) => due > self.seconds(),
        }
    }
}

/// The time for which a row waits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Due {
    /// The seconds since 1970, which can be infinite.
    pub at: f64,
}

/// The columns and the zones that determine when the rows of one relation are due.
#[derive(Clone, Debug)]
pub(super) struct DueColumn {
    due: usize,
    created: Option<usize>,
    zone: Option<TimeZone>,
    database_zone: TimeZone,
}

impl DueColumn {
    pub(super) fn new(due: usize, created: Option<usize>, columns: &Columns) -> DueColumn {
        let database_zone = columns.stored.default_zone.trim_start_matches(':');
        let database_zone = TimeZone::get(database_zone).or_else(|_| TimeZone::posix(database_zone));
        let zone = columns.time_zone.as_deref().and_then(|name| TimeZone::get(name).ok());
        DueColumn { due, created, zone, database_zone: database_zone.unwrap_or(TimeZone::UTC) }
    }

    pub(super) fn zone_name(&self) -> Option<&str> {
        self.zone.as_ref()?.iana_name()
    }

    /// Returns the time for which the row must wait, or `None` if it is an ordinary event.
    pub(super) fn of(&self, row: &Row, moment: Moment) -> Option<Due> {
        let due = column_bytes(row, self.due)?;
        let created = self.created.and_then(|created| column_bytes(row, created));
        if created == Some(due) {
            return None;
        }
        let created = created.filter(|text| text.len() != "2026-11-30".len() || !text.contains(&b'-'));
        let (due, created) = (Time::parse(due)?, created.and_then(Time::parse));
        let utc = TimeZone::UTC;
        let zone = self.zone.as_ref().unwrap_or(&utc);
        let at = due.in_zone(zone);
        let waits = match due {
            Time::Local(due) if self.zone.is_none() => self.may_be_future(due, created, moment),
            _ => is_future(at, created.map(|created| created.in_zone(zone)), moment),
        };
        waits.then_some(Due { at })
    }

    /// Decides about a column whose zone nobody has named yet, because the column is new or its type was changed. Such a
    /// row is parked or listed, and is not released until the zone is known.
    fn may_be_future(&self, due: f64, created: Option<Time>, moment: Moment) -> bool {
        let is_present = self.is_present(Time::Local(due), moment);
        let Some(Time::Local(created)) = created else {
            return !is_present && is_future(due, created.map(|created| created.in_zone(&TimeZone::UTC)), moment);
        };
        let is_backdated = is_present && !self.is_present(Time::Local(created), moment);
        due > created + IGNORED_DELAY && !is_backdated && moment.precedes(due + LAST_ZONE)
    }

    /// Returns whether a time is that of the commit, in UTC or in the database's zone.
    fn is_present(&self, time: Time, moment: Moment) -> bool {
        let is_present_in = |zone: &TimeZone| PRESENT.contains(&(time.in_zone(zone) - moment.seconds()));
        matches!(moment, Moment::Committed(_)) && (is_present_in(&TimeZone::UTC) || is_present_in(&self.database_zone))
    }
}

/// `is_future` in `sql/statements/due_rule.sql` is the same rule for the rows of a table.
fn is_future(due: f64, created: Option<f64>, moment: Moment) -> bool {
    let Some(created) = created else { return moment.precedes(due) };
    let is_delayed = due > created + IGNORED_DELAY;
    let is_in_other_zone = created > moment.seconds() + CLOCK_AHEAD_MAX && created > due + IGNORED_DELAY;
    moment.precedes(due) && (is_delayed || is_in_other_zone)
}

/// Returns the time that a timestamp stands for. One without a zone is read as UTC.
pub fn system_time(text: &[u8]) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(Time::parse(text)?.in_zone(&TimeZone::UTC)).ok()?)
}

/// Returns whether a timestamp is more than a day before `now`.
pub fn is_history(text: &[u8], now: SystemTime) -> bool {
    Time::parse(text).is_some_and(|time| time.in_zone(&TimeZone::UTC) < seconds(now) - 86_400.0)
}

/// Returns whether a column is named like the time at which a row is due.
pub fn is_schedule(column: &str) -> bool {
    const VERBS: [&str; 15] = [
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
        "release",
        "visible",
        "execute",
        "processable",
    ];
    const ENDINGS: [&str; 8] = ["at", "on", "for", "from", "after", "until", "time", "date"];
    let name = super::field::plain(column);
    let name = name.trim_end_matches("utc");
    name == "notbefore" || VERBS.iter().filter_map(|verb| name.strip_prefix(verb)).any(|rest| ENDINGS.contains(&rest))
}

/// A value of a time column, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Time {
    Absolute(f64),
    /// The time has no zone, and is counted as if it were in UTC.
    Local(f64),
}

impl Time {
    /// Parses a time as Postgres prints it in ISO style and UTC. A number counts seconds, milliseconds, microseconds or
    /// nanoseconds since 1970, as its size shows. Returns `None` for `-infinity` and for the years before Christ.
    fn parse(text: &[u8]) -> Option<Time> {
        let text = str::from_utf8(text).ok()?;
        if let Ok(number) = text.parse::<i64>() {
            let mut seconds = number as f64;
            while seconds >= 1e11 {
                seconds /= 1000.0;
            }
            return Some(Time::Absolute(seconds));
        }
        // Postgres allows years of up to six digits, but jiff ends at 9999.
        if text == "infinity" || matches!(text.find('-'), Some(5 | 6)) {
            return Some(Time::Local(f64::INFINITY));
        }
        let in_utc = text.strip_suffix("+00");
        let time: DateTime = in_utc.unwrap_or(text).parse().ok()?;
        let seconds = time.duration_since(Offset::UTC.to_datetime(Timestamp::UNIX_EPOCH)).as_secs_f64();
        Some(if in_utc.is_some() { Time::Absolute(seconds) } else { Time::Local(seconds) })
    }

    fn in_zone(self, zone: &TimeZone) -> f64 {
        let (Time::Absolute(seconds) | Time::Local(seconds)) = self;
        let offset = || {
            let as_utc = Timestamp::from_second(seconds as i64).ok()?;
            let exact = zone.to_timestamp(Offset::UTC.to_datetime(as_utc)).ok()?;
            Some((as_utc.as_second() - exact.as_second()) as f64)
        };
        match self {
            Time::Absolute(_) => seconds,
            Time::Local(_) => seconds - offset().unwrap_or(0.0),
        }
    }
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::message::outbox::tests::{relation, row};

    /// 2026-11-30 16:00:00 in UTC.
    const NOW: u64 = 1_796_054_400;

    fn now() -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(NOW)
    }

    /// Returns the seconds that a row waits. A time that begins with two digits and a colon is one of 2026-11-30.
    fn delay(zones: (Option<&str>, &str), created: &str, due: &str, moment: Moment) -> Option<f64> {
        let mut columns = Columns { time_zone: zones.0.map(str::to_owned), ..Columns::default() };
        columns.stored.default_zone = zones.1.to_owned();
        let whole = |time: &str| if time.find(':') == Some(2) { format!("2026-11-30 {time}") } else { time.to_owned() };
        let (created, due) = (whole(created), whole(due));
        let row = row(&relation(&["due", "created"]), &[("due", due.as_bytes()), ("created", created.as_bytes())]);
        Some(DueColumn::new(0, Some(1), &columns).of(&row, moment)?.at - NOW as f64)
    }

    #[test]
    fn a_row_waits_if_it_is_due_after_its_commit_and_its_creation() {
        for (created, due, expected) in [
            ("16:00:00", "16:00:00", None),
            ("16:00:00", "16:00:02", None),
            ("16:00:00", "16:00:03", Some(3.0)),
            ("16:00:00+00", "16:00:02.5+00", Some(2.5)),
            // The application's clock is ahead.
            ("16:00:40+00", "16:00:41+00", None),
            ("16:00:40", "16:00:50", Some(50.0)),
            // The transaction was open for longer than the delay.
            ("15:55:00", "15:58:00", None),
            // The transaction was open for twenty minutes, or the creation is backdated.
            ("15:40:00", "15:59:00", None),
            ("13:00:00", "16:00:12", Some(12.0)),
            // The creation time is written in Tokyo.
            ("2026-12-01 01:00:00", "2026-12-01 01:00:01", None),
            ("2026-12-01 01:00:00", "16:00:30+00", Some(30.0)),
            ("16:00:00", "2026-12-01", Some(8.0 * 3600.0)),
            ("16:00:00", "1796054461000", Some(61.0)),
            ("16:00:00", "infinity", Some(f64::INFINITY)),
            ("16:00:00+00", "12026-11-30 16:00:00+00", Some(f64::INFINITY)),
            ("16:00:00", "-infinity", None),
            ("16:00:00", "0044-03-15 12:00:00 BC", None),
        ] {
            let found = delay((Some("UTC"), "UTC"), created, due, Moment::Committed(now()));
            assert_eq!(found, expected, "{created}, {due}");
        }
    }

    #[test]
    fn an_ordinary_row_with_a_backdated_creation_does_not_wait() {
        let commit = Moment::Committed(now());
        for created in ["15:00:00", "15:53:10", "2026-11-01 09:00:00"] {
            assert_eq!(delay((None, "UTC"), created, "16:00:00", commit), None);
            assert_eq!(delay((None, ":Asia/Tokyo"), created, "2026-12-01 01:00:00", commit), None);
            assert_eq!(delay((Some("Asia/Kathmandu"), "UTC"), created, "21:45:00", commit), None);
        }
        // The creation time shows that this application writes UTC, although the due time is the present in Berlin.
        assert_eq!(delay((None, "Europe/Berlin"), "16:00:00", "17:00:00", commit), Some(3600.0));
    }

    #[test]
    fn a_configured_zone_follows_daylight_saving_and_ignores_the_zone_of_the_creation() {
        let (zones, commit) = ((Some("America/New_York"), "UTC"), Moment::Committed(now()));
        assert_eq!(delay(zones, "16:00:00", "11:00:09", commit), Some(9.0));
        assert_eq!(delay(zones, "11:00:00", "2027-06-01 11:00:00", commit), Some(183.0 * 86_400.0 - 3600.0));
    }

    #[test]
    fn without_a_zone_a_row_waits_unless_it_is_due_in_every_zone() {
        let waits = |due| delay((None, "UTC"), "02:00:00", due, Moment::Read(now())).is_some();
        assert_eq!([waits("15:00:00"), waits("03:59:00"), waits("02:00:01")], [true, false, false]);
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text: String, digits in "[0-9]{0,20}-[0-9]{0,20}-[0-9]{0,20} \
                                                           [0-9]{0,4}:[0-9:]{0,9}") {
            delay((Some("Asia/Tokyo"), &text), &text, &digits, Moment::Committed(now()));
            delay((None, "UTC"), &digits, &text, Moment::Committed(now()));
        }
    }
}
