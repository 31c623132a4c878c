//! The common path to Kafka for streamed, parked, recovered, replayed and backfilled rows. A row becomes a record in
//! the window, waits behind a parked message, or is handled by `on_poison` or `on_route_error`.
//!
//! Nothing here waits: the caller's loop reads the rows, writes what is parked, and calls [`Publisher::run_iteration`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::config::{OnRouteError, Outbox};
use crate::diagnosis::Diagnosis;
use crate::kafka::sink::SinkBusy;
use crate::kafka::{Delivery, KafkaSink, Ticket, TopicIndex};
use crate::message::outbox::Mapping;
use crate::message::router::{PublishOrSkip, Record, Router, TableReadingCommand};
use crate::pgoutput::Row;
use crate::relay::ack::{AckTracker, DeliveredRows, ROW_OVERHEAD};
use crate::relay::continuity::{TopicGate, TopicGateDecision};
use crate::relay::parking::ParkingBuffer;
use crate::relay::receipts::{ReceiptIssuer, ReceiptPolicy};
use crate::store::parked_queues::reference::{KEPT_BYTES_MAX, LargeRowReference};
use crate::store::parked_queues::{ParkingCause, StreamPosition};
use crate::store::receipts::ReceiptOutcome;
use crate::units::Lsn;

mod access;
mod deferral;
mod driving;
mod failures;
mod park;
mod retries;
#[cfg(test)]
mod tests;

use deferral::Deferral;
pub(super) use failures::PoisonRow;
use retries::ParkedRetries;

/// The interval between iterations while the sink has timers of its own.
const SINK_ITERATION_EVERY: Duration = Duration::from_millis(20);
/// The interval at which a record is offered again while it waits for the check of its topic.
const TOPIC_CHECK_POLL_EVERY: Duration = Duration::from_millis(2);

/// The source of the rows that a publisher sends.
#[derive(Clone, Copy)]
pub(super) enum RowSource {
    Stream {
        epoch: u64,
    },
    /// The rows are read from the table, which has no commit order. Their records carry an origin instead of a token.
    Table(TableReadingCommand),
}

/// Counts the outcomes of rows, in the metrics for the stream and in the command's report for a table.
pub(super) trait PublishObserver {
    fn sent(&mut self, _: Ticket, _: &Record) {}
    fn delivered(&mut self, record: DeliveredRecord, sink: &KafkaSink);
    /// A record that was sent will not reach this topic after all.
    fn withdrawn(&mut self, _topic: &Arc<str>) {}
    fn failed(&mut self, _reason: &'static str) {}
    fn skipped(&mut self);
    fn parked(&mut self, _: &ParkingCause) {}
    fn dead_lettered(&mut self) {}
}

/// A record that Kafka has acknowledged.
pub(super) struct DeliveredRecord {
    pub ticket: Ticket,
    pub topic: TopicIndex,
    pub bytes: usize,
    pub publish_latency: Duration,
    /// The time since the broker acknowledged the record.
    pub age: Duration,
    /// None for a message that was parked.
    pub commit_time: Option<SystemTime>,
}

/// Sends routed rows to Kafka, tracks them until they are settled, and applies the policies for rows that cannot be
/// sent.
pub(super) struct Publisher<'a, O> {
    outbox: &'a Outbox,
    router: &'a mut Router,
    sink: &'a mut KafkaSink,
    source: RowSource,
    observer: O,
    tracker: AckTracker,
    /// A record that the sink has not accepted yet. No other record is sent before it.
    pending: Option<(Ticket, Record)>,
    parking: ParkingBuffer,
    retries: ParkedRetries,
    receipts: ReceiptIssuer,
    /// Checks the topics of a new relay before their first records.
    topic_gate: Option<TopicGate>,
    /// Whether the gate's last decision was that the record must wait.
    awaits_topic_check: bool,
    /// Whether a recovery parks the records of a topic for which `on_route_error` would wait, for the relay to retry.
    defers_topics: bool,
    /// Whether the caller is a session, which keeps retrying parked messages.
    retries_by_itself: bool,
    deferral: Deferral,
    /// The rows in flight that are too large to be parked as a copy.
    large_rows: BTreeMap<Ticket, LargeRowReference>,
    /// The other rows in flight, if their records may be parked because of a wrong topic.
    source_rows: BTreeMap<Ticket, Row>,
    /// The reason why no more rows are accepted in this session.
    stopped: Option<Diagnosis>,
    last_delivery: Instant,
    /// Whether a row was settled since the last call of [`Publisher::take_rows_settled`].
    rows_settled: bool,
    /// An empty buffer that is kept for its capacity.
    deliveries: Vec<Delivery>,
}

