//! Tracks how far the stream has been read, and decides whether the next frame may be read. This module performs no
//! I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::relay::ack::DeliveredRows;
use crate::relay::protocol::ProtocolSwitchRequest;
use crate::store::parked_queues::StreamPosition;
use crate::units::Lsn;

/// The longest wait for a check of the publication, so that a lost control connection does not delay rows indefinitely.
pub(super) const PUBLICATION_CHECK_WITHIN: Duration = Duration::from_secs(5);

/// The reasons to pause reading that come from the stream itself. The publisher has additional ones.
#[derive(Default)]
pub(super) struct ReadPauseReasons {
    /// The position of the next row in the open transaction, or None between transactions.
    pub(super) next_row: Option<StreamPosition>,
    /// The last commit, or a later position that the server reported.
    pub(super) read_to: Lsn,
    /// Transactions that committed at or after this position are not read.
    pub(super) ends_before: Option<Lsn>,
    pub(super) remembered: DeliveredRows,
    /// The time until which the slot's previous holder may have requests in flight.
    pub(super) quiet_until: Option<Instant>,
    /// The deadline of the publication check, if one is in progress.
    pub(super) checking_until: Option<Instant>,
    /// The deadline of a graceful stop.
    pub(super) draining_until: Option<Instant>,
    /// The switch for which the session is ending, and its deadline. It is set only between transactions.
    pub(super) switching: Option<(ProtocolSwitchRequest, Instant)>,
}

impl ReadPauseReasons {
    /// Returns whether reading may continue. [`ReadPauseReasons::may_stop`] explains `parked_passed`.
    pub(super) fn is_open(&self, parked_passed: bool) -> bool {
        let drained = self.is_draining() && self.may_stop(parked_passed);
        let at_end = self.next_row.is_none() && self.ends_before.is_some_and(|end| self.read_to >= end);
        !drained && !at_end && self.switching.is_none() && self.quiet_until.is_none() && self.checking_until.is_none()
    }

    /// Returns whether a stop at this point causes no duplicates, once everything that was read is confirmed. The
    /// stream must be between transactions, after the rows that an earlier session delivered, and after the commits
    /// that parked messages (`parked_passed`).
    pub(super) fn may_stop(&self, parked_passed: bool) -> bool {
        parked_passed
            && (self.next_row.is_none() || injected_bug!(StopsInATransaction))
            && (!self.remembered.awaits(self.read_to) || injected_bug!(StopsBeforeWhatItRemembers))
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining_until.is_some()
    }

    /// Returns whether the session is about to end, and should begin no new work.
    pub(super) fn is_ending(&self) -> bool {
        self.is_draining() || self.switching.is_some()
    }

    /// Notes that the server has sent everything that committed before `lsn`. This has no effect inside a transaction.
    pub(super) fn advance(&mut self, lsn: Lsn) {
        if self.next_row.is_none() {
            self.read_to = self.read_to.max(lsn);
        }
    }

    /// Ends the pauses whose time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        self.quiet_until.take_if(|until| now >= *until);
        self.checking_until.take_if(|until| now >= *until);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        [self.quiet_until, self.checking_until, self.draining_until].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::ack::AckTracker;

    #[test]
    fn reading_resumes_when_the_last_pause_ends() {
        let first = Instant::now();
        let last = Instant::now() + PUBLICATION_CHECK_WITHIN;
        let mut gate =
            ReadPauseReasons { quiet_until: Some(first), checking_until: Some(last), ..ReadPauseReasons::default() };
        for deadline in [first, last] {
            assert_eq!((gate.is_open(true), gate.next_deadline()), (false, Some(deadline)));
            gate.expire(deadline);
        }
        assert!(gate.is_open(true));
    }

    #[test]
    fn a_graceful_stop_keeps_reading_until_no_duplicates_would_result() {
        let remembered = AckTracker::new(Lsn(100)).into_remembered();
        let mut gate =
            ReadPauseReasons { draining_until: Some(Instant::now()), remembered, ..ReadPauseReasons::default() };
        assert!(gate.is_open(true), "an earlier session delivered more");
        gate.advance(Lsn(100));
        assert!(!gate.is_open(true) && gate.is_open(false));
        gate.next_row = Some(StreamPosition::default());
        assert!(gate.is_open(true));
    }

    #[test]
    fn a_keepalive_inside_a_transaction_does_not_reach_the_end() {
        let mut gate = ReadPauseReasons {
            ends_before: Some(Lsn(50)),
            next_row: Some(StreamPosition::default()),
            ..ReadPauseReasons::default()
        };
        gate.advance(Lsn(60));
        gate.next_row = None;
        assert!(gate.is_open(true));
        gate.advance(Lsn(50));
        assert!(!gate.is_open(true));
    }
}
