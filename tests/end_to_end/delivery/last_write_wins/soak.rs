//! The same guarantee under constant load, with kills at critical moments, added partitions, and a relay that is frozen
//! while another one takes over. `WALPOST_TEST_ROUNDS=60` selects the long form.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::*;

/// The point in a relay's work at which the soak test kills it.
#[derive(Clone, Copy, Debug)]
enum KillMoment {
    Anywhere,
    /// The relay is about to park a message, and is waiting for a lock on the table of parked messages.
    BeforeParking,
    AfterParking,
    /// Kafka has acknowledged records that the checkpoint does not cover yet.
    BeforeCheckpoint,
    /// The checkpoint holds a position that may not have been confirmed to Postgres yet.
    AfterCheckpoint,
}

const KILLS: [KillMoment; 5] = [
    KillMoment::BeforeParking,
    KillMoment::AfterCheckpoint,
    KillMoment::BeforeCheckpoint,
    KillMoment::AfterParking,
    KillMoment::Anywhere,
];

/// The successive partition counts of the topic.
const LAYOUTS: [i32; 3] = [3, 5, 8];
const ROOM: &str = "3000";

/// Inserts numbered outbox rows and remembers the last number of each key. Only one thread uses it at a time, so the
/// numbers are in commit order.
struct NumberedWriter {
    sql: Sql,
    random: Random,
    number: u64,
    last: HashMap<String, u64>,
}

/// The outbox and the writer that the threads of the soak test share.
struct SoakFixture<'a> {
    kafka: &'a Kafka,
    fixture: OutboxFixture,
    topic: String,
    ledger: Mutex<NumberedWriter>,
    stop: AtomicBool,
}

/// A guard that sets the writer thread's stop flag when it is dropped, so that the thread also ends if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<'a> SoakFixture<'a> {
    fn new(kafka: &'a Kafka, postgres: &Postgres) -> SoakFixture<'a> {
        let fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
        let topic = format!("soak-{}", unique());
        kafka.create_topic(&topic, LAYOUTS[0], &[("max.message.bytes", ROOM), ("cleanup.policy", "compact")]);
        let ledger = NumberedWriter { sql: fixture.sql(), random: Random::new(11), number: 0, last: HashMap::new() };
        SoakFixture { kafka, fixture, topic, ledger: Mutex::new(ledger), stop: AtomicBool::new(false) }
    }

    fn ledger(&self) -> std::sync::MutexGuard<'_, NumberedWriter> {
        self.ledger.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Inserts one row with the given key, or with a random key.
    fn write(&self, key: Option<String>, bytes: usize) {
        let mut ledger = self.ledger();
        ledger.number += 1;
        let number = ledger.number;
        let key = key.unwrap_or_else(|| format!("key-{}", ledger.random.below(40)));
        let noise = noise(&mut Random::new(number), bytes);
        ledger.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', '{key}', 'e', '{}', '{{\"n\": {number}, \"noise\": \"{noise}\"}}')",
            self.topic
        ));
        ledger.last.insert(key, number);
    }

    fn committed(&self) -> u64 {
        self.ledger().number
    }

    fn load(&self) {
        while !self.stop.load(Ordering::Relaxed) {
            // One row in eighty exceeds the topic's usual size limit.
            let bytes = if self.ledger().random.below(80) == 0 { 8_000 } else { 20 };
            self.write(None, bytes);
            pace(Instant::now() + Duration::from_millis(4));
        }
    }

    #[track_caller]
    fn wait_committed(&self, more: u64) {
        let until = self.committed() + more;
        wait_for(seconds(40), "rows in flight", || self.committed() >= until);
    }

    fn retry(&self) {
        let retry = self.fixture.walpost("parked retry --all").output(seconds(20));
        assert!(retry.code == 0, "{}", retry.stderr);
    }

    /// Kills the relay at the moment `when`.
    fn kill(&self, relay: &Walpost, when: KillMoment, round: u64) {
        let sql = self.fixture.sql();
        let poison = format!("poison-{round}");
        match when {
            KillMoment::Anywhere => {
                let rows = 1 + self.ledger().random.below(200);
                self.wait_committed(rows);
                relay.kill9();
            }
            KillMoment::BeforeParking => {
                let waiting = "select exists (select from pg_locks where not granted
                               and relation = 'walpost.parked_messages'::regclass)";
                sql.execute("begin; lock table walpost.parked_messages in share mode");
                self.write(Some(poison), 8_000);
                wait_for(seconds(40), "parking to wait for the lock", || sql.is_true(waiting));
                relay.kill9();
                sql.execute("rollback");
            }
            KillMoment::AfterParking => {
                self.write(Some(poison.clone()), 8_000);
                let parked =
                    format!("select exists (select from walpost.parked_messages where key = '{poison}'::bytea)");
                wait_for(seconds(40), "a parked message", || sql.is_true(&parked));
                relay.kill9();
            }
            KillMoment::BeforeCheckpoint => {
                sql.execute("begin; select from walpost.checkpoint for update");
                let before = relay.published();
                // The relay may stall instead, because parking a message waits for the locked checkpoint and blocks
                // later messages.
                wait_for(seconds(40), "deliveries", || relay.published() > before + 20 || relay.state() == "stalled");
                relay.kill9();
                sql.execute("rollback");
            }
            KillMoment::AfterCheckpoint => {
                let record = "select confirmed_lsn from walpost.checkpoint";
                let before = sql.value(record);
                wait_for(seconds(40), "the checkpoint to advance", || sql.value(record) != before);
                relay.kill9();
            }
        }
    }

    /// Waits until all parked messages are published and the relay has confirmed everything.
    fn settle(&self) {
        self.kafka.alter_topic(&self.topic, &[("max.message.bytes", "100000")]);
        let relay = self.fixture.walpost("run").spawn();
        relay.wait_state("streaming", seconds(60));
        wait_for(seconds(90), "nothing to be parked any more", || {
            self.retry();
            relay.try_status().is_some_and(|status| {
                status["parked"]["messages"].as_u64() == Some(0) && status["in_flight"]["messages"].as_u64() == Some(0)
            })
        });
        relay.stop();
        self.fixture.catch_up(seconds(60));
        self.retry();
    }

    /// Asserts that the last record of each key in its current partition is the key's last row. If that partition has
    /// no record of the key, the key's previous partition is checked, and so on. If `frozen` is set, old records may
    /// have been appended late, so the record with the largest token in any partition is checked instead.
    #[track_caller]
    fn assert_last_writes_win(&self, layouts: &[i32], frozen: bool) {
        let ledger = self.ledger();
        let mut seen = std::collections::HashSet::new();
        let mut places: HashMap<(String, i32), u64> = HashMap::new();
        let mut newest: HashMap<String, (PositionToken, u64)> = HashMap::new();
        for record in self.kafka.read(&[&self.topic]) {
            let token = PositionToken::parse(&record.header("token").expect("a token")).expect("a token");
            let key = String::from_utf8(record.key.expect("a key")).expect("text");
            let value: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
            let n = value["n"].as_u64().expect("a number");
            seen.insert(n);
            places.insert((key.clone(), record.partition), n);
            let known = newest.entry(key).or_insert((token, n));
            if token >= known.0 {
                *known = (token, n);
            }
        }
        let missing: Vec<u64> = (1..=ledger.number).filter(|n| !seen.contains(n)).collect();
        assert!(missing.is_empty(), "{} of {} rows are missing: {missing:?}", missing.len(), ledger.number);
        let mut wrong = Vec::new();
        for (key, last) in &ledger.last {
            let by_place = layouts
                .iter()
                .rev()
                .find_map(|&count| places.get(&(key.clone(), partition(key.as_bytes(), count))).copied());
            if by_place != Some(*last) {
                wrong.push(format!("{key}: {by_place:?} instead of {last}"));
            }
            assert_eq!(newest[key].1, *last, "{key}: the largest token is not the last row's");
        }
        println!("{} rows, {} keys; last by place is not last by commit: {wrong:?}", ledger.number, ledger.last.len());
        assert!(frozen || wrong.is_empty(), "{wrong:?}");
    }
}

