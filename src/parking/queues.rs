//! The queues of parked messages. A message that cannot be sent is stored in `walpost.parked_messages`, and later
//! messages with the same topic and key wait behind it, which preserves the order of each key. This module does no I/O:
//! [`crate::parking::messages`] reads and writes the table, and the relay's main loop decides when.
//!
//! ```text
//!   refused, unroutable ──▶ parked ──retry──▶ retry ──▶ published, in order, with all that waits behind it
//!                             │ ▲                │
//!                          discard └── refused ──┘        a row of the same topic and key ──▶ waiting
//! ```

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;

pub use crate::config::ParkedLimits;
use crate::database::encoding::parked::{TABLE_KEY, is_table_topic, table_topic};
use crate::message::identity::RowIdentity;
use crate::message::router::{Header, Record};
use crate::pgoutput::JsonColumnValue;
use crate::units::{Lsn, StreamPosition};

pub mod reroute;
pub mod reference;
mod row;

use reference::KEPT_BYTES_MAX;
pub use row::{ParkedRow, RecordDetails, SourceRow};

/// The unit within which messages are ordered, which is one key of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OrderingScope {
    pub topic: Arc<str>,
    pub key: Bytes,
}

impl OrderingScope {
    /// Returns `None` for a missing or empty key, because such messages have no order among each other.
    pub fn of(topic: &Arc<str>, key: Option<&Bytes>) -> Option<OrderingScope> {
        let key = key.filter(|key| !key.is_empty())?;
        Some(OrderingScope { topic: topic.clone(), key: key.clone() })
    }

    /// Returns the scope of a whole table, whose rows have neither topic nor key while its columns cannot be read. It
    /// uses the OID, because the table may be renamed.
    pub fn table(oid: u32) -> OrderingScope {
        OrderingScope { topic: table_topic(oid).into(), key: Bytes::from_static(TABLE_KEY) }
    }

    pub fn contains(&self, record: &Record) -> bool {
        record.topic == self.topic && record.key.as_ref() == Some(&self.key)
    }

    pub fn is_table(&self) -> bool {
        is_table_topic(&self.topic)
    }
}

/// The reason why a message is parked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParkingCause {
    /// The message itself failed, and waits to be retried or discarded.
    Parked { reason: String, error: String },
    /// The message waits for its topic. The relay retries the message without a request.
    Deferred { reason: String, error: String },
    /// The message waits behind another one with the same topic and key.
    Waiting,
}

impl ParkingCause {
    pub fn because(reason: &str, error: &str) -> ParkingCause {
        ParkingCause::Parked { reason: reason.to_owned(), error: error.to_owned() }
    }
}

/// A message that is about to be parked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParkedMessage {
    pub position: StreamPosition,
    /// `None` if the row has no readable id.
    pub message_id: Option<String>,
    /// `None` for a logical message, and if the publication omits the table's primary key.
    pub identity: Option<RowIdentity>,
    /// `None` if the topic could not be determined.
    pub topic: Option<Arc<str>>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<Header>,
    pub row: Option<ParkedRow>,
    pub state: ParkingCause,
}

impl ParkedMessage {
    pub fn scope(&self) -> Option<OrderingScope> {
        OrderingScope::of(self.topic.as_ref()?, self.key.as_ref())
    }

    /// Returns the topic if all of its later rows must wait behind this message.
    pub fn deferred_topic(&self) -> Option<&Arc<str>> {
        if self.row.as_ref()?.details()?.deferred { self.topic.as_ref() } else { None }
    }

    /// Returns the size that counts toward `parked.max_bytes`.
    pub fn bytes(&self) -> u64 {
        let value = self.value.as_ref().map_or(0, Bytes::len);
        (value + self.row.as_ref().map_or(0, ParkedRow::bytes)) as u64
    }
}

/// Returns the size of a value that counts toward `parked.max_bytes`. It is zero if the value stays in the outbox.
pub fn kept_bytes(value: Option<&Bytes>) -> u64 {
    value.map(Bytes::len).filter(|bytes| *bytes <= KEPT_BYTES_MAX).unwrap_or(0) as u64
}

/// Serializes headers as `[[name, value], ...]`, because names may repeat and their order matters.
pub fn headers_to_json(headers: &[Header]) -> String {
    let pairs: Vec<(&str, JsonColumnValue)> =
        headers.iter().map(|header| (&*header.name, JsonColumnValue::of(header.value.as_deref()))).collect();
    serde_json::json!(pairs).to_string()
}

/// Parses the output of [`headers_to_json`]. Returns `None` for any other text.
pub fn headers_from_json(json: &str) -> Option<Vec<Header>> {
    let pairs: Vec<(String, JsonColumnValue)> = serde_json::from_str(json).ok()?;
    let header = |(name, value): (String, JsonColumnValue)| Some(Header { name: name.into(), value: value.bytes()? });
    pairs.into_iter().map(header).collect()
}

/// The position of each queue's first message. It is `None` if that message precedes every row in the stream.
type HeadsByKey = HashMap<Box<[u8]>, Option<StreamPosition>>;

