//! Tests the sink against librdkafka's mock cluster, which can be told to reject a request. Like a real broker, it
//! accepts any first sequence number from a producer that it does not know. A real broker shows these faults only for a
//! few milliseconds. The end-to-end tests check the guarantees on a real one.

use std::collections::BTreeSet;
use std::time::Duration;

use rdkafka::bindings::rd_kafka_resp_err_t as Refused;
use rdkafka::types::RDKafkaApiKey::Produce;
use tokio::time::timeout;

use super::*;
use crate::config::Secret;
use crate::kafka::mock_broker::MockBroker;
use crate::kafka::reading::consumer::TopicReader;

const TOPIC: &str = "orders";
const WITHIN: Duration = Duration::from_secs(20);

/// A sink that is connected to a mock broker.
struct SinkFixture {
    broker: MockBroker,
    sink: KafkaSink,
    next: usize,
}

impl SinkFixture {
    /// Sends each record in a request of its own, with up to five requests in flight.
    fn new() -> SinkFixture {
        SinkFixture::with("1", "0")
    }

    fn with(batch_size: &str, linger_ms: &str) -> SinkFixture {
        let broker = MockBroker::start().expect("a mock cluster");
        let mut settings = Settings::default();
        settings.kafka.brokers = Some(broker.brokers());
        settings.kafka.properties.insert("batch.size".into(), Secret::new(batch_size));
        settings.kafka.properties.insert("linger.ms".into(), Secret::new(linger_ms));
        let sink = KafkaSink::start(Arc::new(settings)).expect("a sink");
        SinkFixture { broker, sink, next: 0 }
    }

    /// Sends records of one key and waits until all are reported to be delivered.
    async fn deliver(&mut self, count: usize) {
        let until = self.next + count;
        let mut left = count;
        let mut deliveries = Vec::new();
        let all = async {
            while left > 0 {
                let _ = timeout(Duration::from_millis(5), self.sink.woken()).await;
                self.sink.run_iteration(Instant::now(), &mut deliveries);
                for delivery in deliveries.drain(..) {
                    assert!(matches!(delivery, Delivery::Delivered { .. }), "{delivery:?}");
                    left -= 1;
                }
                while self.next < until {
                    if self.sink.send(Ticket(self.next), record(self.next), None, Instant::now()).is_err() {
                        break;
                    }
                    self.next += 1;
                }
            }
        };
        timeout(WITHIN, all).await.expect("all records to be delivered");
    }

    /// Waits until the broker has each number below `distinct`, and returns its values in order.
    async fn stored(&self, distinct: usize) -> Vec<usize> {
        let mut reader = TopicReader::start(&self.broker.brokers(), &[TOPIC]).expect("a reader");
        let mut stored = Vec::new();
        let whole = |stored: &[usize]| (0..distinct).all(|number| stored.contains(&number));
        let all = async {
            while !whole(&stored) {
                let value = reader.next().await.expect("a record").value.expect("a value");
                stored.push(String::from_utf8(value).expect("text").parse().expect("a number"));
            }
        };
        let outcome = timeout(WITHIN, all).await;
        assert!(outcome.is_ok(), "reported as delivered, and not stored: the broker holds only {stored:?}");
        stored
    }
}

fn record(number: usize) -> Record {
    Record {
        topic: TOPIC.into(),
        key: Some("key".into()),
        value: Some(number.to_string().into()),
        headers: Vec::new(),
        partition_hash: 2,
        timestamp: None,
    }
}

#[tokio::test]
async fn no_row_is_lost_or_passed_where_a_new_partition_refuses_its_first_batch() {
    let mut fixture = SinkFixture::new();
    fixture.broker.refuse(Produce, &[Refused::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION]);
    fixture.deliver(20).await;
    assert_eq!(fixture.stored(20).await, Vec::from_iter(0..20));
    assert_eq!(fixture.sink.take_rebuilds(), [""; 0], "librdkafka's own retry is enough");
}

/// With this error, librdkafka reports success although the broker has stored nothing.
const NOT_STORED: Refused = Refused::RD_KAFKA_RESP_ERR_DUPLICATE_SEQUENCE_NUMBER;

