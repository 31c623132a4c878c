//! One partition accepts no records while the others do. The relay stays within its window, names the partition, keeps
//! its session, does not delay a shutdown of Postgres, and continues when the partition recovers.

use std::collections::HashMap;
use std::time::Instant;

use kit::*;

const MIB: u64 = 1 << 20;
const WINDOW: u64 = 2_000;

/// Starts a cluster of three brokers, and stops one of them.
fn two_of_three() -> Kafka {
    let mut kafka = Kafka::builder().brokers(3).start();
    kafka.broker(2).stop();
    kafka
}

/// Creates a topic whose partitions each have a replica on the stopped broker.
fn create(kafka: &Kafka, topic: &str) {
    kafka.create_topic_on(topic, 4, &[1, 2, 3]);
}

/// Requires more in-sync replicas than are running, so that the broker rejects the records of only this topic.
fn block(kafka: &Kafka, topic: &str) {
    kafka.alter_topic(topic, &[("min.insync.replicas", "3")]);
}

fn unblock(kafka: &Kafka, topic: &str) {
    kafka.alter_topic(topic, &[("min.insync.replicas", "2")]);
}

/// A request that only the leader has stored waits at the broker for this long, and blocks later requests on its
/// connection.
const REQUEST_TIMEOUT: &str = "--kafka request.timeout.ms=3000";

/// Asserts that the status names the partition, the cause, and the time since which a row has been waiting.
#[track_caller]
fn assert_names(relay: &Walpost, topic: &str) {
    let cause = format!(
        "of the topic {topic:?} does not accept records: it has 2 replicas in sync, and min.insync.replicas requires 3"
    );
    wait_for(seconds(60), "the relay to name the partition and the cause", || {
        let Ok((code, said)) = relay.get("/readyz") else { return false };
        let (_, since) = said.split_once("the oldest row has been waiting since 20").unwrap_or_default();
        code == 503 && said.contains(&cause) && since.contains("Z") && relay.state() == "stalled"
    });
}

#[test]
fn a_stuck_partition_is_named_and_blocks_neither_session_nor_shutdown_slow() {
    let kafka = &two_of_three();
    let mut postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workloads = [(); 2].map(|()| fixture.workload().writers(2).transactions_per_second(30));
    let [_, stuck] = workloads[0].topics();
    workloads.iter().flat_map(WorkloadSettings::topics).for_each(|topic| create(kafka, &topic));
    let loads = workloads.each_ref().map(WorkloadSettings::start);
    let command = fixture.walpost("run").args(REQUEST_TIMEOUT).env("WALPOST_WINDOW_MESSAGES", WINDOW.to_string());
    let relay = command.spawn();
    relay.wait_published(1_000, seconds(40));
    relay.wait_streaming();
    let walsender = postgres.walsender(&fixture.name);
    assert!(walsender.is_some());
    // The bound on duplicates assumes that the backlog of the start is neither unread nor in flight.
    let sql = fixture.sql();
    let end = sql.value("select pg_current_wal_flush_lsn()");
    let is_confirmed = format!("select confirmed_flush_lsn >= '{end}' from pg_replication_slots");
    wait_for(seconds(60), "the backlog to be confirmed", || sql.is_true(&is_confirmed));
    let few = |status: &serde_json::Value| status["in_flight"]["messages"].as_u64().filter(|count| *count < 50);
    relay.wait_status(seconds(60), "the relay to catch up", few);

    block(kafka, &stuck);
    assert_names(&relay, &stuck);
    let since = |said: String| said.split("since 20").nth(1).map(|rest| rest[..18].to_owned());
    let first = since(relay.readyz().1);
    hold(seconds(8), "the session stays open and the window is respected", || {
        let status = relay.status();
        let messages = status["in_flight"]["messages"].as_u64().expect("a number");
        assert!(messages <= WINDOW, "{status}");
        assert_eq!(since(relay.readyz().1), first, "it began once");
        postgres.walsender(&fixture.name) == walsender && status["state"] == "stalled"
    });
    assert!(!postgres.log().contains("due to replication timeout"), "the server waited for feedback in vain");

    let took = postgres.stop(ShutdownMode::Fast, seconds(60));
    assert!(took < seconds(5), "Postgres waited {took:?} during its shutdown");
    assert!(!postgres.log().contains("due to replication timeout"), "the shutdown waited for the relay");
    postgres.start();
    wait_for(seconds(30), "the relay to come back", || postgres.try_walsender(&fixture.name).is_some());
    let wait_filled = |relay: &Walpost| {
        let filled = |status: &serde_json::Value| status["in_flight"]["messages"].as_u64().filter(|count| *count > 0);
        relay.wait_status(seconds(30), "rows that wait for the partition", filled);
    };
    wait_filled(&relay);
    let memory = relay.memory().expect("a running relay");
    println!("stop within {took:?}, peak {} MiB", memory.peak / MIB);
    assert!(memory.peak < 96 * MIB, "peak of resident memory: {} MiB", memory.peak / MIB);
    relay.kill9();

    let relay = command.spawn();
    wait_filled(&relay);
    unblock(kafka, &stuck);
    relay.wait_streaming();
    let expected = loads.map(RunningWorkload::stop);
    for (workload, expected) in workloads.iter().zip(&expected) {
        kafka.wait_arrived(workload, expected, seconds(60));
    }
    relay.stop();
    for (workload, expected) in workloads.iter().zip(&expected) {
        let report = kafka.verify(workload, expected);
        println!("{report}");
        report.assert_at_least_once();
        // Records that only the leader had stored cannot be read back, so the requests in flight at the fault may be
        // duplicated.
        assert!(report.repeated.iter().all(|place| place.contains(&stuck)) && report.repeated.len() < 200, "{report}");
    }
}

