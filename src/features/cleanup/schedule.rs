//! Decides when `after_publish` reads the table, and from which id. This module performs no I/O.
//!
//! New rows come with receipts. Rows that were published without them, by an earlier release or with other settings,
//! are swept until the horizon has passed the start of the job, and again when the parked message of such a row is
//! resolved. The last id is then stored, and the next process sweeps only later rows.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::features::cleanup::by_horizon::CleanupScan;
use crate::test_channel::{self, Work};

/// A sweep from the start of the table is followed by a pause of twenty times its duration, within these bounds.
pub(super) const SWEEP_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));
/// The pause between two passes, if each lookup reads all of a large table.
const UNINDEXED_PASS_EVERY: Duration = Duration::from_secs(60);
const ADVANCE_ID_EVERY: Duration = Duration::from_secs(60);

/// Returns whether a pause that ends at `end` is over, or there is none.
pub(super) fn is_pause_over(end: Option<Instant>, now: Instant) -> bool {
    end.is_none_or(|end| end <= now) || test_channel::is_settling(Work::Cleanup)
}

pub(super) fn pause_after_sweep(duration: Duration) -> Duration {
    (duration * 20).clamp(SWEEP_PAUSE.0, SWEEP_PAUSE.1)
}

/// Returns the pause after a pass through the receipts, if that pass was expensive or futile.
pub(super) fn pause_after_receipts(
    changed: u64,
    has_left_rows: bool,
    duration: Duration,
    lacks_index: bool,
) -> Option<Duration> {
    if lacks_index {
        (changed > 0 || has_left_rows).then_some(UNINDEXED_PASS_EVERY)
    } else {
        (changed == 0 && has_left_rows).then(|| pause_after_sweep(duration).min(UNINDEXED_PASS_EVERY))
    }
}

/// The messages that were parked at the first pass.
#[derive(Default)]
pub(super) struct ParkedAtStart {
    pub last_id: i64,
    /// The number of them that are still parked.
    pub count: i64,
}

/// Tracks the sweeps for the rows of one table that have no receipts.
#[derive(Default)]
pub(super) struct SweepTracker {
    /// The sweeps continue until the horizon reaches this transaction. It is `None` before the first pass.
    sweeps_until: Option<u64>,
    /// The horizon of the last sweep. Another sweep is pointless until the horizon moves.
    swept_to: u64,
    sweep_at: Option<Instant>,
    parked: ParkedAtStart,
    /// The id after which the sweeps begin, if an earlier process has stored one.
    stored_id: Option<i64>,
    /// The highest id at the first pass. It is `None` once it has been stored.
    last_id: Option<i64>,
    /// The time at which an id was last stored. Rows have receipts from then on, so that id can follow the table.
    stored_at: Option<Instant>,
    has_marked_rows: bool,
}

impl SweepTracker {
    /// Returns the tracker for a table whose progress can be stored as an id.
    pub(crate) fn with_ids(stored_id: Option<i64>, last_id: i64) -> SweepTracker {
        SweepTracker { stored_id, last_id: Some(last_id), ..SweepTracker::default() }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.sweeps_until.is_some()
    }

    pub(crate) fn begin(&mut self, next_transaction: u64, parked: ParkedAtStart) {
        self.sweeps_until = Some(next_transaction);
        self.parked = parked;
    }

    /// Returns the id up to which parked messages must be counted, if any of them is still awaited.
    pub(crate) fn last_parked_id(&self) -> Option<i64> {
        (self.parked.count > 0).then_some(self.parked.last_id)
    }

    pub(crate) fn on_parked_counted(&mut self, left: i64) {
        if left < self.parked.count {
            self.parked.count = left;
            self.swept_to = 0;
        }
    }

    pub(crate) fn is_due(&self, horizon: u64, now: Instant) -> bool {
        let is_owed = self.sweeps_until.is_some_and(|until| self.swept_to < until) && horizon > self.swept_to;
        is_owed && is_pause_over(self.sweep_at, now)
    }

    /// Returns whether the next process would have to repeat these sweeps.
    pub(crate) fn owes_id(&self) -> bool {
        self.last_id.is_some()
    }

    pub(crate) fn begins_after(&self) -> i64 {
        self.stored_id.unwrap_or(i64::MIN)
    }

    /// Records a sweep up to `horizon`, and returns the id to store if no earlier row needs another one.
    pub(crate) fn on_swept(&mut self, sweep: &CleanupScan, horizon: u64, time: Range<Instant>) -> Option<i64> {
        self.swept_to = if sweep.has_skipped { 0 } else { horizon };
        self.sweep_at = Some(time.end + pause_after_sweep(time.end - time.start));
        let has_confirmed_all = sweep.done_to == sweep.at && !sweep.has_skipped;
        let is_complete = has_confirmed_all || self.sweeps_until.is_some_and(|until| self.swept_to >= until);
        if is_complete && !sweep.has_unsent {
            // No parked message has its row among those that are swept.
            self.parked = ParkedAtStart::default();
        }
        self.last_id.take_if(|_| is_complete && self.parked.count == 0)
    }

