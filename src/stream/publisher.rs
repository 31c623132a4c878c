//! The common path to Kafka for streamed, parked, recovered, replayed and backfilled rows. It carries out the [`Fate`] of
//! each row, and knows which rows are settled.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::config::{OnRouteError, Outbox};
use crate::database::state::receipts::ReceiptOutcome;
use crate::diagnosis::Diagnosis;
use crate::kafka::{Delivery, KafkaSink, Ticket, TopicIndex};
use crate::message::outbox::Mapping;
use crate::message::router::{Record, Router};
use crate::parking::buffer::ParkingBuffer;
use crate::parking::queues::reference::LargeRowReference;
use crate::parking::requests::ParkingRequest;
use crate::pgoutput::{IgnoredChange, Row};
use crate::stream::ack::DeliveredRows;
use crate::stream::fate::{Fate, SkipCause};
use crate::stream::publisher::parked_retries::ParkedRetries;
use crate::stream::window::Window;
use crate::stream::window::gate::RecordGate;
use crate::stream::window::receipts::ReceiptIssuer;
use crate::units::{Lsn, StreamPosition};

mod access;
mod deferral;
mod failures;
mod mode;
mod observer;
mod park;
mod retries;
mod dead_letter;
pub(crate) mod parked_retries;
mod waiting;
#[cfg(test)]
mod tests;

pub(crate) use failures::PoisonRow;
pub(crate) use mode::{PublisherMode, RowSource};
pub(crate) use observer::{DeliveredRecord, PublishObserver};
pub(crate) use waiting::cannot_wait;

/// The time after which a wait for a topic is reported. A shorter wait is normal while the topic is being created.
pub(crate) const TOPIC_PATIENCE: Duration = Duration::from_secs(2);

