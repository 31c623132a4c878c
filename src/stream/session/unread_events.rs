//! Measures how long committed events have been waiting before the relay has read them. This module performs no I/O.
//!
//! The stream cannot show that, because a Postgres that is still decoding answers like an idle one. The control
//! connection therefore reports the end of the WAL whenever the outbox may have received rows.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::units::Lsn;

/// A shorter wait is not reported. The end of the WAL can lie within a record that Postgres flushes only 15 s later.
const REPORTED_AFTER: Duration = Duration::from_secs(30);
/// This many reports cover several hours.
const REPORTS_MAX: usize = 10_000;

/// The positions that the stream has not passed yet, each with the time at which the WAL had reached it.
#[derive(Default)]
pub(super) struct UnreadEvents(VecDeque<(Lsn, Instant)>);

impl UnreadEvents {
    pub(super) fn on_written(&mut self, before: Lsn, now: Instant) {
        if self.0.len() < REPORTS_MAX {
            self.0.push_back((before, now));
        } else if let Some((last, _)) = self.0.back_mut() {
            *last = before;
        }
    }

    /// Returns the time since which events after `read_to` have been waiting, if that is long enough to be reported.
    pub(super) fn overdue_since(&mut self, read_to: Lsn, now: Instant) -> Option<Instant> {
        while self.0.front().is_some_and(|(position, _)| *position <= read_to) {
            self.0.pop_front();
        }
        let &(_, since) = self.0.front()?;
        if now - since >= REPORTED_AFTER { Some(since) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_begins_at_the_first_position_that_the_stream_has_not_passed() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut unread = UnreadEvents::default();
        unread.on_written(Lsn(100), at(0));
        unread.on_written(Lsn(200), at(10));
        assert_eq!(unread.overdue_since(Lsn(99), at(29)), None);
        assert_eq!(unread.overdue_since(Lsn(99), at(30)), Some(at(0)));
        assert_eq!(unread.overdue_since(Lsn(100), at(60)), Some(at(10)));
        assert_eq!(unread.overdue_since(Lsn(200), at(600)), None);
    }
}
