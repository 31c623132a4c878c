use bytes::Bytes;

use super::*;
use crate::config::Settings;
use crate::kafka::direct::codec::Codec;
use crate::kafka::direct::protocol::requests::Frame;
use crate::kafka::direct::protocol::{
    Api, BatchResult, Metadata, PartitionBatch, ProduceResponse, Response, TopicMetadata,
};
use crate::kafka::mailbox::MailboxContents;
use crate::kafka::properties::ProducerFailureMode;

const ID: ProducerId = ProducerId { id: 5, epoch: 0 };
const BATCH_BYTES: usize = 10_000;

/// An engine, and a cluster that answers everything at once, except for Produce requests.
struct Fixture {
    engine: Engine,
    now: Instant,
    tickets: usize,
    /// The leaders of the partitions of the topic `t`.
    leaders: Vec<i32>,
    /// The addresses that accept no connection.
    down: Vec<&'static str>,
    connections_max: usize,
    round_trip: Duration,
    open: Vec<Link>,
    connected_to: Vec<String>,
    /// The address that broker 2 advertises.
    second_address: &'static str,
}

type Sent = (Link, Vec<PartitionBatch>);

impl Fixture {
    fn new(change: impl FnOnce(&mut Limits)) -> Fixture {
        let kind = ProducerFailureMode::Gapless { batch_size: BATCH_BYTES };
        let mut limits = Limits::new(&Settings::default(), kind);
        change(&mut limits);
        let mut fixture = Fixture {
            engine: Engine::new(limits, ["seed"]),
            now: Instant::now(),
            tickets: 0,
            leaders: vec![1, 1, 1, 2],
            down: Vec::new(),
            connections_max: 100,
            round_trip: Duration::from_millis(1),
            open: Vec::new(),
            connected_to: Vec::new(),
            second_address: "two",
        };
        fixture.run_for(0);
        fixture
    }

    fn append(&mut self, partition: u32, bytes: usize) -> Result<(), Code> {
        let value = Some(Bytes::from(vec![0; bytes]));
        let record =
            Record { topic: "t".into(), key: None, value, headers: vec![], partition_hash: 0, timestamp: None };
        self.tickets += 1;
        self.engine.append(self.tickets, &record, partition, 1, self.now)
    }

    /// Appends a small record to each partition, and returns the requests of the next millisecond.
    fn send(&mut self, partitions: &[u32]) -> Vec<Sent> {
        partitions.iter().for_each(|partition| self.append(*partition, 10).unwrap());
        self.run_for(1)
    }

    fn run_for(&mut self, millis: u64) -> Vec<Sent> {
        let (until, mut sent) = (self.now + Duration::from_millis(millis), Vec::new());
        loop {
            let mut actions = Vec::new();
            let next_poll = self.engine.poll(self.now, &mut actions);
            if actions.is_empty() {
                let Some(next_poll) = next_poll.filter(|next| *next <= until) else { break };
                self.now = next_poll;
            }
            sent.extend(actions.into_iter().filter_map(|action| self.perform(action)));
        }
        self.now = until;
        sent
    }

    fn perform(&mut self, action: Action) -> Option<Sent> {
        match action {
            Action::Connect { link, address } => {
                let count = self.open.iter().filter(|open| open.broker == link.broker).count();
                if self.down.contains(&address.as_str()) || count == self.connections_max {
                    self.engine.on_lost(link, self.now);
                } else {
                    self.open.push(link);
                    self.engine.on_connected(link, "cluster", self.round_trip);
                }
                self.connected_to.push(address);
            }
            Action::Abandon(link) => self.lose(link),
            Action::Close(link) | Action::Discard(link) => self.open.retain(|open| *open != link),
            Action::Send { link, request: Request::Produce(_, batches) } => return Some((link, batches)),
            Action::Send { link, request: Request::ProducerId } => {
                self.engine.on_response(link, Response::ProducerId(Ok(ID)), self.now);
            }
            Action::Send { link, request: Request::Metadata(names) } => {
                let code = if self.leaders.is_empty() { Code::UnknownTopicOrPartition } else { Code::NoError };
                let leaders = Vec::from_iter((0..).zip(self.leaders.iter().copied()));
                let topic = |name: &_| TopicMetadata { name: format!("{name}"), code, leaders: leaders.clone() };
                let brokers = vec![(1, "one".to_owned()), (2, self.second_address.to_owned())];
                let metadata = Metadata { brokers, topics: names.iter().map(topic).collect(), ..Metadata::default() };
                self.engine.on_response(link, Response::Metadata(metadata), self.now);
            }
        }
        None
    }

