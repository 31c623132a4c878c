//! Read access to the publisher's state, and access to the components that its caller lends to it.

use tokio::time::Instant;

use super::Publisher;
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::buffer::ParkingBuffer;
use crate::parking::queues::ParkedQueues;
use crate::stream::ack::AckTracker;

impl<'a, O> Publisher<'a, O> {
    pub(crate) fn outbox(&self) -> &'a Outbox {
        self.outbox
    }

    /// Returns whether the rows come from a slot, rather than from a table.
    pub(crate) fn is_streamed(&self) -> bool {
        self.mode.is_streamed()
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

    /// Returns when [`Publisher::run_iteration`] is due even if the sink reports nothing.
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
}
