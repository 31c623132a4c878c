//! The publication or the table changes while a relay relies on it. The relay must never be ready while rows are
//! missing from its stream.

use kit::*;

const END_SQL_CONNECTIONS: &str =
    "select pg_terminate_backend(pid, 9000) from pg_stat_activity where application_name like 'walpost %'";

/// Leaves the relay no SQL connection, even if it is just opening one.
fn take_all_connections(postgres: &Postgres, sql: &Sql, relay: &Walpost) -> Vec<Sql> {
    let clients = "from pg_stat_activity where backend_type = 'client backend' and application_name";
    let mut taken = Vec::new();
    relay.pause();
    wait_for(seconds(60), "the test to hold every connection", || {
        sql.execute(&format!("select pg_terminate_backend(pid, 9000) {clients} <> 'walpost-tests'"));
        taken.extend(std::iter::from_fn(|| Sql::try_connect(&postgres.url("postgres")).ok()));
        sql.is_true(&format!("select count(*) = current_setting('max_connections')::int {clients} = 'walpost-tests'"))
    });
    relay.resume();
    taken
}

fn omit(outbox: &NumberedOutbox, insert: impl FnOnce()) {
    outbox.sql.execute("alter publication walpost drop table outbox_messages");
    insert();
    outbox.sql.execute("alter publication walpost add table outbox_messages");
}

#[test]
fn a_publication_change_without_the_control_connection_is_recovered_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    let (name, server) = (&outbox.fixture.name, postgres.sql("postgres"));
    server.execute(&format!("alter database {name} allow_connections false"));
    server.execute(END_SQL_CONNECTIONS);
    omit(&outbox, || outbox.insert([2]));
    let left_out = outbox.end_of_wal();
    outbox.insert([3]);
    relay.wait_state("stalled", seconds(60));
    assert_eq!(outbox.arrived(), [1]);
    assert!(!outbox.is_confirmed(&left_out));
    server.execute(&format!("alter database {name} allow_connections true"));
    relay.wait_state("publication_changed", seconds(40));
    relay.stop();
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    let arrived = outbox.arrived();
    assert!(matches!(arrived[..], [1, 2, 3] | [1, 1, 2, 3]), "{arrived:?}");
}

#[test]
fn without_sql_connections_rows_flow_until_the_publication_changes_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    // The relay follows this change, so the fingerprint is no longer that of its start.
    outbox.sql.execute("create table other (id int); alter publication walpost add table other");
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    let leaked = take_all_connections(&postgres, &outbox.sql, &relay);
    // The server announces the table again, as it does after a change of the publication.
    outbox.sql.execute("analyze outbox_messages");
    outbox.insert([3]);
    outbox.wait_arrived(&[1, 2, 3]);
    omit(&outbox, || outbox.insert([4]));
    outbox.insert([5]);
    relay.wait_state("stalled", seconds(60));
    assert_eq!(outbox.arrived(), [1, 2, 3]);
    drop(leaked);
    relay.wait_state("publication_changed", seconds(40));
}

#[test]
fn without_sql_connections_a_large_transaction_is_still_streamed() {
    let postgres = Postgres::builder(MAJOR).conf("logical_decoding_work_mem = 1MB").start();
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    let _leaked = take_all_connections(&postgres, &outbox.sql, &relay);
    outbox.sql.execute(&format!("create table bulk as select generate_series(1, 20000); {}", outbox.row("k", [1])));
    outbox.wait_arrived(&[1]);
    assert_eq!(relay.metric("walpost_streamed_transactions_total", "outcome=\"committed\""), Some(1.0));
}

#[test]
fn without_sql_connections_rows_flow_in_order_with_shards_and_with_several_tables_slow() {
    for (setup, tables) in [("setup --shards 2", "outbox_messages"), ("setup", "public.outbox_*")] {
        let postgres = Postgres::start_major(MAJOR);
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.sql.execute("create table outbox_other (like outbox_messages including all)");
        outbox.set("TABLE", tables).run(setup);
        outbox.add("first");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        let leaked = take_all_connections(&postgres, &outbox.sql, &relay);
        outbox.sql.execute("analyze outbox_messages");
        outbox.add("checked");
        outbox.wait_published("first checked");
        outbox.alter_publications("set (publish = 'truncate')");
        outbox.add("omitted");
        outbox.alter_publications("set (publish = 'insert')");
        outbox.add("last");
        relay.wait_state("stalled", seconds(60));
        assert_eq!(outbox.published(), "first checked", "{setup} {tables}");
        drop(leaked);
        relay.wait_state("publication_changed", seconds(40));
        relay.stop();
        outbox.run("recover --yes");
        outbox.wait_first_arrivals("first checked omitted last");
    }
}

