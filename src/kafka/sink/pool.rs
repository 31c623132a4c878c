//! Distributes partitions over several producers, so that their requests do not queue on one connection.
//!
//! librdkafka puts one partition into each request, and a broker serves the requests of a connection one at a time.
//! A partition that has nothing in flight therefore takes the producer whose connection to its leader is least busy.
//! It stays with that producer until all its records are acknowledged. See decision 12.

use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::partitions::{Ownership, PartitionStates};
use crate::kafka::TopicId;
use crate::kafka::client::Produce;
use crate::kafka::mailbox::DeliveredReport;
use crate::message::router::Record;

/// A new producer requests its id after half a second, and a record would have to wait for that.
const WARM_UP: Duration = Duration::from_millis(750);
/// Producers are started this far apart, because some services limit the rate of new connections.
const START_EVERY: Duration = Duration::from_millis(100);

/// The producers that are in use, and the partitions that each of them owns.
#[derive(Default)]
pub struct ProducerPool {
    members: Vec<PoolMember>,
    partitions: PartitionStates,
    /// How often the set of active members has changed.
    resizes: u32,
}

struct PoolMember {
    producer: Box<dyn Produce>,
    generation: u32,
    state: MemberState,
    in_flight: usize,
    /// The time of its latest acknowledgement, or of its first record after an idle period.
    silent_since: Instant,
    /// For each broker, the number of partitions that have records in flight on the connection to it.
    busy_partitions: Vec<(Option<i32>, usize)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberState {
    /// The member was created at this time, and gets no records yet.
    Starting(Instant),
    Active,
    /// The member gets no more records, and is closed when those in flight are acknowledged.
    Retiring,
}

/// Where the pool has sent a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    pub generation: u32,
    /// The position of the producer in the pool. Earlier producers are preferred.
    pub member: usize,
    /// The number of other partitions that have records in flight on the same connection.
    pub competitors: usize,
}

/// Why the pool has not sent a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotSent {
    /// The records of the partition that are in flight must be acknowledged first.
    PartitionBusy,
    /// The pool is empty, or the producer has returned this error.
    Producer(Code),
}

impl PoolMember {
    fn new(producer: Box<dyn Produce>, generation: u32, state: MemberState, now: Instant) -> PoolMember {
        PoolMember { producer, generation, state, in_flight: 0, silent_since: now, busy_partitions: Vec::new() }
    }

    fn busy_partitions(&mut self, broker: Option<i32>) -> &mut usize {
        let index = self.busy_partitions.iter().position(|(known, _)| *known == broker).unwrap_or_else(|| {
            self.busy_partitions.push((broker, 0));
            self.busy_partitions.len() - 1
        });
        &mut self.busy_partitions[index].1
    }
}

impl ProducerPool {
    /// Adds the first producer to an empty pool. It accepts records immediately.
    pub fn open(&mut self, producer: Box<dyn Produce>, generation: u32) {
        self.members.push(PoolMember::new(producer, generation, MemberState::Active, Instant::now()));
    }

    /// Closes all producers. Their remaining records are reported as failed.
    pub fn close(&mut self) {
        self.members.drain(..).for_each(|member| member.producer.close());
        self.partitions.close_all();
    }

    /// Makes each partition be opened again. Failed records are not counted off, so this must follow every drain.
    pub fn reset(&mut self) {
        self.partitions.close_all();
        for member in &mut self.members {
            member.in_flight = 0;
            member.busy_partitions.clear();
        }
    }

    pub fn producers(&self) -> impl Iterator<Item = &dyn Produce> {
        self.members.iter().map(|member| &*member.producer)
    }

    /// Returns the number of producers that accept new partitions.
    pub fn active_count(&self) -> usize {
        self.members.iter().filter(|member| member.state == MemberState::Active).count()
    }

    /// Returns since when the producer that has waited longest for an acknowledgement has had none.
    pub fn silent_since(&self) -> Option<Instant> {
        self.members.iter().filter(|member| member.in_flight > 0).map(|member| member.silent_since).min()
    }

