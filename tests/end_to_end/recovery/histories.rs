//! Runs each random history twice: with a healthy slot, and with a slot that Postgres invalidates in every outage. Each
//! key must have the same first arrivals and the same last record, and pruning must then remove exactly the published
//! rows. Only the steps that the manual names may need a command. A scheduled event must be neither early nor lost,
//! must not arrive after its cancellation, and must keep the order of its key's due times. A replay must leave a key
//! with its newest event, or send nothing.
//! No transaction that reads, updates or deletes outbox rows may fail because of walpost.

use std::thread;

use kit::*;

mod disturbances;
mod due_in_outages;
mod history;
mod long_jobs;
mod replays;
mod ring;
mod run;
mod scheduled;
mod writers;

use history::History;

fn check(seed: u64) {
    let history = History::new(seed);
    println!("seed {seed}: {history:?}");
    let [streamed, recovered] = thread::scope(|scope| {
        let history = &history;
        let runs = [false, true].map(|loses_slot| {
            let thread = thread::Builder::new().name(format!("seed {seed}, loses its slot: {loses_slot}"));
            thread.spawn_scoped(scope, move || run::arrivals(history, loses_slot)).expect("a thread")
        });
        runs.map(|run| run.join().expect("a run without a fault"))
    });
    assert!(!streamed.is_empty(), "seed {seed} writes no row");
    for (key, arrivals) in &streamed {
        assert_eq!(recovered.get(key), Some(arrivals), "seed {seed}, key {key}");
    }
    assert_eq!(recovered.len(), streamed.len(), "seed {seed}");
}

/// `WALPOST_TEST_SEEDS=5,20..30` selects other histories.
#[test]
fn a_history_gives_the_same_records_with_and_without_a_lost_slot_slow() {
    let range = std::env::var("WALPOST_TEST_SEEDS").unwrap_or_else(|_| "1,2,9".to_owned());
    let seeds = Vec::from_iter(range.split(',').flat_map(|range| {
        let (first, last) = range.split_once("..").unwrap_or((range, range));
        first.parse::<u64>().expect("a seed")..=last.parse().expect("a seed")
    }));
    Kafka::shared();
    let mut failed = Vec::new();
    for seeds in seeds.chunks(4) {
        let checks = Vec::from_iter(seeds.iter().map(|&seed| (seed, thread::spawn(move || check(seed)))));
        failed.extend(checks.into_iter().filter_map(|(seed, check)| check.join().is_err().then_some(seed)));
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
