//! Tests the trigger that reports the updates of a row in the transaction that inserted it.

use walpost::commands::setup::SetupArgs;
use walpost::database::catalog::COLUMN_LISTS;

use super::database::*;

/// Keeps a copy of each report, which the trigger deletes at once.
const KEEP_REPORTS: &str =
    "CREATE TABLE copies (number serial, LIKE walpost.updated_rows); GRANT ALL ON copies TO PUBLIC;
    CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
        $$ BEGIN INSERT INTO public.copies SELECT nextval('public.copies_number_seq'), NEW.*; RETURN NULL; END $$;
    CREATE TRIGGER keep AFTER INSERT ON walpost.updated_rows FOR EACH ROW EXECUTE FUNCTION keep()";
const TABLE: &str = "CREATE TABLE outbox_messages (id int, aggregate_id text DEFAULT 'k', payload text)";
const COMPLETE: &str = "INSERT INTO outbox_messages VALUES (1, 'k', 'a'); UPDATE outbox_messages SET payload = 'b'";
const HAS_TRIGGER: &str = "SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'walpost%'";

async fn set_up(database: &TestDatabase) {
    let mut settings = database.settings();
    settings.main.topic = "events".to_owned();
    database.setup_with(&settings, &SetupArgs::default()).await.0.unwrap();
}

async fn with_trigger(name: &str, table: &str) -> TestDatabase {
    let database = TestDatabase::new(name).await;
    database.sql(table).await;
    set_up(&database).await;
    database.sql(KEEP_REPORTS).await;
    database
}

/// Commits the statements on a new connection, and returns this expression for each report that they have caused.
async fn reports(database: &TestDatabase, statements: &str, expression: &str) -> String {
    database.sql("TRUNCATE copies").await;
    let writer = connect(&database.config).await;
    let result = writer.batch_execute(&format!("BEGIN; {statements}; COMMIT")).await;
    result.unwrap_or_else(|error| panic!("{statements}: {error:?}"));
    database.list(&format!("SELECT {expression} FROM copies ORDER BY number"), &[]).await
}

#[tokio::test]
async fn only_a_change_of_a_row_of_the_same_transaction_is_reported() {
    let database = with_trigger("reports", TABLE).await;
    let insert = "INSERT INTO outbox_messages VALUES (2, 'k', 'a')";
    let change = "UPDATE outbox_messages SET payload = 'b' WHERE id = 2";
    for (statements, expected) in [
        (insert.to_owned(), ""),
        (format!("{insert}; {change}"), "(2,k,a)(2,k,b)"),
        (format!("SAVEPOINT s; {insert}; RELEASE s; SAVEPOINT t; {change}"), "(2,k,a)(2,k,b)"),
        (format!("{insert}; SAVEPOINT s; {change}; ROLLBACK TO s"), ""),
        (format!("SET LOCAL track_counts = off; {insert}; {change}"), "(2,k,a)(2,k,b)"),
        (format!("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; {insert}; {change}"), "(2,k,a)(2,k,b)"),
        (format!("{insert}; UPDATE outbox_messages SET payload = payload"), ""),
        (format!("{insert}; UPDATE outbox_messages SET payload = 'b' WHERE id = 1"), ""),
        ("UPDATE outbox_messages SET payload = 'b'".to_owned(), ""),
    ] {
        database.sql("TRUNCATE outbox_messages; INSERT INTO outbox_messages VALUES (1, 'k', 'old')").await;
        assert_eq!(reports(&database, &statements, "old_row || new_row").await, expected, "{statements}");
    }
    assert_eq!(database.list("SELECT count(*) FROM walpost.updated_rows", &[]).await, "0");
    database.clean_up().await;
}

#[tokio::test]
async fn no_statement_or_migration_fails_because_of_the_trigger() {
    let partitioned = format!(
        "{TABLE} PARTITION BY RANGE (id); CREATE TABLE low PARTITION OF outbox_messages FOR VALUES FROM (0) TO (10);
         CREATE TABLE high (payload text, aggregate_id text, id int);
         ALTER TABLE outbox_messages ATTACH PARTITION high FOR VALUES FROM (10) TO (20)"
    );
    let database = with_trigger("harmless", &partitioned).await;
    let merge = "MERGE INTO outbox_messages USING (SELECT 1 AS id) s ON s.id = outbox_messages.id
                 WHEN MATCHED THEN UPDATE SET payload = 'merged'";
    let upsert = "INSERT INTO outbox_messages VALUES (1, 'k', 'c') ON CONFLICT (id) DO UPDATE SET payload = 'c'";
    for (change, expected) in [
        ("UPDATE outbox_messages SET id = 11; UPDATE outbox_messages SET payload = 'c'", "(1,k,b) (c,k,11)"),
        (
            if database.version >= COLUMN_LISTS { merge } else { "UPDATE low SET payload = 'merged'" },
            "(1,k,b) (1,k,merged)",
        ),
        (&format!("CREATE UNIQUE INDEX ON outbox_messages (id); {upsert}"), "(1,k,b) (1,k,c)"),
        ("ALTER TABLE outbox_messages ADD extra json; UPDATE low SET extra = '{}'", "(1,k,b) (1,k,b,{})"),
        ("ALTER TABLE outbox_messages DROP extra, ALTER payload TYPE varchar(9); TRUNCATE low", "(1,k,b,)"),
        (
            "CREATE TABLE later PARTITION OF outbox_messages DEFAULT; ALTER TABLE outbox_messages DETACH PARTITION high",
            "(1,k,b)",
        ),
        ("ALTER TABLE outbox_messages RENAME TO renamed; ALTER TABLE renamed RENAME TO outbox_messages", "(1,k,b)"),
        ("DROP TABLE walpost.updated_rows; UPDATE outbox_messages SET payload = 'c'", "(1,k,b)"),
        ("DROP SCHEMA walpost CASCADE; UPDATE outbox_messages SET payload = 'c'", ""),
    ] {
        database.sql("TRUNCATE outbox_messages").await;
        assert_eq!(reports(&database, &format!("{COMPLETE}; {change}"), "new_row").await, expected, "{change}");
    }
    database.clean_up().await;
}

