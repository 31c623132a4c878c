//! The reader that reads back the ends of partitions, on a real broker. It finds exactly the records that are there,
//! and no state of the topic or the broker delays its answer indefinitely. These tests use the library directly,
//! because the binary would show only duplicates.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::walpost::config::{Secret, Settings};
use ::walpost::kafka::mailbox::{Mailbox, MailboxContents};
use ::walpost::kafka::reading::read_back::{
    IdentityHeaders, PartitionTailHashes, TailError, TailReader, TailRequest, TailResponse, TailTruncation,
};
use ::walpost::message::router::{self, PositionToken as StreamToken, Record};
use ::walpost::units::Lsn;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use kit::*;

/// Longer than the reader's own time limit.
const BOUND: Duration = seconds(12);

/// A blocking wrapper around walpost's `TailReader`. It requests the last records of a topic's partitions, as the relay
/// does after a crash, and waits for the response.
struct ReadBackClient {
    mailbox: Arc<Mailbox>,
    reader: TailReader,
}

impl ReadBackClient {
    fn new(config: &Settings) -> ReadBackClient {
        let mailbox = Arc::new(Mailbox::default());
        let reader = TailReader::start(config, Arc::default(), mailbox.clone()).expect("a reader");
        ReadBackClient { mailbox, reader }
    }

    fn plain(kafka: &Kafka) -> ReadBackClient {
        ReadBackClient::new(&config(kafka.bootstrap()))
    }

    #[track_caller]
    fn answer(&self, topic: &str, partitions: u32, confirmed: u64) -> TailResponse {
        self.reader.send(TailRequest {
            since_ms: None,
            topic: topic.into(),
            partitions: (0..partitions).collect(),
            confirmed: Lsn(confirmed),
            id: 1,
        });
        self.next()
    }

    #[track_caller]
    fn next(&self) -> TailResponse {
        let mut inbox = MailboxContents::default();
        wait_some(BOUND, "the reader's answer", || {
            self.mailbox.take(&mut inbox);
            inbox.tails.pop()
        })
    }

    #[track_caller]
    fn tails(&self, topic: &str, partitions: u32, confirmed: u64) -> Vec<PartitionTailHashes> {
        let tails = self.answer(topic, partitions, confirmed).tails.expect("tails");
        tails.into_iter().map(|(_, tail)| tail).collect()
    }

    #[track_caller]
    fn tail(&self, topic: &str, confirmed: u64) -> PartitionTailHashes {
        self.tails(topic, 1, confirmed).remove(0)
    }
}

fn config(brokers: String) -> Settings {
    let mut config = Settings::default();
    config.kafka.brokers = Some(brokers);
    config
}

fn id(lsn: u64) -> String {
    format!("message-{lsn}")
}

/// Returns the LSNs smaller than `below` for which the tail contains a record.
fn held(tail: &PartitionTailHashes, below: u64) -> Vec<u64> {
    tail.records().iter().map(|record| record.commit_lsn().0).filter(|lsn| *lsn < below).collect()
}

fn headers(lsn: u64) -> OwnedHeaders {
    let token = StreamToken { epoch: 1_750_000_000, commit_lsn: Lsn(lsn), ordinal: 0 }.to_string();
    let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(&id(lsn)) });
    let headers = headers.insert(Header { key: "eventType", value: Some("Happened") });
    headers.insert(Header { key: "token", value: Some(&token) })
}

/// A Kafka producer that fills test topics with records in walpost's format and with records of other applications.
struct RecordWriter {
    producer: BaseProducer,
    value: String,
}

impl RecordWriter {
    fn new(kafka: &Kafka) -> RecordWriter {
        let mut config = kafka.client_config();
        // These are the values that walpost uses.
        config.set("batch.size", "64000").set("linger.ms", "1");
        RecordWriter { producer: config.create().expect("a producer"), value: "x".repeat(200) }
    }

    fn send(&self, topic: &str, partition: i32, key: &str, headers: Option<OwnedHeaders>) {
        let mut record = BaseRecord::<str, str>::to(topic).partition(partition).key(key).payload(&self.value);
        record.headers = headers;
        self.producer.send(record).expect("room in the queue");
    }

    /// Produces one record in walpost's format for each commit LSN.
    fn own(&self, topic: &str, partition: i32, lsns: impl IntoIterator<Item = u64>) {
        lsns.into_iter().for_each(|lsn| self.send(topic, partition, "k", Some(headers(lsn))));
        self.flush();
    }

    fn foreign(&self, topic: &str, partition: i32, count: usize) {
        (0..count).for_each(|_| self.send(topic, partition, "k", None));
        self.flush();
    }

    fn flush(&self) {
        self.producer.flush(seconds(60)).expect("all records stored");
    }
}

