//! Simulates how librdkafka's idempotent producer handles a response: it retries, reports, or fails fatally.

use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;
use walpost::kafka::mailbox::FailedReport;
use walpost::kafka::properties::ProducerFailureMode;

use super::broker::ProduceResponse;
use super::producer::{ProduceRequest, QueuedRecord};
use crate::log::RowId;
use crate::world::WorldState;

const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The broker's message for the valid records of a rejected batch.
const INNOCENT: &str = "Failed to append record because it was part of a batch which had one more more invalid records";
const CULPRIT: &str = "Compacted topic cannot accept message without key";

impl WorldState {
    pub fn answered(&mut self, id: u64, now: Instant) {
        if self.kafka.requests.get(&id).is_none_or(|request| request.muted) {
            return;
        }
        let Some(mut request) = self.kafka.requests.remove(&id) else { return };
        let number = request.producer;
        let producer = &mut self.kafka.producers[number];
        producer.links[request.broker].in_flight -= 1;
        let Some(part) = producer.parts.get_mut(&(request.topic, request.partition)) else { return };
        part.out.retain(|out| *out != id);
        let next = request.first + request.records.len() as u64;
        let Some(answer) = request.answer.take() else { return };
        match answer {
            ProduceResponse::Stored { offset } | ProduceResponse::Duplicate { offset } if offset >= 0 => {
                self.succeeded(request, offset, next);
            }
            // The broker only says that the batch was stored before.
            ProduceResponse::Stored { .. } | ProduceResponse::Duplicate { .. } => {
                (part.next_ack, part.next_err) = (next, next);
                self.acknowledge(number, request.broker, request.messages, -1);
            }
            ProduceResponse::Again { stored } => {
                part.next_err = next;
                part.not_before = Some(now + RETRY_AFTER);
                self.put_back(number, request.topic, request.partition, request.messages, stored);
            }
            ProduceResponse::OutOfOrder => self.out_of_order(request, next),
            ProduceResponse::Refused { code, culprit } => {
                part.next_err = next;
                self.refused(request, code, culprit);
            }
        }
        self.wake_producer(number, Duration::ZERO);
    }

    fn succeeded(&mut self, request: ProduceRequest, offset: i64, next: u64) {
        let number = request.producer;
        let producer = &mut self.kafka.producers[number];
        let Some(part) = producer.parts.get_mut(&(request.topic, request.partition)) else { return };
        let (first, last) = match (request.messages.first(), request.messages.last()) {
            (Some(first), Some(last)) => (first.number, last.number),
            _ => return,
        };
        let mut implied = Vec::new();
        let mut inconsistent = false;
        if part.acked + 1 < first {
            // librdkafka infers that the earlier batches were stored, or the broker would have rejected this one.
            let count = part.queue.partition_point(|queued| queued.number <= last);
            implied.extend(part.queue.drain(..count));
        } else if request.first != part.next_ack && request.first == part.next_err {
            inconsistent = true;
        }
        if !inconsistent {
            if part.next_err == part.next_ack {
                part.next_err = next;
            }
            part.next_ack = next;
        }
        part.acked = part.acked.max(last);
        self.acknowledge(number, request.broker, implied, -1);
        self.acknowledge(number, request.broker, request.messages, offset);
        if inconsistent {
            self.dies(number, "a batch succeeded although it was expected to fail");
        }
    }

    /// Reports success. `offset` is negative if it is unknown.
    fn acknowledge(&mut self, number: usize, broker: usize, messages: Vec<QueuedRecord>, offset: i64) {
        for (index, message) in messages.into_iter().enumerate() {
            let lost = self.plan.rates.lost_reports;
            if self.happens(lost) {
                self.note(|| format!("producer {number}: the report of row {} is lost", message.in_request.row));
                continue;
            }
            let QueuedRecord { ticket, in_request, mut record, .. } = message;
            let row = in_request.row;
            let offset = if offset < 0 { -1 } else { offset + index as i64 };
            if offset >= 0 {
                self.note_delivery(number, ticket, row);
            }
            let producer = &self.kafka.producers[number];
            record.partition_hash = 0;
            producer.mailbox.acknowledged(producer.generation, ticket, offset, Some(broker as i32), || record);
            if offset < 0 {
                self.note(|| format!("producer {number}: row {row} is reported as stored, without an offset"));
            }
        }
    }

