//! Lets late records wait for further records of their partition, so that a backlog needs few requests. This module does
//! no I/O. See decision 12.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Settings;

/// A record is late if Postgres has sent it this long after its commit.
const LATE: Duration = Duration::from_millis(200);
/// A record waits for a quarter of the lag, up to this limit.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The wait ends if Kafka has no work and no record has arrived for this long. The relay's own pauses are shorter.
const IDLE: Duration = Duration::from_millis(60);
/// The wait ends when this many bytes for each waiting partition have followed the record, which is almost a full batch.
const PARTITION_BYTES: f64 = 200_000.0;
/// The wait also ends when later records fill this share of the window. The rest lets the relay read on meanwhile.
const WINDOW_SHARE: f64 = 0.75;
/// An estimate of what a row occupies in the window beyond the size of its record.
const RECORD_OVERHEAD: f64 = 768.0;
/// The number of records over which their size is averaged.
const SIZE_RECORDS: f64 = 1024.0;
/// The lag from which a backlog repays producers of its own.
const BACKLOG_LAG: Duration = Duration::from_secs(2);
/// A backlog is over when no late record has been pending for this long.
const CAUGHT_UP_FOR: Duration = Duration::from_secs(2);
/// At most one backlog in this period gets its own producers, because brokers keep the state of a producer for a day.
const BACKLOG_EVERY: Duration = Duration::from_secs(600);
/// A backlog is large if it continues for this many records, and if they wait for this many partitions.
const LARGE_RECORDS: usize = 5_000;
const LARGE_PARTITIONS: usize = 4;

/// Decides which records wait, and whether they amount to a backlog.
pub(crate) struct Gathering {
    window_records: f64,
    window_bytes: f64,
    mean_bytes: f64,
    /// The lag of the newest record.
    lag: Duration,
    /// The ticket and the arrival of the newest record. No record waits while this is `None`.
    newest: Option<(usize, Instant)>,
    backlog_began_at: Option<Instant>,
    /// The time at which the backlog ends, unless late records are still pending.
    backlog_until: Option<Instant>,
    /// The newest ticket at the beginning of the backlog.
    backlog_ticket: usize,
    is_large: bool,
}

impl Gathering {
    pub(crate) fn new(settings: &Settings) -> Gathering {
        Gathering {
            window_records: settings.window.messages as f64,
            window_bytes: settings.window.bytes as f64,
            mean_bytes: 1.0,
            lag: Duration::ZERO,
            newest: None,
            backlog_began_at: None,
            backlog_until: None,
            backlog_ticket: 0,
            is_large: false,
        }
    }

    pub(crate) fn on_record(&mut self, ticket: usize, bytes: usize, lag: Duration, now: Instant) {
        self.mean_bytes += (bytes as f64 - self.mean_bytes) / SIZE_RECORDS;
        self.lag = lag;
        self.newest = (lag >= LATE).then_some((ticket, now));
    }

    /// Notes that no record is in flight.
    pub(crate) fn on_idle(&mut self, now: Instant) {
        self.newest.take_if(|(_, at)| now >= *at + IDLE);
    }

    /// Returns whether the oldest record of a partition should keep waiting, which can begin a backlog. `partitions` is
    /// the number of partitions with waiting records.
    pub(crate) fn hold(&mut self, ticket: usize, waits_since: Instant, partitions: usize, now: Instant) -> bool {
        let Some((newest, _)) = self.newest else { return false };
        if self.lag >= BACKLOG_LAG && self.backlog_began_at.is_none_or(|at| now >= at + BACKLOG_EVERY) {
            self.backlog_began_at = Some(now);
            self.backlog_until = Some(now + CAUGHT_UP_FOR);
            self.backlog_ticket = newest;
            self.is_large = false;
        }
        if newest >= self.backlog_ticket + LARGE_RECORDS && partitions >= LARGE_PARTITIONS {
            self.is_large = true;
        }
        let window = self.window_records.min(self.window_bytes / (self.mean_bytes + RECORD_OVERHEAD));
        let enough = (window * WINDOW_SHARE).min(partitions.max(1) as f64 * PARTITION_BYTES / self.mean_bytes);
        newest.saturating_sub(ticket) < enough as usize && now < waits_since + (self.lag / 4).min(WAIT_MAX)
    }

