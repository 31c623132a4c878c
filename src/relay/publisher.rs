//! The one way to Kafka for streamed, parked, recovered, replayed and backfilled rows. A row becomes a record in the window,
//! or waits behind a parked message, or meets `on_poison` and `on_route_error`.
//!
//! Nothing here waits: the caller's loop reads the rows, writes what is parked, and calls [`Publisher::turn`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::kafka::sink::SinkBusy;
use crate::kafka::{Delivery, KafkaSink, Ticket, TopicId};
use crate::message::outbox::Mapping;
use crate::message::router::{Origin, Record, RouteResult, Router};
use crate::pgoutput::Row;
use crate::relay::ack::{AckTracker, ROW_OVERHEAD};
use crate::relay::continuity::{Admission, TopicGate};
use crate::relay::parking::Parking;
use crate::relay::receipts::ReceiptIssuer;
use crate::store::parked_queues::reference::LargeRow;
use crate::store::parked_queues::{ParkedState, StreamPosition};
use crate::store::receipts::ReceiptOutcome;
use crate::units::Lsn;

mod failures;
mod park;
mod retries;
#[cfg(test)]
mod tests;

pub(super) use failures::PoisonRow;
use retries::ParkedRetries;

/// While the sink has timers of its own.
const SINK_TURN_EVERY: Duration = Duration::from_millis(20);

/// Where the rows come from.
#[derive(Clone, Copy)]
pub(super) enum RowSource {
    Stream {
        epoch: u64,
    },
    /// A table knows no commit order, so its records carry their origin instead of a token.
    Table(Origin),
}

/// Counts what becomes of rows: in the metrics for the stream, in the command's report for a table.
pub(super) trait PublishObserver {
    fn sent(&mut self, _: Ticket, _: &Record) {}
    fn delivered(&mut self, record: DeliveredRecord, sink: &KafkaSink);
    /// A record that was sent will not reach this topic after all.
    fn withdrawn(&mut self, _topic: &Arc<str>) {}
    fn failed(&mut self, _reason: &'static str) {}
    fn skipped(&mut self);
    fn parked(&mut self, _: &ParkedState) {}
    fn dead_lettered(&mut self) {}
}

pub(super) struct DeliveredRecord {
    pub ticket: Ticket,
    pub topic: TopicId,
    pub bytes: usize,
    pub publish_latency: Duration,
    /// Since the broker acknowledged it.
    pub age: Duration,
    /// None for a message that was parked.
    pub commit_time: Option<SystemTime>,
}

/// See the module.
pub(super) struct Publisher<'a, O> {
    pub config: &'a Config,
    pub router: &'a mut Router,
    pub sink: &'a mut KafkaSink,
    source: RowSource,
    pub observer: O,
    pub tracker: AckTracker,
    /// The sink has not accepted it yet. No other record is sent meanwhile.
    pending: Option<(Ticket, Record)>,
    pub parking: Parking,
    pub retries: ParkedRetries,
    pub receipts: ReceiptIssuer,
    /// Checks the topics of a new relay before their first records.
    pub topic_gate: Option<TopicGate>,
    /// The rows in flight that are too large to be parked as a copy.
    large_rows: BTreeMap<Ticket, LargeRow>,
    /// Why no more rows are taken until the user acts.
    pub stopped: Option<Diagnosis>,
    pub last_delivery: Instant,
    /// Set when a row is settled. The caller resets it.
    pub rows_settled: bool,
    /// Kept for its capacity.
    deliveries: Vec<Delivery>,
}

impl<'a, O: PublishObserver> Publisher<'a, O> {
    pub fn new(
        config: &'a Config,
        router: &'a mut Router,
        sink: &'a mut KafkaSink,
        source: RowSource,
        observer: O,
        parking: Parking,
        confirmed: Lsn,
    ) -> Self {
        Publisher {
            config,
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
            large_rows: BTreeMap::new(),
            stopped: None,
            last_delivery: Instant::now(),
            rows_settled: false,
            deliveries: Vec::new(),
        }
    }

    pub fn window_has_room(&self) -> bool {
        (self.tracker.window_messages() < self.config.window.messages || injected_bug!(ReadsWithoutBound))
            && self.tracker.window_bytes() < self.config.window.bytes
            // Only undelivered rows hold memory, and they hold it twice: in a request, or when a failed producer returns them.
            && self.tracker.in_flight().1 * 2 < self.config.window.bytes
    }

    pub fn can_send(&self) -> bool {
        self.pending.is_none() && self.window_has_room()
    }

