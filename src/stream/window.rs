//! The rows that have been read and are not settled yet. Each has a ticket, under which the tracker knows its position,
//! the sink its record, and the issuer its receipt. `Window` keeps these three in step, and enforces the limits
//! of the settings and the record gate.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;

use crate::config::WindowLimits;
use crate::database::state::receipts::ReceiptOutcome;
use crate::diagnosis::Diagnosis;
use crate::kafka::sink::SinkBusy;
use crate::kafka::{KafkaSink, Ticket};
use crate::message::router::Record;
use crate::parking::queues::reference::{KEPT_BYTES_MAX, LargeRowReference};
use crate::pgoutput::Row;
use crate::stream::ack::{AckTracker, ROW_OVERHEAD};
use crate::stream::window::gate::{GateDecision, RecordGate};
use crate::stream::window::receipts::ReceiptIssuer;
use crate::units::{Lsn, StreamPosition};

pub(crate) mod gate;
pub mod receipts;

/// The interval between iterations while the sink has timers of its own.
const SINK_ITERATION_EVERY: Duration = Duration::from_millis(20);
/// The interval at which a record is offered again while it waits for the check of its topic.
const TOPIC_CHECK_POLL_EVERY: Duration = Duration::from_millis(2);
/// A larger frame has a buffer of its own, so a copy would save nothing.
const COPIED_BYTES_MAX: usize = 128 * 1024;

/// The unsettled rows of a publisher.
///
/// A row gets a ticket from [`Window::admit`], and its record is then passed to [`Window::send`]. The ticket is settled
/// by [`Window::on_stored`], by [`Window::abandon`], or in the tracker when its parked message has been committed.
pub(super) struct Window<'a> {
    limits: WindowLimits,
    pub(super) sink: &'a mut KafkaSink,
    pub(super) tracker: AckTracker,
    pub(super) receipts: ReceiptIssuer,
    pub(super) kept: KeptRows,
    /// Checks the topics of a new relay before their first records.
    pub(super) topic_gate: Option<Arc<dyn RecordGate>>,
    /// The first record of each topic that the sink withholds until the gate has decided, in ticket order.
    unchecked: VecDeque<(Ticket, Record)>,
    /// A record that the sink has not accepted yet. No other record is sent before it.
    pending: Option<(Ticket, Record)>,
}

/// What is needed in addition to a record, in case it has to be parked.
#[derive(Default)]
pub(super) struct KeptRows {
    /// The rows that are too large to be parked as a copy.
    pub(super) large: BTreeMap<Ticket, LargeRowReference>,
    /// The other rows, if their records may be parked because of a wrong topic.
    pub(super) sources: BTreeMap<Ticket, Row>,
}

impl KeptRows {
    /// Keeps the row, so that its parked record can follow a corrected `route.topic`.
    pub(super) fn keep_source(&mut self, ticket: Ticket, row: &Row) {
        if row.frame.len() <= KEPT_BYTES_MAX {
            self.sources.insert(ticket, row.clone());
        }
    }

    fn forget(&mut self, ticket: Ticket) {
        self.large.remove(&ticket);
        self.sources.remove(&ticket);
    }
}

