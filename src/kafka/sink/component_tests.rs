//! Tests each part of the sink separately, with a client that only records its calls.

use std::cell::RefCell;
use std::sync::Mutex;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use super::deduplication::DuplicateLookup;
use super::pending::PendingRecord;
use super::producers::SendResult;
use super::topics::TopicUnavailable;
use super::*;
use crate::kafka::client::RecordProducer;
use crate::kafka::mailbox::FailedReport;
use crate::kafka::metadata::TopicInfo;
use crate::kafka::properties::ProducerFailureMode;
use crate::kafka::reading::read_back::{FoundRecord, IdentityHeaders, PartitionTailHashes, TailRequest, TailResponse};
use crate::kafka::refusal::TopicProblem;
use crate::message::router::{Header, PositionToken};

const TOPIC: TopicIndex = TopicIndex(0);
pub(super) const CLUSTER: &str = "kafka";
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Calls {
    producers: RefCell<Vec<ProducerFailureMode>>,
    metadata: RefCell<Vec<MetadataRequest>>,
    tails: Arc<Mutex<Vec<TailRequest>>>,
}

impl Client for Calls {
    fn producer(&self, kind: ProducerFailureMode, _: bool, _: u32) -> KafkaResult<Box<dyn RecordProducer>> {
        self.producers.borrow_mut().push(kind);
        Ok(Box::new(AcceptingProducer))
    }

    fn request(&self, request: MetadataRequest) {
        self.metadata.borrow_mut().push(request);
    }

    fn read_tails(&self, request: TailRequest) {
        self.tails.lock().unwrap().push(request);
    }
}

struct AcceptingProducer;

impl RecordProducer for AcceptingProducer {
    fn send(&self, _: usize, _: &Record, _: u32) -> Result<(), Code> {
        Ok(())
    }

    fn cluster_id(&self) -> Option<&str> {
        Some(CLUSTER)
    }

    fn fatal_error(&self) -> Option<Code> {
        None
    }

    fn purge_queue(&self) {}

    fn close(self: Box<Self>) {}
}

pub(super) fn record(lsn: u64) -> Record {
    let token = PositionToken { epoch: 1, commit_lsn: Lsn(lsn), ordinal: 0 }.to_string();
    let header = |name: &str, value: String| Header { name: name.into(), value: Some(value.into()) };
    let headers = vec![header("id", "m".to_owned()), header("token", token)];
    Record { topic: "t".into(), key: None, value: None, headers, partition_hash: 0, timestamp: None }
}

fn info(partitions: u32) -> TopicInfo {
    TopicInfo {
        partitions,
        key_partitions: partitions,
        replication: 3,
        max_message_bytes: None,
        min_insync_replicas: None,
        unclean_election: false,
    }
}

#[test]
fn pending_records_count_one_report_each_and_only_from_their_producer() {
    let mut pending = PendingRecords::default();
    let now = Instant::now();
    for (ticket, partition) in [(5, 0), (6, 1), (7, 0)] {
        pending.push(ticket, PendingRecord::new(TOPIC, 0, 1, now));
        pending.on_produced(ticket, partition, 2, now);
    }
    assert!(pending.on_report(7, 1).is_none() && pending.on_report(4, 2).is_none());
    assert!(pending.on_report(7, 2).is_some());
    assert!(pending.on_report(7, 2).is_none());
    pending.settle(7);
    assert!(pending.was_overtaken(5) && !pending.was_overtaken(6));
    assert_eq!(Vec::from_iter(pending.in_flight().map(|(ticket, _)| ticket)), [5, 6]);
    for ticket in [6, 5] {
        assert_eq!(pending.iter().count(), 3);
        pending.on_report(ticket, 2);
        pending.settle(ticket);
    }
    assert!(pending.is_idle() && pending.iter().count() == 0);
}

#[test]
fn the_publish_latency_includes_the_wait_for_a_partition() {
    let settings = Settings { read_back: false, ..Settings::default() };
    let mailbox = Arc::<Mailbox>::default();
    let start = Instant::now();
    let mut sink = KafkaSink::over(Box::new(Calls::default()), &settings, mailbox.clone()).unwrap();
    sink.producers.require_cluster(CLUSTER);
    let topic = sink.topics.id(&"t".into());
    sink.topics.on_response(topic, Ok(info(1)), true, start);
    (0..2).for_each(|ticket| sink.send(Ticket(ticket), record(1), None, start).unwrap());
    sink.run_iteration(start + SECOND, &mut Vec::new());
    assert_eq!(sink.pending.in_flight_count(), 1, "the second record waits for the first");
    mailbox.acknowledged(1, 0, 0, None, || record(1));
    sink.run_iteration(start + 2 * SECOND, &mut Vec::new());
    let (ticket, entry) = sink.pending.in_flight().next().unwrap();
    let Delivery::Delivered { publish_latency, .. } = entry.delivery(ticket, start + 3 * SECOND) else { panic!() };
    assert_eq!((ticket, publish_latency), (1, 3 * SECOND));
}

