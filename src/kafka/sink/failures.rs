//! Recovers from failed and missing delivery reports: it drains the producer, classifies the failures, and restarts
//! it. The status page shows this module's info lines, which it selects by the module path.
//!
//! When a delivery report indicates a failure, the sink stops producing. It purges the producer's queue, which makes the
//! producer return its unsent records. The sink then replaces the producer, so that no later record can overtake the
//! failed record. The new producer sends both the failed and the unsent records, in ticket order. The session continues,
//! unless the sink cannot tell which records Kafka has stored, or cannot resend a failed record in order.
//!
//! A broker rejects a whole batch if one of its records is invalid, so a rejected record is not necessarily poison. The
//! sink treats a rejected record as poison only if it was alone in its batch, or if the broker's error identifies it.
//! Otherwise, the sink temporarily sends records one at a time, starting with those that were rejected. The invalid
//! record is then rejected alone, which identifies it. This search ends after 1,000 records. During the search, only
//! one record is in flight, so a rejection normally does not require a new producer. For that reason, the sink also
//! sends records one at a time while poison records are frequent (`isolation`).
//!
//! A record that appears to exceed its topic's size limit is also sent alone, by a separate producer, so that the
//! broker can decide whether it is too large. If the broker rejects it, the sink does not need to replace its main
//! producer.
//!
//! `src/stream/publisher/failures.rs` applies `on_poison`, and `src/stream/publisher/dead_letter.rs` builds the records for the
//! dead letter topic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::time::Instant;

use super::held::HoldQueueId;
use super::pending::PendingRecords;
use super::proof::FailedProof;
use super::{KafkaSink, SinkPhase, backoff};
use crate::diagnosis::Diagnosis;
use crate::kafka::mailbox::FailedReport;
use crate::kafka::refusal::{FailureCause, TOO_LARGE, TopicProblem, classify};
use crate::kafka::{Delivery, Ticket};
use crate::units::counted;

/// The interval between purges during a drain. Purges are repeated, because a batch that fails while others are in
/// flight returns to the queue afterwards.
const PURGE_EVERY: Duration = Duration::from_millis(20);
/// The time limit of a drain. It is longer than librdkafka's socket timeout, so that requests to a live broker are
/// never cut off.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(70);
/// How long the sink waits for the records that are in flight when the Postgres session is lost.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a producer that is replaced without a failure may take to deliver its queue. It may be slow, or have outdated
/// credentials.
const OUTDATED_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

impl KafkaSink {
    pub(super) fn on_failed(&mut self, mut report: FailedReport, now: Instant, deliveries: &mut Vec<Delivery>) {
        let Some(entry) = self.pending.on_report(report.ticket, report.generation) else { return };
        report.record.partition_hash = entry.partition_hash;
        report.record.timestamp = entry.timestamp;
        if report.code == Code::InvalidTimestamp && entry.timestamp.is_some() {
            // The timestamp comes from the row, so every retry would be refused too.
            report.code = Code::InvalidRecord;
        }
        let is_oversize = self.producers.on_oversize_report(report.ticket, report.generation);
        if is_oversize
            && matches!(self.mode, SinkPhase::Producing { .. })
            && let FailureCause::Poison(reason) = classify(report.code, true, report.detail.as_deref())
        {
            // Nothing else is in flight, and its producer survives: no drain is needed.
            self.brokers.silent_since = now;
            deliveries.push(self.mark_poison(&report, reason));
            return self.pending.held.push(HoldQueueId::Main, report.ticket, entry.topic, report.record);
        }
        self.queue_failure(report, now);
    }

    /// Stops production until the relay has decided on the record.
    fn mark_poison(&mut self, report: &FailedReport, reason: &'static str) -> Delivery {
        let mut sentence = report.text();
        let topic = self.topics.id(&report.record.topic);
        if reason == TOO_LARGE
            && let Some(limit) = self.topics.max_message_bytes(topic)
        {
            sentence = format!("{sentence}; max.message.bytes of the topic is {limit}");
        }
        if let Some(detail) = &report.detail {
            sentence = format!("{sentence}{}{detail}", crate::kafka::refusal::BROKER_SAYS);
        }
        self.pending.undecided.insert(report.ticket);
        Delivery::Poison { ticket: Ticket(report.ticket), reason, sentence, record: Box::new(report.record.clone()) }
    }