impl<'a> Window<'a> {
    pub(super) fn new(limits: WindowLimits, sink: &'a mut KafkaSink, confirmed: Lsn) -> Window<'a> {
        Window {
            limits,
            sink,
            tracker: AckTracker::new(confirmed),
            receipts: ReceiptIssuer::default(),
            kept: KeptRows::default(),
            topic_gate: None,
            unchecked: VecDeque::new(),
            pending: None,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        let (tracker, limits) = (&self.tracker, &self.limits);
        let has_message_room = tracker.window_messages() < limits.messages || injected_bug!(ReadsWithoutBound);
        // Only undelivered rows hold memory, and they hold it twice: in a request, or when a failed producer returns them.
        let (_, undelivered_bytes) = tracker.in_flight();
        let has_byte_room = tracker.window_bytes() < limits.bytes && undelivered_bytes * 2 < limits.bytes;
        has_message_room && has_byte_room
    }

    pub(super) fn is_half_full(&self) -> bool {
        let (_, undelivered_bytes) = self.tracker.in_flight();
        self.tracker.window_messages() * 2 >= self.limits.messages
            || self.tracker.window_bytes() * 2 >= self.limits.bytes
            || undelivered_bytes * 4 >= self.limits.bytes
    }

    pub(super) fn has_pending_record(&self) -> bool {
        self.pending.is_some()
    }

    pub(super) fn can_send(&self) -> bool {
        self.pending.is_none() && self.has_room()
    }

    /// Returns when the sink must run again even if it reports nothing.
    pub(super) fn next_iteration(&self, now: Instant) -> Option<Instant> {
        if !self.unchecked.is_empty() {
            return Some(now + TOPIC_CHECK_POLL_EVERY);
        }
        if self.sink.needs_iterations() || self.pending.is_some() {
            return Some(now + SINK_ITERATION_EVERY);
        }
        None
    }

    /// Gives a row of the open transaction its ticket.
    pub(super) fn admit(&mut self, row: &Row, position: StreamPosition) -> Ticket {
        debug_assert!(self.tracker.window_messages() < self.limits.messages, "the window is bounded");
        debug_assert!(self.tracker.window_bytes() < self.limits.bytes, "the window is bounded");
        let ticket = self.tracker.row(position.ordinal, weight(row));
        self.receipts.hold(ticket, row);
        ticket
    }

    /// Gives the record of a parked message its ticket. This is possible only between transactions.
    pub(super) fn admit_retry(&mut self, record: &Record) -> Ticket {
        let bytes = record.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD;
        self.tracker.standalone(bytes, SystemTime::now())
    }

    /// Keeps a row that may wait for hours. A small frame is copied, because it is a slice of the socket's buffer, all of
    /// which it would keep in memory. The copy takes up space in the window.
    pub(super) fn keep_copy(&mut self, ticket: Ticket, row: &Row) {
        let mut kept = row.clone();
        if row.frame.len() <= COPIED_BYTES_MAX {
            kept.frame = Bytes::copy_from_slice(&row.frame);
            self.tracker.add_bytes(ticket, weight(row));
        }
        self.kept.keep_source(ticket, &kept);
    }

    /// Passes a record to the sink, or else keeps it pending. Fails if the check of its topic forbids publishing.
    pub(super) fn send(
        &mut self,
        ticket: Ticket,
        record: Record,
        committed: Option<SystemTime>,
        now: Instant,
    ) -> Result<(), Diagnosis> {
        match self.topic_gate.as_ref().map(|gate| gate.admit(&record, now)) {
            None | Some(GateDecision::Admitted) => {}
            Some(GateDecision::Open) => self.topic_gate = None,
            Some(GateDecision::Wait) => {
                if self.sink.withhold(&record.topic) {
                    self.unchecked.push_back((ticket, record.clone()));
                }
            }
            Some(GateDecision::Refused(why)) => {
                self.sink.freeze(ticket);
                self.pending = Some((ticket, record));
                return Err(why);
            }
        }
        if let Err(SinkBusy(record)) = self.sink.send(ticket, record, committed, now) {
            self.pending = Some((ticket, record));
        }
        Ok(())
    }

    /// Lets the sink produce the topics whose checks have ended. Fails if one of them forbids publishing.
    pub(super) fn finish_topic_checks(&mut self, now: Instant) -> Result<(), Diagnosis> {
        while let Some((ticket, record)) = self.unchecked.front() {
            match self.topic_gate.as_ref().map(|gate| gate.admit(record, now)) {
                None | Some(GateDecision::Admitted | GateDecision::Open) => self.sink.stop_withholding(&record.topic),
                Some(GateDecision::Wait) => break,
                Some(GateDecision::Refused(why)) => {
                    self.sink.freeze(*ticket);
                    self.unchecked.clear();
                    return Err(why);
                }
            }
            self.unchecked.pop_front();
        }
        Ok(())
    }

    /// Removes the pending record, which the caller must send again.
    pub(super) fn take_pending(&mut self) -> Option<(Ticket, Record)> {
        self.pending.take()
    }

    /// The records that can still be taken back because no producer has them, in ticket order.
    pub(super) fn unsent(&self) -> impl Iterator<Item = (Ticket, &Record)> {
        self.sink.all_held().chain(self.pending.as_ref().map(|(ticket, record)| (*ticket, record)))
    }

    /// Takes back an unsent record. Its ticket stays in flight until the caller settles it.
    pub(super) fn take_back(&mut self, ticket: Ticket) -> Option<Record> {
        let Some((_, record)) = self.pending.take_if(|(pending, _)| *pending == ticket) else {
            return self.sink.take(ticket);
        };
        self.sink.pass(ticket);
        Some(record)
    }

    /// Settles a ticket whose record Kafka has stored, and returns the commit time of its transaction.
    pub(super) fn on_stored(&mut self, ticket: Ticket) -> Option<SystemTime> {
        self.receipts.issue(ticket, || ReceiptOutcome::Published);
        self.kept.forget(ticket);
        self.tracker.delivered(ticket)
    }

    /// Settles a ticket without publishing its record.
    pub(super) fn abandon(&mut self, ticket: Ticket) {
        self.take_back(ticket);
        self.receipts.withdraw(ticket);
        self.kept.forget(ticket);
        self.tracker.delivered(ticket);
    }
}

/// Returns the number of bytes that a row occupies in the window.
fn weight(row: &Row) -> usize {
    row.frame.len() + ROW_OVERHEAD
}
