//! Schedules checkpoints, without I/O. A position is confirmed to Postgres only after it is committed to
//! `walpost.checkpoint`.

use std::time::Duration;

use tokio::time::Instant;

use crate::units::Lsn;

const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
const IDLE_CHECKPOINT_EVERY: Duration = Duration::from_secs(60);
/// The amount of WAL without rows that counts as activity. A threshold is needed because each checkpoint also writes
/// WAL.
const IDLE_CHECKPOINT_BYTES: u64 = 1 << 20;
/// The time after which positions are confirmed without a checkpoint, so that a blocked write does not retain WAL.
const CHECKPOINT_WITHIN: Duration = Duration::from_secs(30);
/// The number of checkpoints that follow settled rows. The first covers the rows, and two more move the horizon past
/// them.
const CHECKPOINTS_AFTER_ROWS: u8 = 3;

/// Tracks the checkpointed and the confirmed position, and decides when the next checkpoint is due.
pub(super) struct CheckpointTracker {
    /// The position that was confirmed before this session.
    start: Lsn,
    /// The last checkpoint that this session has committed.
    pub(super) committed: Lsn,
    /// The position that status updates report as flushed.
    pub(super) confirmed: Lsn,
    /// The last position that was confirmed without a checkpoint, because the write was overdue.
    unsaved: Lsn,
    writing: Option<Lsn>,
    requested_at: Instant,
    overdue: bool,
    owed: u8,
}

impl CheckpointTracker {
    pub(super) fn new(start: Lsn, now: Instant) -> CheckpointTracker {
        CheckpointTracker {
            start,
            committed: Lsn::INVALID,
            confirmed: start,
            unsaved: Lsn::INVALID,
            writing: None,
            requested_at: now.checked_sub(CHECKPOINT_EVERY).unwrap_or(now),
            overdue: false,
            owed: 0,
        }
    }

    /// Records that rows were delivered, parked or skipped.
    pub(super) fn on_rows_settled(&mut self) {
        self.owed = CHECKPOINTS_AFTER_ROWS;
    }

    /// Returns whether `confirmable` should be written now. If so, no other checkpoint begins until this one is
    /// committed.
    pub(super) fn begin_if_due(&mut self, confirmable: Lsn, urgent: bool, now: Instant) -> bool {
        let ahead = confirmable.bytes_since(self.start.max(self.committed));
        let is_active = self.owed > 0 || ahead >= IDLE_CHECKPOINT_BYTES;
        let interval = if is_active { CHECKPOINT_EVERY } else { IDLE_CHECKPOINT_EVERY };
        if self.writing.is_some() || ahead == 0 || !urgent && now - self.requested_at < interval {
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

    /// Confirms `confirmable` without a checkpoint if a write has been pending for longer than [`CHECKPOINT_WITHIN`].
    pub(super) fn confirm_if_overdue(&mut self, confirmable: Lsn, now: Instant) {
        let Some(writing) = self.writing.filter(|_| now - self.requested_at > CHECKPOINT_WITHIN) else { return };
        if !std::mem::replace(&mut self.overdue, true) {
            tracing::warn!(
                "walpost.checkpoint could not be written for {} s: positions are confirmed without it, gap detection \
                 is off, and a restart before the next checkpoint will report a gap",
                CHECKPOINT_WITHIN.as_secs()
            );
        }
        self.confirmed = self.confirmed.max(writing).max(confirmable);
        self.unsaved = self.confirmed;
    }

    pub(super) fn on_committed(&mut self, lsn: Lsn) {
        if std::mem::take(&mut self.overdue) {
            tracing::info!("walpost.checkpoint is writable again, so gap detection is on");
        }
        self.writing = None;
        self.committed = self.committed.max(lsn);
        self.confirmed = self.confirmed.max(lsn);
    }

    /// Returns whether the confirmed position is in the checkpoint, or was confirmed while the checkpoint was overdue.
    pub(super) fn is_backed(&self) -> bool {
        self.confirmed <= self.start.max(self.committed).max(self.unsaved)
    }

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
        checkpoint_tracker.on_committed(Lsn(20));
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
                checkpoint_tracker.on_committed(Lsn(second));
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
    fn an_overdue_checkpoint_does_not_retain_wal() {
        let now = Instant::now();
        let mut checkpoint_tracker = CheckpointTracker::new(Lsn(10), now);
        checkpoint_tracker.begin_if_due(Lsn(20), true, now);
        checkpoint_tracker.confirm_if_overdue(Lsn(30), now + CHECKPOINT_WITHIN);
        assert_eq!(checkpoint_tracker.confirmed, Lsn(10));
        checkpoint_tracker.confirm_if_overdue(Lsn(30), now + CHECKPOINT_WITHIN * 2);
        assert_eq!((checkpoint_tracker.confirmed, checkpoint_tracker.committed), (Lsn(30), Lsn::INVALID));
    }
}
