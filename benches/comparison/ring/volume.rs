//! Lets the ring go around under a steady load. A dump is open when the first partition becomes due.

use std::io::{self, PipeReader};
use std::process::Command;
use std::time::Instant;

use super::writer::{AGGREGATE_TYPE, COMMIT_ROWS, Writer};
use super::{Database, Outcome, RING, RingArgs, create_topic, start_kafka};
use crate::figure::{Figure, Goal};
use crate::markdown::integer;
use crate::meter::{now_s, peak_rss_mb};
use crate::relay::Binaries;
use kit::{MAJOR, Process, Sql, pace, postgres_bindir, seconds};

const PARTITIONS: f64 = 8.0;
const TURNS_PER_AGE: u64 = 6;
/// The lowest value of `prune.older_than`.
const AGE_MIN_S: u64 = 60;
/// The broker compiles its code during this time.
const WARM_UP_S: f64 = 20.0;
/// The dump begins this long before the first partition is due.
const DUMP_LEAD_S: f64 = 3.0;

/// What the ring has done.
#[derive(Default)]
struct Course {
    /// The rows of each partition when the ring left it.
    partition_rows: Vec<i64>,
    peak_rows: i64,
}

pub(super) fn measure(binaries: &Binaries, args: &RingArgs) -> Outcome {
    let age_s = (TURNS_PER_AGE * args.partition_rows).div_ceil(args.rate).max(AGE_MIN_S);
    let kafka = start_kafka();
    let topic = create_topic(&kafka, AGGREGATE_TYPE);
    let database = Database::start(binaries, RING, true);
    let command = database.walpost("run --setup").kafka(&kafka);
    let relay = command.env("WALPOST_PRUNE_OLDER_THAN", format!("{age_s}s")).spawn();
    relay.wait_state("streaming", seconds(60));

    let writer = Writer::start(&database.url, args.rate);
    let course = follow(&database, age_s as f64, (args.laps * PARTITIONS).ceil() as usize);
    let written = writer.stop();
    let events = written.events();
    relay.wait_published(events, seconds(120));
    let peak_mb = peak_rss_mb(relay.pid()).expect("a running relay");
    let deleted = relay.metric("walpost_rows_deleted_total", "").expect("a metric");
    relay.stop();
    eprintln!("bench: reading {} records", integer(events));
    let arrivals = written.arrivals(&kafka, &topic, WARM_UP_S);

    let log = database.postgres.log();
    // Postgres also logs a wait for the extension of a file, which is no lock of walpost.
    let lock_waits = log.lines().filter(|line| line.contains("still waiting for") && !line.contains("extension of"));
    // The relay first asks for the lock with NOWAIT, and waits for it only after a short count of the partition.
    let refusals = ["could not obtain lock on relation", "canceling statement due to lock timeout"];
    let postponed: usize = refusals.iter().map(|refusal| log.matches(refusal).count()).sum();
    let rate = events as f64 / written.duration_s;
    let smallest = course.partition_rows.iter().min().copied().unwrap_or_default();
    let peak_percent = 100.0 * course.peak_rows as f64 / (rate * age_s as f64);
    let figures = [
        Figure::new("Events per second", rate, Goal::None),
        Figure::new("Laps of the ring", course.partition_rows.len() as f64 / PARTITIONS, Goal::AtLeast(2.0)),
        Figure::new("Rows of the smallest partition", smallest as f64, Goal::AtLeast(1e6)),
        Figure::new("Attempts to empty a partition that gave way", postponed as f64, Goal::AtLeast(1.0)),
        Figure::new("Inserts that waited a millisecond for a lock", lock_waits.count() as f64, Goal::Zero),
        Figure::new("Longest delay of an event, s", arrivals.longest_delay_s, Goal::Below(2.0)),
        Figure::new("Most rows in the table, in percent of its retention", peak_percent, Goal::AtMost(150.0)),
        Figure::new("Rows that were deleted one by one", deleted, Goal::Zero),
        Figure::new("Peak memory, MB", peak_mb, Goal::AtMost(80.0)),
        Figure::new("Events that were lost or out of order", (events - arrivals.in_order) as f64, Goal::Zero),
        Figure::new("Duplicates", arrivals.duplicates as f64, Goal::Zero),
    ];
    let load = format!(
        "The application wrote {} events in commits of {COMMIT_ROWS}, and the age of pruning was {age_s} s. The delay \
         omits the first {WARM_UP_S} s.",
        integer(events)
    );
    Outcome::of(&figures, load)
}

/// Watches the ring once a second until it has turned this often, and runs the dump for a third of a period.
fn follow(database: &Database<'_>, age_s: f64, turns: usize) -> Course {
    let sql = &database.sql;
    let period_s = age_s / TURNS_PER_AGE as f64;
    let mut course = Course::default();
    let mut position = 0;
    let mut turned_s = now_s();
    let mut first_due_s = f64::INFINITY;
    let mut dump = None;
    while course.partition_rows.len() < turns {
        pace(Instant::now() + seconds(1));
        assert!(now_s() < turned_s + age_s, "the ring has stopped turning");
        course.peak_rows = course.peak_rows.max(rows(sql, "true"));
        let current = sql.number("select coalesce(pg_sequence_last_value('outbox_messages_ring'), 0) & 7");
        if current != position {
            let closed = rows(sql, &format!("ring_part = {position}"));
            eprintln!("bench: partition {position} has {closed} rows, and the table {}", rows(sql, "true"));
            course.partition_rows.push(closed);
            (position, turned_s) = (current, now_s());
            first_due_s = first_due_s.min(turned_s + age_s);
        }
        if (first_due_s - DUMP_LEAD_S..first_due_s + period_s / 3.0).contains(&now_s()) {
            let (process, _) = dump.get_or_insert_with(|| start_dump(&database.url));
            assert_eq!(process.exit_code(), None, "pg_dump has exited");
        } else {
            dump = None;
        }
    }
    course
}

/// Counts rows by their ids, which have no gaps, so that it reads no partition.
fn rows(sql: &Sql, condition: &str) -> i64 {
    sql.number(&format!("select coalesce(max(id) - min(id) + 1, 0) from outbox_messages where {condition}"))
}

/// Nothing reads the dump's output, so it keeps its locks and its snapshot without using a core.
fn start_dump(url: &str) -> (Process, PipeReader) {
    let of_server = postgres_bindir(MAJOR).join("pg_dump");
    let mut command = Command::new(if of_server.exists() { of_server } else { "pg_dump".into() });
    let (output, input) = io::pipe().expect("a pipe");
    (Process::spawn("pg_dump", command.arg(url).stdout(input)), output)
}
