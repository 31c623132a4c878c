//! Creates, replaces and closes the sink's producers.
//!
//! The producers of the [`ProducerPool`] send batches. After a broker has rejected a batch, a single producer
//! *isolates* instead: it sends one record at a time, to find the poison record.
//!
//! A separate producer sends records above their topic's size limit. Only the broker knows whether such a record fits,
//! because the limit applies after compression and may have changed, and each rejection would cost a restart of the
//! pool. Nothing else is in flight meanwhile, which preserves the order.
//!
//! With the direct producer, the pool never has a second member, and no record waits for its turn.
//!
//! A failure normally replaces all producers. If only an additional producer has failed, the first one is *spared*,
//! because new connections may be impossible while its own still work.

use std::time::Duration;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use tokio::time::Instant;

use super::backoff;
use super::choice::ProducerChoice;
use super::held::HoldQueueId;
use super::isolation::Isolation;
use super::pending::PendingRecord;
use super::pool::connection_load::PartitionId;
use super::pool::flushing::FlushLimiter;
use super::pool::member::MemberSettings;
use super::pool::sizer::PoolSizer;
use super::pool::{Destination, NotSent, ProducerPool};
use super::proof::FailedProof;
use crate::config::Settings;
use crate::kafka::client::{Client, RecordProducer, wire_size};
use crate::kafka::mailbox::DeliveredReport;
use crate::kafka::properties::{PoolRole, ProducerFailureMode};
use crate::message::router::Record;

mod probe;

/// The time within which the first producer or the oversize producer must reach the cluster. It doubles with each
/// replacement, because the relay cannot continue without them however slow their connections are.
const CONNECT_WITHIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(80));
/// The first producer counts as working if it has not waited longer for an acknowledgement.
const WORKING_WITHIN: Duration = Duration::from_secs(3);

/// All producers of a sink. Each has a *generation*, a number that its delivery reports carry.
pub(crate) struct Producers {
    pool: ProducerPool,
    /// Whether the producer forms its own requests from all partitions, so that it needs no help from the pool.
    pub(super) is_direct: bool,
    /// The producer that the next restart creates.
    pub(super) choice: ProducerChoice,
    /// A direct producer that only shows whether it can reach the cluster, and the time of its creation.
    probe: Option<(Box<dyn RecordProducer>, Instant)>,
    sizer: PoolSizer,
    /// This is `None` if the user has set `linger.ms`, which then applies to every record.
    flushes: Option<FlushLimiter>,
    first_settings: MemberSettings,
    additional_settings: MemberSettings,
    backlog_settings: MemberSettings,
    /// The kind of the pool's producers, or `None` while the pool is closed.
    kind: Option<ProducerFailureMode>,
    /// The producer for oversize records, with its generation.
    oversize: Option<(Box<dyn RecordProducer>, u32)>,
    /// The ticket and the generation of the oversize record that is in flight.
    oversize_in_flight: Option<(usize, u32)>,
    /// The time since which the first producer or the oversize producer has been connecting.
    connecting_since: Option<Instant>,
    /// The number of consecutive producers that have not reached the cluster in time.
    connect_timeouts: u32,
    /// Whether the current drain leaves the first producer running.
    spares_first: bool,
    last_generation: u32,
    pub(super) isolation: Isolation,
    /// A size that overrides the sizer's.
    #[cfg(feature = "simulation")]
    pub scripted_size: Option<Box<dyn FnMut(Instant) -> usize + Send>>,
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
    pub(crate) fn new(settings: &Settings, now: Instant) -> Producers {
        let choice = ProducerChoice::new(settings, now);
        let has_own_linger = settings.kafka.properties.contains_key("linger.ms");
        Producers {
            pool: ProducerPool::default(),
            is_direct: choice.is_direct(),
            choice,
            probe: None,
            sizer: PoolSizer::new(settings.kafka.max_producers, now),
            flushes: if has_own_linger { None } else { Some(FlushLimiter::default()) },
            first_settings: MemberSettings::new(settings, PoolRole::First),
            additional_settings: MemberSettings::new(settings, PoolRole::Additional),
            backlog_settings: MemberSettings::new(settings, PoolRole::Backlog),
            kind: None,
            oversize: None,
            oversize_in_flight: None,
            connecting_since: None,
            connect_timeouts: 0,
            spares_first: false,
            last_generation: 0,
            isolation: Isolation::default(),
            #[cfg(feature = "simulation")]
            scripted_size: None,
        }
    }

