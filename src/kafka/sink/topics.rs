//! Tracks the topics in use. Their metadata is requested once, and again with a back-off while they reject records. A
//! partition count changes only while nothing is in flight (`idle`), because keys move with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use crate::config::{OnRouteError, Settings};
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::client::Client;
use crate::kafka::metadata::{MetadataRequest, TopicInfo, UNCLEAN_ELECTION};
use crate::kafka::refusal::{FailureCause, TopicProblem, classify};
use crate::kafka::{BlockedTopic, TopicIndex, properties};
use crate::units::counted;

const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The batch size after a topic whose limit cannot be read has rejected a batch as too large.
const REDUCED_BATCH_SIZE: usize = 64_000;

/// The metadata and the errors of every topic that the sink has seen.
#[derive(Default)]
pub(crate) struct Topics {
    /// The list is indexed by [`TopicIndex`], and never shrinks.
    list: Vec<Topic>,
    ids: BTreeMap<Arc<str>, TopicIndex>,
    /// This includes all topics that wait for a response or a retry, so that a wake-up need not scan `list`.
    unresolved: BTreeSet<TopicIndex>,
    /// The producers' batch size, which follows the smallest limit of the topics in use.
    pub batch_size: usize,
    commands: AdminCommands,
    /// The topics that have failed, and for which records wait.
    failing: BTreeSet<TopicIndex>,
    /// The topics that the caller is still checking. They are not looked up, because that may create them.
    pub withheld: BTreeSet<TopicIndex>,
    /// Whether `on_route_error` is `wait`, so that no refusal needs a command afterwards.
    retries_refusals: bool,
}

#[derive(Default)]
struct Topic {
    name: Arc<str>,
    state: TopicState,
    logged: bool,
    has_stored: bool,
    /// Metadata with a new partition count, which is applied when nothing is in flight.
    deferred: Option<TopicInfo>,
    /// Only a delivery clears this, because the cluster may list a topic to which walpost cannot write.
    failure: Option<TopicFailure>,
}

#[derive(Clone, Copy, Default)]
enum TopicState {
    #[default]
    Unknown,
    Requested,
    Known(TopicInfo),
    RetryAt(Instant),
}

struct TopicFailure {
    problem: TopicProblem,
    since: Instant,
    /// See [`BlockedTopic::refused_since`].
    refused_since: Option<Instant>,
    attempts: u32,
}

/// Why a topic accepts no record now.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TopicUnavailable {
    /// It is withheld, its metadata is requested, or it has failed and is tried again later. Other topics continue.
    NotReady,
    /// Its new partition count waits until nothing is in flight.
    Blocked,
    /// [`Topics::batch_size`] was lowered to the topic's limit: the producer must restart first.
    SmallerBatches,
}

impl Topics {
    pub(crate) fn new(settings: &Settings) -> Topics {
        Topics {
            batch_size: properties::batch_size(settings),
            commands: AdminCommands::new(settings),
            retries_refusals: settings.on_route_error == OnRouteError::Wait,
            ..Topics::default()
        }
    }

    pub(crate) fn name(&self, id: TopicIndex) -> Arc<str> {
        self.list[id.0 as usize].name.clone()
    }

    pub(crate) fn id(&mut self, name: &Arc<str>) -> TopicIndex {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = TopicIndex(u32::try_from(self.list.len()).unwrap_or(u32::MAX));
        self.list.push(Topic { name: name.clone(), ..Topic::default() });
        self.ids.insert(name.clone(), id);
        id
    }

    pub(crate) fn max_message_bytes(&self, id: TopicIndex) -> Option<usize> {
        self.list[id.0 as usize].info()?.max_message_bytes
    }

    /// Returns the topic's metadata if records may go to it now, and requests the metadata if necessary.
    pub(crate) fn ready(
        &mut self,
        id: TopicIndex,
        idle: bool,
        now: Instant,
        client: &dyn Client,
    ) -> Result<TopicInfo, TopicUnavailable> {
        if self.withheld.contains(&id) {
            return Err(TopicUnavailable::NotReady);
        }
        let topic = &mut self.list[id.0 as usize];
        if let Some(info) = topic.deferred.take_if(|_| idle) {
            topic.update(info);
        }
        match topic.state {
            TopicState::Known(_) if topic.deferred.is_some() => return Err(TopicUnavailable::Blocked),
            TopicState::Known(TopicInfo { max_message_bytes: Some(limit), .. }) if limit < self.batch_size => {
                // The batch's header needs space, too.
                self.batch_size = limit.saturating_sub(512).max(1);
                return Err(TopicUnavailable::SmallerBatches);
            }
            TopicState::Known(info) => return Ok(info),
            TopicState::Unknown | TopicState::Requested | TopicState::RetryAt(_) => {}
        }
        if topic.failure.is_some() {
            self.failing.insert(id);
        }
        self.look_up(id, now, client);
        Err(TopicUnavailable::NotReady)
    }

