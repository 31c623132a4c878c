//! Applies what has happened on a connection. These are the rules for failures:
//!
//! - Only a response with no error and an offset settles a batch.
//! - After an attempt whose result is uncertain, the same batch is sent again.
//! - Any other error stops the producer. It awaits its requests in flight, and returns all unsettled records.
//! - The epoch is never raised, and a sequence number never stands for other records. The sink's next producer gets a
//!   new id instead.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::Engine;
use super::brokers::Link;
use super::outcome::{Cause, Outcome};
use super::queues::{Batch, PartitionKey};
use crate::kafka::backoff;
use crate::kafka::direct::protocol::{BatchResult, Metadata, ProduceResponse, ProducerId, Response, TopicMetadata};
use crate::kafka::refusal::{EVENT_HUBS_THROTTLES, OTHER_CLUSTER, is_denied, is_missing, is_unsupported};

/// A new topic takes a moment to reach every broker. One that is missing for longer has been deleted.
const MISSING_FOR: Duration = Duration::from_secs(3);
/// A batch of this age is overdue. Its errors are logged as warnings, and it no longer waits for a former leader.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);
/// The longest pause that a broker can impose with one response.
const THROTTLE_MAX: Duration = Duration::from_secs(300);

/// Whether the error concerns a leader, a replica, the storage, the network or a quota, so that the same batch may succeed
/// later. `InvalidMessage` is Kafka's `CORRUPT_MESSAGE`, and Redpanda reports a full disk as `BrokerNotAvailable`.
fn is_retriable(code: Code) -> bool {
    matches!(
        code,
        Code::UnknownTopicOrPartition
            | Code::LeaderNotAvailable
            | Code::NotLeaderForPartition
            | Code::FencedLeaderEpoch
            | Code::UnknownLeaderEpoch
            | Code::ReplicaNotAvailable
            | Code::NotEnoughReplicas
            | Code::NotEnoughReplicasAfterAppend
            | Code::RequestTimedOut
            | Code::KafkaStorageError
            | Code::NetworkException
            | Code::InvalidMessage
            | Code::ThrottlingQuotaExceeded
            | Code::BrokerNotAvailable
    )
}

/// Whether the error may come from another broker than the intended one, or from a proxy that has lost its broker.
fn suggests_wrong_broker(code: Code) -> bool {
    matches!(
        code,
        Code::NotLeaderForPartition
            | Code::UnknownTopicOrPartition
            | Code::LeaderNotAvailable
            | Code::NetworkException
            | Code::BrokerNotAvailable
    )
}

/// Whether the broker has rejected the contents of the batch. Kafka checks them before it looks for a duplicate.
fn is_rejection(code: Code) -> bool {
    matches!(
        code,
        Code::MessageSizeTooLarge
            | Code::MessageBatchTooLarge
            | Code::InvalidMessageSize
            | Code::InvalidRecord
            | Code::InvalidTimestamp
    )
}

/// Whether the error proves that the attempt was not stored.
fn precedes_storing(code: Code) -> bool {
    is_rejection(code) || is_missing(code) || is_denied(code) || is_unsupported(code) || code == Code::InvalidTopic
}

impl Engine {
    /// Notes a connection that has logged in, and has reported this cluster.
    pub fn on_connected(&mut self, link: Link, cluster_id: &str, round_trip: Duration) {
        self.brokers.on_connected(link, round_trip);
        let known = self.cluster_id.get_or_insert_with(|| cluster_id.to_owned());
        if known != cluster_id && !injected_bug!(TrustsEveryConnection) {
            self.stop(OTHER_CLUSTER);
        }
    }

    /// Notes that the driver has closed an idle connection.
    pub fn on_closed(&mut self, link: Link) {
        self.brokers.on_closed(link);
    }

    /// Notes that a connection could not be opened, or that its request got no usable response.
    pub fn on_lost(&mut self, link: Link, now: Instant) {
        for key in self.brokers.on_lost(link, now) {
            self.retry(key, Code::NetworkException, now);
        }
    }

