//! Creates, replaces and closes the sink's producers.
//!
//! The *main producer* sends batches. After a broker has rejected a batch, it is replaced by one that *isolates*: it
//! sends one record at a time, to find the poison record.
//!
//! A separate producer sends records above their topic's size limit. Only the broker knows whether such a record fits,
//! because the limit applies after compression and may have changed, and each rejection would cost a restart of the
//! main producer. Nothing else is in flight meanwhile, which preserves the order.

use std::time::Duration;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use tokio::time::Instant;

use super::backoff;
use super::choice::ProducerChoice;
use super::flushing::FlushLimiter;
use super::held::HoldQueueId;
use super::isolation::Isolation;
use super::pending::PendingRecord;
use super::proof::{FailedProof, RequiredCluster};
use super::queueing::QueueWatch;
use super::turns::{Destination, PartitionId, Turns};
use crate::config::Settings;
use crate::kafka::client::{Client, RecordProducer, wire_size};
use crate::kafka::mailbox::DeliveredReport;
use crate::kafka::properties::ProducerFailureMode;
use crate::message::router::Record;

mod successor;

/// The time within which the main producer or the oversize producer must reach the cluster. It doubles with each
/// replacement, because the relay cannot continue without them however slow their connections are.
const CONNECT_WITHIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(80));

/// All producers of a sink.
pub(crate) struct Producers {
    main: Option<OpenProducer>,
    oversize: Option<OpenProducer>,
    /// A direct producer that connects while librdkafka still publishes. It gets no record before the next restart.
    successor: Option<OpenProducer>,
    cluster: RequiredCluster,
    /// Whether the main producer forms its own requests from all partitions, so that no record waits for its turn.
    pub(super) is_direct: bool,
    /// The producer that the next restart creates.
    pub(super) choice: ProducerChoice,
    pub(super) turns: Turns,
    pub(super) queueing: QueueWatch,
    /// This is `None` if the user has set `linger.ms`, which then applies to every record.
    flushes: Option<FlushLimiter>,
    /// The number of records since a flush was last considered.
    new_records: u32,
    /// The ticket and the generation of the oversize record that is in flight.
    oversize_in_flight: Option<(usize, u32)>,
    /// The time since which the main producer or the oversize producer has been connecting.
    connecting_since: Option<Instant>,
    /// The number of consecutive producers that have not reached the cluster in time.
    connect_timeouts: u32,
    last_generation: u32,
    pub(super) isolation: Isolation,
}

struct OpenProducer {
    producer: Box<dyn RecordProducer>,
    kind: ProducerFailureMode,
    /// The number that the producer's delivery reports carry.
    generation: u32,
    created_at: Instant,
}

/// The result of an attempt to produce a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    InFlight {
        partition: u32,
        generation: u32,
    },
    /// The topic already contains the record.
    Duplicate,
    /// The record must wait in this queue.
    Wait(HoldQueueId),
    Rejected(Code),
}

impl Producers {
    pub(crate) fn new(settings: &Settings) -> Producers {
        let choice = ProducerChoice::new(settings);
        let has_own_linger = settings.kafka.properties.contains_key("linger.ms");
        Producers {
            main: None,
            oversize: None,
            successor: None,
            cluster: RequiredCluster::default(),
            is_direct: choice.is_direct(),
            choice,
            turns: Turns::new(settings),
            queueing: QueueWatch::default(),
            flushes: if has_own_linger { None } else { Some(FlushLimiter::default()) },
            new_records: 0,
            oversize_in_flight: None,
            connecting_since: None,
            connect_timeouts: 0,
            last_generation: 0,
            isolation: Isolation::default(),
        }
    }