#[test]
fn records_that_a_relay_wrote_are_found_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    let expected = workload.run();
    fixture.catch_up(seconds(60));
    let client = ReadBackClient::plain(kafka);
    let names = IdentityHeaders::of(&Settings::default().headers).expect("the token is on");
    let mut known = 0;
    for topic in workload.topics() {
        let partitions = kafka.partition_count(&topic) as u32;
        let mut tails = client.tails(&topic, partitions, 1);
        known += tails.iter().map(PartitionTailHashes::len).sum::<usize>();
        for record in kafka.read(&[&topic]) {
            let tail = &mut tails[record.partition as usize];
            let header = |(name, value): (String, Option<Vec<u8>>)| router::Header {
                name: name.into(),
                value: value.map(Into::into),
            };
            let record = Record {
                topic: topic.as_str().into(),
                key: record.key.map(Into::into),
                value: record.value.map(Into::into),
                headers: record.headers.into_iter().map(header).collect(),
                partition_hash: 0,
                timestamp: None,
            };
            let mut is_found = |record: &Record| tail.take(&names.identify_record(record).expect("a token"), None);
            assert!(!is_found(&Record { value: Some("another".into()), ..record.clone() }), "{record:?}");
            assert!(is_found(&record), "{record:?}");
        }
    }
    assert_eq!(known, expected.len());
}

#[test]
fn a_long_tail_is_found_among_foreign_records_slow() {
    let (kafka, topic) = (Kafka::shared(), format!("tails.long.{}", unique()));
    kafka.create_topic(&topic, 1, &[]);
    let writer = RecordWriter::new(kafka);
    writer.own(&topic, 0, 0..2_000);
    writer.foreign(&topic, 0, 3_000);
    // These records look like rows that were republished from the table.
    for lsn in 5_000..5_100 {
        let mark = Header { key: "origin", value: Some("recover") };
        writer.send(&topic, 0, "k", Some(headers(lsn).insert(mark)));
    }
    writer.own(&topic, 0, 2_000..4_000);
    let client = ReadBackClient::plain(kafka);
    let tail = client.tail(&topic, 1_000);
    assert_eq!(held(&tail, 6_000), Vec::from_iter(1_000..4_000));
    assert_eq!((tail.len(), tail.truncation()), (3_000, None));

    writer.foreign(&topic, 0, 100_000);
    let tail = client.tail(&topic, 1_000);
    assert_eq!(tail.truncation(), Some(TailTruncation::Records), "{} records known", tail.len());
    writer.own(&topic, 0, 4_000..4_003);
    assert_eq!(held(&client.tail(&topic, 4_001), 6_000), [4_001, 4_002]);
}

#[test]
fn a_truncated_or_compacted_partition_is_read_across_its_gaps_slow() {
    let cleaner = "log.cleaner.enable=true\nlog.cleaner.backoff.ms=100\nlog.cleaner.min.compaction.lag.ms=0";
    let kafka = Kafka::builder().property(cleaner).start();
    let (writer, client) = (RecordWriter::new(&kafka), ReadBackClient::plain(&kafka));
    kafka.create_topic("cut", 2, &[]);
    writer.own("cut", 0, 0..3_000);
    writer.own("cut", 1, 0..3_000);
    kafka.delete_records("cut", 0, 2_990);
    kafka.delete_records("cut", 1, 3_000);
    let tails = client.tails("cut", 2, 0);
    assert_eq!(held(&tails[0], 3_000), Vec::from_iter(2_990..3_000));
    assert_eq!(tails[1], PartitionTailHashes::default());

    let compacted =
        [("cleanup.policy", "compact"), ("segment.bytes", "1048576"), ("min.cleanable.dirty.ratio", "0.001")];
    kafka.create_topic("compacted", 1, &compacted);
    for lsn in 0..20_000 {
        writer.send("compacted", 0, &format!("key-{}", lsn % 10), Some(headers(lsn)));
    }
    writer.flush();
    let mut offsets = BTreeSet::new();
    wait_for(seconds(60), "compaction", || {
        let records = kafka.read(&["compacted"]);
        offsets = records.iter().map(|record| record.offset as u64).collect();
        offsets.len() < 10_000
    });
    let tail = client.tail("compacted", 100);
    // The log cleaner may have removed more records since the tail was read.
    let left = kafka.read(&["compacted"]).iter().map(|record| record.offset as u64).collect::<BTreeSet<_>>();
    let held = BTreeSet::from_iter(held(&tail, 20_000));
    let wanted = |offsets: &BTreeSet<u64>| offsets.iter().copied().filter(|lsn| *lsn >= 100).collect::<BTreeSet<_>>();
    assert!(held.is_superset(&wanted(&left)) && held.is_subset(&wanted(&offsets)), "{} of {}", held.len(), left.len());
    assert_eq!(tail.truncation(), None);
}

