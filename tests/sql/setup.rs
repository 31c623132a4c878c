//! Tests `setup` on a new and an existing installation, with a lost or moved slot, with a changed publication, with
//! `--adopt` and `--print`, and without privileges.

use walpost::commands::setup::{OptionalObject, PartitionBy, Setup, SetupArgs};
use walpost::config::{Outbox, Preset};
use walpost::database::catalog::{self, slot};
use walpost::database::state::checkpoint::{self, CheckpointOutcome, LastHolderState};
use walpost::failure::FailureKind;

use super::database::*;

#[tokio::test]
async fn setup_is_idempotent_and_prints_the_start_position_of_the_slot() {
    let database = TestDatabase::new("setup").await;
    let said = database.setup(create_table()).await;
    let at = database.slot_at().await.unwrap();
    assert!(said.contains(&format!("streams the rows that commit after {at}")), "{said}");
    let record = database.record().await;
    assert_eq!(
        (record.confirmed_lsn, record.relay_name.as_str(), record.state),
        (at, "orders", LastHolderState::SignedOff)
    );
    assert_eq!(record.table_oid, database.table().await.oid);
    let published =
        catalog::publication(&database.client, database.version, "walpost", Some(&database.table().await)).await;
    let published = published.unwrap().unwrap();
    assert!(published.inserts && published.via_root && published.surplus_operations().is_empty());
    let slot = slot::facts(&database.client, &database.slot).await.unwrap().unwrap();
    assert_eq!(slot.plugin.as_deref(), Some("pgoutput"));

    let objects = "SELECT concat(ARRAY(SELECT pubname || oid FROM pg_publication), \
                   ARRAY(SELECT slot_name FROM pg_replication_slots WHERE database = current_database()), \
                   ARRAY(SELECT slot_name FROM walpost.checkpoint))";
    let before = database.one(objects).await;
    let said = database.setup(create_table()).await;
    assert!(said.lines().all(|line| line.contains("exists")), "{said}");
    assert_eq!(database.record().await.epoch, record.epoch);
    assert_eq!(database.slot_at().await, Some(at));
    assert_eq!(database.one(objects).await, before);
    database.clean_up().await;
}

#[tokio::test]
async fn setup_publishes_the_mapped_columns_and_updates_the_checkpoint_when_they_change() {
    let database = TestDatabase::new("columns").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.sql("ALTER TABLE outbox_messages ADD COLUMN tenant text, ADD COLUMN noise jsonb").await;
    if database.version >= catalog::COLUMN_LISTS {
        database.sql("CREATE PUBLICATION walpost FOR TABLE outbox_messages (payload) WITH (publish = 'insert')").await;
    }
    database.setup(SetupArgs::default()).await;
    let mut settings = database.settings();
    settings.main.header_columns.insert("tenant".into(), "tenant".into());
    let epoch = database.record().await.epoch;
    let writer = database.writer(epoch, "relay-1");
    let before = database.fingerprint().await;
    let (result, said) = database.setup_with(&settings, &SetupArgs::default()).await;
    result.unwrap();
    let table = database.table().await;
    let published =
        catalog::publication(&database.client, database.version, "walpost", Some(&table)).await.unwrap().unwrap();
    if database.version >= catalog::COLUMN_LISTS {
        assert!(said.contains("columns tenant of public.outbox_messages in publication walpost: created"), "{said}");
        assert_eq!(published.without(&["noise".into(), "tenant".into()]), ["noise"]);
        assert_ne!(database.fingerprint().await, before);
    } else {
        assert_eq!(database.fingerprint().await, before);
    }
    assert_eq!(writer.record(&database.client, database.end_of_wal().await).await.unwrap(), CheckpointOutcome::Done);
    database.clean_up().await;
}