#[tokio::test]
async fn no_row_is_lost_that_is_acknowledged_without_an_offset() {
    let mut fixture = SinkFixture::new();
    fixture.deliver(5).await;
    fixture.broker.refuse(Produce, &[NOT_STORED]);
    fixture.deliver(1).await;
    assert_eq!(fixture.stored(6).await, Vec::from_iter(0..6));
}

/// librdkafka counts up from the missing offset, so all but the first record of such a batch seem to have one.
#[tokio::test]
async fn no_row_is_lost_in_a_batch_that_is_acknowledged_without_an_offset() {
    let mut fixture = SinkFixture::with("100000", "50");
    fixture.deliver(5).await;
    fixture.broker.refuse(Produce, &[NOT_STORED]);
    fixture.deliver(20).await;
    assert_eq!(fixture.stored(25).await, Vec::from_iter(0..25));
}

#[tokio::test]
async fn a_row_that_later_ones_of_its_partition_have_passed_is_never_fed_behind_them() {
    let mut fixture = SinkFixture::new();
    fixture.deliver(5).await;
    let mut refused = 0;
    let mut deliveries = Vec::new();
    let mut left = 0;
    let fault = async {
        while fixture.sink.fault().is_none() {
            // On a busy machine, the rejection may arrive before the next record is sent. The attempt is then repeated.
            if left == 0 {
                (refused, left) = (fixture.next, 20);
                fixture.broker.refuse(Produce, &[NOT_STORED]);
            }
            while fixture.next < refused + 20
                && fixture.sink.send(Ticket(fixture.next), record(fixture.next), None, Instant::now()).is_ok()
            {
                fixture.next += 1;
            }
            let _ = timeout(Duration::from_millis(5), fixture.sink.woken()).await;
            let before = deliveries.len();
            fixture.sink.run_iteration(Instant::now(), &mut deliveries);
            left -= deliveries.len() - before;
        }
    };
    timeout(WITHIN, fault).await.expect("a fault, by which the session starts over");
    let delivered = |delivery: &Delivery| matches!(delivery, Delivery::Delivered { ticket, .. } if ticket.0 == refused);
    assert!(!deliveries.iter().any(delivered), "it counts as delivered");
    assert!(!fixture.stored(refused).await.contains(&refused));
}

#[tokio::test]
async fn a_partition_is_reopened_by_each_producer() {
    let mut fixture = SinkFixture::new();
    fixture.deliver(5).await;
    fixture.sink.release(&mut Vec::new()).await;
    fixture.broker.refuse(Produce, &[Refused::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION]);
    fixture.deliver(20).await;
    assert_eq!(fixture.stored(25).await, Vec::from_iter(0..25));
}

/// After each of these errors, the producer is unusable or its next records would be rejected, too.
#[tokio::test]
async fn a_producer_that_is_fenced_or_out_of_sequence_is_replaced_and_nothing_is_lost_or_swapped() {
    let goes_on = async |error: Refused| {
        let mut fixture = SinkFixture::new();
        fixture.deliver(5).await;
        // The mock cluster does not reject the later requests by itself, so each of the five gets the error.
        fixture.broker.refuse(Produce, &[error; 5]);
        fixture.deliver(20).await;
        let mut stored = fixture.stored(25).await;
        let mut seen = BTreeSet::new();
        stored.retain(|number| seen.insert(*number));
        assert_eq!(stored, Vec::from_iter(0..25), "{error:?}: first arrivals, in their order");
        let rebuilds = fixture.sink.take_rebuilds();
        assert!(!rebuilds.is_empty(), "{error:?}: the producer is still the old one");
    };
    let errors = [
        Refused::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER,
        Refused::RD_KAFKA_RESP_ERR_INVALID_PRODUCER_EPOCH,
        Refused::RD_KAFKA_RESP_ERR_PRODUCER_FENCED,
        Refused::RD_KAFKA_RESP_ERR_INVALID_PRODUCER_ID_MAPPING,
        // These errors are temporary, but librdkafka returns the records anyway.
        Refused::RD_KAFKA_RESP_ERR_THROTTLING_QUOTA_EXCEEDED,
        Refused::RD_KAFKA_RESP_ERR_FENCED_LEADER_EPOCH,
        Refused::RD_KAFKA_RESP_ERR_NETWORK_EXCEPTION,
        Refused::RD_KAFKA_RESP_ERR_UNKNOWN,
    ];
    futures_util::future::join_all(errors.map(goes_on)).await;
}
