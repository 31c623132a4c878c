//! Large transactions that Postgres sends before they end, and the fallback to protocol version 1.

use kit::*;

/// This exceeds `logical_decoding_work_mem` several times.
const BULK: &str = "insert into bulk select generate_series(1, 3000);";

/// With [`SPILLING_MEMORY`], the server spills a savepoint within this TOAST value and then streams it. It does not report
/// the rollback of that savepoint, so the relay must ask.
const SPILL: &str =
    "insert into bulk select generate_series(1, 6000); insert into bulk values (0, repeat('y', 1000000));";
const SPILLING_MEMORY: &str = "logical_decoding_work_mem = 1MB";

fn postgres() -> Postgres {
    Postgres::builder(MAJOR).conf("logical_decoding_work_mem = 64kB").start()
}

fn outbox(postgres: &Postgres) -> NumberedOutbox<'static> {
    let outbox = NumberedOutbox::new(postgres, Kafka::shared());
    outbox.sql.execute("create table bulk (n int, t text); alter table bulk alter t set storage external");
    outbox
}

fn start(command: WalpostCommand) -> Walpost {
    let relay = command.spawn();
    relay.wait_streaming();
    relay
}

/// Returns the numbers of streamed transactions that were committed, were rolled back, and caused a fallback.
fn outcomes(relay: &Walpost) -> [u64; 3] {
    let count = |outcome| relay.metric("walpost_streamed_transactions_total", &format!("outcome=\"{outcome}\""));
    ["committed", "rolled_back", "fallback"].map(|outcome| count(outcome).expect("the metric") as u64)
}

/// Begins a transaction on a new connection, and leaves it open.
fn begin(outbox: &NumberedOutbox, statements: &str) -> Sql {
    let sql = outbox.fixture.sql();
    sql.execute(&format!("begin; {statements}"));
    sql
}

#[test]
fn streamed_rows_are_published_at_their_commit_and_never_after_a_rollback() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    let relay = start(outbox.fixture.walpost("run"));
    let commits = begin(&outbox, &format!("{} savepoint s; {BULK}", outbox.row("k", [3])));
    let aborts = begin(&outbox, &format!("{} {BULK}", outbox.row("k", [99])));
    outbox.insert([1, 2]);
    outbox.wait_arrived(&[1, 2]);
    aborts.execute("rollback");
    commits.execute(&format!("rollback to s; release s; {} {BULK} commit", outbox.row("k", [4])));
    outbox.insert([5]);
    outbox.wait_arrived(&[1, 2, 3, 4, 5]);
    assert_eq!(outcomes(&relay), [1, 1, 0]);
    let streamed = "select stream_txns > 0 and spill_bytes = 0 from pg_stat_replication_slots";
    wait_for(seconds(30), "statistics that show streaming without spilling", || outbox.sql.is_true(streamed));
}

#[test]
fn a_held_transaction_survives_a_crash_after_a_later_position_was_confirmed() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    let relay = start(outbox.fixture.walpost("run"));
    let job = begin(&outbox, &format!("{} {BULK}", outbox.row("k", [2])));
    let held_before = outbox.end_of_wal();
    outbox.insert([1]);
    wait_for(seconds(40), "a confirmed position after the held row", || outbox.is_confirmed(&held_before));
    relay.kill9();
    let relay = start(outbox.fixture.walpost("run"));
    job.execute(&format!("{BULK} {} commit", outbox.row("k", [3])));
    outbox.wait_arrived(&[1, 2, 3]);
    assert_eq!(outcomes(&relay), [1, 0, 0]);
}

#[test]
fn rows_and_messages_of_a_rolled_back_savepoint_never_arrive() {
    for uses_messages in [false, true] {
        let postgres = postgres();
        let outbox = outbox(&postgres);
        outbox.fixture.sql().restrict_messages();
        let relay = start(outbox.fixture.walpost("run").env("WALPOST_MESSAGES_PREFIX", "app"));
        let event = |number: u64| match uses_messages {
            false => outbox.row("k", [number]),
            true => format!(
                "select pg_logical_emit_message(true, 'app', json_build_object('message_id', gen_random_uuid(),
                     'aggregate_type', 'a', 'aggregate_id', 'k', 'event_type', 'e', 'topic', '{}',
                     'payload', json_build_object('n', {number}))::text);",
                outbox.topic
            ),
        };
        let job = begin(&outbox, &format!("{} savepoint s; {} {BULK}", event(2), event(99)));
        outbox.insert([1]);
        outbox.wait_arrived(&[1]);
        assert_eq!(outcomes(&relay), [0, 0, u64::from(uses_messages)]);
        job.execute(&format!("rollback to s; {} {BULK} commit", event(3)));
        outbox.wait_arrived(&[1, 2, 3]);
        assert_eq!(outcomes(&relay), if uses_messages { [0, 0, 1] } else { [1, 0, 0] });
    }
}