#[test]
fn a_partition_without_a_leader_is_named_and_delays_only_its_own_rows_also_after_a_restart_slow() {
    let mut kafka = Kafka::builder().brokers(3).start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let topic = fixture.name.as_str();
    super::single_replica::assert_created_topics_need_two_disks(&postgres, &kafka);
    kafka.create_topic_with_replicas(topic, &[&[1], &[3]]);
    let keys = [0, 1].map(|wanted| (0..).find(|key: &u32| partition(key.to_string().as_bytes(), 2) == wanted).unwrap());
    let insert = |number: u32| {
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             select 'a', key, 'e', '{topic}', '{number}' from unnest(array{keys:?}) key"
        ));
    };
    let wait_named = |relay: &Walpost| {
        relay.wait_status(seconds(60), "the partition and the cause", |status| {
            let reason = status["reason"].as_str()?;
            (reason.contains("has no leader") && reason.contains("for partition 1 of the topic")).then_some(())
        });
    };
    let command = fixture.walpost("run").env("WALPOST_TOPICS_ALLOW_SINGLE_REPLICA", "true");
    let relay = command.spawn();
    insert(1);
    relay.wait_published(2, seconds(40));
    kafka.broker(2).stop();
    insert(2);
    wait_named(&relay);
    relay.kill9();

    let relay = command.spawn();
    insert(3);
    relay.wait_published(1, seconds(40));
    wait_named(&relay);
    kafka.broker(2).start_without_waiting();
    kafka.wait_ready();
    relay.wait_published(3, seconds(60));
    relay.stop();
    let values = kafka.read(&[topic]).into_iter().flat_map(|record| record.value.expect("a value"));
    assert_eq!(String::from_utf8(values.collect()).unwrap(), "123123");
}

/// `WALPOST_TEST_ROWS=5000000` runs the test with five million rows.
#[test]
#[ignore = "slow: starts several brokers"]
fn a_large_transaction_passes_when_the_stuck_partition_recovers() {
    const KEYS: usize = 1_000;
    let rows: usize = std::env::var("WALPOST_TEST_ROWS").ok().and_then(|rows| rows.parse().ok()).unwrap_or(200_000);
    let kafka = &two_of_three();
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topics = ["a", "b", "c"].map(|name| format!("{name}-{}", fixture.name));
    topics.iter().for_each(|topic| create(kafka, topic));
    let insert = |from: usize, until: usize| {
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             select 'a', 'key-' || n % {KEYS}, 'e', (array['{}'])[1 + n % 3], jsonb_build_object('n', n)
             from generate_series({from}, {until} - 1) n",
            topics.join("', '")
        ));
    };
    let relay = fixture.walpost("run").args(REQUEST_TIMEOUT).spawn();
    insert(0, KEYS);
    relay.wait_published(KEYS as u64, seconds(40));
    block(kafka, &topics[1]);
    insert(KEYS, 2 * KEYS);
    assert_names(&relay, &topics[1]);
    assert!(relay.published() > KEYS as u64, "the other topics go on while the window has room");
    let walsender = postgres.walsender(&fixture.name);
    insert(2 * KEYS, rows);
    postgres.wait_feedback(&fixture.name, seconds(5));
    let window = relay.status()["in_flight"]["messages"].as_u64().expect("a number");
    assert!(window <= 50_000, "{window} messages in flight");
    let began = Instant::now();
    unblock(kafka, &topics[1]);
    wait_count(seconds(60), "records", rows as u64, || kafka.count(&topics.each_ref().map(String::as_str)));
    let memory = relay.memory().expect("a running relay");
    println!("{rows} rows: {:?} after the partition recovered, peak {} MiB", began.elapsed(), memory.peak / MIB);
    assert!(memory.peak < 128 * MIB, "peak of resident memory: {} MiB", memory.peak / MIB);
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    relay.wait_streaming();
    relay.stop();

    let mut latest = HashMap::new();
    let mut count = 0;
    kafka.scan(&topics.each_ref().map(String::as_str), |record| {
        let value: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
        let n = value["n"].as_u64().expect("a number");
        let before = latest.insert((record.topic, record.key), n);
        assert!(before.is_none_or(|before| before < n), "{n} came after {before:?}, or twice");
        count += 1;
    });
    assert_eq!(count, rows, "none lost, as none came twice");
}