    /// When [`Publisher::turn`] is due even if the sink does not wake.
    pub fn next_turn(&self, now: Instant) -> Option<Instant> {
        (self.sink.needs_turns() || self.pending.is_some()).then(|| now + SINK_TURN_EVERY)
    }

    /// Takes a row, with what the router made of it. Only while [`Publisher::can_send`].
    pub fn publish(
        &mut self,
        row: &Row,
        mapping: &Mapping,
        position: StreamPosition,
        routed: Result<RouteResult, Box<PoisonRow>>,
        now: Instant,
    ) {
        match routed {
            Ok(RouteResult::Publish(record)) if self.is_held(&record, position) => {
                self.park_behind(row, mapping, position, record)
            }
            Ok(RouteResult::Publish(record)) => {
                let ticket = self.ticket(row, position);
                self.remember_if_large(ticket, row, mapping);
                self.observer.sent(ticket, &record);
                self.sink.on_row(weight(row), now);
                self.send(ticket, record, now);
            }
            Ok(RouteResult::Skip(reason)) => {
                tracing::debug!(reason = reason.as_str(), token = self.token_text(position), "the settings skip a row");
                self.receipts.discard(row);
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
        let ticket = self.tracker.row(position.ordinal, weight(row));
        self.receipts.hold(ticket, row);
        ticket
    }

    fn remember_if_large(&mut self, ticket: Ticket, row: &Row, mapping: &Mapping) {
        if let Some(large) = LargeRow::of(row, mapping, self.config) {
            self.large_rows.insert(ticket, large);
        }
    }

    /// Kafka has the ticket's record. Returns when its transaction committed.
    pub fn on_stored(&mut self, ticket: Ticket) -> Option<SystemTime> {
        self.receipts.issue(ticket, || ReceiptOutcome::Published);
        self.large_rows.remove(&ticket);
        self.tracker.delivered(ticket)
    }

    fn send(&mut self, ticket: Ticket, record: Record, now: Instant) {
        if self.topic_gate.is_some() && !self.passes_gate(ticket, &record, now) {
            self.pending = Some((ticket, record));
        } else if let Err(SinkBusy(record)) = self.sink.send(ticket, record, now) {
            self.pending = Some((ticket, record));
        }
    }

    fn passes_gate(&mut self, ticket: Ticket, record: &Record, now: Instant) -> bool {
        match self.topic_gate.as_ref().map_or(Admission::Open, |gate| gate.admit(record, now)) {
            Admission::Admitted => {}
            Admission::Open => self.topic_gate = None,
            Admission::Wait => return false,
            Admission::Refused(why) => {
                self.sink.freeze(ticket);
                self.stop(Diagnosis { remedy: format!("{}; then {}", why.remedy, self.restart()), ..why });
                return false;
            }
        }
        true
    }

    /// Handles the sink's delivery reports.
    pub fn turn(&mut self, now: Instant) {
        let mut deliveries = std::mem::take(&mut self.deliveries);
        if !self.window_has_room() {
            self.sink.on_window_full();
        }
        self.sink.turn(now, &mut deliveries);
        for delivery in deliveries.drain(..) {
            match delivery {
                Delivery::Delivered { ticket, topic, bytes, publish_latency, at } => {
                    let was_parked = self.retries.on_delivered(ticket);
                    let commit_time = self.on_stored(ticket).filter(|_| !was_parked);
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
        self.apply_on_route_error();
        if let Some((ticket, record)) = self.pending.take() {
            self.send(ticket, record, now);
        }
    }

    /// The records that can still be taken back because the producer does not have them, in ticket order.
    fn unsent(&self) -> impl Iterator<Item = (Ticket, &Record)> {
        self.sink.all_held().chain(self.pending.as_ref().map(|(ticket, record)| (*ticket, record)))
    }

    /// The ticket stays in flight until the caller settles it.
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
        self.large_rows.remove(&ticket);
        self.tracker.delivered(ticket);
    }

    /// Everything that was read is in Kafka or parked.
    pub fn is_idle(&self) -> bool {
        self.tracker.is_idle() && self.parking.uncommitted() == 0 && !self.retries.is_busy()
    }

    /// It has stopped, and whatever could still be delivered is.
    pub fn has_stopped_fully(&self) -> bool {
        self.stopped.is_some() && (self.tracker.in_flight().0 == 0 || self.sink.only_frozen_left())
    }
}

/// The bytes of the window that a row takes.
fn weight(row: &Row) -> usize {
    row.frame.len() + ROW_OVERHEAD
}
