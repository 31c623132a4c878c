//! Topics that would lose acknowledged records with one disk, and topics that come back with the brokers' defaults.

use kit::*;

fn insert(fixture: &OutboxFixture, topic: &str, number: u32) {
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         values ('a', 'k', 'e', '{topic}', '{number}')"
    ));
}

fn values(kafka: &Kafka, topic: &str) -> String {
    let values = kafka.read(&[topic]).into_iter().flat_map(|record| record.value.expect("a value"));
    String::from_utf8(values.collect()).expect("digits")
}

/// Another test calls this with its cluster of three brokers, which takes long to start.
pub(super) fn assert_created_topics_need_two_disks(postgres: &Postgres, kafka: &Kafka) {
    let fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
    for (topic, config, least) in [("safe", "retention.ms=86400000", "2"), ("chosen", "min.insync.replicas=1", "1")] {
        insert(&fixture, topic, 1);
        let relay = fixture.walpost("run --until-caught-up --topics-create partitions=1,replication=-1");
        relay.env("WALPOST_TOPICS_CONFIG", config).succeeds(seconds(60));
        // A broker that is behind on the cluster's metadata reports the default.
        wait_for(seconds(30), &format!("min.insync.replicas = {least}"), || {
            kafka.topic_setting(topic, "min.insync.replicas") == least
        });
        assert_eq!(kafka.replica_counts(topic), [3]);
    }
}

#[test]
fn events_wait_until_their_topic_has_several_replicas_slow() {
    let kafka = Kafka::builder().brokers(2).heap("256m").property("default.replication.factor=1").start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    for topic in ["old", "accepted"] {
        kafka.create_topic_with_replicas(topic, &[&[1]]);
    }
    insert(&fixture, "accepted", 1);
    fixture.walpost("run --until-caught-up").env("WALPOST_TOPICS_ALLOW_SINGLE_REPLICA", "true").succeeds(seconds(60));
    assert_eq!(values(&kafka, "accepted"), "1");

    for (topic, number) in [("old", 1), ("old", 2), ("new", 1)] {
        insert(&fixture, topic, number);
    }
    let doctor = fixture.walpost("doctor --json");
    let inherited = doctor.output(seconds(60));
    assert!(!inherited.stdout.contains("kafka.replicas"), "commands follow the relay's choice: {inherited:?}");
    let check = doctor.env("WALPOST_TOPICS_ALLOW_SINGLE_REPLICA", "false").output(seconds(60)).check("kafka.replicas");
    assert!(check.outcome == "fail" && check.saw.contains("old") && check.saw.contains("accepted"), "{check:?}");

    let relay = fixture.walpost("run").spawn();
    relay.wait_published(1, seconds(60));
    assert_eq!(kafka.replica_counts("new"), [2; 4], "the brokers' number of partitions, with a replica on each broker");
    relay.wait_status(seconds(60), "the events to be parked, and both remedies", |status| {
        let remedy = status["remedy"].as_str()?;
        let names_both = remedy.contains("kafka-reassign-partitions.sh") && remedy.contains("allow_single_replica");
        (names_both && status["parked"]["messages"] == 2).then_some(())
    });
    assert_eq!(values(&kafka, "old"), "");
    kafka.reassign("old", &[1, 2]);
    relay.wait_published(3, seconds(60));
    assert_eq!(values(&kafka, "old"), "12");
    // A topic in use keeps its events.
    insert(&fixture, "accepted", 2);
    relay.wait_published(4, seconds(60));
    relay.wait_status(seconds(60), "the warning", |status| {
        status["warnings"].as_array()?.iter().any(|warning| warning["name"] == "single_replica").then_some(())
    });
    relay.stop();

    let relay = fixture.walpost("run --topics-create partitions=1,replication=1").spawn();
    insert(&fixture, "unsafe", 1);
    relay.wait_log("topics.create would give it a single replica", seconds(60));
    assert!(!kafka.topics().contains(&"unsafe".to_owned()));
    relay.kill9();
}

#[test]
fn a_deleted_topic_without_new_events_stays_deleted() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run -X topic.metadata.refresh.interval.ms=500").spawn();
    insert(&fixture, &fixture.name, 1);
    relay.wait_published(1, seconds(40));
    kafka.delete_topic(&fixture.name);
    hold(seconds(3), "the topic stays deleted", || !kafka.topics().contains(&fixture.name));
    relay.stop();
}
