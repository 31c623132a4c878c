//! A deterministic simulation of the relay. The real session, tracker, router and sink run in virtual time between a
//! simulated Postgres and a simulated Kafka. A seed selects the workload and the faults.
//!
//! ```text
//!  plan       the workload, settings and fault rates   rng       the only source of randomness
//!  log        the WAL of Postgres                      ledger    the history of each row, and the checks on it
//!  postgres   the slot and the checkpoint              parked    the table of parked messages
//!  walsender  the server's end of the stream           control   the server's end of the control connection
//!  kafka/     the brokers and the producers            faults    the faults that are injected
//!  relay      the relay processes                      killable  a process that can die at any await point
//!  run        one seed from beginning to end           streaming transactions that are sent before they end
//!  world      the state that all tasks share           window    the in-flight rows of a session
//!  failover   lost slots, and when to recover them     visibility  commits that wait for a standby
//! ```
//!
//! `WALPOST_SIM_SEED=7` replays one seed and prints each step. `WALPOST_SIM_SEEDS=100000` sets the number of seeds, and
//! `WALPOST_SIM_FROM` sets the first one. A failure names its seed and the command that replays it.
//! `WALPOST_SIM_BUGS=StartsAhead,TrustsNoOffset` restricts the test of the injected bugs to those named.

mod control;
mod rng;
mod failover;
mod faults;
mod kafka;
mod ledger;
mod log;
mod killable;
mod plan;
mod postgres;
mod relay;
mod run;
mod parked;
mod sql;
mod streaming;
mod updates;
mod visibility;
mod walsender;
mod window;
mod world;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use walpost::injected_bug::Bug;

use run::{SeedOutcome, run};
use world::TraceMode;

/// The system's allocator would take a seventh of the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of seeds in an ordinary test run.
const SEEDS: u64 = 20_000;
/// Each injected bug must be found within this many seeds.
const SEEDS_FOR_A_BUG: u64 = 20_000;
const FAILURES_SHOWN: usize = 8;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.trim().parse().unwrap_or_else(|error| panic!("{name}={text:?}: {error}")))
}

/// Runs seeds on all processors until `each` returns false. Each seed is simulated independently on one thread.
fn run_all(from: u64, count: u64, bug: Option<Bug>, each: impl Fn(u64, SeedOutcome) -> bool + Sync) {
    let next = AtomicU64::new(from);
    let enough = AtomicBool::new(false);
    let threads = thread::available_parallelism().map_or(1, |count| count.get());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !enough.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count {
                        return;
                    }
                    if !each(seed, run(seed, bug, TraceMode::Off)) {
                        enough.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

#[test]
fn every_seed_keeps_the_guarantees() {
    if let Some(seed) = number("WALPOST_SIM_SEED") {
        show_logs();
        assert_eq!(run(seed, None, TraceMode::Print).violation, None);
        return;
    }
    let from = number("WALPOST_SIM_FROM").unwrap_or(0);
    let count = number("WALPOST_SIM_SEEDS").unwrap_or(SEEDS);
    let began = Instant::now();
    let failures = Mutex::new(Vec::new());
    let sum = Mutex::new((0, 0, 0, Duration::ZERO));
    run_all(from, count, None, |seed, outcome| {
        let mut sum = sum.lock().expect("no thread has failed");
        *sum = (
            sum.0 + outcome.rows,
            sum.1 + outcome.duplicates,
            sum.2 + outcome.recoveries,
            sum.3 + outcome.virtual_time,
        );
        let mut failures = failures.lock().expect("no thread has failed");
        failures.extend(outcome.violation.map(|text| (seed, text)));
        failures.len() < FAILURES_SHOWN
    });
    let (rows, duplicates, recoveries, time) = sum.into_inner().expect("no thread has failed");
    println!(
        "{count} seeds from {from}: {rows} rows, {duplicates} duplicates, {recoveries} recoveries, {} hours of \
         virtual time in {} s",
        time.as_secs() / 3600,
        began.elapsed().as_secs()
    );
    let mut failures = failures.into_inner().expect("no thread has failed");
    failures.sort();
    for (seed, text) in &failures {
        println!(
            "seed {seed}: {text}\n  WALPOST_SIM_SEED={seed} cargo test --workspace --features simulation \
             --test simulation every_seed -- --nocapture"
        );
    }
    assert!(failures.is_empty(), "a guarantee is violated");
}

#[test]
fn each_injected_bug_is_found() {
    if number("WALPOST_SIM_SEED").is_some() {
        return;
    }
    let mut missed = Vec::new();
    let only = std::env::var("WALPOST_SIM_BUGS").ok();
    let is_chosen =
        |bug: &&Bug| only.as_ref().is_none_or(|only| only.split(',').any(|name| name == format!("{bug:?}")));
    for bug in Bug::ALL.iter().filter(is_chosen) {
        let found = Mutex::new(None);
        run_all(0, SEEDS_FOR_A_BUG, Some(*bug), |seed, outcome| {
            let Some(text) = outcome.violation else { return true };
            let mut found = found.lock().expect("no thread has failed");
            found.get_or_insert((seed, text));
            false
        });
        match found.into_inner().expect("no thread has failed") {
            Some((seed, text)) => println!("{bug:?} is found by seed {seed}: {text}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found within {SEEDS_FOR_A_BUG} seeds: {missed:?}");
}

#[test]
fn a_seed_gives_the_same_history_twice() {
    for seed in 0..40 {
        let once = run(seed, None, TraceMode::Keep(Vec::new()));
        let again = run(seed, None, TraceMode::Keep(Vec::new()));
        assert!(once.trace.len() > 10, "the trace of seed {seed} is too short");
        assert_eq!(once.trace, again.trace, "seed {seed}");
    }
}

/// Prints the relays' log messages between the steps of the trace.
fn show_logs() {
    let logs = tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).without_time().with_target(false);
    let _ = logs.with_ansi(false).with_writer(std::io::stdout).try_init();
}
