//! Implements the sink's Kafka client for the simulation: producers, and a metadata worker that serves one request at a
//! time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::time::Instant;
use walpost::config::Settings;
use walpost::kafka::client::{Client, RecordProducer};
use walpost::kafka::direct::engine::Engine;
use walpost::kafka::direct::options::Limits;
use walpost::kafka::mailbox::Mailbox;
use walpost::kafka::metadata::{
    ClusterIdentity, LeaderReport, MetadataRequest, MetadataWorkerReply, ProbeRequest, TopicHealthReport, TopicInfo,
};
use walpost::kafka::properties::ProducerFailureMode;
use walpost::kafka::reading::read_back::TailRequest;
use walpost::kafka::refusal::TopicProblem;
use walpost::message::router::{PositionToken, Record};

use super::KafkaEvent;
use super::bootstrap::CLUSTER;
use super::direct::DirectProducer;
use super::producer::{PartitionQueue, Producer, QueuedRecord};
use super::record::{RecordInRequest, identify};
use super::tails::ReadBackWorker;
use crate::world::{SharedWorld, WorldState};

/// These are the real worker's timeouts for a response and for the creation of a topic.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const CREATED_WITHIN: Duration = Duration::from_secs(3);

/// The simulated Kafka client of one relay process. It replaces librdkafka behind the sink's [`Client`] trait.
pub struct SimulatedKafkaClient {
    world: SharedWorld,
    process: u32,
    settings: Settings,
    mailbox: Arc<Mailbox>,
}

/// The simulated worker that answers the Kafka metadata requests of one relay process, one at a time.
pub struct MetadataWorker {
    mailbox: Arc<Mailbox>,
    requests: VecDeque<MetadataRequest>,
    /// The partition count of each topic that the relay was told about.
    known: BTreeMap<usize, u32>,
}

impl SimulatedKafkaClient {
    pub fn new(world: &SharedWorld, process: u32, config: &Settings, mailbox: &Arc<Mailbox>) -> SimulatedKafkaClient {
        let metadata_worker =
            MetadataWorker { mailbox: mailbox.clone(), requests: VecDeque::new(), known: BTreeMap::new() };
        let mut state = world.lock();
        state.kafka.metadata_workers.push(metadata_worker);
        state.kafka.tails.push(ReadBackWorker::new(mailbox));
        drop(state);
        SimulatedKafkaClient { world: world.clone(), process, settings: config.clone(), mailbox: mailbox.clone() }
    }
}

impl Client for SimulatedKafkaClient {
    fn producer(
        &self,
        kind: ProducerFailureMode,
        is_direct: bool,
        generation: u32,
    ) -> Result<Box<dyn RecordProducer>, KafkaError> {
        let mut state = self.world.lock();
        let direct = is_direct.then(|| {
            let seeds = Vec::from_iter((0..state.kafka.brokers.len()).map(|broker| broker.to_string()));
            DirectProducer::new(Engine::new(Limits::new(&self.settings, kind), seeds.iter().map(String::as_str)))
        });
        let number = state.new_producer(self.process, kind, generation, self.mailbox.clone(), direct);
        self.world.kafka_work.notify_one();
        Ok(Box::new(ProducerHandle { world: self.world.clone(), number }))
    }

    fn request(&self, request: MetadataRequest) {
        let mut state = self.world.lock();
        let metadata_worker = &mut state.kafka.metadata_workers[self.process as usize];
        metadata_worker.requests.push_back(request);
        if metadata_worker.requests.len() == 1 {
            state.start_metadata_request(self.process as usize, Instant::now());
        }
        self.world.kafka_work.notify_one();
    }

    fn read_tails(&self, request: TailRequest) {
        self.world.lock().ask_tails(self.process as usize, request);
        self.world.kafka_work.notify_one();
    }
}

/// The sink's handle to one simulated producer.
struct ProducerHandle {
    world: SharedWorld,
    number: usize,
}

