//! The relay continues although its log cannot be written, its memory is limited, its clock jumps, or it is frozen for
//! a while.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kit::*;

const MIB: u64 = 1 << 20;

/// Asserts that every row arrives once and in time, although standard error cannot be written.
#[track_caller]
fn assert_relays(fixture: &OutboxFixture, kafka: &Kafka, relay: &Walpost) {
    let workload = fixture.workload().rows(2_000);
    let expected = workload.run();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.wait_streaming();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn an_unwritable_log_stops_no_row() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_LOG_LEVEL", "debug").stderr_to("/dev/full").spawn();
    assert_relays(&fixture, kafka, &relay);
    relay.stop();
}

#[test]
fn a_full_log_disk_stops_no_row_and_logging_resumes() {
    let Some(disk) = SmallDisk::new("64k") else { return };
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let log = disk.path().join("log");
    let relay = fixture.walpost("run").env("WALPOST_LOG_LEVEL", "trace").stderr_to(&log).spawn();
    let size = || fs::metadata(&log).map_or(0, |file| file.len());
    wait_for(seconds(60), "the log to fill its disk", || {
        assert_relays(&fixture, kafka, &relay);
        size() >= 64 << 10
    });
    assert_relays(&fixture, kafka, &relay);
    assert_eq!(size(), 64 << 10);
    disk.grow("10m");
    wait_for(seconds(30), "logging to resume", || size() > 64 << 10);
    relay.stop();
    let text = fs::read_to_string(&log).expect("the log");
    assert!(text.contains("there will be no duplicates"), "its last words are not there");
}

/// A Linux control group (v1 or v2) that limits the memory of the relay under test.
struct MemoryCgroup {
    path: PathBuf,
}

impl MemoryCgroup {
    fn new(bytes: u64) -> Option<MemoryCgroup> {
        let name = format!("walpost-test-{}-{}", std::process::id(), unique());
        for (root, limit) in [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")] {
            let cgroup = MemoryCgroup { path: Path::new(root).join(&name) };
            // The limit file must already exist. Otherwise, this is not a cgroup, and writing would create a regular
            // file.
            let limited = fs::create_dir(&cgroup.path).is_ok() && cgroup.path.join(limit).exists();
            if limited && fs::write(cgroup.path.join(limit), bytes.to_string()).is_ok() {
                println!("memory is limited by {}", cgroup.path.join(limit).display());
                return Some(cgroup);
            }
        }
        skip("no memory control group can be created, so only the peak of resident memory is checked");
        None
    }

    fn take(&self, pid: i32) {
        fs::write(self.path.join("cgroup.procs"), pid.to_string()).expect("a process that can be put into the group");
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // The removal fails while the cgroup has a process, but the relay has been killed by now.
        let _ = fs::remove_dir(&self.path);
    }
}

#[test]
fn a_memory_limit_of_256_mb_is_enough_for_a_backlog_with_rows_of_ten_megabytes_slow() {
    const ROWS: u64 = 200_000;
    const LARGE: u64 = 10;
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("caged-{}", fixture.name);
    kafka.create_topic(&topic, 4, &[("max.message.bytes", "20000000")]);
    // One row in 20,000 is large and incompressible.
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         select 'a', 'key-' || n % 1000, 'e', '{topic}', jsonb_build_object('n', n, 'noise',
             case when n % {share} = {share} - 1 then
                 (select string_agg(md5(n::text || i), '') from generate_series(1, 330000) i) end)
         from generate_series(0, {ROWS} - 1) n",
        share = ROWS / LARGE,
    ));
    let cgroup = MemoryCgroup::new(256 * MIB);
    let relay = fixture.walpost("run").spawn();
    if let Some(cgroup) = &cgroup {
        cgroup.take(relay.pid());
    }
    wait_for(seconds(120), "all rows", || {
        assert!(relay.is_running(), "it was killed, or ended\n{}", relay.log_tail());
        relay.published() >= ROWS
    });
    let memory = relay.memory().expect("a running relay");
    println!("peak {} MiB", memory.peak / MIB);
    assert!(memory.peak < 256 * MIB, "peak of resident memory: {} MiB", memory.peak / MIB);
    relay.stop();
    let (mut latest, mut count, mut large) = (std::collections::HashMap::new(), 0, 0);
    kafka.scan(&[&topic], |record| {
        let value = record.value.expect("a value");
        large += u64::from(value.len() > 10_000_000);
        let value: serde_json::Value = serde_json::from_slice(&value).expect("JSON");
        let n = value["n"].as_u64().expect("a number");
        let before = latest.insert(record.key, n);
        assert!(before.is_none_or(|before| before < n), "{n} came after {before:?}, or twice");
        count += 1;
    });
    assert_eq!((count, large), (ROWS, LARGE));
}

