//! Defines what the sink needs from a Kafka client, so that the simulation can replace it. No method blocks. The
//! results arrive through the mailbox.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use crate::config::Settings;
use crate::kafka::admin::metadata_worker;
use crate::kafka::cluster::KnownCluster;
use crate::kafka::direct::DirectProducer;
use crate::kafka::librdkafka::Producer;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::metadata::MetadataRequest;
use crate::kafka::placement::Placements;
use crate::kafka::properties::ProducerFailureMode;
use crate::kafka::reading::read_back::{TailReader, TailRequest};
use crate::kafka::worker::WorkerHandle;
use crate::message::router::Record;

/// Creates producers, and requests metadata and the ends of partitions.
pub trait Client: Send {
    /// Creates a direct producer or one of librdkafka, whose reports carry `generation`. Only the first call may block, to
    /// validate the settings.
    fn producer(
        &self,
        kind: ProducerFailureMode,
        is_direct: bool,
        generation: u32,
    ) -> KafkaResult<Box<dyn RecordProducer>>;

    fn request(&self, request: MetadataRequest);

    fn read_tails(&self, request: TailRequest);
}

/// A producer. Each record that it accepts gets exactly one report.
pub trait RecordProducer: Send {
    fn send(&self, ticket: usize, record: &Record, partition: u32) -> Result<(), Code>;

    /// Asks the producer to send its records without waiting for `linger.ms`. It may ignore the request.
    fn flush(&self) {}

    /// Asks the producer to look up the brokers and the topic's leaders, because one of its records is overdue.
    fn refresh_leaders(&self, _topic: &Arc<str>) {}

    /// Sets the time limit of later requests. Those in flight keep theirs.
    fn set_response_timeout(&self, _limit: Duration) {}

    /// Returns the id of the cluster that the producer has reached, or `None` until a broker has responded. The id is
    /// empty for compatible brokers that have none. A producer that reaches another cluster later gets a fatal error.
    fn cluster_id(&self) -> Option<&str>;

    /// Returns the producer's fatal error, if it has one. After such an error, nothing more can be sent.
    fn fatal_error(&self) -> Option<Code>;

    /// Whether the credentials have been renewed since it was created.
    fn is_outdated(&self) -> bool {
        false
    }

    /// Fails all records that are not sent yet. The producer sends nothing afterwards, and has a fatal error.
    fn purge_queue(&self);

    /// Fails all remaining records, then reports its generation as dropped.
    fn close(self: Box<Self>);
}

/// The [`Client`] that talks to real brokers.
pub struct ClusterClient {
    settings: Arc<Settings>,
    has_producer: Cell<bool>,
    cluster: Arc<KnownCluster>,
    mailbox: Arc<Mailbox>,
    metadata: WorkerHandle<MetadataRequest>,
    tails: TailReader,
}

impl ClusterClient {
    pub fn start(settings: &Arc<Settings>, mailbox: &Arc<Mailbox>) -> KafkaResult<ClusterClient> {
        let cluster = Arc::<KnownCluster>::default();
        Ok(ClusterClient {
            settings: settings.clone(),
            has_producer: Cell::new(false),
            mailbox: mailbox.clone(),
            metadata: metadata_worker::start(settings, cluster.clone(), mailbox.clone())?,
            tails: TailReader::start(settings, cluster.clone(), mailbox.clone())?,
            cluster,
        })
    }

    pub(super) fn placements(&self) -> Arc<Placements> {
        self.cluster.placements.clone()
    }
}

impl Client for ClusterClient {
    fn producer(
        &self,
        kind: ProducerFailureMode,
        is_direct: bool,
        generation: u32,
    ) -> KafkaResult<Box<dyn RecordProducer>> {
        let ClusterClient { settings, cluster, mailbox, .. } = self;
        if is_direct {
            return Ok(Box::new(DirectProducer::start(settings, kind, generation, cluster, mailbox)?));
        }
        let background = self.has_producer.replace(true);
        Ok(Box::new(Producer::start(settings, kind, generation, cluster, mailbox, background)?))
    }

    fn request(&self, request: MetadataRequest) {
        self.metadata.send(request);
    }

    fn read_tails(&self, request: TailRequest) {
        self.tails.send(request);
    }
}

/// Returns the size of a record in a batch, including a generous estimate of its framing.
pub(crate) fn wire_size(record: &Record) -> usize {
    let len = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    let headers: usize = record.headers.iter().map(|header| header.name.len() + len(&header.value) + 4).sum();
    len(&record.key) + len(&record.value) + headers + 32
}
