//! Keeps a topic that rejects every record from filling the window under `on_route_error = "wait"`.
//!
//! The topic's rows are *deferred*: they are parked, and the relay retries them by itself. All later rows of the topic are
//! deferred too, until none is left, so each partition gets the same records in the same order as if they had waited in
//! the window. The polls for parked messages skip the topic until Kafka lists it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{PublishObserver, Publisher, RowSource, weight};
use crate::config::{OnPoison, OnRouteError};
use crate::kafka::{BlockedTopic, Ticket};
use crate::message::outbox::Mapping;
use crate::message::router::Record;
use crate::pgoutput::Row;
use crate::store::parked_queues::reference::KEPT_BYTES_MAX;
use crate::store::parked_queues::{StreamPosition, kept_bytes};

/// Records that could not be deferred are counted again after this time.
const RECOUNT_AFTER: Duration = Duration::from_secs(1);
/// A poll skips nothing at this interval, and so notices messages that were deleted by hand.
const SKIP_FOR_AT_MOST: Duration = Duration::from_secs(300);
const COPIED_BYTES_MAX: usize = 128 * 1024;

/// The topics for which parked messages are waiting.
#[derive(Default)]
pub(super) struct Deferral {
    /// The awaited topics, by the name under which their messages are parked. The two differ for the queue of a table.
    awaited: BTreeMap<Arc<str>, Arc<str>>,
    /// Those keys of `awaited` that the next poll skips.
    skipped: BTreeSet<Arc<str>>,
    skipped_since: Option<Instant>,
    /// The deferred topics all of whose messages the current poll can find.
    fully_polled: BTreeSet<Arc<str>>,
    /// Whether a deferred topic accepts records again, and its messages are being published.
    pub(super) is_draining: bool,
    recount_at: Option<Instant>,
}

impl Deferral {
    pub(super) fn skip(&mut self, parked_as: Arc<str>, topic: Arc<str>) {
        self.skipped_since.get_or_insert_with(Instant::now);
        self.skipped.insert(parked_as.clone());
        self.awaited.insert(parked_as, topic);
    }

    pub(super) fn skips(&self, topic: &str) -> bool {
        self.skipped.contains(topic)
    }

    pub(super) fn skips_any(&self) -> bool {
        !self.skipped.is_empty()
    }

