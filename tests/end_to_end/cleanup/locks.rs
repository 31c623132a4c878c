//! Cleanup and setup give way to the application's locks, and cleanup leaves the connections to the relay.

use kit::*;

const UNMARKED: &str = "published_at is null";

#[test]
fn locked_rows_are_skipped_and_cleaned_up_later() {
    let postgres = Postgres::start_major(MAJOR);
    for mode in ["mark", "delete"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz, attempts int");
        let (role, url) = outbox.role(&postgres);
        outbox.set("AFTER_PUBLISH", mode).run(&format!("setup --grants {role}"));
        outbox.add("a locked b twice c");
        let handler = postgres.sql(&outbox.name);
        // A row that is locked twice has a multixact id.
        handler.execute(
            "begin; select from outbox_messages where payload in ('locked', 'twice') for update;
             savepoint s; update outbox_messages set attempts = 1 where payload = 'twice'",
        );
        let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
        outbox.wait_in_table(UNMARKED, "locked twice");
        outbox.add("d");
        outbox.wait_in_table(UNMARKED, "locked twice");
        assert_eq!(relay.metric("walpost_cleanup_failing", ""), Some(0.0));
        handler.execute("update outbox_messages set attempts = 2; commit");
        outbox.wait_in_table(UNMARKED, "");
    }
}

#[test]
fn all_tables_share_one_connection_and_a_locked_table_delays_no_other() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    let each = |text: &str| (0..8).map(|table| text.replace('#', &table.to_string())).collect::<String>();
    outbox.sql.execute(&each("create table t# (like outbox_messages including all);"));
    let (role, url) = outbox.role(&postgres);
    outbox.configure(&each("[tables.'public.t#']\nafter_publish = 'delete'\n"));
    outbox.set("AFTER_PUBLISH", "delete").run(&format!("setup --grants {role}"));
    outbox.sql.execute(&format!("alter role {role} connection limit 3"));
    outbox.sql.execute(&each("insert into t# (payload) values ('#');"));
    let migration = postgres.sql(&outbox.name);
    migration.execute("begin; lock t0 in share mode");
    let _relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
    outbox.add("a");
    outbox.wait_in_table("true", "");
    let left = || outbox.sql.number(&format!("select 0 {}", each("+ (select count(*) from t#)")));
    wait_for(seconds(60), "only the locked table to have a row", || left() == 1);
    migration.execute("commit");
    wait_for(seconds(60), "the last row to be deleted", || left() == 0);
}

#[test]
fn cleanup_releases_its_connection_when_rows_wait_for_one() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox.set("AFTER_PUBLISH", "delete").run(&format!("setup --grants {role}"));
    let relay = outbox.set("DATABASE_URL", &url).set("POSTGRES_WAIT_UNTIL_VISIBLE", "true").walpost("run").spawn();
    relay.wait_streaming();
    outbox.add("a");
    outbox.wait_in_table("true", "");
    // Only some versions count the walsender, so the limit is lowered until it is reached.
    outbox.sql.execute(
        "select pg_terminate_backend(pid, 9000) from pg_stat_activity where application_name = 'walpost visibility'",
    );
    for limit in [3, 2] {
        outbox.sql.execute(&format!("alter role {role} connection limit {limit}"));
        if Sql::try_connect(&url).is_err() {
            break;
        }
    }
    outbox.add("b");
    outbox.wait_published("a b");
}

#[test]
fn writers_proceed_while_setup_waits_for_a_long_transaction() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let report = postgres.sql(&outbox.name);
    report.execute("begin; select from outbox_messages");
    let setup = outbox.walpost("setup --install payload-limit").spawn();
    wait_for(seconds(30), "setup to wait", || {
        outbox.sql.is_true("select count(*) > 0 from pg_locks where not granted")
    });
    outbox.sql.execute("set lock_timeout = '1min'");
    outbox.add("a");
    report.execute("commit");
    assert_eq!(setup.wait_exit(seconds(30)), 0);
}

#[test]
fn a_long_autovacuum_does_not_prevent_setup() {
    let postgres = Postgres::builder(MAJOR).conf("autovacuum_naptime = 1s").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute(
        "alter table outbox_messages set (autovacuum_vacuum_cost_limit = 1, autovacuum_vacuum_cost_delay = 100);
         insert into outbox_messages (payload) select repeat('x', 1900) from generate_series(1, 6000)",
    );
    let is_vacuuming = "select count(*) > 0 from pg_stat_progress_vacuum where relid = 'outbox_messages'::regclass";
    for command in ["setup", "setup --install payload-limit"] {
        wait_for(seconds(60), "an autovacuum", || outbox.sql.is_true(is_vacuuming));
        outbox.run(command);
    }
}
