//! Produces records in WAL order, and recovers from every failed delivery.
//!
//! ```text
//!               a delivery fails                   nothing is in flight
//!   Producing ───────────────────▶ Draining ─────────────────────────▶ Producing, held records first
//!                          purge the queue every 20 ms      new producer
//! ```
//!
//! Any failure, fatal or not, stops production. Returned records are *held* and produced again in ticket order, so that a
//! later record of a key never overtakes an earlier one. A poison record stays held until the relay decides on it. Only
//! [`KafkaSink::release`] waits, with a timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::kafka::client::{Client, Librdkafka};
use crate::kafka::login::LoginAdvice;
use crate::kafka::mailbox::{DeliveredReport, FailedReport, Inbox, Mailbox};
use crate::kafka::metadata::{ClusterIdentity, MetadataRequest, MetadataResponse, UnderMinIsr};
use crate::kafka::{Delivery, OldestPendingRecord, SettingsRefused, Ticket, TopicId, WaitReason};
use crate::message::router::Record;
use crate::units::{Lsn, human_estimate};

mod batching;
mod broker_watch;
mod decisions;
mod deduplication;
mod failures;
mod held;
mod partitions;
mod pending;
mod producers;
mod producing;
mod topics;
#[cfg(test)]
mod owner_tests;
#[cfg(test)]
mod scripted_tests;

use batching::BacklogBatching;
use broker_watch::BrokerWatch;
use deduplication::Deduplication;
use pending::PendingRecords;
use producers::Producers;
use topics::Topics;

/// The relay's Kafka end: takes records, and returns a [`Delivery`] for each.
pub struct KafkaSink {
    client: Box<dyn Client>,
    mailbox: Arc<Mailbox>,
    /// Kept for its allocations.
    inbox: Inbox,
    mode: SinkMode,
    pending: PendingRecords,
    producers: Producers,
    topics: Topics,
    deduplication: Deduplication,
    brokers: BrokerWatch,
    advice: LoginAdvice,
    batching: BacklogBatching,
    /// Retries since the last delivery.
    attempts: u32,
    rebuilds: Vec<&'static str>,
}

enum SinkMode {
    /// `not_before` is the end of a back-off.
    Producing { not_before: Option<Instant> },
    /// Waiting for every report of the current producer.
    Draining { text: String, since: Instant, purge_at: Option<Instant> },
    /// Like draining, but nothing is retried.
    Released,
    /// See [`KafkaSink::fault`].
    Broken(String),
}

/// A record that cannot be accepted now. It must be offered again, before any later one.
#[derive(Debug)]
pub struct SinkBusy(pub Record);

impl KafkaSink {
    /// Does not wait for a broker.
    pub fn start(config: Arc<Config>) -> Result<KafkaSink, SettingsRefused> {
        let mailbox = Arc::new(Mailbox::default());
        let client = Librdkafka::start(&config, &mailbox)?;
        KafkaSink::over(Box::new(client), &config, mailbox)
    }

    /// A sink over any client that responds through `mailbox`.
    pub fn over(client: Box<dyn Client>, config: &Config, mailbox: Arc<Mailbox>) -> Result<KafkaSink, SettingsRefused> {
        let (topics, mut producers) = (Topics::new(config), Producers::default());
        // Created early: a producer needs half a second to get its id.
        producers.restart(topics.batch_size, &*client)?;
        client.request(MetadataRequest::Cluster);
        Ok(KafkaSink {
            client,
            mailbox,
            inbox: Inbox::default(),
            mode: SinkMode::Producing { not_before: None },
            pending: PendingRecords::default(),
            producers,
            topics,
            deduplication: Deduplication::new(config),
            brokers: BrokerWatch::new(Instant::now()),
            advice: LoginAdvice::new(config),
            batching: BacklogBatching::new(config, Instant::now()),
            attempts: 0,
            rebuilds: Vec::new(),
        })
    }

    /// Resolves when [`KafkaSink::turn`] has work. Cancel-safe.
    pub async fn woken(&self) {
        self.mailbox.woken().await;
    }

    /// None until the cluster responds. After an error, retry with [`KafkaSink::request_cluster`].
    pub fn cluster(&self) -> Option<&Result<ClusterIdentity, String>> {
        self.brokers.cluster.as_ref()
    }

    pub fn request_cluster(&mut self) {
        self.brokers.cluster = None;
        self.client.request(MetadataRequest::Cluster);
    }

    pub fn topic_name(&self, topic: TopicId) -> Arc<str> {
        self.topics.name(topic)
    }

    /// Whether the brokers are reachable, and the latest connection error. That has a remedy only if its cause is known.
    pub fn connection(&self) -> (bool, Option<Diagnosis>) {
        (self.brokers.is_connected(self.pending.is_idle(), Instant::now()), self.brokers.problem(&self.advice))
    }

    /// Whether a broker has recently delayed records because of a quota.
    pub fn is_throttled(&self) -> bool {
        self.brokers.is_throttled(Instant::now())
    }

    /// What production waits for, other than the brokers.
    pub fn waiting(&self) -> Option<WaitReason> {
        match &self.mode {
            SinkMode::Draining { text, since, .. } => Some(WaitReason::Rebuild { reason: text.clone(), since: *since }),
            _ => self.topics.blocked().map(WaitReason::Topic),
        }
    }

    /// A retry is not enough: the session must restart from the watermark, and publish everything after it again.
    pub fn fault(&self) -> Option<&str> {
        match &self.mode {
            SinkMode::Broken(reason) => Some(reason),
            _ => None,
        }
    }

