//! Decides whether librdkafka gets a record now, or the record waits in the sink for its partition's *turn*. This module
//! does no I/O. See decision 12.
//!
//! The producer *opens* a partition by sending one record alone until it is acknowledged. The reason is that a broker
//! accepts *any* first sequence number from a producer that it does not know in that partition. A new partition may
//! reject one batch with `NOT_LEADER_OR_FOLLOWER`, because the metadata names the leader just before it leads, and then
//! accept the next batch, which is already in flight. librdkafka reports the rejected batch as stored without resending
//! it, because it applies an acknowledgement to all earlier batches. On Apache Kafka 4.3, this loses a few rows in ten
//! thousand if topics are created under load. After the first acknowledgement, the broker rejects a gap.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Settings;
use crate::kafka::{TopicIndex, properties};

mod burst;
mod connection_load;
#[cfg(test)]
mod tests;

use burst::{LingerAndBatchSize, OpenBatchEstimate};
use connection_load::ConnectionPartitions;
pub(crate) use connection_load::PartitionId;

/// With this many records in flight, a partition starts no further request. The broker would serve that only after the
/// previous ones anyway, and later records can join it while it waits in the sink.
const PIPELINED_RECORDS: usize = 2;
/// This many partitions may be busy in addition to those whose requests are in flight. librdkafka prepares one further
/// request and then sleeps, so it does not split the batch of the second partition while that is being passed on.
const SPARE_TURNS: usize = 2;
/// The idle time after which a partition must be opened again. It is much shorter than the time after which a broker
/// forgets an idle producer (`producer.id.expiration.ms`, a day by default).
const REOPEN_AFTER: Duration = Duration::from_secs(600);

/// The partition that a record goes to.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    pub topic: TopicIndex,
    pub partition: u32,
    pub is_replicated: bool,
}

/// What the producer has in flight, for each partition and each connection.
pub(crate) struct Turns {
    limits: LingerAndBatchSize,
    /// The limit of busy partitions on each connection.
    busy_max: usize,
    /// The partitions, indexed by topic and by partition number.
    partitions: Vec<Vec<PartitionState>>,
    /// The connection to each broker. Partitions whose leader is unknown are counted under `None`.
    connections: BTreeMap<Option<i32>, ConnectionPartitions>,
}

#[derive(Default)]
struct PartitionState {
    /// The broker that acknowledged the latest record. If that is out of date, only the latency suffers.
    leader: Option<i32>,
    /// This is `None` while no record of the partition is in flight.
    turn: Option<Turn>,
    /// The time of the current producer's latest acknowledgement.
    acknowledged_at: Option<Instant>,
}

/// The records that a partition has in flight.
struct Turn {
    /// The broker whose connection the partition is counted on.
    broker: Option<i32>,
    since: Instant,
    in_flight: usize,
    last_ticket: usize,
    burst: OpenBatchEstimate,
    /// Whether the record in flight is the producer's first in this partition.
    is_opening: bool,
}

impl Turns {
    pub(crate) fn new(settings: &Settings) -> Turns {
        Turns {
            limits: LingerAndBatchSize {
                linger: properties::linger(settings),
                bytes: properties::batch_size(settings),
            },
            busy_max: properties::requests_in_flight(settings) + SPARE_TURNS,
            partitions: Vec::new(),
            connections: BTreeMap::new(),
        }
    }

    pub(crate) fn set_batch_size(&mut self, bytes: usize) {
        self.limits.bytes = bytes;
    }

    /// Makes each partition be opened again. Failed records are not counted off, so this must follow every drain.
    pub(crate) fn reset(&mut self) {
        for partition in self.partitions.iter_mut().flatten() {
            partition.turn = None;
            partition.acknowledged_at = None;
        }
        self.connections.clear();
    }

