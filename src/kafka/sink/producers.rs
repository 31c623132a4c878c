//! The sink's producers. The main one sends batches, or *isolates* (sends one record at a time) to find the poison record
//! of a rejected batch.
//!
//! A second one sends records above their topic's size limit. Only the broker knows whether such a record fits (the limit
//! applies after compression, and may have changed), and each rejection would cost a restart of the main producer. Nothing
//! else is in flight meanwhile, which keeps the order.

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use tokio::time::Instant;

use super::partitions::PartitionStates;
use super::pending::wire_size;
use crate::kafka::TopicId;
use crate::kafka::client::{Client, Produce};
use crate::kafka::properties::ProducerKind;
use crate::message::router::Record;

/// Batching resumes after this many deliveries.
const ISOLATED_DELIVERIES: usize = 1_000;

#[derive(Default)]
pub struct Producers {
    main: Option<(Box<dyn Produce>, ProducerKind)>,
    /// Of the main producer.
    pub generation: u32,
    pub partitions: PartitionStates,
    /// With its generation.
    oversize: Option<(Box<dyn Produce>, u32)>,
    /// Ticket and generation.
    oversize_in_flight: Option<(usize, u32)>,
    last_generation: u32,
    /// Deliveries left until batching resumes.
    isolated_left: usize,
}

/// The result of an attempt to produce a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendResult {
    InFlight {
        partition: u32,
        generation: u32,
    },
    /// Its topic already contains it.
    Duplicate,
    /// It must wait, with later records of its topic.
    TopicNotReady,
    /// It must wait, with all later records.
    Blocked,
    Rejected(Code),
}

impl Producers {
    /// Closes both producers and creates a new main one.
    pub fn restart(&mut self, batch_size: usize, client: &dyn Client) -> KafkaResult<()> {
        self.close();
        self.partitions.close_all();
        self.last_generation = self.last_generation.wrapping_add(1);
        self.generation = self.last_generation;
        let kind = if self.isolated_left > 0 { ProducerKind::Isolating } else { ProducerKind::Gapless { batch_size } };
        self.main = Some((client.producer(kind, self.generation)?, kind));
        Ok(())
    }

    pub fn close(&mut self) {
        self.oversize_in_flight = None;
        self.main.take().into_iter().for_each(|(producer, _)| producer.close());
        self.oversize.take().into_iter().for_each(|(producer, _)| producer.close());
    }

    pub fn purge_queues(&self) {
        self.main.iter().for_each(|(producer, _)| producer.purge_queue());
        self.oversize.iter().for_each(|(producer, _)| producer.purge_queue());
    }

    pub fn is_open(&self) -> bool {
        self.main.is_some()
    }

    pub fn are_outdated(&self) -> bool {
        self.main.as_ref().is_some_and(|(producer, _)| producer.is_outdated())
    }

    pub fn fatal_error(&self) -> Option<Code> {
        self.main.as_ref()?.0.fatal_error()
    }

    /// False while a record that must be alone is in flight.
    pub fn have_room(&self, idle: bool) -> bool {
        (idle || self.isolated_left == 0) && self.oversize_in_flight.is_none()
    }

    pub fn send(&mut self, ticket: usize, record: &Record, topic: TopicId, partition: u32, now: Instant) -> SendResult {
        let Some((producer, _)) = &self.main else { return SendResult::Blocked };
        if !self.partitions.accepts(topic, partition) && !injected_bug!(ForgetsTheFirstRecord) {
            return SendResult::TopicNotReady;
        }
        let sent = producer.send(ticket, record, partition);
        if sent.is_ok() {
            self.partitions.produced(topic, partition, ticket, now);
        }
        send_result(sent, partition, self.generation)
    }

    /// Fails if the producer cannot be created.
    pub fn send_oversize(
        &mut self,
        ticket: usize,
        record: &Record,
        partition: u32,
        client: &dyn Client,
    ) -> KafkaResult<SendResult> {
        let (producer, generation) = match &mut self.oversize {
            Some(oversize) => oversize,
            none => {
                self.last_generation = self.last_generation.wrapping_add(1);
                none.insert((client.producer(ProducerKind::Isolating, self.last_generation)?, self.last_generation))
            }
        };
        let sent = producer.send(ticket, record, partition);
        self.oversize_in_flight = sent.is_ok().then_some((ticket, *generation));
        Ok(send_result(sent, partition, *generation))
    }

    /// False if the report is about another record.
    pub fn on_oversize_report(&mut self, ticket: usize, generation: u32) -> bool {
        self.oversize_in_flight.take_if(|own| *own == (ticket, generation)).is_some()
    }

    /// Takes full effect with the next restart.
    pub fn set_isolation(&mut self, isolate: bool) {
        self.isolated_left = if isolate { ISOLATED_DELIVERIES } else { 0 };
    }

    /// Counts a delivery.
    pub fn delivery_ends_isolation(&mut self) -> bool {
        let last = self.isolated_left == 1;
        self.isolated_left = self.isolated_left.saturating_sub(1);
        last
    }

    /// An isolating producer stays usable, so that many poison records do not cost a restart each.
    pub fn survives_poison(&self) -> bool {
        let isolating = matches!(self.main, Some((_, ProducerKind::Isolating)));
        isolating && self.isolated_left > 0 && self.fatal_error().is_none()
    }

    pub fn was_alone_in_batch(&self, record: &Record) -> bool {
        match self.main {
            _ if injected_bug!(BlamesTheBatch) => true,
            Some((_, ProducerKind::Gapless { batch_size })) => wire_size(record) >= batch_size,
            Some((_, ProducerKind::Isolating)) => true,
            None => false,
        }
    }
}

fn send_result(sent: Result<(), Code>, partition: u32, generation: u32) -> SendResult {
    match sent {
        Ok(()) => SendResult::InFlight { partition, generation },
        Err(Code::QueueFull) => SendResult::Blocked,
        Err(code) => SendResult::Rejected(code),
    }
}