    /// The reasons of producer restarts since the last call, as metric labels.
    pub fn take_rebuilds(&mut self) -> Vec<&'static str> {
        std::mem::take(&mut self.rebuilds)
    }

    pub fn oldest(&self) -> Option<OldestPendingRecord> {
        let (ticket, entry) = self.pending.iter().next()?;
        Some(OldestPendingRecord {
            ticket: Ticket(ticket),
            topic: self.topic_name(entry.topic),
            partition: entry.partition,
        })
    }

    /// A partition that was below `min.insync.replicas` at the last probe.
    pub fn short(&self) -> Option<&UnderMinIsr> {
        self.brokers.under_min_isr.as_ref()
    }

    /// Starts a session at this position.
    pub fn begin(&mut self, confirmed: Lsn) {
        self.deduplication.begin(confirmed);
    }

    /// The server sent the latest row this long after its commit.
    pub fn on_lag(&mut self, lag: Duration) {
        self.batching.on_lag(lag);
    }

    /// A row has taken this many bytes of the window.
    pub fn on_row(&mut self, bytes: usize, now: Instant) {
        self.batching.on_row(bytes, now);
    }

    /// Batches a backlog however few topics it has.
    #[cfg(feature = "simulation")]
    pub fn batch_every_backlog(&mut self) {
        self.batching.topics_min = 0;
    }

    /// No record is in flight.
    pub fn nothing_in_flight(&self) -> bool {
        self.pending.is_idle()
    }

    /// Handles everything in the mailbox, which the window bounds, then purges, restarts and produces held records as needed.
    /// Call it when woken, and at least every 20 ms while [`KafkaSink::needs_turns`].
    pub fn turn(&mut self, now: Instant, deliveries: &mut Vec<Delivery>) {
        let mut inbox = std::mem::take(&mut self.inbox);
        self.mailbox.take(&mut inbox);
        self.brokers.on_errors(inbox.error.take(), inbox.all_brokers_down);
        for report in inbox.delivered.drain(..) {
            self.on_delivered(report, now, deliveries);
        }
        if let Some(connection) = inbox.disconnect.take() {
            self.brokers.on_disconnect(connection, self.pending.is_idle());
        }
        if let Some(delay) = inbox.throttle.take()
            && self.brokers.on_throttle(delay, now)
        {
            let (throttle_ms, delay) = (delay.as_millis() as u64, human_estimate(delay.as_secs_f64()));
            tracing::warn!(
                throttle_ms,
                "Kafka throttles walpost by {delay}, because it exceeds a quota of the cluster"
            );
        }
        for report in inbox.failed.drain(..) {
            if injected_bug!(CountsThePossiblyStored) && report.possibly_persisted {
                let FailedReport { generation, ticket, .. } = report;
                self.on_delivered(DeliveredReport { generation, ticket, offset: i64::MAX, at: now }, now, deliveries);
                continue;
            }
            self.on_failed(report, now, deliveries);
        }
        for response in inbox.metadata.drain(..) {
            match response {
                MetadataResponse::Cluster(identity) => self.brokers.on_cluster(identity, now),
                MetadataResponse::Probe(result) => self.on_probe(result, now),
                MetadataResponse::Topic { name, info } => {
                    let topic = self.topics.id(&name);
                    self.topics.on_response(topic, info, self.pending.is_idle(), now);
                    self.pending.held.wake(topic);
                }
            }
        }
        for response in inbox.tails.drain(..) {
            let topic = self.topics.id(&response.topic);
            self.deduplication.on_response(topic, response);
            self.pending.held.wake(topic);
        }
        self.replace_outdated_producer(now);
        self.advance_mode(now, &inbox.dropped, deliveries);
        self.inbox = inbox;
        self.probe_if_overdue(now);
        if self.pending.is_idle() && self.pending.held.is_empty() && self.brokers.start_heartbeat(now) {
            self.client.request(MetadataRequest::Cluster);
        }
        self.produce_main_queue(now);
        self.produce_topic_queues(now);
        deliveries.extend(self.pending.duplicates.drain(..).map(|ticket| Delivery::AlreadyDelivered { ticket }));
    }

    /// Whether a timer is running, so that [`KafkaSink::turn`] must be called without a wake-up.
    pub fn needs_turns(&self) -> bool {
        !matches!(self.mode, SinkMode::Producing { not_before: None })
            || !self.pending.held.is_empty()
            || !self.pending.duplicates.is_empty()
            || self.topics.has_unresolved()
    }

    fn on_delivered(&mut self, report: DeliveredReport, now: Instant, deliveries: &mut Vec<Delivery>) {
        let DeliveredReport { generation, ticket, offset, at } = report;
        let Some(entry) = self.pending.on_report(ticket, generation) else { return };
        self.pending.settle(ticket);
        if !self.producers.on_oversize_report(ticket, generation) {
            let (topic, partition) = (entry.topic, entry.partition);
            if let Some(before) = self.producers.partitions.delivered(topic, partition, ticket, offset, now) {
                self.topics.warn_of_lost_records(topic, partition, before, offset);
            }
            self.pending.held.wake(topic);
        }
        deliveries.push(entry.delivery(ticket, at));
        self.attempts = 0;
        self.brokers.on_delivery(now);
        self.topics.on_delivery(entry.topic);
        if self.producers.delivery_ends_isolation() {
            self.drain("isolation_over", "records are sent in batches again".to_owned(), false, now);
        }
    }
}

/// Exponential, between the two bounds.
fn backoff((min, max): (Duration, Duration), attempts: u32) -> Duration {
    min.saturating_mul(1 << attempts.min(16)).min(max)
}