    /// Returns whether the producer may get the record now. If not, [`Turns::on_delivery`] ends the wait.
    pub(crate) fn admit(&mut self, ticket: usize, bytes: usize, destination: Destination, now: Instant) -> bool {
        let id = (destination.topic, destination.partition);
        let partition = state_of(&mut self.partitions, id);
        // A broker without replicas responds so quickly that waiting in the sink would cost more than it saves.
        let takes_turns = destination.is_replicated;
        if let Some(turn) = &partition.turn {
            if turn.is_opening && !injected_bug!(ForgetsTheFirstRecord) {
                return false;
            }
            let others_wait = self.connections.get(&turn.broker).is_some_and(ConnectionPartitions::has_waiting);
            let may_only_fill_batch = takes_turns && (turn.in_flight >= PIPELINED_RECORDS || others_wait);
            return !may_only_fill_batch || turn.burst.accepts(bytes, self.limits, now);
        }
        let connection = self.connections.entry(partition.leader).or_default();
        if takes_turns && partition.leader.is_some() && connection.is_full(self.busy_max, now) {
            connection.wait(id, ticket);
            return false;
        }
        true
    }

    /// Notes that the producer has accepted an admitted record.
    pub(crate) fn on_sent(&mut self, ticket: usize, bytes: usize, id: PartitionId, now: Instant) {
        let partition = state_of(&mut self.partitions, id);
        let turn = partition.turn.get_or_insert_with(|| {
            self.connections.entry(partition.leader).or_default().begin_turn(id, ticket, now);
            Turn {
                broker: partition.leader,
                since: now,
                in_flight: 0,
                last_ticket: ticket,
                burst: OpenBatchEstimate::starting_at(now),
                is_opening: partition.acknowledged_at.is_none_or(|at| now > at + REOPEN_AFTER),
            }
        });
        debug_assert!(turn.last_ticket <= ticket, "a record never overtakes an earlier record of its partition");
        turn.last_ticket = ticket;
        turn.in_flight += 1;
        turn.burst.add(bytes, self.limits, now);
    }

    /// Notes an acknowledgement, and returns another partition that has been waiting for the connection.
    pub(crate) fn on_delivery(&mut self, id: PartitionId, broker: Option<i32>, now: Instant) -> Option<PartitionId> {
        let partition = state_of(&mut self.partitions, id);
        partition.leader = broker.or(partition.leader);
        let turn = partition.turn.as_mut()?;
        partition.acknowledged_at = Some(now);
        // A turn that began without a known leader also shows that the broker responds.
        if turn.broker != partition.leader {
            self.connections.entry(partition.leader).or_default().acknowledged_at = Some(now);
        }
        let connection = self.connections.entry(turn.broker).or_default();
        connection.acknowledged_at = Some(now);
        turn.in_flight -= 1;
        if turn.in_flight > 0 {
            return None;
        }
        let next = connection.end_turn(id, turn.since);
        partition.turn = None;
        next
    }

    /// Returns the broker that acknowledged the partition's latest record.
    pub(crate) fn last_broker(&mut self, id: PartitionId) -> Option<i32> {
        state_of(&mut self.partitions, id).leader
    }

    /// Returns the number of brokers that are known to be in use.
    pub(crate) fn broker_count(&self) -> u32 {
        self.connections.keys().flatten().count() as u32
    }

    /// Returns since when the slowest of the brokers with records in flight has acknowledged nothing.
    pub(crate) fn broker_silent_since(&self) -> Option<Instant> {
        self.connections.values().filter_map(ConnectionPartitions::silent_since).min()
    }

    /// Returns whether each broker that may have records in flight has acknowledged one since `time`. While the leader of
    /// a busy partition is unknown, it may be any of the cluster's `brokers`.
    pub(crate) fn have_brokers_responded_since(&self, time: Instant, brokers: usize) -> bool {
        let has_unknown_leader = self.connections.get(&None).is_some_and(ConnectionPartitions::is_busy);
        let known = self.connections.iter().filter(|(broker, _)| broker.is_some());
        let responding = known.filter(|(_, connection)| connection.acknowledged_at.is_some_and(|at| at >= time));
        if has_unknown_leader && responding.count() < brokers {
            return false;
        }
        self.broker_silent_since().is_none_or(|since| since >= time)
    }
}

fn state_of(partitions: &mut Vec<Vec<PartitionState>>, (topic, partition): PartitionId) -> &mut PartitionState {
    grown_to(grown_to(partitions, topic.0 as usize), partition as usize)
}

pub(crate) fn grown_to<T: Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}
