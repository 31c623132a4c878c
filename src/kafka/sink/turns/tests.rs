use super::*;

const TOPIC: TopicIndex = TopicIndex(0);
const LINGER: Duration = Duration::from_millis(1);
const BATCH_BYTES: usize = 10_000;
const RECORD_BYTES: usize = 100;

struct Fixture {
    turns: Turns,
    now: Instant,
    next_ticket: usize,
    is_replicated: bool,
}

impl Fixture {
    /// Twenty partitions are open. Broker 0 leads the even ones, and broker 1 the odd ones.
    fn new() -> Fixture {
        let turns = Turns { busy_max: 5, ..Turns::new(&Settings::default()) };
        let mut fixture = Fixture { turns, now: Instant::now(), next_ticket: 0, is_replicated: true };
        fixture.turns.set_batch_size(BATCH_BYTES);
        for partition in 0..20 {
            assert!(fixture.send(partition));
            fixture.acknowledge(partition);
        }
        fixture
    }

    /// Five partitions of broker 0 have a record in flight.
    fn with_full_connection() -> Fixture {
        let mut fixture = Fixture::new();
        assert_eq!([0, 2, 4, 6, 8].map(|partition| fixture.send(partition)), [true; 5]);
        fixture
    }

    fn send(&mut self, partition: u32) -> bool {
        let destination = Destination { topic: TOPIC, partition, is_replicated: self.is_replicated };
        self.next_ticket += 1;
        let is_admitted = self.turns.admit(self.next_ticket, RECORD_BYTES, destination, self.now);
        if is_admitted {
            self.turns.on_sent(self.next_ticket, RECORD_BYTES, (TOPIC, partition), self.now);
        }
        is_admitted
    }

    /// Returns the partition that gets the next turn.
    fn acknowledge(&mut self, partition: u32) -> Option<u32> {
        let broker = Some(partition.cast_signed() % 2);
        self.turns.on_delivery((TOPIC, partition), broker, self.now).map(|(_, next)| next)
    }
}

#[test]
fn the_first_record_of_a_partition_is_sent_alone() {
    let mut fixture = Fixture::new();
    assert_eq!([27, 27, 28].map(|partition| fixture.send(partition)), [true, false, true]);
    fixture.acknowledge(27);
    assert_eq!([27, 27].map(|partition| fixture.send(partition)), [true, true]);
}

#[test]
fn a_partition_is_opened_again_after_a_drain_and_after_an_idle_period() {
    let mut fixture = Fixture::new();
    fixture.now += REOPEN_AFTER;
    assert_eq!([0, 0].map(|partition| fixture.send(partition)), [true, true]);
    fixture.now += Duration::from_secs(1);
    assert_eq!([1, 1].map(|partition| fixture.send(partition)), [true, false]);

    let mut fixture = Fixture::new();
    fixture.turns.reset();
    assert_eq!([0, 0].map(|partition| fixture.send(partition)), [true, false]);
}

#[test]
fn records_wait_in_the_sink_unless_they_join_a_request_or_the_partition_has_one_in_flight() {
    let mut fixture = Fixture::new();
    let mut send_later = |partition| {
        fixture.now += 2 * LINGER;
        fixture.send(partition)
    };
    assert_eq!([0, 0, 0, 1].map(&mut send_later), [true, true, false, true]);
    assert!((1..BATCH_BYTES / RECORD_BYTES).all(|_| fixture.send(1)));
    assert!(!fixture.send(1), "the batch is full");
}

#[test]
fn records_of_an_unreplicated_topic_never_wait_for_a_turn() {
    let mut fixture = Fixture::new();
    fixture.is_replicated = false;
    for partition in (0..20).cycle().take(200) {
        fixture.now += 2 * LINGER;
        assert!(fixture.send(partition));
    }
}

#[test]
fn a_full_connection_offers_each_turn_to_the_partition_that_has_waited_longest() {
    let mut fixture = Fixture::with_full_connection();
    assert_eq!([14, 12, 1].map(|partition| fixture.send(partition)), [false, false, true]);
    fixture.now += 2 * LINGER;
    assert!(!fixture.send(0), "a partition does not extend its turn while others wait");
    assert_eq!([1, 0, 2, 4].map(|partition| fixture.acknowledge(partition)), [None, Some(14), Some(12), None]);
    assert_eq!([14, 12].map(|partition| fixture.send(partition)), [true, true]);
}

#[test]
fn partitions_without_acknowledgements_do_not_block_their_connection() {
    let mut fixture = Fixture::with_full_connection();
    assert!(!fixture.send(10));
    fixture.now += Duration::from_secs(1);
    assert_eq!([10, 12, 14, 16, 18].map(|partition| fixture.send(partition)), [true; 5]);
}

#[test]
fn the_acknowledgements_of_one_broker_do_not_hide_the_silence_of_another() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.turns.broker_silent_since(), None);
    let sent_at = fixture.now;
    assert_eq!([0, 1, 2, 3].map(|partition| fixture.send(partition)), [true; 4]);
    fixture.now += Duration::from_secs(1);
    fixture.acknowledge(0);
    assert_eq!(fixture.turns.broker_silent_since(), Some(sent_at));
    fixture.acknowledge(1);
    assert_eq!(fixture.turns.broker_silent_since(), Some(fixture.now));
}
