//! The relay switches to the direct producer when records queue, and keeps the order of each key meanwhile.

use std::time::Duration;

use kit::*;

const PARTITIONS: i32 = 24;

/// With five requests in flight on a connection, this delay makes librdkafka too slow for the workload.
fn delayed(kafka: Kafka) -> Kafka {
    for broker in kafka.brokers() {
        broker.proxy.as_ref().expect("a proxy").delay(Duration::from_millis(25));
    }
    kafka
}

#[test]
fn a_relay_that_must_keep_librdkafka_names_the_delay_and_keeps_the_order_slow() {
    let kafka = delayed(Kafka::turn_on_two_brokers());
    let postgres = Postgres::start_major(MAJOR);
    let mut fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    let workload = fixture.workload().writers(2).transactions_per_second(40);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let relay = fixture.walpost("run").producer(Producer::Librdkafka).spawn();
    relay.wait_streaming();

    let load = workload.start();
    wait_for(seconds(60), "the shortage of connections to be named", || {
        relay.metric("walpost_warning", "connection_shortage") == Some(1.0)
    });
    let expected = load.stop();
    let warning = relay.status()["warnings"][0].to_string();
    assert!(warning.contains("kafka.producer selects it") && warning.contains("auto"), "{warning}");
    wait_for(seconds(30), "doctor to repeat the advice", || {
        fixture.walpost("doctor --json").output(seconds(60)).stdout.contains("kafka.producer selects it")
    });
    kafka.wait_arrived(&workload, &expected, seconds(60));
    let acknowledgement = relay.status()["recent"]["acknowledgement_p50_seconds"].as_f64();
    assert!(acknowledgement.is_some_and(|seconds| seconds >= 0.05), "the proxies delay each round trip by 50 ms");
    assert_eq!(relay.status()["producers"]["direct"], false);
    relay.stop();
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert!(report.repeated.is_empty(), "{report}");
}

#[test]
fn the_direct_producer_replaces_librdkafka_under_load_without_duplicates_or_reordering_slow() {
    let kafka = delayed(Kafka::turn_on_two_brokers());
    let postgres = Postgres::start_major(MAJOR);
    let mut fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    let workload = fixture.workload().writers(2).transactions_per_second(40);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let start = || fixture.walpost("run").producer(Producer::Auto).spawn();
    let is_direct = |relay: &Walpost| relay.status()["producers"]["direct"] == true;
    let relay = start();
    relay.wait_streaming();
    assert!(!is_direct(&relay));

    let load = workload.start();
    wait_for(seconds(60), "the switch", || is_direct(&relay));
    assert!(relay.status()["producers"]["reason"].to_string().contains("kept waiting"));
    assert_eq!(relay.log().matches("the direct producer takes over").count(), 1);
    let committed = load.committed();
    wait_for(seconds(60), "more rows", || load.committed() > committed + 500);
    relay.stop();

    // Nothing is stored, so the next process makes the same decision again.
    let relay = start();
    relay.wait_log("the direct producer takes over", seconds(60));
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    assert_eq!(relay.metric("walpost_retries_total", "switch"), Some(1.0), "{}", relay.log_tail());
    relay.stop();
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert!(report.repeated.is_empty(), "{report}");
}

#[test]
#[ignore = "slow: each new relay waits 5 s for the requests of the killed one, and a broker is frozen past its timeout"]
fn a_switch_of_the_producer_survives_kills_and_a_frozen_broker() {
    let kafka = delayed(Kafka::turn_on_two_brokers());
    let postgres = Postgres::start_major(MAJOR);
    let mut fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    let workload = fixture.workload().writers(2).transactions_per_second(40).largest_transaction(10);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let proxy = kafka.brokers()[1].proxy.as_ref().expect("a proxy");
    let load = workload.start();
    let start_until_switch = || {
        let relay = fixture.walpost("run").producer(Producer::Auto).spawn();
        relay.wait_log("the direct producer takes over", seconds(120));
        relay
    };

    // The first relay dies during the drain or just after it, and the second one with the direct producer in use.
    start_until_switch().kill9();
    let relay = start_until_switch();
    wait_for(seconds(60), "the direct producer", || relay.status()["producers"]["direct"] == true);
    relay.wait_published(relay.published() + 100, seconds(60));
    relay.kill9();

    // The third reads back what its predecessor has sent, and loses a broker as it switches.
    let relay = start_until_switch();
    proxy.freeze();
    wait_for(seconds(120), "a failed delivery", || relay.metric("walpost_retries_total", "kafka") > Some(0.0));
    proxy.cut();
    proxy.resume();
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(120));
    assert!(relay.metric("walpost_messages_skipped_total", "") > Some(0.0), "nothing was read back");
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
#[ignore = "slow: starts two brokers of its own"]
fn two_shards_switch_their_producers_with_tls_and_scram_and_keep_them_under_a_quota() {
    let authority = CertificateAuthority::new("walpost tests");
    let builder = Kafka::builder().brokers(2).heap("256m").proxied();
    let builder = builder.secure(authority.issue(&["localhost", "127.0.0.1"]), &authority).property(
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PROXIED:SASL_SSL,SECURE:SASL_SSL\n\
         listener.name.proxied.scram-sha-256.sasl.jaas.config=\
         org.apache.kafka.common.security.scram.ScramLoginModule required;",
    );
    let kafka = delayed(builder.start());
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let workload = fixture.workload().writers(2).transactions_per_second(60).largest_transaction(10);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, 2 * PARTITIONS, &[]));
    let run = fixture.walpost("run").scram_user(&kafka, &authority).env("WALPOST_BROKERS", kafka.proxied_bootstrap());
    let relay = run.producer(Producer::Auto).spawn();
    relay.wait_streaming();

    let load = workload.start();
    let switches = |to: &str| relay.log().matches(&format!("{to} takes over")).count();
    wait_for(seconds(120), "both shards to switch", || switches("the direct producer") == 2);
    kafka.configure("users", SCRAM_USER, "producer_byte_rate=30000");
    let throttled = || relay.metric("walpost_kafka_throttled_seconds_total", "").unwrap_or_default();
    wait_for(seconds(120), "the quota to delay the relay", || throttled() > 30.0);
    let expected = load.stop();
    kafka.configure("users", SCRAM_USER, "producer_byte_rate=100000000");
    kafka.wait_arrived(&workload, &expected, seconds(120));
    assert_eq!((switches("the direct producer"), switches("librdkafka")), (2, 0), "{}", relay.log());
    relay.stop();
    kafka.verify_shards(2, &workload, &expected).assert_exactly_once();
}

