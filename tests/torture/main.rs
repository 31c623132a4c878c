//! The torture test runs two relays under load against a real Postgres and three real brokers, and injects a seeded
//! random fault every few seconds. Afterwards every component is restored, the relays catch up on their own, and every
//! committed row is compared with every record that arrived.
//!
//! `make torture SEED=7 MINUTES=30` runs it, and `make test-slow` runs two minutes of it with a fixed seed. `FAULTS=kills`
//! only kills processes, `FAULTS=limits` repeatedly lowers the topics' size limit, `FAULTS=promotions` adds failovers
//! of Postgres, and `READ_BACK=false` keeps the relays from reading the topics back. The folder `torture` in the target
//! directory, or the one that `OUTPUT` names, has `report.md`, `events.log`, the logs of all processes and, if a row is
//! wrong, `evidence.txt`.
//!
//! `plan` chooses the faults, `lanes` and `promotion` inject them, `cluster` has the servers and relays, `audit`
//! compares, and `report` writes the result.

mod cluster;
mod audit;
mod event_log;
mod lanes;
mod plan;
mod promotion;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster::{STREAM_OUTCOMES, TortureCluster};
use event_log::EventLog;
use kit::{IdleOnlyStopwatch, RunningWorkload, WorkloadSettings, pace, seconds};
use lanes::FaultPlanExecutor;
use plan::{Fault, FaultMode, FaultPlan, Promotion, SlotCopy};

/// The seed and the duration that `make test-slow` uses.
const SEED: u64 = 20_260_729;
const MINUTES: f64 = 2.0;

/// The interval between two iterations of the test's main loop.
const ITERATION_EVERY: Duration = Duration::from_millis(50);

/// Faults that are closer together than this count as simultaneous.
const AT_ONCE: Duration = Duration::from_millis(500);

/// The longest wait for deliveries to resume after a kill. The next kill is then injected regardless.
const FLOWS_WITHIN: Duration = seconds(45);

/// Promotions follow the clock instead of the plan, so that a slow machine does not reduce their number.
const FIRST_PROMOTION: Duration = seconds(10);
const PROMOTION_EVERY: Duration = seconds(60);

/// The time limit for restoring all components after the last fault. Like the next limit, it counts only idle time.
const RESTORE_WITHIN: Duration = seconds(300);

/// The time limit for the relays to deliver the remaining rows without intervention.
const CATCH_UP_WITHIN: Duration = seconds(180);

#[test]
fn no_row_is_lost_reordered_or_invented_under_random_faults() {
    // This test has its own audit.
    kit::disable_audit();
    let seed = setting("SEED", SEED);
    let minutes = setting("MINUTES", MINUTES);
    let report = std::env::var("REPORT").map_or_else(|_| folder().join("report.md"), PathBuf::from);
    let logs = folder().join("logs");
    let _ = fs::remove_dir_all(&logs);
    let _ = fs::remove_file(folder().join("evidence.txt"));
    fs::create_dir_all(&logs).expect("a folder for the logs");
    let mut event_log = EventLog::open(&folder().join("events.log"));
    let mix = match setting("FAULTS", "all".to_owned()).as_str() {
        "all" => FaultMode::All,
        "kills" => FaultMode::Kills,
        "limits" => FaultMode::Limits,
        "promotions" => FaultMode::Promotions,
        other => panic!("FAULTS={other} is not a valid value"),
    };
    let read_back = setting("READ_BACK", true);
    event_log.note(&format!("SEED={seed} MINUTES={minutes} FAULTS={mix:?} READ_BACK={read_back}"));
    let cluster = TortureCluster::build(logs, event_log, read_back);
    torture(seed, mix, Duration::from_secs_f64(minutes * 60.0), cluster, &report);
}

