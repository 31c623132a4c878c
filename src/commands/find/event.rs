//! Describes one event that `walpost find` has found, and decides its fate. This module performs no I/O.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::groups::GroupReport;
use super::records::Content;
use crate::database::rows::table_router::TableRouter;
use crate::database::state::topics::UsedTopics;
use crate::diagnosis::Diagnosis;
use crate::features::evidence::find::TableRowFacts;
use crate::names::shell_word;
use crate::pgoutput::Row;
use crate::status::Silence;

pub(super) const ASK_CONSUMERS: &str = "ask the topic's consumers whether they have received the message id";

/// What has become of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Published,
    Pending,
    Scheduled,
    Parked,
    BeforeSlot,
    Filtered,
    Skipped,
    DeadLetter,
    Discarded,
    /// The relay has passed the row, and a complete search has not found its record.
    Missing,
    /// The command cannot tell.
    Unknown,
}

impl Fate {
    pub(super) const ALL: [Fate; 11] = {
        use Fate::*;
        [Published, Pending, Scheduled, Parked, BeforeSlot, Filtered, Skipped, DeadLetter, Discarded, Missing, Unknown]
    };

    /// Returns the name that `--json` prints.
    pub(super) fn name(self) -> &'static str {
        match self {
            Fate::Published => "published",
            Fate::Pending => "pending",
            Fate::Scheduled => "scheduled",
            Fate::Parked => "parked",
            Fate::BeforeSlot => "before_slot",
            Fate::Filtered => "filtered",
            Fate::Skipped => "skipped",
            Fate::DeadLetter => "dead_letter",
            Fate::Discarded => "discarded",
            Fate::Missing => "missing",
            Fate::Unknown => "unknown",
        }
    }
}

/// A record that was read from Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub partition: i32,
    pub offset: i64,
    pub time_ms: Option<i64>,
}

/// The value of a record, which is `None` in a tombstone.
#[derive(Clone, Debug)]
pub(super) struct RecordValue(pub Option<Vec<u8>>);

/// A record with the message id of an event, but with another content.
#[derive(Debug)]
pub(super) struct OtherRecord {
    pub topic: String,
    pub place: Place,
    pub value: Option<RecordValue>,
}

/// An event, as far as its row, its parked message and its records describe it.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub table: Option<String>,
    pub row: Option<TableRowFacts>,
    pub time_ms: Option<i64>,
    pub message_id: Option<Bytes>,
    pub event_type: Option<Bytes>,
    pub key: Option<Bytes>,
    pub topic: Option<String>,
    /// The key before its conversion.
    pub aggregate_id: Option<Bytes>,
    pub content: Option<Content>,
    /// Describes a record that may or may not be this event's.
    pub similar_record: Option<String>,
    /// Whether the event is known only from a record that another producer may have written.
    pub may_be_foreign: bool,
    /// The hash that selects the partition, if the row can become a record.
    pub partition_hash: Option<u32>,
    /// The earliest timestamp that the record can have.
    pub not_before_ms: i64,
    pub places: Vec<Place>,
    /// The value of the first record, for `--payload`.
    pub value: Option<RecordValue>,
    /// Whether the first record of a row is a replay.
    pub is_replay: bool,
    pub other_records: Vec<OtherRecord>,
    pub groups: Vec<GroupReport>,
    pub parked_id: Option<i64>,
    /// The due time of a row in the scheduled table.
    pub scheduled_for: Option<String>,
    /// The fate that Postgres shows, which applies unless a record is found.
    pub stated: Option<(Fate, Diagnosis)>,
    /// Whether the row lacks the mark that the relay sets.
    pub lacks_mark: bool,
    /// The reason why the search may have missed the record.
    pub doubt: Option<Diagnosis>,
}

/// What Postgres knows about the relay.
#[derive(Debug)]
pub(super) struct RelayFacts {
    /// The reason why a row may still be waiting.
    pub waiting: Diagnosis,
    /// The time since which no relay has been streaming, if none is.
    pub stopped_ms: Option<i64>,
    pub kafka_cluster_id: Option<String>,
    /// The topics to which a relay is known to have published.
    pub topics: BTreeSet<String>,
    /// The numbers of partitions over which their keys were hashed.
    pub used: UsedTopics,
    pub silences: Vec<Silence>,
}

impl Event {
    /// Describes a row as far as its columns can be read.
    pub(super) fn of_row(row: &Row, TableRouter { mapping, router }: &mut TableRouter) -> Event {
        let readable = mapping.readable(row);
        // A copy does not keep the whole row in memory.
        let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        Event {
            key: router.key(&readable, row).map(copy),
            topic: router.topic(&readable, row).ok().map(|topic| topic.to_string()),
            message_id: Some(copy(readable.message_id)),
            event_type: readable.event_type.map(copy),
            aggregate_id: readable.aggregate_id.map(copy),
            ..Event::default()
        }
    }

    pub(super) fn first_place(&self) -> Option<Place> {
        self.places.iter().copied().min_by_key(|place| (place.time_ms, place.offset))
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.row.as_ref().is_some_and(|row| row.is_confirmed)
    }

    /// Without its row, the type of a parked message or of a record without that header is unknown.
    pub(super) fn may_have_type(&self, wanted: &str) -> bool {
        match &self.event_type {
            Some(event_type) => event_type == wanted.as_bytes(),
            None => self.table.is_none(),
        }
    }