#[test]
fn an_import_that_skips_known_rows_causes_no_fallback() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    outbox
        .sql
        .execute("create table products (id int primary key); insert into products select generate_series(1, 3000, 2)");
    let relay = start(outbox.fixture.walpost("run"));
    outbox.sql.execute(&format!(
        "do $$ begin for n in 1..3000 loop
             begin insert into products values (n); exception when unique_violation then null; end;
         end loop; end $$; {}",
        outbox.row("k", [1])
    ));
    outbox.wait_arrived(&[1]);
    assert_eq!(outcomes(&relay), [2, 0, 0]);
}

#[test]
fn a_row_arrives_although_its_table_has_joined_during_a_savepoint_that_was_rolled_back() {
    let postgres = postgres();
    for producer in ["librdkafka", "direct"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.set("TABLE", "public.outbox_*").set("KAFKA_PRODUCER", producer).run("setup");
        outbox.add("1");
        outbox.catch_up();
        outbox.sql.execute("create table bulk (n int); create table outbox_new (like outbox_messages including all)");
        let job = postgres.sql(&outbox.name);
        job.execute("begin; savepoint s; insert into bulk values (0)");
        outbox.run("setup");
        job.execute(&format!("{BULK} rollback to s; insert into outbox_new (payload) values (2); commit"));
        outbox.add("3");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3", "{producer}");
    }
}

/// With the outdated catalog, the server cannot identify the table's new file, and ends the stream.
#[test]
fn a_table_that_was_truncated_during_a_rolled_back_savepoint_does_not_block_the_slot() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    outbox.sql.execute("create table staging (n int)");
    let job = begin(&outbox, "savepoint s; insert into bulk values (0)");
    outbox.sql.execute("truncate staging");
    job.execute(&format!("{BULK} rollback to s; insert into staging values (1); {} commit", outbox.row("k", [1])));
    outbox.insert([2]);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_arrived(&[1, 2]);
    wait_for(seconds(30), "the server's error in the log", || relay.log().contains("could not map file"));
    assert_eq!(outcomes(&relay)[2], 1, "{}", relay.log());
}

/// Begins a transaction whose later blocks will miss the next change of the catalog, without a Stream Abort. The server
/// spills these changes after a reconnect, and notices their rollback only at the last one.
fn begin_a_savepoint_before_a_restart(postgres: &Postgres, outbox: &ShortPayloadOutbox) -> Sql {
    outbox.sql.execute("create table bulk (n int); create table last (n int)");
    let (job, bulk) = (postgres.sql(&outbox.name), BULK.repeat(3));
    job.execute(&format!("begin; {bulk} savepoint s; {bulk} insert into last values (0)"));
    outbox.add("1");
    outbox.catch_up();
    job
}

#[test]
fn an_unreported_rollback_hides_no_row_of_a_table_that_has_joined_the_publication() {
    let postgres = Postgres::builder(MAJOR).conf(SPILLING_MEMORY).conf("autovacuum = off").start();
    for (setting, value, afterwards) in [
        ("KAFKA_PRODUCER", "direct", ""),
        ("AFTER_PUBLISH", "delete", "drop table outbox_new"),
        ("ROUTE_ROW_FILTER", "id > 0", ""),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.sql.execute("create table outbox_new (like outbox_messages including all)");
        outbox.set("TABLE", "public.outbox_m*").set(setting, value).run("setup");
        let job = begin_a_savepoint_before_a_restart(&postgres, &outbox);
        outbox.set("TABLE", "public.outbox_*").run("setup");
        job.execute(&format!("rollback to s; insert into outbox_new (payload) values (3); {}", BULK.repeat(3)));
        outbox.sql.execute("insert into outbox_new (payload) values (2)");
        job.execute("commit");
        outbox.sql.execute(afterwards);
        outbox.add("4");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3 4", "{setting}");
    }
}

