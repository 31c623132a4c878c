//! Under `on_poison = "stop"`, a row that can never be sent stops the relay, which stays up and names the row. Under
//! `"skip"` the row is skipped and logged. No other row is lost.

use kit::*;

const POISON_ID: &str = "00000000-0000-4000-8000-00000000dead";

fn poison(topic: &str) -> OutboxRow {
    OutboxRow {
        id: POISON_ID.into(),
        aggregate_type: "poisoned".into(),
        key: "key-1".into(),
        event_type: "Broken".into(),
        topic: topic.into(),
        payload: "{}".into(),
        headers: "{}".into(),
    }
}

/// Commits a poison message between valid rows, and runs one relay with `stop` and then another with `skip`.
#[track_caller]
fn stops_and_can_be_skipped(kafka: &Kafka, poison: &OutboxRow, word: &str) {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(100);
    let before = workload.run();
    insert(&fixture.sql(), TablePreset::Walpost, "outbox_messages", std::slice::from_ref(poison));
    let after = workload.run();

    let relay = fixture.walpost("run").env("WALPOST_ON_POISON", "stop").spawn();
    relay.wait_state("stopped", seconds(60));
    let (ready, sentence) = relay.readyz();
    assert!(!ready);
    let status = relay.status();
    let said = format!("{sentence} {status} {}", relay.log());
    assert!(said.contains(POISON_ID) && said.contains(word), "the row or its fault is not named: {sentence} {status}");
    assert_eq!(relay.metric("walpost_messages_failed_total", "").map(|failed| failed >= 1.0), Some(true));
    // The confirmed position stays before the poison message, so a restarted relay reads it again.
    relay.stop();
    let relay = fixture.walpost("run").env("WALPOST_ON_POISON", "stop").spawn();
    relay.wait_state("stopped", seconds(60));
    let one_shot = fixture.walpost("run --until-caught-up").env("WALPOST_ON_POISON", "stop");
    relay.stop();
    assert_eq!(one_shot.output(seconds(60)).code, 100);

    let skipping = fixture.walpost("run").env("WALPOST_ON_POISON", "skip").spawn();
    let expected: Vec<ExpectedRecord> = before.into_iter().chain(after).collect();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    // Rows of other topics may be in Kafka before the broker has refused this one.
    wait_for(seconds(20), "a skipped row that is counted", || {
        // Later rows that an earlier relay had sent are also counted as skipped.
        skipping.metric("walpost_messages_failed_total", "") == Some(1.0)
            && skipping.metric("walpost_messages_skipped_total", "").is_some_and(|count| count >= 1.0)
    });
    skipping.wait_log(POISON_ID, seconds(10));
    fixture.wait_slot_follows(seconds(20));
    skipping.stop();
    kafka.verify(&workload, &expected).assert_at_least_once();
}

#[test]
fn an_illegal_topic_name_stops_the_relay_or_is_skipped() {
    stops_and_can_be_skipped(Kafka::shared(), &poison("not a topic"), "not a topic");
}

#[test]
fn an_oversize_record_stops_the_relay_or_is_skipped() {
    let kafka = Kafka::shared();
    let topic = format!("small-{}", unique());
    kafka.create_topic(&topic, 1, &[("max.message.bytes", "100000")]);
    // The payload is random, so that compression cannot make it fit.
    let mut random = Random::new(1);
    let filler: String = (0..10_000).map(|_| format!("{:016x}", random.number())).collect();
    let large = OutboxRow { payload: format!("{{\"filler\": \"{filler}\"}}"), ..poison(&topic) };
    stops_and_can_be_skipped(kafka, &large, &topic);
}

#[test]
fn null_payloads_and_empty_keys_follow_the_settings() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("nulls-{}", unique());
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload) values
         ('a', 'gone', 'Deleted', '{topic}', null), ('a', '', 'NoKey', '{topic}', '{{}}'), ('a', 'kept', 'Kept', '{topic}', '{{}}')"
    ));
    fixture
        .walpost("run --until-caught-up")
        .env("WALPOST_ON_NULL_PAYLOAD", "tombstone")
        .env("WALPOST_ON_NULL_KEY", "allow")
        .succeeds(seconds(60));
    let seen = kafka.read(&[&topic]);
    assert_eq!(seen.len(), 3, "{seen:?}");
    let tombstone = seen.iter().find(|record| record.key.as_deref() == Some(b"gone")).expect("the tombstone");
    assert_eq!(tombstone.value, None);
    let keyless =
        seen.iter().find(|record| record.header("eventType").as_deref() == Some("NoKey")).expect("the keyless one");
    let id = keyless.header("id").expect("an id");
    assert_eq!(keyless.partition, partition(id.as_bytes(), kafka.partition_count(&topic)), "by the hash of its id");
}
