//! A message that cannot be sent is parked, later messages of its key wait behind it, and all other keys continue.
//! Parked messages survive restarts until an operator retries or discards them.

use serde_json::Value;

use kit::*;

/// An outbox whose topic rejects records above 5,000 bytes.
struct ParkingFixture {
    fixture: OutboxFixture,
    topic: String,
    sql: Sql,
}

const ROOM: usize = 5_000;
const TOO_LARGE: usize = 20_000;

impl ParkingFixture {
    fn new(kafka: &Kafka, postgres: &Postgres) -> ParkingFixture {
        let fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
        let topic = format!("parked-{}", unique());
        kafka.create_topic(&topic, 2, &[("max.message.bytes", &ROOM.to_string())]);
        let sql = fixture.sql();
        ParkingFixture { fixture, topic, sql }
    }

    /// Inserts one row whose payload holds `number` and `bytes` bytes of padding.
    fn insert(&self, key: &str, number: usize, bytes: usize) {
        let noise = noise(&mut Random::new(number as u64), bytes);
        self.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', '{key}', 'e', '{}', '{{\"n\": {number}, \"noise\": \"{noise}\"}}')",
            self.topic
        ));
    }

    /// Returns the numbers that arrived for a key, in order.
    fn arrived(&self, kafka: &Kafka, key: &str) -> Vec<u64> {
        let records = kafka.read(&[&self.topic]);
        let of_key = records.iter().filter(|record| record.key.as_deref() == Some(key.as_bytes()));
        let number = |record: &ConsumedRecord| {
            let value: Value = serde_json::from_slice(record.value.as_deref().unwrap_or_default()).expect("JSON");
            value["n"].as_u64().expect("a number")
        };
        of_key.map(number).collect()
    }

    fn list(&self, arguments: &str) -> Vec<Value> {
        let output = self.fixture.walpost(&format!("parked list --json {arguments}")).succeeds(seconds(20));
        let whole: Value = serde_json::from_str(&output.stdout).expect("JSON");
        whole["messages"].as_array().expect("a list").clone()
    }

    fn wait_parked(&self, relay: &Walpost, messages: u64) {
        wait_for(seconds(40), &format!("{messages} parked messages"), || {
            relay.try_status().is_some_and(|status| status["parked"]["messages"].as_u64() == Some(messages))
        });
    }
}

#[test]
fn a_parked_message_blocks_only_its_key_until_it_is_retried() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let relay = parking.fixture.walpost("run").spawn();
    parking.insert("a", 1, 10);
    parking.insert("a", 2, TOO_LARGE);
    for number in 3..20 {
        parking.insert("a", number, 10);
        parking.insert("b", number, 10);
    }
    wait_for(seconds(40), "the row of the other key", || parking.arrived(kafka, "b").len() == 17);
    parking.wait_parked(&relay, 18);
    assert_eq!(parking.arrived(kafka, "a"), [1]);
    assert!(relay.readyz().0, "a parked message does not stop the relay");
    assert_eq!(relay.status()["parked"]["keys"], 1);
    parking.fixture.wait_slot_follows(seconds(20));

    // Parked messages survive a crash, even if their position has not been confirmed yet.
    relay.kill9();
    let relay = parking.fixture.walpost("run").spawn();
    parking.insert("a", 20, 10);
    parking.insert("b", 20, 10);
    wait_for(seconds(40), "the row of the other key", || parking.arrived(kafka, "b").contains(&20));
    parking.wait_parked(&relay, 19);
    assert_eq!(parking.arrived(kafka, "a"), [1]);

    let listed = parking.list("");
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!((&listed[0]["state"], &listed[0]["reason"]), (&"parked".into(), &"too_large".into()));
    assert_eq!((&listed[0]["key"], &listed[0]["behind"]), (&"a".into(), &18.into()));
    assert_eq!(parking.list("--all").len(), 19);
    let id = listed[0]["id"].as_i64().expect("an id");
    let text = parking.fixture.walpost("parked list").succeeds(seconds(20)).stdout;
    let remedy = format!("--entity-name {} --add-config max.message.bytes=", parking.topic);
    assert!(text.contains(&remedy) && text.contains(&format!("walpost parked retry {id}\n")), "{text}");
    let shown = parking.fixture.walpost(&format!("parked show {id} --json")).succeeds(seconds(20));
    let shown: Value = serde_json::from_str(&shown.stdout).expect("JSON");
    assert!(shown["value"].as_str().is_some_and(|value| value.len() > TOO_LARGE), "the whole message is kept");

    // If the message is rejected again, it stays parked, and so do the messages behind it.
    parking.fixture.walpost(&format!("parked retry {id}")).succeeds(seconds(20));
    wait_for(seconds(40), "a second refusal", || parking.list("")[0]["attempts"] == 1);
    assert_eq!(parking.arrived(kafka, "a"), [1]);

    kafka.alter_topic(&parking.topic, &[("max.message.bytes", "100000")]);
    parking.fixture.walpost("parked retry --all").succeeds(seconds(20));
    wait_for(seconds(40), "all rows of the key", || parking.arrived(kafka, "a").len() == 20);
    parking.wait_parked(&relay, 0);
    parking.insert("a", 21, 10);
    wait_for(seconds(40), "the key to be published again", || parking.arrived(kafka, "a").len() == 21);
    assert_eq!(parking.arrived(kafka, "a"), Vec::from_iter(1..=21));
    let origins = kafka.read(&[&parking.topic]);
    let of_parked = origins.iter().filter(|record| record.header("origin").as_deref() == Some("parked")).count();
    assert_eq!(of_parked, 19);
    relay.stop();
}