#[test]
fn producers_send_nothing_beside_an_oversize_record() {
    let mut producers = Producers::new(&Settings::default());
    producers.require_cluster(CLUSTER);
    let client = Calls::default();
    producers.restart(100, &client).unwrap();
    for ticket in [1, 2] {
        let sent = producers.send_oversize(ticket, &record(1), 0, &client).unwrap();
        assert_eq!(sent, SendResult::InFlight { partition: 0, generation: 2 });
        assert!(!producers.on_oversize_report(ticket, 1) && !producers.accept_records(false));
        assert!(producers.on_oversize_report(ticket, 2) && producers.accept_records(false));
    }
    assert_eq!(
        client.producers.take(),
        [ProducerFailureMode::Gapless { batch_size: 100 }, ProducerFailureMode::Isolating]
    );
}

#[test]
fn producers_isolate_for_a_thousand_deliveries() {
    let mut producers = Producers::new(&Settings::default());
    producers.require_cluster(CLUSTER);
    producers.isolation.begin();
    producers.restart(100, &Calls::default()).unwrap();
    assert!(producers.survives_poison() && producers.accept_records(true) && !producers.accept_records(false));
    assert_eq!(Vec::from_iter((1..2_000).filter(|_| producers.isolation.ends_with_delivery())), [1_000]);
    assert!(!producers.survives_poison());
}

#[test]
fn topics_change_a_partition_count_only_when_idle() {
    let mut topics = Topics::new(&Settings::default());
    let client = Calls::default();
    let now = Instant::now();
    let id = topics.id(&"t".into());
    assert_eq!(topics.ready(id, false, now, &client), Err(TopicUnavailable::NotReady));
    assert!(topics.has_unresolved());
    topics.on_response(id, Ok(info(2)), false, now);
    assert_eq!(topics.ready(id, false, now, &client), Ok(info(2)));
    topics.on_response(id, Ok(info(4)), false, now);
    assert_eq!(topics.ready(id, false, now, &client), Err(TopicUnavailable::Blocked));
    assert_eq!(topics.ready(id, true, now, &client), Ok(info(4)));
    assert!(!topics.has_unresolved());
}

#[test]
fn topics_retry_after_a_backoff_and_stay_blocked_until_a_delivery() {
    let mut topics = Topics::new(&Settings::default());
    let client = Calls::default();
    let now = Instant::now();
    topics.block(&"t".into(), Code::TopicAuthorizationFailed.into(), now);
    for (at, requests) in [(now, 0), (now + SECOND, 1), (now + 2 * SECOND, 0)] {
        assert_eq!(topics.ready(TOPIC, true, at, &client), Err(TopicUnavailable::NotReady));
        assert_eq!(client.metadata.take().len(), requests);
        assert!(topics.has_unresolved());
    }
    topics.on_response(TOPIC, Ok(info(1)), true, now);
    assert!(topics.blocked().unwrap().diagnosis_with("next").remedy.ends_with("--topic t; next"));
    topics.on_delivery(TOPIC);
    assert_eq!(topics.blocked(), None);
    topics.block(&"t".into(), TopicProblem::new(Code::OperationTimedOut, "no response"), now);
    assert_eq!(topics.blocked().unwrap().refused_since, None);
}

#[test]
fn deduplication_ignores_stale_tails_and_ends_at_the_first_missing_row() {
    let mut deduplication = Deduplication::new(&Settings::default());
    let client = Calls::default();
    for _ in 0..2 {
        deduplication.begin(Lsn(1)..Lsn(9), 0);
        assert_eq!(deduplication.lookup(TOPIC, 0, 1, &record(1), None, &client), DuplicateLookup::Loading);
    }
    let requests = std::mem::take(&mut *client.tails.lock().unwrap());
    for TailRequest { topic, id, .. } in requests {
        assert_eq!(deduplication.lookup(TOPIC, 0, 1, &record(1), None, &client), DuplicateLookup::Loading);
        let names = IdentityHeaders::of(&Settings::default().headers).unwrap();
        let found = [1, 3].map(|lsn| FoundRecord::new(names.identify_record(&record(lsn)).unwrap(), 0));
        let tail = PartitionTailHashes::new(found.into(), None);
        deduplication.on_response(TOPIC, TailResponse { topic, id, tails: Ok(vec![(0, tail)]) });
    }
    let found = [1, 2, 3].map(|lsn| deduplication.lookup(TOPIC, 0, 1, &record(lsn), None, &client));
    assert_eq!(found, [DuplicateLookup::Duplicate, DuplicateLookup::New, DuplicateLookup::New]);
}

