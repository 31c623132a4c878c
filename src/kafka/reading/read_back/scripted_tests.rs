//! Tests the read-back against librdkafka's mock cluster: ordinary cases, the limits, and faults that are hard to cause
//! on a real broker. The end-to-end tests check the guarantees on a real one.

use std::ffi::CString;
use std::thread;

use rdkafka::bindings::{self as native, rd_kafka_resp_err_t as Error, rd_kafka_vtype_t as Part};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::types::RDKafkaApiKey::{FindCoordinator, ListOffsets};

use super::*;
use crate::config::{Secret, kafka};
use crate::kafka::context::LastErrorContext;
use crate::kafka::mailbox::MailboxContents;
use crate::kafka::mock_broker::MockBroker;
use crate::message::router::PositionToken;

const WITHIN: Duration = Duration::from_secs(20);

/// A mock broker with a producer that fills its topics.
struct ReadBackFixture {
    broker: MockBroker,
    settings: Settings,
    producer: BaseProducer,
    mailbox: Arc<Mailbox>,
}

impl ReadBackFixture {
    fn new() -> ReadBackFixture {
        let broker = MockBroker::start().expect("a mock cluster");
        let mut settings = Settings::default();
        settings.kafka.brokers = Some(broker.brokers());
        let mut client = ClientConfig::new();
        let producer = client.set("bootstrap.servers", broker.brokers()).create().expect("a producer");
        ReadBackFixture { broker, settings, producer, mailbox: Arc::default() }
    }

    /// Appends `count` records whose commit LSNs count up from `from`. Without `from`, they look like another
    /// producer's records.
    fn append(&self, topic: &str, partition: i32, from: Option<u64>, count: u64, value: &str) {
        for number in 0..count {
            let lsn = from.map(|from| from + number);
            let headers = lsn.map(|lsn| {
                let token = PositionToken { epoch: 1, commit_lsn: Lsn(lsn), ordinal: 0 }.to_string();
                let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(&id(lsn)) });
                headers.insert(Header { key: "token", value: Some(&token) })
            });
            let mut record = BaseRecord::<str, str>::to(topic).partition(partition).key("k").payload(value);
            record.headers = headers;
            self.producer.send(record).expect("room in the queue");
        }
        self.producer.flush(WITHIN).expect("all records stored");
    }

    fn reader(&self, limits: Option<TailLimits>) -> TailReader {
        let mailbox = self.mailbox.clone();
        match limits {
            None => TailReader::start(&self.settings, Arc::default(), mailbox),
            Some(limits) => TailReader::start_with(&self.settings, Arc::default(), mailbox, limits),
        }
        .expect("a reader")
    }

    fn tails(
        &self,
        reader: &TailReader,
        topic: &str,
        partitions: &[u32],
        confirmed: u64,
    ) -> Vec<(u32, PartitionTailHashes)> {
        reader.send(TailRequest {
            since_ms: None,
            topic: topic.into(),
            partitions: partitions.to_vec(),
            confirmed: Lsn(confirmed),
            id: 1,
        });
        answer(&self.mailbox).tails.expect("tails")
    }
}

fn id(lsn: u64) -> String {
    format!("message-{lsn}")
}

/// Returns the LSNs below `below` whose records the tail contains.
fn held(tail: &PartitionTailHashes, below: u64) -> Vec<u64> {
    tail.records().iter().map(|record| record.commit_lsn().0).filter(|lsn| *lsn < below).collect()
}

const LIMITS: TailLimits = TailLimits { records: 100_000, bytes: 1 << 30, within: Duration::from_secs(10) };

/// Waits for one answer.
pub(crate) fn answer(mailbox: &Mailbox) -> TailResponse {
    answers(mailbox, 1).pop().expect("one")
}

fn answers(mailbox: &Mailbox, count: usize) -> Vec<TailResponse> {
    let mut inbox = MailboxContents::default();
    let mut answers = Vec::new();
    let until = Instant::now() + WITHIN;
    while answers.len() < count {
        assert!(Instant::now() < until, "{} of {count} answers within {WITHIN:?}", answers.len());
        mailbox.take(&mut inbox);
        answers.append(&mut inbox.tails);
        thread::sleep(Duration::from_millis(2)); // between two looks
    }
    answers
}