#[tokio::test]
async fn the_insert_privilege_suffices_for_a_table_created_by_setup() {
    let database = TestDatabase::new("inserts").await;
    database
        .sql(
            "DROP ROLE IF EXISTS walpost_sql_app; CREATE ROLE walpost_sql_app LOGIN PASSWORD 'x'; \
             CREATE SCHEMA \"o'neil\"",
        )
        .await;
    let tables = [
        ("\"o'neil\".ring", Preset::Walpost, true, "'a', 'b', 'c', '1'"),
        ("laravel", Preset::Laravel, false, "'a', 'b', 'c', '1', gen_random_uuid()"),
    ];
    for (table, preset, is_ring, values) in tables {
        let mut settings = database.settings();
        settings.main.name = table.to_owned();
        settings.postgres.publication = format!("walpost_{is_ring}");
        settings.main.preset = Some(preset);
        let install = if is_ring { vec![OptionalObject::Record] } else { Vec::new() };
        let options = SetupArgs { partition_by: is_ring.then_some(PartitionBy::Ring), install, ..create_table() };
        let (result, said) = database.setup_with(&settings, &options).await;
        result.unwrap_or_else(|error| panic!("{error:?} after {said}"));
        database
            .sql(&format!(
                "GRANT USAGE ON SCHEMA \"o'neil\", public, walpost TO walpost_sql_app; \
                 GRANT INSERT ON {table} TO walpost_sql_app"
            ))
            .await;
        let columns = "aggregate_type, aggregate_id, event_type, payload";
        let columns = if is_ring { columns.to_owned() } else { format!("{columns}, message_id") };
        let app = database.as_role("walpost_sql_app").await;
        app.batch_execute(&format!("INSERT INTO {table} ({columns}) VALUES ({values})")).await.unwrap();
        if is_ring {
            app.batch_execute("SELECT walpost.record('a', 'b', 'c', '1')").await.unwrap();
        }
        slot::drop(&database.client, &database.slot).await.unwrap();
        database.sql("TRUNCATE walpost.checkpoint").await;
    }
    database.sql("DROP OWNED BY walpost_sql_app; DROP ROLE walpost_sql_app").await;
}

#[tokio::test]
async fn a_slot_without_a_checkpoint_is_taken_over_unchanged() {
    let database = TestDatabase::new("taken_over").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.sql("CREATE PUBLICATION walpost FOR TABLE outbox_messages").await;
    let at = slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap();
    database.insert().await;
    let said = database.setup(SetupArgs::default()).await;
    assert!(said.contains(&format!("adopted unchanged; it streams from {at}")), "{said}");
    assert!(said.contains("also publishes update, delete, truncate"), "{said}");
    assert_eq!(database.record().await.confirmed_lsn, at);
    database.clean_up().await;
}

#[tokio::test]
async fn a_slot_older_than_its_publication_is_not_taken_over_silently() {
    let database = TestDatabase::new("older").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    let at = slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap();
    database.insert().await;
    let error = database.setup_fails(SetupArgs::default()).await;
    assert!(error.kind() == FailureKind::Decision, "{error:?}");
    let said = database.setup(accept_gap()).await;
    assert!(said.contains("at most 1"), "{said}");
    assert!(database.slot_at().await.unwrap() > at);
    assert_eq!(database.record().await.confirmed_lsn, database.slot_at().await.unwrap());
    database.clean_up().await;
}

#[tokio::test]
async fn a_lost_slot_is_never_recreated_silently() {
    let database = TestDatabase::new("lost").await;
    database.setup(create_table()).await;
    let record = database.record().await;
    slot::drop(&database.client, &database.slot).await.unwrap();
    database.insert().await;
    database.insert().await;
    let error = database.setup_fails(SetupArgs::default()).await;
    assert!(error.kind() == FailureKind::Decision, "{error:?}");
    assert!(error.to_string().contains("walpost recover"), "{error}");
    assert_eq!(database.slot_at().await, None);
    let said = database.setup(accept_gap()).await;
    assert!(said.contains("at most 2 of the rows that are in public.outbox_messages now"), "{said}");
    assert!(said.contains(&record.confirmed_lsn.to_string()), "{said}");
    let after = database.record().await;
    assert!(after.epoch > record.epoch && after.confirmed_lsn > record.confirmed_lsn);
    let said = database.setup(accept_gap()).await;
    assert!(said.contains("no gap to accept"), "{said}");
    database.clean_up().await;
}

#[tokio::test]
async fn a_slot_that_was_moved_is_a_gap_until_it_is_accepted() {
    let database = TestDatabase::new("moved").await;
    database.setup(create_table()).await;
    database.insert().await;
    let moved = database.move_slot().await;
    let error = database.setup_fails(SetupArgs::default()).await;
    assert!(error.kind() == FailureKind::Decision, "{error:?}");
    database.setup(accept_gap()).await;
    assert_eq!((database.slot_at().await, database.record().await.confirmed_lsn), (Some(moved), moved));
    database.clean_up().await;
}

#[tokio::test]
async fn accept_gap_moves_the_slot_for_a_recreated_publication_but_not_an_altered_one() {
    let database = TestDatabase::new("changed").await;
    database.setup(create_table()).await;
    let at = database.slot_at().await;
    database.sql("ALTER PUBLICATION walpost SET (publish = 'insert, update')").await;
    let error = database.setup_fails(SetupArgs::default()).await;
    assert!(error.to_string().contains("the publication or its table has changed"), "{error}");
    database.setup(accept_gap()).await;
    assert_eq!(database.slot_at().await, at);

    database.sql("DROP PUBLICATION walpost").await;
    database.insert().await;
    database.setup_fails(SetupArgs::default()).await;
    database.setup(accept_gap()).await;
    assert!(database.slot_at().await > at);
    let writer = database.writer(database.record().await.epoch, "relay-1");
    assert_eq!(writer.record(&database.client, database.end_of_wal().await).await.unwrap(), CheckpointOutcome::Done);
    database.clean_up().await;
}

