//! A pattern serves tables that come and go, and a table that joins brings its rows.

use std::sync::atomic::{AtomicBool, Ordering};

use kit::*;

const COLUMNS: &str = "id bigserial primary key, message_id uuid not null default gen_random_uuid(), \
    aggregate_id text default 'k', payload text, created_at timestamptz default now(), published_at timestamptz";

fn tenants(postgres: &Postgres) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::with(postgres, "");
    outbox.set("TABLE", "tenant_*.outbox");
    outbox
}

fn insert(schema: &str, payloads: &str) -> String {
    format!("insert into {schema}.outbox (payload) select unnest(string_to_array('{payloads}', ' '));")
}

fn tenant(schema: &str, payloads: &str) -> String {
    format!("create schema {schema}; create table {schema}.outbox ({COLUMNS}); {}", insert(schema, payloads))
}

#[test]
fn tenants_come_and_go_while_the_relay_runs_and_while_it_does_not_slow() {
    for major in [14, 18] {
        let postgres = Postgres::start_major(major);
        let mut outbox = tenants(&postgres);
        outbox.set("AFTER_PUBLISH", "delete");
        let (sql, odd) = (&outbox.sql, "\"tenant_'; \"\"x\\ $1 {fingerprint}\"");
        let relay = outbox.walpost("run --setup").spawn();
        relay.wait_streaming();
        sql.execute(&(tenant("tenant_a", "a1 a2") + &tenant(odd, "b1") + &tenant("tenants", "other")));
        outbox.wait_published("a1 a2 b1");
        sql.execute(&format!("{} drop schema tenant_a cascade; {}", insert("tenant_a", "a3"), insert(odd, "b2")));
        outbox.wait_published("a1 a2 b1 a3 b2");
        wait_for(seconds(40), "cleanup", || sql.number(&format!("select count(*) from {odd}.outbox")) == 0);
        sql.execute(&format!("alter schema {odd} rename to tenant_b; {}", insert("tenant_b", "b3")));
        outbox.wait_published("a1 a2 b1 a3 b2 b3");
        relay.stop();
        assert!(!relay.log().contains("publication_changed"), "{}", relay.log());

        sql.execute(&format!(
            "{} drop schema tenant_b cascade; {}",
            insert("tenant_b", "b4"),
            tenant("tenant_c", "c1")
        ));
        outbox.catch_up();
        assert_eq!(outbox.published(), "a1 a2 b1 a3 b2 b3 b4 c1");
        assert_eq!(sql.number("select (select count(*) from tenant_c.outbox) + count(*) from walpost.joining_rows"), 0);
        outbox.run("doctor");
        outbox.run("teardown --yes");
        assert_eq!(sql.number("select count(*) from pg_publication"), 0);
    }
}

/// The copies are too large to be held, so the relay also switches the protocol while the table joins.
#[test]
fn a_large_table_that_is_being_written_joins_in_order_despite_a_crash_slow() {
    let postgres = Postgres::builder(MAJOR).conf("logical_decoding_work_mem = 64kB").start();
    let mut outbox = tenants(&postgres);
    outbox.set("WINDOW_BYTES", "4MiB").run("setup");
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "1000000")]);
    let rows = "insert into tenant_a.outbox (payload) select n from generate_series(1, 10000) n";
    outbox.sql.execute(&(tenant("tenant_a", "") + rows));
    let (writer, is_done) = (postgres.sql(&outbox.name), AtomicBool::new(false));
    let last = std::thread::scope(|scope| {
        let numbers = (10_001..30_000).take_while(|_| !is_done.load(Ordering::Relaxed));
        let write =
            |number: &u32| writer.execute(&(insert("tenant_a", &number.to_string()) + "select pg_sleep(0.003)"));
        let writing = scope.spawn(move || numbers.inspect(write).max());
        let relay = outbox.walpost("run").spawn();
        wait_for(seconds(60), "the copy", || outbox.sql.is_true("select pg_relation_size('walpost.joining_rows') > 0"));
        relay.kill9();
        let relay = outbox.walpost("run").spawn();
        wait_for(seconds(90), "the streamed rows", || Kafka::shared().count(&[&outbox.name]) > 10_100);
        is_done.store(true, Ordering::Relaxed);
        relay.stop();
        writing.join().expect("the writer").expect("a row")
    });
    outbox.catch_up();
    outbox.wait_first_arrivals(&Vec::from_iter((1..=last).map(|number| number.to_string())).join(" "));
}

