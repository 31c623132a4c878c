//! Tests the statements of `recover`, and the snapshot at a slot's consistent point.

use super::database::*;
use std::sync::Arc;
use walpost::postgres::QueryError;

use walpost::database::catalog::slot;
use walpost::database::rows::reader::TableReader;
use walpost::database::rows::selection::{self, RecoveredCheckpoint, RowSelection};
use walpost::database::state::checkpoint::{self, HoldingCommand, LastHolderState};
use walpost::pgoutput::{Column, Relation};
use walpost::postgres::Connector;
use walpost::units::Lsn;

fn recovered<'a>(
    checkpoint: &'a checkpoint::Checkpoint,
    identity: &'a walpost::database::catalog::DatabaseIdentity,
    at: Lsn,
) -> RecoveredCheckpoint<'a> {
    RecoveredCheckpoint {
        checkpoint,
        command: HoldingCommand::Recover,
        consistent_point: at,
        horizon: None,
        identity,
        table_oid: 77,
        kafka_cluster_id: Some("kafka-a"),
        fingerprint: "f",
    }
}

#[tokio::test]
async fn a_recovery_keeps_the_horizon_until_it_ends_and_then_begins_an_epoch() {
    let database = TestDatabase::new("recovery").await;
    database.set_up().await;
    let writer = database.begin().await;
    let before = database.record().await;
    assert!(selection::begin(&database.client, &before, HoldingCommand::Recover).await.unwrap());
    let checkpoint = database.record().await;
    assert_eq!((checkpoint.state, checkpoint.was_set_by(HoldingCommand::Recover)), (LastHolderState::Recovering, true));
    assert_eq!(
        (checkpoint.horizon, checkpoint.epoch, checkpoint.confirmed_lsn),
        (before.horizon, before.epoch, before.confirmed_lsn)
    );
    // No relay can write the checkpoint during the recovery.
    assert!(!writer.sign_on(&database.client, None).await.unwrap());
    let identity = database.identity().await;
    let begun = checkpoint::begin(&database.client, database.beginning(&identity, "f")).await.unwrap_err();
    assert!(matches!(begun, QueryError::NoSlot { .. }), "{begun:?}");
    let untouched = database.record().await;
    assert_eq!(untouched, checkpoint::Checkpoint { age_seconds: untouched.age_seconds, ..checkpoint });

    // The recovery cannot finish with a position other than that of the new slot.
    let at = database.slot_at().await.unwrap();
    let elsewhere = selection::finish(&database.client, recovered(&before, &identity, Lsn(at.0 + 8))).await.unwrap();
    assert_eq!(elsewhere, None);
    let begun = selection::finish(&database.client, recovered(&before, &identity, at)).await.unwrap().unwrap();
    assert!(begun.epoch > before.epoch);
    let checkpoint = database.record().await;
    assert_eq!(
        (checkpoint.state, checkpoint.holder.as_ref(), checkpoint.pending),
        (LastHolderState::SignedOff, None, None)
    );
    assert_eq!((checkpoint.confirmed_lsn, checkpoint.epoch, checkpoint.table_oid), (at, begun.epoch, 77));
    assert_eq!((checkpoint.kafka_cluster_id.as_deref(), &*checkpoint.fingerprint), (Some("kafka-a"), "f"));
    let catalog_xmin =
        database.one("SELECT catalog_xmin::text FROM pg_replication_slots WHERE slot_name = current_database()");
    assert_eq!(checkpoint.horizon, Some(catalog_xmin.await.parse().unwrap()));
    // The recovery cannot finish twice.
    assert_eq!(selection::finish(&database.client, recovered(&before, &identity, at)).await.unwrap(), None);

    // A recovery cannot begin if the checkpoint has changed since it was read.
    assert!(!selection::begin(&database.client, &before, HoldingCommand::Recover).await.unwrap());
    let now = database.record().await;
    assert!(selection::begin(&database.client, &now, HoldingCommand::Recover).await.unwrap());
    assert!(selection::give_up(&database.client, &database.slot).await.unwrap());
    assert!(!selection::give_up(&database.client, &database.slot).await.unwrap());
    assert_eq!(database.record().await.state, LastHolderState::SignedOff);
    database.clean_up().await;
}