#[test]
fn a_relay_that_owns_nothing_streams_while_its_tables_are_unchanged() {
    let postgres = postgres();
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    let (role, url) = outbox.role(&postgres);
    outbox.set("TABLE", "public.outbox_*").run(&format!("setup --grants {role}"));
    let relay = start(outbox.set("DATABASE_URL", &url).walpost("run"));
    outbox.sql.execute(&format!("create table bulk (n int); {BULK} insert into outbox_messages (payload) values (1)"));
    outbox.wait_published("1");
    let [committed, _, fallbacks] = outcomes(&relay);
    assert!(committed > 0 && fallbacks == 0, "{}", relay.log());
}

#[test]
fn an_unreported_rollback_hides_neither_a_new_partition_nor_a_new_column() {
    let postgres = Postgres::builder(MAJOR).conf(SPILLING_MEMORY).conf("autovacuum = off").start();
    let attach = "attach partition second for values from (100) to (200)";
    let replace = "drop payload, add payload text";
    for (setup, change, id) in [("setup", replace, 50), ("setup", attach, 100), ("setup --shards 2", attach, 100)] {
        let tables = format!(
            "create table outbox_messages (id serial primary key, {EVENT_COLUMNS}) partition by range (id);
             create table first partition of outbox_messages for values from (0) to (100);
             create table second (like outbox_messages)"
        );
        let outbox = ShortPayloadOutbox::with(&postgres, &tables);
        outbox.run(setup);
        let job = begin_a_savepoint_before_a_restart(&postgres, &outbox);
        outbox.sql.execute(&format!("alter table outbox_messages {change}"));
        job.execute(&format!("rollback to s; insert into outbox_messages (id, payload) values ({id}, 2); commit"));
        outbox.add("3");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3", "{setup}; {change}");
    }
}

#[test]
fn a_new_partition_causes_a_fallback() {
    let postgres = postgres();
    let outbox = ShortPayloadOutbox::with(&postgres, &format!("{DAILY_TABLE} create table bulk (n int)"));
    // The first partition must be older than the slot.
    for command in ["setup", "teardown --yes", "setup"] {
        outbox.run(command);
    }
    let relay = start(outbox.walpost("run"));
    let insert = "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at)";
    let job = postgres.sql(&outbox.name);
    job.execute("begin; insert into bulk values (0)");
    outbox.sql.execute(
        "create table new_day partition of outbox_messages for values from ('2999-01-01Z') to ('2999-01-02Z')",
    );
    job.execute(&format!("{BULK} {insert} values ('a', 'k', 'e', '1', '2999-01-01 12:00Z'); commit"));
    outbox.wait_published("1");
    assert_eq!(outcomes(&relay)[2], 1);
}

#[test]
fn savepoints_are_decided_while_their_commit_waits_for_a_standby() {
    let builder = Postgres::builder(MAJOR).conf(SPILLING_MEMORY).conf("synchronous_commit = local");
    let postgres = builder.conf("synchronous_standby_names = 'absent'").start();
    let outbox = outbox(&postgres);
    let relay = start(outbox.fixture.walpost("run").env("WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE", "false"));
    let (kept, undone) = (outbox.row("k", [1]), outbox.row("k", [99]));
    let job =
        begin(&outbox, &format!("set synchronous_commit = on; savepoint a; {kept} savepoint b; {undone} {SPILL}"));
    let pid = job.number("select pg_backend_pid()");
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    let commit = std::thread::spawn(move || job.execute("rollback to b; commit"));
    outbox.wait_contains([1]);
    outbox.sql.execute(&format!("select pg_cancel_backend({pid})"));
    commit.join().unwrap();
    outbox.insert([2]);
    outbox.wait_arrived(&[0, 1, 2]);
    assert_eq!(outcomes(&relay), [1, 0, 0]);
}

