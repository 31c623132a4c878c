//! A transaction of any size passes through a window that is bounded in bytes.

use std::collections::HashMap;

use kit::*;

const ROWS: usize = 1_000_000;
const KEYS: usize = 100;
const MIB: u64 = 1 << 20;

#[test]
fn a_transaction_of_a_million_rows_stays_within_the_memory_bound_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("huge.{}", fixture.name);
    kafka.create_topic(&topic, 4, &[]);
    let relay = fixture.walpost("run").arg("--topic").arg(&topic).spawn();
    relay.wait_streaming();
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
         select 'huge', 'key-' || n % {KEYS}, 'Counted', jsonb_build_object('n', n, 'filler', repeat('x', 100))
         from generate_series(0, {ROWS} - 1) n"
    ));
    let mut peak_window = 0;
    wait_for(seconds(400), "a million rows", || {
        let Some(status) = relay.try_status() else { return false };
        peak_window = peak_window.max(status["in_flight"]["bytes"].as_u64().unwrap_or(0));
        status["published"].as_u64().is_some_and(|published| published >= ROWS as u64)
    });
    let memory = relay.memory().expect("a running relay");
    // Half of the window may be in flight, and the last admitted row may exceed that limit.
    assert!(peak_window <= 17 * MIB, "{peak_window} bytes were in flight");
    assert!(memory.peak < 64 * MIB + 32 * MIB, "peak of resident memory: {} MiB", memory.peak / MIB);
    fixture.wait_slot_follows(seconds(30));
    relay.stop();

    let mut latest: HashMap<Vec<u8>, usize> = HashMap::new();
    let (mut seen, mut out_of_order) = (vec![false; ROWS], 0);
    kafka.scan(&[&topic], |record| {
        let value: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
        let n = value["n"].as_u64().expect("a number") as usize;
        assert!(!seen[n], "row {n} came twice");
        seen[n] = true;
        let key = record.key.expect("a key");
        assert_eq!(key, format!("key-{}", n % KEYS).into_bytes());
        if latest.insert(key, n).is_some_and(|before| before > n) {
            out_of_order += 1;
        }
    });
    assert_eq!(seen.iter().filter(|&&seen| !seen).count(), 0, "rows lost");
    assert_eq!(out_of_order, 0, "rows swapped");
}

/// One row in a hundred exceeds its topic's size limit, and each of these rows has its own key.
/// `WALPOST_TEST_ROWS=1010000` runs the test with a million rows.
#[test]
fn many_oversize_messages_are_parked_within_the_memory_bound_slow() {
    let rows: usize = std::env::var("WALPOST_TEST_ROWS").ok().and_then(|rows| rows.parse().ok()).unwrap_or(50_500);
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("storm-{}", unique());
    kafka.create_topic(&topic, 4, &[("max.message.bytes", "2000")]);
    let sql = fixture.sql();
    // Each transaction inserts a thousand rows.
    for from in (0..rows).step_by(1_000) {
        let until = rows.min(from + 1_000);
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             select 'a', case when n % 101 = 50 then 'large-' || n else 'key-' || n % {KEYS} end, 'e', '{topic}',
                    jsonb_build_object('n', n, 'noise', case when n % 101 = 50 then (
                        select string_agg(md5(n::text || i), '') from generate_series(1, 100) i) end)
             from generate_series({from}, {until} - 1) n"
        ));
    }
    let large = (0..rows).filter(|n| n % 101 == 50).count();
    let began = std::time::Instant::now();
    let relay = fixture.walpost("run").spawn();
    wait_for(seconds(600), "all valid rows to arrive and all large rows to be parked", || {
        let Some(status) = relay.try_status() else { return false };
        status["published"].as_u64() == Some((rows - large) as u64)
            && status["parked"]["messages"].as_u64() == Some(large as u64)
    });
    let memory = relay.memory().expect("a running relay");
    println!("{rows} rows, {large} of them parked: {:?}, peak {} MiB", began.elapsed(), memory.peak / MIB);
    assert!(memory.peak < 256 * MIB, "peak of resident memory: {} MiB", memory.peak / MIB);
    assert!(relay.readyz().0, "parked messages do not stop the relay");
    fixture.wait_slot_follows(seconds(30));
    relay.stop();
    let mut latest: HashMap<Vec<u8>, usize> = HashMap::new();
    let mut count = 0;
    kafka.scan(&[&topic], |record| {
        let value: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
        let n = value["n"].as_u64().expect("a number") as usize;
        let before = latest.insert(record.key.expect("a key"), n);
        assert!(before.is_none_or(|before| before < n), "{n} came after {before:?}");
        count += 1;
    });
    assert_eq!(count, rows - large);
    let listed = fixture.walpost("parked list --json --limit 100000").succeeds(seconds(30));
    let listed: serde_json::Value = serde_json::from_str(&listed.stdout).expect("JSON");
    assert_eq!(listed["messages"].as_array().map(Vec::len), Some(large));
}

#[test]
fn the_relay_uses_no_transparent_huge_pages_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let relay = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost).walpost("run").spawn();
    relay.wait_streaming();
    let status = std::fs::read_to_string(format!("/proc/{}/status", relay.pid())).expect("the process's status");
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