#[test]
fn only_own_records_from_the_confirmed_lsn_onward_are_found() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 1_000, "x");
    fixture.append("orders", 0, None, 300, "x");
    fixture.append("orders", 0, Some(1_000), 5, "x");
    fixture.append("orders", 2, Some(0), 3, "x");
    let reader = fixture.reader(None);
    let tails = fixture.tails(&reader, "orders", &[2, 0, 1, 99], 400);
    assert_eq!(Vec::from_iter(tails.iter().map(|(partition, _)| *partition)), [2, 0, 1, 99]);
    assert_eq!(held(&tails[1].1, 2_000), Vec::from_iter(400..1_005));
    assert!([0, 2, 3].iter().all(|index| tails[*index].1 == PartitionTailHashes::default()), "{tails:?}");
    // The client is used again.
    let tails = fixture.tails(&reader, "orders", &[2], 1);
    assert_eq!(held(&tails[0].1, 10), [1, 2]);
}

#[test]
fn a_missing_topic_is_answered_immediately_and_not_created() {
    let fixture = ReadBackFixture::new();
    // With this limit, an answer that waited for it would not come during the test.
    let reader = fixture.reader(Some(TailLimits { within: Duration::from_secs(3600), ..LIMITS }));
    assert_eq!(
        fixture.tails(&reader, "nowhere", &[0, 1], 1),
        [(0, PartitionTailHashes::default()), (1, PartitionTailHashes::default())]
    );
    assert_eq!(fixture.tails(&reader, "nowhere", &[], 1), []);
}

#[test]
fn a_response_carries_the_id_of_its_request() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 3, "x");
    let reader = fixture.reader(None);
    for asked in [5, 9] {
        reader.send(TailRequest {
            since_ms: None,
            topic: "orders".into(),
            partitions: vec![0],
            confirmed: Lsn(0),
            id: asked,
        });
        assert_eq!(answer(&fixture.mailbox).id, asked);
    }
}

#[test]
fn each_request_of_a_batch_is_read_back_to_its_own_position() {
    let fixture = ReadBackFixture::new();
    let bounds = [("orders", 90), ("invoices", 10), ("returns", 50)];
    let (sender, receiver) = std::sync::mpsc::channel();
    let reader = TailReader::spawn("test", move |requests| sender.send(requests).expect("the test")).expect("a thread");
    for (topic, id) in bounds {
        fixture.append(topic, 0, Some(0), 100, "x");
        reader.send(TailRequest { since_ms: None, topic: topic.into(), partitions: vec![0], confirmed: Lsn(id), id });
    }
    let mut requests = receiver.recv().expect("the receiver");
    let batch = requests.next_batch(Duration::ZERO, fits_batch).expect("a batch");
    assert_eq!(batch.len(), bounds.len());

    let consumer: Consumer =
        properties::tail(&fixture.settings).create_with_context(LastErrorContext::default()).expect("a client");
    let names = IdentityHeaders::of(&fixture.settings.headers).expect("the token is on");
    let results = scan::read_tails(&consumer, &batch, &names, LIMITS, &|| false);
    let found = results.into_iter().map(|tails| held(&tails.expect("a result").expect("tails")[0].1, 100));
    assert_eq!(Vec::from_iter(found), bounds.map(|(_, from)| Vec::from_iter(from..100)));
}

/// Reads the topics together, and returns for each partition the LSNs below 10,000 that were found.
fn together(fixture: &ReadBackFixture, requests: &[(&str, &[u32])], limits: TailLimits) -> Vec<Option<Vec<Vec<u64>>>> {
    let consumer: Consumer =
        properties::tail(&fixture.settings).create_with_context(LastErrorContext::default()).expect("a client");
    let names = IdentityHeaders::of(&fixture.settings.headers).expect("the token is on");
    let request = |(topic, partitions): &(&str, &[u32])| TailRequest {
        since_ms: None,
        topic: (*topic).into(),
        partitions: partitions.to_vec(),
        confirmed: Lsn(0),
        id: 1,
    };
    let requests: Vec<TailRequest> = requests.iter().map(request).collect();
    let lsns = |tails: TailResult| tails.expect("tails").iter().map(|(_, tail)| held(tail, 10_000)).collect();
    scan::read_tails(&consumer, &requests, &names, limits, &|| false).into_iter().map(|tails| tails.map(lsns)).collect()
}

