//! Writes numbered events at a steady rate, and compares the topics with the table afterwards.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kit::{Kafka, Sql, pace, seconds, wait_some};

pub const EVENTS_PER_SECOND: u64 = 1_000;
const COMMITS_PER_SECOND_MAX: u64 = 100;

/// Returns a statement that inserts `count` events, whose numbers begin at `first`. `key` is an SQL expression of `n`.
pub fn insert(aggregate_type: &str, key: &str, first: u64, count: u64) -> String {
    format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
         select '{aggregate_type}', {key}, 'Placed', jsonb_build_object(
             'n', n, 'at', extract(epoch from clock_timestamp()), 'note', repeat(md5(n::text), 10))
         from generate_series({first}, {first} + {count} - 1) n"
    )
}

/// One connection that writes events until it is stopped, and follows a failover.
pub struct Writer {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writer {
    pub fn start(url: String, aggregate_type: String) -> Writer {
        Writer::at_rate(url, aggregate_type, EVENTS_PER_SECOND)
    }

    pub fn at_rate(url: String, aggregate_type: String, events_per_second: u64) -> Writer {
        let events_per_commit = events_per_second.div_ceil(COMMITS_PER_SECOND_MAX);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = is_stopped.clone();
        let thread = thread::spawn(move || {
            let began = Instant::now();
            let mut sql = Sql::connect(&url);
            let mut written = 0;
            while !stop.load(Ordering::Relaxed) {
                pace(began + Duration::from_millis(written * 1_000 / events_per_second));
                if sql.try_execute(&insert(&aggregate_type, "n % 997", written, events_per_commit)).is_err() {
                    sql = wait_some(seconds(60), "a primary", || Sql::try_connect(&url).ok());
                }
                written += events_per_commit;
            }
        });
        Writer { is_stopped, thread }
    }

    pub fn stop(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("a writer without a fault");
    }
}

#[derive(Default)]
pub struct Tally {
    pub events: u64,
    pub duplicates: u64,
    pub longest_delay_s: f64,
    pub repeated_keys: HashMap<Vec<u8>, RepeatedKey>,
}

#[derive(Default)]
pub struct RepeatedKey {
    pub duplicates: u64,
    /// Whether the key's last record is not its newest event.
    pub ends_with_old_event: bool,
}

/// Waits until every row of the table is in one of the topics, and panics if the events of a key are out of order. The
/// delay concerns the events of the first `timed` topics that were written after `since_s`.
pub fn check(sql: &Sql, kafka: &Kafka, topics: &[&str], timed: usize, since_s: f64) -> Tally {
    let owed: Vec<String> =
        sql.rows("select message_id from outbox_messages").into_iter().flatten().flatten().collect();
    kit::wait_count(seconds(300), "records", owed.len() as u64, || kafka.count(topics));
    wait_some(seconds(60), "every row of the table", || {
        let mut tally = Tally { events: owed.len() as u64, ..Tally::default() };
        let mut seen = HashSet::new();
        let mut last_numbers = HashMap::new();
        kafka.scan(topics, |record| {
            let is_new = seen.insert(record.header("id").expect("an id"));
            let payload: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
            let number = payload["n"].as_u64().expect("a number");
            let key = record.key.expect("a key");
            if !is_new {
                tally.duplicates += 1;
                let repeated = tally.repeated_keys.entry(key.clone()).or_default();
                repeated.duplicates += 1;
                repeated.ends_with_old_event = last_numbers.get(&(record.topic, key)) != Some(&number);
                return;
            }
            if let Some(repeated) = tally.repeated_keys.get_mut(&key) {
                repeated.ends_with_old_event = false;
            }
            let written_s = payload["at"].as_f64().expect("a time");
            if topics[..timed].contains(&record.topic.as_str()) && written_s >= since_s {
                tally.longest_delay_s = tally.longest_delay_s.max(record.timestamp as f64 / 1000.0 - written_s);
            }
            let previous = last_numbers.insert((record.topic, key), number);
            assert!(previous < Some(number), "event {number} arrived after event {previous:?} of its key");
        });
        if owed.iter().all(|id| seen.contains(id)) { Some(tally) } else { None }
    })
}