#[test]
fn a_clock_that_jumps_an_hour_either_way_stops_nothing_and_changes_no_state_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start());
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let path = new_dir("clock").join("shift");
    let shift = fs::File::create(&path).expect("a file for the clock's shift");
    let jump = |by: i64| shift.write_all_at(&by.to_ne_bytes(), 0).expect("a writable file");
    jump(0);
    let relay = fixture
        .walpost("run")
        .env("LD_PRELOAD", preloaded_library("shifted_clock"))
        .env("SHIFTED_CLOCK", path.to_str().expect("a plain path"))
        .spawn();
    let workload = fixture.workload().transactions_per_second(50);
    let load = workload.start();
    relay.wait_published(300, seconds(40));
    relay.wait_streaming();
    let walsender = postgres.walsender(&fixture.name);
    for by in [3_600, -3_600, 0] {
        jump(by);
        let mut states = std::collections::BTreeSet::new();
        wait_for(seconds(30), "the relay to detect the clock skew", || {
            states.insert(relay.state());
            relay.metric("walpost_clock_skew_seconds", "").is_some_and(|skew| (skew + by as f64).abs() < 60.0)
        });
        let before = relay.published();
        wait_for(seconds(30), "rows to be published", || {
            states.insert(relay.state());
            relay.published() > before + 500
        });
        assert_eq!(Vec::from_iter(&states), ["streaming"], "with a clock at {by}");
        let oldest = relay.metric("walpost_oldest_unconfirmed_age_seconds", "").expect("a number");
        assert!((0.0..10.0).contains(&oldest), "the oldest row is said to be {oldest} s old");
        let latency = relay.metric("walpost_end_to_end_latency_seconds_sum", "").expect("a number");
        assert!(latency.is_finite() && latency >= 0.0, "{latency}");
        assert_eq!(postgres.walsender(&fixture.name), walsender, "the clock cut the session");
    }
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Rows are in flight when the relay is frozen, and Kafka has been silent for all that time when it resumes.
#[test]
fn a_relay_that_was_frozen_says_so_and_does_not_blame_kafka_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run -X linger.ms=3000").spawn();
    outbox.insert([1]);
    relay.wait_published(1, seconds(40));
    outbox.insert([2]);
    wait_for(seconds(20), "the second row to be read", || {
        relay.status()["in_flight"]["messages"] == 1 || relay.published() == 2
    });
    relay.pause();
    // Longer than the 10 s after which rows without a delivery report are a stall.
    hold(seconds(12), "the relay process exists", || relay.is_running());
    relay.resume();
    relay.wait_log("walpost made no progress for", seconds(20));
    outbox.wait_arrived(&[1, 2]);
    relay.stop();
    assert!(!relay.log().contains("Kafka is not acknowledging"), "{}", relay.log_tail());
}

#[test]
fn a_relay_frozen_beyond_wal_sender_timeout_reconnects_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start());
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(50);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(300, seconds(40));
    relay.pause();
    wait_for(seconds(30), "the server to close the relay's session", || postgres.walsender(&fixture.name).is_none());
    relay.resume();
    wait_for(seconds(30), "a second session", || postgres.walsender(&fixture.name).is_some());
    relay.wait_streaming();
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.stop();
    let report = kafka.verify(&workload, &expected);
    println!("{report}");
    report.assert_at_least_once();
    // Only requests that got no response within two seconds may be duplicated, and those can be read back.
    assert!(report.repeated.len() <= 100, "{report}");
}

/// The standby has taken the slot by the time the frozen relay resumes, so the resumed relay becomes the standby.
#[test]
fn a_relay_that_is_frozen_while_a_standby_takes_over_comes_back_as_the_standby_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start());
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(50);
    let load = workload.start();
    let command = fixture.walpost("run").env("WALPOST_WINDOW_MESSAGES", "1000");
    let first = command.spawn();
    first.wait_published(300, seconds(40));
    let second = command.spawn();
    second.wait_state("standby", seconds(20));
    first.pause();
    second.wait_published(500, seconds(60));
    first.resume();
    first.wait_state("standby", seconds(40));
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    second.wait_streaming();
    assert!(second.is_leader() && !first.is_leader());
    first.stop();
    second.stop();
    let report = kafka.verify(&workload, &expected);
    println!("{report}");
    assert!(report.lost.is_empty() && report.invented.is_empty(), "{report}");
    // The resumed relay may still send its window and the rows in its socket buffer before it learns that its session
    // has ended.
    assert!(report.repeated.len() <= 5_000, "{report}");
}
