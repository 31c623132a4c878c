//! Tables that are in the publication although the settings do not name them.

use kit::*;

const UUID: &str = "message_id uuid not null default gen_random_uuid()";
const SECTION: &str = "[tables.\"public.billing\"]\n";
const OTHER: &str = "[tables.\"public.other\"]\n";
const ADD: &str = "alter publication walpost add table billing";
const DROP: &str = "alter publication walpost drop table billing";

fn create(table: &str) -> String {
    format!("create table {table} (id bigserial primary key, {UUID}, {EVENT_COLUMNS})")
}

fn insert(table: &str, payload: &str) -> String {
    format!("insert into {table} (payload) values ('{payload}')")
}

#[test]
fn the_rows_of_tables_that_come_and_go_are_counted_and_not_published_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (others, setup) in [("", "setup"), (OTHER, "setup"), ("", "setup --shards 2")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.sql.execute(&format!("{}; {}; create table users (id int)", create("other"), create("billing")));
        outbox.configure(others).run(setup);
        let write = || outbox.sql.execute(&format!("{}; insert into users values (1)", insert("billing", "foreign")));
        let visit = || {
            outbox.alter_publications("add table billing, users");
            write();
            outbox.alter_publications("drop table billing, users");
        };
        visit();
        outbox.add("1");
        let log = outbox.catch_up().stderr;
        assert!(log.contains("the rows of public.users are skipped"), "{log}");

        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        visit();
        outbox.alter_publications("add table billing, users");
        write();
        outbox.add("2");
        outbox.wait_published("1 2");
        if setup == "setup" {
            assert_eq!(relay.metric("walpost_changes_ignored_total", "foreign_row"), Some(4.0));
        }
        outbox.wait_horizon();
        relay.stop();

        // The tables stay in the publication during a restart, `setup` and a recovery.
        assert!(outbox.walpost("doctor").output(seconds(60)).stdout.contains("also contains public.billing"));
        outbox.run("setup");
        outbox.lose_slots();
        outbox.add("3");
        outbox.run("recover --yes");
        write();
        outbox.catch_up();
        outbox.sql.execute("alter table billing rename to archive; drop table users");
        outbox.add("4");
        outbox.catch_up();
        outbox.wait_first_arrivals("1 2 3 4");
        assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 0);
    }
}

#[test]
fn in_a_published_schema_a_new_child_has_events_and_a_backup_has_none() {
    let postgres = Postgres::start_major(MAJOR);
    let publication = "create publication walpost for tables in schema events with (publish = 'insert')";
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!("create schema events; {}; {publication}", create("events.outbox")),
    );
    outbox.set("TABLE", "events.outbox").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.sql.execute(&insert("events.outbox", "1"));
    outbox.wait_published("1");
    outbox.sql.execute("create table events.backup as table events.outbox");
    outbox
        .sql
        .execute(&format!("create table events.child () inherits (events.outbox); {}", insert("events.child", "2")));
    outbox.wait_published("1 2");
    relay.stop();
    outbox.sql.execute(&format!("{}; {}", insert("events.backup", "foreign"), insert("events.child", "3")));
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn partitions_that_are_streamed_under_their_own_names_have_events_even_after_they_are_gone() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!(
            "create table outbox_messages (id bigserial primary key, {EVENT_COLUMNS}) partition by range (id);
             create table billing (like outbox_messages including all);
             create publication walpost for table outbox_messages with (publish = 'insert')"
        ),
    );
    outbox.run("setup");
    for (index, name) in ["dropped", "detached", "archived", "attached"].into_iter().enumerate() {
        let (from, to) = (index + 1, index + 2);
        outbox
            .sql
            .execute(&format!("create table {name} partition of outbox_messages for values from ({from}) to ({to})"));
        outbox.add(name);
    }
    outbox.sql.execute(
        "create table middle partition of outbox_messages for values from (5) to (6) partition by range (id);
         create table nested partition of middle default",
    );
    outbox.add("nested");
    outbox.sql.execute(
        "drop table dropped; alter table outbox_messages detach partition detached;
         alter table outbox_messages detach partition middle; alter table outbox_messages detach partition archived;
         create table archive (like outbox_messages) partition by range (id);
         alter table archive attach partition archived default;
         create table other (like outbox_messages) partition by range (id); create table other_1 (like other);
         alter table other attach partition other_1 default; alter publication walpost add table other;
         insert into other values (9, 'k', 'foreign', now())",
    );
    outbox.sql.execute(&format!("{ADD}; {}; {DROP}", insert("billing", "foreign")));
    outbox.catch_up();
    assert_eq!(outbox.published(), "dropped detached archived attached nested");
}

