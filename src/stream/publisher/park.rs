//! Hands rows and records to [`crate::parking::buffer`], together with the later ones of their topic and key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use tokio::time::Instant;

use super::{PublishObserver, Publisher};
use crate::config::OnRouteError;
use crate::database::state::receipts::ReceiptOutcome;
use crate::diagnosis::Diagnosis;
use crate::kafka::refusal::without_broker_text;
use crate::kafka::{BlockedTopic, Ticket};
use crate::message::outbox::{Mapping, PoisonReason};
use crate::message::router::Record;
use crate::parking::messages::ParkedSize;
use crate::parking::queues::reference::{
    IdColumnAndValue, KEPT_BYTES_MAX, LargeRowReference, ValueReference, row_of_table_to_json, row_to_json,
};
use crate::parking::queues::{
    OrderingScope, ParkedMessage, ParkedRow, ParkingCause, RecordDetails, SourceRow, kept_bytes,
};
use crate::pgoutput::Row;
use crate::stream::fate::ParkCause;
use crate::units::{Lsn, StreamPosition};

/// The parking reason if a topic rejects every record. The others are in `PoisonReason` and `kafka::refusal`.
const ROUTE: &str = "route";

impl<O: PublishObserver> Publisher<'_, O> {
    fn park(&mut self, ticket: Ticket, mut message: ParkedMessage) {
        if let ParkingCause::Parked { reason, error } = &message.state {
            let effect = match message.scope() {
                Some(scope) if scope.is_table() => "later rows of its table are queued behind it",
                Some(_) => "later messages with the same topic and key are queued behind it",
                None if reason == PoisonReason::UndecidedTime.as_str() => {
                    "it may not be due yet, so no later message waits for it"
                }
                None => "it has no valid topic or no key, so no later message waits for it",
            };
            tracing::error!(
                reason,
                topic = message.topic.as_deref(),
                message_id = message.message_id.as_deref(),
                commit_lsn = %message.position.commit_lsn,
                "parked a message that cannot be sent in its current form; {effect} (see walpost parked list): {}",
                without_broker_text(error)
            );
        }
        self.observer.parked(&message.state);
        let StreamPosition { commit_lsn, ordinal } = message.position;
        let slot = &self.outbox.postgres.slot;
        let id = message.message_id.as_deref().unwrap_or_default();
        message.identity = self.window.receipts.identity_of(ticket);
        self.window.receipts.issue(ticket, || ReceiptOutcome::Parked(format!("{slot} {commit_lsn} {ordinal} {id}")));
        self.retries.on_parking(message.deferred_topic());
        self.parking.add(ticket, message);
    }

    fn park_record(&mut self, ticket: Ticket, record: Record, state: ParkingCause) {
        let message = self.message_of(ticket, record, state, RecordDetails::default());
        self.park(ticket, message);
    }

    /// Parks a streamed record that only waits for its topic.
    pub(super) fn park_deferred(&mut self, ticket: Ticket, record: Record) {
        let error = "it waits for its topic, and is published automatically; walpost status gives the cause";
        let state = ParkingCause::Deferred { reason: ROUTE.to_owned(), error: error.to_owned() };
        let partition_hash = Some(record.partition_hash);
        let committed = self.window.tracker.commit_time(ticket).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let committed_ms = committed.and_then(|time| u64::try_from(time.as_millis()).ok());
        let details = RecordDetails { partition_hash, committed_ms, deferred: true, ..RecordDetails::default() };
        let message = self.message_of(ticket, record, state, details);
        self.park(ticket, message);
    }

    fn message_of(
        &mut self,
        ticket: Ticket,
        record: Record,
        state: ParkingCause,
        mut details: RecordDetails,
    ) -> ParkedMessage {
        let position = self.window.tracker.position(ticket).unwrap_or_default();
        let message_id = self.router.message_id(&record).map(|id| String::from_utf8_lossy(&id).into_owned());
        let Record { topic, key, value, headers, partition_hash, timestamp } = record;
        let by_key = self.router.partition_hash(key.as_ref(), message_id.as_deref().unwrap_or_default().as_bytes());
        // A message without an id gets a generated one when it is parked, which changes its hash if it has no key.
        let follows_key =
            partition_hash == by_key && (message_id.is_some() || key.as_ref().is_some_and(|key| !key.is_empty()));
        let mut message = ParkedMessage {
            position,
            message_id,
            identity: None,
            topic: Some(topic),
            key,
            value,
            headers,
            row: None,
            state,
        };
        let bytes = message.value.as_ref().map_or(0, Bytes::len);
        let may_be_rerouted = details.deferred || self.keeps_all_sources();
        if let Some(row) = self.window.kept.sources.remove(&ticket)
            && may_be_rerouted
        {
            details.source = SourceRow::of(row, message.value.as_ref());
        }
        details.timestamp = timestamp;
        if !follows_key {
            details.partition_hash = Some(partition_hash);
        }
        let large_row = self.window.kept.large.remove(&ticket);
        match large_row {
            // Only the other columns have made the row large.
            _ if bytes <= KEPT_BYTES_MAX => {}
            Some(LargeRowReference::Payload(reference)) => {
                details.in_table = Some(ValueReference { bytes, ..reference });
                message.value = None;
            }
            // The value is computed from the row, so the row is parked, and a retry computes the record again.
            Some(LargeRowReference::Computed(row, locator)) => {
                let row = Some(self.row_json(&row, Some(&locator)));
                return ParkedMessage { value: None, headers: Vec::new(), row, ..message };
            }
            None => {}
        }
        ParkedMessage { row: details.into_row(), ..message }
    }

    /// Returns a ticket for a row that bypasses the sink, or None if there is no space to park the row.
    pub(super) fn reserve(&mut self, row: &Row, position: StreamPosition, bytes: u64) -> Option<Ticket> {
        if !self.parking.has_room(self.outbox.parked, 1, bytes) {
            return None;
        }
        let ticket = self.window.admit(row, position);
        self.window.sink.pass(ticket);
        Some(ticket)
    }

    pub(in crate::stream) fn is_key_blocked(&self, record: &Record, position: StreamPosition) -> bool {
        let position = if self.mode.is_streamed() { position } else { StreamPosition::LAST };
        self.parking.queues.holds(&record.topic, record.key.as_ref(), position)
    }

    pub(in crate::stream) fn is_table_blocked(&self, row: &Row, position: StreamPosition) -> bool {
        if !self.parking.queues.has_tables() {
            return false;
        }
        let OrderingScope { topic, key } = OrderingScope::table(row.relation.oid);
        self.parking.queues.holds(&topic, Some(&key), position)
    }

    pub(super) fn park_new_row(&mut self, row: &Row, position: StreamPosition, cause: ParkCause) {
        match cause {
            ParkCause::BehindKey(record, mapping) => self.park_behind(row, mapping, position, record),
            ParkCause::BehindTopic(record, mapping) => self.defer_behind(row, mapping, position, record),
            ParkCause::BehindTable { message_id } => {
                self.park_with_table(row, position, message_id.as_deref(), ParkingCause::Waiting);
            }
            ParkCause::BadTable { message_id, problem } => {
                let reason = PoisonReason::BadTable.as_str();
                let state = ParkingCause::because(reason, &problem.to_string());
                self.park_with_table(row, position, message_id.as_deref(), state);
                self.observer.failed(reason);
            }
        }
    }

    /// Parks a new record whose key is blocked.
    fn park_behind(&mut self, row: &Row, mapping: &Mapping, position: StreamPosition, record: Record) {
        let Some(ticket) = self.reserve(row, position, kept_bytes(record.value.as_ref())) else {
            return self.stop_full(&self.describe(&record));
        };
        self.remember_row(ticket, row, mapping);
        self.park_record(ticket, record, ParkingCause::Waiting);
    }

    fn row_json(&self, row: &Row, locator: Option<&IdColumnAndValue>) -> ParkedRow {
        let names_table = self.outbox.kind().separates_tables() || self.parking.queues.has_tables();
        let to_json = if names_table { row_of_table_to_json } else { row_to_json };
        ParkedRow::Columns(to_json(row, locator))
    }

    /// Parks the columns of a row that has no record.
    pub(super) fn park_row(
        &mut self,
        (row, mapping): (&Row, Option<&Mapping>),
        position: StreamPosition,
        message_id: Option<&[u8]>,
        (topic, key): (Option<Arc<str>>, Option<Bytes>),
        state: ParkingCause,
        description: &str,
    ) {
        let message_id = message_id.map(|id| String::from_utf8_lossy(id).into_owned());
        let locator =
            mapping.and_then(|mapping| IdColumnAndValue::of(row, mapping, self.window.receipts.key_positions(row)));
        let json = self.row_json(row, locator.as_ref());
        let headers = Vec::new();
        let message = ParkedMessage {
            position,
            message_id,
            identity: None,
            topic,
            key,
            value: None,
            headers,
            row: Some(json),
            state,
        };
        match self.reserve(row, position, message.bytes()) {
            Some(ticket) => self.park(ticket, message),
            None => self.stop_full(description),
        }
    }

    /// Parks a row in the queue of its whole table.
    fn park_with_table(&mut self, row: &Row, position: StreamPosition, message_id: Option<&[u8]>, state: ParkingCause) {
        let OrderingScope { topic, key } = OrderingScope::table(row.relation.oid);
        let description = format!("a row of {}.{}", row.relation.schema, row.relation.name);
        self.park_row((row, None), position, message_id, (Some(topic), Some(key)), state, &description);
    }

    /// Issues the receipt of a row whose message is already parked under the name `parked_as`.
    pub(crate) fn issue_parked_receipt(&mut self, row: &Row, parked_as: String) {
        self.window.receipts.issue_without_ticket(row, ReceiptOutcome::Parked(parked_as));
    }

    /// Parks a rejected record and the later ones with its topic and key. Returns false if not all of them fit. The
    /// oldest are parked even then, so that the user has something to discard.
    pub(super) fn park_refused(&mut self, refused: Ticket, reason: &str, error: &str) -> bool {
        let Some(record) = self.window.sink.held(refused) else { return true };
        let scope = OrderingScope::of(&record.topic, record.key.as_ref());
        if let Some(scope) = &scope {
            self.retries.withdraw_scope(&mut self.window, scope);
        }
        let (tickets, all_fit) = self.unsent_that_fit(|ticket, record| {
            ticket == refused || ticket > refused && scope.as_ref().is_some_and(|scope| scope.contains(record))
        });
        for ticket in tickets {
            let Some(record) = self.window.take_back(ticket) else { continue };
            let state = if ticket == refused { ParkingCause::because(reason, error) } else { ParkingCause::Waiting };
            self.observer.withdrawn(&record.topic);
            self.park_record(ticket, record, state);
        }
        all_fit
    }

    /// Parks all unsent records of these topics. Returns false if not all fit; then none is parked.
    pub(super) fn park_topics(&mut self, topics: &[BlockedTopic]) -> bool {
        let problems: HashMap<&str, &str> = topics.iter().map(|it| (it.topic.as_str(), it.problem.as_str())).collect();
        let of_topics =
            self.window.unsent().filter_map(|(ticket, record)| Some((ticket, *problems.get(&*record.topic)?)));
        for (ticket, problem) in of_topics.collect::<Vec<_>>() {
            self.retries.on_refused(&mut self.window, ticket, ROUTE, problem);
        }
        let (tickets, true) = self.unsent_that_fit(|_, record| problems.contains_key(&*record.topic)) else {
            return false;
        };
        for ticket in tickets {
            let Some(record) = self.window.take_back(ticket) else { continue };
            let is_key_blocked = self.parking.queues.holds(&record.topic, record.key.as_ref(), StreamPosition::LAST);
            let error = problems[&*record.topic];
            if self.outbox.on_route_error == OnRouteError::Wait {
                self.parking.refusing_topic = Some(record.topic.clone());
            }
            let state = match self.outbox.on_route_error {
                _ if is_key_blocked => ParkingCause::Waiting,
                OnRouteError::Wait => ParkingCause::Deferred { reason: ROUTE.to_owned(), error: error.to_owned() },
                OnRouteError::Park | OnRouteError::Stop => ParkingCause::because(ROUTE, error),
            };
            self.observer.withdrawn(&record.topic);
            self.park_record(ticket, record, state);
        }
        true
    }

    /// Returns the oldest `wanted` records for which there is space, and whether that includes all of them.
    fn unsent_that_fit(&self, wanted: impl Fn(Ticket, &Record) -> bool) -> (Vec<Ticket>, bool) {
        let mut tickets = Vec::new();
        let mut bytes = 0;
        for (ticket, record) in self.window.unsent().filter(|(ticket, record)| wanted(*ticket, record)) {
            bytes += kept_bytes(record.value.as_ref());
            if !self.parking.has_room(self.outbox.parked, tickets.len() + 1, bytes) {
                return (tickets, false);
            }
            tickets.push(ticket);
        }
        (tickets, true)
    }

    /// Returns the next batch to write to the table.
    ///
    /// A message waits while an earlier record of its topic and key is in flight. If that one were refused too, and the
    /// process died between the two commits, the later one could be retried first.
    pub(super) fn next_parked_batch(&mut self) -> Option<Vec<ParkedMessage>> {
        self.parking.next_batch(|ticket, message| {
            let must_wait = match message.scope() {
                _ if message.state == ParkingCause::Waiting => false,
                None => false,
                // The row's topic and key are unknown, so it waits for all earlier records.
                Some(scope) if scope.is_table() => !self.window.tracker.is_oldest(ticket),
                Some(OrderingScope { topic, key }) => {
                    let hash = message.row.as_ref().and_then(|row| row.details()?.partition_hash);
                    let hash = hash.unwrap_or_else(|| self.router.partition_hash(Some(&key), &[]));
                    self.window.sink.waits_before(ticket, &topic, hash)
                }
            };
            if injected_bug!(ConfirmsBeforeItIsParked) && !must_wait {
                self.window.tracker.delivered(ticket);
            }
            must_wait
        })
    }

    /// Stops before the batch, whose rows stay unsettled. No later batch is written.
    pub(super) fn on_not_parked(&mut self, objection: Diagnosis) {
        if let Some(ticket) = self.parking.first_in_batch() {
            self.window.sink.freeze(ticket);
        }
        // Space in the table would not end this stop.
        self.parking.full = false;
        self.stopped = Some(objection);
    }

    /// Settles the rows of the batch that was committed.
    pub(super) fn on_parked(&mut self, added: ParkedSize, flushed: Lsn) {
        let tickets = self.parking.on_committed(added, flushed);
        self.observer.committed_as_parked(tickets.len() as u64);
        for ticket in tickets {
            self.window.tracker.delivered(ticket);
        }
        self.retries.on_parked();
        self.rows_settled = true;
        self.last_delivery = Instant::now();
    }
}
