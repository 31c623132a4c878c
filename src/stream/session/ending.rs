//! The goal of a session, and the way in which it is ending. This module performs no I/O.

use tokio::time::Instant;

use crate::postgres::StreamError;
use crate::stream::session::protocol::ProtocolSwitchRequest;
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

/// The reason why a session is about to end. It delivers the rows that it has read until the deadline.
pub(super) enum Ending {
    /// The relay stops gracefully. If it `may_read`, it reads on until a stop causes no duplicates.
    Drain { deadline: Instant, may_read: bool },
    /// The relay reconnects with the other protocol version. A return to streaming begins only between transactions.
    Switch { request: ProtocolSwitchRequest, deadline: Instant },
    /// The server could not convert a row.
    Fail { error: StreamError, deadline: Instant },
    /// The parking limits were reached, and a new session can make space by retrying or discarding messages.
    ParkedFirst,
}

impl Ending {
    /// Combines two reasons. A graceful stop continues, but must not read past a frame that could not be handled.
    pub(super) fn then(self, next: Ending) -> Ending {
        use Ending::{Drain, ParkedFirst, Switch};
        match (self, next) {
            (ParkedFirst, _) | (_, ParkedFirst) => ParkedFirst,
            (Switch { request: ProtocolSwitchRequest::Resume, .. }, next) => next,
            (Drain { deadline, .. }, _) | (_, Drain { deadline, .. }) => Drain { deadline, may_read: false },
            (first, _) => first,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Ending::Drain { deadline, .. } | Ending::Switch { deadline, .. } | Ending::Fail { deadline, .. } => {
                Some(*deadline)
            }
            Ending::ParkedFirst => None,
        }
    }
}
