//! Tests the checkpoint. It only moves forward, and it stops advancing when the publication or its table changes.

use super::database::*;
use std::time::Instant;
use walpost::config::WaitUntilVisible;
use walpost::postgres::QueryError;

use walpost::database::catalog::{self, slot};
use walpost::database::state::checkpoint::{
    self, CheckpointOutcome, LastHolderState, NewCheckpoint, ReplaceableCheckpoint,
};
use walpost::units::Lsn;

#[tokio::test]
async fn the_schema_can_be_loaded_twice_and_every_preset_creates_its_table() {
    let database = TestDatabase::new("schema").await;
    assert_eq!(checkpoint::schema_version(&database.client).await.unwrap(), None);
    for _ in 0..2 {
        database.sql(include_str!("../../sql/002_schema.sql")).await;
    }
    assert_eq!(checkpoint::schema_version(&database.client).await.unwrap(), Some(checkpoint::SCHEMA_VERSION));
    for file in [
        include_str!("../../sql/001_outbox_table.sql"),
        include_str!("../../sql/001_outbox_table_laravel.sql"),
        include_str!("../../sql/001_outbox_table_laravel_topic.sql"),
        include_str!("../../sql/001_outbox_table_debezium.sql"),
    ] {
        database.sql("DROP TABLE IF EXISTS outbox_messages").await;
        database.sql(file).await;
        let table = database.table().await;
        assert!(table.has_primary_key && table.columns.iter().any(|column| column.name == "payload"));
    }
    database.sql("UPDATE walpost.schema_version SET version = 99").await;
    let error = checkpoint::read(&database.client, "s").await.unwrap_err();
    assert!(matches!(error, QueryError::TooNew { found: 99 }), "{error:?}");
    database.sql("DELETE FROM walpost.schema_version").await;
    let error = checkpoint::read(&database.client, "s").await.unwrap_err();
    assert!(matches!(error, QueryError::Unversioned), "{error:?}");
}

#[tokio::test]
async fn a_missing_and_a_forbidden_checkpoint_are_distinguished() {
    let database = TestDatabase::new("forbidden").await;
    let error = checkpoint::read(&database.client, "s").await.unwrap_err();
    assert!(matches!(error, QueryError::NotSetUp { .. }) && error.is_absent(), "{error:?}");
    database.sql(include_str!("../../sql/002_schema.sql")).await;
    assert_eq!(checkpoint::read(&database.client, "s").await.unwrap(), None);
    database.sql("DROP ROLE IF EXISTS walpost_sql_nobody; CREATE ROLE walpost_sql_nobody LOGIN PASSWORD 'x'").await;
    let nobody = database.as_role("walpost_sql_nobody").await;
    let error = checkpoint::read(&nobody, "s").await.unwrap_err();
    assert!(matches!(error, QueryError::NotPermitted { .. }) && error.is_absent(), "{error:?}");
    assert_eq!(error.sqlstate(), Some("42501"));
}

