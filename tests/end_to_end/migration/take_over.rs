//! `take-over` with several connectors, and with connectors that have crashed. A slot that the test advances stands in
//! for a connector, so the topic contains only what walpost has published.

use kit::*;

/// Debezium's own table, without an integer id or a creation time.
const DEBEZIUM_TABLE: &str = "create table outbox_messages (id uuid primary key default gen_random_uuid(), \
    aggregatetype text not null default 'a', aggregateid text not null default 'k', type text default 'E', payload text)";
const ALL_TABLES: &str = "create publication dbz for all tables";
const ONE_EACH: &str = "create publication dbz_a for table outbox_messages; create publication dbz_b for table billing";

fn two_tables(postgres: &Postgres, publications: &str) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.sql.execute("create table billing (like outbox_messages including all)");
    outbox.sql.execute(publications);
    outbox.configure("[tables.\"public.billing\"]");
    outbox
}

/// Inserts a row for each payload. Those that begin with `b` go to the table `billing`.
fn add(outbox: &ShortPayloadOutbox, payloads: &str) {
    for payload in payloads.split(' ') {
        let table = if payload.starts_with('b') { "billing" } else { "outbox_messages" };
        outbox.sql.execute(&format!("insert into {table} (payload) values ('{payload}')"));
    }
}

fn create_slot(outbox: &ShortPayloadOutbox, slot: &str) {
    outbox.sql.execute(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')"));
}

/// Lets a connector confirm everything that has been committed.
fn confirm(outbox: &ShortPayloadOutbox, slot: &str) {
    outbox.sql.execute(&format!("select pg_replication_slot_advance('{slot}', pg_current_wal_flush_lsn())"));
}

/// Takes over connectors that are running. `work` is what happens before they stop.
fn take_over_running(outbox: &ShortPayloadOutbox, arguments: &str, work: impl FnOnce()) {
    let command = outbox.walpost("take-over").args(arguments).spawn();
    wait_for(seconds(60), "walpost's slot", || command.stdout().contains("Step 2"));
    work();
    assert_eq!(command.wait_exit(seconds(60)), 0, "{}", command.log());
}

#[test]
fn each_table_continues_where_its_own_connector_stopped_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (index, in_one_command) in [true, false].into_iter().enumerate() {
        let mut outbox = two_tables(&postgres, ALL_TABLES);
        let (a, b) = (format!("a{index}"), format!("b{index}"));
        outbox.set("AFTER_PUBLISH", "delete").run("setup");
        create_slot(&outbox, &a);
        create_slot(&outbox, &b);
        add(&outbox, "a1 b1");
        confirm(&outbox, &a);
        add(&outbox, "a2 b2");
        confirm(&outbox, &b);
        add(&outbox, "a3 b3");
        if in_one_command {
            outbox.run(&format!("take-over {a}=outbox_messages {b}=billing"));
        } else {
            outbox.run(&format!("take-over {b}=billing"));
            outbox.run(&format!("take-over {a}=outbox_messages"));
        }
        let relay = outbox.walpost("run").spawn();
        outbox.wait_published("a2 a3 b3");
        add(&outbox, "a4");
        outbox.wait_horizon();
        outbox.wait_in_table("true", "a1");
        relay.stop();
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "a1", "walpost has no evidence for the connector's row");
    }
}

#[test]
fn rows_that_the_connector_may_not_have_published_are_not_skipped() {
    let postgres = Postgres::start_major(MAJOR);
    let cases = [
        (ALL_TABLES, "", "a1 b1 a2 b2"),
        (ONE_EACH, "", "a1 b1 a2 b2"),
        (ONE_EACH, "=outbox_messages", "b1 a2 b2"),
        ("create publication dbz for table outbox_messages", "", "b1 a2 b2"),
        ("create publication dbz for table outbox_messages where (id > 9)", "=outbox_messages", "a1 b1 a2 b2"),
    ];
    std::thread::scope(|scope| {
        for (index, (publications, tables, expected)) in cases.into_iter().enumerate() {
            let outbox = two_tables(&postgres, publications);
            scope.spawn(move || {
                let slot = format!("dbz{index}");
                create_slot(&outbox, &slot);
                outbox.run("setup");
                add(&outbox, "a1 b1");
                confirm(&outbox, &slot);
                add(&outbox, "a2 b2");
                outbox.run(&format!("take-over {slot}{tables}"));
                outbox.catch_up();
                assert_eq!(outbox.published(), expected, "{publications}, {tables}");
            });
        }
    });
}

