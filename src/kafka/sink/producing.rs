//! Passes each record to a producer, either directly or after it was held, unless it is a duplicate.

use std::sync::Arc;
use std::time::SystemTime;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::deduplication::DuplicateLookup;
use super::held::{HoldQueueId, detached};
use super::pending::PendingRecord;
use super::producers::SendResult;
use super::topics::TopicUnavailable;
use super::turns::Destination;
use super::{KafkaSink, SinkBusy, SinkPhase};
use crate::kafka::client::wire_size;
use crate::kafka::mailbox::FailedReport;
use crate::kafka::{Ticket, TopicIndex};
use crate::message::router::Record;

/// A report with this generation is about a record that no producer has accepted.
const NO_GENERATION: u32 = 0;
/// What librdkafka counts beyond [`wire_size`] when it compares a record with `message.max.bytes`.
const LIBRDKAFKA_OVERHEAD: usize = 4;

impl KafkaSink {
    /// Accepts a record or returns it. Tickets must ascend without gaps. `committed` is the commit time of a streamed
    /// row.
    pub fn send(
        &mut self,
        ticket: Ticket,
        record: Record,
        committed: Option<SystemTime>,
        now: Instant,
    ) -> Result<(), SinkBusy> {
        if !self.may_produce(now) || self.holds_all_records() {
            return Err(SinkBusy(record));
        }
        let topic = self.topics.id(&record.topic);
        let bytes = wire_size(&record);
        let result = if self.pending.held.has(HoldQueueId::Topic(topic)) && !injected_bug!(OvertakesItsTopic) {
            SendResult::Wait(HoldQueueId::Topic(topic))
        } else {
            self.produce(ticket.0, topic, &record, committed, now)
        };
        if result == SendResult::Wait(HoldQueueId::Main) {
            return Err(SinkBusy(record));
        }
        let entry =
            PendingRecord::new(topic, record.partition_hash, bytes, now).with_times(record.timestamp, committed);
        self.pending.push(ticket.0, entry);
        let record = if matches!(result, SendResult::Wait(_)) { detached(record) } else { record };
        self.apply(result, ticket.0, topic, record, now);
        Ok(())
    }

    /// Holds the records of a topic that has had none so far. Returns false if the topic is already withheld.
    pub(crate) fn withhold(&mut self, topic: &Arc<str>) -> bool {
        let topic = self.topics.id(topic);
        self.topics.withheld.insert(topic)
    }

    pub(crate) fn stop_withholding(&mut self, topic: &Arc<str>) {
        let topic = self.topics.id(topic);
        self.topics.withheld.remove(&topic);
        self.pending.held.wake(HoldQueueId::Topic(topic));
    }

    fn holds_all_records(&self) -> bool {
        self.pending.held.has(HoldQueueId::Main) || self.pending.frozen_at().is_some()
    }

    fn may_produce(&self, now: Instant) -> bool {
        let SinkPhase::Producing { not_before } = &self.mode else { return injected_bug!(FeedsPastAFailure) };
        let is_backing_off = not_before.is_some_and(|at| now < at);
        let awaits_decision = !self.pending.undecided.is_empty();
        !is_backing_off && !awaits_decision && self.producers.accept_records(self.pending.is_idle())
    }

    /// Tries to produce a record. The caller must ensure that no earlier record of the same topic is in the main queue
    /// or in the topic's queue.
    fn produce(
        &mut self,
        ticket: usize,
        topic: TopicIndex,
        record: &Record,
        committed: Option<SystemTime>,
        now: Instant,
    ) -> SendResult {
        let info = match self.topics.ready(topic, self.pending.is_idle(), now, &*self.client) {
            Ok(info) => info,
            Err(TopicUnavailable::NotReady) => return SendResult::Wait(HoldQueueId::Topic(topic)),
            Err(TopicUnavailable::Blocked) => return SendResult::Wait(HoldQueueId::Main),
            Err(TopicUnavailable::SmallerBatches) => {
                let text = format!("the topic {:?} requires smaller batches", &*record.topic);
                self.drain("batch_size", text, false, now);
                return SendResult::Wait(HoldQueueId::Main);
            }
        };
        let held = &mut self.pending.held;
        if held.update_partition_count(topic, info.counts()) {
            return SendResult::Wait(HoldQueueId::Topic(topic));
        }
        let partition = record.partition(self.partitioner, info.counts());
        let queue = HoldQueueId::Partition(topic, partition);
        let would_overtake = held.first(queue).is_some_and(|first| first < ticket);
        if would_overtake && !injected_bug!(OvertakesItsPartition) {
            return SendResult::Wait(queue);
        }
        match self.deduplication.lookup(topic, partition, info.partitions, record, committed, &*self.client) {
            DuplicateLookup::Loading => return SendResult::Wait(HoldQueueId::Topic(topic)),
            DuplicateLookup::NoLeader => return SendResult::Wait(queue),
            DuplicateLookup::Duplicate => return SendResult::Duplicate,
            DuplicateLookup::New => {}
        }
        let bytes = wire_size(record);
        // The size is checked here, so that it does not depend on the producer whether a record is sent.
        if bytes + LIBRDKAFKA_OVERHEAD > self.record_bytes_max {
            return SendResult::Rejected(Code::MessageSizeTooLarge);
        }
        if is_oversize(bytes, info.max_message_bytes) {
            return self.produce_oversize(ticket, record, partition, now);
        }
        let destination = Destination { topic, partition, is_replicated: info.is_replicated() };
        // `now` can be older than `linger.ms`, and the record would then seem to fit into a batch that has left.
        self.producers.send(ticket, record, destination, now.max(Instant::now()))
    }

