//! Rows that are published from the table arrive in transaction order, and the commands warn of rows that they send
//! before they are due.

use kit::*;

/// Two instances of an application write one key in turn, each with its own block of ids.
fn insert_with_pooled_ids(outbox: &ShortPayloadOutbox) {
    for (id, payload) in [(51, "a"), (1, "b"), (52, "c"), (2, "d")] {
        outbox.sql.execute(&format!("insert into outbox_messages (id, payload) values ({id}, '{payload}')"));
    }
}

#[test]
fn ids_from_blocks_do_not_decide_the_order() {
    let postgres = Postgres::start_major(MAJOR);
    for ids in
        ["alter sequence outbox_messages_id_seq increment 50", "alter table outbox_messages alter id drop default"]
    {
        let outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
        outbox.sql.execute(ids);
        insert_with_pooled_ids(&outbox);
        outbox.run("setup");
        outbox.run("backfill --where-unpublished --yes");
        outbox.refuses("replay --all --yes", 100);
        outbox.run("replay --all --allow-stale-keys --yes");
        outbox.run("replay --all --allow-stale-keys --after 1 --yes");
        outbox.lose_slots();
        outbox.run("recover --all-rows --yes");
        assert_eq!(outbox.published(), "a b c d a b c d c d a b c d", "{ids}");
    }
}

#[test]
fn a_backfill_exposes_no_marked_row_to_pruning() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.add("marked a b");
    outbox.sql.execute("update outbox_messages set published_at = now() where id = 1");
    outbox.run("setup");
    let preview = outbox.walpost("backfill --where-unpublished --dry-run").env("WALPOST_PRUNE_OLDER_THAN", "1d");
    let preview = preview.succeeds(seconds(60)).stdout;
    assert!(preview.contains("--include-earlier"), "{preview}");
    outbox.run("backfill --where-unpublished --yes");
    let relay = outbox.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "1d").spawn();
    outbox.wait_in_table("true", "marked");
    relay.wait_log("cleanup has started to delete", seconds(20));
}

#[test]
fn a_row_that_reuses_the_id_of_a_parked_message_is_recovered() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add_too_large();
    outbox.catch_up();
    outbox.lose_slots();
    outbox.sql.execute("truncate outbox_messages restart identity");
    outbox.add("a");
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "a");
}

#[test]
fn doctor_warns_of_a_table_without_an_order_and_its_remedy_keeps_savepoints_in_order() {
    let postgres = Postgres::start_major(MAJOR);
    let table =
        format!("create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS})");
    let outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.run("setup");
    outbox.catch_up();
    let doctor = || outbox.walpost("doctor --json").output(seconds(60));
    let remedy = doctor().check("slot.recovery_order").remedy;
    outbox.sql.execute(remedy.split('`').nth(1).expect("a statement"));
    assert!(!doctor().stdout.contains("slot.recovery_order"));
    outbox.lose_slots();
    let insert = "insert into outbox_messages (payload) values";
    outbox.sql.execute(&format!("begin; savepoint a; {insert} (1); release a; {insert} (2); commit"));
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "1 2");
}

#[test]
fn a_row_that_is_marked_late_is_not_repeated_after_its_successor() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("1 2");
    outbox.wait_in_table("published_at is null", "");
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    // The mark alone does not prove that a row was published.
    outbox.add("3");
    outbox.sql.execute("update outbox_messages set published_at = now() where payload <> '2'");
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn a_repeated_row_is_followed_by_the_later_rows_of_its_key() {
    let postgres = Postgres::start_major(MAJOR);
    for id in ["id bigserial primary key", "id uuid primary key default gen_random_uuid(), position bigserial"] {
        let outbox =
            ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({id}, {EVENT_COLUMNS})"));
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        let [slow, unrelated] = [(); 2].map(|()| postgres.sql(&outbox.name));
        slow.execute("begin; select pg_current_xact_id()");
        unrelated.execute("begin");
        let horizon = unrelated.value("select pg_current_xact_id()");
        outbox.add("1");
        slow.execute("insert into outbox_messages (aggregate_id, payload) values ('k', '2'), ('other', 'x'); commit");
        wait_for(seconds(60), "the horizon", || {
            outbox.sql.advance_horizon();
            outbox.sql.is_true(&format!("select horizon = '{horizon}' from walpost.checkpoint"))
        });
        relay.stop();
        unrelated.execute("commit");
        outbox.lose_slots();
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), "1 2 x 1 2", "{id}");
        outbox.run("replay --all --yes");
        assert_eq!(outbox.published(), "1 2 x 1 2 1 2 x", "{id}");
    }
}

