//! Faults that come in series: dozens of poison messages, topics that change under load, and brokers and sessions that
//! fail repeatedly. The relay continues on its own, and neither loses nor reorders a row.

use std::time::{Duration, Instant};

use kit::*;

/// After a freeze of this length, librdkafka hangs without an error in about half of all cases. After 20 s it recovers.
const FREEZE: Duration = seconds(40);

/// Publishes a thousand rows with ten keys, in transactions of fifty. One row in twenty is too large for its topic.
#[track_caller]
fn assert_skips_many_poison_messages(limit: usize) {
    const ROWS: usize = 1_000;
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("storm-{}", unique());
    kafka.create_topic(&topic, 3, &[("max.message.bytes", &limit.to_string())]);
    let mut random = Random::new(3);
    let rows: Vec<OutboxRow> = (0..ROWS)
        .map(|number| {
            let bytes = if number % 20 == 7 { limit + 20_000 } else { 400 };
            OutboxRow {
                id: random.uuid(),
                aggregate_type: "storm".into(),
                key: format!("key-{}", number % 10),
                event_type: "Blown".into(),
                topic: topic.clone(),
                payload: format!("{{\"n\": {number}, \"noise\": \"{}\"}}", noise(&mut random, bytes)),
                headers: "{}".into(),
            }
        })
        .collect();
    let sql = fixture.sql();
    for transaction in rows.chunks(50) {
        insert(&sql, TablePreset::Walpost, "outbox_messages", transaction);
    }
    let began = Instant::now();
    let relay = fixture.walpost("run").env("WALPOST_ON_POISON", "skip").spawn();
    wait_for(seconds(60), "the valid rows", || kafka.count(&[&topic]) >= (ROWS - ROWS / 20) as u64);
    wait_for(seconds(20), "all poison messages to be skipped", || {
        relay.metric("walpost_messages_skipped_total", "") == Some((ROWS / 20) as f64)
    });
    let rebuilds = relay.metric("walpost_retries_total", "kafka").unwrap_or(0.0);
    println!("a storm at limit {limit}: {:?}, {rebuilds} rebuilds", began.elapsed());
    assert!(rebuilds <= 3.0, "a storm of poison cost {rebuilds} producers");
    fixture.wait_slot_follows(seconds(20));
    relay.stop();
    let seen = kafka.read(&[&topic]);
    let mut of_key = std::collections::BTreeMap::<_, Vec<_>>::new();
    for record in &seen {
        of_key.entry(record.key.clone()).or_default().push(record.header("id").unwrap_or_default());
    }
    for number in 0..10 {
        let key = format!("key-{number}");
        let wanted: Vec<_> = (rows.iter().enumerate())
            .filter(|(at, row)| at % 20 != 7 && row.key == key)
            .map(|(_, row)| row.id.clone())
            .collect();
        assert_eq!(of_key.get(&Some(key.clone().into_bytes())), Some(&wanted), "{key}");
    }
}

#[test]
fn poison_messages_are_skipped_with_a_topic_limit_below_a_batch() {
    assert_skips_many_poison_messages(20_000);
}

#[test]
fn poison_messages_are_skipped_with_a_topic_limit_above_a_batch() {
    assert_skips_many_poison_messages(200_000);
}

#[test]
fn frequent_invalid_records_share_one_producer() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    kafka.alter_topic(&outbox.topic, &[("cleanup.policy", "compact")]);
    outbox.sql.execute("alter table outbox_messages alter aggregate_id drop not null");
    let relay = outbox.fixture.walpost("run").env("WALPOST_ON_NULL_KEY", "allow").spawn();
    for number in 1..=10 {
        let keyless = outbox.row("keyless", [0]).replace("'keyless'", "null");
        outbox.sql.execute(&format!("{keyless} {}", outbox.row("k", [number])));
        relay.wait_published(number, seconds(40));
    }
    wait_count(seconds(20), "parked rows", 10, || {
        outbox.sql.number("select count(*) from walpost.parked_messages") as u64
    });
    assert_eq!(outbox.arrived(), Vec::from_iter(1..=10));
    let parked = outbox.fixture.walpost("parked list --json").succeeds(seconds(20)).json();
    for message in parked["messages"].as_array().expect("a list") {
        assert!(message["error"].to_string().to_lowercase().contains("compacted"), "{message}");
    }
    assert_eq!(relay.metric("walpost_retries_total", "kafka"), Some(3.0), "{}", relay.log_tail());
    relay.stop();
}

