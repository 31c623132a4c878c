//! The rows that a relay reads follow its work, and not the size of the outbox.

use kit::*;

/// Returns how many rows of the matching tables were read, once the relay's sessions have reported that.
fn rows_read(outbox: &ShortPayloadOutbox, tables: &str) -> i64 {
    let have_ended = "select count(*) = 0 from pg_stat_activity where application_name ~ '^walpost($| )' and pid <> pg_backend_pid()";
    wait_for(seconds(30), "the relay's sessions to end", || outbox.sql.is_true(have_ended));
    outbox.sql.execute("select pg_stat_force_next_flush()");
    let read = "sum(seq_tup_read + coalesce(idx_tup_fetch, 0))";
    outbox.sql.number(&format!("select {read} from pg_stat_user_tables where relname like '{tables}'"))
}

#[test]
fn receipts_are_kept_or_removed_without_reading_all_of_their_rows_slow() {
    let postgres = Postgres::start_major(17);
    let table =
        format!("create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS})");
    let outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.run("setup");
    for (payload, rows) in [("kept", 5_000), ("deleted", 10)] {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (payload) select '{payload}' from generate_series(1, {rows})"
        ));
        outbox.catch_up();
    }
    outbox.sql.execute("delete from outbox_messages where payload = 'deleted'");
    let before = rows_read(&outbox, "outbox%");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "fewer receipts", || outbox.sql.number("select sum(size) from walpost.receipts") == 5_000);
    relay.stop();
    let read = rows_read(&outbox, "outbox%") - before;
    assert!(read < 100, "{read} rows were read");
}

#[test]
fn marking_by_a_composite_key_reads_only_the_marked_rows_slow() {
    let postgres = Postgres::start_major(17);
    let mut statements = format!(
        "create table outbox_messages (id uuid default gen_random_uuid(), {EVENT_COLUMNS}, published_at timestamptz,
             primary key (id, created_at)) partition by hash (created_at);"
    );
    for part in 0..10 {
        statements += &format!(
            "create table outbox_{part} partition of outbox_messages for values with (modulus 10, remainder {part});"
        );
    }
    let insert = |rows| {
        format!(
            "insert into outbox_messages (payload, created_at) select 'a', clock_timestamp() from generate_series(1, {rows});"
        )
    };
    let mut outbox = ShortPayloadOutbox::with(&postgres, &(statements + &insert(5_000) + "analyze"));
    outbox.set("AFTER_PUBLISH", "mark").run("setup --accept-gap");
    outbox.catch_up();
    outbox.sql.execute(&insert(200));
    let before = rows_read(&outbox, "outbox%");
    outbox.catch_up();
    let read = rows_read(&outbox, "outbox%") - before;
    assert_eq!(outbox.sql.number("select count(published_at) from outbox_messages"), 200);
    assert!(read <= 600, "{read} rows were read");
}

#[test]
fn pruning_a_range_of_ids_keeps_its_young_undated_parked_locked_and_unconfirmed_rows() {
    let postgres = Postgres::start_major(MAJOR);
    let table =
        "create table outbox_messages (id serial primary key, aggregate_id text, payload text, created_at timestamptz)";
    let outbox = ShortPayloadOutbox::with(&postgres, table);
    outbox.run("setup");
    let insert = |key: &str, payload: &str, time: &str| {
        let values = format!("('{key}', {payload}, {time}), ('due', 'due', '2001-01-01')");
        outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload, created_at) values {values}"));
    };
    insert("young", "'a'", "now()");
    insert("undated", "'a'", "null");
    insert("infinite", "'a'", "'-infinity'");
    insert("parked", "null", "'2001-01-01'");
    insert("locked", "'a'", "'2001-01-01'");
    insert("updated", "'a'", "'2001-01-01'");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.sql.execute("update outbox_messages set payload = 'b' where aggregate_id = 'updated'");
    let locker = postgres.sql(&outbox.sql.value("select current_database()"));
    locker.execute("begin; select from outbox_messages where aggregate_id = 'locked' for update");
    assert_eq!(outbox.run("prune --older-than 1d --yes --json").json()["deleted"], 6);
    let left = outbox.sql.value("select string_agg(aggregate_id, ' ' order by id) from outbox_messages");
    assert_eq!(left, "young undated infinite parked locked updated");
}

#[test]
fn doctor_names_the_index_that_cleanup_lacks_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox =
        ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages (id serial, {EVENT_COLUMNS})"));
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    outbox.sql.execute(&outbox.run("doctor --json").check("table.index").remedy);
    assert!(!outbox.run("doctor --json").stdout.contains("table.index"));
}

