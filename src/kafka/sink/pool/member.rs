//! One producer of the pool, and the choice of a producer for a partition. See decision 12.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::connection_load::ConnectionPartitions;
use super::partitions::{PartitionState, ProducerAssignment};
use crate::config::Settings;
use crate::kafka::client::RecordProducer;
use crate::kafka::properties::{self, PoolRole};

/// This many partitions may be busy in addition to those whose requests are in flight. librdkafka prepares one further
/// request and then sleeps, so it does not split the batch of the second partition while that is being passed on.
const SPARE_TURNS: usize = 2;
/// In a backlog, requests cost more than waiting does. A producer that would have to open the partition, or that sends
/// small batches, therefore counts as if this many further partitions used its connection.
const OPENING_PENALTY: usize = 12;
const SMALL_BATCHES_PENALTY: usize = 30;

/// The settings in which the members of the pool differ.
#[derive(Clone, Copy)]
pub(crate) struct MemberSettings {
    pub role: PoolRole,
    pub linger: Duration,
    /// The limit of busy partitions on each connection.
    pub turns: usize,
}

impl MemberSettings {
    pub(crate) fn new(settings: &Settings, role: PoolRole) -> MemberSettings {
        // In a backlog, `linger.ms` keeps a batch together, and a batch that waits in librdkafka needs more memory.
        let spare_turns = if role == PoolRole::Backlog { 0 } else { SPARE_TURNS };
        MemberSettings {
            role,
            linger: properties::linger(settings, role),
            turns: properties::requests_in_flight(settings, role) + spare_turns,
        }
    }
}

/// A producer, and the records that it has in flight.
pub(super) struct PoolMember {
    pub producer: Box<dyn RecordProducer>,
    pub generation: u32,
    pub settings: MemberSettings,
    pub state: MemberState,
    pub in_flight: usize,
    /// The number of records since the pool last considered a flush.
    pub new_records: u32,
    /// Whether one of its batches is waiting for `linger.ms` although no further record fits.
    pub has_full_batch: bool,
    /// The time of its latest acknowledgement, or of its first record after an idle period.
    pub silent_since: Instant,
    /// The load of its connection to each broker. Partitions whose leader is unknown are counted under `None`.
    pub connections: BTreeMap<Option<i32>, ConnectionPartitions>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    /// The member was created at this time, and gets no records yet.
    Starting(Instant),
    Active,
    /// The member gets no more records, and is closed when those in flight are acknowledged.
    Retiring,
}

impl PoolMember {
    pub(super) fn new(
        producer: Box<dyn RecordProducer>,
        generation: u32,
        settings: MemberSettings,
        state: MemberState,
        now: Instant,
    ) -> PoolMember {
        PoolMember {
            producer,
            generation,
            settings,
            state,
            in_flight: 0,
            new_records: 0,
            has_full_batch: false,
            silent_since: now,
            connections: BTreeMap::new(),
        }
    }

    pub(super) fn on_send(&mut self, now: Instant) {
        if self.in_flight == 0 {
            self.silent_since = now;
        }
        self.in_flight += 1;
        self.new_records = self.new_records.saturating_add(1);
    }

    pub(super) fn connection(&mut self, broker: Option<i32>) -> &mut ConnectionPartitions {
        self.connections.entry(broker).or_default()
    }
}

/// Returns the position of the member that the partition is assigned to. An unassigned partition takes the first active
/// member that has the fewest partitions on its connection to the leader.
pub(super) fn choose_member(
    members: &[PoolMember],
    partition: &PartitionState,
    resizes: u32,
    is_backlog: bool,
    now: Instant,
) -> Option<usize> {
    let position =
        |assignment: ProducerAssignment| members.iter().position(|member| member.generation == assignment.generation);
    if let Some(owner) = &partition.owner {
        return position(owner.assignment);
    }
    let load =
        |member: &PoolMember| member.connections.get(&partition.leader).map_or(0, ConnectionPartitions::partitions);
    let penalty = |member: &PoolMember| match member.settings.role {
        _ if !is_backlog => 0,
        PoolRole::Backlog if partition.is_open_for(member.generation, now) => 0,
        PoolRole::Backlog => OPENING_PENALTY,
        PoolRole::First | PoolRole::Additional => SMALL_BATCHES_PENALTY,
    };
    let least_busy = || {
        let active = members.iter().enumerate().filter(|(_, member)| member.state == MemberState::Active);
        active.min_by_key(|(_, member)| load(member) + penalty(member)).map(|(index, _)| index)
    };
    partition.next_owner.filter(|next| next.resizes == resizes).and_then(position).or_else(least_busy)
}
