//! Rows that were declined or already published stay out of a recovery.

use kit::*;

use super::table_gaps::{add, create_tenant};

#[test]
fn the_rows_that_a_table_has_left_when_it_joined_are_not_recovered() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &create_tenant("z"));
    outbox.set("TABLE", "tenant_*.outbox").set("AUTO_RECOVER", "always").run("setup");
    outbox.catch_up();
    outbox.sql.execute(&format!("{}; insert into tenant_a.outbox (payload) values ('old')", create_tenant("a")));
    let long = postgres.sql("postgres");
    long.execute("begin; select pg_current_xact_id()");
    outbox.sql.execute("insert into tenant_a.outbox (payload) values ('old')");
    add(&outbox, "a1");
    outbox.run("setup --accept-gap");
    long.execute("commit");
    outbox.sql.execute("insert into tenant_a.outbox (payload) values ('backdated')");
    outbox.lose_slots();
    outbox.catch_up();
    assert_eq!(outbox.published(), "a1 backdated");
}

#[test]
fn a_detached_partition_that_matches_the_pattern_brings_only_its_later_rows() {
    let postgres = Postgres::start_major(MAJOR);
    let table = "create table outbox_messages (id bigserial, aggregate_id text default 'k', payload text, \
                 message_id uuid not null default gen_random_uuid()) partition by range (id)";
    let mut outbox = ShortPayloadOutbox::with(&postgres, table);
    outbox.set("TABLE", "public.outbox_*").run("setup");
    outbox.sql.execute("create table outbox_1 partition of outbox_messages for values from (0) to (10)");
    outbox.add("1");
    outbox.sql.execute("alter table outbox_messages detach partition outbox_1");
    outbox.catch_up();
    outbox.sql.execute("insert into outbox_1 (payload) values (2)");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2");
}

#[test]
fn a_table_that_becomes_a_partition_of_its_successor_passes_on_its_horizon() {
    let postgres = Postgres::start_major(MAJOR);
    for setup in ["setup", "setup --shards 2"] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run(setup);
        let relay = outbox.walpost("run").spawn();
        outbox.add("1");
        outbox.wait_horizon();
        relay.stop();
        outbox.sql.execute(
            "alter table outbox_messages rename to history;
             create table outbox_messages (like history including all) partition by range (id);
             alter table outbox_messages attach partition history for values from (0) to (3);
             create table later partition of outbox_messages for values from (3) to (100)",
        );
        outbox.add("2 3");
        let error = outbox.refuses("run --until-caught-up", 100);
        assert!(error.contains("run `walpost recover` as the owner"), "{error}");
        outbox.run("recover --yes");
        outbox.add("4");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3 4");
    }
}

#[test]
fn a_marked_row_of_a_rewritten_table_does_not_look_deleted() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").set("AUTO_RECOVER", "always").run("setup");
    outbox.add("1");
    outbox.catch_up();
    assert_eq!(outbox.in_table("published_at is not null"), "1");
    outbox.lose_slots();
    outbox.add("2");
    outbox.sql.execute("vacuum full outbox_messages");
    outbox.catch_up();
    outbox.wait_first_arrivals("1 2");
}

#[test]
fn a_rewrite_after_cleanup_needs_no_operator_but_a_truncation_does() {
    let postgres = Postgres::start_major(MAJOR);
    for (statement, code) in
        [("alter table outbox_messages alter aggregate_id type varchar(9)", 0), ("truncate outbox_messages", 100)]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.set("AFTER_PUBLISH", "delete").set("AUTO_RECOVER", "always").run("setup");
        outbox.add("1");
        outbox.catch_up();
        assert_eq!(outbox.in_table("true"), "");
        outbox.lose_slots();
        outbox.add("2");
        outbox.sql.execute(statement);
        assert_eq!(outbox.walpost("run --until-caught-up").output(seconds(60)).code, code, "{statement}");
    }
}
