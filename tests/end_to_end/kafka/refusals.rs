//! Kafka is frozen, starts late or refuses records, and the relay confirms nothing that was not delivered.

use kit::*;

/// This is the central guarantee: the relay confirms no LSN while nothing is delivered, despite keepalives, timers and
/// a kill.
#[test]
fn nothing_is_confirmed_while_the_broker_is_frozen_slow() {
    let kafka = Kafka::turn_on_one_broker();
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    let relay = outbox.fixture.walpost("run").env("WALPOST_FEEDBACK_INTERVAL", "200ms").spawn();
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    let walsender = postgres.walsender(&outbox.fixture.name);
    kafka.pause();
    let before = outbox.end_of_wal();
    outbox.insert(1..=100);
    let first = outbox.end_of_wal();
    outbox.sql.execute("create table busy (filler text)");
    let mut rounds = 0;
    wait_for(seconds(30), "the relay to report the stall", || {
        rounds += 1;
        outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 100)");
        assert!(!outbox.is_confirmed(&first), "the slot has passed the first row");
        // By then the WAL has grown enough for an idle slot to follow it.
        rounds > 20 && relay.state() == "stalled"
    });
    assert_eq!(
        postgres.walsender(&outbox.fixture.name),
        walsender,
        "a slow broker cut the session; it stood at {before}"
    );
    assert_eq!(relay.state(), "stalled");
    relay.kill9();
    kafka.resume();
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_contains(0..=100);
    relay.stop();
    let mut firsts = outbox.arrived();
    let mut seen = std::collections::HashSet::new();
    firsts.retain(|&number| seen.insert(number));
    assert_eq!(firsts, Vec::from_iter(0..=100), "first arrivals, in their order");
}

/// Kafka starts after the relay while rows are waiting. Each row arrives exactly once, and the relay needs no restart.
#[test]
fn every_row_arrives_if_kafka_starts_after_the_relay_slow() {
    let mut kafka = Kafka::start_own();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    kafka.stop();
    let workload = fixture.workload().rows(20_000);
    let expected = workload.run();
    let relay = fixture
        .walpost("run")
        .env("WALPOST_BROKERS", format!("127.0.0.1:{},{}", free_port(), kafka.bootstrap()))
        .spawn();
    wait_for(seconds(30), "a relay that names the broker", || {
        relay.get("/readyz").is_ok_and(|(code, said)| code == 503 && said.contains("127.0.0.1"))
    });
    let lines = relay.log().lines().count();
    hold(seconds(6), "the relay waits without logging each attempt", || {
        relay.is_running() && relay.log().lines().count() < lines + 15
    });
    kafka.start();
    relay.wait_published(expected.len() as u64, seconds(90));
    kafka.wait_arrived(&workload, &expected, seconds(90));
    relay.wait_streaming();
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// If an ACL is revoked under load, the relay names it and waits. Once it is granted again, each row arrives once and
/// in order.
#[test]
fn a_revoked_acl_is_named_and_waited_for_slow() {
    let (kafka, postgres) = (Kafka::shared_with_scram(), Postgres::start_major(MAJOR));
    let (outbox, user) = (NumberedOutbox::new(&postgres, kafka), kafka.add_user());
    kafka.grant(&user, "Read DescribeConfigs", &format!("{}*", outbox.topic));
    kafka.grant(&user, "Write", &outbox.topic);
    // A user who may not write to any topic gets no producer id, which causes a different error.
    kafka.grant(&user, "Write", "another");
    let relay = outbox.fixture.walpost("run").kafka_user(&user).spawn();
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    kafka.revoke(&user, &outbox.topic);
    outbox.insert(1..=50);
    let last_commit = outbox.end_of_wal();
    relay.wait_state("waiting_for_topic", seconds(60));
    let (ready, said) = relay.readyz();
    assert!(!ready && said.contains(&outbox.topic) && said.to_lowercase().contains("authori"), "{said}");
    assert_eq!(outbox.arrived(), [0]);
    let is_confirmed = outbox.is_confirmed(&last_commit);
    assert!(!is_confirmed || outbox.sql.number("select count(*) from walpost.parked_messages") == 50);
    kafka.grant(&user, "Write", &outbox.topic);
    outbox.insert([51]);
    outbox.wait_arrived(&Vec::from_iter(0..=51));
    relay.wait_streaming();
    relay.stop();
}

/// Before Kafka 3.7 such a topic rejects every record, and the producer retries silently.
#[test]
fn min_insync_replicas_above_the_replication_is_named_on_an_old_broker_slow() {
    let kafka = Kafka::builder().version("3.6.2").start();
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    kafka.alter_topic(&outbox.topic, &[("min.insync.replicas", "2")]);
    wait_for(seconds(60), "doctor's warning and remedy", || {
        let report = outbox.fixture.walpost("doctor").env("WALPOST_TOPIC", &outbox.topic).output(seconds(60)).stdout;
        let report = Vec::from_iter(report.split_whitespace()).join(" ");
        report.contains("before Kafka 3.7") && report.contains("--add-config min.insync.replicas=1")
    });
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert(0..20);
    relay.wait_state("stalled", seconds(60));
    wait_for(seconds(30), "the cause in the readiness probe", || {
        let (_, text) = relay.readyz();
        [&outbox.topic, "min.insync.replicas", "3.7"].iter().all(|part| text.contains(part))
    });
    assert!(outbox.arrived().is_empty());
    kafka.alter_topic(&outbox.topic, &[("min.insync.replicas", "1")]);
    outbox.wait_arrived(&Vec::from_iter(0..20));
    relay.wait_streaming();
    relay.stop();
}