/// The limit is lowered while the relay runs, so the limit that the relay fetched earlier is stale.
#[test]
fn a_topic_limit_lowered_under_load_causes_few_restarts_and_no_loss_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(200).filler_bytes(300);
    let relay = fixture.walpost("run").spawn();
    let mut expected = workload.run();
    relay.wait_published(200, seconds(40));
    for topic in workload.topics() {
        kafka.alter_topic(&topic, &[("max.message.bytes", "6000")]);
    }
    expected.extend(workload.clone().rows(20_000).run());
    let rebuilds = || relay.metric("walpost_retries_total", "kafka").unwrap_or(0.0);
    relay.wait_published(20_200, seconds(90));
    println!("{} rebuilds", rebuilds());
    assert!(rebuilds() <= 8.0, "every thousand rows cost a rebuild: {}", rebuilds());
    relay.stop();
    fixture.catch_up(seconds(40));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Keys may move to other partitions here, so their order holds only before and after the change. No row is lost or duplicated,
/// and the relay does not stop.
#[test]
fn partitions_added_under_load_lose_and_duplicate_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(20);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 2, &[]);
    }
    let load = workload.start();
    let relay = fixture.walpost("run").env("WALPOST_ROUTE_ON_MOVED_KEYS", "continue").spawn();
    relay.wait_published(1_000, seconds(40));
    for topic in workload.topics() {
        kafka.add_partitions(&topic, 7);
    }
    relay.wait_log("has 7 partitions now, 2 before", seconds(90));
    let before = relay.published();
    relay.wait_published(before + 3_000, seconds(40));
    relay.wait_streaming();
    let expected = load.stop();
    relay.stop();
    fixture.catch_up(seconds(60));
    let report = kafka.verify(&workload, &expected);
    assert!(report.lost.is_empty() && report.repeated.is_empty() && report.invented.is_empty(), "{report}");
}

