//! Compares the CPU time of an insert into the ring with that of one into the daily table. The rounds alternate, so that
//! a change in the machine's speed affects both. The loop runs in the server, so no round trip dilutes a difference.

use super::{Database, Outcome, RING};
use crate::figure::{Figure, Goal};
use crate::markdown::integer;
use crate::meter::cpu_s;
use crate::relay::Binaries;

const ROUNDS: u64 = 20;
const BATCH_ROWS: u64 = 100;

pub(super) fn measure(binaries: &Binaries, partition_rows: u64) -> Outcome {
    let databases = [RING, ""].map(|options| Database::start(binaries, options, false));
    databases[1].sql.execute(&format!("drop table outbox_messages; {}", kit::DAILY_TABLE));
    databases[1].walpost("setup").succeeds(kit::seconds(60));
    // A sequence that has never been set would be a special case.
    databases[0].sql.execute("select setval('outbox_messages_ring', 1)");
    let single_rows = partition_rows / 100;
    let batches = (partition_rows / 40).div_ceil(BATCH_ROWS);
    let [ring_single, daily_single] = micros_per_row(&databases, single_rows, 1);
    let [ring_batch, daily_batch] = micros_per_row(&databases, batches, BATCH_ROWS);
    let share = |title, ring: f64, daily: f64| Figure::new(title, 100.0 * ring / daily, Goal::AtMost(110.0));
    let figures = [
        Figure::new("One row per commit: CPU time in the daily table, µs", daily_single, Goal::None),
        share("One row per commit: the ring, in percent of that", ring_single, daily_single),
        Figure::new("100 rows per commit: CPU time of a row in the daily table, µs", daily_batch, Goal::None),
        share("100 rows per commit: the ring, in percent of that", ring_batch, daily_batch),
    ];
    let rows = integer(ROUNDS * (single_rows + batches * BATCH_ROWS));
    Outcome::of(&figures, format!("Each table received {rows} rows, in alternating rounds."))
}

fn micros_per_row(databases: &[Database<'_>; 2], commits: u64, commit_rows: u64) -> [f64; 2] {
    let source = if commit_rows == 1 { String::new() } else { format!("from generate_series(1, {commit_rows})") };
    let round = format!(
        "do $$ begin for n in 1 .. {commits} loop
             insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select 'order', n, 'Placed', to_jsonb(n) {source};
             commit;
         end loop; end $$"
    );
    let backend_cpu_s = |database: &Database<'_>| {
        cpu_s(database.sql.number("select pg_backend_pid()") as i32).expect("a running backend")
    };
    for database in databases {
        database.sql.execute("set synchronous_commit = off");
        database.sql.execute(&round);
    }
    let before = databases.each_ref().map(backend_cpu_s);
    for number in 0..ROUNDS as usize {
        databases[number % 2].sql.execute(&round);
        databases[1 - number % 2].sql.execute(&round);
    }
    let rows = (ROUNDS * commits * commit_rows) as f64;
    [0, 1].map(|index| (backend_cpu_s(&databases[index]) - before[index]) * 1e6 / rows)
}