    pub fn on_response(&mut self, link: Link, response: Response, now: Instant) {
        let keys = self.brokers.on_response(link);
        match response {
            Response::Produce(response) => return self.on_produced(link, keys, response, now),
            Response::Metadata(metadata) => self.on_metadata(metadata, now),
            Response::ProducerId(result) => self.on_producer_id(result),
        }
        self.lookups.on_response(now);
    }

    /// Stops the producer, and returns the records that are not in flight.
    pub fn purge(&mut self) {
        self.stop(Code::Fatal);
    }

    /// Returns all records. The driver must have reset its connections.
    pub fn close(&mut self, now: Instant) {
        self.purge();
        self.brokers.links().into_iter().for_each(|link| self.on_lost(link, now));
    }

    /// The sink attributes any code other than [`Code::Fatal`] to all records, whatever their topic.
    fn stop(&mut self, code: Code) {
        if self.fatal_error.is_some() {
            return;
        }
        self.fatal_error = Some(code);
        self.needs_poll = true;
        for (key, batch) in self.queues.take_unsent() {
            self.return_after_stop(key, batch);
        }
        if injected_bug!(ReturnsRecordsInFlight) {
            self.close(Instant::now());
        }
    }

    fn return_after_stop(&mut self, key: PartitionKey, batch: Batch) {
        let code = self.fatal_error.filter(|code| *code != Code::Fatal).unwrap_or(Code::PurgeQueue);
        self.return_batch(key, batch, Cause::new(code, None));
    }

    fn return_batch(&mut self, key: PartitionKey, batch: Batch, cause: Cause) {
        let Batch { records, tickets, may_be_stored, .. } = batch;
        let topic = self.queues.topic_name(key).clone();
        self.outcomes.push(Outcome::Failed { topic, records, tickets, may_be_stored, cause });
    }

    fn on_producer_id(&mut self, result: Result<ProducerId, Code>) {
        match result {
            Ok(id) => {
                self.producer_id.get_or_insert(id);
                self.lookups.hurry();
            }
            Err(code) if is_denied(code) => self.stop(code),
            Err(code @ (Code::CoordinatorLoadInProgress | Code::CoordinatorNotAvailable | Code::NotCoordinator)) => {
                tracing::debug!(%code, "the cluster has not assigned a producer id yet")
            }
            Err(code) => self.outcomes.push(Outcome::NoProducerId(code)),
        }
    }

    fn on_metadata(&mut self, metadata: Metadata, now: Instant) {
        // A broker that is starting knows neither the other brokers nor any topic.
        if metadata.brokers.is_empty() {
            return;
        }
        self.brokers.update(metadata.brokers);
        self.doubts_leaders = false;
        if self.refresh_at.is_none_or(|at| now >= at) {
            self.refresh_at = Some(now + self.limits.metadata_max_age);
        }
        let mut unusable = Vec::new();
        for topic in metadata.topics {
            unusable.extend(self.update_leaders(topic, now));
        }
        self.brokers.abandon_requests(|key, broker| {
            let queue = self.queues.get(key);
            let is_overdue = queue.unsettled_since().is_some_and(|since| now >= since + OVERDUE_AFTER);
            is_overdue && queue.leader != Some(broker)
        });
        if unusable.is_empty() {
            return;
        }
        for (key, code) in unusable {
            let Some(batch) = self.queues.take_first(key) else { continue };
            self.return_batch(key, batch, Cause::new(code, None));
        }
        self.stop(Code::Fatal);
    }

