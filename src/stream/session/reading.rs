//! Takes frames from the stream's buffer, decodes them, and passes their rows to the publisher.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;

use super::pause::ReadPause;
use super::switching::CAUGHT_UP_WITHIN;
use super::{RowKind, Session, SessionError, show_update_problem};
use crate::names::TableName;
use crate::pgoutput::decoder::{DecodeError, Decoded, StreamedTransactionEnd, StreamingQuestion};
use crate::pgoutput::{IgnoredChange, Row, SourceEvent};
use crate::postgres::replication::protocol::Frame;
use crate::postgres::replication::stream::{Listening, Transport};
use crate::postgres::{ServerError, StreamError};
use crate::status::Activity;
use crate::stream::control::{ControlConnectionRequest, TransactionQuestion};
use crate::stream::fate::RowOrigin;
use crate::stream::session::ending::Ending;
use crate::stream::session::protocol::FallbackCause;
use crate::units::StreamPosition;

/// The maximum number of frames that the loop handles in one iteration, so that its other work is not delayed.
const FRAMES_PER_ITERATION: usize = 512;
/// The time allowed for delivering the rows that precede an unconvertible row. The server fails at that row in every
/// session.
const DELIVER_EARLIER_ROWS_WITHIN: Duration = Duration::from_secs(10);

