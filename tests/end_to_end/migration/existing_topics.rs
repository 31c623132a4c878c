//! Before its first record goes to a topic that another producer has written, walpost checks that the keys stay in
//! their partitions.

use std::time::Duration;

use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use kit::*;

/// Writes a record for each of twenty keys, as a polling relay on librdkafka does. `KEY` in `key_form` stands for the
/// key.
fn write_records(kafka: &Kafka, topic: &str, partitioner: &str, key_form: &str) {
    let producer: BaseProducer = kafka.client_config().set("partitioner", partitioner).create().expect("a producer");
    for number in 1..=20 {
        let (key, id) = (key_form.replace("KEY", &format!("key-{number}")), number.to_string());
        let headers = OwnedHeaders::new().insert(Header { key: "message-id", value: Some(&id) });
        let payload = format!("payload-{number}");
        producer.send(BaseRecord::to(topic).key(&key).payload(&payload).headers(headers)).expect("free space");
    }
    producer.flush(seconds(60)).expect("acknowledgements");
}

const ROWS: &str = "insert into outbox_messages (aggregate_id, payload) select 'key-' || n, 'payload-' || n from generate_series(1, 20) n";

/// Creates an outbox whose topic has six partitions.
fn outbox(postgres: &Postgres, columns: &str) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, columns);
    outbox.name.push_str("_six");
    Kafka::shared().create_topic(&outbox.name, 6, &[]);
    outbox
}

fn moved_keys(outbox: &ShortPayloadOutbox) -> usize {
    let records = outbox.records();
    let has_moved =
        |record: &&ConsumedRecord| records.iter().any(|it| it.key == record.key && it.partition != record.partition);
    records.iter().filter(has_moved).count() / 2
}

#[test]
fn setup_warns_and_backfill_refuses_until_the_partitioner_fits() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox(&postgres, "published_at timestamptz");
    write_records(Kafka::shared(), &outbox.name, "consistent_random", "KEY");
    outbox.sql.execute(ROWS);
    let remedy = "route.partitioner = \"crc32\"";
    let setup = outbox.run("setup").stdout;
    assert!(setup.contains(remedy) && setup.contains("does not write: message-id"), "{setup}");
    assert!(outbox.run("backfill --where-unpublished --dry-run").stderr.contains("crc32"));
    assert!(outbox.refuses("backfill --where-unpublished --yes", 100).contains(remedy));
    assert_eq!(outbox.sql.value("select state from walpost.checkpoint"), "signed_off");
    outbox.run("setup --accept-gap");
    // A run that stops before its first record does not count as the first run. Otherwise, the next run would stream
    // rows that the old relay has published.
    outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('key-1', 'published')");
    assert!(outbox.refuses("run --until-caught-up", 100).contains(remedy));
    outbox.sql.execute("update outbox_messages set published_at = now() where payload = 'published'");
    let doctor = outbox.walpost("doctor --json").output(seconds(60));
    assert_eq!([doctor.check("kafka.partitioner").outcome, doctor.check("kafka.headers").outcome], ["fail", "warn"]);

    outbox.set("ROUTE_PARTITIONER", "crc32").run("backfill --where-unpublished --yes");
    outbox.catch_up();
    assert_eq!((outbox.records().len(), moved_keys(&outbox)), (40, 0));
    outbox.refuses("backfill --where-unpublished --yes", 78);
}

/// The table is empty at the start, as with an application that deletes its rows at once.
#[test]
fn a_first_run_waits_for_a_decision_across_restarts_and_a_later_run_is_never_stopped_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox(&postgres, "published_at timestamptz");
    write_records(Kafka::shared(), &outbox.name, "murmur2_random", "\"KEY\"");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    outbox.sql.execute(&format!("{ROWS}; delete from outbox_messages"));
    relay.wait_state("stopped", seconds(60));
    assert!(
        relay.status()["remedy"].as_str().is_some_and(|it| it.contains("connect.key = \"json\"")),
        "{}",
        relay.status()
    );
    relay.kill9();
    assert!(outbox.refuses("run --until-caught-up", 100).contains("connect.key"));
    assert_eq!(outbox.records().len(), 20);

    outbox.set("CONNECT_KEY", "json").catch_up();
    assert_eq!((outbox.records().len(), moved_keys(&outbox)), (40, 0));

    let other = format!("{}-other", outbox.name);
    Kafka::shared().create_topic(&other, 6, &[]);
    write_records(Kafka::shared(), &other, "consistent_random", "KEY");
    outbox.sql.execute(ROWS);
    outbox.set("TOPIC", &other).catch_up();
    assert_eq!(Kafka::shared().count(&[&other]), 40);

    // New shards have new slots, but belong to a relay that has published.
    let third = format!("{}-third", outbox.name);
    Kafka::shared().create_topic(&third, 6, &[]);
    write_records(Kafka::shared(), &third, "consistent_random", "KEY");
    let relay = outbox.set("TOPIC", &third).walpost("run").spawn();
    relay.wait_streaming();
    outbox.run("setup --shards 2");
    outbox.sql.execute(ROWS);
    wait_count(seconds(60), "records", 40, || Kafka::shared().count(&[&third]));
}

