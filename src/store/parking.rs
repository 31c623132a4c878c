//! Messages that cannot be sent as they are are *parked*: stored in `walpost.parked_messages`, and what comes later for
//! the same topic and key waits behind them, so that the order within a key holds. Pure: what is written and read is done
//! by `store::parked`, when by the relay's loop.
//!
//! ```text
//!   refused, unroutable ──▶ parked ──retry──▶ retry ──▶ published, in order, with all that waits behind it
//!                             │ ▲                │
//!                          discard └── refused ──┘        a row of the same topic and key ──▶ waiting
//! ```

use std::collections::HashMap;
use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;

pub use crate::config::Parked as ParkedLimits;
use crate::message::router::{Header, Record, Token};
use crate::pgoutput::StoredText;
use crate::units::Lsn;

pub mod reroute;
pub mod reference;

use reference::{KEPT_BYTES_MAX, ValueReference};

/// What is kept in order: one key of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OrderingScope {
    pub topic: Arc<str>,
    pub key: Bytes,
}

impl OrderingScope {
    /// None without a key: such messages have no order among each other.
    pub fn of(topic: &Arc<str>, key: Option<&Bytes>) -> Option<OrderingScope> {
        let key = key.filter(|key| !key.is_empty())?;
        Some(OrderingScope { topic: topic.clone(), key: key.clone() })
    }

    /// A whole table, whose rows have neither topic nor key while its columns cannot be read. By its oid, because it may be renamed
    /// meanwhile. No topic name contains a space.
    pub fn table(oid: u32) -> OrderingScope {
        OrderingScope { topic: format!("{TABLE}{oid}").into(), key: Bytes::from_static(b"*") }
    }

    pub fn contains(&self, record: &Record) -> bool {
        record.topic == self.topic && record.key.as_ref() == Some(&self.key)
    }

    pub fn is_table(&self) -> bool {
        self.topic.starts_with(TABLE)
    }
}

const TABLE: &str = "table ";

/// Where a row stands in one history of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct StreamPosition {
    pub commit_lsn: Lsn,
    pub ordinal: u32,
}

impl StreamPosition {
    /// Behind every parked message.
    pub const LAST: StreamPosition = StreamPosition { commit_lsn: Lsn(u64::MAX), ordinal: u32::MAX };

    pub fn token(self, epoch: u64) -> Token {
        Token { epoch, commit_lsn: self.commit_lsn, ordinal: self.ordinal }
    }
}

/// Why a message is parked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParkedState {
    /// Its own fault; waits for a retry or a discard.
    Parked { reason: String, error: String },
    /// Waits behind another one of its topic and key.
    Waiting,
}

impl ParkedState {
    pub fn because(reason: &str, error: &str) -> ParkedState {
        ParkedState::Parked { reason: reason.to_owned(), error: error.to_owned() }
    }
}

/// A message to be parked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParkedMessage {
    pub position: StreamPosition,
    /// None where the row has none that can be read.
    pub message_id: Option<String>,
    /// None if it could not be determined.
    pub topic: Option<Arc<str>>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<Header>,
    /// As JSON: the row's columns if no record could be made of them. For a record, the [`mod@reference`] to its value and
    /// its partition and timestamp, as far as they are needed.
    pub row: Option<String>,
    pub state: ParkedState,
}

impl ParkedMessage {
    pub fn scope(&self) -> Option<OrderingScope> {
        OrderingScope::of(self.topic.as_ref()?, self.key.as_ref())
    }

    /// Leaves the value of a record in the outbox, from where a retry reads it.
    pub fn by_reference(self, reference: &ValueReference) -> ParkedMessage {
        let bytes = self.value.as_ref().map_or(0, Bytes::len);
        let row = reference::to_json(&ValueReference { bytes, ..reference.clone() }).to_string();
        ParkedMessage { value: None, row: Some(row), ..self }
    }