#[test]
fn a_recovery_warns_if_commit_timestamps_began_after_its_horizon() {
    let mut postgres = Postgres::start_major(MAJOR);
    let table =
        format!("create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS})");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.add("1");
    outbox.sql.execute("alter system set track_commit_timestamp = on");
    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
    assert!(outbox.run("recover --yes").stdout.contains("can reorder"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    outbox.add("2");
    assert!(!outbox.run("recover --yes").stdout.contains("can reorder"));
}

/// Hibernate inserts the event before it locks the aggregate, so the ids need not be in the order of the commits.
#[test]
fn commit_timestamps_take_precedence_over_ids_unless_an_update_has_changed_them() {
    let postgres = Postgres::builder(MAJOR).conf("track_commit_timestamp = on").start();
    let inserted_by = "inserted_by bigint not null default pg_current_xact_id()::text::bigint";
    for (columns, is_updated, expected) in
        [("", false, "fast slow last"), (inserted_by, true, "fast slow last"), ("", true, "slow fast last")]
    {
        let outbox = ShortPayloadOutbox::new(&postgres, columns);
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox.add("first");
        outbox.wait_horizon();
        relay.stop();
        outbox.lose_slots();
        let slow = postgres.sql(&outbox.name);
        slow.execute("begin; insert into outbox_messages (payload) values ('slow')");
        outbox.add("fast");
        slow.execute("commit");
        drop(slow);
        outbox.add("last");
        if is_updated {
            outbox.sql.execute("update outbox_messages set payload = payload where payload = 'fast'");
        }
        outbox.wait_for_statistics();
        outbox.run("recover --yes");
        outbox.wait_first_arrivals(&format!("first {expected}"));
    }
}

/// Returns a table without a sequence whose first row is published, on a server that invalidates slots early.
fn without_order(postgres: &Postgres, settings: &str) -> ShortPayloadOutbox {
    let columns = format!("message_id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS}");
    let tables = format!("create table outbox_messages ({columns}); create table ordered (id bigserial, {columns})");
    let mut outbox = ShortPayloadOutbox::with(postgres, &tables);
    outbox.configure(settings).run("setup");
    outbox.add("1");
    outbox.catch_up();
    outbox
}

fn invalidate_slots(outbox: &ShortPayloadOutbox) {
    wait_for(seconds(60), "the slots to be invalidated", || {
        outbox.sql.execute("select pg_logical_emit_message(false, 'tests', ''), pg_switch_wal()");
        outbox.sql.execute("checkpoint");
        outbox.sql.is_true("select bool_and(wal_status = 'lost') from pg_replication_slots")
    });
}

#[test]
fn a_relay_recovers_by_itself_only_if_the_order_of_each_key_is_known_slow() {
    let postgres = Postgres::builder(MAJOR).conf("max_slot_wal_keep_size = 32MB").start();
    let [known, mut unknown, late] = [""; 3].map(|settings| without_order(&postgres, settings));
    let [shared, delayed] = ["[tables.public.ordered]"; 2].map(|settings| without_order(&postgres, settings));
    let (role, url) = delayed.role(&postgres);
    delayed.run(&format!("setup --grants {role}"));
    delayed.sql.execute(&format!("revoke select on outbox_messages from {role}"));
    delayed.add("2");
    let insert = "insert into outbox_messages (aggregate_id, payload) values";
    known.sql.execute(&format!("begin; {insert} ('k', 2); {insert} ('k', 3); commit"));
    known.sql.execute(&format!("{insert} ('other', 4)"));
    [&unknown, &late, &shared].iter().for_each(|outbox| outbox.add("2 3"));
    shared.sql.execute("insert into ordered (payload) values ('a')");
    let hosts = format!("127.0.0.1:{0},localhost:{0}", postgres.port);
    let doctor = late.walpost("doctor --json");
    let doctor = doctor.env("WALPOST_DATABASE_URL", format!("postgres://postgres@{hosts}/{}", late.name));
    let check = doctor.output(seconds(60)).check("slot.recovery_order");
    assert_eq!(check.outcome, "fail");
    // The column comes too late for these rows.
    late.sql.execute(check.remedy.split('`').nth(1).expect("a statement"));
    invalidate_slots(&known);

    known.catch_up();
    known.wait_first_arrivals("1 2 3 4");
    for outbox in [&unknown, &late, &shared] {
        assert!(outbox.refuses("run --until-caught-up", 100).contains("does not record their order"));
    }
    assert_eq!([&unknown, &late, &shared].map(ShortPayloadOutbox::published), ["1", "1", "1 a"]);
    unknown.set("AUTO_RECOVER", "always").catch_up();
    unknown.wait_first_arrivals("1 2 3");
    shared.run("recover --yes");
    shared.catch_up();
    shared.wait_first_arrivals("1 a 2 3");

    // The rows that are streamed behind a gap have a known order.
    let _relay = delayed.walpost("run").env("WALPOST_DATABASE_URL", url).spawn();
    let parked = || delayed.sql.number("select count(*) from walpost.parked_messages");
    wait_for(seconds(60), "the gap", || parked() == 1);
    delayed.add("3 4");
    wait_for(seconds(60), "the rows behind the gap", || parked() == 3);
    delayed.sql.execute(&format!("grant select on outbox_messages to {role}"));
    delayed.wait_first_arrivals("1 2 3 4");
}
