//! Tracks parked messages and the keys that they block, and batches their writes to `walpost.parked_messages`. This
//! module performs no I/O.
//!
//! A message stays in flight until it is committed to the table. Its row is confirmed to Postgres only after the stream
//! has passed that commit, so a promoted standby has either the parked copy or the row.
//!
//! A parked message *blocks* its key: later rows with the same topic and key are parked too, and form a queue behind
//! it. Only rows that follow the parked message in the WAL are blocked. If Postgres resends a row that precedes it,
//! that row does not join the queue. A message without a key or a valid topic name blocks nothing. If the relay serves
//! several tables and the columns of one table do not match the settings, walpost parks every row of that table. These
//! rows form a single queue, regardless of their keys.
//!
//! The relay retries parked messages only between two transactions of the stream, never in the middle of one. When
//! Kafka has acknowledged the retried messages, the relay deletes them from `walpost.parked_messages`. The transaction
//! that deletes them also checks which queues are now empty. After the deletion has committed, the relay unblocks the
//! keys of the empty queues.
//!
//! Parked messages belong to a slot. When a slot is replaced or torn down, `src/parking/messages/left_behind.rs` moves them
//! to the slot that now serves their keys, before a relay streams from it. At the start of each session, the relay
//! moves its messages to the current epoch, and to the topics that the current settings give them.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use crate::kafka::Ticket;
use crate::parking::messages::ParkedSize;
use crate::parking::queues::{OrderingScope, ParkedLimits, ParkedMessage, ParkedQueues};
use crate::parking::waiting_rows::WaitingRow;
use crate::units::{Lsn, StreamPosition};

/// The limits of one statement. The first message of a batch is always included.
const BATCH_MESSAGES: usize = 1_000;
const BATCH_BYTES: u64 = 8 << 20;
const BATCH_WAITING_ROWS: usize = 5_000;

/// The parked queues of a slot, and the messages that are waiting to be written to them.
#[derive(Default)]
pub(crate) struct ParkingBuffer {
    /// Whether messages can be parked. A replay and a dry run cannot park any.
    pub(crate) enabled: bool,
    pub(crate) queues: ParkedQueues,
    /// Whether the publisher has stopped because the parking limits were reached.
    pub(crate) full: bool,
    /// A topic for which messages were parked outside a session. They do not count among the deferred topics.
    pub(crate) refusing_topic: Option<Arc<str>>,
    /// The time at which records that did not fit are counted again.
    pub(crate) recount_at: Option<Instant>,
    /// The messages that are not written yet, in ticket order.
    outgoing: VecDeque<(Ticket, ParkedMessage)>,
    outgoing_bytes: u64,
    /// The batch that is being written, with each row's commit LSN.
    writing: Vec<(Ticket, Lsn, Option<OrderingScope>)>,
    writing_bytes: u64,
    writing_topics: HashSet<Arc<str>>,
    /// The rows that are not due yet, with their commit LSNs. The first `listing` of them are being written.
    waiting: VecDeque<(Ticket, Lsn, WaitingRow)>,
    listing: usize,
    /// The lowest commit LSN of each committed batch, and the position that the stream must pass before that LSN may be
    /// confirmed.
    unpassed: Vec<(Lsn, Lsn)>,
    /// The server's WAL flush position at the time when a message was last parked.
    pub(crate) flushed: Lsn,
}

impl ParkingBuffer {
    pub(crate) fn new(queues: ParkedQueues) -> ParkingBuffer {
        ParkingBuffer { enabled: true, queues, ..ParkingBuffer::default() }
    }

    pub(crate) fn uncommitted(&self) -> usize {
        self.outgoing.len() + self.writing.len() + self.waiting.len()
    }

    /// Returns whether the table is filled beyond this percentage of either limit.
    pub(crate) fn is_fuller_than(&self, percent: u64, limits: ParkedLimits) -> bool {
        self.queues.messages() * 100 > limits.max_rows.saturating_mul(percent)
            || self.queues.bytes() * 100 > limits.max_bytes.saturating_mul(percent)
    }

    pub(crate) fn has_uncommitted(&self, topic: &str) -> bool {
        self.writing_topics.contains(topic)
            || self.outgoing.iter().any(|(_, message)| message.topic.as_deref() == Some(topic))
    }

