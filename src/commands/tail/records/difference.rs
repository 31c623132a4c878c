//! Describes the first difference between another relay's record and walpost's.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::features::predecessor::continuity::compare::is_of_debezium;
use crate::features::predecessor::poller::matching::{ExpectedRecord, is_same_header};
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::message::outbox::{EscapedText, QuotedBytes};

/// The number of bytes that are shown before the first differing byte.
const CONTEXT_BYTES: usize = 20;
const OTHER_VALUE: &str = "Check columns.payload, connect.value and connect.expand_json. If the column holds a JSON \
    string, an expression such as payload#>>'{}' removes its quotes.";
const SAME_JSON: &str = "The values are the same JSON, and differ only in whitespace, escapes or the order of fields. \
    A consumer that parses them sees no difference.";

/// One part of a record that differs.
#[derive(Debug, Serialize)]
pub(crate) struct RecordDifference {
    message_id: String,
    topic: String,
    partition: i32,
    offset: i64,
    /// The name of the part: `key`, `partition`, `value`, `timestamp`, or `header` followed by the header's name.
    part: String,
    old_relay: String,
    walpost: String,
    remedy: &'static str,
    #[serde(skip)]
    is_spelling: bool,
}

impl RecordDifference {
    /// Returns whether the records differ only in the formatting of the same JSON.
    pub(crate) fn is_spelling(&self) -> bool {
        self.is_spelling
    }
}

impl fmt::Display for RecordDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecordDifference { message_id, topic, partition, offset, part, old_relay, walpost, remedy, .. } = self;
        let message_id = EscapedText(message_id);
        let part = EscapedText(part);
        writeln!(
            f,
            "The first difference is in the {part} of message {message_id} ({topic}, partition {partition}, offset \
             {offset}):"
        )?;
        write!(f, "  old relay: {old_relay}\n  walpost:   {walpost}\n{remedy}")
    }
}

/// Returns the first difference. It ignores the order of headers, and a key or headers that only walpost writes.
pub(crate) fn first(row: &ExpectedRecord, theirs: &ConsumedRecord, partitions: u32) -> Option<RecordDifference> {
    let ours = &row.record;
    let numbers = |theirs: i64, ours: i64| (theirs != ours).then(|| (theirs.to_string(), ours.to_string()));
    let (mut key, mut partition) = (None, None);
    // A record without a key can be in any partition.
    if theirs.key.is_some() {
        key = bytes(theirs.key.as_deref(), ours.key.as_deref());
        partition = numbers(theirs.partition.into(), (ours.partition_hash % partitions.max(1)).into());
    }
    let key = key.map(|keys| ("key".to_owned(), keys, "Check columns.aggregate_id and connect.key."));
    let partition = partition.map(|it| {
        ("partition".to_owned(), it, "Check route.partitioner; `walpost doctor` reports which partitioner matches.")
    });
    let json = |value: Option<&[u8]>| serde_json::from_slice::<Value>(value?).ok();
    let value = bytes(theirs.value.as_deref(), ours.value.as_deref());
    let is_same_json =
        || json(theirs.value.as_deref()).is_some_and(|theirs| Some(theirs) == json(ours.value.as_deref()));
    // A difference in formatting comes last, so that it does not hide a significant one.
    let (value, spelling) = if value.is_some() && is_same_json() { (None, value) } else { (value, None) };
    let value = value.map(|it| ("value".to_owned(), it, OTHER_VALUE));
    let spelling = spelling.map(|it| ("value".to_owned(), it, SAME_JSON));
    let header = theirs.headers.iter().filter(|(name, _)| !is_of_debezium(name)).find_map(|(name, value)| {
        let mut same_name = ours.headers.iter().filter(|header| *header.name == **name);
        if same_name.clone().any(|own| is_same_header(name, own.value.as_deref(), value.as_deref())) {
            return None;
        }
        let difference = match same_name.next() {
            Some(own) => bytes(value.as_deref(), own.value.as_deref())?,
            None => (shown(value.as_deref(), 0), "no such header".to_owned()),
        };
        Some((
            format!("header {name}"),
            difference,
            "Check headers.id, headers.event_type, headers.columns and connect.headers.",
        ))
    });
    let timestamp = theirs.timestamp.zip(ours.timestamp).and_then(|(theirs, ours)| numbers(theirs, ours.get()));
    let timestamp = timestamp.map(|it| ("timestamp".to_owned(), it, "Check connect.timestamp."));
    let significant = key.or(partition).or(value).or(header).or(timestamp);
    let is_spelling = significant.is_none();
    let (part, (old_relay, walpost), remedy) = significant.or(spelling)?;
    let message_id = String::from_utf8_lossy(&row.message_id).into_owned();
    let topic = theirs.topic.clone();
    Some(RecordDifference {
        message_id,
        topic,
        partition: theirs.partition,
        offset: theirs.offset,
        part,
        old_relay,
        walpost,
        remedy,
        is_spelling,
    })
}

/// Formats both values from shortly before their first differing byte. Returns `None` if they are equal.
fn bytes(theirs: Option<&[u8]>, ours: Option<&[u8]>) -> Option<(String, String)> {
    let equal = theirs.unwrap_or_default().iter().zip(ours.unwrap_or_default()).take_while(|(a, b)| a == b).count();
    let from = equal.saturating_sub(CONTEXT_BYTES);
    (theirs != ours).then(|| (shown(theirs, from), shown(ours, from)))
}

fn shown(bytes: Option<&[u8]>, from: usize) -> String {
    match bytes {
        None => "null".to_owned(),
        Some(bytes) if from == 0 => QuotedBytes(bytes).to_string(),
        Some(bytes) => format!("from byte {from}, {}", QuotedBytes(&bytes[from..])),
    }
}
