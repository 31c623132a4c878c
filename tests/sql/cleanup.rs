//! Tests which rows the horizon lets cleanup remove, and the reading of a polling relay's marks.

use serde_json::json;
use walpost::database::state::receipts::UnsentReason;
use walpost::features::evidence::mode::CleanupMode;
use walpost::features::predecessor::poller::marks::PollerMarkReader;

use super::database::*;
use super::outbox::*;

#[tokio::test]
async fn only_old_rows_that_the_horizon_covers_are_deleted() {
    let schema = [DEFAULT_TABLE, &insert_into("outbox_messages", "earlier")].concat();
    let outbox = TestOutbox::new("cleanup_horizon", &schema).await;
    outbox.add("published parked skipped young updated").await;
    outbox.update("young", "created_at = now() - interval '59 minutes'").await;
    outbox.park("parked").await;
    outbox.withhold("skipped", UnsentReason::Skipped).await;
    outbox.confirm().await;
    outbox.update("updated", "payload = '1'").await;
    outbox.add("unconfirmed").await;

    let preview = outbox.prune("--dry-run").await.unwrap();
    assert_eq!(preview["would_delete"], 1);
    assert_eq!(
        preview["kept"],
        json!({ "parked": 1, "unsent": 1, "waiting": 0, "filtered": 0, "unconfirmed": 2, "unknown": 1 })
    );
    assert_eq!(outbox.prune("--yes").await.unwrap()["deleted"], 1);
    assert_eq!(outbox.names().await, "earlier parked skipped young updated unconfirmed");
    outbox.prune("--yes --include-earlier").await.unwrap();
    assert_eq!(outbox.names().await, "parked young updated unconfirmed");
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_checkpoint_that_is_no_evidence_is_named_and_nothing_is_deleted() {
    let outbox = TestOutbox::new("cleanup_checkpoints", DEFAULT_TABLE).await;
    outbox.add("published").await;
    outbox.confirm().await;
    // Each change adds a problem that takes precedence over the earlier ones.
    for (change, problem) in [
        ("horizon = (horizon::text::int8 + 1000)::text::xid8", "is too old"),
        ("fingerprint = 'another'", "the publication or the table has changed"),
        ("table_oid = 1", "belongs to another server, database or table"),
        ("state = 'recovering'", "is being recovered"),
        ("horizon = NULL", "has no checkpoint yet"),
    ] {
        outbox.sql(&format!("UPDATE walpost.checkpoint SET {change}")).await;
        let refusal = outbox.prune("--yes").await.unwrap_err().to_string();
        assert!(refusal.contains(problem), "{change}: {refusal}");
    }
    assert_eq!(outbox.names().await, "published");
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_evidence_of_one_table_outlasts_the_entry_of_another_but_not_a_new_entry_of_its_own() {
    let outbox = TestOutbox::of_tenants("cleanup_entries").await;
    let names = async || outbox.list("SELECT event_type FROM tenant_a.outbox ORDER BY id", &[]).await;
    outbox.sql(&insert_into("tenant_a.outbox", "a1 b1")).await;
    outbox.confirm().await;
    outbox.sql("CREATE TABLE other (id int PRIMARY KEY); ALTER PUBLICATION walpost ADD TABLE other").await;
    outbox.prune("--yes --in-table tenant_a.outbox --key a").await.unwrap();
    assert_eq!(names().await, "b1");

    outbox.sql("ALTER PUBLICATION walpost DROP TABLE tenant_a.outbox").await;
    outbox.sql("ALTER PUBLICATION walpost ADD TABLE tenant_a.outbox").await;
    outbox.prune("--yes --in-table tenant_a.outbox").await.unwrap_err();
    assert_eq!(names().await, "b1");
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_locked_row_is_left_for_the_next_run() {
    let outbox = TestOutbox::new("cleanup_locks", DEFAULT_TABLE).await;
    outbox.add("free locked released").await;
    outbox.sql("SELECT FROM outbox_messages WHERE event_type = 'released' FOR UPDATE").await;
    outbox.confirm().await;
    let application = connect(&outbox.config).await;
    application
        .batch_execute("BEGIN; SELECT FROM outbox_messages WHERE event_type = 'locked' FOR SHARE")
        .await
        .unwrap();
    outbox.prune("--yes").await.unwrap();
    assert_eq!(outbox.names().await, "locked");
    application.batch_execute("ROLLBACK").await.unwrap();
    outbox.prune("--yes").await.unwrap();
    assert_eq!(outbox.names().await, "");
    outbox.clean_up().await;
}

#[tokio::test]
async fn without_an_integer_id_a_row_with_the_same_ctid_in_another_partition_is_kept() {
    let schema = "CREATE TABLE outbox_messages (message_id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text, \
                  aggregate_id text, event_type text, payload text, created_at timestamptz, \
                  PRIMARY KEY (message_id, created_at)) PARTITION BY RANGE (created_at); \
                  CREATE TABLE past PARTITION OF outbox_messages FOR VALUES FROM (MINVALUE) TO ('2021-01-01'); \
                  CREATE TABLE present PARTITION OF outbox_messages DEFAULT";
    let outbox = TestOutbox::new("cleanup_ctid", schema).await;
    // The rows also have the same xmin.
    let rows = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, created_at) \
                VALUES ('order', 'a', 'old', '2020-01-01'), ('order', 'b', 'young', now())";
    outbox.sql(rows).await;
    outbox.confirm().await;
    outbox.prune("--yes --include-earlier").await.unwrap();
    assert_eq!(outbox.list("SELECT event_type FROM outbox_messages", &[]).await, "young");
    outbox.clean_up().await;
}

/// Creates the daily table without its comment, and with a partition only for today.
fn daily_table_without_comment(partition_name: &str) -> String {
    let table = include_str!("../fixtures/daily_table.sql");
    format!(
        "{table} COMMENT ON TABLE outbox_messages IS NULL; SET LOCAL timezone = 'UTC'; DO $$ BEGIN EXECUTE format( \
         'CREATE TABLE %I PARTITION OF outbox_messages FOR VALUES FROM (%L) TO (%L)', \
         to_char(now(), '{partition_name}'), current_date, current_date + 1); END $$;"
    )
}

#[tokio::test]
async fn days_are_recognized_without_the_comment_unless_another_program_may_manage_them() {
    let own = daily_table_without_comment("\"outbox_messages_p\"YYYYMMDD");
    for (name, schema, partitions) in [
        ("own", own.clone(), "2"),
        ("partman", format!("{own} CREATE TABLE part_config (parent_table text)"), "1"),
        ("shape", format!("{own} ALTER TABLE outbox_messages DROP inserted_by"), "1"),
        ("names", daily_table_without_comment("\"outbox_\"YYYY_MM_DD"), "1"),
    ] {
        let outbox = TestOutbox::new(&format!("cleanup_days_{name}"), &schema).await;
        let count = "SELECT count(*) FROM pg_inherits WHERE inhparent = 'outbox_messages'::regclass";
        assert_eq!(outbox.list(count, &[]).await, partitions, "{name}");
        let warns = outbox.doctor(&outbox.settings).await.iter().any(|check| check.name == "table.partitions");
        assert_eq!(warns, partitions == "1", "{name}");
        outbox.clean_up().await;
    }
}

#[tokio::test]
async fn the_default_partition_is_as_closed_as_the_outbox_and_doctor_closes_the_days() {
    let schema = [
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT ON TABLES TO PUBLIC, pg_monitor;",
        &daily_table_without_comment("\"outbox_messages_p\"YYYYMMDD"),
        "REVOKE ALL ON outbox_messages FROM PUBLIC; REVOKE INSERT ON outbox_messages FROM pg_monitor; \
         ALTER TABLE outbox_messages ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    ];
    let outbox = TestOutbox::new("cleanup_closed_days", &schema.concat()).await;
    let closed = "SELECT count(*) FROM pg_class WHERE relispartition AND relrowsecurity AND relforcerowsecurity \
                  AND has_table_privilege('pg_monitor', oid, 'SELECT') AND NOT has_table_privilege('pg_monitor', oid, 'INSERT') \
                  AND NOT has_table_privilege('public', oid, 'SELECT')";
    assert_eq!(outbox.list(closed, &[]).await, "1");
    // Setup has closed the partition that was older than the outbox's protection.
    let forced = "SELECT count(*) FROM pg_class WHERE relispartition AND relforcerowsecurity \
                  AND NOT has_table_privilege('public', oid, 'SELECT, INSERT')";
    assert_eq!(outbox.list(forced, &[]).await, "2");
    let open = "SELECT 'GRANT INSERT ON ' || min(inhrelid)::regclass || ' TO PUBLIC; ALTER TABLE ' || min(inhrelid)::regclass \
                || ' NO FORCE ROW LEVEL SECURITY' FROM pg_inherits WHERE inhparent = 'outbox_messages'::regclass";
    outbox.sql(&outbox.one(open).await).await;
    let exposure = async || outbox.doctor(&outbox.settings).await.into_iter().find(|it| it.name == "table.exposure");
    outbox.sql(&exposure().await.expect("today's partition is open").remedy).await;
    assert_eq!(outbox.list(forced, &[]).await, "2");
    assert_eq!(exposure().await, None);
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_marks_of_a_polling_relay_are_read_by_id_and_by_message_id() {
    let outbox = TestOutbox::new("cleanup_marks", &[DEFAULT_TABLE, ADD_MARK].concat()).await;
    let inspected = outbox.cleaner(CleanupMode::Mark).await.outbox;
    let marks = PollerMarkReader::of(&inspected.table, &inspected.mapping).unwrap();
    assert_eq!(marks.last_id(&outbox.client).await.unwrap(), Some(0));
    outbox.add("first second third").await;
    outbox.sql("UPDATE outbox_messages SET published_at = now() WHERE event_type <> 'second'").await;
    assert_eq!(marks.last_id(&outbox.client).await.unwrap(), Some(3));

    let (second, third) = (outbox.value("second", "message_id").await, outbox.value("third", "message_id").await);
    assert_eq!(marks.marked_since(&outbox.client, 1).await.unwrap(), [&*third]);
    let deleted = outbox.one("SELECT gen_random_uuid()::text").await;
    assert_eq!(marks.unmarked(&outbox.client, &[&second, &third, &deleted]).await.unwrap(), [&*second]);
    outbox.clean_up().await;
}

#[tokio::test]
async fn one_session_has_the_lock_and_is_ended_only_if_it_has_been_idle() {
    let database = TestDatabase::new("cleanup_sessions").await;
    let cleaner = connect(database.config.clone().application_name("cleaner")).await;
    let lock = statement("cleanup", "lock");
    assert!(cleaner.query_one(&lock, &[&"orders"]).await.unwrap().get::<_, bool>(0));
    assert_eq!(database.list(&lock, &[&"orders"]).await, "false");
    assert_eq!(database.list(&lock, &[&"invoices"]).await, "true");

    let pid: i32 = cleaner.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let end_if_idle = statement("cleanup", "end_if_idle");
    assert_eq!(database.list(&end_if_idle, &[&pid, &"cleaner", &3600.0]).await, "false");
    // Another session has the pid, so the wanted one no longer exists.
    assert_eq!(database.list(&end_if_idle, &[&pid, &"earlier cleaner", &0.0]).await, "true");
    cleaner.batch_execute("SELECT").await.unwrap();
    assert_eq!(database.list(&end_if_idle, &[&pid, &"cleaner", &0.0]).await, "true");
    // This waits until the session has ended.
    database
        .sql("SET lock_timeout = '20s'; SELECT pg_advisory_lock(hashtextextended('walpost sweep orders', 0))")
        .await;
    cleaner.batch_execute("SELECT").await.unwrap_err();
}

#[tokio::test]
async fn a_privilege_on_one_column_permits_marking_but_not_deleting() {
    let database = TestDatabase::new("cleanup_privileges").await;
    database.sql(&[DEFAULT_TABLE, ADD_MARK, "CREATE TABLE readable ()"].concat()).await;
    let (table, readable): (u32, u32) =
        (database.table().await.oid, database.one("SELECT 'readable'::regclass::oid::text").await.parse().unwrap());
    // The role disappears with the session's transaction.
    let role = "BEGIN; CREATE ROLE marker; GRANT UPDATE (published_at) ON outbox_messages TO marker; \
                GRANT SELECT ON readable TO marker; SET ROLE marker";
    database.sql(role).await;
    let may_mark = statement("polling_relay", "may_mark");
    assert_eq!(database.list(&may_mark, &[&table, &vec!["published_at"]]).await, "true");
    assert_eq!(database.list(&may_mark, &[&table, &vec!["published_at", "payload"]]).await, "false");
    assert_eq!(database.list(&statement("cleanup", "right"), &[&table, &"DELETE"]).await, "false");
    assert_eq!(database.list(&statement("cleanup", "readable"), &[&vec![table, readable]]).await, "readable");
    database.sql("ROLLBACK").await;
}
