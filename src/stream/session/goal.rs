//! The goal of a session that does not stream forever. This module performs no I/O.

use crate::units::Lsn;

/// The positions at which a session has done its work. By default, it streams until it is stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionGoal {
    /// The session stops gracefully when this position is confirmed.
    pub until: Option<Lsn>,
    /// Transactions that committed at or after this position are not read.
    pub ends_before: Option<Lsn>,
    /// The position at which other shards take over. The slot sends nothing that committed after it.
    pub closes_at: Option<Lsn>,
}

impl SessionGoal {
    pub(super) fn is_caught_up(&self, confirmed: Lsn) -> bool {
        self.until.is_some_and(|until| confirmed >= until)
    }

    pub(super) fn is_closed(&self, confirmed: Lsn) -> bool {
        self.closes_at.is_some_and(|at| confirmed >= at)
    }

    /// Returns whether the whole run has caught up. The rows that follow those of a closing slot are in other slots.
    pub(crate) fn ends_run(&self, confirmed: Lsn) -> bool {
        self.is_caught_up(confirmed) && self.closes_at.is_none()
    }

    /// Returns whether only a checkpoint of `confirmable` is missing.
    pub(super) fn awaits_checkpoint(&self, confirmed: Lsn, confirmable: Lsn) -> bool {
        [self.until, self.closes_at].into_iter().flatten().any(|end| confirmed < end && confirmable >= end)
    }
}
