//! Connects the publisher's [`ParkedRetries`](crate::stream::publisher::parked_retries::ParkedRetries) with its window and its parked queues.

use tokio::time::Instant;

use super::{PublishObserver, Publisher};
use crate::kafka::BlockedTopic;
use crate::parking::messages::ActionableMessage;
use crate::parking::requests::ParkingAnswer;
use crate::stream::publisher::parked_retries::{CurrentTables, RetryRecords, StreamState};

impl<O: PublishObserver> Publisher<'_, O> {
    /// Makes reading wait until no parked message is left to retry, because the previous session could not park more.
    pub(crate) fn retry_before_reading(&mut self) {
        self.retries.precede_reading();
    }

    /// Makes the first poll skip the topics that an earlier session has deferred, unless Kafka is known to list them.
    /// Their retries would otherwise occupy the window, or precede reading, until Kafka has rejected them again.
    pub(crate) fn await_deferred_topics(&mut self) {
        for topic in self.parking.queues.deferred_topics() {
            self.retries.await_topic(topic.clone());
        }
    }

    /// Whether reading must wait for the current round of retries.
    pub(crate) fn retries_come_first(&self) -> bool {
        self.retries.come_first(&self.parking, self.window.sink)
    }

    /// Returns whether parked messages are left that the relay will publish once their topic accepts them.
    pub(crate) fn has_deferred(&self) -> bool {
        self.retries.has_deferred(&self.parking.queues)
    }

    /// Returns whether the publisher has stopped only until such messages have made space.
    pub(crate) fn waits_for_deferred(&self) -> bool {
        self.parking.full && self.has_deferred()
    }

    /// Returns the topic for which parked messages have waited longest.
    pub(crate) fn awaited_topic(&self) -> Option<BlockedTopic> {
        self.retries.awaited_topic(self.window.sink)
    }

    /// Advances the round of retries. Retries precede new rows, so this is called before those are read.
    pub(crate) fn retry_parked(&mut self, stream: StreamState, now: Instant) {
        debug_assert!(self.retry_request.is_none(), "each iteration takes all requests");
        let is_stopped = self.stopped.is_some();
        self.retry_request = self.retries.next_request(stream, is_stopped, &mut self.window, &self.parking, now);
        if self.retry_request.is_some() || !stream.is_between_transactions {
            return;
        }
        while self.window.can_send()
            && let Some((ticket, record)) = self.retries.next_record(&mut self.window, &self.parking.queues)
        {
            self.send(ticket, record, now);
        }
    }

    /// Handles the answer to a request. Returns whether a new session must begin with the parked messages, because the
    /// publisher has stopped at the parking limits and there may now be space.
    pub(crate) fn on_answer(&mut self, answer: ParkingAnswer, tables: CurrentTables<'_>, now: Instant) -> bool {
        let is_full = self.parking.full;
        match answer {
            ParkingAnswer::Parked { added, flushed } => {
                self.on_parked(added, flushed);
                false
            }
            ParkingAnswer::Listed { flushed } => {
                self.on_listed(flushed);
                false
            }
            ParkingAnswer::Refused(objection) => {
                self.on_not_parked(objection);
                false
            }
            // The publisher may have stopped inside a transaction, where nothing can be retried.
            ParkingAnswer::Found(messages) if is_full && !messages.is_empty() => true,
            ParkingAnswer::Found(messages) => {
                let waited_for_deferred = self.waits_for_deferred();
                self.on_found(messages, tables, now);
                waited_for_deferred && !self.waits_for_deferred()
            }
            ParkingAnswer::Settled { gone, empty } => {
                self.parking.on_removed(gone, &empty);
                self.retries.on_settled(gone, &self.parking.queues, self.window.sink, now);
                is_full && gone.messages > 0
            }
            // Deletions whose response was lost have freed space, and a poll may find nothing.
            ParkingAnswer::Counted(size) => {
                let queues = &mut self.parking.queues;
                let has_shrunk = size.messages < queues.messages() || size.bytes < queues.bytes();
                queues.resize(size.messages, size.bytes);
                is_full && has_shrunk
            }
        }
    }

    fn on_found(&mut self, messages: Vec<ActionableMessage>, tables: CurrentTables<'_>, now: Instant) {
        let mut records = None;
        if self.stopped.is_none() {
            records = Some(RetryRecords {
                outbox: self.outbox,
                router: self.router,
                tables,
                receipts: &mut self.window.receipts,
            });
        }
        let skipped_rows = self.retries.on_found(messages, records, self.window.sink, &mut self.parking, now);
        for _ in 0..skipped_rows {
            self.observer.skipped();
        }
    }
}
