//! Produces records in WAL order, and recovers from every failed delivery.
//!
//! ```text
//!               a delivery fails                   nothing is in flight
//!   Producing ───────────────────▶ Draining ─────────────────────────▶ Producing, held records first
//!                          purge the queue every 20 ms      new producer
//! ```
//!
//! Any failure, fatal or not, stops production. Returned records are *held* and produced again in ticket order, so that
//! a later record of a key never overtakes an earlier one. A poison record stays held until the relay decides on it.
//! Only [`KafkaSink::release`] waits, with a timeout.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{Partitioner, Settings};
use crate::diagnosis::Diagnosis;
use crate::kafka::client::{Client, ClusterClient};
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::mailbox::{DeliveredReport, FailedReport, Mailbox, MailboxContents};
use crate::kafka::metadata::{ClusterIdentity, MetadataRequest, MetadataWorkerReply, UnderMinIsr};
use crate::kafka::placement::Placements;
use crate::kafka::timeouts::Timeouts;
use crate::kafka::{
    Delivery, InvalidKafkaSettings, OldestPendingRecord, SinkWaitReason, Ticket, TopicIndex, backoff, properties,
};
use crate::message::router::Record;
use crate::units::{Lsn, human_seconds};

mod broker_watch;
mod choice;
mod decisions;
mod deduplication;
mod failures;
mod flushing;
mod held;
mod isolation;
mod losses;
mod overdue;
mod pending;
mod producers;
mod producing;
mod proof;
mod queueing;
mod switching;
mod ticket_map;
mod topics;
mod turns;
mod watchdog;
#[cfg(test)]
mod component_tests;
#[cfg(all(test, feature = "simulation"))]
mod lifecycle_tests;
#[cfg(test)]
mod scripted_tests;

use broker_watch::BrokerWatch;
use deduplication::Deduplication;
use held::HoldQueueId;
use losses::{LossReport, LossWatch};
use overdue::OverdueWatch;
use pending::PendingRecords;
use producers::Producers;
use topics::Topics;

/// The relay's connection to Kafka. It accepts records in WAL order, and returns a [`Delivery`] for each.
pub struct KafkaSink {
    client: Box<dyn Client>,
    mailbox: Arc<Mailbox>,
    /// The previous inbox, which is kept so that its allocations can be reused.
    inbox: MailboxContents,
    mode: SinkPhase,
    pending: PendingRecords,
    /// `message.max.bytes`.
    record_bytes_max: usize,
    /// See [`KafkaSink::set_lag`].
    lag: Duration,
    /// See [`KafkaSink::script_producer`].
    #[cfg(feature = "simulation")]
    scripted_producer: Option<Box<dyn Fn(Instant) -> bool + Send>>,
    producers: Producers,
    topics: Topics,
    partitioner: Partitioner,
    placements: Arc<Placements>,
    deduplication: Deduplication,
    losses: LossWatch,
    /// The number of acknowledged records that were found to be lost since [`KafkaSink::take_lost`].
    lost: u64,
    brokers: BrokerWatch,
    overdue: OverdueWatch,
    timeouts: Timeouts,
    advice: ConnectionDiagnoser,
    /// The number of retries since the last delivery.
    attempts: u32,
    rebuilds: Vec<&'static str>,
    /// The sum of the delays that brokers have imposed since [`KafkaSink::take_throttled`].
    throttled: Duration,
}

enum SinkPhase {
    /// `not_before` is the end of a back-off.
    Producing { not_before: Option<Instant> },
    /// The sink waits until every record in flight has been reported.
    Draining { text: String, since: Instant, purge_at: Option<Instant> },
    /// The sink drains because the session has ended, and retries nothing.
    Released,
    /// See [`KafkaSink::fault`].
    Broken(String),
}

/// A record that cannot be accepted now. It must be offered again, before any later one.
#[derive(Debug)]
pub struct SinkBusy(pub Record);

