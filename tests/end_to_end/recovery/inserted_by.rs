//! With a column for the inserting transaction, a recovery reads only the pages of the gap.

use kit::*;

const HISTORY: &str = "insert into outbox_messages (payload) select repeat('h', 1500) from generate_series(1, 12000)";

/// Returns a large table with one published row.
fn large_outbox(postgres: &Postgres) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, "");
    outbox.sql.execute(&format!("{HISTORY}; analyze outbox_messages"));
    outbox.set("AUTO_RECOVER", "always").run("setup --accept-gap");
    outbox.add("1");
    outbox.catch_up();
    outbox
}

fn follow_doctor(outbox: &ShortPayloadOutbox) {
    let remedy = outbox.walpost("doctor --json").output(seconds(60)).check("slot.recovery_size").remedy;
    remedy.split('`').skip(1).step_by(2).for_each(|statement| outbox.sql.execute(statement));
    assert!(!outbox.walpost("doctor").output(seconds(60)).stdout.contains("a recovery reads all"));
}

#[test]
fn the_statements_of_doctor_spare_the_scan_and_cleanup_keeps_a_row_with_a_false_value() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let outbox = large_outbox(&postgres);
    outbox.sql.execute("select nextval('outbox_messages_id_seq')");
    follow_doctor(&outbox);
    outbox.add("2");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    outbox.add("3");
    outbox.sql.execute(
        "update outbox_messages set payload = payload where id < 10;
         insert into outbox_messages (id, payload, inserted_by) values (default, 'copied', 5), (12002, 'restored', 5)",
    );
    let before = outbox.pages_read();
    outbox.catch_up();
    let pages = outbox.pages_read() - before;
    assert!(pages < 600, "{pages} of 2,400 pages were read");
    assert_eq!(outbox.published(), "1 2 3 copied");
    outbox.run("prune --older-than 1d --yes");
    assert_eq!(outbox.in_table("id > 12000"), "restored");
}

#[test]
fn a_readable_slot_sends_the_row_with_a_false_value_that_the_shortcut_misses() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let outbox = large_outbox(&postgres);
    follow_doctor(&outbox);
    outbox.add("2");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.sql.execute("insert into outbox_messages (id, payload, inserted_by) values (0, 'restored', 5)");
    outbox.add("3");
    outbox.alter_publications("owner to pg_monitor");
    let before = outbox.pages_read();
    outbox.catch_up();
    let pages = outbox.pages_read() - before;
    assert_eq!(outbox.published(), "1 2 restored 3");
    assert!(pages < 600, "{pages} of 2,400 pages were read");
}

#[test]
fn a_column_that_is_younger_than_the_gap_is_not_trusted() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = large_outbox(&postgres);
    // A row with a low id is new only if it was created after the epoch, which can be rounded up to the next second.
    outbox.sql.execute("insert into outbox_messages (id, payload, created_at) values (0, 'before', now() + '1 min')");
    follow_doctor(&outbox);
    outbox.lose_slots();
    outbox.catch_up();
    outbox.wait_first_arrivals("1 before");
}

#[test]
fn a_column_that_the_application_sets_is_not_trusted() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = "id uuid primary key default gen_random_uuid(), inserted_by bigint default txid_current()";
    let outbox =
        ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({columns}, {EVENT_COLUMNS})"));
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (payload, inserted_by) values (1, 7)");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.sql.execute("insert into outbox_messages (payload, inserted_by) values (2, 7)");
    outbox.run("recover --yes");
    outbox.wait_first_arrivals("1 2");
}

#[test]
fn a_false_value_in_the_stream_ends_the_shortcut_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = large_outbox(&postgres);
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    follow_doctor(&outbox);
    outbox.sql.execute("begin; savepoint s; insert into outbox_messages (payload) values (2); commit");
    outbox.wait_horizon();
    assert!(!relay.log().contains("a value of its own"));
    outbox.sql.execute("insert into outbox_messages (id, payload, inserted_by) values (-2, 'copied', 5)");
    outbox.add("3");
    outbox.wait_horizon();
    relay.stop();
    outbox.run("setup");
    outbox.lose_slots();
    outbox.sql.execute("insert into outbox_messages (id, aggregate_id, payload, inserted_by, created_at) values (-1, 'other', 'missed', 5, now() + '1 min')");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 copied 3 missed");
    let check = outbox.walpost("doctor --json").output(seconds(60)).stdout;
    assert!(check.contains("a value of its own in inserted_by"), "{check}");
    follow_doctor(&outbox);
}

const COLUMN: &str = "inserted_by bigint not null default pg_current_xact_id()::text::bigint";

fn prune(outbox: &ShortPayloadOutbox) {
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --older-than 1d --yes");
}