    pub(super) fn queue_failure(&mut self, report: FailedReport, now: Instant) {
        self.brokers.silent_since = now;
        let cause = classify(report.code, true, report.detail.as_deref());
        match &mut self.mode {
            SinkPhase::Producing { .. } => {
                let mut text = format!("a record for the topic {:?} failed: {}", report.record.topic, report.code);
                // The broker's other messages may quote the record.
                if let (FailureCause::Transient, Some(detail)) = (cause, &report.detail) {
                    text = format!("{text} ({detail})");
                }
                if matches!(cause, FailureCause::Poison(_)) && self.producers.survives_poison() {
                    // Nothing else is in flight, so this drain ends at once and keeps the producer.
                    self.begin_drain(text, true, now);
                } else {
                    self.drain(classify(report.code, true, None).label(), text, true, now);
                }
            }
            // A record has failed during a planned restart. Without a purge, the records behind it may never return.
            SinkPhase::Draining { purge_at, .. } => match purge_at {
                Some(at) => *at = (*at).min(now + PURGE_EVERY),
                None => *purge_at = Some(now),
            },
            SinkPhase::Released | SinkPhase::Broken(_) => {}
        }
        self.pending.failed.push(Box::new(report));
    }

    /// Stops producing until nothing is in flight. With `purge`, queued records return instead of being sent.
    pub(super) fn drain(&mut self, reason: &'static str, text: String, purge: bool, now: Instant) {
        if !matches!(self.mode, SinkPhase::Producing { .. }) {
            return;
        }
        if purge {
            tracing::warn!(
                reason,
                "walpost restarts the Kafka producer, and resends the unacknowledged records in order: {text}"
            );
        } else {
            tracing::info!(reason, "walpost restarts the Kafka producer: {text}");
        }
        self.rebuilds.push(reason);
        self.begin_drain(text, purge, now);
    }

    fn begin_drain(&mut self, text: String, purge: bool, now: Instant) {
        // Returned records must go before those in the topic queues.
        self.pending.held.move_all_to_main();
        self.mode = SinkPhase::Draining { text, since: now, purge_at: purge.then_some(now) };
    }

    /// Starts replacing a producer whose credentials have been renewed, because librdkafka cannot change the password
    /// or the certificate of a running producer.
    pub(super) fn replace_outdated_producer(&mut self, now: Instant) {
        if matches!(self.mode, SinkPhase::Producing { .. }) && self.producers.are_outdated() {
            self.replace_producer("credentials", "its credentials have been renewed".to_owned(), now);
        }
    }

    /// Begins a drain in which the producer may first deliver its queue.
    pub(super) fn replace_producer(&mut self, reason: &'static str, text: String, now: Instant) {
        self.drain(reason, text, false, now);
        if let SinkPhase::Draining { purge_at, .. } = &mut self.mode {
            *purge_at = Some(now + OUTDATED_TIMEOUT);
        }
    }

    /// Advances a drain or a back-off. `dropped` lists the generations whose producers have just closed.
    pub(super) fn advance_mode(&mut self, now: Instant, dropped: &[u32], deliveries: &mut Vec<Delivery>) {
        match &mut self.mode {
            SinkPhase::Draining { .. } if self.pending.is_idle() => self.finish_drain(now, deliveries),
            SinkPhase::Draining { .. } if dropped.iter().any(|closed| self.pending.is_in_flight_with(*closed)) => {
                let count = counted(self.pending.in_flight().count() as u64, "record");
                self.mode = SinkPhase::Broken(format!("a producer closed without a delivery report for {count}"));
            }
            SinkPhase::Draining { since, purge_at, .. } => {
                let is_purge_due = purge_at.is_some_and(|at| now >= at);
                if is_purge_due && self.producers.is_open() {
                    self.producers.purge_queues();
                    *purge_at = Some(now + PURGE_EVERY);
                }
                if now > *since + DRAIN_TIMEOUT {
                    self.producers.close();
                }
            }
            SinkPhase::Producing { not_before } => {
                if not_before.is_some_and(|at| now >= at) {
                    *not_before = None;
                }
                if !self.producers.is_open() && not_before.is_none() {
                    self.restart_producer(now);
                }
                self.check_connecting(now);
            }
            SinkPhase::Released | SinkPhase::Broken(_) => {}
        }
    }