    /// Returns the waiting partitions of the topic that cannot be written to, each with the reason.
    fn update_leaders(&mut self, metadata: TopicMetadata, now: Instant) -> Vec<(PartitionKey, Code)> {
        let Some(topic) = self.queues.position(&metadata.name) else { return Vec::new() };
        let is_complete = metadata.code == Code::NoError || is_missing(metadata.code);
        let leaders: BTreeMap<_, _> = metadata.leaders.into_iter().collect();
        let mut unusable = Vec::new();
        for (partition, queue) in (0..).zip(self.queues.partitions_mut(topic, leaders.len())) {
            let leader = leaders.get(&u32::cast_signed(partition));
            queue.leader = leader.copied().filter(|leader| *leader >= 0);
            let is_absent = is_complete && leader.is_none() && queue.is_waiting();
            queue.missing_since = is_absent.then(|| queue.missing_since.unwrap_or(now));
            let key = PartitionKey { topic, partition };
            if queue.missing_since.is_some_and(|since| now >= since + MISSING_FOR) {
                unusable.push((key, Code::UnknownTopicOrPartition));
            } else if queue.is_waiting() && (is_denied(metadata.code) || metadata.code == Code::InvalidTopic) {
                unusable.push((key, metadata.code));
            }
        }
        unusable
    }

    fn on_produced(&mut self, link: Link, keys: Vec<PartitionKey>, response: ProduceResponse, now: Instant) {
        if response.throttle_ms > 0 {
            let delay = Duration::from_millis(response.throttle_ms.cast_unsigned().into()).min(THROTTLE_MAX);
            self.brokers.throttle(link.broker, now + delay);
            self.outcomes.push(Outcome::Throttled(delay));
        }
        let mut results = BTreeMap::new();
        for (name, of_topic) in response.topics {
            let Some(topic) = self.queues.position(&name) else { continue };
            for result in of_topic {
                results.insert(PartitionKey { topic, partition: result.partition.cast_unsigned() }, result);
            }
        }
        self.brokers.count_misdirected(link, results.values().all(|result| suggests_wrong_broker(result.code)));
        for key in keys {
            match results.remove(&key) {
                Some(result) if is_retriable(result.code) => {
                    self.report_retry(link, key, result.code, now);
                    self.retry(key, result.code, now);
                }
                Some(result) => self.finish(link, key, result),
                None => self.retry(key, Code::BadMessage, now),
            }
        }
        if self.limits.has_default_linger {
            self.flush();
        }
    }

    /// Tells the sink and the log of an error that no delivery report will show.
    fn report_retry(&mut self, link: Link, key: PartitionKey, code: Code, now: Instant) {
        let broker = link.broker;
        let error = format!("broker {broker} at {} answers {code}", self.brokers.address(broker));
        let is_overdue = self.queues.get(key).unsettled_since().is_some_and(|since| now >= since + OVERDUE_AFTER);
        let reaction = if is_overdue { "keeps retrying" } else { "sends the batch again" };
        let line = format!("{error}; walpost {reaction}");
        if self.logged_errors.admit(&line, now) {
            let (topic, partition) = (&**self.queues.topic_name(key), key.partition);
            if is_overdue {
                tracing::warn!(topic, partition, "{line}");
            } else {
                tracing::info!(topic, partition, "{line}");
            }
        }
        if code == Code::ThrottlingQuotaExceeded {
            self.outcomes.push(Outcome::Throttled(Duration::ZERO));
        }
        self.outcomes.push(Outcome::Retried { broker, error });
    }

    /// Sends the batch again, after a back-off and to the leader that a new lookup names.
    fn retry(&mut self, key: PartitionKey, code: Code, now: Instant) {
        let Some(mut batch) = self.queues.take_first(key) else { return };
        batch.may_be_stored |= !precedes_storing(code) && !injected_bug!(ForgetsAnUncertainAttempt);
        if self.fatal_error.is_some() {
            return self.return_after_stop(key, batch);
        }
        let topic = &**self.queues.topic_name(key);
        tracing::debug!(topic, partition = key.partition, %code, "a batch is sent again");
        batch.retry_at = Some(now + backoff(self.limits.retry_backoff, batch.attempts - 1));
        batch.is_closed = !injected_bug!(ExtendsASentBatch);
        self.queues.put_back(key, batch);
        self.queues.get_mut(key).leader = None;
    }

