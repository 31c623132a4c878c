//! Schedules checkpoints, without I/O. A position is confirmed to Postgres only after it is recorded in
//! `walpost.checkpoint`. The one exception is a write that is overdue and retains too much WAL.

use std::time::Duration;

use tokio::time::Instant;

use crate::units::{Lsn, human_bytes};

const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
const IDLE_CHECKPOINT_EVERY: Duration = Duration::from_secs(60);
/// The amount of WAL without rows that counts as activity. A threshold is needed because each checkpoint also writes
/// WAL.
const IDLE_CHECKPOINT_BYTES: u64 = 1 << 20;
/// The time after which a pending checkpoint is overdue.
const CHECKPOINT_WITHIN: Duration = Duration::from_secs(30);
/// The amount of WAL that an overdue checkpoint may retain, which is the default of `max_wal_size`. Beyond it, positions
/// are confirmed without a checkpoint. That protects the server's disk, but a restart then finds a gap. The limit is
/// lower if the slot would otherwise use up more than half of its `safe_wal_size`.
const RETAINED_BYTES_MAX: u64 = 1 << 30;
/// The number of checkpoints that follow settled rows. The first covers the rows, and two more move the *horizon*
/// past them, which is the transaction id from which a recovery would read the table.
const CHECKPOINTS_AFTER_ROWS: u8 = 3;

/// Tracks the recorded and the confirmed position, and decides when the next checkpoint is due.
pub(super) struct CheckpointTracker {
    /// The position that was confirmed before this session.
    start: Lsn,
    /// The last position that this session has recorded in the checkpoint.
    pub(super) recorded: Lsn,
    /// The position that status updates report as flushed.
    pub(super) confirmed: Lsn,
    /// The last position that was confirmed without a checkpoint, because the write was overdue.
    unrecorded: Lsn,
    writing: Option<Lsn>,
    requested_at: Instant,
    /// The amount of WAL that an overdue checkpoint may retain in this slot.
    retained_bytes_max: u64,
    /// Whether positions are being confirmed without a checkpoint.
    is_bypassed: bool,
    /// How many of the [`CHECKPOINTS_AFTER_ROWS`] are left.
    owed: u8,
}

impl CheckpointTracker {
    pub(super) fn new(start: Lsn, now: Instant) -> CheckpointTracker {
        CheckpointTracker {
            start,
            recorded: Lsn::INVALID,
            confirmed: start,
            unrecorded: Lsn::INVALID,
            writing: None,
            requested_at: now.checked_sub(CHECKPOINT_EVERY).unwrap_or(now),
            retained_bytes_max: RETAINED_BYTES_MAX,
            is_bypassed: false,
            owed: 0,
        }
    }

    /// Records that rows have left the window. A row that an earlier session has delivered counts too. Any other
    /// skipped row counts only as WAL.
    pub(super) fn on_rows_settled(&mut self) {
        self.owed = CHECKPOINTS_AFTER_ROWS;
    }

    /// Makes the next checkpoint due as if rows were arriving, because a command is waiting for it.
    pub(super) fn on_awaited(&mut self) {
        self.owed = self.owed.max(1);
    }

    /// Returns whether `confirmable` should be written now. If so, no other checkpoint begins until this one is
    /// recorded.
    pub(super) fn begin_if_due(&mut self, confirmable: Lsn, urgent: bool, now: Instant) -> bool {
        let ahead = confirmable.bytes_since(self.start.max(self.recorded));
        let is_active = self.owed > 0 || ahead >= IDLE_CHECKPOINT_BYTES;
        let interval = if is_active { CHECKPOINT_EVERY } else { IDLE_CHECKPOINT_EVERY };
        let is_due = urgent || now - self.requested_at >= interval;
        if self.writing.is_some() || ahead == 0 || !is_due {
            return false;
        }
        if injected_bug!(ConfirmsBeforeTheCheckpoint) {
            self.confirmed = confirmable;
        }
        self.writing = Some(confirmable);
        self.requested_at = now;
        self.owed = self.owed.saturating_sub(1);
        true
    }

    /// Notes how much more WAL the slot can retain before Postgres may invalidate it, if there is a limit.
    pub(super) fn on_safe_wal_size(&mut self, bytes: Option<i64>) {
        let half = bytes.map_or(u64::MAX, |bytes| bytes.max(0).unsigned_abs() / 2);
        self.retained_bytes_max = half.min(RETAINED_BYTES_MAX);
    }

