//! Tests the installation of scheduled events, and the semantics of `walpost.release_scheduled()`.

use walpost::commands::doctor::CheckResult;
use walpost::commands::setup::{OptionalObject, PartitionBy, SetupArgs};
use walpost::config::Settings;
use walpost::failure::FailureKind;

use super::database::*;

/// Returns the number of released rows, followed by `t` if the batch was full.
const RELEASE: &str = "SELECT concat_ws(' ', released, current_setting('walpost.batch_was_full', true) = 'true' OR NULL) \
                       FROM walpost.release_scheduled('outbox_messages')";
const RELEASED: &str = "SELECT aggregate_id FROM outbox_messages ORDER BY id";
const WAITING: &str = "SELECT aggregate_id FROM outbox_messages_scheduled ORDER BY release_order";
const SCRIPT: &str = concat!(include_str!("../../sql/017_release.sql"), include_str!("../../sql/125_scheduled.sql"));

fn install() -> SetupArgs {
    SetupArgs { install: vec![OptionalObject::Scheduled], ..create_table() }
}

async fn with_table(name: &str, table: &str) -> TestDatabase {
    let database = TestDatabase::new(name).await;
    database.sql(&format!("{table}; CREATE SCHEMA walpost; {SCRIPT} {SCRIPT}")).await;
    database
}

async fn installed(name: &str) -> TestDatabase {
    with_table(name, include_str!("../../sql/001_outbox_table.sql")).await
}

/// Schedules `copies` rows for each of the keys, which are separated by spaces.
async fn schedule(database: &TestDatabase, keys: &str, copies: u32, due: &str) {
    for key in keys.split(' ') {
        let insert = format!(
            "INSERT INTO outbox_messages_scheduled (aggregate_type, aggregate_id, event_type, available_at) \
             SELECT 'order', '{key}', 'Expired', {due} FROM generate_series(1, {copies})"
        );
        database.sql(&insert).await;
    }
}

async fn failure(client: &walpost::postgres::Client) -> String {
    let error = client.batch_execute(RELEASE).await.unwrap_err();
    // Postgres reports an error before it releases the locks, so a call from another session could still be skipped.
    client.batch_execute("SELECT").await.unwrap();
    error.code().expect("an SQLSTATE").code().to_owned()
}

#[tokio::test]
async fn due_rows_move_in_order_and_keep_their_message_ids() {
    let database = installed("scheduled_order").await;
    schedule(&database, "later", 1, "now() + '1 hour'").await;
    schedule(&database, "never", 1, "'infinity'").await;
    schedule(&database, "second third", 1, "'2020-01-01'").await;
    schedule(&database, "first", 1, "'-infinity'").await;
    database.sql("CREATE TABLE planned AS TABLE outbox_messages_scheduled").await;
    assert_eq!(database.one(RELEASE).await, "3");
    assert_eq!(database.list(WAITING, &[]).await, "later never");
    let renewed = "SELECT o.aggregate_id FROM outbox_messages o JOIN planned p USING (message_id) \
                   WHERE o.inserted_by > p.inserted_by AND o.created_at > p.created_at ORDER BY o.id";
    assert_eq!(database.list(renewed, &[]).await, "first second third");
}

