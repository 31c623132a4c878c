//! While Kafka is unavailable, the relay keeps its Postgres session, is not ready and says why. Afterwards everything
//! arrives without an operator's help.

use std::time::Duration;

use kit::*;

#[test]
fn an_outage_under_load_keeps_the_postgres_session_and_loses_nothing() {
    outage_under_load(3 * SENDER_TIMEOUT);
}

#[test]
#[ignore = "slow: the outage lasts longer than the default timeouts of librdkafka"]
fn an_outage_of_two_minutes_keeps_the_postgres_session_and_loses_nothing() {
    outage_under_load(seconds(120));
}

const SENDER_TIMEOUT: Duration = seconds(4);
const WINDOW: u64 = 2_000;

/// Kafka stays down until the relay has kept its session for `duration` with more rows waiting than it may read.
fn outage_under_load(duration: Duration) {
    let mut kafka = Kafka::start_own();
    let postgres = Postgres::builder(MAJOR).conf(&format!("wal_sender_timeout = {SENDER_TIMEOUT:?}")).start();
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    // The outage outlasts the client's timeouts, too.
    let timeout = duration.as_millis() / 2;
    let run = fixture.walpost(&format!("run -X socket.timeout.ms={timeout} -X request.timeout.ms={}", timeout / 2));
    let relay = run.env("WALPOST_WINDOW_MESSAGES", WINDOW.to_string()).spawn();
    relay.wait_published(1_000, seconds(40));
    relay.wait_streaming();
    let walsender = postgres.walsender(&fixture.name);
    assert!(walsender.is_some());

    kafka.stop();
    wait_count(seconds(30), "committed rows", relay.published() + 2 * WINDOW, || load.committed());
    postgres.wait_feedback(&fixture.name, duration);
    // The relay can be stalled before its client has reported the lost connection.
    let status = relay.wait_status(seconds(20), "a stall without a connection to Kafka", |status| {
        (status["state"] == "stalled" && status["kafka"]["connected"] == false).then(|| status.clone())
    });
    let (ready, why) = relay.readyz();
    assert!(!ready && why.contains("Kafka"), "the probe does not say why: {why}");
    assert_eq!(status["postgres"]["connected"], true, "{status}");
    assert!(status["slot"]["retained_wal_bytes"].as_u64().is_some_and(|bytes| bytes > 0), "{status}");
    assert!(status["in_flight"]["messages"].as_u64().is_some_and(|rows| (1..=WINDOW).contains(&rows)), "{status}");

    kafka.start();
    relay.wait_published(relay.published() + WINDOW, seconds(60));
    relay.wait_streaming();
    assert!(relay.readyz().0);
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    relay.stop();
    kafka.verify(&workload, &expected).assert_at_least_once();
}

#[test]
fn a_deleted_and_recreated_topic_receives_later_rows_slow() {
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(200);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 4, &[]);
    }
    workload.run();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(200, seconds(40));
    let walsender = postgres.walsender(&fixture.name);
    for topic in workload.topics() {
        kafka.delete_topic(&topic);
    }
    let expected = workload.run();
    wait_for(seconds(90), "a relay that says that its topic is missing", || {
        let (ready, why) = relay.readyz();
        // The relay names the topic of whichever row it read first.
        !ready && workload.aggregate_types().iter().any(|topic| why.contains(topic))
    });
    for topic in workload.topics() {
        kafka.create_topic(&topic, 4, &[]);
    }
    relay.wait_published(400, seconds(90));
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    relay.wait_log("has lost records", seconds(10));
    let log = relay.log();
    let replay =
        log.split('`').find_map(|part| part.strip_prefix("walpost ").filter(|it| it.starts_with("replay --since ")));
    wait_for(seconds(10), "the lost records to be counted", || {
        relay.metric("walpost_kafka_records_lost_total", "") == Some(200.0)
    });
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();

    let output = fixture.walpost(replay.expect("a remedy")).typing("yes\n", seconds(60));
    let topics = workload.topics();
    let records = kafka.read(&Vec::from_iter(topics.iter().map(String::as_str)));
    let ids: std::collections::BTreeSet<_> = records.iter().map(|record| record.header("id")).collect();
    assert_eq!((output.code, ids.len()), (0, 400), "{output:?}");
}

/// `on_route_error = "stop"` applies to topics that accept no records. It does not apply to unavailable brokers, even
/// if a row for a new topic commits during the outage.
#[test]
fn an_outage_does_not_trigger_on_route_error_slow() {
    let mut kafka = Kafka::start_own();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_ON_ROUTE_ERROR", "stop").spawn();
    relay.wait_streaming();
    kafka.kill9();
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    // A metadata request times out after 10 s. That failure must not be treated as a rejection of the topic.
    hold(seconds(15), "the relay does not stop", || relay.state() != "stopped");
    kafka.start();
    relay.wait_published(100, seconds(60));
    relay.stop();
    kafka.verify(&workload, &expected).assert_at_least_once();
}