    pub(crate) fn on_first_id_stored(&mut self, now: Instant) {
        self.stored_at = Some(now);
    }

    pub(crate) fn on_rows_marked(&mut self) {
        self.has_marked_rows = true;
    }

    /// Returns whether the stored id should move to the end of the table, past rows that were marked by their receipts.
    pub(crate) fn should_advance_id(&self, is_last_pass: bool, now: Instant) -> bool {
        self.has_marked_rows && self.stored_at.is_some_and(|at| is_last_pass || now - at >= ADVANCE_ID_EVERY)
    }

    pub(crate) fn on_id_advanced(&mut self, now: Instant) {
        self.stored_at = Some(now);
        self.has_marked_rows = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a job that began at transaction 100, when the table ended at id 50.
    fn begun(parked: i64) -> SweepTracker {
        let mut tracker = SweepTracker::with_ids(None, 50);
        tracker.begin(100, ParkedAtStart { last_id: 7, count: parked });
        tracker
    }

    fn confirmed_to(done_to: i64) -> CleanupScan {
        CleanupScan { at: 50, done_to, ..CleanupScan::default() }
    }

    #[test]
    fn sweeps_follow_the_horizon_until_it_has_passed_the_start() {
        let (mut tracker, now) = (begun(0), Instant::now());
        let later = now + SWEEP_PAUSE.0;
        assert!(tracker.is_due(90, now));
        assert_eq!(tracker.on_swept(&confirmed_to(40), 90, now..now), None);
        assert!(!tracker.is_due(100, now), "the pause lasts");
        assert!(!tracker.is_due(90, later), "the horizon has not moved");
        assert!(tracker.is_due(100, later));
        assert_eq!(tracker.on_swept(&confirmed_to(45), 100, now..now), Some(50));
        assert!(!tracker.is_due(200, later) && !tracker.owes_id());
    }

    #[test]
    fn a_locked_row_is_swept_again() {
        let (mut tracker, now) = (begun(0), Instant::now());
        assert_eq!(tracker.on_swept(&CleanupScan { has_skipped: true, ..confirmed_to(50) }, 100, now..now), None);
        assert!(tracker.is_due(100, now + SWEEP_PAUSE.0));
    }

    #[test]
    fn the_row_of_a_parked_message_is_swept_again_when_that_is_resolved() {
        let (mut tracker, now) = (begun(1), Instant::now());
        let later = now + SWEEP_PAUSE.0;
        assert_eq!(tracker.on_swept(&CleanupScan { has_unsent: true, ..confirmed_to(50) }, 100, now..now), None);
        assert_eq!(tracker.last_parked_id(), Some(7));
        tracker.on_parked_counted(1);
        assert!(!tracker.is_due(100, later));
        tracker.on_parked_counted(0);
        assert!(tracker.is_due(100, later));
        assert_eq!(tracker.on_swept(&confirmed_to(50), 100, later..later), Some(50));
    }

    #[test]
    fn a_parked_message_of_another_row_is_not_awaited() {
        let (mut tracker, now) = (begun(1), Instant::now());
        assert_eq!(tracker.on_swept(&confirmed_to(50), 100, now..now), Some(50));
        assert_eq!(tracker.last_parked_id(), None);
    }

    #[test]
    fn the_stored_id_follows_marked_rows_only_after_the_sweeps() {
        let (mut tracker, now) = (begun(0), Instant::now());
        tracker.on_rows_marked();
        assert!(!tracker.should_advance_id(true, now));
        tracker.on_first_id_stored(now);
        assert!(!tracker.should_advance_id(false, now));
        assert!(tracker.should_advance_id(true, now) && tracker.should_advance_id(false, now + ADVANCE_ID_EVERY));
        tracker.on_id_advanced(now);
        assert!(!tracker.should_advance_id(true, now));
    }

    #[test]
    fn only_an_expensive_or_futile_pass_is_followed_by_a_pause() {
        let second = Duration::from_secs(1);
        assert_eq!(pause_after_receipts(5, true, second, false), None);
        assert_eq!(pause_after_receipts(0, false, second, true), None);
        assert_eq!(pause_after_receipts(0, true, second, false), Some(20 * second));
        assert_eq!(pause_after_receipts(5, false, second, true), Some(60 * second));
    }
}
