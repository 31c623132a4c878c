//! Tests when a ring of partitions turns, and which of its partitions are emptied. The age is one hour.

use serde_json::{Value, json};
use walpost::commands::setup::{OptionalObject, PartitionBy, SetupArgs};
use walpost::database::catalog::slot;

use super::database::*;
use super::outbox::*;

const RING: &str = include_str!("../../sql/001_outbox_table_ring.sql");

async fn add(outbox: &TestOutbox, name: &str, minutes: i32) {
    let row = format!(
        "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, created_at) \
         VALUES ('order', 'k', '{name}', now() - interval '{minutes} min')"
    );
    outbox.sql(&row).await;
}

async fn turn_to(outbox: &TestOutbox, position: u32) {
    outbox.sql(&format!("SELECT setval('outbox_messages_ring', {position})")).await;
}

async fn prune(outbox: &TestOutbox) -> Value {
    outbox.prune("--yes").await.unwrap()
}

/// Returns what `doctor` has seen in the ring, or nothing if the check passes.
async fn complaint(outbox: &TestOutbox) -> String {
    let mut settings = outbox.settings.clone();
    settings.main.prune.older_than = Some(std::time::Duration::from_secs(3600));
    let checks = outbox.doctor(&settings).await.into_iter();
    checks.filter(|check| check.name == "table.ring").map(|check| check.saw).collect()
}