    fn respond(&mut self, (link, batches): &Sent, code: Code, culprits: &[i32], throttle_ms: i32) {
        let result = |batch: &PartitionBatch| BatchResult {
            partition: batch.partition.cast_signed(),
            code,
            offset: if code == Code::NoError { 100 } else { -1 },
            culprits: culprits.iter().map(|position| (*position, Some("no key".to_owned()))).collect(),
            message: Some("a batch is invalid".to_owned()),
        };
        let topics = vec![("t".to_owned(), batches.iter().map(result).collect())];
        self.engine.on_response(*link, Response::Produce(ProduceResponse { topics, throttle_ms }), self.now);
    }

    fn lose(&mut self, link: Link) {
        self.open.retain(|open| *open != link);
        self.engine.on_lost(link, self.now);
    }

    fn reports(&mut self) -> MailboxContents {
        let mut inbox = MailboxContents::default();
        self.engine.take_outcomes().into_iter().for_each(|outcome| outcome.report(1, self.now, &mut inbox));
        inbox
    }

    /// Returns the ticket and the code of each failed record, and whether it may be stored.
    fn failures(&mut self) -> Vec<(usize, Code, bool)> {
        self.reports().failed.iter().map(|report| (report.ticket, report.code, report.possibly_persisted)).collect()
    }
}

/// Returns the broker and the partitions of each request.
fn shapes(sent: &[Sent]) -> Vec<(i32, Vec<u32>)> {
    sent.iter().map(|(link, batches)| (link.broker, batches.iter().map(|batch| batch.partition).collect())).collect()
}

fn bytes_of((_, batches): &Sent) -> Vec<u8> {
    let mut frame = Frame::new(Api::Produce, 8, 1, "walpost");
    frame.put_produce(ID, batches, Codec::None, Duration::ZERO);
    frame.finish().iter().flat_map(|part| part.iter().copied()).collect()
}

#[test]
fn the_partitions_of_a_broker_share_a_request_and_each_has_one_batch_in_flight() {
    let mut fixture = Fixture::new(|_| {});
    let first = fixture.send(&[1, 0, 3, 0]);
    assert_eq!(shapes(&first), [(1, vec![0, 1]), (2, vec![3])]);
    assert_eq!(shapes(&fixture.send(&[0, 1, 2])), [(1, vec![2])], "a second connection takes the other partition");
    fixture.respond(&first[0], Code::NoError, &[], 0);
    let delivered = Vec::from_iter(fixture.reports().delivered.iter().map(|report| (report.ticket, report.offset)));
    assert_eq!(delivered, [(2, 100), (4, 101), (1, 100)]);
    let next = fixture.run_for(0);
    assert_eq!(shapes(&next), [(1, vec![0, 1])]);
    assert_eq!(Vec::from_iter(next[0].1.iter().map(|it| it.batch.base_sequence)), [2, 1]);
    assert!(fixture.open.iter().all(|link| link.broker > 0), "the connection to the seed is closed");
}