/// Tracks which topics and keys have parked messages, and the total size of those messages.
#[derive(Debug, Default)]
pub struct ParkedQueues {
    /// The queues of each topic that has any.
    heads: HashMap<Arc<str>, HeadsByKey>,
    /// The number of queues.
    scopes: usize,
    /// The number of queues that block a whole table.
    tables: usize,
    /// The topics whose streamed rows are deferred, each with the position of its first message, as in `heads`.
    deferred: BTreeMap<Arc<str>, Option<StreamPosition>>,
    /// The last commit of which an earlier session has deferred a row.
    deferred_to: Option<Lsn>,
    messages: u64,
    bytes: u64,
}

impl ParkedQueues {
    /// Creates the queues from the contents of `walpost.parked_messages`.
    pub fn new(
        heads: impl IntoIterator<Item = (OrderingScope, Option<StreamPosition>)>,
        messages: u64,
        bytes: u64,
    ) -> ParkedQueues {
        let mut queues = ParkedQueues { messages, bytes, ..ParkedQueues::default() };
        for (scope, head) in heads {
            queues.load_heads(scope.topic, [(Box::from(&*scope.key), head)]);
        }
        queues
    }

    /// Adds queues of one topic, each with its key and the position of its first message.
    pub(super) fn load_heads(
        &mut self,
        topic: Arc<str>,
        queues: impl IntoIterator<Item = (Box<[u8]>, Option<StreamPosition>)>,
    ) {
        let heads = self.heads.entry(topic.clone()).or_default();
        let before = heads.len();
        heads.extend(queues);
        let added = heads.len() - before;
        if heads.is_empty() {
            self.heads.remove(&topic);
        }
        self.scopes += added;
        if is_table_topic(&topic) {
            self.tables += added;
        }
    }

    fn head(&self, topic: &str, key: &[u8]) -> Option<&Option<StreamPosition>> {
        self.heads.get(topic)?.get(key)
    }

    pub fn is_empty(&self) -> bool {
        self.messages == 0 && self.heads.is_empty() && self.deferred.is_empty()
    }

    /// Returns whether a row with this topic and key must wait. A row that precedes the first message of the queue is a
    /// duplicate, or was in flight when that message was rejected. It does not wait, because it would then be published
    /// after its successors. If the first message itself arrives again, it is already parked, so waiting has no effect.
    pub fn holds(&self, topic: &Arc<str>, key: Option<&Bytes>, position: StreamPosition) -> bool {
        if self.heads.is_empty() {
            return false;
        }
        let Some(key) = key else { return false };
        self.head(topic, key).is_some_and(|head| head.is_none_or(|head| position >= head))
    }

    /// Defers the rows of a topic from `position` on. `None` precedes every row in the stream.
    pub fn defer(&mut self, topic: Arc<str>, position: Option<StreamPosition>) {
        let first = self.deferred.entry(topic).or_insert(position);
        *first = position.min(*first);
    }

    /// Does the same for stored messages, the last of which committed at `last`.
    pub fn load_deferred(&mut self, topic: Arc<str>, first: Option<StreamPosition>, last: Option<Lsn>) {
        self.defer(topic, first);
        self.deferred_to = self.deferred_to.max(last);
    }

    pub fn defers(&self, topic: &str, position: StreamPosition) -> bool {
        self.deferred.get(topic).is_some_and(|first| Some(position) >= *first)
    }

