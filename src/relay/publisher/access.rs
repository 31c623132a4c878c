//! Read access to the publisher's state, and access to the components that its caller lends to it.

use tokio::time::Instant;

use super::Publisher;
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::relay::ack::AckTracker;
use crate::relay::parking::ParkingBuffer;
use crate::store::parked_queues::ParkedQueues;

impl<'a, O> Publisher<'a, O> {
    pub fn config(&self) -> &'a Outbox {
        self.config
    }

    pub fn tracker(&self) -> &AckTracker {
        &self.tracker
    }

    pub fn parking(&self) -> &ParkingBuffer {
        &self.parking
    }

    /// Returns the reason why no more rows are accepted until the user acts, if there is one.
    pub fn stopped(&self) -> Option<&Diagnosis> {
        self.stopped.as_ref()
    }

    pub fn last_delivery(&self) -> Instant {
        self.last_delivery
    }

    /// Returns the number of rows that wait for Kafka, excluding those that wait to be parked.
    pub fn waiting_for_kafka(&self) -> usize {
        self.tracker.in_flight().0 - self.parking.uncommitted()
    }

    pub fn sink(&self) -> &KafkaSink {
        self.sink
    }

    /// The caller may wait for the sink and tune it, but must not send records through it.
    pub fn sink_mut(&mut self) -> &mut KafkaSink {
        self.sink
    }

    pub fn router_mut(&mut self) -> &mut Router {
        self.router
    }

    pub fn observer(&self) -> &O {
        &self.observer
    }

    pub fn observer_mut(&mut self) -> &mut O {
        &mut self.observer
    }

    /// Borrows the three components that are needed to route and count a row before it is published.
    pub fn routing(&mut self) -> (&mut Router, &ParkedQueues, &mut O) {
        (&mut *self.router, &self.parking.queues, &mut self.observer)
    }
}