#[tokio::test]
async fn either_a_cancellation_or_the_release_succeeds() {
    let database = installed("scheduled_race").await;
    let application = connect(&database.config).await;
    let cancel = "DELETE FROM outbox_messages_scheduled WHERE aggregate_id = 'cancelled'";
    let postpone = "UPDATE outbox_messages_scheduled SET available_at = 'infinity' WHERE aggregate_id = 'postponed'";
    schedule(&database, "cancelled", 1000, "now()").await;
    schedule(&database, "postponed free", 1, "now()").await;
    application.batch_execute(&format!("BEGIN; {cancel}; {postpone}")).await.unwrap();
    assert_eq!(database.one(RELEASE).await, "1");
    application.batch_execute("COMMIT").await.unwrap();
    assert_eq!(database.one(RELEASE).await, "0");
    assert_eq!(database.list(RELEASED, &[]).await, "free");

    schedule(&database, "cancelled", 1000, "now()").await;
    schedule(&database, "next", 1, "now()").await;
    database.sql(&format!("BEGIN; {RELEASE}")).await;
    let concurrent: String = application.query_one(RELEASE, &[]).await.unwrap().get(0);
    assert_eq!(concurrent, "0", "the next batch must not overtake this one");
    let (cancelled, ()) = tokio::join!(application.execute(cancel, &[]), database.sql("COMMIT"));
    assert_eq!(cancelled.unwrap(), 0);
}

#[tokio::test]
async fn rejected_rows_are_kept_and_hold_up_no_other() {
    let database = installed("scheduled_rejected").await;
    schedule(&database, "odd", 1001, "'-infinity'").await;
    schedule(&database, "twice", 2, "now() - interval '1 hour'").await;
    schedule(&database, "invalid sound", 1, "now()").await;
    let constraints = "ALTER TABLE outbox_messages ADD CONSTRAINT even CHECK (aggregate_id <> 'odd'), \
                           ADD CONSTRAINT once UNIQUE (aggregate_id) INITIALLY DEFERRED, ADD CHECK (aggregate_id <> 'invalid'); \
                       ALTER TABLE outbox_messages_scheduled ADD CHECK (aggregate_id <> 'invalid') NOT VALID";
    database.sql(constraints).await;
    assert_eq!(database.one(RELEASE).await, "0 t");
    let retry = "UPDATE outbox_messages_scheduled SET release_retry_at = now() WHERE release_error IS NOT NULL";
    database.sql(retry).await;
    assert_eq!(database.one(RELEASE).await, "2 t");
    assert_eq!(database.list(RELEASED, &[]).await, "twice sound");
    let rejected =
        "SELECT count(release_error) FROM outbox_messages_scheduled WHERE release_retry_at <= now() + '5 min'";
    assert_eq!(database.list(rejected, &[]).await, "1002");
    let delay = "SELECT overdue_seconds FROM walpost.release_scheduled('outbox_messages')";
    assert_eq!(database.list(delay, &[]).await, "Infinity");

    database.sql("ALTER TABLE outbox_messages DROP CONSTRAINT even, DROP CONSTRAINT once").await;
    assert_eq!(database.one(RELEASE).await, "0", "the rows wait for their next attempt");
    database.sql(&format!("{retry}; {RELEASE}; {RELEASE}")).await;
    assert_eq!(database.list(WAITING, &[]).await, "invalid");
}

#[tokio::test]
async fn a_release_gives_way_to_a_migration_and_matches_columns_by_name() {
    let database = installed("scheduled_columns").await;
    schedule(&database, "a", 1, "now()").await;
    database.sql("BEGIN; ALTER TABLE outbox_messages RENAME topic TO \"Topic %s\"").await;
    assert_eq!(failure(&connect(&database.config).await).await, "55P03");
    database.sql("COMMIT").await;
    assert_eq!(failure(&database.client).await, "42703");
    database.sql("ALTER TABLE outbox_messages_scheduled RENAME topic TO \"Topic %s\"").await;
    database.sql("ALTER TABLE outbox_messages ADD tenant text DEFAULT 'main'").await;
    assert_eq!(database.one(RELEASE).await, "1");
    assert_eq!(database.one("SELECT tenant FROM outbox_messages").await, "main");
}