#[test]
fn a_record_waits_for_others_until_a_flush_a_full_batch_or_the_end_of_linger() {
    let mut fixture = Fixture::new(|limits| limits.linger = Duration::from_millis(50));
    for step in 0..3 {
        fixture.append(0, 10).unwrap();
        assert!(fixture.engine.take_needs_poll());
        assert!(fixture.run_for(49).is_empty());
        match step {
            0 => fixture.engine.flush(),
            1 => fixture.append(0, BATCH_BYTES - 100).unwrap(),
            _ => fixture.now += Duration::from_millis(1),
        }
        assert_eq!(fixture.engine.take_needs_poll(), step < 2);
        let mut sent = fixture.run_for(0);
        assert_eq!(sent.len(), 1, "step {step}");
        while let Some(request) = sent.pop() {
            fixture.respond(&request, Code::NoError, &[], 0);
            sent = fixture.run_for(0);
        }
    }
}

#[test]
fn at_a_high_rate_records_gather_behind_a_request_unless_it_is_slow_or_their_batch_is_full() {
    let mut fixture = Fixture::new(|_| {});
    let large = fixture.send(&[0; 100]);
    assert!(fixture.send(&[1]).is_empty() && fixture.run_for(40).is_empty());
    let late = fixture.run_for(35);
    assert_eq!(shapes(&late), [(1, vec![1])]);
    fixture.respond(&late[0], Code::NoError, &[], 0);
    fixture.append(1, BATCH_BYTES).unwrap();
    let full = fixture.run_for(0);
    fixture.respond(&full[0], Code::NoError, &[], 0);
    assert!(fixture.send(&[2]).is_empty());
    fixture.respond(&large[0], Code::NoError, &[], 0);
    assert_eq!(shapes(&fixture.run_for(0)), [(1, vec![2])]);
}

#[test]
fn a_backlog_fills_two_requests_to_a_near_broker_and_six_smaller_ones_to_a_distant_broker() {
    for (round_trip_ms, expected) in [(1, vec![5; 2]), (30, vec![2; 6])] {
        let mut fixture = Fixture::new(|limits| limits.batch_bytes = 256_000);
        fixture.round_trip = Duration::from_millis(round_trip_ms);
        fixture.leaders = vec![1; 20];
        let first = fixture.send(&[0; 100]);
        fixture.respond(&first[0], Code::NoError, &[], 0);
        (0..20).for_each(|partition| fixture.append(partition, 100_000).unwrap());
        let batches: Vec<usize> = fixture.run_for(1).iter().map(|(_, batches)| batches.len()).collect();
        assert_eq!(batches, expected, "at {round_trip_ms} ms");
    }
}

#[test]
fn one_connection_suffices_and_a_refused_one_backs_off() {
    let mut fixture = Fixture::new(|_| {});
    fixture.connections_max = 1;
    let mut in_flight = fixture.send(&[0]);
    for round in 1..=1000 {
        assert!(fixture.send(&[round % 2]).is_empty());
        fixture.respond(&in_flight[0], Code::NoError, &[], 0);
        in_flight = fixture.run_for(9);
    }
    assert_eq!(fixture.reports().delivered.len(), 1000);
    assert!(fixture.connected_to.len() < 12, "{:?}", fixture.connected_to);
    assert!(!fixture.engine.is_cut_off());
}

#[test]
fn no_shared_request_exceeds_its_limit_and_a_large_record_is_alone() {
    let mut fixture = Fixture::new(|limits| limits.request_bytes = 15_000);
    for (sizes, expected) in [([6_000; 3], [vec![0, 1], vec![2]]), ([12_000, 10, 10], [vec![0], vec![1, 2]])] {
        (0..).zip(sizes).for_each(|(partition, bytes)| fixture.append(partition, bytes).unwrap());
        let sent = fixture.run_for(1);
        assert_eq!(shapes(&sent), expected.map(|partitions| (1, partitions)));
        sent.iter().for_each(|request| fixture.respond(request, Code::NoError, &[], 0));
    }
    // The sink admits a record up to the limit, and its request is then larger only by the headers.
    fixture.append(0, 14_950).unwrap();
    fixture.append(1, 10).unwrap();
    let sent = fixture.run_for(1);
    assert_eq!(shapes(&sent), [(1, vec![0]), (1, vec![1])]);
    let size = bytes_of(&sent[0]).len();
    assert!((15_000..15_200).contains(&size), "{size} bytes");
}

