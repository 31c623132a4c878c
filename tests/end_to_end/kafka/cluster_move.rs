//! Kafka gets another address or is replaced by another cluster while applications write, following the steps in the
//! manual.

use std::collections::{HashMap, HashSet};

use kit::*;

#[test]
fn a_relay_moves_to_another_cluster_and_no_row_is_left_between_them_slow() {
    let (old, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let new = Kafka::builder().cluster_id("d2FscG9zdC10ZXN0LTAwMg").start();
    let fixture = OutboxFixture::new(&postgres, old, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(200, seconds(60));
    relay.stop();
    // Reaching the same cluster through another address needs no action from the operator.
    let renamed = fixture.brokers.replace("127.0.0.1", "localhost");
    assert_ne!(renamed, fixture.brokers);
    let relay = fixture.walpost("run").env("WALPOST_BROKERS", renamed).spawn();
    relay.wait_published(200, seconds(60));
    relay.stop();

    let at_new = |arguments: &str| fixture.walpost(arguments).env("WALPOST_BROKERS", new.bootstrap());
    let relay = at_new("run").spawn();
    wait_for(seconds(40), "a refusal with its remedy", || {
        relay.get("/readyz").is_ok_and(|(code, said)| code == 503 && said.contains("setup --adopt"))
    });
    let doctor = at_new("doctor --json").output(seconds(60));
    assert_eq!((doctor.code, doctor.check("kafka.cluster").outcome.as_str()), (1, "fail"));
    at_new("setup --adopt").succeeds(seconds(30));
    // The running relay resumes without a restart.
    relay.wait_published(200, seconds(60));
    let committed = load.stop();
    let topics = workload.topics();
    let topics = topics.each_ref().map(String::as_str);
    let in_old = ids(&old.read(&topics));
    let (before, after): (Vec<ExpectedRecord>, Vec<ExpectedRecord>) =
        committed.into_iter().partition(|row| in_old.contains(&row.id));
    new.wait_arrived(&workload, &after, seconds(60));
    relay.stop();

    old.verify(&workload, &before).assert_exactly_once();
    new.verify(&workload, &after).assert_exactly_once();
    let mut last = HashMap::new();
    for row in &before {
        let last = last.entry((&row.topic, &row.key)).or_insert(0);
        *last = row.sequence.max(*last);
    }
    let is_later = |row: &ExpectedRecord| last.get(&(&row.topic, &row.key)).is_none_or(|last| row.sequence > *last);
    assert!(after.iter().all(is_later), "a consumer that reads the old cluster to its end first has each key in order");

    // The old cluster is gone, and so are the records that had not been consumed from it.
    at_new("replay --all --yes").succeeds(seconds(60));
    let in_new = ids(&new.read(&topics));
    assert!(before.iter().chain(&after).all(|row| in_new.contains(&row.id)));
}

fn ids(records: &[ConsumedRecord]) -> HashSet<String> {
    records.iter().filter_map(|record| record.header("id")).collect()
}

/// A reconnection to Postgres replaces the producer and reads the topics back, so every kind of client bootstraps again.
#[test]
fn new_clients_stay_with_the_cluster_when_the_bootstrap_address_fails_or_leads_elsewhere_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let other = Kafka::builder().cluster_id("d2FscG9zdC10ZXN0LTAwMg").heap("256m").start();
    let port =
        |kafka: &Kafka| kafka.bootstrap().rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a port");
    let bootstrap = Proxy::before(port(kafka));
    let mut outbox = NumberedOutbox::new(&postgres, kafka);
    other.create_topic(&outbox.topic, 1, &[]);
    outbox.fixture.brokers = format!("127.0.0.1:{}", bootstrap.port);
    let relay = outbox.fixture.walpost("run").spawn();
    let reconnect_and_insert = |upstream: u16, number: u64| {
        bootstrap.lead_to(upstream);
        let walsender = postgres.walsender(&outbox.fixture.name).expect("a walsender");
        outbox.sql.execute(&format!("select pg_terminate_backend({walsender}, 10000)"));
        outbox.insert([number]);
    };
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);

    // Nothing listens on this port.
    reconnect_and_insert(free_port(), 2);
    outbox.wait_arrived(&[1, 2]);

    reconnect_and_insert(port(&other), 3);
    wait_for(seconds(60), "a stall with its remedy", || relay.readyz().1.contains("setup --adopt"));
    bootstrap.lead_to(port(kafka));
    outbox.wait_arrived(&[1, 2, 3]);
    relay.stop();
    assert_eq!(other.count(&[&outbox.topic]), 0);
}