    pub fn send(
        &mut self,
        ticket: usize,
        record: &Record,
        topic: TopicId,
        number: u32,
        now: Instant,
    ) -> Result<Placement, NotSent> {
        let partition = self.partitions.get_mut(topic, number);
        if injected_bug!(MovesAPartitionInFlight) {
            partition.owner.take_if(|owner| owner.resizes != self.resizes);
        }
        let index = match partition.owner {
            Some(owner) if owner.is_opening && !injected_bug!(ForgetsTheFirstRecord) => {
                return Err(NotSent::PartitionBusy);
            }
            // A partition that is continuously busy would otherwise never get another producer.
            Some(owner) if owner.resizes != self.resizes => return Err(NotSent::PartitionBusy),
            Some(owner) => self.members.iter().position(|member| member.generation == owner.generation),
            None => least_busy(&mut self.members, partition.leader),
        };
        let index = index.ok_or(NotSent::Producer(Code::QueueFull))?;
        let member = &mut self.members[index];
        member.producer.send(ticket, record, number).map_err(NotSent::Producer)?;

        let generation = member.generation;
        let mut owner = partition.owner.unwrap_or_else(|| {
            *member.busy_partitions(partition.leader) += 1;
            let is_opening = !partition.is_open_for(generation, now);
            Ownership { generation, broker: partition.leader, resizes: self.resizes, in_flight: 0, is_opening }
        });
        owner.in_flight += 1;
        partition.owner = Some(owner);
        if member.in_flight == 0 {
            member.silent_since = now;
        }
        member.in_flight += 1;
        let competitors = if owner.broker.is_some() { *member.busy_partitions(owner.broker) - 1 } else { 0 };
        Ok(Placement { generation, member: index, competitors })
    }

    /// Counts an acknowledgement. If its offset shows that the partition has lost records, returns the previous offset.
    pub fn on_delivery(&mut self, topic: TopicId, number: u32, report: &DeliveredReport, now: Instant) -> Option<i64> {
        let member = self.members.iter_mut().find(|member| member.generation == report.generation)?;
        let partition = self.partitions.get_mut(topic, number);
        member.in_flight = member.in_flight.saturating_sub(1);
        member.silent_since = now;
        partition.leader = report.broker.or(partition.leader);
        if let Some(owner) = partition.owner.as_mut().filter(|owner| owner.generation == report.generation) {
            owner.in_flight -= 1;
            if owner.in_flight == 0 {
                *member.busy_partitions(owner.broker) -= 1;
                partition.owner = None;
            }
        }
        partition.on_acknowledgement(report.generation, report.offset, now)
    }

    /// Whether the pool should get another producer now, to reach `size`.
    pub fn wants_producer(&self, size: usize, now: Instant) -> bool {
        let is_recent =
            |member: &PoolMember| matches!(member.state, MemberState::Starting(at) if now < at + START_EVERY);
        self.members.iter().filter(|member| member.state != MemberState::Retiring).count() < size
            && !self.members.iter().any(is_recent)
    }

    pub fn add(&mut self, producer: Box<dyn Produce>, generation: u32, now: Instant) {
        self.members.push(PoolMember::new(producer, generation, MemberState::Starting(now), now));
    }

    /// Whether a producer has failed before it got a record.
    pub fn has_failed_start(&self) -> bool {
        let mut starting = self.members.iter().filter(|member| matches!(member.state, MemberState::Starting(_)));
        starting.any(|member| member.producer.fatal_error().is_some())
    }

    /// Retires the producers beyond `size`, closes the retired ones that are idle, and activates the new ones.
    pub fn resize(&mut self, size: usize, now: Instant) {
        if self.members.len() == size && self.active_count() == size {
            return;
        }
        let was_active = self.active_count();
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
            MemberState::Starting(at) => now >= at + WARM_UP && member.producer.has_started(),
            MemberState::Active => true,
            MemberState::Retiring => false,
        };
        if self.members.iter_mut().filter(is_ready).count() == size {
            self.members.iter_mut().filter(is_ready).for_each(|member| member.state = MemberState::Active);
        }
        if self.active_count() != was_active {
            self.resizes = self.resizes.wrapping_add(1);
        }
    }
}