#[tokio::test]
async fn a_row_waits_for_its_partition_even_without_a_primary_key() {
    let table = "CREATE TABLE outbox_messages (id serial, aggregate_type text, aggregate_id text, event_type text, \
                     size int GENERATED ALWAYS AS (length(aggregate_id)) STORED, day date DEFAULT current_date) \
                 PARTITION BY RANGE (day); CREATE PUBLICATION everything FOR ALL TABLES";
    let database = with_table("scheduled_partition", table).await;
    schedule(&database, "a", 1, "now()").await;
    assert_eq!(database.one(RELEASE).await, "0");
    database.sql("CREATE TABLE recent PARTITION OF outbox_messages FOR VALUES FROM ('yesterday') TO (MAXVALUE)").await;
    database.sql("UPDATE outbox_messages_scheduled SET day = '2020-01-01', release_retry_at = NULL").await;
    assert_eq!(database.one(RELEASE).await, "1");
}

#[tokio::test]
async fn an_idle_call_reads_few_pages_and_writes_nothing_despite_outdated_statistics() {
    let database = installed("scheduled_idle").await;
    database.sql("ALTER TABLE outbox_messages_scheduled SET (autovacuum_enabled = off)").await;
    schedule(&database, "due", 5, "now()").await;
    database.sql(&format!("ANALYZE outbox_messages_scheduled; {RELEASE}")).await;
    schedule(&database, "later", 15_000, "now() + '1 day'").await;
    database.sql(&[RELEASE; 7].join(";")).await;
    let explain = format!("EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {RELEASE}");
    let messages = database.client.simple_query(&explain).await.unwrap();
    let text = messages.iter().find_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    let plan: serde_json::Value = serde_json::from_str(text.unwrap()).unwrap();
    let pages = ["Shared Hit Blocks", "Shared Read Blocks"].map(|kind| plan[0]["Plan"][kind].as_u64().unwrap());
    assert!(pages[0] + pages[1] < 50, "{plan}");
    let transaction = "SELECT pg_current_xact_id_if_assigned() FROM walpost.release_scheduled('outbox_messages')";
    assert_eq!(database.list(transaction, &[]).await, "null");
}

#[tokio::test]
async fn the_relay_releases_only_while_its_slot_is_active() {
    let database = installed("scheduled_slot").await;
    schedule(&database, "a", 1, "now()").await;
    let oid = database.table().await.oid;
    for (slot, released) in [(Some("inactive"), ""), (None, "a")] {
        database.client.query(&statement("scheduled", "release"), &[&oid, &"created_at", &slot]).await.unwrap();
        assert_eq!(database.list(RELEASED, &[]).await, released);
    }
}

#[tokio::test]
async fn doctor_names_what_a_role_lacks_and_its_remedies_work() {
    let database = TestDatabase::new("scheduled_roles").await;
    let role = "walpost_sql_releaser";
    database.sql(&format!("DROP ROLE IF EXISTS {role}; CREATE ROLE {role} LOGIN PASSWORD 'x'")).await;
    let table = "CREATE SEQUENCE ids; CREATE TABLE outbox_messages (id bigint PRIMARY KEY DEFAULT nextval('ids'), \
                     aggregate_type text, aggregate_id text, event_type text, payload text); \
                 ALTER TABLE outbox_messages ENABLE ROW LEVEL SECURITY; \
                 ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC";
    database.sql(table).await;
    let grants = || SetupArgs { grants: Some(role.to_owned()), ..SetupArgs::default() };
    database.setup(grants()).await;
    database.setup(install()).await;
    database.sql("DROP FUNCTION walpost.release_scheduled").await;
    schedule(&database, "a", 1, "now() - interval '1 hour'").await;
    let remedies = async || -> String {
        let checks = database.doctor(&database.settings()).await;
        checks.into_iter().filter(|check| check.name == "table.schedule").map(|check| check.remedy).collect()
    };
    let said = remedies().await;
    for remedy in ["--install scheduled", "--grants", "BYPASSRLS", "walpost status"] {
        assert!(said.contains(remedy), "{said}");
    }
    database.setup(install()).await;
    database.setup(grants()).await;
    let relay = database.as_role(role).await;
    assert_eq!(failure(&relay).await, "42501");
    database.sql(&format!("ALTER ROLE {role} BYPASSRLS")).await;
    relay.batch_execute(RELEASE).await.unwrap();
    assert_eq!(remedies().await, "");
    database.clean_up().await;
}

