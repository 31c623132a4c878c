//! Distributes partitions over several producers, so that their requests do not queue on one connection.
//!
//! librdkafka puts one partition into each request, and a broker serves the requests of a connection one at a time.
//! A partition that has nothing in flight therefore takes the producer whose connection to its leader is least busy.
//! It stays with that producer until all its records are acknowledged. A record that the producer could not send yet
//! is refused, and waits in the sink. See decision 12.

use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::proof::{FailedProof, RequiredCluster};
use crate::kafka::TopicIndex;
use crate::kafka::client::{RecordProducer, wire_size};
use crate::kafka::mailbox::DeliveredReport;
use crate::kafka::properties::PoolRole;
use crate::message::router::Record;

mod burst;
pub(super) mod connection_load;
pub(super) mod flushing;
pub(super) mod gathering;
pub(super) mod member;
pub(super) mod partitions;
pub(super) mod rate;
pub(super) mod sizer;

use burst::LingerAndBatchSize;
use connection_load::{ConnectionPartitions, PartitionId};
use member::{MemberSettings, MemberState, PoolMember, choose_member};
use partitions::{PartitionStates, ProducerAssignment};

/// A new producer requests its id after half a second, and a record would have to wait for that.
const WARM_UP: Duration = Duration::from_millis(750);
/// An additional producer is closed if it has not reached the cluster within this time.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Producers are started this far apart, because some services limit the rate of new connections.
const START_EVERY: Duration = Duration::from_millis(100);
/// After a producer has failed to start, working ones are not replaced for this long.
const KEEP_AFTER_FAILURE: Duration = Duration::from_secs(600);
/// With this many records in flight, a partition starts no further request. The broker would serve that only after the
/// previous ones anyway, and later records can join it while it waits in the sink.
const PIPELINED_RECORDS: usize = 2;

/// The producers that are in use, and the partitions that each of them owns.
#[derive(Default)]
pub(crate) struct ProducerPool {
    pub cluster: RequiredCluster,
    /// Whether the additional members should have the role [`PoolRole::Backlog`].
    pub is_backlog: bool,
    /// The first member is never retired.
    members: Vec<PoolMember>,
    partitions: PartitionStates,
    batch_size: usize,
    /// How often the set of active members has changed.
    resizes: u32,
    failed_start_at: Option<Instant>,
}

/// The partition that a record goes to.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    pub topic: TopicIndex,
    pub partition: u32,
    pub is_replicated: bool,
}

/// Where the pool has sent a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub generation: u32,
    /// The position of the producer in the pool. Earlier producers are preferred.
    pub member: usize,
    /// The number of other partitions that use the same connection or wait for it.
    pub competitors: usize,
}

/// Why the pool has not sent a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotSent {
    /// Records that are in flight must be acknowledged first, of the same partition or on the same connection.
    PartitionBusy,
    /// The pool has no proven producer, or the producer has returned this error.
    Producer(Code),
}

impl ProducerPool {
    /// Adds the first producer to an empty pool. It accepts records as soon as it is proven.
    pub(crate) fn open(
        &mut self,
        producer: Box<dyn RecordProducer>,
        generation: u32,
        settings: MemberSettings,
        batch_size: usize,
    ) {
        self.batch_size = batch_size;
        self.members.push(PoolMember::new(producer, generation, settings, MemberState::Active, Instant::now()));
    }

    /// Closes all producers. Their remaining records are reported as failed.
    pub(crate) fn close(&mut self) {
        for member in self.members.drain(..) {
            member.producer.close();
        }
        self.partitions.close_all();
    }

    /// Closes all producers but the first. Their remaining records are reported as failed.
    pub(crate) fn close_additional(&mut self) {
        for member in self.members.drain(self.members.len().min(1)..) {
            member.producer.close();
            self.resizes = self.resizes.wrapping_add(1);
        }
    }

    /// Makes each partition be opened again. Failed records are not counted off, so this must follow every drain.
    pub(crate) fn reset(&mut self) {
        self.partitions.close_all();
        for member in &mut self.members {
            member.in_flight = 0;
            member.connections.clear();
        }
    }

    pub(crate) fn producers(&self) -> impl Iterator<Item = &dyn RecordProducer> {
        self.members.iter().map(|member| &*member.producer)
    }

    pub(crate) fn with_generations(&self) -> impl Iterator<Item = (&dyn RecordProducer, u32)> {
        self.producers().zip(self.members.iter().map(|member| member.generation))
    }

    /// Returns the broker that acknowledged the partition's latest record.
    pub(crate) fn last_broker(&mut self, (topic, partition): PartitionId) -> Option<i32> {
        self.partitions.get_mut(topic, partition).leader
    }

    pub(crate) fn is_first(&self, generation: u32) -> bool {
        self.members.first().is_some_and(|first| first.generation == generation)
    }

    /// Returns since when the first producer has waited for an acknowledgement.
    pub(crate) fn first_silent_since(&self) -> Option<Instant> {
        self.members.first().filter(|first| first.in_flight > 0).map(|first| first.silent_since)
    }