#[tokio::test]
async fn a_checkpoint_of_another_relay_is_refused_until_it_is_adopted() {
    let database = TestDatabase::new("adopted").await;
    database.setup(create_table()).await;
    database.sql("UPDATE walpost.checkpoint SET relay_name = 'staging', kafka_cluster_id = 'kafka-a'").await;
    let error = database.setup_fails(SetupArgs::default()).await;
    assert!(error.kind() == FailureKind::Configuration && error.to_string().contains("staging"), "{error:?}");
    let epoch = database.record().await.epoch;
    database.setup(SetupArgs { adopt: true, ..SetupArgs::default() }).await;
    let record = database.record().await;
    assert_eq!((record.relay_name.as_str(), record.kafka_cluster_id, record.epoch), ("orders", None, epoch));
    database.clean_up().await;
}

#[tokio::test]
async fn setup_print_changes_nothing_and_its_script_completes_the_setup() {
    let database = TestDatabase::new("print").await;
    let print = SetupArgs { print: true, grants: None, ..create_table() };
    let printed = database.setup(print.clone()).await;
    assert_eq!(database.slot_at().await, None);
    assert_eq!(checkpoint::schema_version(&database.client).await.unwrap(), None);
    let (tables, slot) = printed.split_once(&format!("-- slot {}", database.slot)).expect(&printed);
    database.sql(tables).await;
    database.sql(&format!("-- {slot}")).await;
    let again = database.setup(print).await;
    assert!(again.lines().all(|line| line.is_empty() || line.starts_with("--")), "{again}");
    let mut unseen = Vec::new();
    create_table().print_offline(&database.settings(), &mut unseen).unwrap();
    let unseen = String::from_utf8(unseen).unwrap();
    for part in ["CREATE TABLE", "CREATE SCHEMA", "CREATE PUBLICATION", "pg_create_logical_replication_slot"] {
        assert!(printed.contains(part) && unseen.contains(part), "{part}");
    }
    database.clean_up().await;
}

#[tokio::test]
async fn a_role_that_cannot_create_the_publication_gets_a_remedy() {
    let database = TestDatabase::new("unprivileged").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database
        .sql("DROP ROLE IF EXISTS walpost_sql_replica; CREATE ROLE walpost_sql_replica LOGIN REPLICATION PASSWORD 'x'")
        .await;
    let client = database.as_role("walpost_sql_replica").await;
    let mut out = Vec::new();
    let error = Setup { client: &client, args: &SetupArgs::default(), out: &mut out }
        .one_slot(&Outbox::declared(&database.settings()), None)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::NotPermitted, "{error:?}");
    assert!(error.to_string().contains("--print"), "{error}");
    assert_eq!(database.slot_at().await, None);
    // After the owner has created the publication, the missing schema still keeps `setup` from creating the slot.
    database.sql(include_str!("../../sql/010_publication.sql")).await;
    let error = Setup { client: &client, args: &SetupArgs::default(), out: &mut out }
        .one_slot(&Outbox::declared(&database.settings()), None)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("--grants"), "{error}");
    assert_eq!(database.slot_at().await, None);
}

#[tokio::test]
async fn analyze_does_not_read_the_arrays_of_receipts() {
    let database = TestDatabase::new("analyze").await;
    database.setup(create_table()).await;
    let insert = "INSERT INTO walpost.receipts (outbox, table_oid, key_columns, witness_columns, size, keys, witnesses, \
                  stage, outlives_mark) VALUES ('o', 1, '{id}', '{id}', 1, '{k}', '{w}', 'new', true)";
    database.sql(insert).await;
    database.sql("ANALYZE walpost.receipts").await;
    let analyzed = "SELECT string_agg(attname, ' ') FROM pg_stats \
                    WHERE tablename = 'receipts' AND attname IN ('keys', 'witnesses', 'stage')";
    assert_eq!(database.client.query_one(analyzed, &[]).await.unwrap().get::<_, &str>(0), "stage");
    database.clean_up().await;
}

#[tokio::test]
async fn the_default_table_file_indexes_only_a_bigint_inserted_by() {
    let database = TestDatabase::new("other_inserted_by").await;
    for (column, indexes) in [("inserted_by bigint", "1"), ("inserted_by text", "0"), ("author text", "0")] {
        database.sql(&format!("CREATE TABLE outbox_messages (created_at timestamptz, {column})")).await;
        database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
        let count = "SELECT count(*)::text FROM pg_indexes WHERE indexname = 'outbox_recent_rows'";
        assert_eq!(database.one(count).await, indexes, "{column}");
        database.sql("DROP TABLE outbox_messages").await;
    }
}