    /// Closes all producers, and starts a pool of one.
    pub(crate) fn restart(&mut self, batch_size: usize, client: &dyn Client) -> KafkaResult<()> {
        self.close();
        self.is_direct = self.choice.is_direct();
        self.sizer.shrink_to(1, Instant::now());
        let kind = if self.isolation.is_on() {
            ProducerFailureMode::Isolating
        } else {
            ProducerFailureMode::Gapless { batch_size, role: PoolRole::First }
        };
        let (producer, generation) = self.create(kind, client)?;
        self.pool.open(producer, generation, self.first_settings, batch_size);
        self.kind = Some(kind);
        self.connecting_since = Some(Instant::now());
        Ok(())
    }

    fn create(
        &mut self,
        kind: ProducerFailureMode,
        client: &dyn Client,
    ) -> KafkaResult<(Box<dyn RecordProducer>, u32)> {
        self.last_generation = self.last_generation.wrapping_add(1);
        Ok((client.producer(kind, self.is_direct, self.last_generation)?, self.last_generation))
    }

    pub(crate) fn close(&mut self) {
        self.kind = None;
        self.connecting_since = None;
        self.spares_first = false;
        self.pool.close();
        self.oversize_in_flight = None;
        self.close_oversize();
        self.close_probe();
    }

    fn close_oversize(&mut self) {
        if let Some((producer, _)) = self.oversize.take() {
            producer.close();
        }
    }

    /// Sets the cluster that all producers must reach.
    pub(crate) fn require_cluster(&mut self, id: &str) {
        self.pool.cluster.set(id);
    }

    /// Checks the first producer and the oversize producer while they connect, and closes one that has failed to. Returns
    /// `None` unless that has been decided just now.
    pub(crate) fn check_connecting(&mut self, now: Instant) -> Option<Result<(), FailedProof>> {
        let since = self.connecting_since?;
        let cluster = &self.pool.cluster;
        let oversize = self.oversize.as_ref().map(|(producer, _)| &**producer);
        let mut essential = self.pool.producers().take(1).chain(oversize).enumerate();
        let unproven = essential.find(|(_, producer)| !cluster.is_reached_by(*producer));
        drop(essential);
        let Some((index, producer)) = unproven else {
            self.connecting_since = None;
            self.connect_timeouts = 0;
            return Some(Ok(()));
        };
        let failure = cluster.failure(producer, since, backoff(CONNECT_WITHIN, self.connect_timeouts), now)?;
        if failure == FailedProof::NotConnected {
            self.connect_timeouts = self.connect_timeouts.saturating_add(1);
        }
        self.connecting_since = None;
        let is_first_producer = index == 0;
        if is_first_producer {
            self.close();
        } else {
            self.close_oversize();
        }
        Some(Err(failure))
    }

    /// Whether the user has left `linger.ms` to walpost.
    fn has_default_linger(&self) -> bool {
        self.flushes.is_some()
    }

    /// Notes whether there is a backlog, and for how many partitions it has records waiting.
    pub(crate) fn set_backlog(&mut self, is_backlog: bool, partitions: usize) {
        self.pool.is_backlog = is_backlog && self.has_default_linger();
        self.sizer.set_backlog(if self.pool.is_backlog { partitions } else { 0 });
    }