    pub fn deferred_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.deferred.keys()
    }

    /// Returns whether an earlier session has deferred a row that a stream at `read_to` has yet to send.
    pub fn was_deferred_after(&self, read_to: Lsn) -> bool {
        self.deferred_to.is_some_and(|commit_lsn| commit_lsn >= read_to)
    }

    pub fn end_deferral(&mut self, topic: &str) {
        self.deferred.remove(topic);
    }

    /// Returns whether any whole table is blocked.
    pub fn has_tables(&self) -> bool {
        self.tables > 0
    }

    pub fn has(&self, scope: &OrderingScope) -> bool {
        self.head(&scope.topic, &scope.key).is_some()
    }

    /// Blocks the scope from `position` on, because a message at that position is about to be parked.
    pub fn hold(&mut self, scope: OrderingScope, position: StreamPosition) {
        if let Some(head) = self.heads.get_mut(&scope.topic).and_then(|heads| heads.get_mut(&*scope.key)) {
            *head = head.map(|head| head.min(position));
            return;
        }
        // The key is copied because it may be a slice of a huge frame, which the queue would otherwise keep alive.
        self.load_heads(scope.topic, [(Box::from(&*scope.key), Some(position))]);
    }

    /// Unblocks a scope that has no parked messages left.
    pub fn open(&mut self, scope: &OrderingScope) {
        let Some(heads) = self.heads.get_mut(&scope.topic) else { return };
        if heads.remove(&*scope.key).is_none() {
            return;
        }
        if heads.is_empty() {
            self.heads.remove(&scope.topic);
        }
        self.scopes -= 1;
        self.tables -= usize::from(scope.is_table());
    }

    /// Accounts for newly parked messages.
    pub fn added(&mut self, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
    }

    /// Sets the total size of the parked messages.
    pub fn resize(&mut self, messages: u64, bytes: u64) {
        (self.messages, self.bytes) = (messages, bytes);
    }

    /// Accounts for removed messages.
    pub fn removed(&mut self, messages: u64, bytes: u64) {
        self.messages = self.messages.saturating_sub(messages);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Returns whether `messages` more messages, with a total size of `bytes`, fit within the limits.
    pub fn has_room(&self, limits: ParkedLimits, messages: u64, bytes: u64) -> bool {
        self.messages + messages <= limits.max_rows && self.bytes + bytes <= limits.max_bytes
    }

    pub fn messages(&self) -> u64 {
        self.messages
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn scopes(&self) -> usize {
        self.scopes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(key: &'static str) -> OrderingScope {
        OrderingScope { topic: "orders".into(), key: Bytes::from_static(key.as_bytes()) }
    }

    fn at(commit_lsn: u64, ordinal: u32) -> StreamPosition {
        StreamPosition { commit_lsn: Lsn(commit_lsn), ordinal }
    }

    fn holds(queues: &ParkedQueues, key: &'static str, position: StreamPosition) -> bool {
        queues.holds(&"orders".into(), Some(&Bytes::from_static(key.as_bytes())), position)
    }

    #[test]
    fn later_rows_of_a_parked_key_wait_and_other_keys_continue() {
        let mut queues = ParkedQueues::default();
        queues.hold(scope("a"), at(100, 3));
        assert!(holds(&queues, "a", at(100, 4)) && holds(&queues, "a", at(200, 0)));
        assert!(!holds(&queues, "b", at(200, 0)));
        assert!(!queues.holds(&"payments".into(), Some(&Bytes::from_static(b"a")), at(200, 0)));
        queues.open(&scope("a"));
        assert!(!holds(&queues, "a", at(200, 0)));
    }

    #[test]
    fn a_queue_does_not_keep_the_frame_of_its_row() {
        let frame = Bytes::from(vec![b'x'; 1_000]);
        let mut queues = ParkedQueues::default();
        for ordinal in 0..2 {
            queues.hold(OrderingScope { topic: "orders".into(), key: frame.slice(0..3) }, at(100, ordinal));
        }
        assert!(frame.is_unique());
        assert_eq!(queues.scopes(), 1);
    }

    #[test]
    fn a_row_older_than_the_parked_row_is_not_blocked() {
        let mut queues = ParkedQueues::default();
        queues.hold(scope("a"), at(100, 3));
        assert!(!holds(&queues, "a", at(100, 2)) && !holds(&queues, "a", at(99, 7)));
        assert!(holds(&queues, "a", at(100, 3)), "the parked one itself");
        queues.hold(scope("a"), at(90, 0));
        assert!(holds(&queues, "a", at(99, 7)), "the queue has an earlier head now");
        queues.hold(scope("a"), at(200, 0));
        assert!(holds(&queues, "a", at(99, 7)), "a later message does not move the head");
    }

    #[test]
    fn a_queue_from_another_wal_history_blocks_all_rows_of_its_key() {
        let queues = ParkedQueues::new([(scope("a"), None)], 1, 10);
        assert!(holds(&queues, "a", at(1, 0)));
    }

    #[test]
    fn rows_without_a_key_are_never_queued() {
        assert_eq!(OrderingScope::of(&"orders".into(), None), None);
        assert_eq!(OrderingScope::of(&"orders".into(), Some(&Bytes::new())), None);
        let mut queues = ParkedQueues::default();
        queues.hold(scope("a"), at(1, 0));
        assert!(!queues.holds(&"orders".into(), None, at(2, 0)));
    }

    #[test]
    fn parking_is_possible_up_to_both_limits() {
        let mut queues = ParkedQueues::default();
        let limits = ParkedLimits { max_rows: 3, max_bytes: 100 };
        queues.added(1, 60);
        assert!(queues.has_room(limits, 1, 40) && !queues.has_room(limits, 1, 41));
        assert!(queues.has_room(limits, 2, 0) && !queues.has_room(limits, 3, 0));
        queues.removed(1, 60);
        assert!(queues.is_empty());
    }

    #[test]
    fn released_headers_are_read_and_written_unchanged() {
        for stored in crate::database::encoding::released::values("headers") {
            assert_eq!(headers_to_json(&headers_from_json(stored.text).unwrap()), stored.text);
        }
    }

    #[test]
    fn stored_headers_survive_a_round_trip() {
        let header = |name: &str, value: Option<&'static [u8]>| Header {
            name: name.into(),
            value: value.map(Bytes::from_static),
        };
        let headers = vec![
            header("id", Some(b"1")),
            header("x", None),
            header("x", Some("\"ä\"".as_bytes())),
            header("", Some(b"")),
            header("ascii", Some(b"\xff")),
        ];
        assert_eq!(headers_from_json(&headers_to_json(&headers)), Some(headers));
        for odd in ["", "{}", "[[1, 2]]", "[[\"a\"]]", "null"] {
            assert_eq!(headers_from_json(odd), None, "{odd}");
        }
    }
}
