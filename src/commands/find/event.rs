//! Describes one event that `walpost find` has found, and decides its fate. This module performs no I/O.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;

use super::records::Content;
use crate::database::rows::table_router::TableRouter;
use crate::database::state::topics::UsedTopics;
use crate::diagnosis::Diagnosis;
use crate::features::evidence::find::TableRowFacts;
use crate::message::outbox::QuotedBytes;
use crate::names::shell_word;
use crate::pgoutput::Row;

pub(super) const ASK_CONSUMERS: &str = "ask the topic's consumers whether they have received the message id";

/// The names that `--json` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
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

/// A record that was read from Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub partition: i32,
    pub offset: i64,
    pub time_ms: Option<i64>,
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
}

/// One line of `--json`.
#[derive(Serialize)]
pub(super) struct EventReport {
    fate: Fate,
    time: Option<String>,
    table: Option<String>,
    id: Option<String>,
    message_id: Option<String>,
    key: Option<String>,
    event_type: Option<String>,
    topic: Option<String>,
    partition: Option<i32>,
    offset: Option<i64>,
    published_at: Option<String>,
    scheduled_for: Option<String>,
    duplicates: usize,
    parked_id: Option<i64>,
    reason: Option<String>,
    remedy: Option<String>,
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
        let existed = oldest_ms.zip(self.time_ms).is_some_and(|(oldest, created)| oldest <= created);
        let was_streamed = self.row.as_ref().is_some_and(|row| !row.is_before_interval);
        let reason = format!("the topic {topic} has no record from before the row, so it may have been recreated");
        (was_streamed && !existed).then(|| Diagnosis::new(reason, ASK_CONSUMERS))
    }

    fn fate(&self, relay: &RelayFacts) -> (Fate, Diagnosis) {
        if self.may_be_foreign {
            let reason = "this record has no row, and another relay or service may have written it";
            return (Fate::Unknown, Diagnosis::new(reason, "check which producers write to the topic"));
        }
        let id = shell_word(&String::from_utf8_lossy(self.message_id.as_deref().unwrap_or_default()));
        let table = shell_word(self.table.as_deref().unwrap_or_default());
        let replay = format!("run `walpost replay --in-table {table} --message-id {id}`");
        if !self.places.is_empty() && self.lacks_mark {
            let reason = "the row is not marked as published. Clearing a mark does not send the row again";
            return (Fate::Published, Diagnosis::new(reason, format!("to send it again, {replay}")));
        }
        if !self.places.is_empty() {
            return (Fate::Published, Diagnosis::new("", ""));
        }
        if let Some(stated) = &self.stated {
            return stated.clone();
        }
        let row = self.row.clone().unwrap_or_default();
        let if_lacking = &*format!("if the consumers have not received the event, {replay}");
        let is_unread = !row.is_confirmed && relay.stopped_ms.is_some_and(|stopped| self.not_before_ms > stopped);
        let (fate, reason, remedy) = match (&self.similar_record, &self.doubt) {
            (Some(record), _) => (Fate::Unknown, record.as_str(), "compare that record with the row"),
            _ if !row.is_passed => (Fate::Filtered, "the publication excludes the row", "check route.row_filter"),
            _ if row.is_marked && (row.is_before_slot || row.is_before_interval) => (
                Fate::BeforeSlot,
                "the row is marked as published, and is older than the slot or lies in a gap that was accepted",
                "no action is needed if a polling relay has published it",
            ),
            _ if row.is_before_slot => (
                Fate::BeforeSlot,
                "the row was committed before the slot or the publication included its table",
                if_lacking,
            ),
            (_, Some(doubt)) if !is_unread => return (Fate::Unknown, doubt.clone()),
            _ if row.is_before_interval && row.is_confirmed => {
                (Fate::BeforeSlot, "the row is older than the slot, or lies in a gap that was accepted", if_lacking)
            }
            _ if row.is_marked => (
                Fate::Unknown,
                "the row is marked as published, but its record was not found. Another relay may have sent it in \
                 another form",
                ASK_CONSUMERS,
            ),
            _ if !row.is_confirmed => return (Fate::Pending, relay.waiting.clone()),
            _ if row.is_before_settings => (
                Fate::Unknown,
                "the record was not found, but the relay may have published the row with earlier settings",
                "if the row had another topic then, add --in-topic",
            ),
            _ => (
                Fate::Missing,
                "the relay has passed the row, but its topic does not have the record. The row may have been updated \
                 since, or Kafka may have lost the record",
                if_lacking,
            ),
        };
        (fate, Diagnosis::new(reason, remedy))
    }

    pub(super) fn report(&self, relay: &RelayFacts) -> EventReport {
        let (fate, Diagnosis { reason, remedy }) = self.fate(relay);
        let text = |bytes: &Option<Bytes>| bytes.as_ref().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        let time = |ms: Option<i64>| Some(format!("{:.3}", jiff::Timestamp::from_millisecond(ms?).ok()?));
        let first = self.places.iter().min_by_key(|place| (place.time_ms, place.offset));
        EventReport {
            fate,
            time: time(self.time_ms.or(first.and_then(|place| place.time_ms))),
            table: self.table.clone(),
            id: self.row.as_ref().and_then(|row| row.id.clone()),
            message_id: text(&self.message_id),
            key: text(&self.key),
            event_type: text(&self.event_type),
            topic: self.topic.clone(),
            partition: first.map(|place| place.partition),
            offset: first.map(|place| place.offset),
            published_at: time(first.and_then(|place| place.time_ms)),
            scheduled_for: self.scheduled_for.clone(),
            duplicates: self.places.len().saturating_sub(1),
            parked_id: self.parked_id,
            reason: Some(reason).filter(|it| !it.is_empty()),
            remedy: Some(remedy).filter(|it| !it.is_empty()),
        }
    }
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

impl EventReport {
    pub(super) fn lines(&self) -> Vec<String> {
        let parts = [("event type", &self.event_type), ("key", &self.key), ("message", &self.message_id)];
        let mut parts = Vec::from_iter(
            parts
                .into_iter()
                .filter_map(|(name, text)| Some(format!("{name} {}", QuotedBytes(text.as_ref()?.as_bytes())))),
        );
        parts.extend(self.id.as_ref().zip(self.table.as_ref()).map(|(id, table)| format!("row {id} of {table}")));
        let mut fate = serde_json::json!(self.fate).as_str().unwrap_or_default().replace('_', " ");
        if let Some(time) = &self.scheduled_for {
            fate += &format!(" for {time}");
        }
        let mut lines = vec![format!("{}  {fate}: {}", self.time.as_deref().unwrap_or("(no time)"), parts.join(", "))];
        if let (Some(topic), Some(partition), Some(offset)) = (&self.topic, self.partition, self.offset) {
            let at = self.published_at.as_ref().map(|time| format!(", at {time}")).unwrap_or_default();
            let duplicates =
                if self.duplicates > 0 { format!(" (duplicates: {})", self.duplicates) } else { String::new() };
            lines.push(format!("  topic {topic}, partition {partition}, offset {offset}{at}{duplicates}"));
        } else if let Some(topic) = &self.topic {
            lines.push(format!("  topic {topic}"));
        }
        lines.extend(self.reason.iter().map(|reason| format!("  reason: {reason}")));
        lines.extend(self.remedy.iter().map(|remedy| format!("  remedy: {remedy}")));
        lines
    }
}
