//! Decides whether a topic needs several replicas. A topic with one loses acknowledged records with one disk, so it
//! needs more in a cluster that has several brokers, unless the operator has accepted that risk.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::{Metadata, MetadataTopic};

use super::client::{AdminClient, REQUEST_TIMEOUT};
use super::creation;
use crate::kafka::refusal::TopicProblem;

/// More replicas than any cluster has brokers. librdkafka itself rejects much higher numbers.
const IMPOSSIBLE_REPLICATION: i32 = 5_000;

/// What is known about the number of a cluster's brokers. Metadata lists only those that are running, so a cluster that
/// has once shown several is never taken for a single broker again.
#[derive(Default)]
pub(in crate::kafka) struct ClusterSize {
    has_several_brokers: AtomicBool,
    was_controller_asked: AtomicBool,
}

impl ClusterSize {
    /// A stopped broker still appears among the replicas of its partitions.
    pub(super) fn learn(&self, metadata: &Metadata) {
        let partitions = metadata.topics().iter().flat_map(MetadataTopic::partitions);
        let replicas = partitions.flat_map(|partition| partition.replicas().iter().copied());
        let mut ids = metadata.brokers().iter().map(|broker| broker.id()).chain(replicas);
        let first = ids.next();
        if ids.any(|id| Some(id) != first) {
            self.has_several_brokers.store(true, Relaxed);
        }
    }
}

impl AdminClient {
    /// Returns whether this topic needs more than one replica. It does not have to exist.
    pub(crate) fn requires_replicas(&self, topic: &str) -> bool {
        if self.settings.topics.allow_single_replica {
            return false;
        }
        let size = &self.cluster.size;
        let is_undecided = || !size.has_several_brokers.load(Relaxed) && !size.was_controller_asked.load(Relaxed);
        // The list of all topics may settle the question.
        if is_undecided() && self.metadata(None).is_ok() && is_undecided() {
            size.was_controller_asked.store(true, Relaxed);
            size.has_several_brokers.fetch_or(self.has_stopped_brokers(topic), Relaxed);
        }
        size.has_several_brokers.load(Relaxed)
    }

    /// A KRaft controller also places replicas on stopped brokers, so it reveals them when it validates a new topic. The
    /// second request exposes a compatible broker that accepts any number.
    fn has_stopped_brokers(&self, topic: &str) -> bool {
        self.validate_replication(topic, 2).is_ok()
            && self
                .validate_replication(topic, IMPOSSIBLE_REPLICATION)
                .is_err_and(|problem| problem.code == Code::InvalidReplicationFactor)
    }

    /// Creates nothing. The name begins with that of the topic, so that the same prefixed ACLs apply.
    fn validate_replication(&self, topic: &str, replication: i32) -> Result<(), TopicProblem> {
        let names = [format!("{topic}-walpost-probe").into()];
        let (client, shape) = (self.client.inner(), (1, replication));
        let results = creation::create_topics(client, &names, shape, &BTreeMap::new(), true, REQUEST_TIMEOUT)?;
        results.into_iter().try_for_each(|(_, result)| result)
    }
}