#[test]
fn the_waiting_rows_of_a_former_child_are_events() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create table child (own int) inherits (outbox_messages)");
    outbox.run("setup");
    outbox.sql.execute(&insert("child", "1"));
    outbox.sql.execute("alter table child no inherit outbox_messages");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1");
}

#[test]
fn a_published_ancestor_of_the_outbox_is_a_changed_publication_even_if_it_is_gone_again_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (others, is_undone) in [("", false), ("", true), (OTHER, true)] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.sql.execute(&create("other"));
        outbox.configure(others).run("setup");
        outbox.sql.execute(&format!("create table billing (like outbox_messages) partition by range (id); {ADD}"));
        outbox.add("1");
        outbox.catch_up();
        outbox.sql.execute("alter table billing attach partition outbox_messages for values from (0) to (100)");
        outbox.add("2");
        if is_undone {
            outbox.sql.execute("alter table billing detach partition outbox_messages");
        }
        outbox.add("3");
        assert!(outbox.refuses("run --until-caught-up", 100).contains("has become a partition"));
        if !is_undone {
            let refusal = outbox.refuses("recover --yes", 78);
            assert!(refusal.contains("ALTER PUBLICATION walpost DROP TABLE public.billing"), "{refusal}");
            outbox.sql.execute(DROP);
        }
        outbox.run("recover --yes");
        outbox.add("4");
        outbox.catch_up();
        outbox.wait_first_arrivals("1 2 3 4");
    }
}

#[test]
fn skipped_rows_are_published_in_order_once_the_settings_name_their_table_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (others, grants_first) in [("", true), (OTHER, false)] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.sql.execute(&create("other"));
        let (role, url) = outbox.role(&postgres);
        let setup = format!("setup --grants {role}");
        outbox.configure(others).set("AFTER_PUBLISH", "delete").run(&setup);
        let start = |outbox: &ShortPayloadOutbox| outbox.walpost("run").env("WALPOST_DATABASE_URL", &url).spawn();
        let old = start(&outbox);
        old.wait_streaming();
        outbox
            .sql
            .execute(&[&create("billing"), &insert("billing", "before"), ADD, &insert("billing", "after")].join(";"));
        outbox.add("1");
        outbox.wait_horizon();

        // The relay with the former settings leads while the new ones are set up, and no command deletes a skipped row.
        outbox.configure(&format!("{others}{SECTION}"));
        if grants_first {
            outbox.run(&setup);
        }
        let new = start(&outbox);
        new.wait_state("standby", seconds(30));
        outbox.sql.execute(&insert("billing", "late"));
        outbox.add("2");
        outbox.wait_horizon();
        outbox.run("prune --older-than 1d --yes");
        assert_eq!((&*outbox.published(), outbox.sql.number("select count(*) from billing")), ("1 2", 3));
        old.stop();
        if !grants_first {
            new.wait_status(seconds(60), "the missing privilege", |status| {
                (status["state"] == "stalled" && status["remedy"].as_str()?.contains(&setup)).then_some(())
            });
            outbox.run(&setup);
        }
        outbox.sql.execute(&insert("billing", "last"));
        outbox.wait_first_arrivals("1 2 before after late last");
        wait_for(seconds(60), "the rows to be deleted", || {
            outbox.sql.advance_horizon();
            outbox.sql.number("select count(*) from billing") == 0
        });
    }
}

