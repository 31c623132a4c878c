//! Simulates the first connection of a new client, which may fail or lead to another cluster while existing connections
//! work. It also checks that only a producer that has reached the right cluster gets records.

use std::time::Duration;

use tokio::time::Instant;

use super::KafkaEvent;
use crate::world::WorldState;

/// The id of the cluster that the relays publish to.
pub const CLUSTER: &str = "kafka";

impl WorldState {
    /// Returns the cluster that a new client reaches, or `None` if it never connects.
    pub fn cluster_of_new_client(&mut self) -> Option<&'static str> {
        let is_faulty = self.has_unreliable_bootstrap && !self.faults_stopped;
        *self.bootstrap_rng.pick(if is_faulty {
            &[Some(CLUSTER), Some(CLUSTER), Some("other"), None]
        } else {
            &[Some(CLUSTER)]
        })
    }

    pub fn bootstrap(&mut self, producer: usize) {
        if let Some(cluster) = self.cluster_of_new_client() {
            let takes = self.bootstrap_rng.millis(1..=40);
            self.kafka.after(takes, KafkaEvent::Bootstrapped(producer, cluster));
        }
    }

    pub fn bootstrapped(&mut self, number: usize, cluster: &'static str, now: Instant) {
        if self.kafka.producers[number].ended {
            return;
        }
        if !self.kafka.brokers.iter().any(|broker| broker.up && broker.frozen_until <= now) {
            return self.kafka.after(Duration::from_millis(500), KafkaEvent::Bootstrapped(number, cluster));
        }
        self.note(|| format!("producer {number} reaches the cluster {cluster:?}"));
        let producer = &mut self.kafka.producers[number];
        producer.cluster = Some(cluster);
        producer.mailbox.put(|_| {});
    }

    pub fn check_proof(&mut self, number: usize) {
        let reached = self.kafka.producers[number].cluster;
        if reached != Some(CLUSTER) {
            self.violated(format!(
                "producer {number} gets a record although the cluster that it has reached is {reached:?}"
            ));
        }
    }
}