    /// Stores the hash that chooses a record's partition and its timestamp, for a record that has one or whose key does not give
    /// the hash.
    pub fn with_placement(mut self, hash: u32, timestamp: Option<NonZeroI64>) -> ParkedMessage {
        let reference = self.row.as_deref().and_then(|row| row.strip_prefix('{'));
        let rest = reference.map_or_else(|| "}".to_owned(), |members| format!(",{members}"));
        let timestamp = timestamp.map(|timestamp| format!(",{TIMESTAMP}{timestamp}")).unwrap_or_default();
        self.row = Some(format!("{PARTITION_HASH}{hash}{timestamp}{rest}"));
        self
    }

    /// What it counts against `parked.max_bytes`.
    pub fn bytes(&self) -> u64 {
        let value = self.value.as_ref().map_or(0, Bytes::len);
        (value + self.row.as_ref().map_or(0, String::len)) as u64
    }
}

/// The hash is the first member of the JSON, so that a large row need not be parsed to find that it has none.
const PARTITION_HASH: &str = r#"{"partition_hash":"#;

/// The second member, if there is one.
const TIMESTAMP: &str = r#""timestamp":"#;

/// The timestamp that [`ParkedMessage::with_placement`] has stored in `row`.
pub fn stored_timestamp(row: Option<&str>) -> Option<NonZeroI64> {
    row?.strip_prefix(PARTITION_HASH)?.split([',', '}']).nth(1)?.strip_prefix(TIMESTAMP)?.parse().ok()
}

/// The hash that [`ParkedMessage::with_placement`] has stored in `row`.
pub fn stored_partition_hash(row: Option<&str>) -> Option<u32> {
    row?.strip_prefix(PARTITION_HASH)?.split([',', '}']).next()?.parse().ok()
}

/// What a record's value counts against `parked.max_bytes`: nothing where it stays in the outbox.
pub fn kept_bytes(value: Option<&Bytes>) -> u64 {
    value.map(Bytes::len).filter(|bytes| *bytes <= KEPT_BYTES_MAX).unwrap_or(0) as u64
}

/// The headers of a parked message as JSON: `[[name, value], ...]`, because names may repeat and their order counts.
pub fn headers_to_json(headers: &[Header]) -> String {
    let pairs: Vec<(&str, StoredText)> =
        headers.iter().map(|header| (&*header.name, StoredText::of(header.value.as_deref()))).collect();
    serde_json::json!(pairs).to_string()
}

/// The reverse of [`headers_to_json`]; None for any other text.
pub fn headers_from_json(json: &str) -> Option<Vec<Header>> {
    let pairs: Vec<(String, StoredText)> = serde_json::from_str(json).ok()?;
    let header = |(name, value): (String, StoredText)| Some(Header { name: name.into(), value: value.bytes()? });
    pairs.into_iter().map(header).collect()
}

/// Which topics and keys have parked messages, and how much that is.
#[derive(Debug, Default)]
pub struct ParkedQueues {
    /// With the position of the first message; None where that lies before all that may come.
    heads: HashMap<OrderingScope, Option<StreamPosition>>,
    /// Of them, those of whole tables.
    tables: usize,
    messages: u64,
    bytes: u64,
}