#[tokio::test]
async fn a_refused_installation_changes_nothing() {
    let database = TestDatabase::new("scheduled_refused").await;
    let tables = "CREATE TABLE outbox_messages_scheduled (); CREATE TABLE jobs (available_at bigint)";
    database.sql(tables).await;
    let long = "o".repeat(54);
    for (table, word) in [("outbox_messages", "exists"), ("jobs", "timestamp"), ("jobs*", "pattern"), (&long, "63")] {
        let mut settings = database.settings();
        settings.main.name = table.to_owned();
        let (result, said) = database.setup_with(&settings, &install()).await;
        let error = result.unwrap_err();
        assert!(error.kind() == FailureKind::Configuration && error.to_string().contains(word), "{error}");
        assert_eq!(said, "");
    }
    database.sql("CREATE SCHEMA walpost; CREATE TABLE outbox_messages ()").await;
    assert!(database.client.batch_execute(SCRIPT).await.is_err(), "a migration also notices that the name is taken");
}

/// Returns the results of `doctor` with this name that did not pass.
async fn complaints(database: &TestDatabase, settings: &Settings, name: &str) -> Vec<CheckResult> {
    database.doctor(settings).await.into_iter().filter(|check| check.name == name).collect()
}

#[tokio::test]
async fn a_table_that_an_orm_has_stripped_is_reported_and_mended_with_its_rows() {
    let database = TestDatabase::new("scheduled_stripped").await;
    database.setup(install()).await;
    let indexes = "SELECT count(*) FROM pg_index WHERE indrelid = 'outbox_messages_scheduled'::regclass";
    let installed = database.list(indexes, &[]).await;
    for columns in ["release_error", "release_order", "release_order, DROP release_error, DROP release_retry_at"] {
        schedule(&database, "a", 1, "now()").await;
        database.sql(&format!("ALTER TABLE outbox_messages_scheduled DROP {columns}")).await;
        let said = complaints(&database, &database.settings(), "table.schedule").await;
        assert!(said.len() == 1 && said[0].remedy.contains("--install scheduled"), "{said:?}");
        database.setup(install()).await;
        assert_eq!(database.one(RELEASE).await, "1");
        assert_eq!(database.list(indexes, &[]).await, installed);
    }
    database.sql("ALTER TABLE outbox_messages_scheduled RENAME TO reminders").await;
    assert!(complaints(&database, &database.settings(), "table.schedule").await[0].saw.contains("reminders"));
    database.clean_up().await;
}

#[tokio::test]
async fn the_table_gets_the_owner_and_the_protection_of_its_outbox() {
    let database = TestDatabase::new("scheduled_closed").await;
    database
        .sql("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT ON TABLES TO PUBLIC, pg_monitor")
        .await;
    database.setup(create_table()).await;
    let closing = "REVOKE ALL ON outbox_messages FROM PUBLIC; ALTER SCHEMA walpost OWNER TO pg_signal_backend; \
                   ALTER TABLE outbox_messages OWNER TO pg_signal_backend, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    database.sql(closing).await;
    database.setup(install()).await;
    let state = "SELECT concat_ws(' ', relowner::regrole, proowner::regrole, relrowsecurity, relforcerowsecurity, \
                     has_table_privilege('public', c.oid, 'SELECT, INSERT'), has_table_privilege('pg_monitor', c.oid, 'INSERT')) \
                 FROM pg_class c, pg_proc WHERE relname = 'outbox_messages_scheduled' AND proname = 'release_scheduled'";
    let closed = "pg_signal_backend pg_signal_backend t t f t";
    assert_eq!(database.one(state).await, closed);

    database.sql("GRANT UPDATE, DELETE ON outbox_messages_scheduled TO pg_monitor").await;
    assert_eq!(complaints(&database, &database.settings(), "table.exposure").await, []);
    database.sql("GRANT INSERT ON outbox_messages_scheduled TO PUBLIC").await;
    database.sql("ALTER TABLE outbox_messages_scheduled NO FORCE ROW LEVEL SECURITY").await;
    database.sql(&complaints(&database, &database.settings(), "table.exposure").await[0].remedy).await;
    assert_eq!(database.one(state).await, closed);
    database.clean_up().await;
}

