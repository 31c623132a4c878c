//! Lets partitions take turns on a connection, in the order of their oldest records. This module does no I/O.
//!
//! librdkafka serves waiting partitions in no particular order, so that one of them can wait several times as long as
//! the average, and delay the watermark.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::kafka::TopicIndex;

/// A partition that is busy for longer may be retrying without using the connection, and must not block the others.
const TURN_MAX: Duration = Duration::from_secs(1);

/// A topic, and the number of one of its partitions.
pub(crate) type PartitionId = (TopicIndex, u32);

/// The partitions that use the producer's connection to one broker, and those that wait for it.
#[derive(Default)]
pub(crate) struct ConnectionPartitions {
    /// The partitions that have records in flight, with the start of their turns.
    busy: BTreeSet<(Instant, PartitionId)>,
    /// The partitions that wait for a turn, with the tickets of their oldest records. An entry is out of date if that
    /// record has moved to another queue. The sink then wakes the partition needlessly, once.
    waiting: BTreeSet<(usize, PartitionId)>,
    /// The time of the latest acknowledgement from the broker, or for one of the busy partitions.
    pub acknowledged_at: Option<Instant>,
}

impl ConnectionPartitions {
    /// `turns` is the connection's limit of busy partitions.
    pub(crate) fn is_full(&self, turns: usize, now: Instant) -> bool {
        self.busy.iter().nth_back(turns.saturating_sub(1)).is_some_and(|(since, _)| now < *since + TURN_MAX)
    }

    /// Returns since when the busy partitions have had no acknowledgement.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        let &(busy_since, _) = self.busy.first()?;
        Some(self.acknowledged_at.map_or(busy_since, |at| at.max(busy_since)))
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn wait(&mut self, partition: PartitionId, ticket: usize) {
        self.waiting.insert((ticket, partition));
    }

    pub(crate) fn begin_turn(&mut self, partition: PartitionId, ticket: usize, now: Instant) {
        self.waiting.remove(&(ticket, partition));
        self.busy.insert((now, partition));
    }

    /// Ends the turn that began at `since`, and returns the partition that should be offered the next one.
    pub(crate) fn end_turn(&mut self, partition: PartitionId, since: Instant) -> Option<PartitionId> {
        self.busy.remove(&(since, partition));
        self.waiting.pop_first().map(|(_, next)| next)
    }
}