impl ParkedQueues {
    /// As found in the table.
    pub fn new(
        heads: impl IntoIterator<Item = (OrderingScope, Option<StreamPosition>)>,
        messages: u64,
        bytes: u64,
    ) -> ParkedQueues {
        let heads: HashMap<OrderingScope, Option<StreamPosition>> = heads.into_iter().collect();
        ParkedQueues { tables: heads.keys().filter(|scope| scope.is_table()).count(), heads, messages, bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.messages == 0 && self.heads.is_empty()
    }

    /// Whether a row of this topic and key must wait. One that stands *before* the first message of the queue comes a
    /// second time, or was in flight when that one was refused: it goes on, or it would be published after its followers.
    /// The first message itself, when it comes again, is there already: to wait changes nothing.
    pub fn holds(&self, topic: &Arc<str>, key: Option<&Bytes>, position: StreamPosition) -> bool {
        if self.heads.is_empty() {
            return false;
        }
        let Some(scope) = OrderingScope::of(topic, key) else { return false };
        self.heads.get(&scope).is_some_and(|head| head.is_none_or(|head| position >= head))
    }

    /// Whether rows of a whole table wait.
    pub fn has_tables(&self) -> bool {
        self.tables > 0
    }

    pub fn has(&self, scope: &OrderingScope) -> bool {
        self.heads.contains_key(scope)
    }

    /// A message of the scope is about to be parked: everything behind it waits from now on.
    pub fn hold(&mut self, scope: OrderingScope, position: StreamPosition) {
        if let Some(head) = self.heads.get_mut(&scope) {
            *head = head.map(|head| head.min(position));
            return;
        }
        // The key may be a slice of the frame that its row came in, which could be huge, and stays for as long as the queue.
        let scope = OrderingScope { topic: scope.topic, key: Bytes::copy_from_slice(&scope.key) };
        self.tables += usize::from(scope.is_table());
        self.heads.insert(scope, Some(position));
    }

    /// The table has no message of the scope any more: rows flow again.
    pub fn open(&mut self, scope: &OrderingScope) {
        if self.heads.remove(scope).is_some() && scope.is_table() {
            self.tables -= 1;
        }
    }

    /// The table has grown.
    pub fn added(&mut self, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
    }

    /// The table holds so much.
    pub fn resize(&mut self, messages: u64, bytes: u64) {
        (self.messages, self.bytes) = (messages, bytes);
    }

    /// The table has shrunk.
    pub fn removed(&mut self, messages: u64, bytes: u64) {
        self.messages = self.messages.saturating_sub(messages);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Whether there is room for so many messages more, of so many bytes together.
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
        self.heads.len()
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
    fn what_comes_later_for_a_key_waits_and_other_keys_go_on() {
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
    fn a_row_from_before_the_parked_one_goes_on() {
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
    fn a_queue_of_another_servers_log_holds_everything() {
        let queues = ParkedQueues::new([(scope("a"), None)], 1, 10);
        assert!(holds(&queues, "a", at(1, 0)));
    }

    #[test]
    fn without_a_key_nothing_waits() {
        assert_eq!(OrderingScope::of(&"orders".into(), None), None);
        assert_eq!(OrderingScope::of(&"orders".into(), Some(&Bytes::new())), None);
        let mut queues = ParkedQueues::default();
        queues.hold(scope("a"), at(1, 0));
        assert!(!queues.holds(&"orders".into(), None, at(2, 0)));
    }

    #[test]
    fn there_is_room_up_to_both_limits() {
        let mut queues = ParkedQueues::default();
        let limits = ParkedLimits { max_rows: 3, max_bytes: 100 };
        queues.added(1, 60);
        assert!(queues.has_room(limits, 1, 40) && !queues.has_room(limits, 1, 41));
        assert!(queues.has_room(limits, 2, 0) && !queues.has_room(limits, 3, 0));
        queues.removed(1, 60);
        assert!(queues.is_empty());
    }

    #[test]
    fn a_partition_is_stored_beside_the_reference_to_a_value() {
        let stored = |row: Option<&str>| {
            let message = ParkedMessage {
                position: at(1, 0),
                message_id: None,
                topic: None,
                key: None,
                value: None,
                headers: Vec::new(),
                row: row.map(str::to_owned),
                state: ParkedState::Waiting,
            };
            message.with_placement(3, None).row.unwrap()
        };
        assert_eq!(stored(None), r#"{"partition_hash":3}"#);
        assert_eq!(stored(Some(r#"{"in_table":{}}"#)), r#"{"partition_hash":3,"in_table":{}}"#);
        for row in [None, Some(r#"{"in_table":{}}"#)] {
            assert_eq!((stored_partition_hash(row), stored_partition_hash(Some(&stored(row)))), (None, Some(3)));
        }
    }

    #[test]
    fn headers_survive_the_table() {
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
