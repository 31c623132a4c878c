//! Counts what became of the rows that were read from a table.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::latency::RowLatencies;
use crate::kafka::{KafkaSink, Ticket};
use crate::message::router::Record;
use crate::parking::queues::ParkingCause;
use crate::stream::publisher::{DeliveredRecord, PublishObserver};

/// The maximum number of topics whose rows are counted separately.
const TOPICS_MAX: usize = 1_000;

/// Counts the outcomes of the rows that were read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowCounts {
    /// The rows that were converted to records. Kafka has them once publishing is complete.
    pub rows: u64,
    /// The rows that the settings skip, including unsendable ones.
    pub skipped: u64,
    /// The number of `skipped` rows that are not meant to be published.
    pub excluded: u64,
    /// The rows that were skipped because [`super::TablePublisher::to`] is their own topic.
    pub in_own_topic: u64,
    /// The rows that were already in `walpost.parked_messages`.
    pub parked: u64,
    /// The rows that were parked behind a message with their topic and key.
    pub waiting: u64,
    /// The rows that were parked until their topic accepts records.
    pub deferred: u64,
    /// The rows that were newly parked or sent to the dead-letter topic.
    pub set_aside: u64,
    /// The number of `rows` that a polling relay has marked as published.
    pub marked: u64,
    /// The number of rows that wait in their table until they are due.
    pub not_due: u64,
    /// The number of rows that were marked as published before they were due.
    pub cancelled: u64,
    /// The number of rows that a dry run could not convert to records, and the error of the first one.
    pub unsendable: u64,
    pub first_unsendable: Option<String>,
    /// The `id` (or message id) of the first and the last of `rows` in the last table.
    pub first_id: Option<String>,
    pub last_id: Option<String>,
    /// The earliest creation time among the rows, as Postgres prints it.
    pub oldest_created_at: Option<Bytes>,
    pub topics: BTreeMap<Arc<str>, u64>,
    pub(super) delivered: u64,
    pub(super) delivered_bytes: u64,
    /// This is set while a relay recovers.
    pub(super) latencies: Option<RowLatencies>,
}

impl RowCounts {
    /// The session prints times in ISO style and UTC, so their texts are ordered.
    pub(super) fn note_creation(&mut self, created_at: Option<&[u8]>) {
        if let Some(latencies) = &mut self.latencies {
            latencies.on_row(created_at);
        }
        if let Some(time) = created_at
            && self.oldest_created_at.as_deref().is_none_or(|oldest| time < oldest)
        {
            self.oldest_created_at = Some(Bytes::copy_from_slice(time));
        }
    }

    pub(super) fn topic(&mut self, topic: &Arc<str>) -> &mut u64 {
        let by_name = self.topics.contains_key(topic) || self.topics.len() < TOPICS_MAX;
        self.topics.entry(if by_name { topic.clone() } else { "(other topics)".into() }).or_default()
    }
}

impl PublishObserver for &mut RowCounts {
    fn sent(&mut self, ticket: Ticket, _: &Record) {
        if let Some(latencies) = &mut self.latencies {
            latencies.on_sent(ticket);
        }
    }

    fn delivered(&mut self, record: DeliveredRecord, _: &KafkaSink) {
        if let Some(latencies) = &mut self.latencies {
            latencies.on_delivered(record.ticket, record.topic);
        }
        self.delivered += 1;
        self.delivered_bytes += record.bytes as u64;
    }

    fn withdrawn(&mut self, topic: &Arc<str>) {
        self.rows = self.rows.saturating_sub(1);
        let count = self.topic(topic);
        *count = count.saturating_sub(1);
    }

    fn skipped(&mut self) {
        self.skipped += 1;
    }

    fn parked(&mut self, state: &ParkingCause) {
        match state {
            ParkingCause::Waiting => self.waiting += 1,
            ParkingCause::Deferred { .. } => self.deferred += 1,
            ParkingCause::Parked { .. } => self.set_aside += 1,
        }
    }

    fn dead_lettered(&mut self) {
        self.set_aside += 1;
    }
}