/// Moves rows between three components: the [`Window`] has those on their way to Kafka, the [`ParkingBuffer`] has those
/// on their way into a table of walpost, and [`ParkedRetries`] takes parked messages out of their table again.
///
/// A publisher never waits. Its caller runs a loop with these steps:
///
/// 1. It calls [`Publisher::handle_deliveries`], and [`Publisher::retry_parked`] if it retries parked messages.
/// 2. While [`Publisher::can_send`] is true and the publisher has not [stopped](Publisher::stopped), it passes rows to
///    [`Publisher::accept`], between [`Publisher::begin`] and [`Publisher::commit`].
/// 3. It takes whatever the publisher needs from the database out of [`Publisher::poll_request`], and passes each
///    result to [`Publisher::on_answer`].
/// 4. It may confirm [`Publisher::confirmable`].
/// 5. It waits until the sink wakes it, a row or an answer arrives, or [`Publisher::next_iteration`] is due.
pub(crate) struct Publisher<'a, O> {
    outbox: &'a Outbox,
    router: &'a mut Router,
    mode: PublisherMode,
    observer: O,
    window: Window<'a>,
    parking: ParkingBuffer,
    retries: ParkedRetries,
    /// What the round of retries needs next, until [`Publisher::poll_request`] has returned it.
    retry_request: Option<ParkingRequest>,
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
        mode: PublisherMode,
        observer: O,
        parking: ParkingBuffer,
        confirmed: Lsn,
    ) -> Self {
        Publisher {
            outbox,
            router,
            mode,
            observer,
            window: Window::new(outbox.window, sink, confirmed),
            parking,
            retries: ParkedRetries::new(outbox.parked),
            retry_request: None,
            stopped: None,
            last_delivery: Instant::now(),
            rows_settled: false,
            deliveries: Vec::new(),
        }
    }

    pub(crate) fn with_receipts(mut self, mut receipts: ReceiptIssuer) -> Self {
        // The rows of a stranger must not get the receipts of the outbox: see `parking::stranger_tables`.
        receipts.has_one_table &= !self.parking.queues.has_tables();
        self.window.receipts = receipts;
        self
    }

    pub(crate) fn with_topic_gate(mut self, topic_gate: Option<Arc<dyn RecordGate>>) -> Self {
        self.window.topic_gate = topic_gate;
        self
    }

    /// Begins a transaction, to which all rows belong until [`Publisher::commit`].
    pub(crate) fn begin(&mut self, commit_lsn: Lsn, commit_time: SystemTime) {
        self.window.tracker.begin(commit_lsn, commit_time);
    }

    pub(crate) fn commit(&mut self, end_lsn: Lsn) {
        self.window.tracker.commit(end_lsn);
    }

    /// Notes that the server has sent every transaction that committed before `wal_end`.
    pub(crate) fn keepalive(&mut self, wal_end: Lsn) {
        self.window.tracker.keepalive(wal_end);
    }

    /// Returns the highest position that may be confirmed, given that the stream has reached `received`. That is the
    /// watermark, except that a parked or waiting row holds the position until the stream has passed the transaction
    /// that stored it. A promoted standby then has either the row or its stored copy.
    pub(crate) fn confirmable(&mut self, received: Lsn) -> Lsn {
        // The checkpoints after the parked rows may have been written while the stream had yet to pass their commit.
        self.rows_settled |= self.parking.pass(received);
        self.parking.confirmable(self.window.tracker.watermark())
    }

    /// Returns whether a row was settled since the last call.
    pub(crate) fn take_rows_settled(&mut self) -> bool {
        std::mem::take(&mut self.rows_settled)
    }

    /// Releases the producer at the end of a session, and returns the rows that the next session need not publish.
    /// `on_late_delivery` receives the topic and size of each record that is acknowledged in the meantime.
    pub(crate) async fn release(
        mut self,
        mut on_late_delivery: impl FnMut(&mut O, &KafkaSink, TopicIndex, usize),
    ) -> DeliveredRows {
        let mut deliveries = Vec::new();
        self.window.sink.release(&mut deliveries).await;
        for delivery in deliveries {
            if let Delivery::Delivered { ticket, topic, bytes, .. } = delivery {
                self.window.on_stored(ticket);
                on_late_delivery(&mut self.observer, self.window.sink, topic, bytes);
            }
        }
        self.window.tracker.into_remembered()
    }

    /// Carries out the fate of a row. This may be called only while [`Publisher::can_send`] is true.
    pub(crate) fn accept(&mut self, row: &Row, position: StreamPosition, fate: Fate, now: Instant) {
        match fate {
            Fate::Send(record, mapping) => self.send_row(row, mapping, position, record, now),
            Fate::Wait(key, due) => self.list(key, due, position),
            Fate::Park(cause) => self.park_new_row(row, position, cause),
            Fate::Poison(poison, mapping) => self.on_poison(row, mapping, position, &poison, now),
            Fate::Skip(cause) => self.skip(row, position, cause),
            Fate::Stop(cause) => self.stop(cause),
        }
    }

    fn send_row(&mut self, row: &Row, mapping: &Mapping, position: StreamPosition, record: Record, now: Instant) {
        let ticket = self.window.admit(row, position);
        self.remember_row(ticket, row, mapping);
        self.observer.sent(ticket, &record);
        self.send(ticket, record, now);
        // A topic that Kafka is known to accept is not mistyped, so most rows need not be kept.
        if self.may_defer() && !self.window.sink.has_working_topic(ticket) {
            self.window.keep_copy(ticket, row);
        }
    }

    /// A skipped row gets no ticket, so the watermark does not wait for it.
    fn skip(&mut self, row: &Row, position: StreamPosition, cause: SkipCause) {
        match cause {
            SkipCause::Delivered => {
                self.observer.skipped();
                // The row is not checkpointed yet, and the checkpoint must not wait for a later row.
                self.rows_settled = true;
            }
            SkipCause::Foreign => self.observer.ignored("foreign_row"),
            SkipCause::Moved => self.observer.ignored(IgnoredChange::Update.as_str()),
            // These rows have a counter of their own.
            SkipCause::Marked => {}
            SkipCause::Settings(reason) => {
                tracing::debug!(
                    reason = reason.as_str(),
                    token = self.mode.token_text(position),
                    "a row was skipped because of the settings"
                );
                self.window.receipts.issue_without_ticket(row, ReceiptOutcome::Discarded);
                self.observer.skipped();
            }
        }
    }

    /// Returns the next statement that the publisher needs. Its result must be passed to [`Publisher::on_answer`], which
    /// settles the rows that the statement has committed.
    pub(crate) fn poll_request(&mut self) -> Option<ParkingRequest> {
        if let Some(request) = self.retry_request.take() {
            return Some(request);
        }
        if let Some(batch) = self.next_parked_batch() {
            return Some(ParkingRequest::Park(batch));
        }
        self.parking.next_waiting_rows().map(ParkingRequest::List)
    }

    /// Keeps what is needed in addition to the record if the row has to be parked.
    fn remember_row(&mut self, ticket: Ticket, row: &Row, mapping: &Mapping) {
        let key_positions = self.window.receipts.key_positions(row);
        if let Some(large) = LargeRowReference::of(row, mapping, key_positions, self.outbox) {
            self.window.kept.large.insert(ticket, large);
        } else if self.keeps_all_sources() {
            self.window.kept.keep_source(ticket, row);
        }
    }

    fn keeps_all_sources(&self) -> bool {
        self.outbox.on_route_error == OnRouteError::Park || matches!(self.mode, PublisherMode::Recovery(_))
    }

    fn send(&mut self, ticket: Ticket, record: Record, now: Instant) {
        let committed = if self.mode.is_streamed() { self.window.tracker.commit_time(ticket) } else { None };
        if let Err(why) = self.window.send(ticket, record, committed, now) {
            self.stop_after_topic_check(why);
        }
    }

    fn stop_after_topic_check(&mut self, why: Diagnosis) {
        self.stop(Diagnosis { remedy: format!("{}; then {}", why.remedy, self.mode.restart()), ..why });
    }

    /// Settles the rows that Kafka has acknowledged, and applies the policies to those that it has rejected.
    pub(crate) fn handle_deliveries(&mut self, now: Instant) {
        if let Err(why) = self.window.finish_topic_checks(now) {
            self.stop_after_topic_check(why);
        }
        let mut deliveries = std::mem::take(&mut self.deliveries);
        self.window.sink.run_iteration(now, &mut deliveries);
        for delivery in deliveries.drain(..) {
            match delivery {
                Delivery::Delivered { ticket, topic, bytes, publish_latency, at } => {
                    let parked_since = self.retries.on_delivered(ticket);
                    let committed = self.window.on_stored(ticket);
                    let commit_time = parked_since.or(committed);
                    let record = DeliveredRecord { ticket, topic, bytes, publish_latency, age: now - at, commit_time };
                    self.observer.delivered(record, self.window.sink);
                }
                Delivery::AlreadyDelivered { ticket } => {
                    self.retries.on_delivered(ticket);
                    self.window.on_stored(ticket);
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
        if let Some((ticket, record)) = self.window.take_pending() {
            self.send(ticket, record, now);
        }
    }

    /// Returns whether every row that was read is in Kafka or parked.
    pub(crate) fn is_idle(&self) -> bool {
        self.window.tracker.is_idle() && self.parking.uncommitted() == 0 && !self.retries.is_busy()
    }

    /// Returns whether the publisher has stopped, and has delivered everything that it still can.
    pub(crate) fn has_stopped_fully(&self) -> bool {
        if self.stopped.is_none() {
            return false;
        }
        let (undelivered, _) = self.window.tracker.in_flight();
        undelivered == 0 || self.window.sink.only_frozen_left()
    }
}