#[tokio::test]
async fn a_row_that_is_too_large_is_reported_without_its_values() {
    let database = with_trigger("large_report", TABLE).await;
    let statements =
        "INSERT INTO outbox_messages VALUES (1, 'k', repeat('x', 34000000)); UPDATE outbox_messages SET id = 2";
    assert_eq!(reports(&database, statements, "(old_row, new_row) IS NULL").await, "true");
    database.clean_up().await;
}

#[tokio::test]
async fn the_report_says_how_the_row_filter_judges_the_new_row() {
    let database = with_trigger("report_filter", TABLE).await;
    if database.version >= COLUMN_LISTS {
        let shard = "((COALESCE(id, 0) & 2147483647) % 2) = 1";
        database
            .sql(&format!(
                "CREATE PUBLICATION plain FOR TABLE walpost.updated_rows, outbox_messages WHERE (payload::text <> 'out' AND 1 / id >= 0)
                     WITH (publish = 'insert');
                 CREATE PUBLICATION both_kinds FOR TABLE walpost.updated_rows, outbox_messages
                     WHERE ((aggregate_id IN ('k', 'a'')')) AND {shard}) WITH (publish = 'insert');
                 CREATE PUBLICATION foreign_one FOR TABLE outbox_messages WHERE (false) WITH (publish = 'insert')"
            ))
            .await;
        for (change, expected) in [
            ("payload = 'b'", "{}false"),
            ("payload = 'out'", "{plain}false"),
            ("aggregate_id = NULL", "{both_kinds}false"),
            ("id = 3", "{}false"),
            ("id = 2", "{}true"),
            // The filter of `plain` divides by zero.
            ("id = 0", "{}true"),
        ] {
            let statements = format!(
                "TRUNCATE outbox_messages; INSERT INTO outbox_messages VALUES (1, 'k', 'a'); UPDATE outbox_messages SET {change}"
            );
            let verdict = reports(&database, &statements, "omitted_by::text || changes_shard").await;
            assert_eq!(verdict, expected, "{change}");
        }
    }
    database.clean_up().await;
}

#[tokio::test]
async fn the_function_belongs_to_the_owner_of_the_outbox_and_no_other_role_can_write_a_report() {
    let roles = "DROP ROLE IF EXISTS walpost_sql_outbox_owner, walpost_sql_writer;
        CREATE ROLE walpost_sql_outbox_owner; CREATE ROLE walpost_sql_writer;
        ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO walpost_sql_writer;
        ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO walpost_sql_writer";
    let table = format!("{roles}; {TABLE}; ALTER TABLE outbox_messages OWNER TO walpost_sql_outbox_owner");
    let database = with_trigger("report_owner", &table).await;
    let owner = "SELECT proowner::regrole FROM pg_proc WHERE proname = 'outbox_messages_report_update'";
    assert_eq!(database.list(owner, &[]).await, "walpost_sql_outbox_owner");
    let may_use = "SELECT has_table_privilege('walpost_sql_writer', 'walpost.updated_rows', 'SELECT, INSERT, TRIGGER')";
    assert_eq!(database.list(may_use, &[]).await, "false");
    let as_writer = format!("SET LOCAL ROLE walpost_sql_writer; {COMPLETE}");
    assert_eq!(reports(&database, &as_writer, "new_row").await, "(1,k,b)");

    database.sql("REVOKE ALL ON walpost.updated_rows FROM walpost_sql_outbox_owner; TRUNCATE outbox_messages").await;
    assert_eq!(reports(&database, &as_writer, "new_row").await, "");
    set_up(&database).await;
    database.sql("TRUNCATE outbox_messages").await;
    assert_eq!(reports(&database, &as_writer, "new_row").await, "(1,k,b)");
    database.clean_up().await;
}

#[tokio::test]
async fn setup_replaces_a_rejecting_trigger_and_covers_children_and_teardown_leaves_nothing() {
    let table = format!(
        "{TABLE}; CREATE TABLE child (extra int) INHERITS (outbox_messages);
         CREATE FUNCTION outbox_messages_reject_update() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE check_violation; END $$;
         CREATE TRIGGER walpost_reject_update AFTER UPDATE ON outbox_messages FOR EACH ROW
             EXECUTE FUNCTION outbox_messages_reject_update()"
    );
    let database = with_trigger("replace_trigger", &table).await;
    let statements = format!("INSERT INTO child VALUES (2, 'k', 'a', 7); {COMPLETE}");
    assert_eq!(reports(&database, &statements, "new_row").await, "(1,k,b) (2,k,b,7)");
    database.teardown(true, None).await.0.unwrap();
    assert_eq!(database.list(HAS_TRIGGER, &[]).await, "0");
    assert_eq!(database.list("SELECT count(*) FROM pg_proc WHERE proname LIKE 'outbox%'", &[]).await, "0");
}
