//! Tests that new tables get time-ordered message ids, and that `doctor` leads existing tables to them.

use walpost::commands::doctor::CheckResult;
use walpost::commands::setup::{OptionalObject, SetupArgs};

use super::database::*;

const EVENTS: &str = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) \
                      SELECT 'a', 'b', 'c' FROM generate_series(1, 12000)";

/// Asserts that the query returns a UUID of version 7 with the time of its own execution.
async fn assert_time_ordered(database: &TestDatabase, query: &str) {
    let clock = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8::text";
    let before: i64 = database.one(clock).await.parse().unwrap();
    let id = database.one(query).await.replace('-', "");
    let after: i64 = database.one(clock).await.parse().unwrap();
    let time = i64::from_str_radix(&id[..12], 16).unwrap();
    assert!((before - 1..=after + 1).contains(&time), "{query}: {id}");
    assert!(&id[12..13] == "7" && "89ab".contains(&id[16..17]), "{query}: {id}");
}

async fn warning(database: &TestDatabase) -> Option<CheckResult> {
    database.doctor(&database.settings()).await.into_iter().find(|check| check.name == "table.random_ids")
}

#[tokio::test]
async fn every_table_with_a_default_gets_time_ordered_ids() {
    let database = TestDatabase::new("ordered_ids").await;
    let own_columns = "(aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c') RETURNING message_id::text";
    for (table, insert) in [
        (include_str!("../../sql/001_outbox_table.sql"), own_columns),
        (include_str!("../../sql/001_outbox_table_ring.sql"), own_columns),
        (include_str!("../../sql/001_outbox_table_debezium.sql"), "VALUES (DEFAULT, 'a', 'b', 'c') RETURNING id::text"),
    ] {
        database.sql(table).await;
        assert_time_ordered(&database, &format!("INSERT INTO outbox_messages {insert}")).await;
        database.sql("DROP TABLE outbox_messages").await;
    }
}

#[tokio::test]
async fn doctor_names_each_source_of_random_ids_and_its_remedies_work() {
    let database = TestDatabase::new("random_ids").await;
    database.setup(SetupArgs { install: vec![OptionalObject::Record], ..create_table() }).await;
    database.sql("ALTER TABLE outbox_messages ALTER message_id SET DEFAULT gen_random_uuid()").await;
    assert_eq!(warning(&database).await, None, "the table is small");

    database.sql(&format!("{EVENTS}; ANALYZE outbox_messages")).await;
    let remedy = warning(&database).await.expect("a warning about the default").remedy;
    database.sql(remedy.split_once('\n').expect("a script").1).await;
    assert_eq!(warning(&database).await, None);
    let insert = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c') \
                  RETURNING message_id::text";
    assert_time_ordered(&database, insert).await;
    assert_time_ordered(&database, "SELECT walpost.record('a', 'b', 'c', '1')::text").await;

    database.sql("ALTER TABLE outbox_messages ALTER message_id DROP DEFAULT").await;
    assert!(warning(&database).await.expect("a warning about the application").remedy.contains("version 7"));
    database.sql("ALTER TABLE outbox_messages DROP CONSTRAINT outbox_messages_message_id_key").await;
    assert_eq!(warning(&database).await, None);
    database.clean_up().await;
}