/// Each client connects to the bootstrap address once, and then to the advertised one.
#[test]
fn the_checks_of_many_topics_share_a_client() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let port = kafka.bootstrap().rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a port");
    let bootstrap = Proxy::before(port);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let topics = Vec::from_iter((1..=20).map(|number| format!("{}.key-{number}", outbox.name)));
    topics.iter().for_each(|topic| kafka.create_topic(topic, 1, &[]));
    let template = format!("{}.{{aggregate_id}}", outbox.name);
    outbox.set("TOPIC", &template).run("setup");
    outbox.sql.execute(ROWS);
    outbox.set("BROKERS", &format!("127.0.0.1:{}", bootstrap.port)).catch_up();
    assert_eq!(kafka.count(&Vec::from_iter(topics.iter().map(String::as_str))), 20);
    assert!((1..20).contains(&bootstrap.accepted()), "{} clients have connected", bootstrap.accepted());
}

#[test]
fn the_user_can_allow_keys_to_change_partitions() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox(&postgres, "published_at timestamptz");
    write_records(Kafka::shared(), &outbox.name, "consistent_random", "KEY");
    outbox.set("ROUTE_ON_MOVED_KEYS", "continue").run("setup");
    outbox.sql.execute(ROWS);
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("kafka.partitioner").outcome, "warn");
    assert!(outbox.catch_up().stderr.contains("crc32"));
    assert!(moved_keys(&outbox) > 10);
}

#[test]
fn tail_shows_the_partition_and_the_first_difference_from_the_old_records() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = outbox(&postgres, "");
    write_records(kafka, &outbox.name, "consistent_random", "KEY");
    outbox.run("setup");
    let tail = |outbox: &ShortPayloadOutbox, arguments: &str| {
        let tail = outbox.walpost(arguments).spawn();
        let is_reading = "select exists (select from pg_stat_replication where application_name = 'walpost tail' and state <> 'startup')";
        wait_for(seconds(60), "tail to read", || outbox.sql.is_true(is_reading));
        outbox.sql.execute(&format!("truncate outbox_messages restart identity; {ROWS}"));
        let inserted = outbox.sql.value("select pg_current_wal_lsn()");
        let has_read = format!(
            "select not exists (select from pg_replication_slots where temporary and confirmed_flush_lsn < '{inserted}')"
        );
        wait_for(seconds(60), "tail to have the rows", || outbox.sql.is_true(&has_read));
        tail.sigterm();
        (tail.wait_exit(seconds(60)), tail.stdout())
    };
    let (code, report) = tail(&outbox, "tail --compare --records");
    assert!(
        code == 1 && report.contains("20 with a different record") && report.contains("in the partition of"),
        "{report}"
    );
    let (code, report) = tail(outbox.set("ROUTE_PARTITIONER", "crc32"), "tail --compare --records");
    assert!(code == 1 && report.contains("in the header message-id of message 1 "), "{report}");
    let (code, report) = tail(outbox.set("HEADERS_ID", "message-id"), "tail --compare --records");
    assert!(code == 0 && report.contains("20 with the same record"), "{report}");
    let first = outbox.records().into_iter().find(|record| record.key.as_deref() == Some(b"key-1")).expect("a record");
    let (_, lines) = tail(&outbox, "tail");
    assert!(lines.contains(&format!("{} [{}]  key=key-1  ", outbox.name, first.partition)), "{lines}");
}

#[test]
fn a_topic_on_a_slow_broker_is_not_taken_for_an_empty_one_slow() {
    let (kafka, postgres) = (Kafka::builder().proxied().start(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    kafka.create_topic(&outbox.name, 6, &[]);
    write_records(&kafka, &outbox.name, "consistent_random", "KEY");
    outbox.set("BROKERS", &kafka.proxied_bootstrap()).run("setup");
    outbox.sql.execute(ROWS);
    kafka.brokers()[0].proxy.as_ref().expect("a proxy").delay(Duration::from_millis(550));
    let relay = outbox.walpost("run").spawn();
    // On a busy machine, the sample can still time out, which the relay must then report.
    let has_reported = || ["crc32", "could not check"].iter().any(|text| relay.log().contains(text));
    wait_for(seconds(90), "the check of the topic", || has_reported() || relay.published() > 0);
    assert!(has_reported(), "{}", relay.log());
}