#[test]
fn a_brought_row_gives_the_same_record_as_a_streamed_one_and_is_parked_like_one() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = tenants(&postgres);
    let name = outbox.name.clone();
    outbox.set("TOPIC", &format!("{name}.{{schema}}.{{table}}")).set("ROUTE_ROW_FILTER", "aggregate_id <> 'hidden'");
    outbox.set("HEADERS_COLUMNS", "flag=flag,code=code").run("setup");
    let rows = "insert into tenant_a.outbox (aggregate_id, payload) values ('k', '\\x00ff22'), ('hidden', 'x');";
    let columns = "alter table tenant_a.outbox alter payload type bytea using null, add flag bool default true, \
                   add code char(3) default 'é';";
    let copy = "create schema \"tenant_b c\"; create table \"tenant_b c\".outbox (like tenant_a.outbox including all);";
    outbox
        .sql
        .execute(&[&tenant("tenant_a", ""), columns, rows, copy, &rows.replace("tenant_a", "\"tenant_b c\"")].concat());
    outbox.catch_up();
    outbox.sql.execute(rows);
    outbox.catch_up();
    let records = Kafka::shared().read(&[&format!("{name}.tenant_a.outbox")]);
    let records = Vec::from_iter(records.iter().map(|it| (it.value.clone(), it.header("flag"), it.header("code"))));
    assert_eq!(records, vec![(Some(vec![0, 255, 34]), Some("t".to_owned()), Some("é  ".to_owned())); 2]);
    assert_eq!(outbox.run("parked list --json").json()["messages"][0]["reason"], "bad_topic");
    outbox.set("TOPIC", &name).run("parked retry --all");
    outbox.catch_up();
    assert_eq!(outbox.records().len(), 1);
}

#[test]
fn the_owner_lets_tables_join_for_a_relay_that_cannot_and_a_recovery_finds_their_rows() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = tenants(&postgres);
    let ((role, url), sql) = (outbox.role(&postgres), &outbox.sql);
    let setup = format!("setup --grants {role}");
    sql.execute(&tenant("tenant_a", ""));
    outbox.run(&setup);
    let as_relay = |arguments| outbox.walpost(arguments).env("WALPOST_DATABASE_URL", &url);
    let relay = as_relay("run").spawn();
    sql.execute(&(tenant("tenant_b", "b1") + &insert("tenant_a", "a1")));
    // A slow delivery of a1 also stalls the relay, and that reason takes precedence.
    relay.wait_status(seconds(40), "a stall that names the table", |status| {
        (status["state"] == "stalled" && status["reason"].as_str()?.contains("tenant_b.outbox")).then_some(())
    });
    assert!(as_relay("doctor").output(seconds(60)).stdout.contains("waiting to join the publication: tenant_b.outbox"));
    outbox.wait_published("a1");
    outbox.run(&setup);
    outbox.wait_published("a1 b1");
    relay.wait_streaming();

    sql.execute(&tenant("tenant_c", "c1"));
    outbox.wait_horizon();
    relay.stop();
    outbox.run(&setup);
    outbox.lose_slots();
    sql.execute("drop schema tenant_a cascade");
    as_relay("recover --yes").succeeds(seconds(60));
    outbox.wait_first_arrivals("a1 b1 c1");
}

#[test]
fn an_open_transaction_delays_only_its_own_table_and_blocks_no_writer_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = tenants(&postgres);
    outbox.run("setup");
    outbox.sql.execute(&(tenant("tenant_a", "a1") + &tenant("tenant_b", "b1")));
    let open = postgres.sql(&outbox.name);
    open.execute(&format!("begin; {}", insert("tenant_a", "a2")));
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the waiting table to be reported", || {
        outbox.sql.execute("begin; lock tenant_a.outbox in row exclusive mode nowait; commit");
        relay.log().contains("is still open")
    });
    outbox.wait_published("b1");
    open.execute("commit");
    outbox.wait_published("b1 a1 a2");
    relay.wait_streaming();
}

