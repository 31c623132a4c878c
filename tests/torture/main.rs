//! The torture test runs two relays under load against a real Postgres and three real brokers, and injects a seeded
//! random fault every few seconds. Afterwards every component is restored, the relays catch up on their own, and every
//! committed row is compared with every record that arrived.
//!
//! `make torture SEED=7 MINUTES=30` runs it, and `make test` runs two minutes of it with a fixed seed. `FAULTS=kills`
//! only kills processes, `FAULTS=limits` repeatedly lowers the topics' size limit, and `READ_BACK=false` keeps the
//! relays from reading the topics back. The folder `torture` in the target directory has `report.md`, `events.log`, the
//! logs of all processes and, if a row is wrong, `evidence.txt`.
//!
//! `plan` chooses the faults, `lanes` injects them, `cluster` has the servers and relays, `audit` compares, and
//! `report` writes the result.

mod cluster;
mod audit;
mod event_log;
#[path = "../end_to_end/kit/mod.rs"]
mod kit;
mod lanes;
mod plan;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster::{Cluster, STREAM_OUTCOMES};
use event_log::EventLog;
use kit::{IdleTimer, RunningWorkload, Workload, pace, seconds};
use lanes::FaultScheduler;
use plan::{FaultMix, FaultPlan};

/// Of the run that belongs to `make test`.
const SEED: u64 = 20_260_729;
const MINUTES: f64 = 2.0;

/// Between two turns of everything that is going on.
const TURN: Duration = Duration::from_millis(50);

/// Faults nearer to each other than this strike together.
const AT_ONCE: Duration = Duration::from_millis(500);

/// For rows to flow again after a kill; then the next one comes all the same.
const FLOWS_WITHIN: Duration = seconds(45);

/// For all components to be restored after the last fault. Like the next limit, it counts only idle time.
const RESTORE_WITHIN: Duration = seconds(300);

/// For the relays to deliver what is left, unaided.
const CATCH_UP_WITHIN: Duration = seconds(180);

#[test]
fn no_row_is_lost_reordered_or_invented_under_random_faults() {
    let seed = setting("SEED", SEED);
    let minutes = setting("MINUTES", MINUTES);
    let report = std::env::var("REPORT").map_or_else(|_| folder().join("report.md"), PathBuf::from);
    let logs = folder().join("logs");
    let _ = fs::remove_dir_all(&logs);
    let _ = fs::remove_file(folder().join("evidence.txt"));
    fs::create_dir_all(&logs).expect("a folder for the logs");
    let mut event_log = EventLog::open(&folder().join("events.log"));
    let mix = match setting("FAULTS", "all".to_owned()).as_str() {
        "all" => FaultMix::All,
        "kills" => FaultMix::Kills,
        "limits" => FaultMix::Limits,
        other => panic!("FAULTS={other} is not understood"),
    };
    let read_back = setting("READ_BACK", true);
    event_log.note(&format!("SEED={seed} MINUTES={minutes} FAULTS={mix:?} READ_BACK={read_back}"));
    let cluster = Cluster::build(logs, event_log, read_back);
    torture(seed, mix, Duration::from_secs_f64(minutes * 60.0), cluster, &report);
}