    /// Takes the next step towards the size that the pool should have. The sink must be producing.
    pub(crate) fn resize_pool(&mut self, is_throttled: bool, client: &dyn Client, now: Instant) {
        if self.is_direct {
            return;
        }
        let Some(ProducerFailureMode::Gapless { batch_size, .. }) = self.kind else { return };
        if let Some(failure) = self.pool.close_failed_starts(now) {
            let why = match failure {
                FailedProof::OtherCluster(other) => other.reason,
                FailedProof::NotConnected => "it could not connect to a broker".to_owned(),
            };
            tracing::warn!("walpost continues without an additional Kafka producer, and tries again later: {why}");
            self.sizer.shrink_to(self.pool.active_count(), now);
        }
        let size = self.sizer.size(self.pool.active_count(), is_throttled, now);
        #[cfg(feature = "simulation")]
        let size = self.scripted_size.as_mut().map_or(size, |scripted| scripted(now));
        let settings = if self.pool.is_backlog { self.backlog_settings } else { self.additional_settings };
        if self.pool.wants_producer(size, now) {
            match self.create(ProducerFailureMode::Gapless { batch_size, role: settings.role }, client) {
                Ok((producer, generation)) => self.pool.add(producer, generation, settings, now),
                Err(error) => {
                    tracing::warn!(%error, "could not create an additional Kafka producer");
                    self.sizer.shrink_to(self.pool.active_count(), now);
                }
            }
        }
        self.pool.resize(size, now);
    }

    pub(crate) fn pool_size(&self) -> usize {
        self.pool.active_count()
    }

    pub(crate) fn is_pool_exhausted(&self, duration: Duration, now: Instant) -> bool {
        !self.is_direct && self.sizer.is_exhausted(duration, now)
    }

    /// Resets the pool after a drain, so that a partition whose first record was rejected no longer waits for it.
    pub(crate) fn on_drained(&mut self) {
        self.pool.reset();
    }

    pub(crate) fn purge_queues(&self) {
        // A purge leaves a gap in a producer's sequence numbers, so a spared producer delivers its queue.
        let spared = if self.spares_first { 1 } else { 0 };
        for producer in self.pool.producers().skip(spared) {
            producer.purge_queue();
        }
        if let Some((producer, _)) = &self.oversize {
            producer.purge_queue();
        }
    }

    /// Whether there are additional producers, and the first one works.
    pub(crate) fn can_spare_first(&self, now: Instant) -> bool {
        let has_additional = self.pool.producers().count() > 1;
        if !has_additional || self.oversize_in_flight.is_some() {
            return false;
        }
        let has_failed = self.pool.producers().next().is_some_and(|first| first.fatal_error().is_some());
        let is_silent = self.pool.first_silent_since().is_some_and(|since| now >= since + WORKING_WITHIN);
        !has_failed && !is_silent
    }

    /// Lowers the pool's maximum if an additional producer seems to be refused by a broker, and returns the new one.
    pub(crate) fn limit_if_refused(&mut self, oldest_sent_at: Instant, now: Instant) -> Option<usize> {
        let is_refused = now > oldest_sent_at + WORKING_WITHIN
            && self.can_spare_first(now)
            && self.pool.lacks_connection(now - WORKING_WITHIN);
        if is_refused { Some(self.sizer.halve_limit(now)) } else { None }
    }

    /// Decides whether the drain that begins now leaves the first producer running.
    pub(crate) fn spare_first(&mut self, now: Instant) {
        self.spares_first = self.can_spare_first(now);
    }

    /// Notes a failed record. The first producer is not spared if it was its own, or if the cause concerns all producers.
    pub(crate) fn on_failure(&mut self, generation: u32, concerns_all: bool) {
        if concerns_all || self.pool.is_first(generation) {
            self.spares_first = false;
        }
    }

    pub(crate) fn stop_sparing_first(&mut self) {
        self.spares_first = false;
    }

    /// Stops sparing the first producer if it still has records in flight, because all other records wait for them.
    pub(crate) fn stop_waiting_for_first(&mut self) {
        if self.pool.first_silent_since().is_some() {
            self.spares_first = false;
        }
    }

    /// Closes the producers that a drain replaces.
    pub(crate) fn close_drained(&mut self) {
        if self.spares_first { self.pool.close_additional() } else { self.close() }
    }

    /// Ends a drain by reducing the pool to its first producer. Returns false if that one must be replaced, too.
    pub(crate) fn keep_first(&mut self, now: Instant) -> bool {
        if !self.spares_first {
            return false;
        }
        self.spares_first = false;
        self.pool.close_additional();
        self.sizer.shrink_to(1, now);
        // The drain has purged the oversize producer, too.
        self.close_oversize();
        self.fatal_error().is_none()
    }

