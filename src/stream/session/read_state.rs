//! Tracks how far the stream has been read, and which answers the reader is waiting for. This module performs no I/O.

use tokio::time::Instant;

use crate::pgoutput::Row;
use crate::stream::ack::DeliveredRows;
use crate::stream::publisher::parked_retries::StreamState;
use crate::stream::session::ending::Ending;
use crate::stream::session::goal::SessionGoal;
use crate::stream::visibility::VisibilityWait;
use crate::units::{Lsn, StreamPosition};

/// The read position of a session.
#[derive(Default)]
pub(super) struct ReadState {
    /// The position of the next row in the open transaction, or None between transactions.
    pub(super) next_row: Option<StreamPosition>,
    /// The last commit, or a later position that the server reported.
    pub(super) read_to: Lsn,
    pub(super) goal: SessionGoal,
    pub(super) remembered: DeliveredRows,
    /// The time until which the slot's previous holder may have requests in flight.
    pub(super) quiet_until: Option<Instant>,
    /// The time at which a check of the publication was requested, until it is answered.
    pub(super) checking_since: Option<Instant>,
    /// A check of the publication has seen every change that precedes this position.
    pub(super) checked_to: Lsn,
    pub(super) visibility: VisibilityWait,
    /// The next row, while the control connection looks up its relation, and after it has done so.
    pub(super) unidentified_row: Option<Row>,
    pub(super) identified_row: Option<Row>,
    pub(super) ending: Option<Ending>,
}

impl ReadState {
    pub(super) fn is_between_transactions(&self) -> bool {
        self.next_row.is_none()
    }

    /// Returns whether the session is ending and needs no more frames. [`ReadState::may_stop`] explains `parked_passed`.
    pub(super) fn has_read_enough_to_end(&self, parked_passed: bool) -> bool {
        match self.ending {
            None => false,
            Some(Ending::Drain { may_read: true, .. }) => self.may_stop(parked_passed),
            Some(_) => true,
        }
    }

    pub(super) fn is_at_goal(&self) -> bool {
        self.is_between_transactions() && self.goal.ends_before.is_some_and(|end| self.read_to >= end)
    }

    pub(super) fn end(&mut self, next: Ending) {
        self.ending = Some(match self.ending.take() {
            Some(first) => first.then(next),
            None => next,
        });
    }

    /// Returns whether a stop at this point causes no duplicates, once everything that was read is confirmed. The
    /// stream must be between transactions, after the rows that an earlier session delivered, and after the commits
    /// that parked messages (`parked_passed`).
    pub(super) fn may_stop(&self, parked_passed: bool) -> bool {
        let is_at_boundary = self.is_between_transactions() || injected_bug!(StopsInATransaction);
        let remembered_passed = !self.remembered.awaits(self.read_to) || injected_bug!(StopsBeforeWhatItRemembers);
        is_at_boundary && remembered_passed && parked_passed
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(self.ending, Some(Ending::Drain { .. }))
    }

    /// Returns whether the session ends by its own choice, and should begin no new work. An ending that a failure or the
    /// parking limits have forced does not count.
    pub(super) fn is_winding_down(&self) -> bool {
        matches!(self.ending, Some(Ending::Drain { .. } | Ending::Switch { .. }))
    }

    pub(super) fn for_retries(&self) -> StreamState {
        StreamState {
            is_between_transactions: self.is_between_transactions(),
            is_winding_down: self.is_winding_down(),
            awaits_previous_holder: self.quiet_until.is_some(),
            continues_at: if self.is_at_goal() { None } else { Some(self.read_to) },
        }
    }

    /// Notes that the server has sent everything that committed before `lsn`. This has no effect inside a transaction.
    pub(super) fn advance(&mut self, lsn: Lsn) {
        if self.next_row.is_none() {
            self.read_to = self.read_to.max(lsn);
        }
    }

    /// Ends the quiet period if its time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        self.quiet_until.take_if(|until| now >= *until);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let ends_at = self.ending.as_ref().and_then(Ending::deadline);
        [self.quiet_until, ends_at].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::ack::AckTracker;

    #[test]
    fn the_quiet_period_expires_but_the_wait_for_a_check_does_not() {
        let now = Instant::now();
        let mut read_state = ReadState { quiet_until: Some(now), checking_since: Some(now), ..ReadState::default() };
        assert_eq!(read_state.next_deadline(), Some(now));
        read_state.expire(now);
        assert_eq!((read_state.checking_since, read_state.next_deadline()), (Some(now), None));
    }

    #[test]
    fn a_graceful_stop_keeps_reading_until_no_duplicates_would_result() {
        let remembered = AckTracker::new(Lsn(100)).into_remembered();
        let mut read_state = ReadState { remembered, ..ReadState::default() };
        read_state.end(Ending::Drain { deadline: Instant::now(), may_read: true });
        assert!(!read_state.has_read_enough_to_end(true), "an earlier session delivered more");
        read_state.advance(Lsn(100));
        assert!(read_state.has_read_enough_to_end(true) && !read_state.has_read_enough_to_end(false));
        read_state.next_row = Some(StreamPosition::default());
        assert!(!read_state.has_read_enough_to_end(true));
    }

    #[test]
    fn a_keepalive_inside_a_transaction_does_not_reach_the_end() {
        let mut read_state = ReadState {
            goal: SessionGoal { ends_before: Some(Lsn(50)), ..SessionGoal::default() },
            next_row: Some(StreamPosition::default()),
            ..ReadState::default()
        };
        read_state.advance(Lsn(60));
        read_state.next_row = None;
        assert!(!read_state.is_at_goal());
        read_state.advance(Lsn(50));
        assert!(read_state.is_at_goal());
    }
}