#[test]
fn messages_behind_a_discarded_one_are_published() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let relay = parking.fixture.walpost("run").spawn();
    for (number, bytes) in [(1, TOO_LARGE), (2, 10), (3, TOO_LARGE), (4, 10)] {
        parking.insert("a", number, bytes);
    }
    parking.wait_parked(&relay, 4);
    let first = parking.list("")[0]["id"].as_i64().expect("an id");
    assert_eq!(
        parking.fixture.walpost(&format!("parked discard {first}")).output(seconds(20)).code,
        2,
        "without --yes"
    );
    assert_eq!(parking.fixture.walpost("parked discard 999999 --yes").output(seconds(20)).code, 1, "no such message");
    parking.fixture.walpost(&format!("parked discard {first} --yes")).succeeds(seconds(20));
    // The second message is published, and the third turns out to be too large as well.
    wait_for(seconds(40), "the second message", || parking.arrived(kafka, "a") == [2]);
    wait_for(seconds(40), "the third message to be rejected and block its queue", || {
        parking.list("").iter().any(|message| message["state"] == "parked" && message["behind"] == 1)
    });
    parking.fixture.walpost("parked discard --all --yes").succeeds(seconds(20));
    wait_for(seconds(40), "the fourth message", || parking.arrived(kafka, "a") == [2, 4]);
    parking.wait_parked(&relay, 0);
    relay.stop();
}

/// A row that cannot be converted into a record is parked too. A retry converts it if the settings then allow that.
#[test]
fn a_row_that_cannot_be_converted_to_a_record_is_parked() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let relay = parking.fixture.walpost("run").spawn();
    let insert = |key: &str, payload: &str, headers: &str| {
        parking.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, headers)
             values ('a', '{key}', 'e', '{}', {payload}, '{headers}')",
            parking.topic
        ));
    };
    insert("a", "null", "{}");
    parking.insert("a", 2, 10);
    insert("", "'{\"n\": 3}'", "{}");
    insert("c", "'{\"n\": 4}'", "[1]");
    parking.insert("d", 5, 10);
    parking.wait_parked(&relay, 4);
    wait_for(seconds(20), "the valid row", || parking.arrived(kafka, "d") == [5]);
    assert_eq!(parking.arrived(kafka, "a"), [0; 0]);
    let mut reasons: Vec<String> =
        parking.list("").iter().map(|message| message["reason"].as_str().unwrap_or_default().to_owned()).collect();
    reasons.sort();
    assert_eq!(reasons, ["bad_headers", "null_key", "null_payload"]);
    relay.stop();
    // A retry under settings that skip the row keeps it parked, and still names the payload as the reason.
    let relay = parking.fixture.walpost("run").env("WALPOST_ON_NULL_PAYLOAD", "skip").spawn();
    parking.fixture.walpost(&format!("parked retry {}", parking.list("")[0]["id"])).succeeds(seconds(20));
    wait_for(seconds(20), "the retry", || parking.list("")[0]["attempts"] == 1);
    assert_eq!(parking.list("")[0]["reason"], "null_payload");
    relay.stop();
    let relay = parking
        .fixture
        .walpost("run")
        .env("WALPOST_ON_NULL_PAYLOAD", "tombstone")
        .env("WALPOST_ON_NULL_KEY", "allow")
        .spawn();
    parking.fixture.walpost("parked retry --all").succeeds(seconds(20));
    parking.wait_parked(&relay, 1);
    let records = kafka.read(&[&parking.topic]);
    let of_a: Vec<bool> = records
        .iter()
        .filter(|record| record.key.as_deref() == Some(b"a"))
        .map(|record| record.value.is_none())
        .collect();
    assert_eq!(of_a, [true, false], "the tombstone, then what waited behind it");
    assert_eq!(parking.arrived(kafka, ""), [3]);
    wait_for(seconds(20), "the row that still fails", || parking.list("")[0]["attempts"] == 1);
    relay.stop();
}

