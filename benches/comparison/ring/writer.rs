//! Writes numbered events at a high rate, and checks the topic afterwards. The table no longer has most of the rows, so
//! each payload is only its number, from which the key and the time of the commit follow.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::meter::now_s;
use kit::{Kafka, Sql, pace};

pub(super) const AGGREGATE_TYPE: &str = "order";
pub(super) const COMMIT_ROWS: u64 = 100;
const KEYS: u64 = 997;

/// One connection that writes until it is stopped. Postgres logs each of its waits for a lock that lasts a millisecond.
pub(super) struct Writer {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Written>,
}

pub(super) struct Written {
    /// The time at which each transaction was sent, in seconds since 1970.
    sent_s: Vec<f64>,
    pub duration_s: f64,
}

#[derive(Default)]
pub(super) struct Arrivals {
    /// The events that have arrived directly after the previous one of their key.
    pub in_order: u64,
    pub duplicates: u64,
    pub longest_delay_s: f64,
}

impl Writer {
    pub(super) fn start(url: &str, rate: u64) -> Writer {
        let sql = Sql::connect(url);
        sql.execute("set log_lock_waits = on; set deadlock_timeout = '1ms'; set plan_cache_mode = force_generic_plan");
        let insert = format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select '{AGGREGATE_TYPE}', ($1::int8 + n) % {KEYS}, 'Placed', to_jsonb($1::int8 + n)
             from generate_series(0, {COMMIT_ROWS} - 1) n"
        );
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = is_stopped.clone();
        let thread = thread::spawn(move || {
            let began = Instant::now();
            let mut sent_s = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let first = sent_s.len() as u64 * COMMIT_ROWS;
                pace(began + Duration::from_secs_f64(first as f64 / rate as f64));
                sent_s.push(now_s());
                sql.try_execute_with(&insert, &[&(first as i64)]).expect("an insert never fails");
            }
            Written { sent_s, duration_s: began.elapsed().as_secs_f64() }
        });
        Writer { is_stopped, thread }
    }

    pub(super) fn stop(self) -> Written {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("a writer without a fault")
    }
}

impl Written {
    pub(super) fn events(&self) -> u64 {
        self.sent_s.len() as u64 * COMMIT_ROWS
    }

    /// Reads the topic with kcat, which is fast however this program was built. The delay omits the first `warm_up_s`.
    pub(super) fn arrivals(&self, kafka: &Kafka, topic: &str, warm_up_s: f64) -> Arrivals {
        let mut command = Command::new("kcat");
        command.args(["-C", "-e", "-q", "-b", &kafka.bootstrap(), "-t", topic, "-f", "%T %s\\n"]);
        // A consumer whose queue is full pauses for a second.
        command.args(["-X", "queued.min.messages=2000000", "-X", "queued.max.messages.kbytes=500000"]);
        let mut kcat = command.stdout(Stdio::piped()).spawn().expect("kcat, which `make test-deps` installs");
        let mut arrivals = Arrivals::default();
        let mut expected = Vec::from_iter(0..KEYS);
        for line in BufReader::new(kcat.stdout.take().expect("a pipe")).lines() {
            let line = line.expect("the output of kcat");
            let (appended_ms, number) = line.split_at(line.bytes().position(|byte| byte == b' ').expect("two fields"));
            let number: u64 = number[1..].parse().expect("a number");
            let next = &mut expected[(number % KEYS) as usize];
            if number < *next {
                arrivals.duplicates += 1;
                continue;
            }
            arrivals.in_order += u64::from(number == *next);
            *next = number + KEYS;
            let sent_s = self.sent_s[(number / COMMIT_ROWS) as usize];
            if sent_s >= self.sent_s[0] + warm_up_s {
                let delay_s = appended_ms.parse::<u64>().expect("a time") as f64 / 1000.0 - sent_s;
                arrivals.longest_delay_s = arrivals.longest_delay_s.max(delay_s);
            }
        }
        assert!(kcat.wait().expect("kcat").success(), "kcat could not read {topic}");
        arrivals
    }
}