impl<S: Transport> Session<'_, S> {
    /// Handles buffered frames, and returns what the loop does next.
    pub(super) fn read_frames(&mut self, now: Instant) -> Result<Activity, SessionError> {
        for _ in 0..FRAMES_PER_ITERATION {
            match self.read_pause() {
                None | Some(ReadPause::Coalescing) => {}
                Some(ReadPause::WindowFull | ReadPause::RecordPending) => return Ok(Activity::WaitingForKafka),
                Some(_) => return Ok(Activity::Paused),
            }
            if let Some(event) = self.take_held_event() {
                self.on_event(event, now)?;
                continue;
            }
            match self.stream.next() {
                Ok(None) => {
                    if let Some(frame) = self.server.take_last_frame(self.read_state.next_row.is_none(), now) {
                        self.coalescer.on_decoded(frame, now);
                        if frame.lag >= CAUGHT_UP_WITHIN {
                            self.late_at = Some(now);
                        }
                    }
                    return Ok(Activity::WaitingForPostgres);
                }
                Ok(Some(Frame::XLogData { data, sent, .. })) => self.on_data(data, sent, now)?,
                Ok(Some(Frame::PrimaryKeepalive { wal_end, sent, reply_requested })) => {
                    // This position may be confirmed even while streamed transactions are held. They commit after
                    // it, so the server sends them again, from their beginning, to the next connection.
                    self.read_state.advance(wal_end);
                    self.server.on_keepalive(sent, reply_requested, now);
                    self.coalescer.on_keepalive(reply_requested, now);
                    self.publisher.keepalive(wal_end);
                }
                Err(StreamError::Server(error)) => self.on_server_error(error, now)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Activity::Work)
    }

    /// Returns which data must wake the loop.
    pub(super) fn listening(&self, activity: Activity) -> Listening {
        if activity != Activity::WaitingForPostgres || self.read_pause().is_some() {
            return Listening::Off;
        }
        // The end of an open or a streamed transaction can be as short as a few keepalives.
        let awaits_commit = !self.read_state.is_between_transactions() || self.decoder.holds_transactions();
        if awaits_commit || self.coalescer.keepalives_wait_until.is_none() {
            return Listening::ForEverything;
        }
        Listening::ForTransactions
    }

    /// Returns an event that was decoded before a pause, and so precedes the next frame.
    fn take_held_event(&mut self) -> Option<SourceEvent> {
        if let Some(row) = self.read_state.identified_row.take() {
            return Some(SourceEvent::Row(row));
        }
        if let Some(begin) = self.read_state.visibility.release() {
            return Some(begin);
        }
        self.decoder.next_released()
    }

    fn on_server_error(&mut self, error: Box<ServerError>, now: Instant) -> Result<(), StreamError> {
        let is_fatal = matches!(error.severity.as_str(), "FATAL" | "PANIC");
        let is_encoding_error = matches!(&*error.sqlstate, "22021" | "22P05");
        if self.decoder.is_in_block() && !is_fatal && !injected_bug!(FailsAtAnUncommittedRow) {
            // A row that is never committed must not block the slot, and the same error would end every session.
            self.fall_back(FallbackCause::Server(error.message), now);
        } else if is_encoding_error {
            let deadline = now + DELIVER_EARLIER_ROWS_WITHIN;
            self.read_state.end(Ending::Fail { error: StreamError::Server(error), deadline });
        } else {
            return Err(StreamError::Server(error));
        }
        Ok(())
    }

    fn on_data(&mut self, data: Bytes, sent: SystemTime, now: Instant) -> Result<(), SessionError> {
        let Decoded { event, is_announced, partition, outcome, question } = match self.decoder.decode(data) {
            Err(error) if self.decoder.is_in_block() || matches!(error, DecodeError::Hold(_)) => {
                self.fall_back(FallbackCause::Decode(error), now);
                Decoded::default()
            }
            decoded => decoded?,
        };
        let known = &mut self.mapper.mappings.known;
        if let Some(partition) = partition {
            known.on_partition(partition);
        }
        if is_announced {
            known.on_announced();
        }
        if is_announced && !self.is_covered_by_a_check(event.as_ref()) {
            // If the publication has changed, rows may be missing, and the next ones must not overtake them.
            self.read_state.checking_since = Some(now);
            self.control.request(ControlConnectionRequest::CheckPublication);
        }
        if let Some(question) = question {
            self.control.request(ControlConnectionRequest::Ask(match question {
                StreamingQuestion::StableTables(xid) => TransactionQuestion::StableTables(xid),
                StreamingQuestion::RolledBack(writers) => TransactionQuestion::RolledBack(writers),
            }));
        }
        match outcome {
            Some(StreamedTransactionEnd::Committed) => self.telemetry.metrics.streamed("committed"),
            Some(StreamedTransactionEnd::RolledBack) => self.telemetry.metrics.streamed("rolled_back"),
            None => {}
        }
        let is_committed = self.read_state.next_row.is_some() || matches!(event, Some(SourceEvent::Begin { .. }));
        self.server.on_data(sent, is_committed, now);
        if let Some(event) = event.and_then(|event| self.read_state.visibility.admit(event, now)) {
            self.on_event(event, now)?;
        }
        Ok(())
    }

    /// Returns whether the current transaction had committed before a check of the publication began. After an `ANALYZE`,
    /// Postgres announces the table again for each transaction that was open, and one check then serves many of them.
    fn is_covered_by_a_check(&self, event: Option<&SourceEvent>) -> bool {
        let commit_lsn = match (event, self.read_state.next_row) {
            // The announcements of a streamed transaction take effect at its commit, which is decoded as `Begin`.
            (Some(SourceEvent::Begin { final_lsn, .. }), _) => *final_lsn,
            (_, Some(row)) => row.commit_lsn,
            (_, None) => return false,
        };
        commit_lsn < self.read_state.checked_to
    }

    pub(super) fn on_rolled_back(&mut self, answer: Result<BTreeSet<u32>, String>, now: Instant) {
        match answer {
            Ok(rolled_back) => self.decoder.decide(&rolled_back),
            Err(_) if injected_bug!(GuessesSavepoints) => self.decoder.decide(&BTreeSet::new()),
            Err(error) => self.fall_back(FallbackCause::Savepoints(error), now),
        }
    }

    fn on_event(&mut self, event: SourceEvent, now: Instant) -> Result<(), SessionError> {
        match event {
            SourceEvent::Begin { final_lsn, commit_time, xid } => {
                if let Some(end) = self.read_state.goal.ends_before
                    && final_lsn >= end
                {
                    // Transactions arrive in commit order, so everything before the end has been read.
                    self.read_state.advance(end);
                    self.publisher.keepalive(end);
                    return Ok(());
                }
                self.publisher.begin(final_lsn, commit_time);
                self.mapper.begin(xid, commit_time);
                self.server.commit_time = Some(commit_time);
                self.read_state.next_row = Some(StreamPosition { commit_lsn: final_lsn, ordinal: 0 });
            }
            SourceEvent::Row(row) => self.on_row(row, now)?,
            // These are the reports of updates, and the rows that an update has taken out of the row filter.
            SourceEvent::Skipped(positions) => {
                if let Some(position) = self.next_position()? {
                    let ordinal = position.ordinal + positions;
                    self.read_state.next_row = Some(StreamPosition { ordinal, ..position });
                }
            }
            SourceEvent::UpdateProblem(problem) => show_update_problem(self.telemetry, &problem),
            SourceEvent::Commit { end_lsn, .. } => {
                self.read_state.next_row = None;
                self.read_state.advance(end_lsn);
                self.publisher.commit(end_lsn);
            }
            SourceEvent::Ignored(kind) => {
                self.telemetry.metrics.ignored(kind.as_str());
                if kind == IgnoredChange::UnsafeMessage && !self.reporter.warned_of_message {
                    self.reporter.warned_of_message = true;
                    tracing::warn!(
                        "a logical message was not published because it is not transactional, and may come from a \
                         transaction that rolled back; write pg_logical_emit_message(true, ...)"
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns the position of the next row. At the first one, it checks that the transaction is no namesake from another
    /// history of the WAL.
    fn next_position(&mut self) -> Result<Option<StreamPosition>, SessionError> {
        let Some(position) = self.read_state.next_row else { return Ok(None) };
        if position.ordinal == 0
            && let Some(commit_time) = self.server.commit_time
        {
            let is_same_history = self.history.note_transaction(position.commit_lsn, commit_time);
            if !is_same_history {
                return Err(SessionError::OtherHistory(position.commit_lsn));
            }
        }
        Ok(Some(position))
    }

    fn on_row(&mut self, row: Row, now: Instant) -> Result<(), SessionError> {
        debug_assert!(!self.decoder.is_in_block(), "no row is published before its transaction has committed");
        let Some(position) = self.next_position()? else { return Ok(()) };
        let known = &self.mapper.mappings.known;
        let kind = known.kind_of(&row.relation);
        if let Some(request) = request_for(kind, &row) {
            self.control.request(request);
            self.read_state.unidentified_row = Some(row);
            return Ok(());
        }
        self.read_state.next_row = Some(StreamPosition { ordinal: position.ordinal + 1, ..position });
        let origin = if self.read_state.remembered.contains(position.commit_lsn, position.ordinal) {
            RowOrigin::Delivered
        } else {
            known.origin_of(&row.relation, kind, position.commit_lsn)
        };
        self.publisher.sink_mut().set_lag(self.server.lag().unwrap_or_default());
        self.mapper.publish(&row, origin, position, &mut self.publisher, now);
        Ok(())
    }
}

/// Returns what the control connection must do before the session can get past a row of this kind.
fn request_for(kind: RowKind, row: &Row) -> Option<ControlConnectionRequest> {
    match kind {
        RowKind::Event | RowKind::Foreign => None,
        RowKind::Unknown(oid) => Some(ControlConnectionRequest::Identify(oid)),
        // Postgres sends events under the name of a parent table, so the session must end.
        RowKind::Mixed => {
            let ancestor = TableName::qualified(&row.relation.schema, &row.relation.name);
            Some(ControlConnectionRequest::RecordAncestor(ancestor))
        }
    }
}