#[tokio::test]
async fn the_recovery_lock_is_exclusive_and_names_its_holder() {
    let database = TestDatabase::new("recovery_lock").await;
    let mut config = database.config.clone();
    config.application_name("the-first");
    let first = connect(&config).await;
    assert_eq!(selection::lock(&first, "s").await.unwrap(), None);
    let holder = selection::lock(&database.client, "s").await.unwrap().expect("the lock is held");
    assert!(holder.contains("the-first"), "{holder}");
    assert_eq!(selection::lock(&database.client, "another").await.unwrap(), None);
}

#[tokio::test]
async fn recovery_describes_columns_as_the_stream_does() {
    let database = TestDatabase::new("streamed").await;
    database
        .sql(
            "CREATE DOMAIN bytes AS bytea; CREATE DOMAIN more AS bytes;
             CREATE TABLE t (a bigserial, b int GENERATED ALWAYS AS IDENTITY, c bigint, d more, gone int, e text,
               f int GENERATED ALWAYS AS (1 + 1) STORED);
             ALTER TABLE t DROP COLUMN gone",
        )
        .await;
    let oid: u32 = database.client.query_one("SELECT 't'::regclass::oid", &[]).await.unwrap().get(0);
    let columns = selection::columns(&database.client, oid).await.unwrap();
    let told: Vec<_> = columns.iter().map(|c| (c.name.as_str(), c.type_oid, c.sequence)).collect();
    assert_eq!(
        told,
        [("a", 20, true), ("b", 23, true), ("c", 20, false), ("d", 17, false), ("e", 25, false), ("f", 23, false)]
    );
    let stored = columns.iter().filter(|c| c.generated == walpost::database::catalog::GeneratedKind::Stored).count();
    assert_eq!(stored, 1);
}

#[tokio::test]
async fn a_rewritten_partition_is_detected_and_a_new_partition_is_ignored() {
    let database = TestDatabase::new("storage").await;
    database
        .sql(
            "CREATE TABLE t (id int, n int) PARTITION BY LIST (id);
             CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1); CREATE TABLE t2 PARTITION OF t FOR VALUES IN (2)",
        )
        .await;
    let oid: u32 = database.client.query_one("SELECT 't'::regclass::oid", &[]).await.unwrap().get(0);
    for (statement, is_seen) in [
        ("INSERT INTO t VALUES (1, 1)", false),
        ("CREATE TABLE t3 PARTITION OF t FOR VALUES IN (3)", false),
        ("ALTER TABLE t ADD more int DEFAULT 7", false),
        ("ALTER TABLE t ALTER n TYPE bigint", true),
        ("VACUUM FULL t1", true),
        ("TRUNCATE t2", true),
        ("ALTER TABLE t DETACH PARTITION t2", true),
    ] {
        let before = selection::storage(&database.client, oid).await.unwrap();
        connect(&database.config).await.batch_execute(statement).await.unwrap();
        let after = selection::storage(&database.client, oid).await.unwrap();
        assert_eq!(selection::rewritten(&before, &after), is_seen, "{statement}");
    }
}