fn torture(seed: u64, mix: FaultMix, duration: Duration, mut cluster: Cluster, report: &Path) {
    // Some 500 rows a second, so that half an hour of them can be kept: many small transactions, a few large ones.
    let small = cluster.fixture.workload().transactions_per_second(30).filler_bytes(120);
    let large = cluster.fixture.workload().writers(1).largest_transaction(1_500).transactions_per_second(1);
    cluster.create_topics(&small, 6);
    cluster.create_topics(&large, 2);
    let bulk = cluster.fixture.workload().writers(2).bulk_rows(10_000).transactions_per_second(1);
    cluster.create_topics(&bulk, 2);
    let workloads = [small, large, bulk];
    (0..2).for_each(|index| cluster.start_relay(index));
    kit::wait_for(seconds(60), "a relay that streams", || cluster.leader().is_some());
    let loads = workloads.each_ref().map(Workload::start);
    cluster.begin_measuring();

    let mut lanes = FaultScheduler::new();
    let began = Instant::now();
    let mut next_at = began;
    let mut plan = FaultPlan::new(seed, mix).peekable();
    while began.elapsed() < duration {
        assert!(loads.iter().all(RunningWorkload::is_running), "a writer has failed; it says why above");
        turn(&mut cluster, &mut lanes);
        let gap = plan.peek().map_or(TURN, |planned| planned.gap);
        // A relay that is killed before it has delivered anything shows nothing.
        let flows = mix != FaultMix::Kills || gap < AT_ONCE || cluster.progress.moved_at > next_at;
        if lanes.has_room() && Instant::now() >= next_at + gap && (flows || next_at.elapsed() > FLOWS_WITHIN) {
            next_at = Instant::now();
            lanes.choose(plan.next().expect("a plan without an end").fault);
        }
    }
    let tortured = began.elapsed();
    cluster.event_log.note("no more faults: all components are restored");
    lanes.give_up_waiting();
    let restoring = Instant::now();
    let idle = IdleTimer::start();
    while !lanes.is_quiet() {
        assert!(idle.elapsed() < RESTORE_WITHIN, "the components were not restored within {RESTORE_WITHIN:?}");
        turn(&mut cluster, &mut lanes);
    }
    let restored_in = restoring.elapsed();
    let mut expected: Vec<_> = loads.into_iter().flat_map(RunningWorkload::stop).collect();
    expected.extend(cluster.all_new());
    cluster.event_log.note(&format!("{} rows were committed; the relays catch up", expected.len()));
    let caught_up_in = catch_up(&mut cluster, &mut lanes);
    end_relays(&mut cluster, caught_up_in.is_some());

    let topics = cluster.topic_names();
    let audit = audit::audit(&cluster.kafka, &topics, &expected);
    if !audit.is_good() {
        audit::write_evidence(&folder().join("evidence.txt"), &audit, &cluster.kafka, &topics, &expected);
    }
    let progress = &cluster.progress;
    let findings = &cluster.event_log.findings;
    let run = report::RunSummary {
        seed,
        mix,
        read_back: cluster.read_back,
        tortured,
        restored_in,
        caught_up_in,
        struck: &lanes.struck,
        audit: &audit,
        seconds_at: &|millis| cluster.event_log.seconds_at_millis(millis),
        standstill: (progress.standstill.0, cluster.event_log.seconds_at(progress.standstill.1)),
        memory_peak: progress.memory_peak,
        starts: progress.starts,
        streamed: progress.streamed,
        pool_changes: progress.pool_changes,
        shutdown_longest: progress.shutdown_longest,
        stop_longest: progress.stop_longest,
        counted: &counted(),
        findings,
    };
    run.write(report);
    println!("{}\n{}", report.display(), fs::read_to_string(report).unwrap_or_default());
    assert!(findings.is_empty(), "found on the way: {findings:#?}\n{}", audit.report);
    audit.report.assert_at_least_once();
    assert!(!progress.streamed.contains(&0), "each of {STREAM_OUTCOMES:?} must occur: {:?}", progress.streamed);
    // The pool grows only after some seconds without a failure, which a short run may not have.
    let (grew, shrank) = progress.pool_changes;
    assert!(tortured < seconds(600) || grew > 0 && shrank > 0, "the pool grew {grew} and shrank {shrank} times");
}

fn turn(cluster: &mut Cluster, lanes: &mut FaultScheduler) {
    let began = Instant::now();
    lanes.advance(cluster);
    cluster.look();
    pace(began + TURN);
}

/// How long the relays need until everything that was committed before now is confirmed; None: too long.
fn catch_up(cluster: &mut Cluster, lanes: &mut FaultScheduler) -> Option<Duration> {
    let began = Instant::now();
    let sql = cluster.fixture.sql();
    let written = sql.value("select pg_current_wal_insert_lsn()");
    // Something behind it: a position is confirmed at once only where rows were delivered.
    let behind = cluster.fixture.workload().rows(10);
    behind.topics().iter().for_each(|topic| cluster.kafka.create_topic(topic, 1, &[]));
    behind.run();
    let slot = &cluster.fixture.name;
    let confirmed =
        format!("select confirmed_flush_lsn > '{written}' from pg_replication_slots where slot_name = '{slot}'");
    let idle = IdleTimer::start();
    while idle.elapsed() < CATCH_UP_WITHIN {
        if sql.is_true(&confirmed) {
            return Some(began.elapsed());
        }
        turn(cluster, lanes);
    }
    None
}

/// In good order, or, where they did not catch up, by force: a fresh one then shows what was stuck and what is lost.
fn end_relays(cluster: &mut Cluster, good: bool) {
    for index in 0..2 {
        cluster.signal_relay(index, if good { libc::SIGTERM } else { libc::SIGKILL });
    }
    kit::wait_for(seconds(60), "the relays' end", || (0..2).all(|index| cluster.relay_has_ended(index)));
    (0..2).for_each(|index| cluster.collect_relay(index, good));
    if !good {
        cluster.event_log.finding(format!("the relays did not catch up within {CATCH_UP_WITHIN:?} of the last fault"));
        cluster.fixture.catch_up(seconds(180));
    }
}

/// What the logs of the relays tell of, line by line.
fn counted() -> Vec<(&'static str, usize)> {
    let texts = [
        "streaming resumes after",
        "a new epoch begins",
        "walpost reconnects with streaming",
        "walpost restarts the Kafka producer",
        "it has had no answer for",
        "it was acknowledged without an offset",
        "lost between walpost and librdkafka",
        "the control connection to Postgres is lost",
    ];
    let logs: Vec<String> = fs::read_dir(folder().join("logs"))
        .expect("the folder of the logs")
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().starts_with("relay"))
        .filter_map(|file| fs::read_to_string(file.path()).ok())
        .collect();
    texts.map(|text| (text, logs.iter().map(|log| log.matches(text).count()).sum())).to_vec()
}

fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    match std::env::var(name) {
        Ok(value) if !value.is_empty() => value.parse().unwrap_or_else(|_| panic!("{name}={value} is not understood")),
        _ => default,
    }
}

/// `torture` in the target directory.
fn folder() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target directory").join("torture")
}
