//! The six requests that the direct producer sends, and their responses. Only versions without tagged fields are used,
//! which every broker from Kafka 2.8 to 4.3 accepts. This module does no I/O.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rdkafka::error::RDKafkaErrorCode as Code;

use super::batch::RecordBatch;

pub(super) mod requests;
pub(super) mod responses;

/// The size of a Produce request without its client id and its topics.
pub(super) const PRODUCE_OVERHEAD: usize = 26;
/// The most bytes that a batch adds to a request, apart from itself and the name of its topic.
pub(super) const PARTITION_OVERHEAD: usize = 14;

/// A kind of request, with its key in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    Produce = 0,
    Metadata = 3,
    SaslHandshake = 17,
    Versions = 18,
    InitProducerId = 22,
    SaslAuthenticate = 36,
}

impl Api {
    /// Returns the versions that this module can encode and parse.
    pub(super) fn versions(self) -> RangeInclusive<i16> {
        match self {
            Api::Produce => 3..=8,
            Api::Metadata => 4..=8,
            Api::SaslHandshake => 1..=1,
            Api::Versions => 0..=0,
            Api::InitProducerId | Api::SaslAuthenticate => 0..=1,
        }
    }
}

/// The identity under which brokers check a producer's sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerId {
    pub id: i64,
    pub epoch: i16,
}

/// A request that the engine has decided on. The other three belong to the opening of a connection.
#[derive(Clone, Debug)]
pub enum Request {
    /// A partition appears at most once, and the batches of a topic are adjacent.
    Produce(ProducerId, Vec<PartitionBatch>),
    Metadata(Vec<Arc<str>>),
    ProducerId,
}

/// A batch with its destination.
#[derive(Clone, Debug)]
pub struct PartitionBatch {
    pub topic: Arc<str>,
    pub partition: u32,
    pub batch: RecordBatch,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    Produce(ProduceResponse),
    Metadata(Metadata),
    ProducerId(Result<ProducerId, Code>),
}

/// The results of a Produce request, by the name of the topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProduceResponse {
    pub topics: Vec<(String, Vec<BatchResult>)>,
    /// The time for which the broker asks for no further request, because of a quota.
    pub throttle_ms: i32,
}

/// What a broker says about one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchResult {
    pub partition: i32,
    pub code: Code,
    /// The offset of the first record. It is negative if the broker does not know it.
    pub offset: i64,
    /// The positions of the records that have caused the error, each with the broker's message.
    pub culprits: Vec<(i32, Option<String>)>,
    pub message: Option<String>,
}

/// The brokers of a cluster, and the leaders of the requested topics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// This is empty for compatible brokers that have no id.
    pub cluster_id: String,
    /// The id of each broker, and its address as `host:port`.
    pub brokers: Vec<(i32, String)>,
    pub topics: Vec<TopicMetadata>,
}

/// The leaders of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicMetadata {
    pub name: String,
    pub code: Code,
    /// The number of each partition, and the id of its leader, which is negative if there is none.
    pub leaders: Vec<(i32, i32)>,
}
