//! `setup` and `doctor` name what walpost's objects would break, and their remedies work.

use kit::*;

#[test]
fn a_backup_role_and_triggers_are_named() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute(
        "create table attempts (event bigint references outbox_messages on delete cascade);
         create role nightly login; create role stranger login; create role reads_all login in role pg_read_all_data;
         grant select on attempts, outbox_messages, outbox_messages_id_seq to nightly;
         create function noop() returns event_trigger language plpgsql as 'begin end';
         create event trigger copies_ddl on ddl_command_end execute function noop()",
    );
    let said = outbox.set("AFTER_PUBLISH", "delete").run("setup").stdout;
    let warnings = said.split(": created").next().unwrap();
    for part in ["but walpost's own tables: nightly;", "triggers: copies_ddl", "foreign key attempts_event_fkey"] {
        assert!(warnings.contains(part), "{part} in {said}");
    }
    let remedy = outbox.run("doctor --json").check("database.backups").remedy;
    outbox.sql.execute(&remedy[remedy.find("GRANT").unwrap()..]);
    outbox.sql.execute("create table walpost.later (id serial)");
    Sql::connect(&postgres.url_as("nightly", &outbox.name))
        .execute("table walpost.receipts_id_seq; table walpost.later");
    assert!(!outbox.run("doctor --json").stdout.contains("database."));
}

#[test]
fn a_replica_of_all_tables_continues_after_the_remedy_and_through_an_upgrade() {
    let postgres = Postgres::builder(MAJOR).conf("wal_retrieve_retry_interval = 500ms").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create publication reporting for all tables");
    outbox.sql.execute("select pg_create_logical_replication_slot('reporting', 'pgoutput')");
    let replica = postgres.create_database("replica");
    replica.execute(&format!(
        "create table outbox_messages (id bigint primary key, {EVENT_COLUMNS});
         create subscription reporting connection '{}' publication reporting with (create_slot = false, copy_data = false)",
        postgres.url(&outbox.name)
    ));
    let arrives = |payload: &str| {
        outbox.add(payload);
        let is_there = format!("select count(*) = 1 from outbox_messages where payload = '{payload}'");
        wait_for(seconds(60), "the row in the replica", || replica.is_true(&is_there));
    };
    let said = outbox.run("setup").stdout;
    assert!(said.contains("reporting is FOR ALL TABLES") && said.contains("--print-schema"), "{said}");
    assert!(!said.contains("new outbox table"), "{said}");
    replica.execute(&outbox.run("setup --print-schema").stdout);
    arrives("a");

    // This is an earlier format, which `run --setup` would otherwise upgrade.
    for sql in [&outbox.sql, &replica] {
        sql.execute("alter table walpost.checkpoint drop notes; alter table walpost.first_rows drop id_column");
        sql.execute("drop table walpost.table_lists, walpost.joining_rows, walpost.last_rows");
    }
    assert!(outbox.refuses("run --setup --until-caught-up", 78).contains("--print-schema"));
    arrives("b");
    replica.execute(&outbox.run("setup --print-schema").stdout);
    outbox.run("setup");
    outbox.catch_up();
    arrives("c");
    assert_eq!(outbox.published(), "a b");
}

#[test]
fn setup_says_that_a_replica_of_all_tables_needs_the_new_outbox() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "create publication reporting for all tables");
    let said = outbox.run("setup --create-table").stdout;
    assert!(said.contains("--print-schema") && said.contains("Also create the new outbox table"), "{said}");
}