#[tokio::test]
async fn the_ring_turns_to_the_next_empty_partition_when_its_first_row_is_a_sixth_of_the_age_old() {
    let outbox = TestOutbox::new("ring_turns", &format!("{RING} COMMENT ON TABLE outbox_messages IS 'Events'")).await;
    add(&outbox, "young", 9).await;
    assert_eq!(prune(&outbox).await["turned_to"], Value::Null);
    turn_to(&outbox, 6).await;
    add(&outbox, "future", -600).await;
    add(&outbox, "due", 25).await;
    assert!(complaint(&outbox).await.contains("has stopped turning"));
    assert_eq!(outbox.prune("--dry-run").await.unwrap()["would_turn_to"], "outbox_messages_r7");

    // Inserts would fail in a position without a partition, and the first partition has a row.
    outbox.sql("DROP TABLE outbox_messages_r7").await;
    outbox.sql("UPDATE walpost.checkpoint SET state = 'recovering'").await;
    outbox.prune("--yes").await.unwrap_err();
    add(&outbox, "next", 0).await;
    assert_eq!(outbox.value("next", "tableoid::regclass").await, "outbox_messages_r1");
    assert!(complaint(&outbox).await.contains("no ordinary partition for the position 7"));
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_full_ring_names_the_cause_and_turns_again_with_any_minimum_of_its_sequence() {
    let outbox = TestOutbox::new(
        "ring_full",
        &format!("{RING} ALTER SEQUENCE outbox_messages_ring MINVALUE 100 START 100 RESTART"),
    )
    .await;
    for position in 0..8 {
        turn_to(&outbox, 104 + position).await;
        add(&outbox, &format!("r{position}"), 30).await;
    }
    assert!(complaint(&outbox).await.ends_with("no other partition is empty or old enough"));
    outbox.update("r2", "created_at = now() - interval '90 min'").await;
    assert!(complaint(&outbox).await.ends_with("has stopped emptying: outbox_messages_r2 is overdue"));
    outbox.confirm().await;
    assert_eq!(prune(&outbox).await["turned_to"], "outbox_messages_r2");
    add(&outbox, "next", 0).await;
    assert_eq!(outbox.value("next", "tableoid::regclass").await, "outbox_messages_r2");
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_partition_is_emptied_only_if_it_is_not_current_and_all_rows_are_old_and_have_evidence() {
    let outbox = TestOutbox::new("ring_empties", RING).await;
    let partitions =
        [&[("gone", 70)][..], &[("parked", 70), ("beside", 70)], &[("young", 50), ("behind", 70)], &[("last", 50)]];
    for (position, rows) in (0..).zip(partitions) {
        turn_to(&outbox, position).await;
        for (name, minutes) in rows {
            add(&outbox, name, *minutes).await;
        }
    }
    outbox.park("parked").await;
    outbox.publish("young").await;
    turn_to(&outbox, 5).await;
    add(&outbox, "current", 70).await;
    outbox.confirm().await;
    turn_to(&outbox, 4).await;
    add(&outbox, "unconfirmed", 70).await;
    turn_to(&outbox, 5).await;

    assert_eq!(outbox.prune("--dry-run").await.unwrap()["would_empty"], json!(["outbox_messages_r0"]));
    let report = prune(&outbox).await;
    assert_eq!((&report["emptied"], &report["deleted"]), (&json!(["outbox_messages_r0"]), &json!(0)));
    let reasons = Vec::from_iter(report["kept_partitions"].as_array().unwrap().iter().map(|kept| &kept["reason"]));
    let unpublished = "it contains rows that are not known to be in Kafka";
    assert_eq!(reasons, [unpublished, "it contains rows that are not old enough", unpublished]);
    assert_eq!(outbox.names().await, "parked beside young behind last current unconfirmed");
    assert!(complaint(&outbox).await.contains("has stopped emptying: outbox_messages_r1"));

    outbox.publish("unconfirmed").await;
    assert_eq!(prune(&outbox).await["emptied"], json!(["outbox_messages_r4", "outbox_messages_r5"]));
    outbox.prune("--yes --key k").await.unwrap();
    assert_eq!(outbox.names().await, "parked young last");
    outbox.clean_up().await;
}

#[tokio::test]
async fn rows_are_deleted_at_twice_the_age_if_no_partition_can_be_emptied() {
    let outbox = TestOutbox::new("ring_leftovers", RING).await;
    add(&outbox, "twice", 125).await;
    add(&outbox, "parked", 125).await;
    add(&outbox, "once", 115).await;
    outbox.park("parked").await;
    turn_to(&outbox, 1).await;
    outbox.confirm().await;
    assert_eq!(prune(&outbox).await["kept_partitions"][0]["name"], "outbox_messages_r0");
    assert_eq!(outbox.names().await, "parked once");

    outbox.sql("ALTER SEQUENCE outbox_messages_ring OWNED BY NONE").await;
    assert!(complaint(&outbox).await.contains("is not a ring"));
    assert_eq!(prune(&outbox).await["deleted"], 1);
    outbox.clean_up().await;
}

#[tokio::test]
async fn rows_are_deleted_one_by_one_at_their_age_if_anything_could_notice_a_truncation() {
    let noop = "CREATE FUNCTION noop() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';";
    let outbox = TestOutbox::new("ring_observers", &format!("{RING} {noop}")).await;
    outbox.sql("SELECT pg_create_logical_replication_slot('ring_subscriber', 'pgoutput')").await;
    let trigger = |event: &str, table: &str| {
        let creation = format!("CREATE TRIGGER t AFTER {event} ON {table} EXECUTE FUNCTION noop()");
        (creation, format!("DROP TRIGGER t ON {table}"))
    };
    let publication = |rest: &str| (format!("CREATE PUBLICATION p FOR {rest}"), "DROP PUBLICATION p".to_owned());
    let foreign_key =
        "CREATE TABLE notes (id bigint, part smallint, FOREIGN KEY (id, part) REFERENCES outbox_messages)";
    for ((creation, removal), notices) in [
        (trigger("DELETE", "outbox_messages"), true),
        (trigger("TRUNCATE", "outbox_messages_r0"), true),
        (trigger("INSERT OR TRUNCATE", "outbox_messages"), false),
        ((foreign_key.to_owned(), "DROP TABLE notes".to_owned()), true),
        (publication("TABLE outbox_messages WITH (publish_via_partition_root)"), true),
        (publication("ALL TABLES WITH (publish = 'insert, truncate')"), true),
        (publication("ALL TABLES"), false),
    ] {
        turn_to(&outbox, 0).await;
        add(&outbox, "old", 70).await;
        turn_to(&outbox, 1).await;
        outbox.sql(&creation).await;
        outbox.confirm().await;
        let report = prune(&outbox).await;
        assert_eq!(report["deleted"], u64::from(notices), "{creation}");
        assert_eq!(report["emptied"] == json!([]), notices, "{creation}");
        assert_eq!(complaint(&outbox).await, "");
        outbox.sql(&removal).await;
    }
    slot::drop(&outbox.client, "ring_subscriber").await.unwrap();
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_ring_turns_when_ordinary_rows_follow_a_hundred_from_the_future() {
    let outbox = TestOutbox::new("ring_future", RING).await;
    for _ in 0..100 {
        add(&outbox, "future", -600_000).await;
    }
    assert_eq!(prune(&outbox).await["turned_to"], Value::Null);
    add(&outbox, "ordinary", 0).await;
    assert_eq!(prune(&outbox).await["turned_to"], "outbox_messages_r1");
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_last_rows_of_all_slots_follow_an_emptied_partition_unless_their_file_is_outdated() {
    let outbox = TestOutbox::new("ring_files", RING).await;
    add(&outbox, "old", 70).await;
    turn_to(&outbox, 1).await;
    outbox.confirm().await;
    let last_rows = "INSERT INTO walpost.last_rows \
         SELECT slot, 'outbox_messages'::regclass, jsonb_build_object('file', pg_relation_filenode(part::regclass)::int8) \
         FROM (VALUES ('a', 'outbox_messages_r7'), ('b', 'outbox_messages_r7'), ('c', 'outbox_messages_r6')) rows (slot, part)";
    outbox.sql(last_rows).await;
    assert_eq!(prune(&outbox).await["emptied"], json!(["outbox_messages_r0"]));
    let partitions =
        "SELECT pg_filenode_relation(0, (last_row ->> 'file')::oid) FROM walpost.last_rows ORDER BY slot_name";
    assert_eq!(outbox.list(partitions, &[]).await, "outbox_messages_r0 outbox_messages_r0 outbox_messages_r6");
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_writer_needs_only_insert_and_a_scheduled_event_enters_the_current_partition() {
    let database = TestDatabase::new("ring_writers").await;
    // The names of the partitions must be quoted and shortened.
    let table = format!("\"O'{}\"", "é".repeat(30));
    let mut settings = database.settings();
    settings.main.name = table.clone();
    let ring = SetupArgs { partition_by: Some(PartitionBy::Ring), ..create_table() };
    let record = SetupArgs { install: vec![OptionalObject::Record], ..ring.clone() };
    database.setup_with(&settings, &record).await.0.unwrap();
    let sequence = database.one("SELECT oid::text FROM pg_class WHERE relname LIKE '%\\_ring'").await;
    let columns = "(aggregate_type, aggregate_id, event_type";
    // The role disappears with the session's transaction.
    database.sql(&format!("BEGIN; CREATE ROLE writer; GRANT INSERT ON {table} TO writer")).await;
    database.sql(&format!("SELECT setval({sequence}, 11); SET ROLE writer")).await;
    database.sql(&format!("INSERT INTO {table} {columns}) VALUES ('a', 'b', 'c'); RESET ROLE")).await;
    let may_advance = format!("has_sequence_privilege('writer', {sequence}, 'USAGE, UPDATE')");
    assert_eq!(database.one(&format!("SELECT ring_part || ' ' || {may_advance} FROM {table}")).await, "3 false");
    database.sql("ROLLBACK; TRUNCATE walpost.checkpoint; DROP PUBLICATION walpost").await;
    slot::drop(&database.client, &database.slot).await.unwrap();

    database.setup(SetupArgs { install: vec![OptionalObject::Scheduled], ..ring }).await;
    database
        .sql(&format!("INSERT INTO outbox_messages_scheduled {columns}, available_at) VALUES ('a', 'b', 'c', now())"))
        .await;
    database.sql("SELECT setval('outbox_messages_ring', 2), walpost.release_scheduled('outbox_messages')").await;
    assert_eq!(database.list("SELECT ring_part FROM outbox_messages", &[]).await, "2");
    database.clean_up().await;
}