    /// Returns whether the topic's metadata is known, and requests it if that is due.
    pub(crate) fn look_up(&mut self, id: TopicIndex, now: Instant, client: &dyn Client) -> bool {
        let topic = &mut self.list[id.0 as usize];
        match topic.state {
            TopicState::Known(_) => return true,
            TopicState::Requested => {}
            TopicState::RetryAt(at) if now < at => {}
            TopicState::Unknown | TopicState::RetryAt(_) => {
                topic.state = TopicState::Requested;
                self.unresolved.insert(id);
                client.request(MetadataRequest::Topic(topic.name.clone()));
            }
        }
        false
    }

    pub(crate) fn is_working(&self, id: TopicIndex) -> bool {
        let topic = &self.list[id.0 as usize];
        topic.has_stored && topic.failure.is_none()
    }

    pub(crate) fn problem_of(&self, name: &str) -> Option<BlockedTopic> {
        self.describe(*self.ids.get(name)?)
    }

    pub(crate) fn on_delivery(&mut self, id: TopicIndex) {
        let topic = &mut self.list[id.0 as usize];
        topic.has_stored = true;
        if topic.failure.take().is_some() {
            tracing::info!(topic = &*topic.name, "the topic {:?} accepts records again", topic.name);
            self.failing.remove(&id);
        }
    }

    /// Notes that no record waits for the topic any more.
    pub(crate) fn on_unused(&mut self, id: TopicIndex) {
        self.failing.remove(&id);
    }

    /// Notes that no record waits for any topic.
    pub(crate) fn on_release(&mut self) {
        self.failing.clear();
        self.withheld.clear();
    }

    pub(crate) fn on_response(
        &mut self,
        id: TopicIndex,
        info: Result<TopicInfo, TopicProblem>,
        idle: bool,
        now: Instant,
    ) {
        let topic = &mut self.list[id.0 as usize];
        _ = if info.is_ok() { self.unresolved.remove(&id) } else { self.unresolved.insert(id) };
        match (info, topic.info()) {
            (Ok(info), Some(known)) if known.counts() != info.counts() && !idle => topic.deferred = Some(info),
            (Ok(info), _) => topic.update(info),
            (Err(problem), _) => {
                // A creation also fails while a broker is down, which must neither stop the relay nor park for good.
                let cannot_be_created = matches!(
                    problem.code,
                    Code::InvalidReplicationFactor | Code::InvalidPartitions | Code::InvalidConfig
                );
                let is_rejected = classify(problem.code, false, None) == FailureCause::Route;
                topic.fail(problem, is_rejected || (cannot_be_created && self.retries_refusals), now);
            }
        }
    }

    /// Notes that a record has failed because of its topic.
    pub(crate) fn block(&mut self, name: &Arc<str>, problem: TopicProblem, now: Instant) {
        let id = self.id(name);
        self.failing.insert(id);
        self.on_response(id, Err(problem), false, now);
    }

    /// Notes that a broker has rejected a batch. The topic's size limit may have been lowered, so it is read again.
    pub(crate) fn on_batch_rejected(&mut self, id: TopicIndex, too_large: bool) {
        let limit_unknown = self.list[id.0 as usize].info().is_some_and(|info| info.max_message_bytes.is_none());
        if too_large && limit_unknown && self.batch_size > REDUCED_BATCH_SIZE {
            self.batch_size = REDUCED_BATCH_SIZE;
            let topic = &*self.name(id);
            tracing::warn!(
                topic,
                "batch.size is lowered to {REDUCED_BATCH_SIZE}: the topic {topic:?} rejected a larger batch, and its \
                 max.message.bytes cannot be read; `walpost doctor` shows whether Kafka refuses to report it"
            );
        }
        if let state @ TopicState::Known(_) = &mut self.list[id.0 as usize].state {
            *state = TopicState::Unknown;
        }
    }