/// For a moment, the metadata of a new topic names leaders that are not ready yet. The broker then rejects the first
/// request but accepts the following ones. More partitions make this interval longer.
#[test]
#[ignore = "slow: creates many partitions"]
fn new_topics_with_many_partitions_receive_each_row_once() {
    let (kafka, postgres) = (Kafka::builder().property("num.partitions=100").start(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    // Each batch holds one record, so that several requests are in flight for each partition.
    let relay = fixture.walpost("run").env("WALPOST_KAFKA_BATCH_SIZE", "1").spawn();
    relay.wait_streaming();
    let rounds: Vec<_> = (0..5).map(|_| fixture.workload().rows(2_000)).map(|load| (load.run(), load)).collect();
    relay.wait_published(10_000, seconds(120));
    println!("{:?} rebuilds", relay.metric("walpost_retries_total", "kafka"));
    relay.stop();
    for (expected, workload) in rounds {
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

#[test]
fn a_topic_recreated_with_fewer_partitions_loses_no_later_row_slow() {
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 8, &[]);
    }
    workload.run();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(40));
    for topic in workload.topics() {
        kafka.delete_topic(&topic);
        kafka.create_topic(&topic, 3, &[]);
    }
    let expected = workload.clone().rows(2_000).run();
    relay.wait_published(2_500, seconds(120));
    relay.wait_streaming();
    relay.stop();
    fixture.catch_up(seconds(60));
    let report = kafka.verify(&workload, &expected);
    assert!(report.lost.is_empty() && report.invented.is_empty(), "{report}");
    println!("{report}");
}

#[test]
fn a_topic_that_comes_late_is_waited_for_slow() {
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    let [there, late] = workload.topics();
    kafka.create_topic(&there, 4, &[]);
    let relay = fixture.walpost("run").spawn();
    let mut expected = workload.run();
    relay.wait_state("waiting_for_topic", seconds(40));
    let (is_ready, said) = relay.readyz();
    assert!(!is_ready && said.contains(&late), "{said}");
    relay.wait_log(&late, seconds(10));
    assert!(relay.get("/livez").is_ok_and(|(code, _)| code == 200), "the relay is alive while it waits");
    let walsender = postgres.walsender(&fixture.name);
    // The relay asks again after 10 s at the latest.
    hold(seconds(12), "the relay reports that it is waiting", || relay.state() == "waiting_for_topic");
    expected.extend(workload.run());
    kafka.create_topic(&late, 4, &[]);
    relay.wait_published(1_000, seconds(30));
    relay.wait_streaming();
    assert_eq!(postgres.walsender(&fixture.name), walsender);
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// After a freeze, the metadata client may hang just as a producer may. The relay must still find a topic that it has
/// not used before.
#[test]
fn repeated_freezes_of_the_broker_lose_nothing_slow() {
    let (kafka, postgres) = (Kafka::turn_on_one_broker(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(20);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(40));
    let walsender = postgres.walsender(&fixture.name);
    let mut fresh = Vec::new();
    for round in 0..2 {
        let before = relay.published();
        kafka.pause();
        let other = fixture.workload().rows(50);
        fresh.push((other.clone(), other.run()));
        hold(FREEZE, "the relay keeps its slot", || relay.is_leader());
        assert!(!relay.readyz().0, "the relay is ready although nothing was delivered for {FREEZE:?}");
        kafka.resume();
        let resumed = Instant::now();
        relay.wait_published(before + 5_000, seconds(120));
        println!("round {round}: {:?}", resumed.elapsed());
    }
    relay.wait_streaming();
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    let expected = load.stop();
    relay.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
    for (workload, expected) in fresh {
        kafka.verify(&workload, &expected).assert_at_least_once();
    }
}

/// After a rejected batch, records are sent one at a time, which can last for days on a quiet outbox. That producer may
/// also hang after a freeze.
#[test]
#[ignore = "slow: freezes a broker many times"]
fn freezes_while_records_are_sent_singly_lose_nothing() {
    let (kafka, postgres) = (Kafka::turn_on_one_broker(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(200).filler_bytes(300);
    let relay = fixture.walpost("run").spawn();
    let mut expected = workload.run();
    relay.wait_published(200, seconds(40));
    for topic in workload.topics() {
        kafka.alter_topic(&topic, &[("max.message.bytes", "6000")]);
    }
    expected.extend(workload.run());
    relay.wait_published(400, seconds(40));
    for round in 0..2 {
        kafka.pause();
        expected.extend(workload.clone().rows(50).run());
        hold(FREEZE, "the relay keeps running", || relay.is_running());
        kafka.resume();
        let resumed = Instant::now();
        kafka.wait_arrived(&workload, &expected, seconds(100));
        println!("round {round}: {:?}", resumed.elapsed());
    }
    assert!(!relay.log().contains("records are sent in batches again"), "too many rows to test what is to be tested");
    relay.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
}

#[test]
fn kills_within_a_large_transaction_lose_and_reorder_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let prefix = format!("big{}", unique());
    let sql = fixture.sql();
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
         select '{prefix}', 'key-' || n % 100, 'Big', jsonb_build_object('n', n) from generate_series(1, 100000) n"
    ));
    // A small window and a long linger time limit the rate, so that the kills hit the transaction on a fast machine
    // too.
    let command = fixture.walpost("run -X linger.ms=100").env("WALPOST_WINDOW_MESSAGES", "2000");
    for published in [20_000, 60_000] {
        let relay = command.spawn();
        relay.wait_published(published, seconds(60));
        relay.kill9();
    }
    fixture.catch_up(seconds(90));
    let topic = format!("outbox.event.{prefix}");
    let mut first = std::collections::HashSet::new();
    let mut latest = std::collections::HashMap::new();
    for record in kafka.read(&[&topic]) {
        if first.insert(record.header("id").unwrap_or_default()) {
            let value: serde_json::Value =
                serde_json::from_slice(&record.value.unwrap_or_default()).unwrap_or_default();
            let number = value["n"].as_u64().unwrap_or(0);
            let before = latest.insert(record.key, number).unwrap_or(0);
            assert!(before < number, "{number} came after {before}");
        }
    }
    assert_eq!(first.len(), 100_000);
}

#[test]
fn twenty_terminated_sessions_lose_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(100);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(40));
    for _ in 0..20 {
        relay.wait_published(relay.published() + 500, seconds(40));
        fixture.sql().execute("select pg_terminate_backend(pid) from pg_stat_replication");
    }
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    relay.wait_streaming();
    relay.stop();
    fixture.catch_up(seconds(60));
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    // The relay remembers deliveries even if the checkpoint does not cover them. Only requests that got no response
    // within two seconds may be duplicated.
    assert!(report.repeated.len() <= 100, "{report}");
}
