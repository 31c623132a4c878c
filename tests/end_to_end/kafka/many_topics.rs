//! With hundreds of topics, no topic waits for another one to be opened, and all rows arrive in order.

use std::collections::{BTreeMap, BTreeSet};

use kit::*;

const TOPICS: u64 = 300;
const ROWS: u64 = 9_000;
const ROUNDS: u64 = 3;

#[test]
fn missing_topics_are_created_together_as_configured_slow() {
    let kafka = Kafka::builder().property("auto.create.topics.enable=false").start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         select 'new' || n % 50, 'k' || n, 'e', to_jsonb(n) from generate_series(1, 500) n",
    );
    let output =
        fixture.walpost("run --until-caught-up --topics-create partitions=2,replication=1").succeeds(seconds(90));
    assert_eq!(output.stderr.matches("created the topic").count(), 50, "{}", output.stderr);
    assert_eq!(output.stderr.matches("exists, with 2 partitions").count(), 50, "{}", output.stderr);
    let topics = kafka.topics();
    assert_eq!(kafka.count(&Vec::from_iter(topics.iter().map(String::as_str))), 500);
}

/// By default, walpost waits a few seconds for the broker to create each group of missing topics.
#[test]
fn an_existing_topic_is_opened_while_missing_ones_are_awaited() {
    const MISSING: usize = 300;
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let prefix = format!("awaited{}-", unique());
    let insert = |first: usize, last: usize| {
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
             select '{prefix}' || n, 'k', 'e', to_jsonb(n) from generate_series({first}, {last}) n"
        ));
    };
    let existing = format!("outbox.event.{prefix}0");
    kafka.create_topic(&existing, 1, &[]);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    insert(1, MISSING);
    let is_given_up = |line: &&str| line.contains("does not accept records") && line.contains("kafka::sink::topics");
    let given_up = || relay.log().lines().filter(is_given_up).count();
    wait_for(seconds(55), "20 topics to count as missing after a shared wait", || given_up() >= 20);

    insert(0, 0);
    relay.wait_published(1, seconds(120));
    assert!(given_up() < MISSING, "the existing topic has waited for all missing ones");
    assert_eq!(kafka.count(&[&existing]), 1);
    relay.kill9();
}

#[test]
#[ignore = "slow: creates hundreds of topics"]
fn hundreds_of_topics_arrive_whole_and_in_order_through_kills_and_a_backlog() {
    let (kafka, postgres) = (Kafka::builder().start(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    // The other topics are created when their first row is published.
    for topic in 0..TOPICS / 2 {
        kafka.create_topic(&name(topic), 2, &[]);
    }
    for round in 0..ROUNDS {
        insert(&fixture, round);
        let relay = fixture.walpost("run").spawn();
        // The kills hit the relay while it opens topics and while it reads them back.
        relay.wait_published(ROWS / ROUNDS / 4, seconds(90));
        relay.kill9();
    }
    fixture.catch_up(seconds(120));
    assert_whole_and_in_order(&kafka, ROWS);

    // The window is small, so that the relay is killed in the middle of the backlog.
    (ROUNDS..2 * ROUNDS).for_each(|round| insert(&fixture, round));
    let sql = fixture.sql();
    let end = sql.value("select pg_current_wal_flush_lsn()");
    let run = fixture.walpost("run").env("WALPOST_WINDOW_MESSAGES", "2000");
    let relay = run.spawn();
    relay.wait_published(1, seconds(90));
    relay.kill9();
    let relay = run.spawn();
    let confirmed = format!("select bool_and(confirmed_flush_lsn >= '{end}') from pg_replication_slots");
    wait_for(seconds(120), "the whole backlog to be confirmed", || sql.is_true(&confirmed));
    relay.stop();
    assert_whole_and_in_order(&kafka, 2 * ROWS);
}

fn name(topic: u64) -> String {
    format!("outbox.event.many{topic}")
}

fn insert(fixture: &OutboxFixture, round: u64) {
    let (from, to) = (round * ROWS / ROUNDS, (round + 1) * ROWS / ROUNDS - 1);
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         select 'many' || n % {TOPICS}, 'k' || n % 7, 'e', to_jsonb(n) from generate_series({from}, {to}) n"
    ));
}

fn assert_whole_and_in_order(kafka: &Kafka, rows: u64) {
    let topics: Vec<String> = (0..TOPICS).map(name).collect();
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let (mut seen, mut newest) = (BTreeSet::new(), BTreeMap::new());
    kafka.scan(&topics, |record| {
        let value = String::from_utf8(record.value.expect("a value")).expect("a number");
        let number: u64 = value.parse().expect("a number");
        assert_eq!(record.topic, name(number % TOPICS), "{number} is in the wrong topic");
        if seen.insert(number) {
            let before = newest.insert((record.topic, record.key), number);
            assert!(before.is_none_or(|before| before < number), "{number} came after {before:?} of its key");
        }
    });
    let lost: Vec<u64> = (0..rows).filter(|number| !seen.contains(number)).collect();
    assert!(lost.is_empty(), "{} rows are lost, {:?} among them", lost.len(), &lost[..lost.len().min(10)]);
}