    /// Returns the number of producers that accept new partitions.
    pub(crate) fn active_count(&self) -> usize {
        self.members.iter().filter(|member| member.state == MemberState::Active).count()
    }

    /// Returns since when the producer that has waited longest for an acknowledgement has had none.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.members.iter().filter(|member| member.in_flight > 0).map(|member| member.silent_since).min()
    }

    /// Returns whether an additional producer has waited since before `limit` for its first response from a broker, for
    /// which the first producer is not waiting. That broker probably accepts no more connections.
    pub(crate) fn lacks_connection(&self, limit: Instant) -> bool {
        let Some((first, additional)) = self.members.split_first() else { return false };
        let is_overdue = |connection: &ConnectionPartitions| connection.busy_since().is_some_and(|since| since < limit);
        additional.iter().flat_map(|member| &member.connections).any(|(broker, connection)| {
            let awaits_first_response = !connection.has_delivered && is_overdue(connection);
            let first_waits_too = first.connections.get(broker).is_some_and(is_overdue);
            awaits_first_response && !first_waits_too
        })
    }

    pub(crate) fn has_in_flight(&mut self, destination: Destination) -> bool {
        self.partitions.get_mut(destination.topic, destination.partition).owner.is_some()
    }

    pub(crate) fn send(
        &mut self,
        ticket: usize,
        record: &Record,
        destination: Destination,
        now: Instant,
    ) -> Result<Placement, NotSent> {
        let is_proven = self.members.first().is_some_and(|first| self.cluster.is_reached_by(&*first.producer));
        if !is_proven {
            return Err(NotSent::Producer(Code::QueueFull));
        }
        let id = (destination.topic, destination.partition);
        let partition = self.partitions.get_mut(destination.topic, destination.partition);
        if injected_bug!(MovesAPartitionInFlight) {
            partition.owner.take_if(|owner| owner.assignment.resizes != self.resizes);
        }
        let index = choose_member(&self.members, partition, self.resizes, self.is_backlog, now)
            .ok_or(NotSent::Producer(Code::QueueFull))?;
        let member = &mut self.members[index];
        let assignment = ProducerAssignment { generation: member.generation, resizes: self.resizes };
        let broker = partition.owner.map_or(partition.leader, |owner| owner.broker);
        let connection = member.connections.entry(broker).or_default();
        let bytes = wire_size(record);
        let limits = LingerAndBatchSize { linger: member.settings.linger, bytes: self.batch_size };
        // A broker without replicas responds so quickly that waiting in the sink would cost more than it saves.
        let takes_turns = destination.is_replicated;
        if let Some(owner) = &mut partition.owner {
            let is_opening = owner.is_opening && !injected_bug!(ForgetsTheFirstRecord);
            // A partition that is continuously busy would otherwise never get another producer.
            let is_moving = owner.assignment != assignment;
            let may_only_fill_batch = takes_turns && (owner.in_flight >= PIPELINED_RECORDS || connection.has_waiting());
            let has_used_its_turn = may_only_fill_batch && !owner.burst.accepts(bytes, limits, now);
            if is_opening || is_moving || has_used_its_turn {
                if has_used_its_turn && owner.burst.is_lingering(limits, now) {
                    member.has_full_batch = true;
                }
                partition.next_owner = Some(owner.assignment);
                return Err(NotSent::PartitionBusy);
            }
        } else {
            let must_wait_for_turn = takes_turns && broker.is_some() && connection.is_full(member.settings.turns, now);
            if must_wait_for_turn {
                connection.wait(id, ticket);
                partition.next_owner = Some(assignment);
                return Err(NotSent::PartitionBusy);
            }
        }
        debug_assert!(self.cluster.is_reached_by(&*member.producer), "only a proven producer gets records");
        debug_assert!(
            partition.owner.is_none_or(|owner| owner.assignment.generation == member.generation),
            "all records of a partition that are in flight belong to one producer"
        );
        member.producer.send(ticket, record, destination.partition).map_err(NotSent::Producer)?;

        let mut owner = match partition.owner {
            Some(owner) => owner,
            None => {
                connection.begin_turn(id, ticket, now);
                partition.ownership_for(assignment, now)
            }
        };
        debug_assert!(owner.last_ticket <= ticket, "a record never overtakes an earlier record of its partition");
        owner.last_ticket = ticket;
        owner.in_flight += 1;
        owner.burst.add(bytes, limits, now);
        partition.owner = Some(owner);
        partition.next_owner = None;
        let competitors = if broker.is_some() { connection.partitions() - 1 } else { 0 };
        member.on_send(now);
        Ok(Placement { generation: member.generation, member: index, competitors })
    }

    /// Passes a record to the first producer at once, and returns the generation of that producer.
    pub(crate) fn send_without_turns(
        &mut self,
        ticket: usize,
        record: &Record,
        partition: u32,
        now: Instant,
    ) -> Result<u32, Code> {
        let member = self.members.first_mut().ok_or(Code::QueueFull)?;
        if !self.cluster.is_reached_by(&*member.producer) {
            return Err(Code::QueueFull);
        }
        member.producer.send(ticket, record, partition)?;
        member.on_send(now);
        Ok(member.generation)
    }

    /// Flushes the producers that have new records, if `admits` accepts the number of those records and of their brokers.
    pub(crate) fn flush(&mut self, mut admits: impl FnMut(u32, u32) -> bool) {
        for member in self.members.iter_mut().filter(|member| member.new_records > 0) {
            let brokers = member.connections.keys().flatten().count() as u32;
            if admits(std::mem::take(&mut member.new_records), brokers) {
                member.producer.flush();
            }
        }
    }

    /// Sends the full batches of a backlog. Their wait would limit the throughput of a partition.
    pub(crate) fn flush_full_batches(&mut self) {
        for member in self.members.iter_mut().filter(|member| member.settings.role == PoolRole::Backlog) {
            if std::mem::take(&mut member.has_full_batch) {
                member.producer.flush();
            }
        }
    }

    /// Notes an acknowledgement, and returns a partition that has been waiting for the connection.
    pub(crate) fn on_delivery(
        &mut self,
        id: PartitionId,
        report: &DeliveredReport,
        now: Instant,
    ) -> Option<PartitionId> {
        let member = self.members.iter_mut().find(|member| member.generation == report.generation)?;
        let partition = self.partitions.get_mut(id.0, id.1);
        member.in_flight = member.in_flight.saturating_sub(1);
        member.silent_since = now;
        member.connection(report.broker).has_delivered = true;
        partition.leader = report.broker.or(partition.leader);
        let mut next_turn = None;
        if let Some(owner) = &mut partition.owner
            && owner.assignment.generation == report.generation
        {
            owner.in_flight -= 1;
            if owner.in_flight == 0 {
                next_turn = member.connection(owner.broker).end_turn(id, owner.since);
                partition.owner = None;
            }
        }
        partition.on_acknowledgement(report.generation, now);
        next_turn
    }

    /// Whether the pool should get another producer now, to reach `size`.
    pub(crate) fn wants_producer(&self, size: usize, now: Instant) -> bool {
        let is_recent =
            |member: &PoolMember| matches!(member.state, MemberState::Starting(at) if now < at + START_EVERY);
        self.members.len() < size && !self.members.iter().any(is_recent)
    }

    pub(crate) fn add(
        &mut self,
        producer: Box<dyn RecordProducer>,
        generation: u32,
        settings: MemberSettings,
        now: Instant,
    ) {
        self.members.push(PoolMember::new(producer, generation, settings, MemberState::Starting(now), now));
    }

    /// Closes the new producers that cannot be used, and returns the reason for one of them.
    pub(crate) fn close_failed_starts(&mut self, now: Instant) -> Option<FailedProof> {
        let mut failure = None;
        let has_failed = |member: &mut PoolMember| {
            let MemberState::Starting(since) = member.state else { return false };
            if let Some(unproven) = self.cluster.failure(&*member.producer, since, CONNECT_WITHIN, now) {
                failure = Some(unproven);
                return true;
            }
            if member.producer.fatal_error().is_some() {
                failure = Some(FailedProof::NotConnected);
                return true;
            }
            false
        };
        for member in self.members.extract_if(.., has_failed) {
            member.producer.close();
        }
        if failure.is_some() {
            self.failed_start_at = Some(now);
        }
        failure
    }

    /// Retires the producers beyond `size`, closes the retired ones that are idle, and activates the new ones.
    pub(crate) fn resize(&mut self, size: usize, now: Instant) {
        let was_active = self.active_count();
        let has_wanted_size = self.members.len() == size && was_active == size;
        if has_wanted_size {
            if self.failed_start_at.is_some_and(|at| now < at + KEEP_AFTER_FAILURE) {
                return;
            }
            // Members with the wrong role are replaced one at a time, so that the others carry the load meanwhile.
            let wrong = if self.is_backlog { PoolRole::Additional } else { PoolRole::Backlog };
            let Some(member) = self.members.iter_mut().find(|member| member.settings.role == wrong) else { return };
            member.state = MemberState::Retiring;
        }
        for member in self.members.iter_mut().filter(|member| member.state != MemberState::Retiring).skip(size) {
            member.state = MemberState::Retiring;
        }
        let is_done = |member: &mut PoolMember| member.state == MemberState::Retiring && member.in_flight == 0;
        for member in self.members.extract_if(.., is_done) {
            self.partitions.forget_producer(member.generation);
            member.producer.close();
        }
        // New producers are activated together, because each change makes the busy partitions wait.
        let is_ready = |member: &&mut PoolMember| match member.state {
            MemberState::Starting(at) => now >= at + WARM_UP && self.cluster.is_reached_by(&*member.producer),
            MemberState::Active => true,
            MemberState::Retiring => false,
        };
        if self.members.iter_mut().filter(is_ready).count() == size {
            for member in self.members.iter_mut().filter(is_ready) {
                member.state = MemberState::Active;
            }
        }
        if self.active_count() != was_active {
            self.resizes = self.resizes.wrapping_add(1);
            let connections = self.members.iter_mut().flat_map(|member| member.connections.values_mut());
            connections.for_each(ConnectionPartitions::forget_waiting);
        }
    }
}

#[cfg(test)]
mod tests;