#[test]
fn a_backlog_keeps_its_order_through_a_restart_and_is_followed_by_new_rows_slow() {
    let kafka = Kafka::turn_on_two_brokers();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(60_000).largest_transaction(1_000);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let mut expected = workload.run();
    let start = || fixture.walpost("run").producer(Producer::Librdkafka).spawn();
    let relay = start();
    relay.wait_published(5_000, seconds(120));
    relay.stop();

    let relay = start();
    let workload = workload.rows(1_000).largest_transaction(5);
    expected.extend(workload.run());
    kafka.wait_arrived(&workload, &expected, seconds(180));
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn the_direct_producer_replaces_librdkafka_in_a_large_backlog_but_not_in_a_small_one_slow() {
    let kafka = Kafka::turn_on_two_brokers();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let mut workload = fixture.workload().largest_transaction(1_000);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let mut expected = Vec::new();
    for (rows, switches) in [(10, 0), (50_000, 1)] {
        workload = workload.rows(rows);
        expected.extend(workload.run());
        let relay = fixture.walpost("run").producer(Producer::Auto).spawn();
        kafka.wait_arrived(&workload, &expected, seconds(120));
        assert_eq!(relay.log().matches("takes over").count(), switches, "{}", relay.log_tail());
        assert_eq!(relay.status()["producers"]["direct"], switches == 1);
        relay.stop();
    }
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn a_backlog_of_two_shards_keeps_its_order_around_a_parked_message_slow() {
    let kafka = Kafka::turn_on_two_brokers();
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    kafka.create_topic(&outbox.name, PARTITIONS, &[("max.message.bytes", "300000")]);
    outbox.set("BROKERS", &kafka.bootstrap()).run("setup --shards 2");
    let insert =
        |rows: &str| outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload) {rows}"));
    insert("select n % 500, n from generate_series(0, 39999) n");
    insert("select 7, string_agg(md5(n::text), '') from generate_series(1, 30000) n");
    insert("select n % 500, n from generate_series(40000, 59999) n");
    outbox.catch_up();

    let number = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap()).unwrap().parse::<usize>().unwrap();
    let mut by_key = vec![Vec::new(); 500];
    for record in kafka.read(&[&outbox.name]) {
        by_key[number(record.key)].push(number(record.value));
    }
    for (key, values) in by_key.into_iter().enumerate() {
        let end = if key == 7 { 40_000 } else { 60_000 };
        assert_eq!(values, (key..end).step_by(500).collect::<Vec<_>>());
    }
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 41);
}

#[test]
fn a_backfill_switches_on_a_slow_broker_that_lists_one_replica_slow() {
    let kafka = delayed(Kafka::builder().heap("256m").proxied().start());
    let postgres = Postgres::start_major(MAJOR);
    let mut fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    let workload = fixture.workload().rows(30_000).largest_transaction(1_000);
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let expected = workload.run();
    fixture.walpost("setup").succeeds(seconds(30));
    let backfill = fixture.walpost("backfill --where-unpublished --yes").producer(Producer::Auto);
    let output = backfill.succeeds(seconds(120));
    assert_eq!(output.stderr.matches("the direct producer takes over").count(), 1, "{output:?}");
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert!(report.repeated.is_empty(), "{report}");
}

#[test]
fn shards_recovery_and_replay_deliver_every_row_to_replicated_topics_slow() {
    let kafka = delayed(Kafka::turn_on_two_brokers());
    let postgres = Postgres::start_major(MAJOR);
    let mut fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let workload = fixture.workload().rows(2_000);
    let topics = workload.topics();
    topics.iter().for_each(|topic| kafka.create_topic(topic, PARTITIONS, &[]));
    let mut expected = workload.run();
    fixture.walpost("run --until-caught-up").succeeds(seconds(120));
    kafka.verify_shards(2, &workload, &expected).assert_exactly_once();

    fixture.sql().execute(&format!("select pg_drop_replication_slot('{}_1_0')", fixture.name));
    expected.extend(workload.run());
    fixture.walpost("recover --yes").succeeds(seconds(120));
    fixture.walpost("run --until-caught-up").succeeds(seconds(120));
    let report = kafka.verify_shards(2, &workload, &expected);
    report.assert_at_least_once();
    assert!(report.from_table > 0, "{report}");

    kafka.create_topic("replayed", PARTITIONS, &[]);
    fixture.walpost("replay --all --to replayed --yes").succeeds(seconds(120));
    let mut replayed: Vec<_> = kafka.read(&["replayed"]).iter().map(|record| record.header("id").unwrap()).collect();
    let mut committed: Vec<_> = expected.into_iter().map(|record| record.id).collect();
    replayed.sort();
    committed.sort();
    assert_eq!(replayed, committed);
}