/// A transaction marker occupies an offset but is not a record, so a consumer never receives a record at the last
/// offset.
#[test]
fn transaction_markers_do_not_block_the_reader_slow() {
    let (kafka, topic) = (Kafka::shared(), format!("tails.transactions.{}", unique()));
    kafka.create_topic(&topic, 3, &[]);
    let writer = RecordWriter::new(kafka);
    let mut settings = kafka.client_config();
    let other = RecordWriter {
        producer: settings.set("transactional.id", &topic).create().expect("a producer"),
        value: "theirs".into(),
    };
    other.producer.init_transactions(seconds(30)).expect("transactions");
    let client = ReadBackClient::plain(kafka);
    writer.own(&topic, 0, 0..100);
    for ends_well in [true, false, false] {
        other.producer.begin_transaction().expect("a transaction");
        other.foreign(&topic, 0, 20);
        other.foreign(&topic, 1, 20);
        match ends_well {
            true => other.producer.commit_transaction(seconds(30)).expect("a commit"),
            false => other.producer.abort_transaction(seconds(30)).expect("an abort"),
        }
    }
    let ask = |wanted: Vec<u64>| {
        let tails = client.tails(&topic, 3, 40);
        // A reader that waited for the marker would run into its time limit.
        assert_eq!(tails[0].truncation(), None);
        assert_eq!(held(&tails[0], 200), wanted);
        assert_eq!([&tails[1], &tails[2]], [&PartitionTailHashes::default(), &PartitionTailHashes::default()]);
    };
    ask(Vec::from_iter(40..100));
    // Records that follow an open transaction are found too.
    other.producer.begin_transaction().expect("a transaction");
    other.foreign(&topic, 0, 20);
    writer.own(&topic, 0, 100..110);
    ask(Vec::from_iter(40..110));
}

#[test]
fn records_larger_than_a_fetch_are_read_slow() {
    let (kafka, topic) = (Kafka::shared(), format!("tails.large.{}", unique()));
    kafka.create_topic(&topic, 1, &[]);
    let writer = RecordWriter { value: "x".repeat(900_000), ..RecordWriter::new(kafka) };
    writer.own(&topic, 0, 0..50);
    let tail = ReadBackClient::plain(kafka).tail(&topic, 5);
    assert_eq!((held(&tail, 100), tail.truncation()), (Vec::from_iter(5..50), None));
}

#[test]
#[ignore = "slow: fills hundreds of partitions"]
fn hundreds_of_partitions_are_read_within_the_memory_bound() {
    if !alone() {
        return;
    }
    let kafka = Kafka::start_own();
    let writer = RecordWriter::new(&kafka);
    for partitions in [1u32, 100, 400] {
        let topic = format!("tails.{partitions}");
        kafka.create_topic(&topic, partitions as i32, &[]);
        // The broker is still creating partitions after it has announced their leaders.
        wait_for(seconds(60), "all partitions to be created", || {
            ReadBackClient::plain(&kafka).answer(&topic, partitions, 1).tails.is_ok()
        });
        let (client, grown) = (ReadBackClient::plain(&kafka), Cell::new(0));
        let ask = |what: &str, confirmed: u64| {
            let (tails, took, more) = measured(|| client.tails(&topic, partitions, confirmed));
            eprintln!("{partitions} partitions, {what}: {} ms, {more} KiB more at most", took.as_millis());
            grown.set(grown.get().max(more));
            tails
        };
        ask("empty, a new client", 1);
        let tails = ask("empty, the same client", 1);
        assert!(tails.iter().all(|tail| *tail == PartitionTailHashes::default()));
        for partition in 0..partitions as i32 {
            writer.own(&topic, partition, 0..1_000);
        }
        let tails = ask("10 of 1000 records", 990);
        assert!(tails.iter().all(|tail| (tail.len(), tail.truncation()) == (10, None)));
        let tails = ask("100 of 1000 records", 900);
        assert!(tails.iter().all(|tail| (tail.len(), tail.truncation()) == (100, None)));
        // This request exceeds the total read limit. Some tails are complete, and the others report that they are
        // truncated.
        let tails = ask("1000 of 1000 records", 0);
        let whole = |tail: &&PartitionTailHashes| (tail.len(), tail.truncation()) == (1_000, None);
        assert!(tails.iter().all(|tail| whole(&tail) || tail.truncation().is_some()));
        assert!(grown.get() < 24 << 10, "{} KiB", grown.get());
    }
}

