//! Describes one event as text and as JSON. This module performs no I/O.

use serde::Serialize;

use super::event::{Event, RecordValue, RelayFacts};
use super::groups::GroupReport;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::QuotedBytes;

/// One line of `--json`.
#[derive(Serialize)]
pub(super) struct EventReport {
    fate: &'static str,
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
    /// The number of further records with the message id, whatever their content.
    duplicates: usize,
    #[serde(flatten)]
    payload: Option<Payload>,
    other_records: Vec<OtherRecordReport>,
    groups: Vec<GroupReport>,
    parked_id: Option<i64>,
    reason: Option<String>,
    remedy: Option<String>,
}

/// A record with the event's message id, but with another content.
#[derive(Serialize)]
struct OtherRecordReport {
    topic: String,
    partition: i32,
    offset: i64,
    published_at: Option<String>,
    #[serde(flatten)]
    payload: Option<Payload>,
}

/// The value of a record. Its variant names the JSON field.
#[derive(Serialize)]
enum Payload {
    /// `None` stands for a tombstone.
    #[serde(rename = "payload")]
    Text(Option<String>),
    #[serde(rename = "payload_hex")]
    Binary(String),
}

impl Payload {
    fn of(RecordValue(value): &RecordValue) -> Payload {
        match value.clone().map(String::from_utf8).transpose() {
            Ok(text) => Payload::Text(text),
            Err(binary) => Payload::Binary(hex::encode(binary.as_bytes())),
        }
    }

    fn line(&self) -> String {
        match self {
            Payload::Text(Some(text)) => format!("  payload: {text}"),
            Payload::Text(None) => "  no payload (a tombstone)".to_owned(),
            Payload::Binary(digits) => format!("  payload in hexadecimal: {digits}"),
        }
    }
}

impl EventReport {
    pub(super) fn of(event: &Event, relay: &RelayFacts) -> EventReport {
        let (fate, Diagnosis { reason, remedy }) = event.fate(relay);
        let text = |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        let time = |ms: Option<i64>| Some(format!("{:.3}", jiff::Timestamp::from_millisecond(ms?).ok()?));
        let first = event.first_place();
        let other_records = event.other_records.iter().map(|other| OtherRecordReport {
            topic: other.topic.clone(),
            partition: other.place.partition,
            offset: other.place.offset,
            published_at: time(other.place.time_ms),
            payload: other.value.as_ref().map(Payload::of),
        });
        EventReport {
            fate: fate.name(),
            time: time(event.time_ms.or(first.and_then(|place| place.time_ms))),
            table: event.table.clone(),
            id: event.row.as_ref().and_then(|row| row.id.clone()),
            message_id: text(event.message_id.as_deref()),
            key: text(event.key.as_deref()),
            event_type: text(event.event_type.as_deref()),
            topic: event.topic.clone(),
            partition: first.map(|place| place.partition),
            offset: first.map(|place| place.offset),
            published_at: time(first.and_then(|place| place.time_ms)),
            scheduled_for: event.scheduled_for.clone(),
            duplicates: (event.places.len() + event.other_records.len()).saturating_sub(1),
            payload: event.value.as_ref().map(Payload::of),
            other_records: other_records.collect(),
            groups: event.groups.clone(),
            parked_id: event.parked_id,
            reason: if reason.is_empty() { None } else { Some(reason) },
            remedy: if remedy.is_empty() { None } else { Some(remedy) },
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let parts = [("event type", &self.event_type), ("key", &self.key), ("message", &self.message_id)];
        let mut parts = Vec::from_iter(
            parts
                .into_iter()
                .filter_map(|(name, text)| Some(format!("{name} {}", QuotedBytes(text.as_ref()?.as_bytes())))),
        );
        parts.extend(self.id.as_ref().zip(self.table.as_ref()).map(|(id, table)| format!("row {id} of {table}")));
        let mut fate = self.fate.replace('_', " ");
        if let Some(time) = &self.scheduled_for {
            fate += &format!(" for {time}");
        }
        let mut lines = vec![format!("{}  {fate}: {}", self.time.as_deref().unwrap_or("(no time)"), parts.join(", "))];
        if let (Some(topic), Some(partition), Some(offset)) = (&self.topic, self.partition, self.offset) {
            let duplicates =
                if self.duplicates > 0 { format!(" (duplicates: {})", self.duplicates) } else { String::new() };
            lines.push(format!("  {}{duplicates}", place(topic, partition, offset, self.published_at.as_deref())));
        } else if let Some(topic) = &self.topic {
            lines.push(format!("  topic {topic}"));
        }
        lines.extend(self.payload.iter().map(Payload::line));
        lines.extend(self.groups.iter().map(|group| format!("  {group}")));
        for OtherRecordReport { topic, partition, offset, published_at, payload } in &self.other_records {
            let place = place(topic, *partition, *offset, published_at.as_deref());
            lines.push(format!("  same id, other content: {place}"));
            lines.extend(payload.iter().map(|payload| format!("  {}", payload.line())));
        }
        lines.extend(self.reason.iter().map(|reason| format!("  reason: {reason}")));
        lines.extend(self.remedy.iter().map(|remedy| format!("  remedy: {remedy}")));
        lines
    }
}

fn place(topic: &str, partition: i32, offset: i64, time: Option<&str>) -> String {
    let at = time.map(|time| format!(", at {time}")).unwrap_or_default();
    format!("topic {topic}, partition {partition}, offset {offset}{at}")
}
