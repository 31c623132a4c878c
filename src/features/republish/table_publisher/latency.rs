//! Measures the latency of the rows that a relay recovers. The table has no commit times, so a row's wait begins at its
//! creation time, or else at the start of the recovery.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::kafka::{KafkaSink, Ticket, TopicIndex};
use crate::message::outbox::system_time;
use crate::status::Metrics;

/// The times since which the rows in flight have waited, and the latencies that are not yet in the metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RowLatencies {
    recovery_began: SystemTime,
    /// The time of the row that is sent next.
    next_row: SystemTime,
    in_flight: BTreeMap<Ticket, SystemTime>,
    delivered: Vec<(TopicIndex, Duration)>,
}

impl RowLatencies {
    pub(super) fn new(recovery_began: SystemTime) -> RowLatencies {
        RowLatencies { recovery_began, next_row: recovery_began, in_flight: BTreeMap::new(), delivered: Vec::new() }
    }

    pub(super) fn on_row(&mut self, created_at: Option<&[u8]>) {
        let created = created_at.and_then(system_time).filter(|time| *time <= SystemTime::now());
        self.next_row = created.unwrap_or(self.recovery_began);
    }

    pub(super) fn on_sent(&mut self, ticket: Ticket) {
        self.in_flight.insert(ticket, self.next_row);
    }

    pub(super) fn on_delivered(&mut self, ticket: Ticket, topic: TopicIndex) {
        if let Some(since) = self.in_flight.remove(&ticket) {
            self.delivered.push((topic, since.elapsed().unwrap_or_default()));
        }
    }

    pub(super) fn flush(&mut self, metrics: &Metrics, sink: &KafkaSink) {
        for run in self.delivered.chunk_by(|one, other| one.0 == other.0) {
            let topic = metrics.topic(&sink.topic_name(run[0].0));
            run.iter().for_each(|(_, latency)| topic.observe_end_to_end(*latency, 1));
        }
        self.delivered.clear();
    }
}