    pub(crate) fn with_generations(&self) -> impl Iterator<Item = (&dyn RecordProducer, u32)> {
        let oversize =
            self.oversize.iter().map(|(producer, generation)| (&**producer as &dyn RecordProducer, *generation));
        self.pool.with_generations().chain(oversize)
    }

    pub(crate) fn last_broker(&mut self, partition: PartitionId) -> Option<i32> {
        self.pool.last_broker(partition)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.kind.is_some()
    }

    pub(crate) fn are_outdated(&self) -> bool {
        self.pool.producers().any(RecordProducer::is_outdated)
    }

    pub(crate) fn fatal_error(&self) -> Option<Code> {
        self.pool.producers().find_map(RecordProducer::fatal_error)
    }

    /// Returns since when one of the pool's producers has waited for an acknowledgement.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.pool.silent_since()
    }

    /// Returns false while a record that must be alone is in flight. `idle` means that no record is in flight.
    pub(crate) fn accept_records(&self, idle: bool) -> bool {
        let has_isolated_in_flight = !idle && self.isolation.is_on();
        !has_isolated_in_flight && self.oversize_in_flight.is_none()
    }

    /// Whether a record for this destination would begin its partition's turn on a connection.
    pub(crate) fn would_begin_turn(&mut self, destination: Destination) -> bool {
        !self.is_direct && destination.is_replicated && !self.pool.has_in_flight(destination)
    }

    pub(crate) fn send(
        &mut self,
        ticket: usize,
        record: &Record,
        destination: Destination,
        now: Instant,
    ) -> SendResult {
        let Destination { topic, partition, is_replicated } = destination;
        if self.is_direct {
            return match self.pool.send_without_turns(ticket, record, partition, now) {
                Ok(generation) => SendResult::InFlight { partition, generation },
                Err(code) => result_of_error(code),
            };
        }
        match self.pool.send(ticket, record, destination, now) {
            Ok(placement) => {
                self.sizer.on_send(placement, is_replicated);
                SendResult::InFlight { partition, generation: placement.generation }
            }
            Err(NotSent::PartitionBusy) => SendResult::Wait(HoldQueueId::Partition(topic, partition)),
            Err(NotSent::Producer(code)) => result_of_error(code),
        }
    }

    pub(crate) fn flush_if_quiet(&mut self, now: Instant) {
        if let Some(limiter) = &mut self.flushes {
            // A flush costs the direct producer nothing, because its records gather while a request is in flight.
            self.pool.flush(|records, brokers| self.is_direct || limiter.admits(records, brokers, now));
        }
    }

    pub(crate) fn flush_full_batches(&mut self) {
        self.pool.flush_full_batches();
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
                self.create(ProducerFailureMode::Isolating, client)?
            }
        };
        let (producer, generation) = self.oversize.insert(oversize);
        if !self.pool.cluster.is_reached_by(&**producer) {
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
        self.choice.on_delivery(record.bytes, now.saturating_duration_since(record.sent_at));
        if self.on_oversize_report(report.ticket, report.generation) {
            return None;
        }
        self.pool.on_delivery((record.topic, record.partition), report, now)
    }

    /// Whether the producer stays usable after a poison record. An isolating producer does, so that many poison records
    /// do not cost a restart each.
    pub(crate) fn survives_poison(&self) -> bool {
        self.kind == Some(ProducerFailureMode::Isolating) && self.isolation.is_on() && self.fatal_error().is_none()
    }

    pub(crate) fn was_alone_in_batch(&self, record: &Record) -> bool {
        match self.kind {
            _ if injected_bug!(BlamesTheBatch) => true,
            Some(ProducerFailureMode::Gapless { batch_size, .. }) => wire_size(record) >= batch_size,
            Some(ProducerFailureMode::Isolating) => true,
            None => false,
        }
    }
}

fn result_of_error(code: Code) -> SendResult {
    if code == Code::QueueFull { SendResult::Wait(HoldQueueId::Main) } else { SendResult::Rejected(code) }
}