/// Returns whether this process runs only the current test, so that no other test's memory is measured. Otherwise, it
/// reruns the test in a separate process, and fails if the test fails there.
#[track_caller]
fn alone() -> bool {
    const ALONE: &str = "WALPOST_TEST_ALONE";
    if [ALONE, "NEXTEST"].iter().any(|name| std::env::var_os(name).is_some()) {
        return true;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("a thread named after the test");
    let program = std::env::current_exe().expect("the path of this program");
    let run = Command::new(program).args(["--exact", test, "--nocapture"]).env(ALONE, "1").output().expect("a run");
    let output = String::from_utf8_lossy(&run.stdout) + String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success() && output.contains("1 passed"), "{output}");
    false
}

/// Returns the result of `work`, its duration, and the peak growth of the process in KiB.
fn measured<T>(work: impl FnOnce() -> T) -> (T, Duration, i64) {
    let memory = |field: &str| -> i64 {
        let status = fs::read_to_string("/proc/self/status").expect("the process's status");
        let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a field");
        line.trim().trim_end_matches(" kB").parse().expect("a number")
    };
    // This resets the peak resident set size.
    fs::write("/proc/self/clear_refs", "5").expect("the process's own memory");
    let before = memory("VmRSS:");
    let begun = Instant::now();
    let result = work();
    (result, begun.elapsed(), memory("VmHWM:") - before)
}

#[test]
fn reading_needs_the_read_acl_and_no_consumer_group_slow() {
    let (kafka, authority) = (Kafka::shared_with_scram(), CertificateAuthority::shared());
    let user = kafka.add_user();
    let names = ["orders", "empty", "hidden"].map(|name| format!("{name}-{}", unique()));
    let [orders, empty, hidden] = &names;
    for topic in &names {
        kafka.create_topic(topic, 2, &[]);
    }
    RecordWriter::new(kafka).own(orders, 0, 0..10);
    let mut config = config(kafka.secure_bootstrap());
    for (name, value) in [
        ("security.protocol", "SASL_SSL"),
        ("sasl.mechanism", "SCRAM-SHA-256"),
        ("sasl.username", user.as_str()),
        ("sasl.password", SCRAM_PASSWORD),
        ("ssl.ca.location", authority.path.to_str().expect("a plain path")),
    ] {
        config.kafka.properties.insert(name.into(), Secret::new(value));
    }
    kafka.grant(&user, "Write", orders);
    kafka.grant(&user, "Write", empty);
    let client = ReadBackClient::new(&config);
    let refused = |topic: &str| {
        let begun = IdleOnlyStopwatch::start();
        let error = client.answer(topic, 2, 1).tails.expect_err("no tails");
        assert!(matches!(&error, TailError::NotAllowed { topic: named, .. } if **named == *topic), "{error:?}");
        assert!(error.to_string().contains("READ") && matches!(error, TailError::NotAllowed { .. }), "{error}");
        assert!(begun.elapsed() < seconds(5), "{:?}", begun.elapsed());
    };
    refused(orders);
    refused(hidden);
    assert_eq!(client.tails(empty, 2, 1), [PartitionTailHashes::default(), PartitionTailHashes::default()]);
    refused(orders);
    kafka.grant(&user, "Read", orders);
    assert_eq!(held(&client.tails(orders, 2, 5)[0], 10), Vec::from_iter(5..10));
}

#[test]
fn a_frozen_broker_blocks_the_reader_for_a_bounded_time_slow() {
    let kafka = Kafka::turn_on_one_broker();
    kafka.create_topic("orders", 1, &[]);
    RecordWriter::new(&kafka).own("orders", 0, 0..50_000);
    let client = ReadBackClient::plain(&kafka);
    assert_eq!(client.tail("orders", 49_990).len(), 10);
    kafka.pause();
    // The first round uses a client that was already connected, and the second uses a client that never connected.
    for _ in 0..2 {
        let error = client.answer("orders", 1, 0).tails.expect_err("nobody answers");
        assert!(matches!(&error, TailError::NoAnswer { .. }), "{error:?}");
    }
    kafka.resume();
    wait_for(seconds(60), "the broker to answer", || {
        let answer = client.answer("orders", 1, 49_990);
        answer.tails.is_ok_and(|tails| tails[0].1.len() == 10)
    });
    // The freeze may happen before, during or after a response.
    for moment in [30, 80, 150] {
        client.reader.send(TailRequest {
            since_ms: None,
            topic: "orders".into(),
            partitions: vec![0],
            confirmed: Lsn(0),
            id: 2,
        });
        pace(Instant::now() + Duration::from_millis(moment));
        kafka.pause();
        let tails = client.next().tails.map(|tails| (tails[0].1.len(), tails[0].1.truncation()));
        eprintln!("frozen after {moment} ms: {tails:?}");
        kafka.resume();
        wait_for(seconds(60), "the broker to answer", || {
            client.answer("orders", 1, 0).tails.is_ok_and(|tails| tails[0].1.len() == 50_000)
        });
    }
}