fn rounds(few: u64) -> u64 {
    std::env::var("WALPOST_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(few)
}

#[test]
fn the_last_write_wins_despite_targeted_kills_and_added_partitions_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (soak, rounds) = (SoakFixture::new(kafka, &postgres), rounds(5));
    thread::scope(|scope| {
        let stopping = StopOnDrop(&soak.stop);
        scope.spawn(|| soak.load());
        for round in 0..rounds {
            let relay = soak.fixture.walpost("run").spawn();
            relay.wait_leader();
            for (at, &count) in LAYOUTS.iter().enumerate().skip(1) {
                if round == rounds * at as u64 / 3 {
                    kafka.add_partitions(&soak.topic, count as usize);
                }
            }
            soak.retry();
            soak.wait_committed(60);
            soak.kill(&relay, KILLS[round as usize % KILLS.len()], round);
            if round % 7 == 6 {
                // The limit is raised from time to time, so that parked messages can be published.
                kafka.alter_topic(&soak.topic, &[("max.message.bytes", "100000")]);
                soak.retry();
                let relay = soak.fixture.walpost("run").spawn();
                relay.wait_published(50, seconds(60));
                relay.kill9();
                kafka.alter_topic(&soak.topic, &[("max.message.bytes", ROOM)]);
            }
        }
        drop(stopping);
    });
    soak.settle();
    soak.assert_last_writes_win(&LAYOUTS, false);
}

/// The relay is frozen beyond `wal_sender_timeout` while a standby relay runs. When it resumes, it has lost the slot,
/// and the records that it still sends are stale.
#[test]
fn the_largest_token_wins_after_a_frozen_relay_is_replaced_slow() {
    let kafka = Kafka::shared();
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = '3s'").start();
    let (soak, rounds) = (SoakFixture::new(kafka, &postgres), rounds(1).div_ceil(10));
    thread::scope(|scope| {
        let stopping = StopOnDrop(&soak.stop);
        scope.spawn(|| soak.load());
        let mut relay = soak.fixture.walpost("run").spawn();
        relay.wait_published(50, seconds(40));
        for _ in 0..rounds {
            let standby = soak.fixture.walpost("run").spawn();
            standby.wait_state("standby", seconds(40));
            soak.retry();
            relay.pause();
            standby.wait_published(20, seconds(60));
            relay.resume();
            // If the resumed relay writes a checkpoint that the other relay has not reached, both compete for the slot
            // again.
            let mut relays = vec![relay, standby];
            let waiting = wait_some(seconds(60), "one of the relays to stand by", || {
                relays.iter().position(|relay| relay.state() == "standby")
            });
            relays.remove(waiting).stop();
            relay = relays.remove(0);
            soak.wait_committed(50);
        }
        drop(stopping);
        relay.stop();
    });
    soak.settle();
    soak.assert_last_writes_win(&LAYOUTS[..1], true);
}