    /// Runs when all reports have arrived. It holds the failed records, reports the poison among them, and restarts the
    /// producer.
    fn finish_drain(&mut self, now: Instant, deliveries: &mut Vec<Delivery>) {
        self.producers.turns.reset();
        let mut failed = std::mem::take(&mut self.pending.failed);
        failed.sort_by_key(|report| report.ticket);
        let overtaken = failed.iter().find(|report| report.without_offset && self.pending.was_overtaken(report.ticket));
        if let Some(report) = overtaken {
            // A retry would make this record the newest of its key. Republishing it together with the later records
            // restores the order.
            self.mode = SinkPhase::Broken(format!(
                "later records of its partition were stored, and a record for the topic {:?} was not",
                report.record.topic
            ));
            return;
        }
        self.read_back_uncertain(&failed);
        if injected_bug!(LosesTheRestOfADrain) {
            failed.truncate(1);
        }
        // A producer that gets no id purges its own queue, and its reports mention only the purge.
        let fatal = self.producers.fatal_error().filter(|code| classify(*code, false, None) == FailureCause::Route);
        let identified = self.identified_as_invalid(&failed);
        let mut problems = BTreeMap::new();
        let mut transient = false;
        let mut poison = 0;
        let in_doubt = self.producers.is_direct && self.producers.choice.doubts_rejections();
        for mut report in failed {
            if let (Code::PurgeQueue | Code::Fatal, Some(fatal)) = (report.code, fatal) {
                report.code = fatal;
            }
            let topic = self.topics.id(&report.record.topic);
            let is_proven = identified.contains(&report.ticket) || self.producers.was_alone_in_batch(&report.record);
            if injected_bug!(DropsTheRecordsOfAFailedTrial) && in_doubt {
                self.pending.settle(report.ticket);
                self.pending.duplicates.push(Ticket(report.ticket));
                continue;
            }
            let cause = classify(report.code, is_proven, report.detail.as_deref());
            match self.judge_failure(report.ticket, cause, in_doubt, now) {
                FailureCause::Poison(reason) => {
                    poison += 1;
                    deliveries.push(self.mark_poison(&report, reason));
                }
                FailureCause::PoisonInBatch => {
                    self.producers.isolation.begin();
                    let is_too_large = classify(report.code, true, None) == FailureCause::Poison(TOO_LARGE);
                    self.topics.on_batch_rejected(topic, is_too_large);
                }
                FailureCause::Route | FailureCause::Clock => {
                    let problem = || TopicProblem::new(report.code, report.text());
                    problems.entry(report.record.topic.clone()).or_insert_with(problem);
                }
                FailureCause::Transient => transient = true,
                FailureCause::NotAtFault => {}
            }
            self.pending.held.push(HoldQueueId::Main, report.ticket, topic, report.record);
        }
        if poison > 0 {
            self.producers.isolation.on_poison(poison, self.lag);
        }
        for (name, problem) in problems {
            self.topics.block(&name, problem, now);
        }
        self.topics.apply_partition_counts();
        self.mode = SinkPhase::Producing { not_before: None };
        if transient {
            self.back_off(now);
        }
        // A producer that has failed is kept only after poison, and never after a stall.
        let is_kept = poison > 0 && !transient && self.producers.survives_poison();
        if !is_kept {
            self.restart_producer(now);
        }
    }

    /// Requests the newest records of each partition that may have stored a failed record.
    fn read_back_uncertain(&mut self, failed: &[Box<FailedReport>]) {
        let mut partitions: BTreeMap<_, Vec<&FailedReport>> = BTreeMap::new();
        for report in failed {
            if let Some(entry) = self.pending.get_mut(report.ticket) {
                partitions.entry((&report.record.topic, entry.partition)).or_default().push(report);
            }
        }
        partitions.retain(|_, reports| reports.iter().any(|report| report.possibly_persisted));
        for ((name, partition), reports) in partitions {
            let commits = reports.iter().filter_map(|report| self.deduplication.commit_lsn(&report.record));
            if let Some(oldest) = commits.min() {
                self.deduplication.request_tail(self.topics.id(name), name, partition, oldest, &*self.client);
            }
        }
    }

