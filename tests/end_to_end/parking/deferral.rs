//! With the default settings, the events of a missing topic make way for the others, and follow without a command.

use std::ops::RangeInclusive;

use kit::*;

const PARKED: &str = "select count(*) from walpost.parked_messages";

/// Returns an outbox whose window holds 100 rows, and the missing topic of the rows that [`add_late`] inserts.
pub fn with_missing_topic(postgres: &Postgres) -> (ShortPayloadOutbox, String) {
    let mut outbox = ShortPayloadOutbox::new(postgres, "aggregate_type text, topic text");
    let name = outbox.name.clone();
    outbox.sql.execute(&format!("alter table outbox_messages alter topic set default '{name}'"));
    outbox.set("TOPIC", &format!("{name}.{{aggregate_type}}")).set("TOPICS_CREATE", "never");
    outbox.set("WINDOW_MESSAGES", "100").run("setup");
    (outbox, format!("{name}.late"))
}

/// Inserts each number for the missing topic and for the working one.
pub fn add_late(outbox: &ShortPayloadOutbox, numbers: RangeInclusive<u64>) {
    let (first, last) = numbers.into_inner();
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, topic, payload)
         select 'late', n % 700, topic, n from generate_series({first}, {last}) n, unnest(array[null, '{}']) topic order by n",
        outbox.name
    ));
}

fn wait_records(topic: &str, count: u64) {
    wait_count(seconds(60), topic, count, || Kafka::shared().read(&[topic]).len() as u64);
}

/// Checks that the topic has the records that the stream would have given it.
fn assert_streamed(topic: &str, count: u64) {
    wait_records(topic, count);
    let records = Kafka::shared().read(&[topic]);
    let values: Vec<_> =
        records.iter().map(|record| String::from_utf8(record.value.clone().unwrap()).unwrap()).collect();
    assert_eq!(values, (1..=count).map(|number| number.to_string()).collect::<Vec<_>>());
    assert!(records.iter().all(|record| record.header("origin").is_none()));
    assert!(records.iter().map(|record| record.header("token").unwrap()).is_sorted());
}

#[test]
fn other_topics_continue_and_the_late_topic_catches_up_under_load_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for producer in ["librdkafka", "direct"] {
        let (mut outbox, late) = with_missing_topic(&postgres);
        let relay = outbox.set("KAFKA_PRODUCER", producer).set("AFTER_PUBLISH", "delete").walpost("run").spawn();
        add_late(&outbox, 1..=600);
        wait_records(&outbox.name, 600);
        relay.stop();
        let relay = outbox.walpost("run").spawn();
        add_late(&outbox, 601..=1200);
        wait_records(&outbox.name, 1200);
        relay.wait_state("waiting_for_topic", seconds(30));
        assert!(relay.metric("walpost_oldest_unconfirmed_age_seconds", "") > Some(0.0));
        assert_eq!(outbox.sql.number("select count(*) from outbox_messages where topic is null"), 1200);
        Kafka::shared().create_topic(&late, 1, &[]);
        let mut last = 1200;
        wait_for(seconds(60), "the end of the deferral", || {
            add_late(&outbox, last + 1..=last + 5);
            last += 5;
            relay.log().contains("no more events are waiting")
        });
        assert_streamed(&late, last);
        assert_streamed(&outbox.name, last);
        relay.wait_streaming();
        outbox.wait_in_table("true", "");
    }
}

#[test]
fn one_event_without_a_topic_does_not_hold_the_slot_of_a_quiet_outbox_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (setup, producer) in [("setup", "librdkafka"), ("setup --shards 2", "direct")] {
        let (mut outbox, late) = with_missing_topic(&postgres);
        outbox.set("KAFKA_PRODUCER", producer).run(setup);
        let _relay = outbox.walpost("run").spawn();
        add_late(&outbox, 1..=1);
        let end = outbox.sql.value("select pg_current_wal_insert_lsn()");
        let has_passed = format!(
            "select bool_and(confirmed_flush_lsn >= '{end}') from pg_replication_slots where database = current_database()"
        );
        wait_for(seconds(30), "every slot to pass the event", || {
            outbox.sql.advance_horizon();
            outbox.sql.is_true(&has_passed)
        });
        assert_eq!(outbox.sql.number(PARKED), 1);
        Kafka::shared().create_topic(&late, 1, &[]);
        assert_streamed(&late, 1);
    }
}

#[test]
fn a_graceful_stop_does_not_wait_for_a_missing_topic() {
    let postgres = Postgres::start_major(MAJOR);
    // With the second setting, nothing is deferred, and the row stays in the WAL.
    for (on_poison, parked) in [("park", 1), ("skip", 0)] {
        let (mut outbox, late) = with_missing_topic(&postgres);
        let relay = outbox.set("ON_POISON", on_poison).set("SHUTDOWN_TIMEOUT", "10m").walpost("run").spawn();
        add_late(&outbox, 1..=1);
        relay.wait_published(1, seconds(40));
        relay.stop();
        assert_eq!(outbox.sql.number(PARKED), parked);
        assert_eq!(relay.log().contains("there will be no duplicates"), parked == 1, "{}", relay.log());
        Kafka::shared().create_topic(&late, 1, &[]);
        outbox.catch_up();
        assert_streamed(&late, 1);
        assert_streamed(&outbox.name, 1);
    }
}