impl<'a, O: PublishObserver> Publisher<'a, O> {
    pub(crate) fn new(
        outbox: &'a Outbox,
        router: &'a mut Router,
        sink: &'a mut KafkaSink,
        source: RowSource,
        observer: O,
        parking: ParkingBuffer,
        confirmed: Lsn,
    ) -> Self {
        Publisher {
            outbox,
            router,
            sink,
            source,
            observer,
            tracker: AckTracker::new(confirmed),
            pending: None,
            parking,
            retries: ParkedRetries::default(),
            receipts: ReceiptIssuer::default(),
            topic_gate: None,
            awaits_topic_check: false,
            defers_topics: false,
            retries_by_itself: false,
            deferral: Deferral::default(),
            large_rows: BTreeMap::new(),
            source_rows: BTreeMap::new(),
            stopped: None,
            last_delivery: Instant::now(),
            rows_settled: false,
            deliveries: Vec::new(),
        }
    }

    pub(crate) fn with_receipts(self, mut receipts: ReceiptIssuer) -> Self {
        // The rows of a held table must not get the receipts of the outbox: see `store::held_tables`.
        receipts.has_one_table &= !self.parking.queues.has_tables();
        Publisher { receipts, ..self }
    }

    pub(crate) fn update_receipts(&mut self, outbox: &Outbox, policies: Vec<Arc<ReceiptPolicy>>) {
        self.receipts.update(outbox, policies);
    }

    /// Notes that a column of a streamed row does not hold the id of the row's transaction.
    pub(crate) fn note_other_id(&self, relation: u32, column: &str) {
        self.receipts.note_other_id(relation, column);
    }

    pub(crate) fn with_topic_gate(self, topic_gate: Option<TopicGate>) -> Self {
        Publisher { topic_gate, ..self }
    }

    pub(crate) fn deferring_topics(self, defers_topics: bool) -> Self {
        Publisher { defers_topics, ..self }
    }

    pub(crate) fn retrying_by_itself(self) -> Self {
        Publisher { retries_by_itself: true, ..self }
    }

    /// Begins a transaction, to which all rows belong until [`Publisher::commit`].
    pub(crate) fn begin(&mut self, commit_lsn: Lsn, commit_time: SystemTime) {
        self.tracker.begin(commit_lsn, commit_time);
    }

    pub(crate) fn commit(&mut self, end_lsn: Lsn) {
        self.tracker.commit(end_lsn);
    }

    /// Notes that the server has sent every transaction that committed before `wal_end`.
    pub(crate) fn keepalive(&mut self, wal_end: Lsn) {
        self.tracker.keepalive(wal_end);
    }

    /// Returns the highest position that may be confirmed, given that the stream has reached `received`.
    pub(crate) fn confirmable(&mut self, received: Lsn) -> Lsn {
        self.parking.confirmable(self.tracker.watermark(), received)
    }

    /// Returns whether a row was settled since the last call.
    pub(crate) fn take_rows_settled(&mut self) -> bool {
        std::mem::take(&mut self.rows_settled)
    }

    /// Returns the number of receipts that were dropped since the last call.
    pub(crate) fn take_dropped_receipts(&mut self) -> u64 {
        self.receipts.take_dropped()
    }

    /// Restarts the time since the last delivery, because no record is waiting for Kafka.
    pub(crate) fn reset_stall_timer(&mut self, now: Instant) {
        self.last_delivery = now;
    }

    /// Excludes a period in which the process did not run from the time since the last delivery.
    pub(crate) fn discount_pause(&mut self, pause: Duration, now: Instant) {
        self.last_delivery = now.min(self.last_delivery + pause);
    }

    /// Releases the producer at the end of a session, and returns the rows that the next session need not publish.
    /// `on_late_delivery` receives the topic and size of each record that is acknowledged in the meantime.
    pub(crate) async fn release(
        mut self,
        mut on_late_delivery: impl FnMut(&mut O, &KafkaSink, TopicIndex, usize),
    ) -> DeliveredRows {
        let mut deliveries = Vec::new();
        self.sink.release(&mut deliveries).await;
        for delivery in deliveries {
            if let Delivery::Delivered { ticket, topic, bytes, .. } = delivery {
                self.on_stored(ticket);
                on_late_delivery(&mut self.observer, self.sink, topic, bytes);
            }
        }
        self.tracker.into_remembered()
    }

    pub(crate) fn into_parking(self) -> ParkingBuffer {
        self.parking
    }