#[tokio::test]
async fn the_checkpoint_only_moves_forward() {
    let database = TestDatabase::new("record").await;
    database.set_up().await;
    let writer = database.begin().await;
    let start = database.record().await;
    let facts = slot::facts(&database.client, &database.slot).await.unwrap().unwrap();
    assert_eq!(Some(start.confirmed_lsn), facts.confirmed_flush_lsn);
    assert_eq!((start.state, start.pending, start.relay_name.as_str()), (LastHolderState::SignedOff, None, "orders"));
    assert_eq!(start.epoch, writer.epoch());

    assert!(writer.sign_on(&database.client, None).await.unwrap());
    let further = Lsn(start.confirmed_lsn.0 + 100);
    assert_eq!(writer.record(&database.client, further).await.unwrap(), CheckpointOutcome::Done);
    assert_eq!(writer.record(&database.client, further).await.unwrap(), CheckpointOutcome::Done);
    let behind = writer.record(&database.client, start.confirmed_lsn).await.unwrap();
    assert_eq!(behind, CheckpointOutcome::Behind { recorded: further });
    let checkpoint = database.record().await;
    assert_eq!((checkpoint.confirmed_lsn, checkpoint.state), (further, LastHolderState::Streaming));

    let other = database.writer(writer.epoch(), "relay-2");
    assert!(other.sign_on(&database.client, None).await.unwrap());
    assert!(!writer.sign_off(&database.client).await.unwrap(), "another relay holds the checkpoint now");
    assert_eq!(database.record().await.state, LastHolderState::Streaming);
    assert!(other.sign_off(&database.client).await.unwrap());
    assert_eq!(database.record().await.state, LastHolderState::SignedOff);
    assert!(checkpoint::set_kafka_cluster(&database.client, &database.slot, "kafka-a").await.unwrap());
    assert!(!checkpoint::set_kafka_cluster(&database.client, &database.slot, "kafka-b").await.unwrap());
    assert_eq!(database.record().await.kafka_cluster_id.as_deref(), Some("kafka-a"));

    // A new epoch begins at the slot's position, and writers of the old epoch are rejected.
    let next = database.begin().await;
    assert!(next.epoch() > writer.epoch());
    let checkpoint = database.record().await;
    assert_eq!(
        (checkpoint.confirmed_lsn, checkpoint.kafka_cluster_id.as_deref()),
        (start.confirmed_lsn, Some("kafka-a"))
    );
    let superseded = writer.record(&database.client, further).await.unwrap();
    assert_eq!(superseded, CheckpointOutcome::Superseded { epoch: next.epoch(), state: "signed_off".into() });
    assert!(!writer.sign_off(&database.client).await.unwrap());

    assert!(checkpoint::adopt(&database.client, &database.slot, "others").await.unwrap());
    let checkpoint = database.record().await;
    assert_eq!((checkpoint.relay_name.as_str(), checkpoint.kafka_cluster_id), ("others", None));

    database.sql("UPDATE walpost.checkpoint SET state = 'recovering'").await;
    assert!(matches!(next.record(&database.client, further).await.unwrap(), CheckpointOutcome::Superseded { .. }));
    assert!(!next.sign_on(&database.client, None).await.unwrap());

    assert!(checkpoint::end(&database.client, &database.slot).await.unwrap());
    assert!(!checkpoint::end(&database.client, &database.slot).await.unwrap());
    assert_eq!(next.record(&database.client, further).await.unwrap(), CheckpointOutcome::Gone);
    database.clean_up().await;
}

#[tokio::test]
async fn an_epoch_is_greater_than_the_one_before_even_when_the_clock_went_back() {
    let database = TestDatabase::new("epoch").await;
    database.set_up().await;
    database.begin().await;
    database.sql("UPDATE walpost.checkpoint SET epoch = 9000000000").await;
    assert_eq!(database.begin().await.epoch(), 9_000_000_001);
    database.clean_up().await;
}

#[tokio::test]
async fn a_checkpoint_cannot_be_created_for_a_missing_slot() {
    let database = TestDatabase::new("no_slot").await;
    database.sql(include_str!("../../sql/002_schema.sql")).await;
    let identity = database.identity().await;
    let error = checkpoint::begin(&database.client, database.beginning(&identity, "f")).await.unwrap_err();
    assert!(matches!(error, QueryError::NoSlot { .. }), "{error:?}");
}

#[tokio::test]
async fn the_checkpoint_stops_advancing_when_the_publication_or_table_changes() {
    let database = TestDatabase::new("fingerprint").await;
    database.set_up().await;
    database.sql("CREATE TABLE other (id int PRIMARY KEY)").await;
    let mut changes = vec![
        "ALTER PUBLICATION walpost ADD TABLE other",
        "ALTER PUBLICATION walpost DROP TABLE outbox_messages",
        "ALTER PUBLICATION walpost SET (publish = 'insert, update')",
        "ALTER PUBLICATION walpost RENAME TO elsewhere; ALTER PUBLICATION elsewhere RENAME TO walpost",
        "DROP PUBLICATION walpost",
        "CREATE PUBLICATION walpost FOR TABLE outbox_messages WITH (publish = 'insert')",
        "ALTER TABLE outbox_messages RENAME TO old; CREATE TABLE outbox_messages (LIKE old)",
        "DROP TABLE outbox_messages; ALTER TABLE old RENAME TO outbox_messages",
    ];
    if database.version >= catalog::COLUMN_LISTS {
        changes.push("ALTER PUBLICATION walpost ADD TABLES IN SCHEMA public");
        changes.push("ALTER PUBLICATION walpost DROP TABLES IN SCHEMA public");
        changes.push("ALTER PUBLICATION walpost SET TABLE outbox_messages (id, payload)");
    }
    changes.push("DROP PUBLICATION walpost; ALTER TABLE outbox_messages SET UNLOGGED");
    for change in changes {
        let writer = database.begin().await;
        let before = database.fingerprint().await;
        let lsn = database.end_of_wal().await;
        assert_eq!(writer.record(&database.client, lsn).await.unwrap(), CheckpointOutcome::Done, "before {change}");
        assert_eq!(writer.look(&database.client).await.unwrap().0, CheckpointOutcome::Done, "before {change}");
        database.sql(change).await;
        let answer = writer.record(&database.client, database.end_of_wal().await).await.unwrap();
        assert_eq!(writer.look(&database.client).await.unwrap().0, answer, "{change}");
        let CheckpointOutcome::FingerprintChanged { recorded, now } = answer else { panic!("{change}: {answer:?}") };
        assert_eq!(recorded, before, "{change}");
        assert_ne!(now, before, "{change}");
        assert_eq!(database.record().await.confirmed_lsn, lsn, "{change}");
    }
    database.clean_up().await;
}