/// Returns the position of the first active member that has the fewest busy partitions on its connection to `broker`.
fn least_busy(members: &mut [PoolMember], broker: Option<i32>) -> Option<usize> {
    let active = members.iter_mut().enumerate().filter(|(_, member)| member.state == MemberState::Active);
    active.map(|(index, member)| (*member.busy_partitions(broker), index)).min().map(|(_, index)| index)
}

#[cfg(test)]
mod tests {
    use super::super::component_tests::{AcceptAll, record};
    use super::*;

    const TOPIC: TopicId = TopicId(0);

    struct Fixture {
        pool: ProducerPool,
        now: Instant,
    }

    impl Fixture {
        /// Producer 1 has opened the partitions 0 to 3. Broker 0 leads the even ones, and broker 1 the odd ones.
        fn new() -> Fixture {
            let mut fixture = Fixture { pool: ProducerPool::default(), now: Instant::now() };
            fixture.pool.open(Box::new(AcceptAll), 1);
            for partition in 0..4 {
                assert_eq!(fixture.send(partition), Ok(1));
                fixture.acknowledge(partition, 1);
            }
            fixture
        }

        fn grow(&mut self) {
            assert!(self.pool.wants_producer(2, self.now));
            self.pool.add(Box::new(AcceptAll), 2, self.now);
            self.pool.resize(2, self.now);
            assert_eq!(self.pool.active_count(), 1, "a new producer has no id yet");
            self.now += WARM_UP;
            self.pool.resize(2, self.now);
        }

        fn send(&mut self, partition: u32) -> Result<u32, NotSent> {
            self.pool.send(0, &record(1), TOPIC, partition, self.now).map(|placement| placement.generation)
        }

        fn acknowledge(&mut self, partition: u32, generation: u32) {
            let broker = Some(partition.cast_signed() % 2);
            let report = DeliveredReport { generation, ticket: 0, offset: 0, broker, at: self.now };
            self.pool.on_delivery(TOPIC, partition, &report, self.now);
        }
    }

    #[test]
    fn the_first_record_of_a_partition_is_sent_alone() {
        let mut fixture = Fixture::new();
        assert_eq!([7, 7, 8].map(|partition| fixture.send(partition)), [Ok(1), Err(NotSent::PartitionBusy), Ok(1)]);
        fixture.acknowledge(7, 1);
        assert_eq!([7, 7].map(|partition| fixture.send(partition)), [Ok(1), Ok(1)]);
    }

    #[test]
    fn partitions_of_one_leader_take_different_producers_and_open_them() {
        let mut fixture = Fixture::new();
        fixture.grow();
        assert_eq!([0, 1, 2, 3, 0].map(|partition| fixture.send(partition)), [Ok(1), Ok(1), Ok(2), Ok(2), Ok(1)]);
        assert_eq!(fixture.send(2), Err(NotSent::PartitionBusy));
    }

    #[test]
    fn a_partition_moves_only_when_nothing_of_it_is_in_flight() {
        let mut fixture = Fixture::new();
        assert_eq!([0, 2, 2].map(|partition| fixture.send(partition)), [Ok(1); 3]);
        fixture.grow();
        for _ in 0..2 {
            assert_eq!(fixture.send(2), Err(NotSent::PartitionBusy));
            fixture.acknowledge(2, 1);
        }
        assert_eq!(fixture.send(2), Ok(2));
    }

    #[test]
    fn a_retired_producer_is_watched_and_stays_until_its_records_are_acknowledged() {
        let mut fixture = Fixture::new();
        fixture.grow();
        assert_eq!([0, 2].map(|partition| fixture.send(partition)), [Ok(1), Ok(2)]);
        let sent_at = fixture.now;
        fixture.now += WARM_UP;
        fixture.acknowledge(0, 1);
        fixture.pool.resize(1, fixture.now);
        assert_eq!((fixture.pool.producers().count(), fixture.pool.silent_since()), (2, Some(sent_at)));
        fixture.acknowledge(2, 2);
        fixture.pool.resize(1, fixture.now);
        assert_eq!((fixture.pool.producers().count(), fixture.pool.silent_since()), (1, None));
        assert_eq!(fixture.send(2), Ok(1));
    }
}