impl KafkaSink {
    /// Creates a sink. This does not wait for a broker.
    pub fn start(settings: Arc<Settings>) -> Result<KafkaSink, InvalidKafkaSettings> {
        let mailbox = Arc::new(Mailbox::default());
        let client = ClusterClient::start(&settings, &mailbox)?;
        let placements = client.placements();
        Ok(KafkaSink { placements, ..KafkaSink::over(Box::new(client), &settings, mailbox)? })
    }

    /// Creates a sink for any client that responds through `mailbox`.
    pub fn over(
        client: Box<dyn Client>,
        settings: &Settings,
        mailbox: Arc<Mailbox>,
    ) -> Result<KafkaSink, InvalidKafkaSettings> {
        let timeouts = Timeouts::new(settings);
        let topics = Topics::new(settings);
        let mut producers = Producers::new(settings);
        // The first producer is created now, because it needs half a second to get its id.
        producers.restart(topics.batch_size, &*client)?;
        client.request(MetadataRequest::Cluster);
        Ok(KafkaSink {
            client,
            mailbox,
            inbox: MailboxContents::default(),
            mode: SinkPhase::Producing { not_before: None },
            pending: PendingRecords::default(),
            record_bytes_max: properties::request_bytes(settings),
            lag: Duration::ZERO,
            #[cfg(feature = "simulation")]
            scripted_producer: None,
            producers,
            topics,
            partitioner: settings.route.partitioner,
            placements: Arc::default(),
            deduplication: Deduplication::new(settings),
            losses: LossWatch::default(),
            lost: 0,
            brokers: BrokerWatch::new(timeouts.stall(), Instant::now()),
            overdue: OverdueWatch::new(timeouts.stall(), Instant::now()),
            timeouts,
            advice: ConnectionDiagnoser::new(settings),
            attempts: 0,
            rebuilds: Vec::new(),
            throttled: Duration::ZERO,
        })
    }

    /// Resolves when [`KafkaSink::run_iteration`] has work to do. This is cancel-safe.
    pub async fn woken(&self) {
        self.mailbox.woken().await;
    }

    /// Returns `None` until the cluster has responded. After an error, call [`KafkaSink::request_cluster`].
    pub fn cluster(&self) -> Option<&Result<ClusterIdentity, String>> {
        self.brokers.cluster.as_ref()
    }

    pub fn request_cluster(&mut self) {
        self.brokers.cluster = None;
        self.client.request(MetadataRequest::Cluster);
    }

    /// Returns the topics in use, into which the caller must load the stored ones before the first record.
    pub(crate) fn placements(&self) -> Arc<Placements> {
        self.placements.clone()
    }

    pub fn topic_name(&self, topic: TopicIndex) -> Arc<str> {
        self.topics.name(topic)
    }

    /// Returns whether the brokers are reachable, and the latest connection error. The error has a remedy only if its
    /// cause is known.
    pub fn connection(&self) -> (bool, Option<Diagnosis>) {
        (self.is_connected(), self.latest_error())
    }

    fn is_connected(&self) -> bool {
        self.brokers.is_connected(self.pending.is_idle(), Instant::now())
    }

    fn latest_error(&self) -> Option<Diagnosis> {
        let of_cluster = self.brokers.problem(&self.advice);
        if self.brokers.under_min_isr.is_some() {
            // The leader's error would only hide this cause.
            return of_cluster;
        }
        // Each delivery clears the error of the cluster.
        let others_deliver = self.overdue.others_deliver() && self.is_connected();
        if others_deliver { self.overdue.error().or(of_cluster) } else { of_cluster.or_else(|| self.overdue.error()) }
    }

    /// A producer without records in flight does not notice an outage. If records are held because of its connection
    /// error, a heartbeat would only hide that error.
    fn needs_heartbeats(&self) -> bool {
        let is_held_by_connection_error =
            || !self.pending.held.is_empty() && self.brokers.error.is_some() && self.topics.blocked().is_none();
        self.pending.is_idle() && !is_held_by_connection_error()
    }

    /// Whether a broker has recently delayed records because of a quota.
    pub fn is_throttled(&self) -> bool {
        self.brokers.is_throttled(Instant::now())
    }