/// Rows 1 to 3 are parked because their topic cannot be determined. They are published once they have a topic and an
/// operator retries them.
#[test]
fn a_row_that_was_parked_without_a_topic_holds_its_key_once_it_has_one() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let insert = |key: &str, number: u32| {
        parking.sql.execute(&format!(
            r#"insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
               values ('App\Order', '{key}', 'e', '{{"n": {number}}}')"#
        ));
    };
    let relay = parking.fixture.walpost("run").spawn();
    (1..=3).for_each(|number| insert("a", number));
    parking.wait_parked(&relay, 3);
    assert!(parking.list("").iter().all(|message| message["reason"] == "bad_topic"));
    relay.stop();

    let relay = parking.fixture.walpost("run").env("WALPOST_TOPIC", &parking.topic).spawn();
    [("a", 4), ("a", 5), ("b", 6)].iter().for_each(|(key, number)| insert(key, *number));
    wait_for(seconds(40), "the row of the other key", || parking.arrived(kafka, "b") == [6]);
    parking.wait_parked(&relay, 5);
    parking.fixture.walpost("parked retry --all").succeeds(seconds(20));
    wait_for(seconds(40), "all rows of the key", || parking.arrived(kafka, "a").len() == 5);
    assert_eq!(parking.arrived(kafka, "a"), [1, 2, 3, 4, 5]);
    parking.wait_parked(&relay, 0);
    relay.stop();
}

#[test]
fn a_row_without_an_id_holds_its_key() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let (sql, topic) = (fixture.sql(), format!("parked-{}", unique()));
    kafka.create_topic(&topic, 1, &[]);
    sql.execute(
        "drop table outbox_messages;
         create table outbox_messages (event_id uuid, aggregate_type text, aggregate_id text, event_type text, payload text)",
    );
    let walpost = |arguments| {
        fixture.walpost(arguments).env("WALPOST_COLUMNS_MESSAGE_ID", "event_id").env("WALPOST_TOPIC", &topic)
    };
    walpost("setup").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    for (id, key, number) in [("null", "a", 1), ("gen_random_uuid()", "a", 2), ("gen_random_uuid()", "b", 3)] {
        sql.execute(&format!("insert into outbox_messages values ({id}, 'o', '{key}', 'e', '{{\"n\": {number}}}')"));
    }
    let parking = ParkingFixture { fixture: fixture.clone(), topic: topic.clone(), sql };
    wait_for(seconds(40), "the row of the other key", || parking.arrived(kafka, "b") == [3]);
    parking.wait_parked(&relay, 2);
    assert_eq!(parking.arrived(kafka, "a"), [0; 0]);
    parking.fixture.walpost("parked discard --all --yes").succeeds(seconds(20));
    wait_for(seconds(40), "the messages that were queued behind it", || parking.arrived(kafka, "a") == [2]);
    relay.stop();
}

#[test]
fn the_relay_stops_at_the_parking_limit_and_continues_below_it() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let relay = parking.fixture.walpost("run").env("WALPOST_PARKED_MAX_ROWS", "3").spawn();
    parking.insert("a", 1, TOO_LARGE);
    for number in 2..6 {
        parking.insert("a", number, 10);
    }
    parking.insert("b", 6, 10);
    relay.wait_state("stopped", seconds(40));
    assert!(relay.readyz().1.contains("parked.max_rows"), "{:?}", relay.readyz());
    assert_eq!(parking.arrived(kafka, "b"), [0; 0], "the position is frozen");
    parking.fixture.walpost("parked discard --all --yes").succeeds(seconds(20));
    relay.wait_streaming();
    wait_for(seconds(40), "all other rows", || {
        parking.arrived(kafka, "a") == [2, 3, 4, 5] && parking.arrived(kafka, "b") == [6]
    });
    relay.stop();
}

#[test]
fn dead_letters_carry_the_reason_and_block_no_key() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let parking = ParkingFixture::new(kafka, &postgres);
    let letters = format!("letters-{}", unique());
    kafka.create_topic(&letters, 1, &[]);
    let run = parking
        .fixture
        .walpost("run")
        .env("WALPOST_ON_POISON", "dead_letter")
        .env("WALPOST_DEAD_LETTER_TOPIC", &letters);
    let relay = run.spawn();
    for (number, bytes) in [(1, 10), (2, TOO_LARGE), (3, 10)] {
        parking.insert("a", number, bytes);
    }
    parking.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, headers)
         values ('a', 'b', 'e', '{}', '{{\"n\": 4}}', '[1]')",
        parking.topic
    ));
    wait_for(seconds(40), "the rows that can be sent", || parking.arrived(kafka, "a") == [1, 3]);
    wait_for(seconds(40), "the dead letters", || kafka.count(&[&letters]) == 2);
    let mut seen = kafka.read(&[&letters]);
    // The records have different keys, so their order is not guaranteed.
    seen.sort_by_key(|record| record.key.clone());
    let said = |name: &str| seen.iter().map(|record| record.header(name).unwrap_or_default()).collect::<Vec<_>>();
    assert_eq!(said("dead_letter.reason"), ["too_large", "bad_headers"]);
    assert_eq!(said("dead_letter.topic"), [parking.topic.as_str(), &parking.topic]);
    assert!(said("dead_letter.error").iter().all(|error| !error.is_empty()));
    assert_eq!(seen[0].key.as_deref(), Some(b"a".as_slice()));
    assert!(seen[0].value.as_ref().is_some_and(|value| value.len() > TOO_LARGE));
    parking.fixture.wait_slot_follows(seconds(20));
    relay.stop();
}