#[test]
fn a_slot_whose_publication_has_no_inserts_of_the_outbox_is_refused() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create publication dbz for all tables with (publish = 'update, delete')");
    create_slot(&outbox, "debezium");
    assert!(outbox.refuses("take-over", 78).contains("no publication that sends the inserts"));
}

#[test]
fn the_events_of_a_crashed_connector_are_published_from_its_slot_slow() {
    for major in [15, 18] {
        let postgres = Postgres::start_major(major);
        let mut outbox = ShortPayloadOutbox::with(
            &postgres,
            &format!(
                "create table outbox_messages (id bigserial, {EVENT_COLUMNS}, channel text not null default 'kafka', \
                     day int default 1, primary key (id, day)) partition by list (day);
                 create table outbox_messages_1 partition of outbox_messages for values in (1);
                 create table outbox_messages_2 partition of outbox_messages for values in (2);
                 create table other (id int primary key, payload text); {ALL_TABLES}"
            ),
        );
        outbox.set("ROUTE_ROW_FILTER", "channel = 'kafka'");
        create_slot(&outbox, "debezium");
        outbox.add("confirmed");
        confirm(&outbox, "debezium");
        outbox.sql.execute("insert into outbox_messages (payload) values ('deleted'); delete from outbox_messages");
        outbox.sql.execute("insert into other values (1, 'other')");
        outbox.sql.execute("insert into outbox_messages (payload, channel) values ('mail', 'mail')");
        outbox.sql.execute("insert into outbox_messages (payload, day) values ('dropped', 2)");
        outbox.sql.execute("drop table outbox_messages_2; create publication later for table outbox_messages");
        outbox.add_too_large();
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('large', 'behind')");
        outbox.add("last");
        let position = "select confirmed_flush_lsn from pg_replication_slots where slot_name = 'debezium'";
        let before = outbox.sql.value(position);

        outbox.refuses("take-over --timeout 0s", 75);
        assert!(outbox.refuses("run --until-caught-up", 100).contains("walpost take-over debezium"));
        assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("slot.take_over").outcome, "fail");
        let stopped = outbox.walpost("take-over").env("WALPOST_ON_POISON", "stop").output(seconds(60));
        assert_eq!(stopped.code, 100, "{stopped:?}");
        outbox.run("take-over");
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('large', 'streamed')");
        outbox.add("new");
        outbox.catch_up();
        assert_eq!(outbox.published(), "deleted dropped last new");
        assert_eq!(outbox.sql.value(position), before);

        Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
        let relay = outbox.walpost("run").spawn();
        wait_for(seconds(60), "the retry", || {
            outbox.walpost("parked retry --all").output(seconds(60));
            outbox.published().ends_with("streamed")
        });
        relay.stop();
        assert_eq!(outbox.published(), "deleted dropped last new large behind streamed");
    }
}

#[test]
fn a_take_over_that_is_killed_while_it_publishes_can_be_repeated_slow() {
    const ROWS: usize = 20_000;
    let postgres = Postgres::start_major(14);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &format!("{DEBEZIUM_TABLE}; {ALL_TABLES}"));
    outbox.set("WINDOW_MESSAGES", "100");
    create_slot(&outbox, "debezium");
    for first in (0..ROWS).step_by(500) {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (payload) select n from generate_series({first}, {first} + 499) n;
             delete from outbox_messages"
        ));
    }
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "1000000")]);
    let command = outbox.walpost("take-over").spawn();
    wait_for(seconds(60), "the first records", || Kafka::shared().count(&[&outbox.name]) > 0);
    command.kill9();
    outbox.refuses("run --until-caught-up", 100);
    outbox.run("take-over");
    outbox.add(&ROWS.to_string());
    outbox.catch_up();
    let expected: Vec<String> = (0..=ROWS).map(|number| number.to_string()).collect();
    assert!(outbox.published() == expected.join(" "), "{} records", outbox.records().len());
}

