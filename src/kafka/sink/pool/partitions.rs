//! The state of each partition: which producer *owns* it, and which producers have *opened* it. This module does no
//! I/O.
//!
//! All records of a partition that are in flight belong to its owner. Each producer has its own sequence numbers, so a
//! broker could not detect that one producer has overtaken another.
//!
//! A producer opens a partition by sending one record alone until it is acknowledged. The reason is that a broker
//! accepts *any* first sequence number from a producer that it does not know in that partition. A new partition may
//! reject one batch with `NOT_LEADER_OR_FOLLOWER`, because the metadata names the leader just before it leads, and then
//! accept the next batch, which is already in flight. librdkafka reports the rejected batch as stored without resending
//! it, because it applies an acknowledgement to all earlier batches. On Apache Kafka 4.3, this loses a few rows in ten
//! thousand if topics are created under load. After the first acknowledgement, the broker rejects a gap.

use std::time::Duration;

use tokio::time::Instant;

use super::burst::OpenBatchEstimate;
use crate::kafka::TopicIndex;

/// The idle time after which a producer must open a partition again. It is much shorter than the time after which a
/// broker forgets an idle producer (`producer.id.expiration.ms`, a day by default).
const REOPEN_AFTER: Duration = Duration::from_secs(600);

/// The state of all partitions, indexed by topic and by partition number.
#[derive(Default)]
pub(crate) struct PartitionStates(Vec<Vec<PartitionState>>);

#[derive(Default)]
pub(crate) struct PartitionState {
    /// The broker that acknowledged the latest record. If that is out of date, only the latency suffers.
    pub leader: Option<i32>,
    /// This is `None` while no record of the partition is in flight.
    pub owner: Option<Ownership>,
    /// The producer that the partition's waiting records are assigned to. Another one might have to open the partition
    /// first, and a busy partition could then send one record at a time until all producers have opened it.
    pub next_owner: Option<ProducerAssignment>,
    /// The generation of each producer that has opened the partition, with the time of its latest acknowledgement.
    opened_by: Vec<(u32, Instant)>,
}

/// The choice of a producer for a partition. It is out of date once the pool has changed its size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProducerAssignment {
    pub generation: u32,
    /// How often the pool had changed its size when the choice was made.
    pub resizes: u32,
}

/// The producer that has records of a partition in flight.
#[derive(Clone, Copy)]
pub(crate) struct Ownership {
    pub assignment: ProducerAssignment,
    /// The broker whose connection the partition is counted on.
    pub broker: Option<i32>,
    pub since: Instant,
    pub in_flight: usize,
    /// The newest record that is in flight.
    pub last_ticket: usize,
    pub burst: OpenBatchEstimate,
    /// Whether the record in flight is the producer's first in this partition.
    pub is_opening: bool,
}

impl PartitionStates {
    pub(crate) fn get_mut(&mut self, topic: TopicIndex, partition: u32) -> &mut PartitionState {
        grown_to(grown_to(&mut self.0, topic.0 as usize), partition as usize)
    }

    /// Forgets all owners and openings. No record may be in flight.
    pub(crate) fn close_all(&mut self) {
        for partition in self.0.iter_mut().flatten() {
            partition.owner = None;
            partition.opened_by.clear();
        }
    }

    /// Forgets the openings of a producer that has been closed.
    pub(crate) fn forget_producer(&mut self, generation: u32) {
        for partition in self.0.iter_mut().flatten() {
            partition.opened_by.retain(|(opener, _)| *opener != generation);
        }
    }
}

impl PartitionState {
    /// Returns the ownership of a producer that is about to send the partition's only record in flight.
    pub(crate) fn ownership_for(&self, assignment: ProducerAssignment, now: Instant) -> Ownership {
        Ownership {
            assignment,
            broker: self.leader,
            since: now,
            in_flight: 0,
            last_ticket: 0,
            burst: OpenBatchEstimate::starting_at(now),
            is_opening: !self.is_open_for(assignment.generation, now),
        }
    }

    pub(crate) fn is_open_for(&self, generation: u32, now: Instant) -> bool {
        self.opened_by.iter().any(|&(opener, at)| {
            (opener == generation || injected_bug!(TrustsAnotherProducersOpening)) && now - at <= REOPEN_AFTER
        })
    }

    pub(crate) fn on_acknowledgement(&mut self, generation: u32, now: Instant) {
        match self.opened_by.iter_mut().find(|(opener, _)| *opener == generation) {
            Some((_, at)) => *at = now,
            None => self.opened_by.push((generation, now)),
        }
    }
}

pub(crate) fn grown_to<T: Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_open_only_for_its_opener_and_for_a_limited_time() {
        let mut partition = PartitionState::default();
        let now = Instant::now();
        partition.on_acknowledgement(1, now);
        assert!(partition.is_open_for(1, now + REOPEN_AFTER));
        assert!(!partition.is_open_for(2, now));
        assert!(!partition.is_open_for(1, now + REOPEN_AFTER + Duration::from_secs(1)));
    }
}