    /// An oversize record has its own producer, so it stays in order only if nothing else is in flight.
    fn produce_oversize(&mut self, ticket: usize, record: &Record, partition: u32, now: Instant) -> SendResult {
        if !self.pending.is_idle() {
            return SendResult::Wait(HoldQueueId::Main);
        }
        match self.producers.send_oversize(ticket, record, partition, &*self.client) {
            Ok(result) => result,
            Err(error) => {
                self.on_creation_error(&error, now);
                SendResult::Wait(HoldQueueId::Main)
            }
        }
    }

    fn apply(&mut self, result: SendResult, ticket: usize, topic: TopicIndex, record: Record, now: Instant) {
        match result {
            SendResult::InFlight { partition, generation } => {
                if self.pending.is_idle() {
                    self.brokers.silent_since = now;
                }
                self.pending.on_produced(ticket, partition, generation, now);
            }
            SendResult::Rejected(code) => {
                self.queue_failure(FailedReport::new(NO_GENERATION, ticket, code, record), now);
            }
            SendResult::Duplicate => {
                self.pending.duplicates.push(Ticket(ticket));
                self.pending.settle(ticket);
            }
            SendResult::Wait(queue) => {
                if matches!(queue, HoldQueueId::Partition(..)) {
                    self.pending.on_queued(ticket, now);
                }
                self.pending.held.push(queue, ticket, topic, record);
            }
        }
    }

    /// Produces the held records that are ready.
    pub(super) fn produce_held(&mut self, now: Instant) {
        self.produce_main_queue(now);
        for queue in self.pending.held.take_woken(now) {
            self.produce_queue(queue, now);
        }
    }

    fn produce_main_queue(&mut self, now: Instant) {
        while let Some((ticket, topic, record)) = self.take_first(HoldQueueId::Main, now) {
            let result = if self.pending.held.has(HoldQueueId::Topic(topic)) {
                SendResult::Wait(HoldQueueId::Topic(topic))
            } else {
                self.produce(ticket, topic, &record, self.pending.committed(ticket), now)
            };
            self.apply(result, ticket, topic, record, now);
            if matches!(result, SendResult::Wait(HoldQueueId::Main) | SendResult::Duplicate | SendResult::Rejected(_)) {
                return;
            }
        }
    }

    /// If the first record of the queue moves to a wider queue, the records behind it must follow.
    fn produce_queue(&mut self, queue: HoldQueueId, now: Instant) {
        while let Some((ticket, topic, record)) = self.take_first(queue, now) {
            let result = self.produce(ticket, topic, &record, self.pending.committed(ticket), now);
            self.apply(result, ticket, topic, record, now);
            match result {
                SendResult::Rejected(_) => return,
                SendResult::Wait(next) if next == queue => return,
                SendResult::Wait(HoldQueueId::Main) => self.pending.held.move_to_main(topic),
                SendResult::Wait(next @ HoldQueueId::Topic(_)) => _ = self.pending.held.move_partitions(topic, next),
                SendResult::Wait(HoldQueueId::Partition(..)) | SendResult::InFlight { .. } | SendResult::Duplicate => {}
            }
        }
    }

    /// Removes the first record of the queue, if it may be produced now.
    fn take_first(&mut self, queue: HoldQueueId, now: Instant) -> Option<(usize, TopicIndex, Record)> {
        let ticket = self.pending.held.first(queue)?;
        let is_frozen = self.pending.frozen_at().is_some_and(|frozen| ticket >= frozen);
        if is_frozen || !self.may_produce(now) {
            return None;
        }
        let (topic, record) = self.pending.held.remove(ticket)?;
        Some((ticket, topic, record))
    }
}

fn is_oversize(bytes: usize, limit: Option<usize>) -> bool {
    // A batch has a header of its own.
    limit.is_some_and(|limit| bytes + 128 > limit)
}
