//! A printed migration can run repeatedly, and the rows that its new table receives before the slot are published once.

use kit::*;

const PRINT: &str = "setup --print --without-slot --create-table --install payload-limit";

fn add(outbox: &ShortPayloadOutbox, payload: u32) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'e', '{payload}')"
    ));
}

#[test]
fn the_rows_between_a_repeated_migration_and_the_first_start_are_published_once_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for table in ["", "--partition-by ring"] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, "");
        let (role, url) = outbox.role(&postgres);
        let migration =
            outbox.walpost(&format!("{PRINT} --grants {role} {table}")).env("WALPOST_AFTER_PUBLISH", "mark");
        let migration = migration.succeeds(seconds(30)).stdout;
        let relations = "select count(*) from pg_class";
        outbox.sql.execute(&migration);
        let created = outbox.sql.number(relations);
        add(&outbox, 1);
        outbox.sql.execute(&migration);
        assert_eq!(outbox.sql.number(relations), created);
        outbox.set("DATABASE_URL", &url).run("run --setup --until-caught-up");
        outbox.run("teardown --yes");
        outbox.sql.execute(&migration);
        outbox.run("setup --accept-gap");
        add(&outbox, 2);
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2");
    }
}

#[test]
fn a_row_of_the_slot_is_not_published_from_the_table_unless_an_earlier_row_was_updated_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (is_updated, expected) in [(false, "1 2"), (true, "2 1 2")] {
        let outbox = ShortPayloadOutbox::with(&postgres, "");
        outbox.sql.execute(&outbox.run(PRINT).stdout);
        outbox.sql.execute("alter table outbox_messages alter id restart 10");
        add(&outbox, 1);
        outbox.run("setup");
        outbox.refuses("setup --shards 2", 78);
        // A transaction that is open while the slot is created also commits a low id after it.
        outbox.sql.execute("alter table outbox_messages alter id restart 1");
        add(&outbox, 2);
        outbox.sql.execute(&format!("update outbox_messages set topic = null where id = 10 and {is_updated}"));
        outbox.catch_up();
        assert_eq!(outbox.published(), expected);
    }
}

#[test]
fn the_age_of_a_row_matters_only_if_the_migration_did_not_create_its_table() {
    let postgres = Postgres::start_major(MAJOR);
    for (table, code, expected) in [("", 0, "1"), (include_str!("../../../sql/001_outbox_table.sql"), 78, "")] {
        let outbox = ShortPayloadOutbox::with(&postgres, table);
        outbox.sql.execute(&outbox.run(PRINT).stdout);
        add(&outbox, 1);
        outbox.sql.execute("update outbox_messages set created_at = now() - interval '6 days'");
        let first = outbox.walpost("run --setup --until-caught-up").output(seconds(60));
        assert_eq!((first.code, &*outbox.published()), (code, expected), "{first:?}");
    }
}

#[test]
fn the_top_of_a_migration_shows_every_change_to_the_tables_and_roles_of_the_application() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz, available_at timestamptz");
    let migration = outbox.set("AFTER_PUBLISH", "mark").run("setup --print --without-slot --grants relay").stdout;
    let parts: Vec<&str> = migration.split("\n-- ==== ").collect();
    let [_, top, own, _] = parts[..] else { panic!("{migration}") };
    assert!(top.lines().count() <= 35, "{top}");
    for change in ["ADD TABLE public.outbox_messages", "CREATE TRIGGER", "UPDATE (published_at)", "GRANT CONNECT"] {
        assert!(top.contains(change), "{change}: {top}");
    }
    // Writers would wait while walpost's tables are created.
    assert!(!top.contains("LOCK TABLE") && !own.contains("LOCK TABLE"), "{migration}");
}

/// A schema dump could not be loaded again if a function were left.
#[test]
fn dropping_the_table_and_the_schema_leaves_no_function_of_the_migration() {
    let postgres = Postgres::start_major(MAJOR);
    let functions = "select count(*) from pg_proc";
    for table in ["", "--partition-by ring"] {
        let outbox = ShortPayloadOutbox::with(&postgres, "");
        let before = outbox.sql.number(functions);
        outbox.sql.execute(&outbox.run(&format!("setup --print --without-slot --create-table {table}")).stdout);
        assert!(outbox.sql.is_true("select bool_or(tgname = 'walpost_report_update') from pg_trigger"));
        outbox.sql.execute("drop table outbox_messages; drop schema walpost cascade");
        assert_eq!(outbox.sql.number(functions), before);
    }
}