fn torture(seed: u64, mix: FaultMode, duration: Duration, mut cluster: TortureCluster, report: &Path) {
    let workloads = if mix == FaultMode::Promotions {
        cluster.allow_promotions();
        light_load(&mut cluster)
    } else {
        full_load(&mut cluster)
    };
    (0..2).for_each(|index| cluster.start_relay(index));
    kit::wait_for(seconds(60), "a relay that streams", || cluster.leader().is_some());
    let loads: Vec<_> = workloads.iter().map(WorkloadSettings::start).collect();
    cluster.begin_measuring();

    let mut lanes = FaultPlanExecutor::new();
    let began = Instant::now();
    let mut next_at = began;
    let mut plan = FaultPlan::new(seed, mix).peekable();
    let mut promotions = 0;
    while began.elapsed() < duration {
        assert!(loads.iter().all(RunningWorkload::is_running), "a writer has failed; see its error above");
        run_iteration(&mut cluster, &mut lanes);
        if mix == FaultMode::Promotions && began.elapsed() >= FIRST_PROMOTION + PROMOTION_EVERY * promotions {
            promotions += u32::from(lanes.choose_first(Fault::Promotion(Promotion::nth(seed, promotions.into()))));
        }
        let gap = plan.peek().map_or(ITERATION_EVERY, |planned| planned.gap);
        // Killing a relay before it has delivered a row would test nothing.
        let flows = mix != FaultMode::Kills || gap < AT_ONCE || cluster.progress.moved_at > next_at;
        if lanes.has_room() && Instant::now() >= next_at + gap && (flows || next_at.elapsed() > FLOWS_WITHIN) {
            next_at = Instant::now();
            lanes.choose(plan.next().expect("the plan is infinite").fault);
        }
    }
    let fault_duration = began.elapsed();
    cluster.event_log.note("no more faults: all components are restored");
    lanes.give_up_waiting();
    let restoring = Instant::now();
    let idle = IdleOnlyStopwatch::start();
    while !lanes.is_quiet() {
        assert!(idle.elapsed() < RESTORE_WITHIN, "the components were not restored within {RESTORE_WITHIN:?}");
        run_iteration(&mut cluster, &mut lanes);
    }
    let restored_in = restoring.elapsed();
    let mut expected: Vec<_> = loads.into_iter().flat_map(RunningWorkload::stop).collect();
    expected.extend(cluster.all_new());
    let undone = cluster.promotions.as_ref().map(|it| it.undone_ids(&cluster.fixture.sql())).unwrap_or_default();
    expected.retain(|row| !undone.contains(&row.id));
    cluster.event_log.note(&format!("{} rows were committed; the relays catch up", expected.len()));
    let caught_up_in = catch_up(&mut cluster, &mut lanes);
    end_relays(&mut cluster, caught_up_in.is_some());

    let topics = cluster.topic_names();
    let audit = audit::audit(&cluster.kafka, &topics, &expected, &undone);
    if !audit.is_good() {
        audit::write_evidence(&folder().join("evidence.txt"), &audit, &cluster.kafka, &topics, &expected);
    }
    let progress = &cluster.progress;
    let findings = &cluster.event_log.findings;
    let promoted = cluster.promotions.as_ref().map(|it| it.counts.clone()).unwrap_or_default();
    let run = report::RunSummary {
        seed,
        mix,
        read_back: cluster.read_back,
        fault_duration,
        restored_in,
        caught_up_in,
        injected: &lanes.injected,
        audit: &audit,
        seconds_at: &|millis| cluster.event_log.seconds_at_millis(millis),
        longest_stall: (progress.longest_stall.0, cluster.event_log.seconds_at(progress.longest_stall.1)),
        memory_peak: progress.memory_peak,
        starts: progress.starts,
        streamed: progress.streamed,
        switches: progress.switches,
        promotions: &promoted,
        recoveries: progress.recoveries,
        undone: undone.len(),
        shutdown_longest: progress.shutdown_longest,
        stop_longest: progress.stop_longest,
        counted: &counted(),
        findings,
    };
    run.write(report);
    println!("{}\n{}", report.display(), fs::read_to_string(report).unwrap_or_default());
    assert!(findings.is_empty(), "violations during the run: {findings:#?}\n{}", audit.report);
    audit.report.assert_at_least_once();
    if mix == FaultMode::Promotions {
        let planned = (duration.as_secs() / PROMOTION_EVERY.as_secs()) as usize;
        assert!(promoted.values().sum::<usize>() >= planned * 2 / 3, "too few promotions: {promoted:?}");
        assert!(planned < 10 || promoted.len() == 3, "each kind of slot must occur: {promoted:?}");
        assert!(progress.recoveries > 0 || !promoted.contains_key(&SlotCopy::None), "no recovery was counted");
        // The light load has no streamed transactions, and needs no switch of the producer.
        return;
    }
    assert!(!progress.streamed.contains(&0), "each of {STREAM_OUTCOMES:?} must occur: {:?}", progress.streamed);
    let may_use_direct = kit::Producer::of_test() != kit::Producer::Librdkafka;
    assert_eq!(progress.switches > 0, may_use_direct, "the direct producer took over {} times", progress.switches);
}