#[test]
fn a_batch_ends_where_the_sequence_numbers_start_again() {
    let mut fixture = Fixture::new(|_| {});
    let (key, _) = fixture.engine.queues.key(&"t".into(), 0);
    fixture.engine.queues.get_mut(key).next_sequence = i32::MAX - 1;
    fixture.engine.lookups.hurry();
    let mut sent = fixture.send(&[0; 5]);
    for expected in [(i32::MAX - 1, 2), (0, 3)] {
        let PartitionBatch { topic, batch, .. } = &sent[0].1[0];
        assert_eq!((batch.base_sequence, batch.decode(topic).len()), expected);
        fixture.respond(&sent[0], Code::NoError, &[], 0);
        sent = fixture.run_for(0);
    }
}

#[test]
fn the_same_bytes_follow_the_leader_after_an_uncertain_attempt() {
    let mut fixture = Fixture::new(|_| {});
    let first = fixture.send(&[0]);
    fixture.down.push("one");
    fixture.lose(first[0].0);
    assert!(fixture.send(&[0]).is_empty() && fixture.run_for(5_000).is_empty());
    fixture.leaders[0] = 2;
    let second = fixture.run_for(1_100);
    assert_eq!((shapes(&second), bytes_of(&second[0])), (vec![(2, vec![0])], bytes_of(&first[0])));
    fixture.respond(&second[0], Code::MessageSizeTooLarge, &[], 0);
    assert_eq!(fixture.failures(), [(1, Code::Fatal, true), (2, Code::PurgeQueue, false)]);
}

#[test]
fn the_seeds_are_tried_again_when_no_broker_responds() {
    let mut fixture = Fixture::new(|_| {});
    fixture.down = vec!["one", "two"];
    fixture.connected_to.clear();
    assert!(fixture.send(&[0]).is_empty() && fixture.run_for(1_000).is_empty());
    assert!(fixture.connected_to.contains(&"seed".to_owned()) && fixture.engine.is_cut_off());
    fixture.down.clear();
    assert_eq!(fixture.run_for(5_000).len(), 1);
}

#[test]
fn a_stopped_producer_awaits_its_requests_and_blames_only_the_named_records() {
    let mut fixture = Fixture::new(|_| {});
    let sent = fixture.send(&[0, 0, 3]);
    fixture.append(3, 10).unwrap();
    fixture.respond(&sent[0], Code::InvalidRecord, &[1, 7, -1], 0);
    let failed = Vec::from_iter(fixture.reports().failed.into_iter().map(|it| (it.ticket, it.code, it.detail)));
    let named = (2, Code::InvalidRecord, Some("no key".to_owned()));
    assert_eq!(failed, [named, (1, Code::InvalidDifferentRecord, None), (4, Code::PurgeQueue, None)]);
    assert_eq!((fixture.append(1, 10), fixture.engine.fatal_error()), (Err(Code::QueueFull), Some(Code::Fatal)));
    fixture.respond(&sent[1], Code::NoError, &[], 0);
    assert_eq!(fixture.reports().delivered.len(), 1);
    assert!(fixture.run_for(10_000).is_empty());
}

#[test]
fn only_an_isolating_producer_reuses_the_numbers_of_a_rejected_batch() {
    for is_isolating in [true, false] {
        let mut fixture = Fixture::new(|limits| limits.is_isolating = is_isolating);
        let sent = fixture.send(&[0]);
        fixture.respond(&sent[0], Code::InvalidRecord, &[], 0);
        assert_eq!(fixture.reports().failed[0].detail, None, "the broker's text about the batch proves nothing");
        assert_eq!(fixture.append(0, 10).is_ok(), is_isolating);
        let next = Vec::from_iter(fixture.run_for(1).iter().map(|(_, batches)| batches[0].batch.base_sequence));
        assert_eq!(next, Vec::from_iter(is_isolating.then_some(0)));
    }
}