#[test]
fn the_events_of_two_crashed_connectors_keep_their_order_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = two_tables(&postgres, ONE_EACH);
    create_slot(&outbox, "older");
    add(&outbox, "b1");
    create_slot(&outbox, "newer");
    add(&outbox, "a2 b2");
    assert!(outbox.refuses("take-over newer", 78).contains("`walpost take-over newer older`"));
    assert_eq!(outbox.published(), "");
    outbox.run("take-over older");
    add(&outbox, "a3 b3");
    outbox.run("take-over newer");
    outbox.catch_up();
    assert_eq!(outbox.published(), "b1 a2 b2 a3 b3");
}

#[test]
fn connectors_that_divide_a_table_with_row_filters_lose_nothing_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for commands in [&["one0 two0"][..], &["one1", "two1"]] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        let index = commands.len() - 1;
        for name in ["one", "two"] {
            outbox.sql.execute(&format!(
                "create publication {name} for table outbox_messages where (payload like '{name}%')
                 with (publish = 'insert')"
            ));
            create_slot(&outbox, &format!("{name}{index}"));
            outbox.add(name);
        }
        outbox.add("one-again");
        commands.iter().for_each(|slots| drop(outbox.run(&format!("take-over {slots}"))));
        outbox.add("new");
        outbox.catch_up();
        assert_eq!(outbox.published(), "one two one-again new", "{commands:?}");
    }
}

#[test]
fn a_table_that_is_added_for_a_second_connector_gets_its_waiting_events() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = two_tables(&postgres, ONE_EACH);
    create_slot(&outbox, "first");
    create_slot(&outbox, "second");
    outbox.configure("");
    take_over_running(&outbox, "first=outbox_messages", || {
        add(&outbox, "a1 b1");
        confirm(&outbox, "first");
    });
    add(&outbox, "a2 b2");
    outbox.configure("[tables.\"public.billing\"]").run("take-over second");
    add(&outbox, "b3");
    outbox.catch_up();
    assert_eq!(outbox.published(), "b1 b2 a2 b3");
}

#[test]
fn a_connector_that_starts_again_is_reported_until_its_slot_is_dropped() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, &format!("{DEBEZIUM_TABLE}; {ALL_TABLES}"));
    create_slot(&outbox, "debezium");
    outbox.run("take-over");
    let doctor = || outbox.walpost("doctor --json").output(seconds(60));
    assert_eq!(doctor().check("slot.connector").outcome, "ok");
    let relay = outbox.walpost("run").spawn();
    outbox.add("one");
    outbox.wait_published("one");
    let restarted = || relay.metric("walpost_connectors_restarted", "");
    assert_eq!(restarted(), Some(0.0));
    confirm(&outbox, "debezium");
    relay.wait_log("has started again", seconds(60));
    wait_for(seconds(60), "the metric", || restarted() == Some(1.0));
    assert_eq!(doctor().check("slot.connector").outcome, "warn");
    outbox.sql.execute("select pg_drop_replication_slot('debezium')");
    wait_for(seconds(60), "the end of the warning", || restarted() == Some(0.0));
    assert!(!doctor().stdout.contains("slot.connector"));
}

#[test]
fn after_an_abandoned_take_over_debeziums_table_can_be_replayed() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, &format!("{DEBEZIUM_TABLE}; {ALL_TABLES}"));
    create_slot(&outbox, "debezium");
    outbox.add("1 2 3 4 5");
    outbox.refuses("take-over --timeout 0s", 75);
    outbox.sql.execute("select pg_drop_replication_slot('debezium')");
    outbox.refuses("run --until-caught-up", 100);
    outbox.run("setup --accept-gap");
    outbox.run("replay --all --allow-stale-keys --yes");
    let id = |payload: u32| outbox.sql.value(&format!("select id from outbox_messages where payload = '{payload}'"));
    outbox.run(&format!("replay --all --allow-stale-keys --after {} --rate 1 --yes", id(3)));
    outbox.run(&format!("replay --allow-stale-keys --message-id {} --yes", id(3)));
    outbox.refuses("replay --id 1..2 --yes", 78);
    outbox.add("6");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3 4 5 4 5 3 4 5 6");
}