#[test]
fn broker_watch_runs_one_probe_at_a_time_and_doubles_the_stall_timeout() {
    let start = Instant::now();
    let mut watch = BrokerWatch::new(10 * SECOND, start);
    let at = |seconds: u32| start + seconds * SECOND;
    assert_eq!([2, 4, 20].map(|now| watch.start_probe(start, at(now))), [false, true, false]);
    watch.finish_probe(None, Vec::new(), at(20));
    assert_eq!([24, 25].map(|now| watch.start_probe(start, at(now))), [false, true]);
    assert_eq!([9, 11, 19, 21].map(|now| watch.take_stall(at(now)).is_some()), [false, true, false, true]);
    watch.on_delivery(at(30));
    assert!(watch.is_connected(false, at(35)));
    watch.on_error(Some(crate::diagnosis::Diagnosis::new("connection refused", "")), at(35));
    assert!(!watch.is_connected(false, at(35)) && watch.is_connected(true, at(35)));
}

#[test]
fn after_a_broker_has_closed_an_idle_connection_a_heartbeat_decides_whether_it_is_gone() {
    let now = Instant::now();
    let mut watch = BrokerWatch::new(10 * SECOND, now);
    let cluster = ClusterIdentity { id: CLUSTER.to_owned(), brokers: 1 };
    watch.on_cluster(Ok(cluster.clone()), now);
    for answer in [Ok(cluster), Err("no answer".to_owned())] {
        assert!(!watch.start_heartbeat(now));
        watch.on_all_connections_lost(true, now);
        assert!(watch.is_connected(true, now) && watch.start_heartbeat(now));
        watch.on_cluster(answer.clone(), now);
        assert_eq!(watch.is_connected(true, now), answer.is_ok());
    }
}

#[test]
fn a_key_that_moves_to_a_new_partition_does_not_overtake_its_held_records() {
    let settings = Settings { read_back: false, ..Settings::default() };
    let mut sink = KafkaSink::over(Box::new(Calls::default()), &settings, Arc::default()).unwrap();
    sink.producers.require_cluster(CLUSTER);
    let now = Instant::now();
    let topic = sink.topics.id(&"t".into());
    let of_one_key = || Record { partition_hash: 2, ..record(1) };
    sink.topics.on_response(topic, Ok(info(2)), true, now);
    sink.send(Ticket(0), of_one_key(), None, now).unwrap();
    sink.send(Ticket(1), of_one_key(), None, now).unwrap();
    let report = DeliveredReport { generation: 1, ticket: 0, offset: 0, broker: None, at: now };
    sink.on_delivered(report, now, &mut Vec::new());
    sink.topics.on_response(topic, Ok(info(3)), true, now);
    sink.send(Ticket(2), of_one_key(), None, now).unwrap();
    sink.run_iteration(now, &mut Vec::new());
    let in_flight = Vec::from_iter(sink.pending.in_flight().map(|(ticket, entry)| (ticket, entry.partition)));
    assert_eq!(in_flight, [(1, 2)]);
}

#[test]
fn nothing_is_read_back_for_a_row_that_committed_during_the_session() {
    let client = Calls::default();
    let mut deduplication = Deduplication::new(&Settings::default());
    deduplication.begin(Lsn(1)..Lsn(9), 0);
    assert_eq!(deduplication.lookup(TOPIC, 0, 1, &record(9), None, &client), DuplicateLookup::New);
    assert!(client.tails.lock().unwrap().is_empty());
}

#[test]
fn after_a_failure_a_partition_is_read_back_only_to_its_oldest_unacknowledged_row() {
    assert_eq!(read_back_after_a_failure(&Settings::default()), [(vec![0], Lsn(100)), (vec![1], Lsn(200))]);
}

#[test]
fn after_a_failure_a_shard_reads_back_past_the_older_rows_of_other_shards() {
    let mut settings = Settings::default();
    settings.postgres.sharded_slot = Some("walpost".to_owned());
    assert_eq!(read_back_after_a_failure(&settings), [(vec![0], Lsn(1)), (vec![1], Lsn(1))]);
}

/// Returns the partitions of each request, and the position at which its search ends.
fn read_back_after_a_failure(settings: &Settings) -> Vec<(Vec<u32>, Lsn)> {
    let client = Calls::default();
    let requests = client.tails.clone();
    let mut sink = KafkaSink::over(Box::new(client), settings, Arc::default()).unwrap();
    sink.begin(Lsn(1)..Lsn(9), 0);
    let now = Instant::now();
    let topic = sink.topics.id(&"t".into());
    let failures = [(0, 100, false), (1, 200, true), (2, 300, false), (0, 400, true)];
    for (ticket, (partition, lsn, possibly_persisted)) in failures.into_iter().enumerate() {
        let mut entry = PendingRecord::new(topic, partition, 1, now);
        entry.partition = partition;
        sink.pending.push(ticket, entry);
        let report = FailedReport::new(1, ticket, Code::PurgeInflight, record(lsn));
        sink.queue_failure(FailedReport { possibly_persisted, ..report }, now);
    }
    sink.advance_mode(now, &[], &mut Vec::new());
    let requests = requests.lock().unwrap();
    requests.iter().map(|request| (request.partitions.clone(), request.confirmed)).collect()
}