    pub(crate) fn window_has_room(&self) -> bool {
        let (tracker, limits) = (&self.tracker, &self.outbox.window);
        let has_message_room = tracker.window_messages() < limits.messages || injected_bug!(ReadsWithoutBound);
        // Only undelivered rows hold memory, and they hold it twice: in a request, or when a failed producer returns them.
        let (_, undelivered_bytes) = tracker.in_flight();
        let has_byte_room = tracker.window_bytes() < limits.bytes && undelivered_bytes * 2 < limits.bytes;
        has_message_room && has_byte_room
    }

    pub(crate) fn has_pending_record(&self) -> bool {
        self.pending.is_some()
    }

    pub(crate) fn can_send(&self) -> bool {
        self.pending.is_none() && self.window_has_room()
    }

    /// Returns when [`Publisher::run_iteration`] is due even if the sink reports nothing.
    pub(crate) fn next_iteration(&self, now: Instant) -> Option<Instant> {
        if self.pending.is_some() && self.awaits_topic_check {
            return Some(now + TOPIC_CHECK_POLL_EVERY);
        }
        if self.sink.needs_iterations() || self.pending.is_some() {
            return Some(now + SINK_ITERATION_EVERY);
        }
        None
    }

    /// Accepts a row and its routing result. This may be called only while [`Publisher::can_send`] is true.
    pub(crate) fn publish(
        &mut self,
        row: &Row,
        mapping: &Mapping,
        position: StreamPosition,
        routed: Result<PublishOrSkip, Box<PoisonRow>>,
        now: Instant,
    ) {
        match routed {
            Ok(PublishOrSkip::Publish(record)) if self.follows_deferred(&record, position) => {
                self.defer_behind(row, mapping, position, record)
            }
            Ok(PublishOrSkip::Publish(record)) if self.is_held(&record, position) => {
                self.park_behind(row, mapping, position, record)
            }
            Ok(PublishOrSkip::Publish(record)) => {
                let ticket = self.ticket(row, position);
                self.remember_row(ticket, row, mapping);
                self.observer.sent(ticket, &record);
                self.send(ticket, record, now);
                // A topic that Kafka is known to accept is not mistyped, so most rows need not be kept.
                if self.may_defer() && !self.sink.has_working_topic(ticket) {
                    self.keep_for_deferral(ticket, row);
                }
            }
            Ok(PublishOrSkip::Skip(reason)) => {
                tracing::debug!(
                    reason = reason.as_str(),
                    token = self.token_text(position),
                    "a row was skipped because of the settings"
                );
                self.receipts.issue_without_ticket(row, ReceiptOutcome::Discarded);
                self.observer.skipped();
            }
            Err(poison) => self.on_poison(row, mapping, position, &poison, now),
        }
    }

    fn is_held(&self, record: &Record, position: StreamPosition) -> bool {
        let position = match self.source {
            RowSource::Stream { .. } => position,
            RowSource::Table(_) => StreamPosition::LAST,
        };
        self.parking.queues.holds(&record.topic, record.key.as_ref(), position)
    }

    fn token_text(&self, position: StreamPosition) -> Option<String> {
        let RowSource::Stream { epoch } = self.source else { return None };
        Some(position.token(epoch).to_string())
    }

    fn ticket(&mut self, row: &Row, position: StreamPosition) -> Ticket {
        debug_assert!(self.tracker.window_messages() < self.outbox.window.messages, "the window is bounded");
        debug_assert!(self.tracker.window_bytes() < self.outbox.window.bytes, "the window is bounded");
        let ticket = self.tracker.row(position.ordinal, weight(row));
        self.receipts.hold(ticket, row);
        ticket
    }

    /// Keeps what is needed in addition to the record if the row has to be parked.
    fn remember_row(&mut self, ticket: Ticket, row: &Row, mapping: &Mapping) {
        if let Some(large) = LargeRowReference::of(row, mapping, self.receipts.key_positions(row), self.outbox) {
            self.large_rows.insert(ticket, large);
        } else if self.keeps_all_sources() {
            self.remember_source(ticket, row);
        }
    }

    fn keeps_all_sources(&self) -> bool {
        self.outbox.on_route_error == OnRouteError::Park || self.defers_topics
    }

    /// Keeps the row, so that its parked record can follow a corrected `route.topic`.
    fn remember_source(&mut self, ticket: Ticket, row: &Row) {
        if row.frame.len() <= KEPT_BYTES_MAX {
            self.source_rows.insert(ticket, row.clone());
        }
    }

