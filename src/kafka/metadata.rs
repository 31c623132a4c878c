//! What walpost needs to know about the cluster and its topics, and the requests for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::client::{Client, ClientContext};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::{Metadata, MetadataTopic};

use crate::kafka::cluster;
use crate::kafka::refusal::TopicProblem;
use crate::message::router::PartitionCounts;

/// The setting of topics and brokers that lets a replica become the leader although it lacks acknowledged records.
pub const UNCLEAN_ELECTION: &str = "unclean.leader.election.enable";

/// A request to the metadata worker.
#[derive(Debug)]
pub enum MetadataRequest {
    Cluster,
    /// Describes a topic, and may create it according to `topics.create`.
    Topic(Arc<str>),
    /// Checks these topics with a *new* client, because existing clients can hang while the broker is healthy.
    Probe(ProbeRequest),
}

/// The subjects of a probe.
#[derive(Debug)]
pub struct ProbeRequest {
    pub topics: Vec<Arc<str>>,
    /// The topic and the partition of the oldest record in flight.
    pub oldest: (Arc<str>, u32),
}

/// The metadata worker's response to a [`MetadataRequest`].
#[derive(Debug)]
pub enum MetadataWorkerReply {
    Cluster(Result<ClusterIdentity, String>),
    Topic { name: Arc<str>, info: Result<TopicInfo, TopicProblem> },
    Probe(TopicHealthReport),
}

/// The id and the size of a Kafka cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterIdentity {
    /// This is empty for compatible brokers that have no id.
    pub id: String,
    pub brokers: usize,
}

impl ClusterIdentity {
    /// `metadata` must have come from this client, which then knows the id.
    pub(super) fn of(client: &Client<impl ClientContext>, metadata: &Metadata) -> ClusterIdentity {
        let id = cluster::reported_id(client, Duration::from_secs(10)).unwrap_or_default();
        ClusterIdentity { id, brokers: metadata.brokers().len() }
    }
}

/// The partitions, the replication and the limits of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    pub partitions: u32,
    /// The number of partitions over which keys are hashed. It is lower while added partitions are not accepted.
    pub key_partitions: u32,
    /// The lowest replication factor of all partitions. It is zero if the broker does not list replicas, like Event
    /// Hubs.
    pub replication: usize,
    /// This is `None` if the topic's settings cannot be read.
    pub max_message_bytes: Option<usize>,
    pub min_insync_replicas: Option<usize>,
    /// Whether [`UNCLEAN_ELECTION`] is known to be on, for the topic or as the brokers' default.
    pub unclean_election: bool,
}

impl TopicInfo {
    /// A service that does not list its replicas is assumed to have them.
    pub fn is_replicated(&self) -> bool {
        self.replication != 1
    }

    pub(super) fn counts(&self) -> PartitionCounts {
        PartitionCounts { all: self.partitions, for_keys: self.key_partitions }
    }

    pub(super) fn named(name: &str, metadata: &Metadata) -> Result<TopicInfo, TopicProblem> {
        TopicInfo::of(metadata.topics().iter().find(|topic| topic.name() == name).ok_or(Code::UnknownTopic)?)
    }

    /// Fails unless some partition has a leader. Metadata does not include the settings.
    pub(super) fn of(topic: &MetadataTopic) -> Result<TopicInfo, TopicProblem> {
        if let Some(error) = topic.error() {
            return Err(Code::from(error).into());
        }
        if without_leader(topic).count() == topic.partitions().len() {
            return Err(TopicProblem::new(Code::LeaderNotAvailable, "its partitions have no leader"));
        }
        let partitions = u32::try_from(topic.partitions().len()).unwrap_or(u32::MAX);
        Ok(TopicInfo {
            partitions,
            key_partitions: partitions,
            replication: replication(topic),
            max_message_bytes: None,
            min_insync_replicas: None,
            unclean_election: false,
        })
    }
}

/// What a new client has found out about the topics with records in flight. The default means that no broker responded.
#[derive(Debug, Default)]
pub struct TopicHealthReport {
    /// Whether all topics exist and have leaders.
    pub healthy: bool,
    pub missing: Option<Arc<str>>,
    pub under_min_isr: Option<UnderMinIsr>,
    /// The topics and numbers of the partitions that have no leader.
    pub without_leader: Vec<(Arc<str>, u32)>,
    /// The leader of [`ProbeRequest::oldest`], if it has one.
    pub leader: Option<LeaderReport>,
}

/// The result of asking a partition's leader for its offsets, which no other broker can answer.
#[derive(Clone, Debug)]
pub struct LeaderReport {
    pub partition: (Arc<str>, u32),
    pub broker: i32,
    pub address: String,
    pub error: Option<Code>,
}

/// A partition with fewer in-sync replicas than `min.insync.replicas`. The broker rejects its records, or delays them
/// with everything behind them on the connection, and the producer retries silently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnderMinIsr {
    pub topic: Arc<str>,
    pub partition: i32,
    pub in_sync: usize,
    pub wanted: usize,
    pub replicas: usize,
}

impl UnderMinIsr {
    /// Returns the first such partition, and prefers one that certainly rejects records.
    pub(super) fn find(topic: &MetadataTopic, wanted: usize) -> Option<Self> {
        let listed = topic.partitions().iter().filter(|partition| !partition.replicas().is_empty());
        let found = listed.filter(|partition| partition.isr().len() < wanted).map(|partition| {
            let in_sync = partition.isr().len();
            let replicas = partition.replicas().len();
            Self { topic: topic.name().into(), partition: partition.id(), in_sync, wanted, replicas }
        });
        found.min_by_key(|partition| !partition.is_certain())
    }

    /// Whether the partition certainly rejects records. Since Kafka 3.7 (KAFKA-15583), a broker requires no more
    /// in-sync replicas than the partition has replicas.
    pub fn is_certain(&self) -> bool {
        self.in_sync < self.wanted.min(self.replicas)
    }
}

/// Returns the lowest number of replicas among the topic's partitions.
pub(super) fn replication(topic: &MetadataTopic) -> usize {
    topic.partitions().iter().map(|partition| partition.replicas().len()).min().unwrap_or(0)
}

/// Returns the numbers of the partitions that have no leader.
pub(super) fn without_leader(topic: &MetadataTopic) -> impl Iterator<Item = u32> {
    topic.partitions().iter().filter(|partition| partition.leader() < 0).map(|partition| partition.id().cast_unsigned())
}

pub(super) fn topics_by_name(metadata: &Metadata) -> HashMap<&str, &MetadataTopic> {
    metadata.topics().iter().map(|topic| (topic.name(), topic)).collect()
}