#[test]
fn a_table_that_is_added_beside_an_open_writer_loses_no_row() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    outbox.sql.execute(&format!("{}; grant select on billing to {role}", create("billing")));
    let relay = outbox.configure(SECTION).walpost("run").env("WALPOST_DATABASE_URL", &url).spawn();
    relay.wait_state("stalled", seconds(60));
    let writer = postgres.sql(&outbox.name);
    writer.execute("begin; insert into billing (payload, created_at) values ('open', now())");
    outbox.sql.execute(ADD);
    let has_gap = || outbox.sql.is_true("select exists (select from walpost.parked_messages where reason = 'gap')");
    wait_for(seconds(60), "the table's gap", has_gap);
    writer.execute("commit");
    outbox.wait_first_arrivals("open");
    relay.wait_streaming();
    outbox.sql.execute(&insert("billing", "later"));
    outbox.wait_first_arrivals("open later");
}

#[test]
fn a_foreign_table_can_replace_the_outbox() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.run("setup");
    outbox.sql.execute(&format!("{}; {ADD}; {}", create("billing"), insert("billing", "skipped")));
    outbox.add("1");
    outbox.catch_up();
    outbox.sql.execute("drop table outbox_messages; alter table billing rename to outbox_messages");
    outbox.add("2");
    outbox.refuses("run --until-caught-up", 100);
    outbox.run("recover --all-rows --yes");
    outbox.add("3");
    outbox.catch_up();
    assert!(outbox.published().ends_with("skipped 2 3"), "{}", outbox.published());
}

#[test]
fn a_change_of_the_outbox_is_still_noticed_beside_a_foreign_table() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.run("setup");
    outbox.sql.execute(&format!("{}; {ADD}", create("billing")));
    outbox.catch_up();
    outbox.sql.execute(&format!(
        "alter publication walpost drop table outbox_messages; {}; alter publication walpost add table outbox_messages",
        insert("outbox_messages", "missed")
    ));
    outbox.refuses("run --until-caught-up", 100);
    outbox.run("recover --yes");
    outbox.add("next");
    outbox.catch_up();
    outbox.wait_first_arrivals("missed next");
}

#[test]
fn a_relay_whose_settings_omit_a_served_table_does_not_start() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.sql.execute(&create("billing"));
    outbox.configure(SECTION).run("setup");
    outbox.catch_up();
    outbox.sql.execute(&insert("billing", "bill"));
    assert!(outbox.configure("").refuses("run --until-caught-up", 78).contains("billing"));
    outbox.configure(SECTION).catch_up();

    // The table is removed as the manual describes, and is foreign if it returns.
    outbox.sql.execute(DROP);
    outbox.add("1");
    outbox.configure("").catch_up();
    outbox.sql.execute(&format!("{ADD}; {}", insert("billing", "foreign")));
    outbox.add("2");
    outbox.catch_up();
    outbox.wait_published("bill 1 2");
}

#[test]
fn a_table_that_returns_keeps_or_publishes_the_rows_from_its_absence_slow() {
    let postgres = Postgres::start_major(MAJOR);
    return_after_an_absence(&postgres, "setup --accept-gap", "served skipped", 1);
    return_after_an_absence(&postgres, "backfill --where-unpublished", "served absent skipped", 0);
}

fn return_after_an_absence(postgres: &Postgres, decision: &str, published: &str, kept_rows: i64) {
    let mut outbox = ShortPayloadOutbox::new(postgres, UUID);
    outbox.sql.execute(&format!("{}; {}", create("other"), create("billing")));
    outbox.configure(&format!("{OTHER}{SECTION}")).run("setup");
    outbox.sql.execute(&insert("billing", "served"));
    outbox.catch_up();
    outbox.sql.execute(DROP);
    outbox.configure(OTHER).catch_up();
    outbox.sql.execute(&insert("billing", "absent"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    outbox.sql.execute(&format!("{ADD}; {}", insert("billing", "skipped")));
    outbox.wait_horizon();
    relay.stop();
    let relay = outbox.configure(&format!("{OTHER}{SECTION}")).walpost("run").spawn();
    relay.wait_log(decision, seconds(30));
    assert_eq!(outbox.published(), "served");
    outbox.run(&format!("{decision} --yes"));
    outbox.wait_first_arrivals(published);
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --in-table public.billing --older-than 1d --yes");
    assert_eq!(outbox.sql.number("select count(*) from billing where payload = 'absent'"), kept_rows);
}