    /// Returns the tickets that are known to be invalid even without the broker's message. A batch fails as a whole, so this
    /// applies to the only rejected record of a partition, and wherever the broker has cleared the other records.
    fn identified_as_invalid(&mut self, failed: &[Box<FailedReport>]) -> BTreeSet<usize> {
        let mut rejected = BTreeMap::<_, Vec<&FailedReport>>::new();
        for report in failed {
            if matches!(report.code, Code::InvalidRecord | Code::InvalidDifferentRecord | Code::InvalidTimestamp)
                && let Some(entry) = self.pending.get_mut(report.ticket)
            {
                rejected.entry((entry.topic, entry.partition)).or_default().push(report);
            }
        }
        let is_cleared =
            |report: &&FailedReport| classify(report.code, false, report.detail.as_deref()) == FailureCause::NotAtFault;
        rejected.retain(|_, reports| reports.len() == 1 || reports.iter().any(is_cleared));
        rejected.into_values().flatten().filter(|report| !is_cleared(report)).map(|report| report.ticket).collect()
    }

    /// Replaces a producer that the relay needs, and that has not reached the cluster.
    fn check_connecting(&mut self, now: Instant) {
        match self.producers.check_connecting(now) {
            None => {}
            Some(Ok(())) => self.brokers.other_cluster = None,
            Some(Err(FailedProof::NotConnected)) => {
                self.producers.on_own_failure("could not connect to a broker", now);
                self.brokers.other_cluster = None;
                self.back_off(now);
            }
            Some(Err(FailedProof::OtherCluster(other))) => {
                if self.brokers.other_cluster.is_none() {
                    tracing::warn!("{other}");
                }
                self.brokers.other_cluster = Some(other);
                self.back_off(now);
            }
        }
    }

    pub(super) fn restart_producer(&mut self, now: Instant) {
        if let Err(error) = self.producers.restart(self.topics.batch_size, &*self.client) {
            self.on_creation_error(&error, now);
        }
    }

    pub(super) fn on_creation_error(&mut self, error: &KafkaError, now: Instant) {
        tracing::warn!(%error, "could not create a Kafka producer; retrying");
        self.brokers.error = Some(Diagnosis::new(error.to_string(), ""));
        self.producers.on_own_failure("could not be created", now);
        self.back_off(now);
    }

    fn back_off(&mut self, now: Instant) {
        self.mode = SinkPhase::Producing { not_before: Some(now + backoff(RETRY_BACKOFF, self.attempts)) };
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Gives up all records, because another relay may take the slot. Queued ones are purged; sent ones get two seconds
    /// to be confirmed, and are added to `deliveries`. Afterwards the sink is empty, has a new producer, and tickets
    /// start over.
    pub async fn release(&mut self, deliveries: &mut Vec<Delivery>) {
        let until = Instant::now() + RELEASE_TIMEOUT;
        self.mode = SinkPhase::Released;
        while !self.pending.is_idle() && Instant::now() < until && self.producers.is_open() {
            self.producers.purge_queues();
            let _ = tokio::time::timeout(PURGE_EVERY, self.mailbox.woken()).await;
            self.run_iteration(Instant::now(), deliveries);
        }
        if injected_bug!(CountsWhatIsLetGo) {
            deliveries.extend(self.pending.in_flight().map(|(ticket, entry)| entry.delivery(ticket, until)));
        }
        self.mode = SinkPhase::Producing { not_before: None };
        self.pending = PendingRecords::default();
        self.topics.on_release();
        self.attempts = 0;
        self.producers.isolation.end();
        self.producers.choice.on_release();
        self.overdue.observe(None, Instant::now());
        self.topics.apply_partition_counts();
        self.restart_producer(Instant::now());
    }
}