    pub(super) fn skip_nothing(&mut self) {
        self.skipped.clear();
        self.skipped_since = None;
    }
}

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
        self.retries_by_itself && self.outbox.on_route_error == OnRouteError::Wait && self.policy() == OnPoison::Park
    }

    /// Keeps a row that may wait for hours. A small frame is copied, because it is a slice of the socket's buffer, all of
    /// which it would keep in memory. The copy takes up space in the window.
    pub(super) fn keep_for_deferral(&mut self, ticket: Ticket, row: &Row) {
        let mut kept = row.clone();
        if row.frame.len() <= COPIED_BYTES_MAX {
            kept.frame = Bytes::copy_from_slice(&row.frame);
            self.tracker.add_bytes(ticket, weight(row));
        }
        self.remember_source(ticket, &kept);
    }

    /// Returns whether parked messages are left that the relay will publish once their topic accepts them.
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferral.awaited.is_empty() || self.parking.queues.deferred_topics().next().is_some()
    }

    /// Returns whether the publisher has stopped only until such messages have made space.
    pub(crate) fn waits_for_deferred(&self) -> bool {
        self.parking.full && self.has_deferred()
    }

    /// Returns the topic for which parked messages have waited longest.
    pub(crate) fn awaited_topic(&self) -> Option<BlockedTopic> {
        let blocked = self.deferral.awaited.values().filter_map(|topic| self.sink.blocked_topic(topic));
        blocked.min_by_key(|topic| topic.since)
    }

    /// Takes the records of these topics out of the window, before they hold up other topics.
    pub(super) fn make_way_for_other_topics(&mut self, refused: &[BlockedTopic], now: Instant) {
        let topics: BTreeSet<&str> = refused.iter().map(|blocked| blocked.topic.as_str()).collect();
        self.postpone_retries(&topics);
        let is_due = self.deferral.recount_at.is_none_or(|at| now >= at);
        if self.may_defer() && is_due && self.is_window_half_full() {
            self.defer_unsent(&topics, now);
        }
        self.update_draining();
    }

    /// The other half takes the rows that arrive while the deferred ones are written.
    fn is_window_half_full(&self) -> bool {
        let (_, undelivered_bytes) = self.tracker.in_flight();
        self.tracker.window_messages() * 2 >= self.outbox.window.messages
            || self.tracker.window_bytes() * 2 >= self.outbox.window.bytes
            || undelivered_bytes * 4 >= self.outbox.window.bytes
    }

    /// Defers either all unsent records of a topic, or none.
    fn defer_unsent(&mut self, topics: &BTreeSet<&str>, now: Instant) {
        let mut by_topic: BTreeMap<Arc<str>, UnsentRecords> = BTreeMap::new();
        for (ticket, record) in self.unsent().filter(|(_, record)| topics.contains(&*record.topic)) {
            let unsent = by_topic.entry(record.topic.clone()).or_default();
            unsent.tickets.push(ticket);
            unsent.bytes += kept_bytes(record.value.as_ref());
            unsent.has_large_value |= has_large_value(record);
        }
        for (topic, UnsentRecords { tickets, bytes, has_large_value }) in by_topic {
            if has_large_value || !self.parking.has_room(self.outbox.parked, tickets.len(), bytes) {
                self.deferral.recount_at = Some(now + RECOUNT_AFTER);
                continue;
            }
            tracing::warn!(
                topic = &*topic,
                "the events for the topic {topic:?} now wait in walpost.parked_messages, so that other topics can \
                 continue; walpost publishes them automatically when the topic accepts records"
            );
            for ticket in tickets {
                let Some(record) = self.take_back(ticket) else { continue };
                self.observer.withdrawn(&record.topic);
                self.defer(ticket, record);
            }
            self.deferral.skip(topic.clone(), topic);
        }
    }

    pub(super) fn follows_deferred(&self, record: &Record, position: StreamPosition) -> bool {
        matches!(self.source, RowSource::Stream { .. }) && self.parking.queues.defers(&record.topic, position)
    }

    /// Defers a new row behind the earlier ones of its topic.
    pub(super) fn defer_behind(&mut self, row: &Row, mapping: &Mapping, position: StreamPosition, record: Record) {
        if has_large_value(&record) {
            return self.stop_full(&record.describe());
        }
        let Some(ticket) = self.reserve(row, position, kept_bytes(record.value.as_ref())) else {
            return self.stop_full(&record.describe());
        };
        self.remember_row(ticket, row, mapping);
        self.remember_source(ticket, row);
        self.defer(ticket, record);
    }

    fn defer(&mut self, ticket: Ticket, record: Record) {
        self.deferral.fully_polled.remove(&record.topic);
        self.park_deferred(ticket, record);
    }

    /// Begins a poll for parked messages, and returns the topics that it must skip.
    pub(super) fn topics_to_skip(&mut self, now: Instant) -> Vec<String> {
        let deferral = &mut self.deferral;
        if deferral.skipped_since.is_some_and(|since| now >= since + SKIP_FOR_AT_MOST) {
            deferral.skip_nothing();
        }
        for (parked_as, topic) in &deferral.awaited {
            if self.sink.look_up_topic(topic, now) {
                deferral.skipped.remove(parked_as);
            }
        }
        deferral.fully_polled.clear();
        for topic in self.parking.queues.deferred_topics() {
            if !deferral.skips(topic) && !self.parking.has_uncommitted(topic) {
                deferral.fully_polled.insert(topic.clone());
            }
        }
        deferral.skipped.iter().map(ToString::to_string).collect()
    }

    /// Lets new rows go straight to Kafka again, because a poll has found none of their topic's messages.
    pub(super) fn on_empty_poll(&mut self) {
        let deferral = &mut self.deferral;
        for topic in std::mem::take(&mut deferral.fully_polled) {
            self.parking.queues.end_deferral(&topic);
            tracing::info!(topic = &*topic, "no more events are waiting for the topic {topic:?}");
        }
        deferral.awaited.retain(|parked_as, _| deferral.skipped.contains(parked_as));
        self.update_draining();
    }

    pub(super) fn update_draining(&mut self) {
        let accepts = |topic: &Arc<str>| !self.deferral.skips(topic) && self.sink.blocked_topic(topic).is_none();
        self.deferral.is_draining = self.parking.queues.deferred_topics().any(accepts);
    }
}

/// Such a value would be parked as a reference to its row, which the application may delete. It waits in the WAL instead.
fn has_large_value(record: &Record) -> bool {
    record.value.as_ref().map_or(0, Bytes::len) > KEPT_BYTES_MAX
}
