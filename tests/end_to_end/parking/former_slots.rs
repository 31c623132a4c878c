//! Parked messages outlive their slot. They stay visible, keep their place before the later rows of their keys, and
//! block no other key.

use kit::*;

/// These keys belong to more than one shard.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Inserts one row for each key in one transaction. The payload is the key, `label` and `bytes` random characters.
fn add(outbox: &ShortPayloadOutbox, label: &str, bytes: usize) {
    let noise = noise(&mut Random::new(1), bytes);
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_id, payload) select key, key || '{label} {noise}' from unnest(array{}) key",
        format!("{KEYS:?}").replace('"', "'")
    ));
}

fn listed(outbox: &ShortPayloadOutbox) -> usize {
    outbox.run("parked list --all --json").json()["messages"].as_array().expect("a list").len()
}

/// Lifts the topic's limit, retries everything, and checks the first arrival of each row and its token.
#[track_caller]
fn retry_and_expect(outbox: &ShortPayloadOutbox, labels: &[&str]) {
    Kafka::shared().alter_topic(&outbox.name, &[]);
    wait_for(seconds(60), "the retries", || {
        outbox.run("parked retry --all");
        outbox.catch_up();
        listed(outbox) == 0
    });
    for key in KEYS {
        let mut arrived = Vec::new();
        let mut tokens = Vec::new();
        for record in outbox.records().iter().filter(|record| record.key.as_deref() == Some(key.as_bytes())) {
            let label = String::from_utf8_lossy(&record.value.as_ref().expect("a value")[1..2]).into_owned();
            if !arrived.contains(&label) {
                arrived.push(label);
                tokens.extend(record.header("token"));
            }
        }
        assert_eq!(arrived, labels, "key {key}");
        assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "key {key}: {tokens:?}");
    }
}

#[test]
fn a_message_that_is_parked_while_the_old_slot_drains_blocks_only_its_key_slow() {
    let postgres = Postgres::start_major(MAJOR);
    // The rows of a transaction have the same message id, and in different shards also the same ordinals. Without an
    // integer id, cleanup depends on the receipts of the parked messages.
    let id =
        "id uuid primary key default gen_random_uuid(), message_id text not null default pg_current_xact_id()::text";
    let mut outbox =
        ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({id}, {EVENT_COLUMNS})"));
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    add(&outbox, "0", 0);
    outbox.catch_up();
    add(&outbox, "1", 9_000);
    outbox.run("setup --shards 3");
    add(&outbox, "2", 0);
    outbox.add("healthy");
    outbox.catch_up();
    assert_eq!((outbox.published().as_str(), listed(&outbox)), ("a0 b0 c0 d0 healthy", 8));
    retry_and_expect(&outbox, &["0", "1", "2"]);

    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "2000")]);
    add(&outbox, "3", 20_000);
    outbox.run("setup --shards 1");
    add(&outbox, "4", 0);
    outbox.catch_up();
    assert_eq!(listed(&outbox), 8);
    retry_and_expect(&outbox, &["0", "1", "2", "3", "4"]);
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    outbox.wait_in_table("true", "");
    relay.stop();
}

#[test]
fn a_message_that_a_recovery_of_the_old_slot_parks_is_not_overtaken() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.catch_up();
    add(&outbox, "1", 9_000);
    outbox.run("setup --shards 2");
    add(&outbox, "2", 0);
    outbox.sql.execute(&format!("select pg_drop_replication_slot('{}')", outbox.name));
    outbox.run("recover --yes");
    outbox.catch_up();
    assert_eq!(outbox.published(), "");
    retry_and_expect(&outbox, &["1", "2"]);
}

#[test]
fn a_gap_in_the_old_slot_can_be_accepted_and_its_rows_are_kept() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.catch_up();
    outbox.add("old");
    outbox.run("setup --shards 2");
    outbox.sql.execute(&format!("select pg_drop_replication_slot('{}')", outbox.name));
    let relay = outbox.walpost("run").spawn();
    relay.wait_state("lost", seconds(30));
    assert!(outbox.refuses("setup", 100).contains("walpost recover"));
    outbox.run("setup --accept-gap");
    outbox.add("new");
    outbox.wait_published("new");
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --older-than 1s --yes");
    assert_eq!(outbox.in_table("true"), "old");
}

#[test]
fn parked_messages_survive_a_teardown_and_any_later_setup_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    add(&outbox, "0", 0);
    add(&outbox, "1", 9_000);
    outbox.catch_up();
    // The second layout reuses the names of the first.
    for (setup, label) in [("setup --shards 2", "2"), ("setup --shards 3", "3"), ("setup", "4")] {
        let parked = listed(&outbox);
        assert!(outbox.run("teardown --yes").stdout.contains(&format!("{parked} parked messages")));
        assert_eq!(listed(&outbox), parked);
        assert_eq!(outbox.run("status --json --http off").json()["parked"]["messages"], parked);
        outbox.run(setup);
        outbox.run("setup --accept-gap");
        add(&outbox, label, 0);
        outbox.catch_up();
        assert_eq!((outbox.published().as_str(), listed(&outbox)), ("a0 b0 c0 d0", parked + KEYS.len()));
    }

    let former = outbox.name.clone();
    outbox.run("teardown --yes");
    outbox.set("SLOT", "renamed");
    assert!(outbox.run("setup").stdout.contains(&format!("--adopt-parked {former}")));
    assert!(outbox.walpost("doctor").output(seconds(60)).stdout.contains("slot.former"));
    outbox.run(&format!("setup --accept-gap --adopt-parked {former}"));
    add(&outbox, "5", 0);
    outbox.catch_up();
    retry_and_expect(&outbox, &["0", "1", "2", "3", "4", "5"]);
}

#[test]
fn a_retried_message_has_a_higher_token_than_a_duplicate_from_a_new_epoch() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add_too_large();
    outbox.catch_up();
    outbox.lose_slots();
    outbox.run("setup --accept-gap");
    outbox.add("later");
    outbox.catch_up();
    Kafka::shared().alter_topic(&outbox.name, &[]);
    wait_for(seconds(60), "the retry", || {
        outbox.run("parked retry --all");
        outbox.catch_up();
        listed(&outbox) == 0
    });
    let epoch = |record: &ConsumedRecord| record.header("token").expect("a token")[..10].to_owned();
    let epochs: Vec<String> = outbox.records().iter().map(epoch).collect();
    assert!(matches!(&epochs[..], [later, retried] if later == retried), "{epochs:?}");
}