#[test]
fn a_shortcut_leaves_neither_a_row_of_a_savepoint_nor_a_rewritten_row_behind_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = large_outbox(&postgres);
    follow_doctor(&outbox);
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    let other = postgres.sql(&outbox.name);
    outbox.sql.execute("begin; select pg_current_xact_id()");
    other.execute("begin");
    let horizon = other.value("select pg_current_xact_id()");
    outbox.sql.execute("savepoint s; insert into outbox_messages (payload) values (2); commit");
    wait_for(seconds(60), "the horizon", || {
        outbox.sql.advance_horizon();
        outbox.sql.is_true(&format!("select horizon = '{horizon}' from walpost.checkpoint"))
    });
    relay.stop();
    other.execute("commit");
    outbox.lose_slots();
    outbox.add("3");
    prune(&outbox);
    assert_eq!((&*outbox.published(), &*outbox.in_table("id > 12000")), ("1 2 3", ""));

    outbox.add("4 5");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    outbox.sql.execute("alter table outbox_messages alter aggregate_id type varchar(9)");
    outbox.add("6");
    prune(&outbox);
    assert_eq!((&*outbox.published(), &*outbox.in_table("id > 12000")), ("1 2 3 4 5 6", ""));
}

#[test]
fn a_small_table_needs_no_trust_and_no_operator_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let copy = "insert into outbox_messages (id, aggregate_id, payload, inserted_by) values (0, 'other', 'copied', 5)";
    let update = "update outbox_messages set payload = payload";
    let rewrite = "alter table outbox_messages alter aggregate_id type varchar(9)";
    for (column, statements, expected) in [
        (COLUMN, &[copy][..], "1 2 copied 3"),
        (COLUMN, &[&format!("{update} where id = 1")], "1 2 1 2 3"),
        (COLUMN, &[update, "vacuum full outbox_messages"], "1 2 3"),
        ("", &[rewrite], "1 2 1 2 3"),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, column);
        outbox.set("AUTO_RECOVER", "always").run("setup");
        outbox.add("1 2");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        outbox.lose_slots();
        statements.iter().for_each(|statement| outbox.sql.execute(statement));
        outbox.add("3");
        prune(&outbox);
        assert_eq!((&*outbox.published(), &*outbox.in_table("true")), (expected, ""), "{statements:?}");
    }
}

#[test]
fn the_values_of_a_dump_do_not_make_the_index_useless() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.set("AUTO_RECOVER", "always").run("setup --create-table");
    outbox.run("teardown --yes");
    let insert = |rows: u32, inserted_by: &str| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, inserted_by)
             select 'a', n, 'e', to_jsonb(repeat('h', 1500)), {inserted_by} from generate_series(1, {rows}) n"
        ));
    };
    insert(12_000, "50000000 + n");
    outbox.sql.execute("vacuum analyze outbox_messages");
    outbox.run("setup --accept-gap");
    outbox.catch_up();
    outbox.lose_slots();
    insert(1, "txid_current()");
    let before = outbox.pages_read();
    outbox.catch_up();
    let pages = outbox.pages_read() - before;
    assert!(pages < 600, "{pages} pages were read");
    assert_eq!(outbox.records().len(), 1);
}

#[test]
fn a_recovery_omits_what_was_published_beside_a_long_transaction_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let insert =
        |key, payload| format!("insert into outbox_messages (aggregate_id, payload) values ('{key}', '{payload}')");
    let copy = "insert into outbox_messages (id, aggregate_id, payload, inserted_by)
                select id - 1, 'other', 'copied', inserted_by from outbox_messages where payload = '2'";
    let update = "update outbox_messages set payload = payload where payload = '3'";
    // An earlier release moves the pending horizon without the note.
    let earlier_release = "update walpost.checkpoint set pending_lsn = pending_lsn + 8";
    for (statement, recovered) in [(copy, "a b copied 5"), (update, "a b 3 4 5"), (earlier_release, "a b 2 3 4 5")] {
        let outbox = large_outbox(&postgres);
        follow_doctor(&outbox);
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        let job = postgres.sql(&outbox.name);
        job.execute(&format!("begin; {}; savepoint s; {}; release s", insert("job", "a"), insert("job", "b")));
        outbox.sql.execute("select nextval('outbox_messages_id_seq')");
        outbox.sql.execute(&format!("begin; savepoint s; {}; commit", insert("k", "2")));
        outbox.add("3 4");
        outbox.sql.wait_settled_snapshot();
        relay.stop();
        job.execute("commit");
        outbox.lose_slots();
        outbox.sql.execute(statement);
        outbox.add("5");
        prune(&outbox);
        assert_eq!(outbox.published(), format!("1 2 3 4 {recovered}"), "{statement}");
        assert_eq!(outbox.in_table("id > 12000"), "");
    }
}
