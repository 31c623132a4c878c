//! Tests how the sink starts, replaces and flushes its producers, with a scripted client and a paused clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::SystemTime;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use super::component_tests::{CLUSTER, record};
use super::*;
use crate::config::{ProducerKind, Secret};
use crate::kafka::client::RecordProducer;
use crate::kafka::metadata::{ClusterIdentity, TopicHealthReport, TopicInfo};
use crate::kafka::properties::ProducerFailureMode;
use crate::kafka::reading::read_back::TailRequest;

const PARTITIONS: u32 = 24;
const STEP: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Cluster {
    /// The cluster that new producers reach.
    bootstrap: Option<&'static str>,
    /// Whether the broker acknowledges nothing.
    is_frozen: bool,
    /// Whether the broker answers only one request of librdkafka in each step.
    is_slow: bool,
    producers: u32,
    /// The generations of the direct producers.
    direct: BTreeSet<u32>,
    /// The generation, ticket and record of everything that is not reported yet.
    queued: Vec<(u32, usize, Record)>,
    /// The generation of each producer that has had a record.
    used: Vec<u32>,
    is_probed: bool,
    flushes: usize,
    /// The latest time limit of each producer in seconds, by generation.
    response_timeouts: BTreeMap<u32, u64>,
    /// The generations that were asked to look up leaders.
    refreshed: BTreeSet<u32>,
}

#[derive(Clone, Default)]
struct ScriptedClient(Arc<Mutex<Cluster>>, Arc<Mailbox>);

struct ScriptedProducer {
    client: ScriptedClient,
    generation: u32,
    cluster: Option<&'static str>,
}

impl ScriptedClient {
    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.0.lock().unwrap()
    }
}

impl Client for ScriptedClient {
    fn producer(
        &self,
        _: ProducerFailureMode,
        is_direct: bool,
        generation: u32,
    ) -> KafkaResult<Box<dyn RecordProducer>> {
        self.cluster().producers += 1;
        if is_direct {
            self.cluster().direct.insert(generation);
        }
        Ok(Box::new(ScriptedProducer { client: self.clone(), generation, cluster: self.cluster().bootstrap }))
    }

    fn request(&self, request: MetadataRequest) {
        self.cluster().is_probed |= matches!(request, MetadataRequest::Probe(_));
    }

    fn read_tails(&self, _: TailRequest) {}
}

impl RecordProducer for ScriptedProducer {
    fn send(&self, ticket: usize, record: &Record, _: u32) -> Result<(), Code> {
        assert_eq!(self.cluster, Some(CLUSTER), "producer {} is not proven", self.generation);
        let mut cluster = self.client.cluster();
        cluster.queued.push((self.generation, ticket, record.clone()));
        if !cluster.used.contains(&self.generation) {
            cluster.used.push(self.generation);
        }
        Ok(())
    }

    fn flush(&self) {
        self.client.cluster().flushes += 1;
    }

    fn refresh_leaders(&self, _: &Arc<str>) {
        self.client.cluster().refreshed.insert(self.generation);
    }

    fn set_response_timeout(&self, limit: Duration) {
        self.client.cluster().response_timeouts.insert(self.generation, limit.as_secs());
    }

    fn cluster_id(&self) -> Option<&str> {
        self.cluster
    }

    fn fatal_error(&self) -> Option<Code> {
        None
    }

    fn purge_queue(&self) {
        for (generation, ticket, record) in self.client.cluster().queued.extract_if(.., |it| it.0 == self.generation) {
            self.client
                .1
                .put(|inbox| inbox.failed.push(FailedReport::new(generation, ticket, Code::PurgeQueue, record)));
        }
    }

    fn close(self: Box<Self>) {
        self.purge_queue();
    }
}

struct Fixture {
    client: ScriptedClient,
    sink: KafkaSink,
    sent: usize,
    delivered: usize,
}

