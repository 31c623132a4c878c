//! These tests combine features, faults and an operator's commands at random. Each row has a unique payload, and after
//! every step, every row that walpost has marked or deleted must be in its topic, unless the test has discarded or
//! removed it. In the end, every row that walpost had to send must be there, and cleanup must have reached it.
//!
//! `plan` derives a scenario from a seed, `trial` has its servers and relays, `application` and `operator` take its
//! steps, `connectors` plays Debezium, and `ledger` knows what must become of each row.
//!
//! In the long run, `WALPOST_TEST_SEEDS` chooses the seeds, such as `1..100` or `3,17`, and `WALPOST_TEST_JOBS` how
//! many run at once. `WALPOST_TEST_BINARY` tests another binary.

mod application;
mod connectors;
mod ledger;
mod operator;
mod plan;
mod trial;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use plan::{Moment, Plan, Step};
use trial::Trial;

/// A run of at most this many seeds also prints the steps of those that pass.
const TRANSCRIPTS_MAX: usize = 5;

/// Returns the steps and the exit code of every command.
fn run(plan: &Plan) -> String {
    let mut trial = Trial::new(plan);
    for &step in &plan.steps {
        trial.take(step);
    }
    trial.finish()
}

/// Runs the first seed whose plan has a property.
fn run_first(has_property: impl Fn(&Plan) -> bool) {
    run(&(1..).map(Plan::draw).find(has_property).expect("endless seeds"));
}

#[test]
fn only_rows_in_kafka_are_cleaned_up_with_a_backfill_and_shards_slow() {
    run_first(|plan| plan.features.shards > 1 && plan.features.has_earlier_rows && plan.steps[0] == Step::Backfill);
}

#[test]
fn only_rows_in_kafka_are_cleaned_up_with_reused_ids() {
    run_first(|plan| plan.steps.contains(&Step::ReuseIds) && plan.steps.contains(&Step::ParkAndDiscard));
}

#[test]
fn only_rows_in_kafka_are_cleaned_up_with_commands_beside_a_relay_slow() {
    run_first(|plan| {
        plan.steps.iter().any(|step| matches!(step, Step::AcceptGap(Moment::Starting, _)))
            && plan.steps.iter().any(|step| matches!(step, Step::TakeOver(..)))
    });
}

fn seeds(list: &str) -> Vec<u64> {
    let number = |text: &str| text.parse::<u64>().expect("seeds such as 1..100 or 3,17");
    let range = |part: &str| part.split_once("..").map(|(first, last)| number(first)..=number(last));
    list.split(',').flat_map(|part| range(part).unwrap_or_else(|| number(part)..=number(part))).collect()
}

#[test]
#[ignore = "slow: runs many seeds; run with `make combinations`"]
fn only_rows_in_kafka_are_cleaned_up_with_many_seeds() {
    let seeds = seeds(&std::env::var("WALPOST_TEST_SEEDS").unwrap_or_else(|_| "1..100".to_owned()));
    let jobs: usize = std::env::var("WALPOST_TEST_JOBS").map_or(4, |jobs| jobs.parse().expect("a number of jobs"));
    let (waiting, failures) = (Mutex::new(seeds.iter()), Mutex::new(BTreeMap::new()));
    let next = || waiting.lock().expect("no panic under this lock").next().copied();
    let work = || {
        while let Some(seed) = next() {
            let began = Instant::now();
            let thread = thread::Builder::new().name(format!("seed {seed}"));
            let result = thread.spawn(move || run(&Plan::draw(seed))).expect("a thread").join();
            println!("seed {seed}: {} after {:.0?}", if result.is_ok() { "ok" } else { "FAILED" }, began.elapsed());
            match result {
                Ok(transcript) if seeds.len() <= TRANSCRIPTS_MAX => println!("{transcript}"),
                Ok(_) => {}
                Err(panic) => {
                    let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                    failures.lock().expect("no panic under this lock").insert(seed, text);
                }
            }
        }
    };
    thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().expect("no panic under this lock");
    for (seed, text) in &failures {
        println!("\n=== seed {seed}: {text}");
    }
    let failed: Vec<String> = failures.keys().map(u64::to_string).collect();
    assert!(
        failed.is_empty(),
        "{} of {} seeds failed; to repeat them, run `make combinations range={}`",
        failed.len(),
        seeds.len(),
        failed.join(",")
    );
}