impl ProducerHandle {
    /// Returns false unless this is a direct producer.
    fn change_engine(&self, change: impl FnOnce(&mut Engine)) -> bool {
        let mut state = self.world.lock();
        let Some(direct) = &mut state.kafka.producers[self.number].direct else { return false };
        change(&mut direct.engine);
        state.wake_direct(self.number);
        self.world.kafka_work.notify_one();
        true
    }
}

impl RecordProducer for ProducerHandle {
    fn send(&self, ticket: usize, record: &Record, partition: u32) -> Result<(), Code> {
        let sent = self.world.lock().take_record(self.number, ticket, record, partition as usize);
        self.world.kafka_work.notify_one();
        sent
    }

    fn cluster_id(&self) -> Option<&str> {
        self.world.lock().kafka.producers[self.number].cluster
    }

    fn flush(&self) {
        self.change_engine(Engine::flush);
    }

    fn refresh_leaders(&self, _: &Arc<str>) {
        self.change_engine(Engine::refresh_leaders);
    }

    fn set_response_timeout(&self, limit: Duration) {
        self.change_engine(|engine| engine.set_response_timeout(limit));
    }

    fn fatal_error(&self) -> Option<Code> {
        let state = self.world.lock();
        let producer = &state.kafka.producers[self.number];
        let of_model = producer.dead.then_some(Code::GaplessGuarantee);
        producer.direct.as_ref().map_or(of_model, |direct| direct.engine.fatal_error())
    }

    fn purge_queue(&self) {
        if !self.change_engine(Engine::purge) {
            self.world.lock().purge_queue(self.number);
        }
    }

    fn close(self: Box<Self>) {
        self.world.lock().end_producer(self.number, true);
        self.world.kafka_work.notify_one();
    }
}

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        // A producer that was not closed ends with its process.
        self.world.lock().end_producer(self.number, false);
    }
}

impl WorldState {
    /// Queues a record as librdkafka does, or rejects it immediately.
    fn take_record(&mut self, number: usize, ticket: usize, record: &Record, partition: usize) -> Result<(), Code> {
        self.check_proof(number);
        let rate = self.plan.rates.queue_full;
        let full = self.happens(rate);
        let process = self.kafka.producers[number].process;
        if self.relays[process as usize].must_wait() {
            self.violated(format!("relay {process} sends while requests of the slot's last holder may still arrive"));
        }
        let producer = &self.kafka.producers[number];
        if producer.dead {
            return Err(Code::Fatal);
        }
        if let Some(code) = producer.direct.as_ref().and_then(|direct| direct.engine.refusal()) {
            return Err(code);
        }
        if full {
            return Err(Code::QueueFull);
        }
        let Some(topic) = self.kafka.topics.iter().position(|topic| *topic.name == *record.topic) else {
            return Err(Code::UnknownTopic);
        };
        if producer.bad_topics.contains(&topic) {
            return Err(Code::TopicAuthorizationFailed);
        }
        if partition >= self.kafka.topics[topic].partitions.len() {
            return Err(Code::UnknownPartition);
        }
        let Some((row, token)) = self.check_record(process, topic, record) else { return Ok(()) };
        self.check_visible(process, row);
        self.note(|| {
            format!("relay {process}: row {row}, ticket {ticket}, to {topic}-{partition} of producer {number}")
        });
        let (limit, session) = {
            let relay = &mut self.relays[process as usize];
            relay.window.fed(ticket, row);
            (relay.window.width(), relay.session)
        };
        if limit > self.plan.window_messages {
            self.violated(format!("relay {process} has a window of {limit} rows"));
        }
        self.check_ownership(number, topic, partition);
        let streamed = record.header("origin").is_none();
        if streamed && !self.is_dead_letter_topic(topic) {
            self.check_read_back(process as usize, (topic, partition), (row, token.epoch));
        }
        let producer = &mut self.kafka.producers[number];
        producer.session = session;
        if let Some(direct) = &mut producer.direct {
            direct.engine.append(ticket, record, partition as u32, 1, Instant::now())?;
            direct.unreported.insert(ticket, (row, (topic, partition)));
            self.wake_direct(number);
            return Ok(());
        }
        let part = producer.parts.entry((topic, partition)).or_insert_with(PartitionQueue::fresh);
        part.made += 1;
        part.queue.push_back(QueuedRecord {
            number: part.made,
            ticket,
            record: record.clone(),
            in_request: RecordInRequest::of(record),
            possibly_stored: false,
            batch_ends: None,
        });
        // linger.ms
        self.wake_producer(number, Duration::from_millis(1));
        Ok(())
    }