/// Rows that commit while the publication differs, or while a partition is unlogged, are missing from the stream even
/// after the change is reverted.
#[tokio::test]
async fn a_detected_change_is_still_reported_after_it_is_reverted() {
    let database = TestDatabase::new("noted").await;
    database.set_up().await;
    database.sql("ALTER PUBLICATION walpost DROP TABLE outbox_messages").await;
    database.sql("DROP TABLE outbox_messages").await;
    database.sql("CREATE TABLE outbox_messages (id int, kind text) PARTITION BY LIST (kind)").await;
    database.sql("CREATE TABLE outbox_a PARTITION OF outbox_messages DEFAULT").await;
    database.sql("ALTER PUBLICATION walpost ADD TABLE outbox_messages").await;
    let writer = database.begin().await;
    let before = database.fingerprint().await;
    database.sql("ALTER TABLE outbox_a SET UNLOGGED").await;
    assert_ne!(database.fingerprint().await, before);
    let lsn = database.end_of_wal().await;
    let answer = writer.record(&database.client, lsn).await.unwrap();
    assert!(matches!(answer, CheckpointOutcome::FingerprintChanged { .. }), "{answer:?}");
    database.sql("ALTER TABLE outbox_a SET LOGGED").await;
    assert_eq!(database.fingerprint().await, before);
    let slot = database.record().await.slot_name;
    for first in [true, false] {
        let recorded = database.record().await.fingerprint;
        assert_eq!(
            checkpoint::mark_changed(&database.client, &slot, &recorded, None).await.unwrap(),
            first,
            "the change is marked only once"
        );
        let answer = writer.record(&database.client, lsn).await.unwrap();
        assert!(matches!(answer, CheckpointOutcome::FingerprintChanged { .. }), "{answer:?}");
    }
    database.clean_up().await;
}

#[tokio::test]
async fn unrelated_changes_keep_the_fingerprint() {
    let database = TestDatabase::new("unchanged").await;
    database.set_up().await;
    let before = database.fingerprint().await;
    database.sql("ALTER TABLE outbox_messages ADD COLUMN more int").await;
    database.sql("CREATE TABLE other (id int PRIMARY KEY)").await;
    database.sql("CREATE PUBLICATION another FOR TABLE outbox_messages").await;
    for relation in ["pg_publication", "pg_publication_rel", "pg_class"] {
        database.sql(&format!("VACUUM (FREEZE) {relation}")).await;
        database.sql(&format!("VACUUM FULL {relation}")).await;
    }
    assert_eq!(database.fingerprint().await, before);
    database.clean_up().await;
}

#[tokio::test]
async fn the_fingerprint_of_many_tables_is_short_and_detects_changes() {
    let database = TestDatabase::new("many").await;
    database.set_up().await;
    for number in 0..60 {
        database.sql(&format!("CREATE TABLE t{number} (id int); ALTER PUBLICATION walpost ADD TABLE t{number}")).await;
    }
    let before = database.fingerprint().await;
    // The fingerprint keeps the OID of each table, which a recovery uses to identify it.
    assert!(before.len() < 600, "{before}");
    database.sql("ALTER PUBLICATION walpost DROP TABLE t30").await;
    assert_ne!(database.fingerprint().await, before);
    database.clean_up().await;
}

