//! Counts what each operation costs Postgres, beside a usual number of other rows and beside ten times as many. The work
//! is the same in both runs. These are counts, so they need no idle machine.

use std::time::Instant;

use super::markdown::{self, integer};
use super::relay::Binaries;
use kit::{EVENT_COLUMNS, Postgres, ShortPayloadOutbox, pace, seconds, wait_for};

/// The numbers of published rows in the table. A tenth as many messages are parked.
const SIZES: [u64; 2] = [10_000, 100_000];
const EVENTS: u64 = 500;
/// The indexes that the commands propose.
const INDEXES: &str = "create index on outbox_messages (aggregate_id); create index on outbox_messages (created_at)";

/// The statements, the rows read, and the kilobytes read from shared buffers or from disk.
type Cost = [u64; 3];

pub fn table(binaries: &Binaries) -> String {
    let postgres = Postgres::builder(17).conf("shared_preload_libraries = 'pg_stat_statements'").start();
    let mut rows = Vec::new();
    for (key, column) in [("integer", "bigserial"), ("UUID", "uuid default gen_random_uuid()")] {
        let [usual, large] = SIZES.map(|size| measure(&postgres, binaries, column, size));
        for ((operation, usual), (_, large)) in usual.into_iter().zip(large) {
            let cells =
                usual.into_iter().zip(large).map(|(usual, large)| format!("{} / {}", integer(usual), integer(large)));
            rows.push([operation.to_owned(), key.to_owned()].into_iter().chain(cells).collect());
        }
    }
    let table = markdown::table(2, &["Operation", "Key", "Statements", "Rows read", "kB read"], &rows);
    format!("{table}\nEach cell has the figures for {} / {} rows in the table.\n", integer(SIZES[0]), integer(SIZES[1]))
}

fn measure(postgres: &Postgres, binaries: &Binaries, id: &str, size: u64) -> Vec<(&'static str, Cost)> {
    let table =
        format!("create table outbox_messages (id {id} primary key, {EVENT_COLUMNS}, published_at timestamptz)");
    let mut outbox = ShortPayloadOutbox::with(postgres, &format!("{table}; {INDEXES}"));
    let (role, url) = outbox.role(postgres);
    outbox.sql.execute(&format!("create extension pg_stat_statements; alter role {role} superuser"));
    outbox.use_program(Some(binaries.walpost.clone()));
    outbox.set("DATABASE_URL", &url).set("AFTER_PUBLISH", "mark").run("setup");
    let insert = |rows: u64, key: &str, payload: &str| {
        let rows = format!("select {key}, {payload} from generate_series(1, {rows}) n");
        outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload) {rows}"));
    };
    let mut costs = Vec::new();
    let mut count = |operation, work: &dyn Fn()| {
        outbox.sql.execute("vacuum analyze");
        let before = totals(&outbox, &role);
        work();
        let after = totals(&outbox, &role);
        costs.push((operation, [0, 1, 2].map(|index| after[index] - before[index])));
    };
    let idle = || {
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        pace(Instant::now() + seconds(10));
        relay.stop();
    };
    insert(size, "n", "md5(n::text)");
    outbox.catch_up();
    count("Start, and idle for 10 s", &idle);
    outbox.sql.execute("alter table outbox_messages alter created_at set default now()");
    insert(EVENTS, "'new'", "md5(n::text)");
    count("Start, and mark 500 rows", &|| drop(outbox.catch_up()));
    // The table with UUIDs does not record the order of its rows.
    let replay = if id.starts_with("uuid") { "replay --allow-stale-keys --yes" } else { "replay --yes" };
    count("Replay 500 rows of a key", &|| drop(outbox.run(&format!("{replay} --key new"))));
    count("Find the 500 rows of the last hour", &|| drop(outbox.run("find --since 1h")));
    count("Replay the 500 rows of the last hour", &|| drop(outbox.run(&format!("{replay} --since 1h"))));
    count("Prune with nothing due", &|| drop(outbox.run("prune --older-than 100d --yes")));
    insert(size / 10, "n", "null");
    outbox.catch_up();
    count("Start with parked messages, and idle for 10 s", &idle);
    let ids = outbox
        .sql
        .value(&format!("select string_agg(id::text, ' ') from walpost.parked_messages where id <= {EVENTS}"));
    let retry = || {
        let relay = outbox.walpost("run").env("WALPOST_ON_NULL_PAYLOAD", "tombstone").spawn();
        relay.wait_streaming();
        let began = Instant::now();
        outbox.run(&format!("parked retry {ids}"));
        relay.wait_published(EVENTS, seconds(60));
        pace(began + seconds(10));
        relay.stop();
    };
    count("The same, with a retry of 500 messages", &retry);
    costs
}

fn totals(outbox: &ShortPayloadOutbox, role: &str) -> Cost {
    let have_ended = format!("select count(*) = 0 from pg_stat_activity where usename = '{role}'");
    wait_for(seconds(30), "walpost's sessions to report their statistics", || outbox.sql.is_true(&have_ended));
    outbox.sql.execute("select pg_stat_force_next_flush()");
    let statements = format!("from pg_stat_statements where userid = '{role}'::regrole");
    [
        format!("select sum(calls) {statements}"),
        "select sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) from pg_stat_user_tables".to_owned(),
        format!("select sum(shared_blks_hit + shared_blks_read) * 8 {statements}"),
    ]
    .map(|query| outbox.sql.number(&query).unsigned_abs())
}