#[test]
fn a_recovery_that_meets_a_lock_keeps_the_order_of_omitted_rows() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(40));
    omit(&outbox, || outbox.insert([2]));
    outbox.insert([3]);
    let migration = postgres.sql(&outbox.fixture.name);
    // This lock delays the lookup of the last row, but not the inspection of the table.
    migration.execute("begin; reindex table outbox_messages");
    let recovery = outbox.fixture.walpost("recover --yes").spawn();
    let is_blocked = || outbox.sql.number("select count(*) from pg_locks where waitstart < now() - interval '1 s'") > 0;
    wait_for(seconds(60), "the recovery to wait", || recovery.log().contains("waiting for") || is_blocked());
    migration.execute("commit");
    assert_eq!(recovery.wait_exit(seconds(60)), 0);
    let arrived = outbox.arrived();
    assert!(matches!(arrived[..], [1, 2, 3] | [1, 1, 2, 3]), "{arrived:?}");
}

#[test]
fn a_publication_recreated_while_no_relay_ran_is_noticed_slow() {
    for major in [15, MAJOR] {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let outbox = NumberedOutbox::new(&postgres, kafka);
        outbox.insert([1]);
        outbox.fixture.catch_up(seconds(40));
        outbox.insert([2]);
        outbox.sql.execute("drop publication walpost");
        outbox.insert([3]);
        outbox.sql.execute("create publication walpost for table outbox_messages with (publish = 'insert')");
        outbox.insert([4]);
        let after = outbox.end_of_wal();
        let relay = outbox.fixture.walpost("run").spawn();
        relay.wait_state("publication_changed", seconds(40));
        assert!(!outbox.is_confirmed(&after) && !relay.readyz().0);
        relay.stop();
        outbox.fixture.walpost("setup --accept-gap").succeeds(seconds(30));
        outbox.insert([5]);
        let relay = outbox.fixture.walpost("run").spawn();
        outbox.wait_contains([1, 5]);
        relay.stop();
    }
}

/// The publication that `setup` creates covers only inserts into the outbox, so it makes no other statement fail. An
/// existing `FOR ALL TABLES` publication is not used.
#[test]
fn the_publication_affects_no_other_table_or_statement() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    // Without a primary key, the application's updates and deletes fail if a publication includes them.
    outbox.sql.execute("alter table outbox_messages drop constraint outbox_messages_pkey cascade");
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    outbox.sql.execute(
        "update outbox_messages set event_type = 'sent'; delete from outbox_messages; truncate outbox_messages",
    );
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    relay.stop();

    let every = NumberedOutbox::without_setup(&postgres, kafka);
    every.sql.execute("create publication walpost for all tables; create table billing (n int)");
    let setup = every.fixture.walpost("setup").output(seconds(30));
    assert_eq!(setup.code, 78, "{}{}", setup.stdout, setup.stderr);
    // Such a publication silently ignores an unlogged table, so its rows are never sent.
    let unlogged = NumberedOutbox::without_setup(&postgres, kafka);
    unlogged.sql.execute("alter table outbox_messages set unlogged");
    let setup = unlogged.fixture.walpost("setup").output(seconds(30));
    assert!(setup.code == 78 && setup.stderr.contains("LOGGED"), "{} {}", setup.code, setup.stderr);
}

/// Only a publication that walpost did not create sends updates, deletes, upserts and truncates. They are counted and
/// confirmed, but not published. Their values are not read, including an unchanged TOAST value that an update omits.
#[test]
fn updates_deletes_and_truncates_are_counted_and_not_published() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("create publication walpost for table outbox_messages");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    outbox.sql.execute("alter table outbox_messages alter payload set storage external; create table child (n int)");
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    let noise = noise(&mut Random::new(1), 12_000);
    outbox.sql.execute(&outbox.row("k", [1]).replace("\"n\": 1", &format!("\"n\": 1, \"noise\": \"{noise}\"")));
    outbox.sql.execute("update outbox_messages set event_type = 'changed'");
    outbox.sql.execute(
        "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, topic, payload)
         select message_id, aggregate_type, aggregate_id, event_type, topic, payload from outbox_messages
         on conflict (message_id) do update set event_type = 'again'",
    );
    outbox.sql.execute("delete from outbox_messages");
    outbox.sql.execute("truncate outbox_messages, child restart identity cascade");
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    let ignored = |kind: &str| relay.metric("walpost_changes_ignored_total", kind).unwrap_or(0.0);
    wait_for(seconds(10), "the ignored changes to be counted", || {
        ignored("update") == 2.0 && ignored("delete") == 1.0 && ignored("truncate") >= 1.0
    });
    assert!(relay.readyz().0);
    outbox.fixture.wait_slot_follows(seconds(20));
    relay.stop();
}

#[test]
fn one_check_covers_the_announcements_of_all_earlier_transactions() {
    let postgres = Postgres::builder(MAJOR).conf("log_statement = 'all'").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    for _ in 0..60 {
        outbox.add("event");
        outbox.sql.execute("analyze outbox_messages");
    }
    outbox.catch_up();
    assert_eq!(outbox.records().len(), 60);
    let checks = postgres.log().matches(": WITH published AS MATERIALIZED (SELECT").count();
    assert!((1..20).contains(&checks), "{checks} checks");
}