/// Returns settings under which the sink keeps librdkafka, even in a large backlog.
fn without_switch() -> Settings {
    let mut settings = Settings::default();
    settings.kafka.producer = ProducerKind::Librdkafka;
    settings
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with(Settings::default())
    }

    fn with(settings: Settings) -> Fixture {
        let client = ScriptedClient::default();
        client.cluster().bootstrap = Some(CLUSTER);
        let settings = Settings { read_back: false, ..settings };
        let mut sink = KafkaSink::over(Box::new(client.clone()), &settings, client.1.clone()).unwrap();
        sink.producers.require_cluster(CLUSTER);
        let topic = sink.topics.id(&"t".into());
        let info = TopicInfo {
            partitions: PARTITIONS,
            key_partitions: PARTITIONS,
            replication: 3,
            max_message_bytes: Some(300_000),
            min_insync_replicas: None,
            unclean_election: false,
        };
        sink.topics.on_response(topic, Ok(info), true, Instant::now());
        Fixture { client, sink, sent: 0, delivered: 0 }
    }

    /// Returns a sink whose switch has just begun, while librdkafka has the first records of many partitions.
    async fn switching_among_first_records() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.client.cluster().is_slow = true;
        fixture.run_steps(1, 240, 1).await;
        while fixture.sink.waiting().is_none() {
            assert!(fixture.delivered < 240, "no switch begins");
            fixture.run_steps(1, 0, 1).await;
        }
        let partition_of = |(_, _, record): &(u32, usize, Record)| record.partition_hash % PARTITIONS;
        let queued = BTreeSet::from_iter(fixture.client.cluster().queued.iter().map(partition_of));
        assert!(queued.len() > 10, "librdkafka needs a step for each of {queued:?}");
        fixture
    }

    /// Offers records of this size, and returns how many are delivered.
    async fn run(&mut self, seconds: u32, records_per_step: usize, bytes: usize) -> usize {
        self.run_steps(seconds * 50, records_per_step, bytes).await
    }

    async fn run_steps(&mut self, steps: u32, records_per_step: usize, bytes: usize) -> usize {
        let before = self.delivered;
        for _ in 0..steps {
            tokio::time::advance(STEP).await;
            let mut cluster = self.client.cluster();
            let Cluster { queued, direct, is_frozen, is_slow, .. } = &mut *cluster;
            let oldest_partition = queued.first().map(|(_, _, record)| record.partition_hash % PARTITIONS);
            let is_answered = |(generation, _, record): &mut (u32, usize, Record)| {
                let is_next = Some(record.partition_hash % PARTITIONS) == oldest_partition;
                !*is_frozen && (!*is_slow || direct.contains(generation) || is_next)
            };
            for (generation, ticket, record) in queued.extract_if(.., is_answered) {
                self.client.1.acknowledged(generation, ticket, ticket as i64, Some(0), || record);
            }
            if std::mem::take(&mut cluster.is_probed) {
                self.client
                    .1
                    .put(|inbox| inbox.metadata.push(MetadataWorkerReply::Probe(TopicHealthReport::default())));
            }
            drop(cluster);
            let mut deliveries = Vec::new();
            self.sink.run_iteration(Instant::now(), &mut deliveries);
            self.delivered += deliveries.len();
            for _ in 0..records_per_step {
                let record =
                    Record { partition_hash: self.sent as u32, value: Some(vec![0; bytes].into()), ..record(1) };
                let committed = Some(SystemTime::UNIX_EPOCH);
                self.sent += usize::from(self.sink.send(Ticket(self.sent), record, committed, Instant::now()).is_ok());
            }
            self.sink.on_input_idle(Instant::now());
        }
        self.delivered - before
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_sink_keeps_librdkafka_and_one_whose_records_queue_switches_within_a_second() {
    let mut fixture = Fixture::new();
    fixture.client.cluster().is_slow = true;
    assert_eq!(fixture.run(10, 1, 1).await, 499);
    assert!(!fixture.sink.is_direct() && fixture.client.cluster().producers == 1);
    fixture.run(1, 4, 1).await;
    assert!(fixture.sink.is_direct());
    fixture.run(60, 0, 1).await;
    assert_eq!((fixture.delivered, fixture.sink.take_rebuilds()), (fixture.sent, vec!["switch"]));
    assert!(fixture.sink.is_direct() && fixture.client.cluster().producers == 2);
}

#[tokio::test(start_paused = true)]
async fn a_switch_does_not_wait_until_librdkafka_has_sent_a_request_for_each_partition() {
    let mut fixture = Fixture::switching_among_first_records().await;
    fixture.run_steps(10, 0, 1).await;
    assert!(fixture.sink.is_direct());
    assert_eq!((fixture.delivered, fixture.sink.take_rebuilds()), (240, vec!["switch"]));
}

#[tokio::test(start_paused = true)]
async fn a_switch_can_be_abandoned_while_a_first_record_may_wait_for_a_broker_that_has_never_responded() {
    let mut fixture = Fixture::switching_among_first_records().await;
    let cluster = ClusterIdentity { id: CLUSTER.to_owned(), brokers: 2 };
    fixture.sink.brokers.on_cluster(Ok(cluster), Instant::now());
    fixture.run_steps(10, 0, 1).await;
    fixture.client.cluster().is_frozen = true;
    fixture.run(2, 0, 1).await;
    assert!(fixture.sink.waiting().is_none() && !fixture.sink.is_direct(), "other brokers' partitions would continue");
    fixture.client.cluster().is_frozen = false;
    fixture.run(5, 0, 1).await;
    assert_eq!((fixture.delivered, fixture.client.cluster().used.len()), (240, 1));
}

#[tokio::test(start_paused = true)]
async fn librdkafka_continues_while_its_successor_fails_its_proof() {
    for bootstrap in [None, Some("other")] {
        let mut fixture = Fixture::new();
        fixture.client.cluster().is_slow = true;
        fixture.client.cluster().bootstrap = bootstrap;
        fixture.run(20, 4, 1).await;
        assert!(fixture.sink.connection_shortage(Instant::now()).is_some());
        fixture.run(2, 0, 1).await;
        let Cluster { used, producers, .. } = &*fixture.client.cluster();
        assert_eq!((fixture.delivered, &used[..], *producers), (4_000, &[1][..], 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_switch_is_abandoned_if_a_broker_freezes_and_follows_after_a_pause() {
    let mut fixture = Fixture::new();
    fixture.client.cluster().is_slow = true;
    while fixture.sink.waiting().is_none() {
        assert!(fixture.sent < 400, "no switch begins");
        fixture.run_steps(1, 4, 1).await;
    }
    fixture.client.cluster().is_frozen = true;
    fixture.run_steps(101, 0, 1).await;
    assert!(fixture.sink.waiting().is_none() && !fixture.sink.is_direct(), "other brokers' partitions would continue");
    fixture.client.cluster().is_frozen = false;
    fixture.run(14, 4, 1).await;
    assert!(!fixture.sink.is_direct());
    fixture.run(3, 4, 1).await;
    fixture.run(1, 0, 1).await;
    assert!(fixture.sink.is_direct());
    assert_eq!((fixture.delivered, fixture.client.cluster().used.len()), (fixture.sent, 2));
}

#[tokio::test(start_paused = true)]
async fn a_replacement_and_the_oversize_producer_wait_for_the_right_cluster() {
    for (bytes, bootstrap) in [(1, None), (1, Some("other")), (400_000, None), (400_000, Some("other"))] {
        let mut fixture = Fixture::new();
        fixture.client.cluster().bootstrap = bootstrap;
        if bytes == 1 {
            fixture.sink.release(&mut Vec::new()).await;
        }
        assert_eq!(fixture.run(3, 1, bytes).await, 0);
        let names_the_cluster = fixture.sink.connection().1.is_some_and(|why| why.reason.contains("cluster other"));
        assert_eq!(names_the_cluster, bootstrap.is_some());
        fixture.client.cluster().bootstrap = Some(CLUSTER);
        assert!(fixture.run(10, 1, bytes).await > 0);
        assert_eq!(fixture.sink.connection(), (true, None));
    }
}

#[tokio::test(start_paused = true)]
async fn new_records_are_flushed_unless_they_are_many_or_the_user_has_set_linger() {
    for (linger, records_per_step, flushes) in [(None, 1, 50), (None, 0, 0), (None, 100, 0), (Some("1"), 1, 0)] {
        let mut settings = without_switch();
        settings.kafka.properties.extend(linger.map(|millis| ("linger.ms".into(), Secret::new(millis))));
        let mut fixture = Fixture::with(settings);
        fixture.run(2, records_per_step, 10).await;
        fixture.client.cluster().flushes = 0;
        fixture.run(1, records_per_step, 10).await;
        assert_eq!(fixture.client.cluster().flushes, flushes, "{linger:?}, {records_per_step} records");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_producer_looks_for_new_leaders_and_gets_more_time_until_it_delivers() {
    let mut fixture = Fixture::with(without_switch());
    fixture.run(5, 4, 1).await;
    assert!(fixture.client.cluster().refreshed.is_empty());
    for (is_frozen, limit) in [(true, 60), (false, 15)] {
        fixture.client.cluster().is_frozen = is_frozen;
        fixture.run(14, 4, 1).await;
        let cluster = fixture.client.cluster();
        assert!(cluster.response_timeouts[&1] == limit && cluster.refreshed.contains(&1));
    }
    assert!(fixture.sink.take_rebuilds().is_empty());
}