    /// Settles or returns the batch.
    fn finish(&mut self, link: Link, key: PartitionKey, result: BatchResult) {
        let Some(mut batch) = self.queues.take_first(key) else { return };
        let code = result.code;
        let is_duplicate = code == Code::DuplicateSequenceNumber;
        let is_stored = code == Code::NoError && result.offset >= 0;
        if is_stored || (is_duplicate && injected_bug!(SettlesADuplicateWithoutOffset)) {
            let stored = Outcome::Stored { tickets: batch.tickets, offset: result.offset, broker: link.broker };
            return self.outcomes.push(stored);
        }
        if is_duplicate
            && injected_bug!(RaisesTheEpoch)
            && let Some(producer_id) = &mut self.producer_id
        {
            producer_id.epoch += 1;
            return self.queues.put_back(key, batch);
        }
        batch.may_be_stored |= !precedes_storing(code);
        // No broker has seen the sequence numbers of a batch whose only attempt was rejected. Reusing them saves a new
        // producer id for each poison record, which the brokers would keep for a day.
        let is_unseen = is_rejection(code) && (batch.attempts == 1 || injected_bug!(ReusesUncertainSequences));
        let continues = is_unseen && self.limits.is_isolating && self.queues.get(key).is_empty();
        if continues {
            self.queues.get_mut(key).next_sequence = batch.records.base_sequence;
        }
        let cause = self.cause(key, &batch, result);
        self.return_batch(key, batch, cause);
        if !continues && !injected_bug!(ContinuesAfterAnError) {
            self.stop(Code::Fatal);
        }
    }

    fn cause(&mut self, key: PartitionKey, batch: &Batch, result: BatchResult) -> Cause {
        let BatchResult { code, culprits, message, .. } = result;
        match code {
            _ if is_rejection(code) && batch.attempts > 1 && !injected_bug!(TrustsALateRejection) => {
                let detail = format!("a retry was rejected, but the first attempt may have been stored: {code}");
                Cause::new(Code::Fatal, Some(detail))
            }
            // The sink takes a text as the proof that its record is poison, so only the named records get one.
            _ if is_rejection(code) => {
                let named = culprits.into_iter().filter_map(|(position, text)| {
                    let position = usize::try_from(position).ok().filter(|position| *position < batch.tickets.len())?;
                    Some((position, text.unwrap_or_else(|| code.to_string())))
                });
                let sorted: BTreeMap<_, _> = named.collect();
                Cause { code, detail: None, culprits: sorted.into_iter().collect() }
            }
            Code::NoError => {
                let detail = "it was acknowledged without an offset, so it may not be stored".to_owned();
                Cause::new(Code::DuplicateSequenceNumber, Some(detail))
            }
            Code::PolicyViolation if self.limits.is_event_hubs => {
                self.outcomes.push(Outcome::Throttled(Duration::ZERO));
                Cause::new(Code::ThrottlingQuotaExceeded, Some(EVENT_HUBS_THROTTLES.to_owned()))
            }
            Code::OutOfOrderSequenceNumber => {
                // The records of other writers can hide such a loss from the sink's check of the offsets.
                let (topic, partition) = (&**self.queues.topic_name(key), key.partition);
                tracing::error!(
                    topic,
                    partition,
                    "partition {partition} of the topic {topic:?} expects another sequence number. Nothing is lost if the \
                     broker has only forgotten an idle producer (producer.id.expiration.ms, or the topic's retention). \
                     The topic may have lost records if it was deleted and recreated, or if a broker without them became \
                     the leader (unclean.leader.election.enable); `walpost replay` then publishes rows again"
                );
                Cause::new(code, message)
            }
            _ => Cause::new(code, message),
        }
    }
}