#[tokio::test]
async fn doctor_warns_if_a_record_would_have_the_time_of_scheduling() {
    let database = TestDatabase::new("scheduled_timestamp").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.sql("ALTER TABLE outbox_messages ADD occurred_at timestamptz DEFAULT now()").await;
    database.setup(install()).await;
    for (column, warnings) in [("occurred_at", 1), ("created_at", 0)] {
        let mut settings = database.settings();
        settings.main.connect.timestamp = Some(column.to_owned());
        assert_eq!(complaints(&database, &settings, "table.schedule").await.len(), warnings, "{column}");
    }
    database.clean_up().await;
}

#[tokio::test]
async fn record_gains_a_due_time_and_keeps_its_calls_and_privileges() {
    const EARLIER: &str =
        "CREATE OR REPLACE FUNCTION walpost.record(aggregate_type text, aggregate_id text, event_type text,
        payload jsonb, headers jsonb DEFAULT '{}', topic text DEFAULT NULL, traceparent text DEFAULT NULL,
        strict boolean DEFAULT false, message_id uuid DEFAULT NULL) RETURNS uuid LANGUAGE sql AS 'SELECT NULL::uuid'";
    const CALLERS: &str =
        "SELECT string_agg(name, ' ') FROM unnest('{pg_monitor, pg_signal_backend, public}'::text[]) name
                           WHERE has_function_privilege(name, 'walpost.record'::regproc, 'EXECUTE')";
    const TOMORROW: &str = "SELECT walpost.record('order', 'k', 'E', '1', available_at => now() + '1 day')::text";
    let database = TestDatabase::new("scheduled_record").await;
    database.setup(SetupArgs { partition_by: Some(PartitionBy::Ring), ..create_table() }).await;
    database
        .sql(&format!(
            "{EARLIER}; REVOKE ALL ON FUNCTION walpost.record FROM PUBLIC; GRANT EXECUTE ON FUNCTION walpost.record TO pg_monitor;
             CREATE VIEW caller AS SELECT walpost.record('a', 'b', 'c', '1');
             ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO pg_signal_backend"
        ))
        .await;
    // The second round follows a repeated migration of the earlier release.
    for migration in ["", EARLIER] {
        database.sql(migration).await;
        database.setup(SetupArgs { install: vec![OptionalObject::Record], ..SetupArgs::default() }).await;
        assert_eq!(database.one(CALLERS).await, "pg_monitor");
        database
            .sql("SELECT walpost.record('a', 'b', 'c', '1'), walpost.record('a', 'b', 'c', '1', '{}', 'topic')")
            .await;
    }
    let error = database.client.batch_execute(TOMORROW).await.unwrap_err();
    assert!(error.as_db_error().unwrap().hint().unwrap().contains("--install scheduled"), "{error:?}");

    database.setup(install()).await;
    let cancel = format!("SELECT walpost.cancel('{}')::text", database.one(TOMORROW).await);
    assert_eq!([database.one(&cancel).await, database.one(&cancel).await], ["true", "false"]);
    assert_eq!(database.list("SELECT count(*) FROM outbox_messages", &[]).await, "4");
    let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 'outbox_messages_scheduled' AND indexdef LIKE '%(message_id)'";
    assert_eq!(database.list(indexes, &[]).await, "1");
    database.clean_up().await;
}