    /// Closes all producers, and starts a new main producer.
    pub(crate) fn restart(&mut self, batch_size: usize, client: &dyn Client) -> KafkaResult<()> {
        let kind = if self.isolation.is_on() {
            ProducerFailureMode::Isolating
        } else {
            ProducerFailureMode::Gapless { batch_size }
        };
        self.is_direct = self.choice.is_direct();
        let successor = if self.is_direct { self.successor.take_if(|successor| successor.kind == kind) } else { None };
        self.close();
        self.turns.set_batch_size(batch_size);
        self.main = Some(match successor {
            Some(successor) => successor,
            None => self.create(kind, self.is_direct, client)?,
        });
        self.connecting_since = Some(Instant::now());
        Ok(())
    }

    fn create(&mut self, kind: ProducerFailureMode, is_direct: bool, client: &dyn Client) -> KafkaResult<OpenProducer> {
        self.last_generation = self.last_generation.wrapping_add(1);
        let producer = client.producer(kind, is_direct, self.last_generation)?;
        Ok(OpenProducer { producer, kind, generation: self.last_generation, created_at: Instant::now() })
    }

    /// Closes all producers. Their remaining records are reported as failed.
    pub(crate) fn close(&mut self) {
        self.connecting_since = None;
        self.oversize_in_flight = None;
        self.turns.reset();
        self.queueing = QueueWatch::default();
        close(&mut self.main);
        close(&mut self.oversize);
        close(&mut self.successor);
    }

    /// Sets the cluster that all producers must reach.
    pub(crate) fn require_cluster(&mut self, id: &str) {
        self.cluster.set(id);
    }

    /// Checks the main producer and the oversize producer while they connect, and closes one that has failed to. Returns
    /// `None` unless that has been decided just now.
    pub(crate) fn check_connecting(&mut self, now: Instant) -> Option<Result<(), FailedProof>> {
        let since = self.connecting_since?;
        let unproven = self.with_generations().find(|(producer, _)| !self.cluster.is_reached_by(*producer));
        let Some((producer, generation)) = unproven else {
            self.connecting_since = None;
            self.connect_timeouts = 0;
            return Some(Ok(()));
        };
        let failure = self.cluster.failure(producer, since, backoff(CONNECT_WITHIN, self.connect_timeouts), now)?;
        if failure == FailedProof::NotConnected {
            self.connect_timeouts = self.connect_timeouts.saturating_add(1);
        }
        self.connecting_since = None;
        if self.main.as_ref().is_some_and(|main| main.generation == generation) {
            self.close();
        } else {
            close(&mut self.oversize);
        }
        Some(Err(failure))
    }

    pub(crate) fn purge_queues(&self) {
        for (producer, _) in self.with_generations() {
            producer.purge_queue();
        }
    }

    /// Returns the producers that may have records, beginning with the main one.
    pub(crate) fn with_generations(&self) -> impl Iterator<Item = (&dyn RecordProducer, u32)> {
        self.main.iter().chain(&self.oversize).map(|open| (&*open.producer as &dyn RecordProducer, open.generation))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.main.is_some()
    }

    fn kind(&self) -> Option<ProducerFailureMode> {
        self.main.as_ref().map(|main| main.kind)
    }

    pub(crate) fn are_outdated(&self) -> bool {
        self.main.as_ref().is_some_and(|main| main.producer.is_outdated())
    }

    pub(crate) fn fatal_error(&self) -> Option<Code> {
        self.main.as_ref()?.producer.fatal_error()
    }

    /// Returns false while a record that must be alone is in flight. `idle` means that no record is in flight.
    pub(crate) fn accept_records(&self, idle: bool) -> bool {
        let has_isolated_in_flight = !idle && self.isolation.is_on();
        !has_isolated_in_flight && self.oversize_in_flight.is_none()
    }

