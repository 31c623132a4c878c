//! A consumer that keeps the last record of each key, as a compacted topic does, ends up with the last committed row of
//! that key, despite kills, retries of parked messages and added partitions.

use std::collections::HashMap;

use kit::*;

mod soak;

const KEYS: u64 = 12;

#[test]
fn the_last_write_wins_despite_kills_and_parked_retries_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("compacted-{}", unique());
    kafka.create_topic(&topic, 3, &[("max.message.bytes", "3000"), ("cleanup.policy", "compact")]);
    let sql = fixture.sql();
    let mut random = Random::new(7);
    let mut last: HashMap<String, u64> = HashMap::new();
    let mut number = 0;
    let mut write = |random: &mut Random, count: u64| {
        for _ in 0..count {
            number += 1;
            let key = format!("key-{}", random.below(KEYS));
            // One row in forty exceeds the topic's current size limit.
            let bytes = if random.below(40) == 0 { 8_000 } else { 20 };
            let noise = noise(&mut Random::new(number), bytes);
            sql.execute(&format!(
                "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
                 values ('a', '{key}', 'e', '{topic}', '{{\"n\": {number}, \"noise\": \"{noise}\"}}')"
            ));
            last.insert(key, number);
        }
    };
    for round in 0..8 {
        let relay = fixture.walpost("run").spawn();
        write(&mut random, 60);
        relay.wait_leader();
        write(&mut random, 40 + 30 * (round % 4));
        let retry = fixture.walpost("parked retry --all").output(seconds(20));
        assert!(retry.code == 0, "{}", retry.stderr);
        write(&mut random, 60);
        if round % 2 == 0 {
            relay.wait_published(1, seconds(60));
            relay.kill9();
        } else {
            relay.stop();
        }
    }
    // With the higher limit, all oversize rows fit.
    kafka.alter_topic(&topic, &[("max.message.bytes", "100000")]);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    write(&mut random, 100);
    wait_for(seconds(90), "nothing to be parked any more", || {
        let retry = fixture.walpost("parked retry --all").output(seconds(20));
        assert!(retry.code == 0, "{}", retry.stderr);
        relay.try_status().is_some_and(|status| {
            status["parked"]["messages"].as_u64() == Some(0) && status["in_flight"]["messages"].as_u64() == Some(0)
        })
    });
    relay.stop();
    fixture.catch_up(seconds(40));

    let mut first: HashMap<String, Vec<u64>> = HashMap::new();
    let mut newest: HashMap<String, u64> = HashMap::new();
    for record in kafka.read(&[&topic]) {
        let key = String::from_utf8(record.key.expect("a key")).expect("text");
        let value: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
        let n = value["n"].as_u64().expect("a number");
        newest.insert(key.clone(), n);
        let seen = first.entry(key).or_default();
        if !seen.contains(&n) {
            seen.push(n);
        }
    }
    assert_eq!(newest, last, "the last record of a key is not its last row");
    for (key, seen) in &first {
        assert!(seen.is_sorted(), "{key}: first arrivals are out of order: {seen:?}");
    }
    assert_eq!(first.values().map(Vec::len).sum::<usize>() as u64, number, "rows are missing");
}
