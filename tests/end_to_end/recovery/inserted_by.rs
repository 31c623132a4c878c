//! With a column for the inserting transaction, a recovery reads only the pages of the gap.

use kit::*;

const HISTORY: &str = "insert into outbox_messages (payload) select repeat('h', 1500) from generate_series(1, 12000)";

/// Returns a large table with one published row.
fn large_outbox(postgres: &Postgres) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, "");
    outbox.sql.execute(&format!("{HISTORY}; analyze outbox_messages"));
    outbox.set("AUTO_RECOVER", "always").run("setup");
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
    assert_eq!(outbox.in_table("id > 12000"), "copied restored");
}

#[test]
fn a_column_that_is_younger_than_the_gap_is_not_trusted() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = large_outbox(&postgres);
    outbox.sql.execute("insert into outbox_messages (id, payload, created_at) values (0, 'before', now())");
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
fn a_false_value_in_the_stream_ends_the_shortcut() {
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
}
