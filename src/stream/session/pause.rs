//! Every reason for which a session does not read from the stream. The loop keeps sending status updates during a pause.

use super::Session;
use crate::pgoutput::decoder::StreamingQuestion;
use crate::postgres::replication::stream::Transport;

/// Why a session does not read. If several reasons apply, the first of this list is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadPause {
    /// The window is full. The pause ends when enough of its rows are settled.
    WindowFull,
    /// The last record has not been accepted yet, for example because the producers are being replaced.
    RecordPending,
    /// A row cannot be published or parked, and no later row may overtake it.
    Stopped,
    /// The session is about to end, and only waits for its records in flight and its last checkpoint.
    Ending,
    /// The session has read every transaction that its goal includes.
    GoalReached,
    /// The slot's previous holder did not sign off, so its last requests get a few seconds to reach the brokers.
    Acquisition,
    /// Postgres has announced a table, so the publication may have changed and omitted rows that later ones must not
    /// overtake. The pause lasts until the check has been answered, however long that takes.
    PublicationCheck,
    /// Other sessions cannot see the next transaction yet, and `postgres.wait_until_visible` applies.
    Visibility,
    /// The next row belongs to an unknown relation, which may be a new partition of the outbox.
    UnknownRelation,
    /// A streamed block has ended. The catalogs must show that Postgres had no reason to omit rows from it.
    BlockCheck,
    /// A streamed transaction has committed, and Postgres must say which of its savepoints were rolled back.
    SavepointCheck,
    /// Parked messages are being retried. New rows are parked behind them, so the queues might otherwise never shrink.
    ParkedRetries,
    /// The socket rests for a few milliseconds during a backlog or a large transaction, so that the next read returns
    /// more rows. This is the only pause in which buffered frames are still handled.
    Coalescing,
}

impl ReadPause {
    /// Returns the question that Postgres must answer, if the pause waits for a query.
    pub(super) fn question(self) -> Option<&'static str> {
        match self {
            ReadPause::PublicationCheck => Some("the publication may have changed"),
            ReadPause::UnknownRelation => Some("an unknown table may be a part of the outbox"),
            ReadPause::BlockCheck => Some("the outbox may have changed during a large transaction"),
            ReadPause::SavepointCheck => Some("a large transaction may have rolled back some of its events"),
            ReadPause::WindowFull
            | ReadPause::RecordPending
            | ReadPause::Stopped
            | ReadPause::Ending
            | ReadPause::GoalReached
            | ReadPause::Acquisition
            | ReadPause::Visibility
            | ReadPause::ParkedRetries
            | ReadPause::Coalescing => None,
        }
    }
}

impl<S: Transport> Session<'_, S> {
    pub(super) fn read_pause(&self) -> Option<ReadPause> {
        let Session { publisher, read_state, decoder, .. } = self;
        if !publisher.window_has_room() {
            return Some(ReadPause::WindowFull);
        }
        if publisher.has_pending_record() {
            return Some(ReadPause::RecordPending);
        }
        if publisher.stopped().is_some() {
            return Some(ReadPause::Stopped);
        }
        if read_state.has_read_enough_to_end(publisher.parking().is_passed(self.stream.received())) {
            return Some(ReadPause::Ending);
        }
        if read_state.is_at_goal() {
            return Some(ReadPause::GoalReached);
        }
        if read_state.quiet_until.is_some() {
            return Some(ReadPause::Acquisition);
        }
        if read_state.checking_since.is_some() {
            return Some(ReadPause::PublicationCheck);
        }
        if read_state.visibility.is_waiting() {
            return Some(ReadPause::Visibility);
        }
        if read_state.unidentified_row.is_some() {
            return Some(ReadPause::UnknownRelation);
        }
        match decoder.open_question() {
            Some(StreamingQuestion::StableTables(_)) => return Some(ReadPause::BlockCheck),
            Some(StreamingQuestion::RolledBack(_)) => return Some(ReadPause::SavepointCheck),
            None => {}
        }
        // Retries run between transactions, so an open transaction is read to its end.
        if read_state.is_between_transactions() && publisher.retries_come_first() {
            return Some(ReadPause::ParkedRetries);
        }
        if self.coalescer.paused_until.is_some() {
            return Some(ReadPause::Coalescing);
        }
        None
    }

    /// Returns whether the session handles frames.
    pub(super) fn may_read(&self) -> bool {
        matches!(self.read_pause(), None | Some(ReadPause::Coalescing))
    }
}
