//! The path of a record to a producer: directly, after it was held, or not at all because it is a duplicate.

use std::sync::Arc;

use tokio::time::Instant;

use super::deduplication::DuplicateLookup;
use super::held::detached;
use super::pending::{PendingRecord, wire_size};
use super::producers::SendResult;
use super::topics::TopicUnavailable;
use super::{KafkaSink, SinkBusy, SinkMode};
use crate::kafka::mailbox::FailedReport;
use crate::kafka::{Ticket, TopicId};
use crate::message::router::Record;

impl KafkaSink {
    /// Accepts a record or returns it. Tickets must ascend without gaps.
    pub fn send(&mut self, ticket: Ticket, record: Record, now: Instant) -> Result<(), SinkBusy> {
        if !self.may_produce(now) || self.pending.held.first_in_main().is_some() || self.pending.frozen_at().is_some() {
            return Err(SinkBusy(record));
        }
        let topic = self.topics.id(&record.topic);
        let bytes = wire_size(&record);
        let result = match self.joins_topic_queue(topic, bytes) && !injected_bug!(OvertakesItsTopic) {
            true => SendResult::TopicNotReady,
            false => self.produce(ticket.0, topic, &record, now),
        };
        if result == SendResult::Blocked {
            self.batching.suspend();
            return Err(SinkBusy(record));
        }
        self.pending.push(
            ticket.0,
            PendingRecord::new(topic, record.partition_hash, bytes, now).with_timestamp(record.timestamp),
        );
        let record = if result == SendResult::TopicNotReady { detached(record) } else { record };
        self.apply(result, ticket.0, topic, record, now);
        Ok(())
    }

    /// The topic's records do not wait for a larger batch.
    pub fn flush_topic(&mut self, topic: &Arc<str>) {
        let topic = self.topics.id(topic);
        self.batching.release(topic);
        self.pending.held.wake(topic);
    }

    /// No row is read until some are delivered.
    pub fn on_window_full(&mut self) {
        for topic in self.batching.on_window_full(self.pending.held.len(), self.pending.in_flight_count()) {
            self.pending.held.wake(topic);
        }
    }

    /// Whether a new record waits: behind earlier ones of its topic, or for a larger batch.
    fn joins_topic_queue(&mut self, topic: TopicId, bytes: usize) -> bool {
        let has_queue = self.pending.held.has_topic_queue(topic);
        if !has_queue
            && self.batching.is_active(self.topics.count())
            && let Some(partitions) = self.topics.healthy_partitions(topic)
        {
            self.batching.start(topic, partitions);
        }
        // Possible poison does not wait, so that `on_poison` acts before later rows are published.
        if is_oversize(bytes, self.topics.max_message_bytes(topic)) || self.batching.add(topic, bytes) {
            self.batching.release(topic);
            self.pending.held.wake(topic);
        }
        has_queue || self.batching.holds(topic)
    }

    fn may_produce(&self, now: Instant) -> bool {
        let SinkMode::Producing { not_before } = &self.mode else { return injected_bug!(FeedsPastAFailure) };
        self.producers.have_room(self.pending.is_idle())
            && self.pending.undecided.is_empty()
            && not_before.is_none_or(|at| now >= at)
    }

    fn produce(&mut self, ticket: usize, topic: TopicId, record: &Record, now: Instant) -> SendResult {
        let info = match self.topics.ready(topic, self.pending.is_idle(), now, &*self.client) {
            Ok(info) => info,
            Err(TopicUnavailable::NotReady) => return SendResult::TopicNotReady,
            Err(TopicUnavailable::Blocked) => return SendResult::Blocked,
            Err(TopicUnavailable::SmallerBatches) => {
                self.drain("batch_size", format!("the topic {:?} takes smaller batches", &*record.topic), false, now);
                return SendResult::Blocked;
            }
        };
        let partition = record.partition_hash % info.partitions.max(1);
        let oversize = is_oversize(wire_size(record), info.max_message_bytes);
        match self.deduplication.lookup(topic, partition, info.partitions, record, &*self.client) {
            DuplicateLookup::Loading => SendResult::TopicNotReady,
            DuplicateLookup::Duplicate => SendResult::Duplicate,
            DuplicateLookup::New if !oversize => self.producers.send(ticket, record, topic, partition, now),
            DuplicateLookup::New if !self.pending.is_idle() => SendResult::Blocked,
            DuplicateLookup::New => {
                let sent = self.producers.send_oversize(ticket, record, partition, &*self.client);
                sent.inspect_err(|error| self.on_creation_error(error, now)).unwrap_or(SendResult::Blocked)
            }
        }
    }

    fn apply(&mut self, result: SendResult, ticket: usize, topic: TopicId, record: Record, now: Instant) {
        match result {
            SendResult::InFlight { partition, generation } => {
                if self.pending.is_idle() {
                    self.brokers.silent_since = now;
                }
                self.pending.on_produced(ticket, partition, generation, now);
            }
            SendResult::Rejected(code) => {
                self.queue_failure(FailedReport::new(self.producers.generation, ticket, code, record), now);
            }
            SendResult::Duplicate => {
                self.pending.duplicates.push(Ticket(ticket));
                self.pending.settle(ticket);
            }
            SendResult::TopicNotReady => self.pending.held.push_for_topic(ticket, topic, record),
            SendResult::Blocked => self.pending.held.push_main(ticket, topic, record),
        }
    }

    pub(super) fn produce_main_queue(&mut self, now: Instant) {
        while let Some(ticket) = self.pending.held.first_in_main()
            && let Some((topic, record)) = self.take_if_producible(ticket, now)
        {
            let result = match self.pending.held.has_topic_queue(topic) {
                true => SendResult::TopicNotReady,
                false => self.produce(ticket, topic, &record, now),
            };
            self.apply(result, ticket, topic, record, now);
            if !matches!(result, SendResult::InFlight { .. } | SendResult::TopicNotReady) {
                return;
            }
        }
    }

    pub(super) fn produce_topic_queues(&mut self, now: Instant) {
        // No row is accepted now, and a record may wait for all others to be delivered.
        if self.pending.held.first_in_main().is_some() || self.pending.frozen_at().is_some() {
            self.batching.suspend();
        }
        for topic in self.batching.take_due(self.topics.count(), self.pending.is_idle(), now) {
            self.pending.held.wake(topic);
        }
        for topic in self.pending.held.take_woken(now) {
            if self.batching.holds(topic) {
                continue;
            }
            while let Some(ticket) = self.pending.held.first_for_topic(topic)
                && let Some((_, record)) = self.take_if_producible(ticket, now)
            {
                let result = self.produce(ticket, topic, &record, now);
                self.apply(result, ticket, topic, record, now);
                match result {
                    SendResult::InFlight { .. } | SendResult::Duplicate => {}
                    // Leaves the topic's queue empty, which ends the loop.
                    SendResult::Blocked => self.pending.held.move_to_main(topic),
                    SendResult::TopicNotReady | SendResult::Rejected(_) => break,
                }
            }
        }
    }

    fn take_if_producible(&mut self, ticket: usize, now: Instant) -> Option<(TopicId, Record)> {
        let allowed = self.may_produce(now) && self.pending.frozen_at().is_none_or(|frozen| ticket < frozen);
        allowed.then(|| self.pending.held.remove(ticket))?
    }
}

fn is_oversize(bytes: usize, limit: Option<usize>) -> bool {
    // A batch has a header of its own.
    limit.is_some_and(|limit| bytes + 128 > limit)
}