#[test]
fn the_leader_keeps_the_slot_through_a_fallback_and_returns_to_streaming() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    let run = || outbox.fixture.walpost("run").env("WALPOST_WINDOW_BYTES", "1MiB");
    let leader = start(run());
    let standby = run().spawn();
    standby.wait_state("standby", seconds(30));
    let job = begin(&outbox, &outbox.row("k", 2..3_000));
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    job.execute("commit");
    let mut last = 2_999;
    wait_for(seconds(120), "the return to streaming", || {
        // A checkpoint and a confirmed row after it let the slot's restart_lsn advance.
        outbox.sql.execute("checkpoint");
        last += 1;
        outbox.insert([last]);
        leader.log().contains("reconnects with streaming")
    });
    outbox.insert([last + 1]);
    outbox.wait_contains([last + 1]);
    begin(&outbox, &format!("{} {BULK} commit", outbox.row("k", [last + 2])));
    outbox.wait_arrived(&(1..=last + 2).collect::<Vec<_>>());
    assert_eq!(outcomes(&leader), [1, 0, 1]);
    assert_eq!(leader.metric("walpost_retries_total", "reason=\"session\""), Some(0.0));
    assert!(!leader.log().contains("is held by"), "{}", leader.log());
    assert!(!standby.log().contains("the relay streams the rows"), "{}", standby.log());
}

#[test]
fn a_standby_leaves_a_reserved_slot_alone() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    let key = format!("hashtextextended('walpost reconnect {}', 0)", outbox.fixture.name);
    let reservation = outbox.fixture.sql();
    reservation.execute(&format!("select pg_advisory_lock_shared({key})"));
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_state("standby", seconds(30));
    reservation.execute("select pg_advisory_unlock_all()");
    relay.wait_streaming();
}

#[test]
fn an_uncommitted_row_that_the_server_cannot_send_does_not_block_the_slot() {
    let postgres = postgres();
    let outbox = NumberedOutbox::without_setup(&postgres, Kafka::shared());
    outbox.sql.execute("create table bulk (n int)");
    let filter = "1 / (length(aggregate_id) - 4) < 2";
    let command = |arguments| outbox.fixture.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    command("setup").succeeds(seconds(30));
    let relay = start(command("run"));
    let job = begin(&outbox, &format!("{} {BULK}", outbox.row("zero", [99])));
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    job.execute("rollback");
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    assert_eq!(outcomes(&relay), [0, 0, 1]);
}

#[test]
fn a_fallback_inside_a_backlog_does_not_end_a_run_until_caught_up() {
    let postgres = postgres();
    let outbox = outbox(&postgres);
    outbox.insert([1]);
    begin(&outbox, &format!("{} {BULK} commit", outbox.row("k", [2])));
    begin(&outbox, &format!("savepoint s; {} {BULK} commit", outbox.row("k", [3])));
    outbox.insert([4]);
    outbox.sql.execute("alter function pg_xact_status rename to unavailable");
    let output = outbox.fixture.walpost("run --until-caught-up").succeeds(seconds(60));
    assert_eq!(output.stderr.matches("reconnects without streaming").count(), 1, "{}", output.stderr);
    assert_eq!(outbox.arrived(), [1, 2, 3, 4]);
}

#[test]
fn tokens_are_the_same_with_streaming_turned_off() {
    let postgres = Postgres::builder(MAJOR).conf(SPILLING_MEMORY).start();
    let outbox = outbox(&postgres);
    let plain = |arguments| {
        let command = walpost(arguments).env("WALPOST_DATABASE_URL", &outbox.fixture.url).slot("plain");
        command.env("WALPOST_POSTGRES_STREAMING", "false").succeeds(seconds(60))
    };
    plain("setup");
    let relay = start(outbox.fixture.walpost("run"));
    let job = begin(&outbox, &format!("{} savepoint s; {} {SPILL}", outbox.row("k", [1, 2]), outbox.row("k", [99])));
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    job.execute(&format!("rollback to s; {} {BULK} commit", outbox.row("k", [3])));
    outbox.wait_arrived(&[0, 1, 2, 3]);
    assert_eq!(outcomes(&relay), [1, 0, 0]);
    let printed = plain("run --until-caught-up --to-stdout").stdout;
    let spilled = "select spill_txns > 0 and stream_txns = 0 from pg_stat_replication_slots where slot_name = 'plain'";
    wait_for(seconds(30), "statistics that show spilling without streaming", || outbox.sql.is_true(spilled));

    // Each slot has its own epoch, which is the first part of a token.
    let position = |token: &str| token.split_once('-').expect("an epoch and a position").1.to_owned();
    let records = Kafka::shared().read(&[&outbox.topic]);
    let streamed: Vec<_> = records.iter().map(|record| position(&record.header("token").expect("a token"))).collect();
    let printed = printed.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
    let plain: Vec<_> = printed.map(|line| position(line["headers"]["token"].as_str().expect("a token"))).collect();
    assert_eq!(streamed, plain);
}