#[test]
fn topics_that_are_read_together_have_separate_results() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 5, "x");
    fixture.append("orders", 1, Some(5_000), 2_000, "x");
    fixture.append("invoices", 0, Some(100), 700, "x");
    fixture.append("invoices", 1, None, 50, "x");
    fixture.append("returns", 3, Some(9_000), 1, "x");
    let requests: [(&str, &[u32]); 4] =
        [("orders", &[0, 1]), ("nowhere", &[0]), ("invoices", &[1, 0, 99]), ("returns", &[0, 3])];
    let tails = together(&fixture, &requests, LIMITS);
    assert_eq!(tails[0], Some(vec![Vec::from_iter(0..5), Vec::from_iter(5_000..7_000)]));
    assert_eq!(tails[1], None, "one that is not among all topics is asked for alone: it may be forbidden");
    assert_eq!(tails[2], Some(vec![vec![], Vec::from_iter(100..800), vec![]]));
    assert_eq!(tails[3], Some(vec![vec![], vec![9_000]]));
}

#[test]
fn a_tail_truncated_by_a_shared_limit_is_reread_separately() {
    let fixture = ReadBackFixture::new();
    let topics = ["a", "b", "c", "d"];
    for topic in topics {
        fixture.append(topic, 0, Some(0), 300, &"x".repeat(1_000));
    }
    let limits = TailLimits { bytes: 700_000, ..LIMITS };
    let requests = topics.map(|topic| (topic, &[0][..]));
    assert!(together(&fixture, &requests, limits).contains(&None), "the limit is wide enough for all");
    let reader = fixture.reader(Some(limits));
    for topic in topics {
        reader.send(TailRequest { since_ms: None, topic: topic.into(), partitions: vec![0], confirmed: Lsn(0), id: 1 });
    }
    for answer in answers(&fixture.mailbox, topics.len()) {
        let tails = answer.tails.expect("tails");
        assert_eq!((tails[0].1.len(), tails[0].1.truncation()), (300, None), "{}", answer.topic);
    }
}

#[test]
fn each_limit_ends_the_scan_and_is_reported() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 2_000, &"x".repeat(1_000));
    let cut = |limits| {
        let reader = fixture.reader(Some(limits));
        let tails = fixture.tails(&reader, "orders", &[0], 0);
        (tails[0].1.len(), tails[0].1.truncation())
    };
    assert_eq!(cut(LIMITS), (2_000, None));
    assert_eq!(cut(TailLimits { records: 150, ..LIMITS }), (150, Some(TailTruncation::Records)));
    let (len, why) = cut(TailLimits { bytes: 500_000, ..LIMITS });
    assert!((100..500).contains(&len) && why == Some(TailTruncation::Bytes), "{len} {why:?}");
}

#[test]
fn a_request_without_a_broker_ends_with_the_reason() {
    let mut fixture = ReadBackFixture::new();
    let down = MockBroker::unreachable();
    fixture.settings.kafka.brokers = Some(down.brokers());
    let reader = fixture.reader(Some(TailLimits { within: Duration::from_secs(1), ..LIMITS }));
    reader.send(TailRequest { since_ms: None, topic: "orders".into(), partitions: vec![0], confirmed: Lsn(1), id: 1 });
    let error = answer(&fixture.mailbox).tails.expect_err("no tails");
    assert!(error.to_string().contains(&down.brokers()), "{error}");
}

#[test]
fn no_consumer_group_acl_is_needed() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 100, "x");
    fixture.broker.refuse(FindCoordinator, &[Error::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED; 20]);
    let reader = fixture.reader(None);
    assert_eq!(fixture.tails(&reader, "orders", &[0], 50)[0].1.len(), 50);
}

#[test]
fn a_header_name_that_is_not_utf8_is_ignored() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 1, "x");
    append_with_broken_header(&fixture.producer, "orders");
    fixture.append("orders", 0, Some(1), 1, "x");
    let reader = fixture.reader(None);
    assert_eq!(held(&fixture.tails(&reader, "orders", &[0], 0)[0].1, 10), [0, 1]);
}