    /// Asks again about the topics that have got more partitions, because another relay may have moved their keys.
    pub(crate) fn doubt_grown(&mut self) {
        for topic in &mut self.list {
            if topic.info().is_some_and(|info| info.key_partitions < info.partitions) {
                topic.state = TopicState::Unknown;
            }
        }
    }

    /// Applies the deferred partition counts. No record may be in flight.
    pub(crate) fn apply_partition_counts(&mut self) {
        for topic in &mut self.list {
            if let Some(info) = topic.deferred.take() {
                topic.update(info);
            }
        }
    }

    /// Whether any topic waits for a response or a retry.
    pub(crate) fn has_unresolved(&self) -> bool {
        let mut states = self.unresolved.iter().map(|id| self.list[id.0 as usize].state);
        states.any(|state| matches!(state, TopicState::Requested | TopicState::RetryAt(_)))
    }

    /// Returns one of the failed topics for which records wait.
    pub(crate) fn blocked(&self) -> Option<BlockedTopic> {
        self.failing.iter().find_map(|id| self.describe(*id))
    }

    /// Returns the failed topics that the cluster has rejected for at least `patience`.
    pub(crate) fn refusing(&self, patience: Duration) -> Vec<BlockedTopic> {
        let is_due = |id: &&TopicIndex| {
            self.list[id.0 as usize].refused_since().is_some_and(|since| since.elapsed() >= patience)
        };
        self.failing.iter().filter(is_due).filter_map(|id| self.describe(*id)).collect()
    }

    fn describe(&self, id: TopicIndex) -> Option<BlockedTopic> {
        let topic = &self.list[id.0 as usize];
        let failure = topic.failure.as_ref()?;
        Some(BlockedTopic {
            topic: topic.name.to_string(),
            problem: failure.problem.text.clone(),
            fix: failure.problem.fix(&topic.name, &self.commands),
            retry_suffices: failure.problem.retry_suffices(),
            since: failure.since,
            refused_since: topic.refused_since(),
            was_refused: failure.refused_since.is_some(),
        })
    }
}

impl Topic {
    /// The rejection may be out of date while the metadata is requested again, or after the topic has been found.
    fn refused_since(&self) -> Option<Instant> {
        self.failure.as_ref()?.refused_since.filter(|_| matches!(self.state, TopicState::RetryAt(_)))
    }

    fn info(&self) -> Option<TopicInfo> {
        if let TopicState::Known(info) = self.state { Some(info) } else { None }
    }

    fn update(&mut self, info: TopicInfo) {
        let topic = &*self.name;
        let partitions = info.partitions;
        let count = counted(info.partitions.into(), "partition");
        if let Some(before) = self.info().map(|known| known.key_partitions)
            && before != info.key_partitions
        {
            tracing::warn!(
                topic,
                before,
                partitions,
                "the topic {topic:?} has {count} now, {before} before: keys move, and order per key holds only from \
                 here on"
            );
        }
        if !std::mem::replace(&mut self.logged, true) {
            tracing::info!(topic, partitions, "the topic {topic:?} exists, with {count}");
            if info.unclean_election && info.is_replicated() {
                tracing::warn!(
                    topic,
                    "the topic {topic:?} has {UNCLEAN_ELECTION}=true: it loses acknowledged records if its in-sync \
                     replicas fail together"
                );
            }
        }
        self.state = TopicState::Known(info);
    }

    fn fail(&mut self, problem: TopicProblem, refused: bool, now: Instant) {
        let (since, attempts, refused_since) = match &self.failure {
            Some(failure) => (failure.since, failure.attempts.saturating_add(1), failure.refused_since),
            None => {
                tracing::warn!(
                    topic = &*self.name,
                    "the topic {:?} does not accept records: {}",
                    self.name,
                    problem.text
                );
                (now, 0, None)
            }
        };
        // The first rejection after an outage resets the back-off: the cluster may still be creating the topic.
        let attempts = if refused && refused_since.is_none() { 0 } else { attempts };
        let refused_since = refused.then(|| refused_since.unwrap_or(now));
        // Metadata from before the failure must not make the topic usable again.
        self.deferred = None;
        self.state = TopicState::RetryAt(now + super::backoff(RETRY_BACKOFF, attempts));
        self.failure = Some(TopicFailure { problem, since, refused_since, attempts });
    }
}