fn full_load(cluster: &mut TortureCluster) -> Vec<WorkloadSettings> {
    // The load has many small transactions and a few large ones. At about 500 rows per second, the rows of a 30-minute
    // run fit in memory.
    let small = cluster.fixture.workload().transactions_per_second(30).filler_bytes(120);
    let large = cluster.fixture.workload().writers(1).largest_transaction(1_500).transactions_per_second(1);
    cluster.create_topics(&small, 6);
    cluster.create_topics(&large, 2);
    let bulk = cluster.fixture.workload().writers(2).bulk_rows(10_000).transactions_per_second(1);
    cluster.create_topics(&bulk, 2);
    vec![small, large, bulk]
}

/// Each promotion copies the database, so this load keeps it small, with about 60 rows per second.
fn light_load(cluster: &mut TortureCluster) -> Vec<WorkloadSettings> {
    let workload = cluster.fixture.workload().transactions_per_second(12).largest_transaction(30);
    cluster.create_topics(&workload, 4);
    vec![workload]
}

fn run_iteration(cluster: &mut TortureCluster, lanes: &mut FaultPlanExecutor) {
    let began = Instant::now();
    lanes.advance(cluster);
    cluster.look();
    pace(began + ITERATION_EVERY);
}

/// Returns the time until the relays have confirmed every row that is committed now, or `None` after a timeout.
fn catch_up(cluster: &mut TortureCluster, lanes: &mut FaultPlanExecutor) -> Option<Duration> {
    let began = Instant::now();
    let sql = cluster.fixture.sql();
    let written = sql.value("select pg_current_wal_insert_lsn()");
    // The relay confirms immediately only after it has delivered rows, so a few more rows are written after that
    // position.
    let behind = cluster.fixture.workload().rows(10);
    behind.topics().iter().for_each(|topic| cluster.kafka.create_topic(topic, 1, &[]));
    behind.run();
    let slot = &cluster.fixture.name;
    let confirmed =
        format!("select confirmed_flush_lsn > '{written}' from pg_replication_slots where slot_name = '{slot}'");
    let idle = IdleOnlyStopwatch::start();
    while idle.elapsed() < CATCH_UP_WITHIN {
        // A recovery creates its slot before it has published the earlier rows.
        if sql.is_true(&confirmed) && (cluster.promotions.is_none() || cluster.is_streaming()) {
            return Some(began.elapsed());
        }
        run_iteration(cluster, lanes);
    }
    None
}

/// Stops the relays gracefully. If they have not caught up, they are killed and a new relay runs, which distinguishes
/// delayed rows from lost rows.
fn end_relays(cluster: &mut TortureCluster, good: bool) {
    for index in 0..2 {
        cluster.signal_relay(index, if good { libc::SIGTERM } else { libc::SIGKILL });
    }
    kit::wait_for(seconds(60), "the relays to exit", || (0..2).all(|index| cluster.relay_has_ended(index)));
    (0..2).for_each(|index| cluster.collect_relay(index, good));
    if !good {
        cluster.event_log.finding(format!("the relays did not catch up within {CATCH_UP_WITHIN:?} of the last fault"));
        if cluster.promotions.is_some() {
            cluster.command("recover --yes").output(seconds(180));
        }
        cluster.command("run --until-caught-up").succeeds(seconds(180));
    }
}

/// Counts selected messages in the relays' logs.
fn counted() -> Vec<(&'static str, usize)> {
    let texts = [
        "the relay streams the rows that commit after",
        "a new epoch begins",
        "walpost has replaced slot",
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
        Ok(value) if !value.is_empty() => {
            value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a valid value"))
        }
        _ => default,
    }
}

/// Returns the output directory, which by default is `torture` in the target directory.
fn folder() -> PathBuf {
    setting("OUTPUT", kit::target_dir().join("torture"))
}
