//! Brokers whose default is unclean leader election, which can lose acknowledged records.

use kit::*;

#[test]
fn doctor_warns_of_unclean_leader_election_and_created_topics_turn_it_off_slow() {
    let kafka = Kafka::builder().heap("256m").property("unclean.leader.election.enable=true").start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let walpost = |arguments: &str, topic: &str, create: &str| {
        fixture.walpost(arguments).env("WALPOST_TOPIC", topic).env("WALPOST_TOPICS_CREATE", create)
    };
    let warns = |topic: &str, create: &str| {
        walpost("doctor --json", topic, create).output(seconds(60)).stdout.contains("kafka.leader_election")
    };
    assert!(warns("missing", "broker"), "the brokers' default applies to a future topic");
    kafka.create_topic("inherits", 1, &[]);
    assert!(warns("inherits", "never"));
    kafka.create_topic("overrides", 1, &[("unclean.leader.election.enable", "false")]);
    assert!(!warns("overrides", "never"));

    fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'e', '1')",
    );
    walpost("run --until-caught-up", "created", "partitions=1,replication=1").succeeds(seconds(60));
    assert_eq!(kafka.count(&["created"]), 1);
    assert!(!warns("created", "never"));
}