    /// No other producer of the process may have records of the partition, unless it has been closed.
    fn check_ownership(&mut self, number: usize, topic: usize, partition: usize) {
        let process = self.kafka.producers[number].process;
        let has_records = |producer: &Producer| {
            let queue = producer.parts.get(&(topic, partition));
            let mut unreported = producer.direct.iter().flat_map(|direct| direct.unreported.values());
            queue.is_some_and(|queue| !queue.queue.is_empty() || !queue.out.is_empty())
                || unreported.any(|(_, place)| *place == (topic, partition))
        };
        let mut others = self.kafka.producers.iter().enumerate().filter(|(other, _)| *other != number);
        if let Some((owner, _)) = others.find(|(_, other)| other.process == process && has_records(other)) {
            self.violated(format!("producer {number} sends to {topic}-{partition}, which producer {owner} still owns"));
        }
    }

    /// Checks that the record is the one that its row produces, and returns the row and the token.
    fn check_record(&mut self, process: u32, topic: usize, record: &Record) -> Option<(usize, PositionToken)> {
        let Some((row, token)) = identify(record) else {
            self.violated(format!("relay {process} publishes a record that belongs to no row: {record:?}"));
            return None;
        };
        if self.is_dead_letter_topic(topic) && record.header("dead_letter.reason").is_some() {
            return Some((row, token));
        }
        let same = self.log.rows.get(row).is_some_and(|made| {
            made.topic == topic
                && record.key.as_deref() == Some(format!("k{}", made.key).as_bytes())
                && record.value.as_ref().is_some_and(|value| value.len() == made.bytes)
                && (token.commit_lsn, token.ordinal) == (made.commit_lsn, made.ordinal)
        });
        if !same {
            self.violated(format!("relay {process} publishes a record that does not match row {row}: {record:?}"));
            return None;
        }
        Some((row, token))
    }

    /// Starts the metadata worker's next request.
    fn start_metadata_request(&mut self, process: usize, now: Instant) {
        let quick = self.rng.delay(1..=60);
        let is_healthy = self.brokers_answer(now);
        let Some(request) = self.kafka.metadata_workers[process].requests.front() else { return };
        let takes = match request {
            _ if !is_healthy => self.rng.millis(100..=ANSWER_WITHIN.as_millis() as u64),
            MetadataRequest::Topic(name) => {
                let topic = self.kafka.topics.iter_mut().find(|topic| *topic.name == **name);
                let created = topic.map(|topic| {
                    // The request makes the broker create the topic.
                    let appears = || now + self.rng.delay(1..=6_000);
                    *topic.exists_from.get_or_insert_with(appears)
                });
                let wait = created.map_or(CREATED_WITHIN, |at| at.saturating_duration_since(now));
                quick + wait.min(CREATED_WITHIN)
            }
            MetadataRequest::Cluster | MetadataRequest::Probe(_) => quick,
        };
        self.kafka.after(takes, KafkaEvent::Asked(process));
    }