#[test]
fn loaded_history_and_a_recreated_table_wait_for_a_decision_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = tenants(&postgres);
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    let sql = &outbox.sql;
    let history = "update tenant_a.outbox set created_at = now() - interval '2 days' where payload = 'old'; \
                   update tenant_a.outbox set published_at = now() where payload = 'marked';";
    sql.execute(&(tenant("tenant_a", "old marked new") + history + &tenant("tenant_b", "b1")));
    assert!(outbox.refuses("run --until-caught-up", 78).contains("walpost backfill"));
    assert_eq!(outbox.published(), "b1");
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.waiting").outcome, "fail");
    outbox.run("backfill --where-unpublished --yes");
    assert!(!outbox.run("doctor").stdout.contains("walpost backfill"));

    let relay = outbox.walpost("run").spawn();
    sql.execute(&format!("drop schema tenant_b cascade; {}", tenant("tenant_b", "b2")));
    relay.wait_state("publication_changed", seconds(40));
    sql.execute(&insert("tenant_a", "a1"));
    outbox.wait_published("b1 old new a1");
    outbox.refuses("setup", 100);
    outbox.run("recover --all-rows --yes");
    outbox.wait_published("b1 old new a1 b2");
    relay.wait_streaming();
    assert_eq!(sql.value("select count(*) from tenant_a.outbox where payload = 'marked'"), "1");

    // The row is in no stream, although the publication has the same tables afterwards.
    let hidden = insert("tenant_a", "hidden");
    sql.execute(&format!("alter publication walpost drop table tenant_a.outbox; {hidden} alter publication walpost add table tenant_a.outbox"));
    relay.wait_state("publication_changed", seconds(40));
    outbox.run("recover --yes --unmarked-only");
    outbox.wait_first_arrivals("b1 old new a1 b2 hidden");
}

#[test]
fn named_tables_are_equal_and_may_be_created_after_the_relay_has_started() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &tenant("a", ""));
    outbox.configure("postgres.table = 'a.outbox'\n[tables.'b.outbox']\n");
    outbox.refuses("setup", 78);
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_state("stalled", seconds(40));
    outbox.sql.execute(&(insert("a", "a1") + &tenant("b", "b1")));
    outbox.wait_published("a1 b1");
    outbox.sql.execute(&format!("drop table a.outbox; {}", insert("b", "b2")));
    outbox.wait_published("a1 b1 b2");
    relay.stop();
    outbox.sql.execute(&insert("b", "b3"));
    outbox.catch_up();
    assert_eq!(outbox.published(), "a1 b1 b2 b3");
}

#[test]
fn too_many_tables_are_refused_before_anything_is_created() {
    let postgres = Postgres::start_major(MAJOR);
    let tables = "do $$ begin for n in 1..2001 loop execute format('create table t%s ()', n); end loop; end $$";
    let mut outbox = ShortPayloadOutbox::with(&postgres, tables);
    outbox.set("TABLE", "t*");
    for command in ["setup", "run --setup"] {
        assert!(outbox.refuses(command, 78).contains("more than 2000 tables"));
    }
    assert_eq!(outbox.sql.number("select count(*) from pg_publication"), 0);
}

#[test]
fn a_relay_with_a_row_filter_starts_while_a_migration_locks_a_tenant() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = tenants(&postgres);
    outbox.sql.execute(&(tenant("tenant_a", "") + &tenant("tenant_b", "")));
    outbox.set("ROUTE_ROW_FILTER", "payload <> 'routine_name'").set("CONNECT_KEY", "string").run("setup");
    outbox.catch_up();
    for (locked, other, published) in [("tenant_a", "tenant_b", "1"), ("tenant_b", "tenant_a", "1 1")] {
        let migration = postgres.sql(&outbox.name);
        migration.execute(&format!("begin; lock {locked}.outbox"));
        outbox.sql.execute(&insert(other, "routine_name 1"));
        outbox.catch_up();
        assert_eq!(outbox.published(), published);
        migration.execute("rollback");
    }
}