#[test]
fn a_request_reads_only_its_own_parked_queue_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, payload)
         select n / 2, case when n % 2 = 1 then 'w' || n end from generate_series(0, 1999) n",
    );
    outbox.catch_up();
    // The cost of the start is the same in both runs.
    let mut published = Vec::new();
    let [one, four] = [1..2, 2..6].map(|keys| {
        let before = rows_read(&outbox, "parked_messages");
        let relay = outbox.walpost("run").spawn();
        for key in keys {
            outbox.run(&format!("parked discard {} --yes", 2 * key + 1));
            published.push(format!("w{}", 2 * key + 1));
            outbox.wait_published(&published.join(" "));
        }
        relay.stop();
        rows_read(&outbox, "parked_messages") - before
    });
    assert!(four - one < 200, "one request read {one} rows, and four read {four}");
}

#[test]
fn a_start_reads_each_parked_message_at_most_three_times_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (aggregate_id) select generate_series(1, 2000)");
    outbox.catch_up();
    outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('free', 'a'), ('7', 'b')");
    let before = rows_read(&outbox, "parked_messages");
    outbox.catch_up();
    let read = rows_read(&outbox, "parked_messages") - before;
    outbox.wait_published("a");
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 2_001);
    assert!(read < 7_000, "{read} rows were read");
}

#[test]
fn a_parked_message_does_not_make_a_start_or_its_retry_read_the_marked_rows_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let table =
        format!("create table outbox_messages (id serial primary key, {EVENT_COLUMNS}, published_at timestamptz)");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    // The row is parked after the relay has stored the position of its sweep, so the next sweep meets it.
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the sweep", || {
        outbox.sql.is_true("select exists (select from walpost.definitions where definition -> 'sweep' ? 'last_id')")
    });
    outbox.sql.execute("insert into outbox_messages (aggregate_id) values ('parked')");
    wait_for(seconds(60), "its receipt", || outbox.sql.number("select count(*) from walpost.receipts") == 1);
    relay.stop();
    outbox
        .sql
        .execute("insert into outbox_messages (aggregate_id, payload) select n, 'a' from generate_series(1, 5000) n");
    outbox.catch_up();
    outbox.catch_up();
    outbox.sql.execute("analyze outbox_messages");
    let before = rows_read(&outbox, "outbox%");
    outbox.catch_up();
    outbox.set("ON_NULL_PAYLOAD", "tombstone").run("parked retry --all");
    outbox.catch_up();
    let read = rows_read(&outbox, "outbox%") - before;
    assert_eq!(outbox.sql.number("select count(published_at) from outbox_messages"), 5_001);
    assert!(read < 100, "{read} rows were read");
}

/// There are more tables than can be in a pass or keep their inspections.
#[test]
fn cleanup_reaches_each_of_many_tables_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let each = |statement: &str, between| {
        Vec::from_iter((0..210).map(|n| statement.replace('#', &n.to_string()))).join(between)
    };
    let create = format!(
        "create table outbox_# (id serial primary key, message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS})"
    );
    let mut outbox = ShortPayloadOutbox::with(&postgres, &each(&create, ";"));
    outbox.set("TABLE", "public.outbox_*").set("AFTER_PUBLISH", "delete").run("setup");
    let relay = outbox.walpost("run").spawn();
    let rows = format!("select count(*) from ({}) rows", each("select from outbox_#", " union all "));
    for round in 1..=2 {
        outbox.sql.execute(&each("insert into outbox_# (payload) values ('x')", ";"));
        wait_for(seconds(240), "cleanup", || outbox.sql.number(&rows) == 0);
        assert_eq!(outbox.records().len(), 210 * round);
    }
    relay.stop();
}

#[test]
fn the_batches_of_a_large_retry_do_not_read_the_remaining_messages_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (aggregate_id) select generate_series(1, 10000)");
    outbox.catch_up();
    outbox.sql.execute("vacuum analyze walpost.parked_messages");
    outbox.set("ON_NULL_PAYLOAD", "tombstone").set("KAFKA_BATCH_SIZE", "1500").run("parked retry --all");
    let before = rows_read(&outbox, "parked_messages");
    outbox.catch_up();
    let read = rows_read(&outbox, "parked_messages") - before;
    assert_eq!(outbox.records().len(), 10_000);
    assert!(read < 160_000, "{read} rows were read");
}
