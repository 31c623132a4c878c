//! Lets a direct producer connect beside librdkafka, which keeps publishing until that has succeeded.

use std::time::Duration;

use tokio::time::Instant;

use super::{Producers, close};
use crate::kafka::client::Client;
use crate::kafka::properties::ProducerFailureMode;
use crate::kafka::sink::proof::FailedProof;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);

impl Producers {
    pub(crate) fn has_successor(&self) -> bool {
        self.successor.is_some()
    }

    /// Starts or checks the successor, and chooses the direct producer once it has reached the cluster.
    pub(crate) fn connect_successor(&mut self, client: &dyn Client, now: Instant) {
        let Some(kind @ ProducerFailureMode::Gapless { .. }) = self.kind() else { return };
        let Some(successor) = &self.successor else {
            match self.create(kind, true, client) {
                Ok(successor) => self.successor = Some(successor),
                Err(_) => self.choice.on_direct_failure("could not be created", now),
            }
            return;
        };
        if self.cluster.is_reached_by(&*successor.producer) {
            return self.choice.switch_to_direct(now);
        }
        let cause = match self.cluster.failure(&*successor.producer, successor.created_at, CONNECT_WITHIN, now) {
            Some(FailedProof::NotConnected) => "could not connect to a broker",
            Some(FailedProof::OtherCluster(_)) => "has reached another cluster",
            None => return,
        };
        self.choice.on_direct_failure(cause, now);
        self.close_successor();
    }

    pub(crate) fn close_successor(&mut self) {
        close(&mut self.successor);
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
