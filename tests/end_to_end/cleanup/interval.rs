//! The horizon covers only the rows of an unbroken interval of the stream.

use kit::*;

#[test]
fn a_running_relay_keeps_the_rows_of_a_gap_that_is_accepted_beside_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("before");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.add("gap");
    let relay = outbox.set("AFTER_PUBLISH", "delete").walpost("run").spawn();
    relay.wait_state("lost", seconds(30));
    let is_cleaning = "select count(*) = 1 from pg_stat_activity where application_name like 'walpost sweeper%' and query like '%walpost.receipts%'";
    wait_for(seconds(30), "cleanup to have inspected the table", || outbox.sql.is_true(is_cleaning));
    outbox.run("setup --accept-gap");
    outbox.add("after");
    outbox.wait_horizon();
    outbox.wait_in_table("payload <> 'before'", "gap");
    relay.settle();
    assert_eq!(outbox.in_table("payload = 'gap'"), "gap");
}

#[test]
fn a_deletion_that_has_waited_for_a_lock_reads_the_interval_again() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("a b");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    let blocker = postgres.sql(&outbox.name);
    blocker.execute("begin; lock table outbox_messages in share mode");
    let prune = outbox.walpost("prune --older-than 1d --yes").spawn();
    let is_waiting =
        "select count(*) = 1 from pg_stat_activity where wait_event_type = 'Lock' and query like '%DELETE FROM%'";
    wait_for(seconds(30), "the deletion to wait", || outbox.sql.is_true(is_waiting));
    outbox.sql.execute("update walpost.first_rows set row_id = 2");
    blocker.execute("commit");
    assert_eq!((prune.wait_exit(seconds(30)), &*outbox.in_table("true")), (0, "a"));
}

#[test]
fn the_interval_keeps_its_column_when_another_id_column_is_named() {
    let postgres = Postgres::start_major(MAJOR);
    for knows_column in [true, false] {
        let mut outbox =
            ShortPayloadOutbox::new(&postgres, "position bigint generated always as identity (start 1000)");
        outbox.add("earlier");
        outbox.run("setup --accept-gap");
        if !knows_column {
            outbox.sql.execute("update walpost.first_rows set id_column = null");
        }
        outbox.set("COLUMNS_ID", "position").run("setup");
        outbox.add("a");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "earlier");
    }
}

#[test]
fn rows_without_receipts_are_swept_once_for_each_setting() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.run("setup");
    outbox.add("a b");
    outbox.catch_up();
    let swept_to = |outbox: &ShortPayloadOutbox, id: i64| {
        let stored = format!("select (definition -> 'sweep' ->> 'last_id' = '{id}') is true from walpost.definitions");
        wait_for(seconds(60), "the sweep's position", || {
            outbox.sql.advance_horizon();
            outbox.sql.is_true(&stored)
        });
    };
    let relay = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
    swept_to(&outbox, 2);
    assert_eq!(outbox.in_table("published_at is null"), "");
    relay.stop();

    // Another sweep from the start would mark this row again.
    outbox.sql.execute("update outbox_messages set published_at = null where payload = 'a'");
    outbox.add("c");
    let relay = outbox.walpost("run").spawn();
    swept_to(&outbox, 3);
    assert_eq!(outbox.in_table("published_at is null"), "a");
    relay.stop();
    let _relay = outbox.set("AFTER_PUBLISH", "delete").walpost("run").spawn();
    outbox.wait_in_table("true", "");
}

#[test]
fn a_row_that_a_new_owner_hides_is_recovered_and_pruning_outlasts_the_recovery_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (setup, table) in
        [("setup", "outbox_messages"), ("setup --shards 2", "outbox_messages"), ("setup", "public.outbox_*")]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.add("history");
        outbox.set("TABLE", table).run(setup);
        outbox.run("setup --accept-gap");
        for (owner, published, omitted) in [("pg_monitor", "a", "x"), ("postgres", "b updated", "y")] {
            outbox.add(published);
            let relay = outbox.walpost("run").spawn();
            outbox.wait_horizon();
            relay.stop();
            outbox.alter_publications("set (publish = 'truncate')");
            outbox.add(omitted);
            outbox.alter_publications("set (publish = 'insert')");
            outbox.alter_publications(&format!("owner to {owner}"));
            assert!(outbox.catch_up().stderr.contains("has a new owner"));
        }
        outbox.add("c");
        outbox.sql.execute("update outbox_messages set aggregate_id = aggregate_id where payload in ('x', 'updated')");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        outbox.wait_first_arrivals("a x b updated y c");
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "history", "{setup} {table}");
    }
}

#[test]
fn the_rows_that_a_removed_filter_has_excluded_are_kept_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let columns =
        format!("id bigserial primary key, message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS}");
    for joins_later in [true, false] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({columns})"));
        let (create, section) = (format!("create table billing ({columns})"), "[tables.\"public.billing\"]\n");
        if !joins_later {
            outbox.sql.execute(&create);
            outbox.configure(&format!("{section}route.row_filter = \"payload <> 'excluded'\""));
        }
        outbox.run("setup");
        let relay =
            outbox.configure(&format!("{section}route.row_filter = \"payload <> 'excluded'\"")).walpost("run").spawn();
        if joins_later {
            relay.wait_state("stalled", seconds(60));
            outbox.sql.execute(&create);
            wait_for(seconds(60), "the table to join", || outbox.sql.number(PUBLISHED_TABLES) == 2);
        }
        outbox.sql.execute("insert into billing (payload) values ('excluded'), ('1')");
        outbox.wait_published("1");
        outbox.wait_horizon();
        relay.stop();
        outbox.configure(section).alter_publications("set table outbox_messages, billing");
        if !joins_later {
            outbox.alter_publications("owner to pg_monitor");
            outbox.refuses("run --until-caught-up", 100);
        }
        outbox.run("recover --yes");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        outbox.run("prune --in-table public.billing --older-than 1d --yes");
        assert_eq!(outbox.sql.number("select count(*) from billing where payload = 'excluded'"), 1, "{joins_later}");
    }
}
