//! Tests the trigger that rejects a change of a row in the transaction that inserted it.

use tokio_postgres::error::SqlState;
use walpost::commands::setup::{OptionalObject, SetupArgs};

use super::database::*;

const OWN_COLUMNS: &str = "(aggregate_type, aggregate_id, event_type) VALUES ('a', 'k', 'e')";
const CHANGE: &str = "UPDATE outbox_messages SET payload = to_json(random())";

/// Runs the statements in one transaction, and returns whether the trigger has rejected one.
async fn is_rejected(database: &TestDatabase, statements: &str) -> bool {
    let result = database.client.batch_execute(&format!("BEGIN; {statements}")).await;
    database.sql("ROLLBACK").await;
    match result {
        Ok(()) => false,
        Err(error) if error.code() == Some(&SqlState::CHECK_VIOLATION) => true,
        Err(error) => panic!("{statements}: {error:?}"),
    }
}

#[tokio::test]
async fn every_created_table_rejects_only_a_change_of_a_new_event() {
    let database = TestDatabase::new("reject_updates").await;
    let laravel =
        "(message_id, aggregate_type, aggregate_id, payload, LAST) VALUES (gen_random_uuid(), 'a', 'k', '0', 'e')";
    for (table, values) in [
        (include_str!("../../sql/001_outbox_table.sql"), OWN_COLUMNS),
        (include_str!("../../sql/001_outbox_table_ring.sql"), OWN_COLUMNS),
        (include_str!("../../sql/001_outbox_table_debezium.sql"), "VALUES (DEFAULT, 'a', 'k', 'e')"),
        (include_str!("../../sql/001_outbox_table_laravel.sql"), &laravel.replace("LAST", "event_type")),
        (include_str!("../../sql/001_outbox_table_laravel_topic.sql"), &laravel.replace("LAST", "topic")),
    ] {
        database.sql(table).await;
        database.sql("ALTER TABLE outbox_messages ADD IF NOT EXISTS published_at timestamptz").await;
        let insert = format!("INSERT INTO outbox_messages {values}");
        let mark = "UPDATE outbox_messages SET published_at = clock_timestamp()";
        for statements in [
            format!("{insert}; {CHANGE}"),
            format!("{insert}; {mark}; {CHANGE}"),
            format!("SAVEPOINT one; {insert}; RELEASE one; SAVEPOINT two; {CHANGE}"),
        ] {
            assert!(is_rejected(&database, &statements).await, "{statements}");
        }
        assert!(
            !is_rejected(&database, &format!("{insert}; {mark}; UPDATE outbox_messages SET payload = payload")).await
        );

        // The row is younger than the transaction that corrects it twice.
        database.sql("BEGIN; SELECT pg_current_xact_id()").await;
        connect(&database.config).await.batch_execute(&insert).await.unwrap();
        database.sql(&format!("{CHANGE}; {CHANGE}; COMMIT")).await;
        assert!(!is_rejected(&database, &format!("{mark}; {CHANGE}; {CHANGE}")).await, "{values}");
        database.sql("DROP TABLE outbox_messages").await;
    }
}

#[tokio::test]
async fn an_existing_table_gets_the_trigger_only_on_request() {
    let database = TestDatabase::new("install_reject_updates").await;
    database
        .sql(
            "CREATE TABLE outbox_messages (id serial PRIMARY KEY, aggregate_type text, aggregate_id text, \
             event_type text, payload json, \"Last 'error'\" text, sent bool)",
        )
        .await;
    let insert = format!("INSERT INTO outbox_messages {OWN_COLUMNS}");
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.setup(create_table()).await;
    assert!(!is_rejected(&database, &format!("{insert}; {CHANGE}")).await);

    for _ in 0..2 {
        database.setup(SetupArgs { install: vec![OptionalObject::RejectUpdates], ..SetupArgs::default() }).await;
    }
    assert!(is_rejected(&database, &format!("{insert}; {CHANGE}")).await);
    let unpublished = "UPDATE outbox_messages SET sent = true, \"Last 'error'\" = 'none'";
    assert!(!is_rejected(&database, &format!("{insert}; {unpublished}")).await);
    database.clean_up().await;
}
