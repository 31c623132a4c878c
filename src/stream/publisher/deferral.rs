//! Keeps a topic that rejects every record from filling the window, retaining WAL and delaying a graceful stop under
//! `on_route_error = "wait"`.
//!
//! The topic's rows are *deferred*: they are parked, and [`crate::stream::publisher::parked_retries`] publishes them without a request. All
//! later rows of the topic are deferred too, until none is left, so each partition gets the same records in the same
//! order as if they had waited in the window.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{PublishObserver, Publisher, PublisherMode};
use crate::config::{OnPoison, OnRouteError};
use crate::kafka::{BlockedTopic, Ticket};
use crate::message::outbox::Mapping;
use crate::message::router::Record;
use crate::parking::queues::kept_bytes;
use crate::parking::queues::reference::KEPT_BYTES_MAX;
use crate::pgoutput::Row;
use crate::stream::publisher::TOPIC_PATIENCE;
use crate::units::StreamPosition;

/// A topic that is being created accepts records sooner, so its rows need not pass through the table.
const DEFER_AFTER: Duration = Duration::from_secs(5);
/// Records that could not be deferred are counted again after this time.
const RECOUNT_AFTER: Duration = Duration::from_secs(1);

/// The unsent records of one topic.
#[derive(Default)]
struct UnsentRecords {
    tickets: Vec<Ticket>,
    bytes: u64,
    has_large_value: bool,
}

impl<O: PublishObserver> Publisher<'_, O> {
    /// Returns whether streamed rows may be deferred. A deferred record that Kafka rejects later stays parked, which
    /// would contradict any other `on_poison`.
    pub(super) fn may_defer(&self) -> bool {
        let is_session = matches!(self.mode, PublisherMode::Session { .. });
        is_session && self.outbox.on_route_error == OnRouteError::Wait && self.policy() == OnPoison::Park
    }

    /// Takes the records of these topics out of the window, before they hold up the slot or other topics.
    pub(super) fn make_way_for_other_topics(&mut self, refused: &[BlockedTopic], now: Instant) {
        // The other half takes the rows that arrive while the deferred ones are written.
        let patience = if self.window.is_half_full() { Duration::ZERO } else { DEFER_AFTER };
        self.defer_after(patience, refused, now);
    }

    /// Does the same at the first rejection, because the session is ending, and its successor must wait for that.
    pub(crate) fn make_way_for_next_session(&mut self, now: Instant) {
        if self.stopped.is_some() || self.outbox.on_route_error != OnRouteError::Wait {
            return;
        }
        let refused = self.window.sink.refusing_topics(Duration::ZERO);
        if !refused.is_empty() {
            self.defer_after(Duration::ZERO, &refused, now);
        }
    }

    /// Returns whether all rows in flight wait for topics that reject them, so that a graceful stop would wait in vain.
    pub(crate) fn only_refused_are_left(&self) -> bool {
        let refused = self.window.sink.refusing_topics(TOPIC_PATIENCE);
        if refused.is_empty() {
            return false;
        }
        let topics = names(&refused);
        let waiting = self.window.unsent().filter(|(_, record)| topics.contains(&*record.topic)).count();
        let (undelivered, _) = self.window.tracker.in_flight();
        waiting == undelivered && undelivered > 0
    }

    /// Withdraws the retries for these topics, and defers the rows of those that have been rejected for `patience`.
    fn defer_after(&mut self, patience: Duration, refused: &[BlockedTopic], now: Instant) {
        self.retries.postpone(&mut self.window, &names(refused));
        let is_overdue = |topic: &&BlockedTopic| topic.refused_since.is_some_and(|since| now >= since + patience);
        let overdue: BTreeSet<&str> = refused.iter().filter(is_overdue).map(|blocked| blocked.topic.as_str()).collect();
        let may_count = self.parking.recount_at.is_none_or(|at| now >= at);
        if self.may_defer() && may_count && !overdue.is_empty() {
            self.defer_unsent(&overdue, now);
        }
        self.retries.review_deferred_topics(&self.parking.queues, self.window.sink);
    }

    /// Defers either all unsent records of a topic, or none.
    fn defer_unsent(&mut self, topics: &BTreeSet<&str>, now: Instant) {
        let mut by_topic: BTreeMap<Arc<str>, UnsentRecords> = BTreeMap::new();
        for (ticket, record) in self.window.unsent().filter(|(_, record)| topics.contains(&*record.topic)) {
            let unsent = by_topic.entry(record.topic.clone()).or_default();
            unsent.tickets.push(ticket);
            unsent.bytes += kept_bytes(record.value.as_ref());
            unsent.has_large_value |= has_large_value(record);
        }
        for (topic, UnsentRecords { mut tickets, bytes, has_large_value }) in by_topic {
            if has_large_value || !self.parking.has_room(self.outbox.parked, tickets.len(), bytes) {
                self.parking.recount_at = Some(now + RECOUNT_AFTER);
                continue;
            }
            tracing::warn!(
                topic = &*topic,
                "the events for the topic {topic:?} now wait in walpost.parked_messages, so that other topics can \
                 continue; walpost publishes them automatically when the topic accepts records"
            );
            if injected_bug!(DefersOnlyTheOldest) {
                tickets.truncate(1);
            }
            for ticket in tickets {
                let Some(record) = self.window.take_back(ticket) else { continue };
                self.observer.withdrawn(&record.topic);
                self.park_deferred(ticket, record);
            }
            self.retries.await_topic(topic);
            // The time for which the rows have waited for their topic is no stall.
            self.reset_stall_timer(now);
        }
    }

    pub(in crate::stream) fn follows_deferred(&self, record: &Record, position: StreamPosition) -> bool {
        let is_deferred = self.mode.is_streamed() && self.parking.queues.defers(&record.topic, position);
        is_deferred && !injected_bug!(DefersOnlyTheSameKey)
    }

    /// Defers a new row behind the earlier ones of its topic.
    pub(super) fn defer_behind(&mut self, row: &Row, mapping: &Mapping, position: StreamPosition, record: Record) {
        if has_large_value(&record) {
            return self.stop_full(&self.describe(&record));
        }
        let Some(ticket) = self.reserve(row, position, kept_bytes(record.value.as_ref())) else {
            return self.stop_full(&self.describe(&record));
        };
        self.remember_row(ticket, row, mapping);
        self.window.kept.keep_source(ticket, row);
        self.park_deferred(ticket, record);
    }
}

fn names(topics: &[BlockedTopic]) -> BTreeSet<&str> {
    topics.iter().map(|blocked| blocked.topic.as_str()).collect()
}

/// Such a value would be parked as a reference to its row, which the application may delete. It waits in the WAL instead.
fn has_large_value(record: &Record) -> bool {
    record.value.as_ref().map_or(0, Bytes::len) > KEPT_BYTES_MAX
}