    pub(crate) fn has_room(&self, limits: ParkedLimits, messages: usize, bytes: u64) -> bool {
        let bytes = bytes + self.outgoing_bytes + self.writing_bytes;
        let messages = messages + self.outgoing.len() + self.writing.len();
        self.enabled && self.queues.has_room(limits, messages as u64, bytes)
    }

    /// Adds a message, for which there must be space. Later messages with its topic and key wait behind it.
    pub(crate) fn add(&mut self, ticket: Ticket, message: ParkedMessage) {
        if let Some(scope) = message.scope() {
            self.queues.hold(scope, message.position);
        }
        if let Some(topic) = message.deferred_topic() {
            self.queues.defer(topic.clone(), Some(message.position));
        }
        debug_assert!(self.enabled, "nothing is parked without a table for it");
        self.outgoing_bytes += message.bytes();
        let index = self.outgoing.partition_point(|(earlier, _)| *earlier < ticket);
        self.outgoing.insert(index, (ticket, message));
    }

    /// Returns the next messages to write, up to the first for which `must_wait` is true. Only one batch is written at
    /// a time.
    pub(crate) fn next_batch(
        &mut self,
        mut must_wait: impl FnMut(Ticket, &ParkedMessage) -> bool,
    ) -> Option<Vec<ParkedMessage>> {
        if self.is_writing() {
            return None;
        }
        let mut batch = Vec::new();
        while batch.len() < BATCH_MESSAGES
            && self.writing_bytes < BATCH_BYTES
            && let Some((ticket, message)) =
                self.outgoing.pop_front_if(|(ticket, message)| !must_wait(*ticket, message))
        {
            self.outgoing_bytes -= message.bytes();
            self.writing_bytes += message.bytes();
            self.writing.push((ticket, message.position.commit_lsn, message.scope()));
            self.writing_topics.extend(message.topic.clone());
            batch.push(message);
        }
        if batch.is_empty() { None } else { Some(batch) }
    }

    fn is_writing(&self) -> bool {
        !self.writing.is_empty() || self.listing > 0
    }

    /// Adds a row that is not due yet. The limits do not apply to it.
    pub(crate) fn add_waiting(&mut self, ticket: Ticket, commit_lsn: Lsn, row: WaitingRow) {
        self.waiting.push_back((ticket, commit_lsn, row));
    }

    /// Returns the next rows to list, unless another batch is being written.
    pub(crate) fn next_waiting_rows(&mut self) -> Option<Vec<WaitingRow>> {
        if self.waiting.is_empty() || self.is_writing() {
            return None;
        }
        self.listing = self.waiting.len().min(BATCH_WAITING_ROWS);
        Some(self.waiting.iter().take(self.listing).map(|(.., row)| row.clone()).collect())
    }

    /// Records that those rows were listed before the position `flushed`, and returns their tickets.
    pub(crate) fn on_listed(&mut self, flushed: Lsn) -> impl Iterator<Item = Ticket> {
        self.unpassed.extend(self.waiting.front().map(|(_, commit_lsn, _)| (*commit_lsn, flushed)));
        self.flushed = self.flushed.max(flushed);
        self.waiting.drain(..std::mem::take(&mut self.listing)).map(|(ticket, ..)| ticket)
    }

    /// Returns the oldest ticket of the batch that is being written.
    pub(crate) fn first_in_batch(&self) -> Option<Ticket> {
        let first_listed = self.waiting.front().map(|(ticket, ..)| *ticket);
        self.writing.first().map(|(ticket, ..)| *ticket).or(first_listed)
    }

    /// Records that the batch was committed before the position `flushed`, and returns its tickets.
    pub(crate) fn on_committed(&mut self, added: ParkedSize, flushed: Lsn) -> impl ExactSizeIterator<Item = Ticket> {
        self.unpassed.extend(self.writing.iter().map(|(_, commit_lsn, _)| (*commit_lsn, flushed)).min());
        self.writing_bytes = 0;
        self.writing_topics.clear();
        self.flushed = self.flushed.max(flushed);
        self.queues.added(added.messages, added.bytes);
        self.writing.drain(..).map(|(ticket, ..)| ticket)
    }