#[test]
fn a_topic_that_stays_missing_stops_the_producer() {
    let mut fixture = Fixture::new(|_| {});
    let leaders = std::mem::take(&mut fixture.leaders);
    assert!(fixture.send(&[0]).is_empty() && fixture.run_for(2_000).is_empty());
    fixture.leaders = leaders;
    let sent = fixture.run_for(1_100);
    fixture.leaders.clear();
    fixture.respond(&sent[0], Code::UnknownTopicOrPartition, &[], 0);
    assert!(fixture.run_for(2_900).is_empty() && fixture.failures().is_empty());
    fixture.run_for(2_500);
    assert_eq!(fixture.failures(), [(1, Code::UnknownTopicOrPartition, false)]);
}

#[test]
fn a_quota_delays_the_next_request_and_is_reported() {
    let mut fixture = Fixture::new(|limits| limits.is_event_hubs = true);
    let sent = fixture.send(&[0]);
    fixture.respond(&sent[0], Code::NoError, &[], 500);
    assert_eq!(fixture.reports().throttle, Some(Duration::from_millis(500)));
    assert!(fixture.send(&[1]).is_empty() && fixture.run_for(490).is_empty());
    let sent = fixture.run_for(40);
    fixture.respond(&sent[0], Code::PolicyViolation, &[], 0);
    let reports = fixture.reports();
    assert_eq!((reports.failed[0].code, reports.throttle), (Code::ThrottlingQuotaExceeded, Some(Duration::ZERO)));
}

#[test]
fn a_silent_request_is_abandoned_only_when_its_leader_has_moved() {
    let mut fixture = Fixture::new(|_| {});
    let first = fixture.send(&[3]);
    for _ in 0..9 {
        fixture.engine.refresh_leaders();
        assert!(fixture.run_for(1_000).is_empty());
    }
    fixture.leaders[3] = 1;
    fixture.engine.refresh_leaders();
    let second = fixture.run_for(1_000);
    assert_eq!((shapes(&second), bytes_of(&second[0])), (vec![(1, vec![3])], bytes_of(&first[0])));
}

#[test]
fn a_temporary_error_is_reported_with_its_broker_and_the_same_bytes_are_sent_again() {
    for code in [Code::NetworkException, Code::InvalidMessage, Code::ThrottlingQuotaExceeded, Code::BrokerNotAvailable]
    {
        let mut fixture = Fixture::new(|_| {});
        let first = fixture.send(&[3]);
        fixture.respond(&first[0], code, &[], 0);
        let reports = fixture.reports();
        assert!(reports.failed.is_empty() && reports.broker_errors[&2].reason.contains(&code.to_string()));
        assert_eq!(bytes_of(&fixture.run_for(1_000)[0]), bytes_of(&first[0]));
    }
}

#[test]
fn a_connection_is_replaced_if_it_keeps_denying_that_it_leads() {
    for (code, connections) in [(Code::NotLeaderForPartition, 2), (Code::NotEnoughReplicas, 1)] {
        let mut fixture = Fixture::new(|_| {});
        let mut sent = fixture.send(&[3]);
        for _ in 0..4 {
            fixture.respond(&sent[0], code, &[], 0);
            sent = fixture.run_for(1_100);
        }
        assert_eq!(fixture.connected_to.iter().filter(|address| *address == "two").count(), connections, "{code}");
    }
}

#[test]
fn the_periodic_refresh_finds_a_new_leader_and_a_new_address() {
    let mut fixture = Fixture::new(|limits| limits.metadata_max_age = Duration::from_secs(5));
    let sent = fixture.send(&[3]);
    fixture.respond(&sent[0], Code::NoError, &[], 0);
    fixture.leaders[0] = 2;
    fixture.second_address = "corrected";
    fixture.run_for(5_100);
    assert_eq!(shapes(&fixture.send(&[0])), [(2, vec![0])]);
    assert_eq!(fixture.connected_to.last().unwrap(), "corrected");
}