    pub fn answer_metadata_request(&mut self, process: usize, now: Instant) {
        let is_healthy = self.brokers_answer(now);
        let Some(request) = self.kafka.metadata_workers[process].requests.pop_front() else { return };
        let answer = match request {
            MetadataRequest::Cluster if is_healthy => {
                let brokers = self.kafka.brokers.len();
                MetadataWorkerReply::Cluster(Ok(ClusterIdentity { id: CLUSTER.to_owned(), brokers }))
            }
            MetadataRequest::Cluster => MetadataWorkerReply::Cluster(Err("Local: Broker transport failure".to_owned())),
            MetadataRequest::Probe(ProbeRequest { topics: names, oldest }) => {
                let topic = self.kafka.topics.iter().position(|topic| *topic.name == *oldest.0);
                let broker = topic.map(|topic| self.leader(topic, oldest.1 as usize) as i32);
                let leader = broker.map(|broker| LeaderReport {
                    partition: oldest,
                    broker,
                    address: broker.to_string(),
                    error: None,
                });
                let is_healthy = is_healthy && self.cluster_of_new_client() == Some(CLUSTER);
                let exists =
                    |name: &Arc<str>| self.kafka.topics.iter().any(|topic| *topic.name == **name && topic.exists(now));
                let missing = names.iter().find(|name| is_healthy && !exists(name)).cloned();
                MetadataWorkerReply::Probe(TopicHealthReport {
                    healthy: is_healthy && missing.is_none(),
                    missing,
                    under_min_isr: None,
                    without_leader: Vec::new(),
                    leader: if is_healthy { leader } else { None },
                })
            }
            MetadataRequest::Topic(name) => {
                let info = self.topic_facts(&name, is_healthy, now);
                if let Ok((number, info)) = &info {
                    self.kafka.metadata_workers[process].known.insert(*number, info.partitions);
                }
                MetadataWorkerReply::Topic { name, info: info.map(|(_, info)| info) }
            }
        };
        self.note(|| format!("relay {process}: receives {answer:?}"));
        let metadata_worker = &mut self.kafka.metadata_workers[process];
        metadata_worker.mailbox.put(|inbox| inbox.metadata.push(answer));
        self.start_metadata_request(process, now);
    }

    fn topic_facts(&mut self, name: &str, is_healthy: bool, now: Instant) -> Result<(usize, TopicInfo), TopicProblem> {
        let problem = |code: Code| Err(code.into());
        let Some(number) = self.kafka.topics.iter().position(|topic| topic.name == name) else {
            return problem(Code::UnknownTopic);
        };
        let topic = &self.kafka.topics[number];
        let no_leader =
            |partition: &super::broker::Partition| partition.no_leader_until.is_some_and(|until| until > now);
        if !is_healthy {
            problem(Code::OperationTimedOut)
        } else if !topic.exists(now) {
            problem(Code::UnknownTopicOrPartition)
        } else if !topic.authorised {
            problem(Code::TopicAuthorizationFailed)
        } else if topic.partitions.iter().any(no_leader) {
            problem(Code::LeaderNotAvailable)
        } else {
            // The sink passes the records of an unreplicated topic to its producer without waiting for their turn.
            let replication = if self.plan.replication_wait < Duration::from_millis(8) { 1 } else { 3 };
            let info = TopicInfo {
                partitions: topic.partitions.len() as u32,
                key_partitions: topic.partitions.len() as u32,
                replication,
                max_message_bytes: Some(topic.limit_bytes),
                min_insync_replicas: Some(replication.min(2)),
                unclean_election: false,
            };
            for producer in &mut self.kafka.producers {
                // New metadata clears the topic's error.
                producer.bad_topics.remove(&number);
            }
            Ok((number, info))
        }
    }

    /// Reports the partition counts that have changed, as the worker's periodic refresh does.
    pub fn refresh_counts(&mut self, process: usize) {
        let now = Instant::now();
        for (number, before) in self.kafka.metadata_workers[process].known.clone() {
            let name: Arc<str> = self.kafka.topics[number].name.as_str().into();
            let info = self.topic_facts(&name, self.brokers_answer(now), now).ok();
            let Some((_, info)) = info.filter(|(_, info)| info.partitions != before) else { continue };
            self.note(|| format!("relay {process}: learns that topic {number} has {} partitions", info.partitions));
            let metadata_worker = &mut self.kafka.metadata_workers[process];
            metadata_worker.known.insert(number, info.partitions);
            metadata_worker
                .mailbox
                .put(|inbox| inbox.metadata.push(MetadataWorkerReply::Topic { name, info: Ok(info) }));
        }
    }
}