    /// Records that messages were deleted, and that the table has no messages left in the `empty` queues.
    pub(crate) fn on_removed(&mut self, removed: ParkedSize, empty: &[OrderingScope]) {
        self.queues.removed(removed.messages, removed.bytes);
        // These messages were not in the table yet when it was read.
        let writing = self.writing.iter().filter_map(|(.., scope)| scope.clone());
        let uncommitted: HashSet<OrderingScope> =
            writing.chain(self.outgoing.iter().filter_map(|(_, message)| message.scope())).collect();
        for scope in empty.iter().filter(|scope| !uncommitted.contains(scope)) {
            self.queues.open(scope);
            if self.queues.defers(&scope.topic, StreamPosition::LAST) {
                continue;
            }
            tracing::info!(topic = &*scope.topic, "a key has no more parked messages and is no longer blocked");
        }
    }

    /// Whether the stream has passed every commit that parked a message.
    pub(crate) fn is_passed(&self, received: Lsn) -> bool {
        self.flushed <= received
    }

    /// Notes that the stream has reached `received`, and returns whether that has passed the commit of a batch.
    pub(crate) fn pass(&mut self, received: Lsn) -> bool {
        let batches = self.unpassed.len();
        self.unpassed.retain(|(_, flushed)| *flushed > received);
        self.unpassed.len() < batches
    }

    /// Returns the highest position up to `watermark` that may be confirmed.
    pub(crate) fn confirmable(&self, watermark: Lsn) -> Lsn {
        self.unpassed.iter().map(|(commit_lsn, _)| *commit_lsn).fold(watermark, Lsn::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parking::queues::ParkingCause;

    const ONE: ParkedSize = ParkedSize { messages: 1, bytes: 5 };

    fn message(commit_lsn: usize) -> ParkedMessage {
        ParkedMessage {
            position: StreamPosition { commit_lsn: Lsn(commit_lsn as u64), ordinal: 0 },
            message_id: None,
            identity: None,
            topic: Some("orders".into()),
            key: Some("a".into()),
            value: Some("12345".into()),
            headers: Vec::new(),
            row: None,
            state: ParkingCause::Waiting,
        }
    }

    fn with(tickets: &[usize]) -> ParkingBuffer {
        let mut parking = ParkingBuffer::new(ParkedQueues::default());
        for ticket in tickets {
            parking.add(Ticket(*ticket), message(*ticket));
        }
        parking
    }

    #[test]
    fn batches_are_written_serially_in_ticket_order_and_count_toward_the_limits() {
        let mut parking = with(&[4, 2, 3, 1]);
        assert_eq!(parking.next_batch(|ticket, _| ticket == Ticket(3)), Some(vec![message(1), message(2)]));
        assert_eq!(parking.next_batch(|_, _| false), None);
        let room = |messages, bytes| parking.has_room(ParkedLimits { max_rows: 5, max_bytes: 25 }, messages, bytes);
        assert!(room(1, 5) && !room(2, 0) && !room(1, 6));
    }

    #[test]
    fn a_parked_row_is_confirmed_only_when_the_stream_has_passed_its_commit() {
        let mut parking = with(&[10, 20]);
        parking.next_batch(|_, _| false);
        assert!(parking.on_committed(ONE, Lsn(90)).eq([Ticket(10), Ticket(20)]));
        assert!(!parking.pass(Lsn(89)));
        assert_eq!((parking.confirmable(Lsn(50)), parking.is_passed(Lsn(89))), (Lsn(10), false));
        assert!(parking.pass(Lsn(90)));
        assert_eq!((parking.confirmable(Lsn(50)), parking.is_passed(Lsn(90))), (Lsn(50), true));
    }

    #[test]
    fn a_key_stays_held_while_one_of_its_messages_is_uncommitted() {
        let mut parking = with(&[1]);
        let empty = [message(1).scope().unwrap()];
        parking.on_removed(ONE, &empty);
        parking.next_batch(|_, _| false);
        parking.on_removed(ONE, &empty);
        assert!(parking.queues.has(&empty[0]));
        assert_eq!(parking.on_committed(ONE, Lsn(9)).len(), 1);
        parking.on_removed(ONE, &empty);
        assert!(parking.queues.is_empty());
    }
}
