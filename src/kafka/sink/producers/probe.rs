//! Lets a direct producer connect beside librdkafka's pool, which keeps publishing until that has succeeded.

use std::time::Duration;

use tokio::time::Instant;

use super::Producers;
use crate::kafka::client::Client;
use crate::kafka::properties::{PoolRole, ProducerFailureMode};
use crate::kafka::sink::proof::FailedProof;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);

impl Producers {
    /// Starts or checks the probe, and chooses the direct producer once it has reached the cluster.
    pub(crate) fn probe_direct(&mut self, client: &dyn Client, now: Instant) {
        let Some(ProducerFailureMode::Gapless { batch_size, .. }) = self.kind else { return };
        let Some((probe, since)) = &self.probe else {
            self.last_generation = self.last_generation.wrapping_add(1);
            let kind = ProducerFailureMode::Gapless { batch_size, role: PoolRole::First };
            match client.producer(kind, true, self.last_generation) {
                Ok(probe) => self.probe = Some((probe, now)),
                Err(_) => self.choice.on_direct_failure("could not be created", now),
            }
            return;
        };
        let cluster = &self.pool.cluster;
        match cluster.failure(&**probe, *since, CONNECT_WITHIN, now) {
            Some(FailedProof::NotConnected) => self.choice.on_direct_failure("could not connect to a broker", now),
            Some(FailedProof::OtherCluster(_)) => self.choice.on_direct_failure("has reached another cluster", now),
            None if cluster.is_reached_by(&**probe) => self.choice.switch_to_direct(now),
            None => return,
        }
        self.close_probe();
    }

    pub(crate) fn close_probe(&mut self) {
        if let Some((probe, _)) = self.probe.take() {
            probe.close();
        }
    }

    /// Notes a failure that the producer in use may have caused. If that is the direct one, librdkafka may do better.
    pub(crate) fn on_own_failure(&mut self, cause: &str, now: Instant) {
        if self.is_direct && self.choice.is_direct() {
            self.choice.on_direct_failure(cause, now);
            if !self.choice.is_direct() {
                tracing::warn!("librdkafka takes over, because {}", self.choice.reason());
            }
        }
    }
}
