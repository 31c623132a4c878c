//! Tests the pool with producers that accept every record.

use super::super::component_tests::{AcceptingProducer, CLUSTER, record};
use super::*;

const TOPIC: TopicIndex = TopicIndex(0);
const LIMITS: LingerAndBatchSize = LingerAndBatchSize { linger: Duration::from_millis(1), bytes: 10_000 };

fn settings(role: PoolRole) -> MemberSettings {
    MemberSettings { role, linger: LIMITS.linger, turns: 5 }
}

struct Fixture {
    pool: ProducerPool,
    now: Instant,
    next_ticket: usize,
    is_replicated: bool,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_partitions(4)
    }

    /// Producer 1 has opened this many partitions. Broker 0 leads the even ones, and broker 1 the odd ones.
    fn with_partitions(count: u32) -> Fixture {
        let mut fixture =
            Fixture { pool: ProducerPool::default(), now: Instant::now(), next_ticket: 0, is_replicated: true };
        fixture.pool.cluster.set(CLUSTER);
        fixture.pool.open(Box::new(AcceptingProducer), 1, settings(PoolRole::First), LIMITS.bytes);
        for partition in 0..count {
            assert_eq!(fixture.send(partition), Ok(1));
            fixture.acknowledge(partition, 1);
        }
        fixture
    }

    /// Five partitions of broker 0 have a record in flight.
    fn with_full_connection() -> Fixture {
        let mut fixture = Fixture::with_partitions(20);
        assert_eq!([0, 2, 4, 6, 8].map(|partition| fixture.send(partition)), [Ok(1); 5]);
        fixture
    }

    fn grow(&mut self) {
        assert!(self.pool.wants_producer(2, self.now));
        let role = if self.pool.is_backlog { PoolRole::Backlog } else { PoolRole::Additional };
        self.pool.add(Box::new(AcceptingProducer), 2, settings(role), self.now);
        self.pool.resize(2, self.now);
        assert_eq!(self.pool.active_count(), 1, "a new producer has no id yet");
        self.now += WARM_UP;
        self.pool.resize(2, self.now);
    }

    fn send(&mut self, partition: u32) -> Result<u32, NotSent> {
        let destination = Destination { topic: TOPIC, partition, is_replicated: self.is_replicated };
        self.next_ticket += 1;
        self.pool.send(self.next_ticket, &record(1), destination, self.now).map(|placement| placement.generation)
    }

    /// Returns the partition that gets the next turn.
    fn acknowledge(&mut self, partition: u32, generation: u32) -> Option<u32> {
        let broker = Some(partition.cast_signed() % 2);
        let report = DeliveredReport { generation, ticket: 0, offset: 0, broker, at: self.now };
        self.pool.on_delivery((TOPIC, partition), &report, self.now).map(|(_, next)| next)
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

#[test]
fn records_wait_in_the_sink_unless_they_join_a_request_or_the_partition_has_one_in_flight() {
    let mut fixture = Fixture::new();
    let mut send_later = |partition| {
        fixture.now += 2 * LIMITS.linger;
        fixture.send(partition)
    };
    assert_eq!([0, 0, 0, 1].map(&mut send_later), [Ok(1), Ok(1), Err(NotSent::PartitionBusy), Ok(1)]);
    let batch = LIMITS.bytes / wire_size(&record(1));
    assert!((1..batch).all(|_| fixture.send(1).is_ok()));
    assert_eq!(fixture.send(1), Err(NotSent::PartitionBusy), "the batch is full");
}

#[test]
fn records_of_an_unreplicated_topic_never_wait_for_a_turn() {
    let mut fixture = Fixture::with_partitions(20);
    fixture.is_replicated = false;
    for partition in (0..20).cycle().take(200) {
        fixture.now += 2 * LIMITS.linger;
        assert_eq!(fixture.send(partition), Ok(1));
    }
}

#[test]
fn a_full_connection_offers_each_turn_to_the_partition_that_has_waited_longest() {
    let mut fixture = Fixture::with_full_connection();
    assert_eq!([14, 12, 1].map(|partition| fixture.send(partition).is_ok()), [false, false, true]);
    fixture.now += 2 * LIMITS.linger;
    assert_eq!(fixture.send(0), Err(NotSent::PartitionBusy), "a partition does not extend its turn while others wait");
    assert_eq!([1, 0, 2, 4].map(|partition| fixture.acknowledge(partition, 1)), [None, Some(14), Some(12), None]);
    assert_eq!([14, 12].map(|partition| fixture.send(partition)), [Ok(1), Ok(1)]);
}

#[test]
fn partitions_without_acknowledgements_do_not_block_their_connection() {
    let mut fixture = Fixture::with_full_connection();
    assert_eq!(fixture.send(10), Err(NotSent::PartitionBusy));
    fixture.now += Duration::from_secs(1);
    assert_eq!([10, 12, 14, 16, 18].map(|partition| fixture.send(partition)), [Ok(1); 5]);
}

#[test]
fn a_waiting_partition_moves_to_a_new_producer_at_once() {
    let mut fixture = Fixture::with_full_connection();
    assert_eq!(fixture.send(10), Err(NotSent::PartitionBusy));
    fixture.grow();
    assert_eq!(fixture.send(10), Ok(2));
}

#[test]
fn records_that_waited_for_an_opening_use_the_producer_that_made_it() {
    let mut fixture = Fixture::new();
    fixture.grow();
    assert_eq!([0, 2, 2].map(|partition| fixture.send(partition)), [Ok(1), Ok(2), Err(NotSent::PartitionBusy)]);
    fixture.acknowledge(0, 1);
    fixture.acknowledge(2, 2);
    assert_eq!([2, 2].map(|partition| fixture.send(partition)), [Ok(2), Ok(2)]);
}

#[test]
fn a_broker_that_answers_only_the_first_producer_lacks_connections() {
    let mut fixture = Fixture::new();
    fixture.grow();
    let later = fixture.now + Duration::from_secs(1);
    assert_eq!([0, 2].map(|partition| fixture.send(partition)), [Ok(1), Ok(2)]);
    assert!(!fixture.pool.lacks_connection(later), "the broker answers neither producer");
    fixture.acknowledge(0, 1);
    assert_eq!([fixture.now, later].map(|limit| fixture.pool.lacks_connection(limit)), [false, true]);
    fixture.acknowledge(2, 2);
    assert_eq!([0, 2].map(|partition| fixture.send(partition)), [Ok(1), Ok(2)]);
    fixture.acknowledge(0, 1);
    assert!(!fixture.pool.lacks_connection(later), "the connection has worked before");
}

#[test]
fn a_backlog_prefers_its_own_producer_which_retires_afterwards() {
    let mut fixture = Fixture::new();
    fixture.pool.is_backlog = true;
    fixture.grow();
    assert_eq!([0, 2].map(|partition| fixture.send(partition)), [Ok(2); 2]);
    fixture.pool.is_backlog = false;
    for partition in [0, 2] {
        fixture.pool.resize(2, fixture.now);
        assert_eq!(fixture.send(partition), Err(NotSent::PartitionBusy));
        assert!(!fixture.pool.wants_producer(2, fixture.now), "a retiring producer still has its connections");
        fixture.acknowledge(partition, 2);
        assert_eq!(fixture.send(partition), Ok(1));
    }
    fixture.pool.resize(2, fixture.now);
    assert!(fixture.pool.wants_producer(2, fixture.now));
}
