//! Access to the publisher's state and to its components. Nothing here moves a row.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Publisher;
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::buffer::ParkingBuffer;
use crate::parking::queues::ParkedQueues;
use crate::stream::ack::AckTracker;
use crate::stream::window::receipts::ReceiptPolicy;

impl<'a, O> Publisher<'a, O> {
    pub(crate) fn outbox(&self) -> &'a Outbox {
        self.outbox
    }

    pub(crate) fn tracker(&self) -> &AckTracker {
        &self.window.tracker
    }

    pub(crate) fn parking(&self) -> &ParkingBuffer {
        &self.parking
    }

    /// Returns the reason why no more rows are accepted in this session, if there is one.
    pub(crate) fn stopped(&self) -> Option<&Diagnosis> {
        self.stopped.as_ref()
    }

    pub(crate) fn last_delivery(&self) -> Instant {
        self.last_delivery
    }

    /// Returns the number of rows that wait for Kafka, excluding those that wait to be parked.
    pub(crate) fn waiting_for_kafka(&self) -> usize {
        self.window.tracker.in_flight().0 - self.parking.uncommitted()
    }

    pub(crate) fn window_has_room(&self) -> bool {
        self.window.has_room()
    }

    pub(crate) fn has_pending_record(&self) -> bool {
        self.window.has_pending_record()
    }

    pub(crate) fn can_send(&self) -> bool {
        self.window.can_send()
    }

    /// Returns when [`Publisher::handle_deliveries`] is due even if the sink reports nothing.
    pub(crate) fn next_iteration(&self, now: Instant) -> Option<Instant> {
        self.window.next_iteration(now)
    }

    pub(crate) fn sink(&self) -> &KafkaSink {
        self.window.sink
    }

    /// The caller may wait for the sink and tune it, but must not send records through it.
    pub(crate) fn sink_mut(&mut self) -> &mut KafkaSink {
        self.window.sink
    }

    pub(crate) fn router_mut(&mut self) -> &mut Router {
        self.router
    }

    pub(crate) fn observer(&self) -> &O {
        &self.observer
    }

    pub(crate) fn observer_mut(&mut self) -> &mut O {
        &mut self.observer
    }

    /// Borrows the three components that are needed to route and count a row before it is published.
    pub(crate) fn routing(&mut self) -> (&mut Router, &mut ParkedQueues, &mut O) {
        (&mut *self.router, &mut self.parking.queues, &mut self.observer)
    }

    pub(crate) fn update_receipts(&mut self, outbox: &Outbox, policies: Vec<Arc<ReceiptPolicy>>) {
        self.window.receipts.update(outbox, policies);
    }

    /// Notes that a column of a streamed row does not hold the id of the row's transaction.
    pub(crate) fn note_other_id(&self, relation: u32, column: &str) {
        self.window.receipts.note_other_id(relation, column);
    }

    /// Notes that a streamed row has a value in a column that was empty so far.
    pub(crate) fn note_first_value(&self, table_oid: u32, column: String) {
        self.window.receipts.note_first_value(table_oid, column);
    }

    /// Returns the number of receipts that were dropped since the last call.
    pub(crate) fn take_dropped_receipts(&mut self) -> u64 {
        self.window.receipts.take_dropped()
    }

    /// Restarts the time since the last delivery, because no record is waiting for Kafka.
    pub(crate) fn reset_stall_timer(&mut self, now: Instant) {
        self.last_delivery = now;
    }

    /// Excludes a period in which the process did not run from the time since the last delivery.
    pub(crate) fn discount_pause(&mut self, pause: Duration, now: Instant) {
        self.last_delivery = now.min(self.last_delivery + pause);
    }

    pub(crate) fn into_parking(self) -> ParkingBuffer {
        self.parking
    }
}