    /// Returns a doubt unless the oldest record of a topic shows that the topic existed when the row was streamed.
    pub(super) fn predates(&self, topic: &str, oldest_ms: Option<i64>) -> Option<Diagnosis> {
        let was_streamed = self.row.as_ref().is_some_and(|row| !row.is_before_interval);
        let reason = format!("the topic {topic} has no record from before the row, so it may have been recreated");
        (was_streamed && topic_may_be_newer(oldest_ms, self.time_ms)).then(|| Diagnosis::new(reason, ASK_CONSUMERS))
    }

    pub(super) fn fate(&self, relay: &RelayFacts) -> (Fate, Diagnosis) {
        if self.may_be_foreign {
            let reason = "this record has no row, and another relay or service may have written it";
            return (Fate::Unknown, Diagnosis::new(reason, "check which producers write to the topic"));
        }
        let id = || shell_word(&String::from_utf8_lossy(self.message_id.as_deref().unwrap_or_default()));
        let table = || shell_word(self.table.as_deref().unwrap_or_default());
        let replay = || format!("run `walpost replay --in-table {} --message-id {}`", table(), id());
        if !self.places.is_empty() && !self.other_records.is_empty() {
            let reason = "its records differ, and a consumer that discards duplicates keeps only the first one";
            return (
                Fate::Published,
                Diagnosis::new(reason, "to correct an event, insert a new one with a new message id"),
            );
        }
        if !self.places.is_empty() && self.lacks_mark {
            let reason = "the row is not marked as published. Clearing a mark does not send the row again";
            return (Fate::Published, Diagnosis::new(reason, format!("to send it again, {}", replay())));
        }
        if !self.places.is_empty() {
            return (Fate::Published, Diagnosis::new("", ""));
        }
        if let Some(stated) = &self.stated {
            return stated.clone();
        }
        let row = self.row.clone().unwrap_or_default();
        let if_lacking = || format!("if the consumers have not received the event, {}", replay());
        let is_unread = !row.is_confirmed && relay.stopped_ms.is_some_and(|stopped| self.not_before_ms > stopped);
        let (fate, reason, remedy) = match (&self.similar_record, &self.doubt) {
            (Some(record), _) => (Fate::Unknown, record.as_str(), "compare that record with the row".into()),
            _ if !row.is_passed => {
                (Fate::Filtered, "the publication excludes the row", "check route.row_filter".into())
            }
            _ if row.is_marked && (row.is_before_slot || row.is_before_interval) => (
                Fate::BeforeSlot,
                "the row is marked as published, and is older than the slot or lies in a gap that was accepted",
                "no action is needed if a polling relay has published it".into(),
            ),
            _ if row.is_before_slot => (
                Fate::BeforeSlot,
                "the row was committed before the slot or the publication included its table",
                if_lacking(),
            ),
            (_, Some(doubt)) if !is_unread => return (Fate::Unknown, doubt.clone()),
            _ if row.is_before_interval && row.is_confirmed => {
                (Fate::BeforeSlot, "the row is older than the slot, or lies in a gap that was accepted", if_lacking())
            }
            _ if row.is_marked => (
                Fate::Unknown,
                "the row is marked as published, but its record was not found. Another relay may have sent it in \
                 another form",
                ASK_CONSUMERS.into(),
            ),
            _ if !row.is_confirmed => return (Fate::Pending, relay.waiting.clone()),
            _ if row.is_before_settings => (
                Fate::Unknown,
                "the record was not found, but the relay may have published the row with earlier settings",
                format!("if the row had another topic then, run `walpost find --message-id {} --topic TOPIC`", id()),
            ),
            _ => (
                Fate::Missing,
                "the relay has passed the row, but its topic does not have the record. The row may have been updated \
                 since, or Kafka may have lost the record",
                if_lacking(),
            ),
        };
        (fate, Diagnosis::new(reason, remedy))
    }
}

/// Returns whether a topic whose oldest record has this time may have been created after a row.
pub(super) fn topic_may_be_newer(oldest_ms: Option<i64>, created_ms: Option<i64>) -> bool {
    oldest_ms.zip(created_ms).is_none_or(|(oldest, created)| oldest > created)
}

/// Sorts events from the oldest to the newest. The rows of a table must already be in order, and stay so. A row's
/// creation time and a record's timestamp come from different clocks, so the time of a record is preferred.
/// Scheduled events come last.
pub(super) fn sort(events: &mut Vec<Event>) {
    let published = |event: &Event| event.places.iter().map(|place| (place.time_ms.unwrap_or(0), place.offset)).min();
    let last_published = events.iter().filter_map(published).max().unwrap_or_default();
    let mut previous = (None, (i64::MIN, 0));
    let mut keyed = Vec::from_iter(events.drain(..).map(|event| {
        let own = (event.time_ms.unwrap_or(0), i64::MAX);
        let is_late = event.parked_id.is_some()
            || event.doubt.is_none()
                && event.stated.is_none()
                && event.row.as_ref().is_some_and(|row| {
                    row.is_passed && !row.is_confirmed && !row.is_before_slot && !row.is_before_interval
                });
        let mut key = published(&event).unwrap_or(if is_late { own.max((last_published.0, i64::MAX)) } else { own });
        if event.table.is_some() && event.table == previous.0 {
            key = key.max(previous.1);
        }
        previous = (event.table.clone(), key);
        (key, event)
    }));
    keyed.sort_by_key(|(key, event)| (event.scheduled_for.is_some(), *key));
    events.extend(keyed.into_iter().map(|(_, event)| event));
}