/// The reader creates a slot, and reads the table with that slot's snapshot.
#[tokio::test]
async fn a_reader_sees_only_rows_committed_before_it_created_the_slot() {
    let database = TestDatabase::new("snapshot").await;
    database.set_up().await;
    database.insert().await;
    let horizon = selection::next_transaction(&database.client).await.unwrap();
    slot::drop(&database.client, &database.slot).await.unwrap();
    // One row is inserted in a subtransaction and then frozen. Another row is rolled back.
    let row = |event: &str| {
        format!("INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', '{event}')")
    };
    database.sql(&format!("BEGIN; SAVEPOINT a; {}; COMMIT", row("sub"))).await;
    database.sql("VACUUM (FREEZE) outbox_messages").await;
    database.sql(&format!("BEGIN; {}; ROLLBACK", row("ghost"))).await;
    let connector = Connector::new(&database.settings().postgres).unwrap();
    let mut reader = TableReader::connect(&connector, "walpost sql test").await.unwrap();
    assert!(reader.pid().is_some());
    reader.begin().await.unwrap();
    let at = reader.create_slot(&database.slot).await.unwrap();
    assert_eq!(database.slot_at().await, Some(at));
    assert_eq!(
        database.one("SELECT active::text FROM pg_replication_slots WHERE slot_name = current_database()").await,
        "false"
    );
    database.insert().await;

    let table = database.table().await;
    let columns = ["id", "event_type"].map(|name| Column { name: name.into(), type_oid: 25, key: false });
    let relation = Arc::new(Relation {
        oid: table.oid,
        schema: table.schema.clone(),
        name: table.name.clone(),
        columns: columns.to_vec(),
    });
    let at_risk = selection::written_since(horizon);
    let selection = RowSelection {
        table: &table,
        columns: &relation.columns,
        condition: &at_risk,
        order_by: Some("id"),
        mark: None,
        standing: None,
        successors: None,
    };
    reader.open(&selection.sql(), relation.clone()).await.unwrap();
    let mut seen = Vec::new();
    while !reader.is_at_end() {
        reader.fetch().await.unwrap();
        while let Some(read) = reader.row().await.unwrap() {
            seen.push(String::from_utf8(read.row.text(1).unwrap().to_vec()).unwrap());
        }
    }
    assert_eq!(seen, ["sub"]);
    reader.end().await.unwrap();
    // The slot outlives the transaction, and the reader can be reused.
    assert_eq!(database.slot_at().await, Some(at));
    reader.begin().await.unwrap();
    let all = RowSelection { condition: "true", order_by: None, ..selection };
    reader.open(&all.sql(), relation).await.unwrap();
    let mut count = 0;
    while !reader.is_at_end() {
        reader.fetch().await.unwrap();
        while reader.row().await.unwrap().is_some() {
            count += 1;
        }
    }
    assert_eq!(count, 3);
    database.clean_up().await;
}

/// The first query needs several fetches. The second fails during a fetch, and the server sends no rows of that fetch.
#[tokio::test]
async fn a_reader_returns_rows_across_fetches_and_reports_a_failed_fetch() {
    let database = TestDatabase::new("rows").await;
    database.sql("CREATE TABLE t (n int)").await;
    database.sql("INSERT INTO t SELECT n FROM generate_series(1, 2500) n").await;
    let connector = Connector::new(&database.settings().postgres).unwrap();
    let relation = Arc::new(Relation {
        oid: 1,
        schema: "public".into(),
        name: "t".into(),
        columns: vec![Column { name: "n".into(), type_oid: 23, key: false }],
    });
    for (select, good) in [
        ("SELECT n FROM t ORDER BY n", 2500),
        ("SELECT 1 / (n - 1700) FROM (SELECT n FROM t ORDER BY n OFFSET 0) t", 1000),
    ] {
        let mut reader = TableReader::connect(&connector, "walpost sql test").await.unwrap();
        reader.begin().await.unwrap();
        reader.open(select, relation.clone()).await.unwrap();
        let mut count = 0;
        let outcome = loop {
            if reader.is_at_end() {
                break Ok(());
            }
            reader.fetch().await.unwrap();
            let error = loop {
                match reader.row().await {
                    Ok(Some(_)) => count += 1,
                    Ok(None) => break None,
                    Err(error) => break Some(error),
                }
            };
            if let Some(error) = error {
                break Err(error);
            }
        };
        assert_eq!((count, outcome.is_ok()), (good, good == 2500), "{select}");
        if let Err(error) = outcome {
            assert_eq!(error.sqlstate(), Some("22012"));
            assert!(error.to_string().starts_with("reading the rows of public.t"), "{error}");
        }
    }

    // The server reaches the third fetch before the second is read, and the unread rows do not disturb later queries.
    let mut reader = TableReader::connect(&connector, "walpost sql test").await.unwrap();
    reader.begin().await.unwrap();
    reader.open("SELECT n, CASE WHEN n = 2500 THEN pg_advisory_lock(n) END FROM t", relation).await.unwrap();
    while reader.row().await.unwrap().is_some() {}
    reader.fetch().await.unwrap();
    assert!(!reader.snapshot().await.unwrap().is_empty());
    assert_eq!(database.one("SELECT pg_try_advisory_lock(2500)::text").await, "false");
}
