//! A producer gets its first record only after it has reported the id of the sink's cluster. That a producer exists
//! proves nothing: it may be unable to connect, or its bootstrap address may lead to another cluster. This module does
//! no I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::kafka::client::RecordProducer;
use crate::kafka::cluster::other_cluster;

/// The cluster that producers must reach. No producer is proven until it is known.
#[derive(Default)]
pub(crate) struct RequiredCluster(Option<String>);

/// Why a producer is closed before it has had a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailedProof {
    OtherCluster(Diagnosis),
    /// No broker has responded in time, or the producer has a fatal error.
    NotConnected,
}

impl RequiredCluster {
    /// Only the first call has an effect.
    pub(crate) fn set(&mut self, id: &str) {
        self.0.get_or_insert_with(|| id.to_owned());
    }

    pub(crate) fn is_reached_by(&self, producer: &dyn RecordProducer) -> bool {
        match (self.0.as_deref(), producer.cluster_id()) {
            (Some(required), Some(reached)) => required == reached || injected_bug!(TrustsAnyCluster),
            _ => injected_bug!(TrustsAnUnconnectedProducer),
        }
    }

    /// Returns why a producer that was created at `since` must be closed. Returns `None` if it is proven, or may still
    /// become so.
    pub(crate) fn failure(
        &self,
        producer: &dyn RecordProducer,
        since: Instant,
        timeout: Duration,
        now: Instant,
    ) -> Option<FailedProof> {
        let required = self.0.as_deref().filter(|_| !self.is_reached_by(producer))?;
        match producer.cluster_id() {
            Some(reached) => Some(FailedProof::OtherCluster(other_cluster(required, reached))),
            None => (now >= since + timeout || producer.fatal_error().is_some()).then_some(FailedProof::NotConnected),
        }
    }
}