#[tokio::test]
async fn the_horizon_never_passes_a_transaction_whose_rows_may_be_unpublished() {
    let database = TestDatabase::new("horizon").await;
    database.set_up().await;
    let writer = database.begin().await;
    let first = database.record().await.horizon.expect("a horizon from the slot");

    let other = connect(&database.config).await;
    other
        .batch_execute(
            "BEGIN; INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c')",
        )
        .await
        .unwrap();
    let open: String = other.query_one("SELECT pg_current_xact_id()::text", &[]).await.unwrap().get(0);
    let open: u64 = open.parse().unwrap();
    assert!(first <= open, "{first} {open}");
    for _ in 0..5 {
        database.sql("CREATE TABLE IF NOT EXISTS busy (n int); INSERT INTO busy VALUES (1)").await;
        assert_eq!(
            writer.record(&database.client, database.end_of_wal().await).await.unwrap(),
            CheckpointOutcome::Done
        );
        let checkpoint = database.record().await;
        assert!(checkpoint.horizon.unwrap() <= open, "{checkpoint:?}");
        assert!(checkpoint.pending.unwrap().0 <= open, "{checkpoint:?}");
    }
    other.batch_execute("COMMIT").await.unwrap();
    // The pending horizon takes effect only when the LSN that was sampled with it is confirmed. Open transactions of
    // other tests can hold the pending horizon back for a while.
    let committed = database.end_of_wal().await;
    let began = Instant::now();
    let (pending, at) = loop {
        writer.record(&database.client, database.end_of_wal().await).await.unwrap();
        match database.record().await.pending.unwrap() {
            (pending, at) if pending > open => break (pending, at),
            (pending, _) => assert!(began.elapsed() < WITHIN, "the pending horizon {pending} has not passed {open}"),
        }
    };
    assert!(at >= committed);
    writer.record(&database.client, Lsn(at.0 - 1)).await.unwrap();
    assert!(database.record().await.horizon.unwrap() <= open);
    writer.record(&database.client, at).await.unwrap();
    assert_eq!(database.record().await.horizon, Some(pending));
    database.clean_up().await;
}

#[tokio::test]
async fn a_slot_that_is_taken_over_late_gets_a_horizon_before_its_unsent_rows() {
    let database = TestDatabase::new("late").await;
    database.set_up().await;
    database.sql("INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c')").await;
    for _ in 0..20 {
        database.sql("SELECT pg_current_xact_id()").await;
    }
    database.begin().await;
    let horizon = database.record().await.horizon.unwrap();
    let at_risk = walpost::database::rows::selection::written_since(horizon);
    assert_eq!(
        walpost::database::catalog::count_rows(&database.client, &database.table().await, &at_risk).await.unwrap(),
        1
    );
    database.clean_up().await;
}

#[tokio::test]
async fn a_session_that_writes_the_checkpoint_commits_synchronously() {
    let database = TestDatabase::new("durable").await;
    for (before, visibility, after) in [
        ("off", WaitUntilVisible::Never, "local"),
        ("off", WaitUntilVisible::Auto, "on"),
        ("local", WaitUntilVisible::Always, "on"),
        ("on", WaitUntilVisible::Never, "on"),
        ("remote_apply", WaitUntilVisible::Auto, "remote_apply"),
    ] {
        database.sql(&format!("SET synchronous_commit = {before}")).await;
        checkpoint::make_durable(&database.client, visibility).await.unwrap();
        assert_eq!(database.one("SELECT current_setting('synchronous_commit')").await, after);
    }
}

/// The server may execute the statement of an abandoned attempt late. That must not replace a newer epoch.
#[tokio::test]
async fn a_new_epoch_replaces_only_the_expected_epoch() {
    let database = TestDatabase::new("record_replaces").await;
    database.set_up().await;
    let (identity, fingerprint) = (database.identity().await, database.fingerprint().await);
    let begin = async |replaces| {
        let new = NewCheckpoint { replaces, ..database.beginning(&identity, &fingerprint) };
        checkpoint::begin(&database.client, new).await.map(|begun| begun.epoch)
    };
    database.begin().await;
    let seen = database.record().await.epoch;
    assert!(begin(ReplaceableCheckpoint::Nothing).await.is_err(), "a checkpoint already exists");
    let next = begin(ReplaceableCheckpoint::Epoch(seen)).await.unwrap();
    assert!(begin(ReplaceableCheckpoint::Epoch(seen)).await.is_err(), "the epoch has already been replaced");
    assert_eq!(database.record().await.epoch, next);
    assert!(begin(ReplaceableCheckpoint::Any).await.unwrap() > next);
    database.clean_up().await;
}