    /// Returns whether a write has been pending for longer than [`CHECKPOINT_WITHIN`].
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.writing.is_some() && now - self.requested_at > CHECKPOINT_WITHIN
    }

    /// Lets the next status update confirm `confirmable` without a checkpoint if an overdue write retains too much WAL.
    pub(super) fn confirm_if_overdue(&mut self, confirmable: Lsn, now: Instant) {
        let Some(writing) = self.writing else { return };
        if !self.is_overdue(now) {
            return;
        }
        if !self.is_bypassed {
            let retained = confirmable.bytes_since(self.confirmed);
            if retained < self.retained_bytes_max {
                return;
            }
            self.is_bypassed = true;
            tracing::warn!(
                "walpost.checkpoint could not be written for {} s, which retains {} of WAL: positions are confirmed \
                 without it, gap detection is off, and a restart before the next checkpoint will report a gap",
                (now - self.requested_at).as_secs(),
                human_bytes(retained)
            );
        }
        self.confirmed = self.confirmed.max(writing).max(confirmable);
        self.unrecorded = self.confirmed;
    }

    pub(super) fn on_recorded(&mut self, lsn: Lsn) {
        if std::mem::take(&mut self.is_bypassed) {
            tracing::info!("walpost.checkpoint is writable again, so gap detection is on");
        }
        self.writing = None;
        self.recorded = self.recorded.max(lsn);
        self.confirmed = self.confirmed.max(lsn);
    }

    /// Returns whether the confirmed position is in the checkpoint, or was confirmed while the checkpoint was overdue.
    pub(super) fn is_backed(&self) -> bool {
        self.confirmed <= self.start.max(self.recorded).max(self.unrecorded)
    }

    /// Returns whether nothing is left to confirm. The loop calls [`CheckpointTracker::begin_if_due`] first, which records
    /// a position that was confirmed without a checkpoint.
    pub(super) fn is_up_to_date(&self, confirmable: Lsn) -> bool {
        self.writing.is_none() && confirmable <= self.confirmed
    }

    pub(super) fn has_progressed(&self) -> bool {
        self.confirmed > self.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_confirmed_only_after_its_checkpoint() {
        let now = Instant::now();
        let mut checkpoint_tracker = CheckpointTracker::new(Lsn(10), now);
        assert!(!checkpoint_tracker.begin_if_due(Lsn(10), true, now), "nothing has moved");
        assert!(checkpoint_tracker.begin_if_due(Lsn(20), true, now));
        assert!(!checkpoint_tracker.begin_if_due(Lsn(30), true, now), "one at a time");
        assert!(!checkpoint_tracker.has_progressed());
        checkpoint_tracker.on_recorded(Lsn(20));
        assert!(checkpoint_tracker.is_up_to_date(Lsn(20)) && !checkpoint_tracker.is_up_to_date(Lsn(30)));
    }

    #[test]
    fn rows_are_followed_by_three_checkpoints_and_then_by_one_a_minute() {
        let start = Instant::now();
        let mut checkpoint_tracker = CheckpointTracker::new(Lsn(0), start);
        checkpoint_tracker.on_rows_settled();
        let mut written = Vec::new();
        for second in 1..100 {
            if checkpoint_tracker.begin_if_due(Lsn(second), false, start + Duration::from_secs(second)) {
                checkpoint_tracker.on_recorded(Lsn(second));
                written.push(second);
            }
        }
        assert_eq!(written, [1, 2, 3, 63]);
        assert!(checkpoint_tracker.begin_if_due(
            Lsn(63 + IDLE_CHECKPOINT_BYTES),
            false,
            start + Duration::from_secs(100)
        ));
    }

    #[test]
    fn an_overdue_checkpoint_is_bypassed_only_when_it_retains_too_much_wal() {
        let now = Instant::now();
        let late = now + CHECKPOINT_WITHIN * 100;
        for (safe_wal_size, limit) in [(None, 1 << 30), (Some(50 << 30), 1 << 30), (Some(64 << 20), 32 << 20)] {
            let mut tracker = CheckpointTracker::new(Lsn(10), now);
            tracker.on_safe_wal_size(safe_wal_size);
            tracker.begin_if_due(Lsn(20), true, now);
            tracker.confirm_if_overdue(Lsn(10 + limit), now + CHECKPOINT_WITHIN);
            assert_eq!(tracker.confirmed, Lsn(10), "the write is not overdue yet");
            tracker.confirm_if_overdue(Lsn(9 + limit), late);
            assert_eq!(tracker.confirmed, Lsn(10), "the retained WAL does no harm yet");
            tracker.confirm_if_overdue(Lsn(10 + limit), late);
            tracker.confirm_if_overdue(Lsn(11 + limit), late);
            assert_eq!((tracker.confirmed, tracker.recorded), (Lsn(11 + limit), Lsn::INVALID));
        }
    }
}