    pub(crate) fn send(
        &mut self,
        ticket: usize,
        record: &Record,
        destination: Destination,
        now: Instant,
    ) -> SendResult {
        let Destination { topic, partition, .. } = destination;
        let Some(main) = self.main.as_ref().filter(|main| self.cluster.is_reached_by(&*main.producer)) else {
            return SendResult::Wait(HoldQueueId::Main);
        };
        let bytes = wire_size(record);
        if !self.is_direct && !self.turns.admit(ticket, bytes, destination, now) {
            return SendResult::Wait(HoldQueueId::Partition(topic, partition));
        }
        if let Err(code) = main.producer.send(ticket, record, partition) {
            return result_of_error(code);
        }
        if !self.is_direct {
            self.turns.on_sent(ticket, bytes, (topic, partition), now);
        }
        self.new_records = self.new_records.saturating_add(1);
        SendResult::InFlight { partition, generation: main.generation }
    }

    pub(crate) fn flush_if_quiet(&mut self, now: Instant) {
        let (Some(main), Some(limiter)) = (&self.main, &mut self.flushes) else { return };
        let records = std::mem::take(&mut self.new_records);
        if records == 0 {
            return;
        }
        // A flush costs the direct producer nothing, because its records gather while a request is in flight.
        if self.is_direct || limiter.admits(records, self.turns.broker_count(), now) {
            main.producer.flush();
        }
    }

    /// Fails if the producer cannot be created.
    pub(crate) fn send_oversize(
        &mut self,
        ticket: usize,
        record: &Record,
        partition: u32,
        client: &dyn Client,
    ) -> KafkaResult<SendResult> {
        let oversize = match self.oversize.take() {
            Some(existing) => existing,
            None => {
                self.connecting_since.get_or_insert_with(Instant::now);
                self.create(ProducerFailureMode::Isolating, self.is_direct, client)?
            }
        };
        let OpenProducer { producer, generation, .. } = self.oversize.insert(oversize);
        if !self.cluster.is_reached_by(&**producer) {
            return Ok(SendResult::Wait(HoldQueueId::Main));
        }
        if let Err(code) = producer.send(ticket, record, partition) {
            self.oversize_in_flight = None;
            return Ok(result_of_error(code));
        }
        self.oversize_in_flight = Some((ticket, *generation));
        Ok(SendResult::InFlight { partition, generation: *generation })
    }

    /// Returns false if the report is about another record.
    pub(crate) fn on_oversize_report(&mut self, ticket: usize, generation: u32) -> bool {
        let is_oversize = self.oversize_in_flight == Some((ticket, generation));
        if is_oversize {
            self.oversize_in_flight = None;
        }
        is_oversize
    }

    /// Notes an acknowledgement, and returns a partition that has been waiting for the connection.
    pub(crate) fn on_delivery(
        &mut self,
        record: &PendingRecord,
        report: &DeliveredReport,
        now: Instant,
    ) -> Option<PartitionId> {
        if self.on_oversize_report(report.ticket, report.generation) {
            return None;
        }
        let partition = (record.topic, record.partition);
        if !self.is_direct && !self.isolation.is_on() {
            self.queueing.on_delivery(partition, report.broker, record.sent_at, report.at);
        }
        self.turns.on_delivery(partition, report.broker, now)
    }

    /// Whether the producer stays usable after a poison record. An isolating producer does, so that many poison records
    /// do not cost a restart each.
    pub(crate) fn survives_poison(&self) -> bool {
        self.kind() == Some(ProducerFailureMode::Isolating) && self.isolation.is_on() && self.fatal_error().is_none()
    }

    pub(crate) fn was_alone_in_batch(&self, record: &Record) -> bool {
        match self.kind() {
            _ if injected_bug!(BlamesTheBatch) => true,
            Some(ProducerFailureMode::Gapless { batch_size }) => wire_size(record) >= batch_size,
            Some(ProducerFailureMode::Isolating) => true,
            None => false,
        }
    }
}

fn close(producer: &mut Option<OpenProducer>) {
    if let Some(open) = producer.take() {
        open.producer.close();
    }
}

fn result_of_error(code: Code) -> SendResult {
    if code == Code::QueueFull { SendResult::Wait(HoldQueueId::Main) } else { SendResult::Rejected(code) }
}