    fn forget_row(&mut self, ticket: Ticket) {
        self.large_rows.remove(&ticket);
        self.source_rows.remove(&ticket);
    }

    /// Settles a ticket whose record Kafka has stored, and returns the commit time of its transaction.
    fn on_stored(&mut self, ticket: Ticket) -> Option<SystemTime> {
        self.receipts.issue(ticket, || ReceiptOutcome::Published);
        self.forget_row(ticket);
        self.tracker.delivered(ticket)
    }

    fn send(&mut self, ticket: Ticket, record: Record, now: Instant) {
        let committed = match self.source {
            RowSource::Stream { .. } => self.tracker.commit_time(ticket),
            RowSource::Table(_) => None,
        };
        if self.topic_gate.is_some() && !self.passes_gate(ticket, &record, now) {
            self.pending = Some((ticket, record));
        } else if let Err(SinkBusy(record)) = self.sink.send(ticket, record, committed, now) {
            self.pending = Some((ticket, record));
        }
    }

    fn passes_gate(&mut self, ticket: Ticket, record: &Record, now: Instant) -> bool {
        let decision = self.topic_gate.as_ref().map_or(TopicGateDecision::Open, |gate| gate.admit(record, now));
        self.awaits_topic_check = matches!(decision, TopicGateDecision::Wait);
        match decision {
            TopicGateDecision::Admitted => {}
            TopicGateDecision::Open => self.topic_gate = None,
            TopicGateDecision::Wait => return false,
            TopicGateDecision::Refused(why) => {
                self.sink.freeze(ticket);
                self.stop(Diagnosis { remedy: format!("{}; then {}", why.remedy, self.restart()), ..why });
                return false;
            }
        }
        true
    }

    /// Handles the sink's delivery reports.
    pub(crate) fn run_iteration(&mut self, now: Instant) {
        let mut deliveries = std::mem::take(&mut self.deliveries);

        self.sink.run_iteration(now, &mut deliveries);
        for delivery in deliveries.drain(..) {
            match delivery {
                Delivery::Delivered { ticket, topic, bytes, publish_latency, at } => {
                    let was_parked = self.retries.on_delivered(ticket);
                    let committed = self.on_stored(ticket);
                    let commit_time = if was_parked { None } else { committed };
                    let record = DeliveredRecord { ticket, topic, bytes, publish_latency, age: now - at, commit_time };
                    self.observer.delivered(record, self.sink);
                }
                Delivery::AlreadyDelivered { ticket } => {
                    self.retries.on_delivered(ticket);
                    self.on_stored(ticket);
                    self.observer.skipped();
                }
                Delivery::Poison { ticket, reason, sentence, record } => {
                    self.on_refused(ticket, reason, &sentence, *record);
                    continue;
                }
            }
            self.last_delivery = now;
            self.rows_settled = true;
        }
        self.deliveries = deliveries;
        self.apply_on_route_error(now);
        if let Some((ticket, record)) = self.pending.take() {
            self.send(ticket, record, now);
        }
    }

    /// The records that can still be taken back because the producer does not have them, in ticket order.
    fn unsent(&self) -> impl Iterator<Item = (Ticket, &Record)> {
        self.sink.all_held().chain(self.pending.as_ref().map(|(ticket, record)| (*ticket, record)))
    }

    /// Takes back an unsent record. Its ticket stays in flight until the caller settles it.
    fn take_back(&mut self, ticket: Ticket) -> Option<Record> {
        let Some((_, record)) = self.pending.take_if(|(pending, _)| *pending == ticket) else {
            return self.sink.take(ticket);
        };
        self.sink.pass(ticket);
        Some(record)
    }

    /// Settles a ticket without publishing its record.
    fn abandon(&mut self, ticket: Ticket) {
        self.take_back(ticket);
        self.receipts.withdraw(ticket);
        self.forget_row(ticket);
        self.tracker.delivered(ticket);
    }

    /// Returns whether every row that was read is in Kafka or parked.
    pub(crate) fn is_idle(&self) -> bool {
        self.tracker.is_idle() && self.parking.uncommitted() == 0 && !self.retries.is_busy()
    }

    /// Returns whether the publisher has stopped, and has delivered everything that it still can.
    pub(crate) fn has_stopped_fully(&self) -> bool {
        if self.stopped.is_none() {
            return false;
        }
        let (undelivered, _) = self.tracker.in_flight();
        undelivered == 0 || self.sink.only_frozen_left()
    }
}

/// Returns the number of bytes that a row occupies in the window.
fn weight(row: &Row) -> usize {
    row.frame.len() + ROW_OVERHEAD
}