/// The crate takes only text as a header's name.
fn append_with_broken_header(producer: &BaseProducer, topic: &str) {
    let topic = CString::new(topic).expect("a name");
    let name = [0xff_u8, 0xfe];
    let value = b"v";
    // SAFETY: every field of `vus` that `vtype` names is set, and what it points to outlives the call, which copies it.
    unsafe {
        let headers = native::rd_kafka_headers_new(1);
        native::rd_kafka_header_add(headers, name.as_ptr().cast(), 2, value.as_ptr().cast(), 1);
        let mut parts: [native::rd_kafka_vu_t; 3] = std::mem::zeroed();
        parts[0].vtype = Part::RD_KAFKA_VTYPE_TOPIC;
        parts[0].u.cstr = topic.as_ptr();
        parts[1].vtype = Part::RD_KAFKA_VTYPE_PARTITION;
        parts[1].u.i32_ = 0;
        parts[2].vtype = Part::RD_KAFKA_VTYPE_HEADERS;
        parts[2].u.headers = headers;
        let error = native::rd_kafka_produceva(producer.client().native_ptr(), parts.as_ptr(), parts.len());
        assert!(error.is_null(), "the record was refused");
    }
    producer.flush(WITHIN).expect("the record stored");
}

/// The user's producer settings also apply to this client if possible, and never prevent it from starting.
#[test]
fn producer_properties_do_not_prevent_the_reader_from_starting() {
    let mut fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 3, "x");
    let defaults = ClientConfig::new().create_native_config().expect("defaults");
    for name in kafka::passed_on() {
        let value = defaults.get(name).unwrap_or_default();
        let here = ClientConfig::new().set(name, &value).create_native_config().is_ok();
        let passed_on = kafka::canonical(name) == Some(name) && kafka::refusal(name, &value).is_none();
        if here && passed_on && !value.is_empty() {
            fixture.settings.kafka.properties.insert(name.to_owned(), Secret::new(value));
        }
    }
    assert!(fixture.settings.kafka.properties.len() > 50, "{}", fixture.settings.kafka.properties.len());
    for (name, value) in [
        ("message.max.bytes", "100000000"),
        ("receive.message.max.bytes", "2000"),
        ("max.in.flight.requests.per.connection", "1"),
        ("enable.idempotence", "true"),
        ("enable.gapless.guarantee", "true"),
        ("acks", "all"),
        ("linger.ms", "5"),
        ("client.rack", "here"),
        ("socket.timeout.ms", "1000"),
        ("statistics.interval.ms", "50"),
    ] {
        fixture.settings.kafka.properties.insert(name.to_owned(), Secret::new(value));
    }
    let reader = fixture.reader(None);
    assert_eq!(fixture.tails(&reader, "orders", &[0], 0)[0].1.len(), 3);
}

#[test]
fn the_thread_ends_with_its_handle() {
    let fixture = ReadBackFixture::new();
    fixture.append("orders", 0, Some(0), 3, "x");
    for ask in [false, true] {
        let reader = fixture.reader(None);
        if ask {
            fixture.tails(&reader, "orders", &[0], 0);
        }
        drop(reader);
        let until = Instant::now() + WITHIN;
        // The thread has the other one.
        while Arc::strong_count(&fixture.mailbox) > 1 {
            assert!(Instant::now() < until, "the thread is still there");
            thread::sleep(Duration::from_millis(2)); // between two looks
        }
    }
}

#[test]
fn a_search_waits_for_a_leader_that_is_not_ready() {
    let fixture = ReadBackFixture::new();
    fixture.append("t", 0, None, 3, "v");
    let consumer = crate::kafka::reading::scanner::open(&fixture.settings, |_| {}).expect("a consumer");
    fixture.broker.refuse(ListOffsets, &[Error::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION; 5]);
    let until = std::time::Instant::now() + WITHIN;
    let ends = offsets::fetch_when_ready(&consumer, &[("t", 0)], rdkafka::Offset::End, until);
    assert_eq!(ends[&("t", 0)], Ok(3));
}
