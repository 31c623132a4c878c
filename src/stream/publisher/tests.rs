//! The sink runs no iteration here, so it never learns its topics and holds every record, as it does after a refusal.

use super::*;
use crate::config::{OnPoison, Outbox, Settings};
use crate::features::republish::table_publisher::RowCounts;
use crate::kafka::mock_broker::MockBroker;
use crate::message::outbox::{PoisonError, PoisonReason};
use crate::message::router::TableReadingCommand;
use crate::parking::queues::{ParkedQueues, ParkingCause};
use crate::stream::ack::ROW_OVERHEAD;
use crate::stream::fate::fate_of_routed;
use crate::stream::publisher::parked_retries::StreamState;

type TestPublisher<'a> = Publisher<'a, &'a mut RowCounts>;

fn for_each_source(configure: fn(&mut Settings), test: fn(&mut TestPublisher<'_>)) {
    let broker = MockBroker::start().unwrap();
    let mut settings = Settings { read_back: false, ..Settings::default() };
    settings.kafka.brokers = Some(broker.brokers());
    configure(&mut settings);
    let outbox = Outbox::declared(&settings);
    for mode in [PublisherMode::CopiedSlot { epoch: 1 }, PublisherMode::Table(TableReadingCommand::Replay)] {
        let mut sink = KafkaSink::start(outbox.settings()).unwrap();
        let mut router = Router::new(&outbox).unwrap();
        let mut tally = RowCounts::default();
        let parking = ParkingBuffer::new(ParkedQueues::default());
        let mut publisher = Publisher::new(&outbox, &mut router, &mut sink, mode, &mut tally, parking, Lsn(1));
        publisher.window.tracker.begin(Lsn(9), SystemTime::now());
        test(&mut publisher);
    }
}

/// Publishes a row for each letter, which is its key. A capital letter is a poison row.
fn publish(publisher: &mut TestPublisher<'_>, keys: &str) {
    for (ordinal, letter) in (0..).zip(keys.chars()) {
        let key = letter.to_ascii_lowercase().to_string();
        let columns = [("message_id", "1"), ("aggregate_type", "order"), ("aggregate_id", &key), ("payload", "{}")];
        let json = serde_json::json!(columns.map(|(name, text)| (name, 25, text))).to_string();
        let (row, mapping) =
            crate::parking::queues::reroute::read(&json, publisher.outbox, publisher.router, |_| None).unwrap();
        let message = mapping.message(&row).unwrap();
        let position = StreamPosition { commit_lsn: Lsn(9), ordinal };
        let routed = match letter.is_lowercase() {
            true => Ok(publisher.router.route(&message, &row, position.token(1)).unwrap()),
            false => Err(PoisonRow::unroutable(&message, PoisonError::new(PoisonReason::BadHeaders, "bad"))),
        };
        assert!(publisher.can_send());
        let fate = fate_of_routed(routed, &mapping, position, publisher);
        publisher.accept(&row, position, fate, Instant::now());
    }
}

fn refuse_first(publisher: &mut TestPublisher<'_>) {
    let record = publisher.window.sink.held(Ticket(0)).unwrap().clone();
    publisher.on_refused(Ticket(0), "too_large", "too large", record);
}

/// Each message's ordinal, and whether it only waits.
fn parked(publisher: &mut TestPublisher<'_>) -> Vec<(u32, bool)> {
    let batch = publisher.next_parked_batch().unwrap_or_default();
    batch.iter().map(|message| (message.position.ordinal, message.state == ParkingCause::Waiting)).collect()
}

#[test]
fn a_key_is_parked_in_reading_order_even_if_a_later_row_fails_first() {
    for_each_source(
        |_| {},
        |publisher| {
            publish(publisher, "abaAa");
            assert_eq!(parked(publisher), [], "earlier records of the key are in flight");
            refuse_first(publisher);
            assert_eq!(parked(publisher), [(0, false), (2, true), (3, false), (4, true)]);
            assert_eq!((publisher.observer.set_aside, publisher.observer.waiting), (2, 2));
            assert_eq!(publisher.window.tracker.in_flight().0, 5);
            publisher.on_parked(Default::default(), Lsn(20));
            assert_eq!(publisher.window.tracker.in_flight().0, 1);
        },
    );
}

#[test]
fn without_space_for_a_whole_key_its_oldest_records_are_parked_and_the_publisher_stops() {
    for_each_source(
        |settings| settings.parked.max_rows = 2,
        |publisher| {
            publish(publisher, "aaa");
            refuse_first(publisher);
            assert_eq!(parked(publisher), [(0, false), (1, true)]);
            assert!(publisher.parking.full && publisher.stopped.is_some());
            // The slot's previous holder may still delete messages, which only a new count reveals.
            publisher.retry_parked(StreamState::NO_STREAM, Instant::now());
            assert!(matches!(publisher.poll_request(), Some(ParkingRequest::Count)));
        },
    );
}

#[test]
fn a_refused_dead_letter_stops_the_publisher() {
    for_each_source(
        |settings| settings.on_poison = OnPoison::DeadLetter,
        |publisher| {
            publish(publisher, "a");
            refuse_first(publisher);
            assert_eq!((publisher.observer.set_aside, &publisher.stopped), (1, &None));
            refuse_first(publisher);
            assert!(publisher.stopped.is_some());
        },
    );
}

#[test]
fn undelivered_rows_take_half_of_the_window_and_delivered_ones_the_rest() {
    for_each_source(
        |settings| settings.window.bytes = 1 << 20,
        |publisher| {
            let mut tickets = Vec::new();
            for expected in [512, 1023, 1024] {
                while publisher.can_send() {
                    tickets.push(publisher.window.tracker.row(0, 1024));
                }
                assert_eq!(tickets.len(), expected);
                tickets[1..].iter().for_each(|ticket| _ = publisher.window.tracker.delivered(*ticket));
            }
        },
    );
}

#[test]
fn a_copy_for_deferral_takes_up_space_in_the_window_until_its_row_is_settled() {
    for_each_source(
        |_| {},
        |publisher| {
            let sizes = |publisher: &TestPublisher<'_>| {
                (publisher.window.tracker.in_flight().1, publisher.window.tracker.window_bytes())
            };
            publish(publisher, "a");
            let (row_bytes, _) = sizes(publisher);
            assert!(row_bytes > ROW_OVERHEAD);
            publisher.window.on_stored(Ticket(0));

            publisher.mode = PublisherMode::Session { epoch: 1 };
            publish(publisher, "a");
            assert_eq!(sizes(publisher), (2 * row_bytes, 2 * row_bytes));
            publisher.window.on_stored(Ticket(1));
            assert_eq!(sizes(publisher), (0, 0));
            assert!(publisher.window.kept.sources.is_empty());
        },
    );
}