    /// Notes that the relay is about to learn of a delivery.
    pub fn note_delivery(&mut self, number: usize, ticket: usize, row: RowId) {
        let relay = &mut self.relays[self.kafka.producers[number].process as usize];
        relay.window.settled(ticket);
        relay.delivered_at = Instant::now();
        self.ledger.told(row, number as u32);
    }

    /// Reports a failure. As in librdkafka, the returned record lacks its partition hash.
    pub fn report_failure(&mut self, number: usize, message: QueuedRecord, code: Code, detail: Option<String>) {
        let producer = &self.kafka.producers[number];
        let QueuedRecord { ticket, possibly_stored, mut record, in_request, .. } = message;
        record.partition_hash = 0;
        let report = FailedReport {
            generation: producer.generation,
            ticket,
            code,
            detail,
            possibly_persisted: possibly_stored,
            without_offset: false,
            record,
        };
        self.pass_failure(number, in_request.row, report);
    }

    /// Passes the report of a failure to the relay, unless it is lost.
    pub fn pass_failure(&mut self, number: usize, row: RowId, report: FailedReport) {
        let FailedReport { ticket, code, possibly_persisted: possibly_stored, .. } = report;
        let lost = self.plan.rates.lost_reports;
        if self.happens(lost) {
            self.note(|| format!("producer {number}: the report of row {row} is lost"));
            return;
        }
        self.note(|| format!("producer {number}: row {row} failed: {code}, possibly stored: {possibly_stored}"));
        let producer = &self.kafka.producers[number];
        let window = &mut self.relays[producer.process as usize].window;
        window.failed(ticket, code);
        if self.ledger.parked_rows.contains(&row) {
            // The row was published from the parked table, where it may stay if an earlier one of its queue was
            // rejected.
            window.elsewhere(row);
        }
        producer.mailbox.put(|inbox| inbox.failed.push(report));
    }

    fn out_of_order(&mut self, request: ProduceRequest, next: u64) {
        let number = request.producer;
        let topic = request.topic;
        let partition = request.partition;
        let Some(part) = self.kafka.producers[number].parts.get_mut(&(topic, partition)) else { return };
        if request.first > part.next_ack {
            // An earlier batch was rejected, so both are sent again with a new epoch, after the usual backoff.
            part.next_err = next;
            part.not_before = Some(Instant::now() + RETRY_AFTER);
            self.put_back(number, topic, partition, request.messages, false);
            self.kafka.producers[number].bumping = true;
            return;
        }
        for mut message in request.messages {
            message.possibly_stored = true;
            self.report_failure(number, message, Code::OutOfOrderSequenceNumber, None);
        }
        self.dies(number, "its sequence number differs from the broker's");
    }

    fn refused(&mut self, request: ProduceRequest, code: Code, culprit: Option<usize>) {
        let number = request.producer;
        for (index, message) in request.messages.into_iter().enumerate() {
            let detail = culprit.map(|culprit| if culprit == index { CULPRIT } else { INNOCENT }.to_owned());
            self.report_failure(number, message, code, detail);
        }
        if code == Code::TopicAuthorizationFailed {
            self.kafka.producers[number].bad_topics.insert(request.topic);
        }
        match self.kafka.producers[number].kind {
            ProducerFailureMode::Gapless { .. } => {
                self.dies(number, "a rejected batch left a gap in its sequence numbers")
            }
            ProducerFailureMode::Isolating => self.kafka.producers[number].bumping = true,
        }
    }

    /// Raises a fatal error. Unsent records are returned. Records in flight may later return to the queue, and stay
    /// there.
    fn dies(&mut self, number: usize, why: &str) {
        if std::mem::replace(&mut self.kafka.producers[number].dead, true) {
            return;
        }
        self.note(|| format!("producer {number} has a fatal error: {why}"));
        self.purge_queue(number);
    }
}