    /// Returns whether a backlog is in progress. It outlasts an interruption of Kafka, in which records stay pending.
    pub(crate) fn update_backlog(&mut self, has_pending: bool, now: Instant) -> bool {
        let has_late_records = has_pending && self.lag >= LATE;
        if has_late_records && let Some(until) = &mut self.backlog_until {
            *until = now + CAUGHT_UP_FOR;
        }
        self.backlog_until.take_if(|until| now >= *until);
        self.backlog_until.is_some()
    }

    /// Whether the backlog in progress would drain sooner if its partitions shared their requests.
    pub(crate) fn has_large_backlog(&self) -> bool {
        self.backlog_until.is_some() && self.is_large
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NEWEST: usize = 30_000;

    fn after_records(lag: Duration, now: Instant) -> Gathering {
        let mut gathering = Gathering::new(&Settings::default());
        (0..=NEWEST).for_each(|ticket| gathering.on_record(ticket, 400, lag, now));
        gathering
    }

    #[test]
    fn a_late_record_waits_for_a_batch_but_neither_for_a_full_window_nor_for_long() {
        let start = Instant::now();
        for (lag_ms, later_records, partitions, waited_ms, waits) in [
            (100, 0, 12, 0, false),
            (400, 0, 12, 99, true),
            (400, 0, 12, 100, false),
            (60_000, 5_900, 12, 999, true),
            (60_000, 5_900, 12, 1_000, false),
            (60_000, 6_100, 12, 0, false),
            (60_000, 21_000, 240, 0, true),
            (60_000, 22_000, 240, 0, false),
        ] {
            let mut gathering = after_records(Duration::from_millis(lag_ms), start);
            let now = start + Duration::from_millis(waited_ms);
            let case = (lag_ms, later_records, partitions, waited_ms);
            assert_eq!(gathering.hold(NEWEST - later_records, start, partitions, now), waits, "{case:?}");
        }
    }

    #[test]
    fn the_last_records_of_a_backlog_do_not_wait_for_others() {
        let start = Instant::now();
        let mut gathering = after_records(60 * SECOND, start);
        for (now, waits) in [(start + IDLE / 2, true), (start + IDLE, false)] {
            gathering.on_idle(now);
            assert_eq!(gathering.hold(NEWEST, start, 12, now), waits);
        }
    }

    #[test]
    fn only_a_backlog_of_many_records_and_several_partitions_is_large() {
        let start = Instant::now();
        for (lag, records, partitions, is_large) in
            [(60, 5_000, 4, true), (60, 4_999, 240, false), (60, 100_000, 3, false), (1, 100_000, 240, false)]
        {
            let mut gathering = after_records(lag * SECOND, start);
            gathering.hold(NEWEST, start, partitions, start);
            gathering.on_record(NEWEST + records, 400, lag * SECOND, start);
            gathering.hold(NEWEST, start, partitions, start);
            assert_eq!(gathering.has_large_backlog(), is_large, "{lag} s, {records} records, {partitions} partitions");
            gathering.update_backlog(false, start + CAUGHT_UP_FOR);
            assert!(!gathering.has_large_backlog());
        }
    }

    #[test]
    fn a_backlog_outlasts_an_outage_and_does_not_begin_again_soon() {
        let start = Instant::now();
        let mut gathering = after_records(60 * SECOND, start);
        for (second, has_pending, is_backlog) in [
            (0, true, true),
            (30, true, true),
            (31, false, true),
            (32, false, false),
            (599, true, false),
            (600, true, true),
        ] {
            let now = start + second * SECOND;
            gathering.hold(NEWEST, now, 12, now);
            assert_eq!(gathering.update_backlog(has_pending, now), is_backlog, "after {second} s");
        }
    }
}