    /// Returns the sum of the delays that brokers have imposed since the last call.
    pub fn take_throttled(&mut self) -> Duration {
        std::mem::take(&mut self.throttled)
    }

    /// Returns how many acknowledged records were found to be lost since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Returns whether the records go through the direct producer.
    pub fn is_direct(&self) -> bool {
        self.producers.is_direct
    }

    /// Returns why the sink is waiting, unless it only waits for the brokers.
    pub fn waiting(&self) -> Option<SinkWaitReason> {
        match &self.mode {
            SinkPhase::Draining { text, since, .. } => {
                Some(SinkWaitReason::Rebuild { reason: text.clone(), since: *since })
            }
            _ => self.topics.blocked().map(SinkWaitReason::Topic),
        }
    }

    /// Returns a failure that no retry can repair. The session must then restart from the watermark, and publish
    /// everything after it again.
    pub fn fault(&self) -> Option<&str> {
        match &self.mode {
            SinkPhase::Broken(reason) => Some(reason),
            _ => None,
        }
    }

    /// Returns the reasons for the producer restarts since the last call, as metric labels.
    pub fn take_rebuilds(&mut self) -> Vec<&'static str> {
        std::mem::take(&mut self.rebuilds)
    }

    pub fn oldest(&self) -> Option<OldestPendingRecord> {
        let (ticket, entry) = self.pending.iter().next()?;
        let topic = self.topic_name(entry.topic);
        let partition = match self.pending.held.queue_of(ticket) {
            Some(HoldQueueId::Partition(_, partition)) => partition,
            _ => entry.partition,
        };
        let lacks_leader = self.deduplication.lacks_leader(entry.topic, partition)
            || self.brokers.without_leader.contains(&(topic.clone(), partition));
        let silent_broker = self.overdue.silent_broker(self.is_connected());
        Some(OldestPendingRecord { ticket: Ticket(ticket), topic, partition, lacks_leader, silent_broker })
    }

    /// Returns a partition that was below `min.insync.replicas` at the last probe.
    pub fn under_min_isr(&self) -> Option<&UnderMinIsr> {
        self.brokers.under_min_isr.as_ref()
    }

    /// Starts a session. Rows that committed within `in_doubt` may already be in Kafka. The clock of Postgres is
    /// `clock_ahead_ms` ahead of the local one.
    pub fn begin(&mut self, in_doubt: Range<Lsn>, clock_ahead_ms: i64) {
        self.deduplication.begin(in_doubt, clock_ahead_ms);
        self.topics.doubt_grown();
    }

    /// Notes that no further record is ready. At a low rate, the latest records then do not wait for `linger.ms`.
    pub fn on_input_idle(&mut self, now: Instant) {
        self.producers.flush_if_quiet(now);
    }

    /// Notes how long after their commit Postgres has sent the next rows. A late relay isolates fewer records.
    pub fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    pub fn nothing_in_flight(&self) -> bool {
        self.pending.is_idle()
    }

    /// Handles everything in the mailbox, whose size the window bounds. Then it purges and restarts producers, and
    /// produces held records. Call it when woken, and at least every 20 ms while [`KafkaSink::needs_iterations`] is
    /// true.
    pub fn run_iteration(&mut self, now: Instant, deliveries: &mut Vec<Delivery>) {
        let mut inbox = std::mem::take(&mut self.inbox);
        self.mailbox.take(&mut inbox);
        self.brokers.on_error(inbox.error.take(), now);
        if inbox.all_brokers_down {
            self.brokers.on_all_connections_lost(self.pending.is_empty(), now);
        }
        let has_delivered = !inbox.delivered.is_empty();
        for report in inbox.delivered.drain(..) {
            self.on_delivered(report, now, deliveries);
        }
        self.overdue.on_errors(&mut inbox.broker_errors);
        if let Some(connection) = inbox.disconnect.take() {
            self.brokers.on_disconnect(connection, self.pending.is_idle());
        }
        self.throttled += inbox.throttle_sum;
        if let Some(delay) = inbox.throttle.take()
            && self.brokers.on_throttle(delay, now)
        {
            let throttle_ms = delay.as_millis() as u64;
            let delay = human_seconds(delay.as_secs_f64());
            tracing::warn!(
                throttle_ms,
                "Kafka is throttling walpost by {delay}, because it exceeds a quota of the cluster"
            );
        }
        for report in inbox.failed.drain(..) {
            if injected_bug!(CountsThePossiblyStored) && report.possibly_persisted {
                let FailedReport { generation, ticket, .. } = report;
                let report = DeliveredReport { generation, ticket, offset: i64::MAX, broker: None, at: now };
                self.on_delivered(report, now, deliveries);
                continue;
            }
            self.on_failed(report, now, deliveries);
        }
        for response in inbox.metadata.drain(..) {
            self.on_metadata(response, now);
        }
        for response in inbox.tails.drain(..) {
            let topic = self.topics.id(&response.topic);
            self.deduplication.on_response(topic, response);
            self.pending.held.wake(HoldQueueId::Topic(topic));
        }
        self.replace_outdated_producer(now);
        self.follow_choice(has_delivered, now);
        self.advance_mode(now, &inbox.dropped, deliveries);
        self.inbox = inbox;
        self.check_overdue(now);
        self.probe_if_overdue(now);
        if self.needs_heartbeats() && self.brokers.start_heartbeat(now) {
            self.client.request(MetadataRequest::Cluster);
        }
        self.produce_held(now);
        deliveries.extend(self.pending.duplicates.drain(..).map(|ticket| Delivery::AlreadyDelivered { ticket }));
    }

    /// Whether a timer is running, so that [`KafkaSink::run_iteration`] must be called without a wake-up.
    pub fn needs_iterations(&self) -> bool {
        let is_interrupted = !matches!(self.mode, SinkPhase::Producing { not_before: None });
        let has_waiting_records = !self.pending.held.is_empty() || !self.pending.duplicates.is_empty();
        is_interrupted || has_waiting_records || self.topics.has_unresolved()
    }

    fn on_metadata(&mut self, response: MetadataWorkerReply, now: Instant) {
        match response {
            MetadataWorkerReply::Cluster(identity) => {
                if let Ok(cluster) = &identity {
                    self.producers.require_cluster(&cluster.id);
                }
                self.brokers.on_cluster(identity, now);
            }
            MetadataWorkerReply::Probe(result) => self.on_probe(result, now),
            MetadataWorkerReply::Topic { name, info } => {
                let topic = self.topics.id(&name);
                self.topics.on_response(topic, info, self.pending.is_idle(), now);
                self.pending.held.wake(HoldQueueId::Topic(topic));
            }
        }
    }

    fn on_delivered(&mut self, report: DeliveredReport, now: Instant, deliveries: &mut Vec<Delivery>) {
        let Some(entry) = self.pending.on_report(report.ticket, report.generation) else { return };
        self.pending.settle(report.ticket);
        if let Some(loss) = self.losses.on_acknowledgement(entry.topic, entry.partition, report.offset, entry.committed)
        {
            self.lost = self.lost.saturating_add(loss.records());
            let report = LossReport { topic: self.topics.name(entry.topic), partition: entry.partition, loss };
            tracing::error!(topic = &*report.topic, partition = report.partition, "{report}");
        }
        let next_turn = self.producers.on_delivery(&entry, &report, now);
        for (topic, partition) in next_turn.into_iter().chain([(entry.topic, entry.partition)]) {
            self.pending.held.wake(HoldQueueId::Partition(topic, partition));
        }
        deliveries.push(entry.delivery(report.ticket, report.at));
        self.attempts = 0;
        self.brokers.on_delivery(now);
        self.overdue.on_delivery(&report, now);
        self.topics.on_delivery(entry.topic);
        if self.producers.isolation.ends_with_delivery() {
            self.drain("isolation_over", "records are sent in batches again".to_owned(), false, now);
        }
    }
}