#[test]
fn a_run_until_caught_up_waits_for_the_topic_even_if_parking_is_full_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for max_rows in [1000, 150] {
        let (mut outbox, late) = with_missing_topic(&postgres);
        add_late(&outbox, 1..=300);
        let job = outbox.set("PARKED_MAX_ROWS", &max_rows.to_string()).walpost("run --until-caught-up").spawn();
        wait_for(seconds(60), "the parked rows", || outbox.sql.number(PARKED) == max_rows.min(300));
        job.wait_state("waiting_for_topic", seconds(30));
        hold(seconds(3), "the run keeps waiting", || job.state() == "waiting_for_topic");
        Kafka::shared().create_topic(&late, 1, &[]);
        assert_eq!(job.wait_exit(seconds(60)), 0, "{}", job.log());
        assert_streamed(&late, 300);
        assert_streamed(&outbox.name, 300);
    }
}

#[test]
fn a_restart_suffices_after_the_topic_was_corrected() {
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, late) = with_missing_topic(&postgres);
    let relay = outbox.walpost("run").spawn();
    add_late(&outbox, 1..=200);
    wait_records(&outbox.name, 200);
    relay.stop();
    outbox.sql.execute("truncate outbox_messages");
    add_late(&outbox, 201..=210);
    let (template, corrected) = (format!("{}.{{aggregate_type}}.v2", outbox.name), format!("{late}.v2"));
    Kafka::shared().create_topic(&corrected, 1, &[]);
    outbox.set("TOPIC", &template).catch_up();
    assert_streamed(&corrected, 210);
}

#[test]
fn discarding_the_last_event_of_a_topic_that_cannot_be_created_ends_the_wait() {
    let postgres = Postgres::start_major(MAJOR);
    let (outbox, _) = with_missing_topic(&postgres);
    let relay = outbox.walpost("run --topics-create partitions=1,replication=3").spawn();
    add_late(&outbox, 1..=1);
    outbox.sql.execute("insert into outbox_messages (payload) select generate_series(2, 300)");
    assert_streamed(&outbox.name, 300);
    relay.wait_state("waiting_for_topic", seconds(30));
    outbox.run(&format!("parked discard {} --yes", outbox.sql.value("select id from walpost.parked_messages")));
    relay.wait_streaming();
    assert_eq!(outbox.sql.number(PARKED), 0);
}

#[test]
fn a_revoked_acl_and_a_deleted_topic_hold_up_only_their_own_events_slow() {
    let (kafka, postgres) = (Kafka::shared_with_scram(), Postgres::start_major(MAJOR));
    let user = kafka.add_user();
    for (producer, is_deleted) in [("librdkafka", false), ("direct", false), ("librdkafka", true), ("direct", true)] {
        let outbox = NumberedOutbox::new(&postgres, kafka);
        let (broken, healthy) = (&outbox.topic, format!("healthy-{}", unique()));
        kafka.create_topic(&healthy, 1, &[]);
        for topic in [broken, &healthy] {
            kafka.grant(&user, "Write Read DescribeConfigs", topic);
        }
        let run = outbox.fixture.walpost("run").kafka_user(&user).env("WALPOST_KAFKA_PRODUCER", producer);
        let relay = run.env("WALPOST_WINDOW_MESSAGES", "100").spawn();
        outbox.insert([0]);
        relay.wait_published(1, seconds(40));
        if is_deleted {
            kafka.delete_topic(broken);
        } else {
            // Kafka still lists the topic, so only a record shows whether it may be written.
            kafka.revoke(&user, broken);
            kafka.grant(&user, "Read DescribeConfigs", broken);
        }
        let rows = outbox.row("k", 1..=300);
        outbox.sql.execute(&format!("{rows} {}", rows.replace(broken, &healthy)));
        relay.wait_published(301, seconds(60));
        relay.wait_state("waiting_for_topic", seconds(30));
        if is_deleted {
            kafka.create_topic(broken, 1, &[]);
        } else {
            let attempts = || relay.metric("walpost_retries_total", "reason=\"route\"");
            let before = attempts();
            wait_for(seconds(30), "another attempt", || attempts() > before);
            kafka.grant(&user, "Write", broken);
        }
        outbox.wait_arrived(&(u64::from(is_deleted)..=300).collect::<Vec<_>>());
        relay.wait_streaming();
    }
}

#[test]
fn other_topics_resume_when_one_of_two_missing_topics_makes_space_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, late) = with_missing_topic(&postgres);
    let relay = outbox.set("PARKED_MAX_ROWS", "500").walpost("run").spawn();
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, topic, payload) select 'never', null, generate_series(1, 300)",
    );
    add_late(&outbox, 1..=300);
    wait_for(seconds(60), "parking to be full", || outbox.sql.number(PARKED) == 500);
    Kafka::shared().create_topic(&late, 1, &[]);
    assert_streamed(&outbox.name, 300);
    assert_streamed(&late, 300);
    relay.wait_state("waiting_for_topic", seconds(30));
}
