//! Commits at a steady rate, and the empty outbox: the latency and the cost of a relay that has no backlog.

use std::time::Instant;

use super::drain::{Figures, wait_delivered};
use super::latency::{self, Arrival};
use super::link;
use super::load;
use super::meter::{Reading, compiler_cpu_s, cpu_s, peak_rss_mb};
use super::pruning::PruningJob;
use super::relay::Relay;
use super::servers::Servers;
use super::spec::{Peer, Spec};
use super::stalls::Stalls;
use super::topics::Topics;
use kit::{Sql, pace, seconds, wait_for};

/// The time that a peer has for the remaining rows after the writers have stopped.
const DELIVER_WITHIN_S: u64 = 180;

pub fn run(servers: &Servers, spec: &Spec) -> Figures {
    let table = spec.peer.table();
    servers.sql.execute("checkpoint");
    let trial = Trial::start(servers, spec);
    let total = spec.warm_up + spec.seconds;
    let reader = spec.old_snapshot.then(|| {
        let reader = Sql::connect(&servers.url);
        reader.execute(&format!("begin isolation level repeatable read; select count(*) from {table}"));
        reader
    });
    let pruning = PruningJob::start(&servers.url, spec);
    // librdkafka alone generates its own records.
    let writer = (spec.peer != Peer::Producer).then(|| load::steady(servers, spec, total));
    pace(Instant::now() + seconds(spec.warm_up));
    let sender = || servers.walsender(&trial.slot).and_then(cpu_s);
    let sender_before = sender();
    let rows_before = inserted(servers, table);
    let start = Reading::take(servers, trial.pid(), table);
    let compiled_s = || trial.pid().filter(|_| spec.peer.is_debezium()).map(compiler_cpu_s);
    let compiled_before = compiled_s();
    let stalls = Stalls::watch();
    pace(Instant::now() + seconds(spec.seconds));
    let used = Reading::take(servers, trial.pid(), table).since(&start);
    let rows_measured = (inserted(servers, table) - rows_before).max(1.0);

    let mut figures = trial.costs(&used);
    figures.insert("machine_p99_ms".to_owned(), stalls.p99_ms());
    if let (Some(before), Some(after)) = (sender_before, sender()) {
        figures.insert("walsender_cpu_s".to_owned(), after - before);
    }
    if let (Some(before), Some(after)) = (compiled_before, compiled_s()) {
        figures.insert("compiler_cores".to_owned(), (after - before) / used.time_s);
    }
    if let Some(pruning) = pruning {
        pruning.finish();
    }
    let mut rows = spec.rate * total;
    if let Some(writer) = writer {
        load::finish(&writer, total);
        drop(reader);
        let mut commits = writer.transaction_ms(start.time_s);
        figures.insert("commit_p99_ms".to_owned(), latency::percentile(&mut commits, 0.99));
        figures.insert("commit_max_ms".to_owned(), latency::percentile(&mut commits, 1.0));
        figures.insert("wal_bytes".to_owned(), used.wal_bytes / rows_measured);
        for (name, cpu_s) in [
            ("postgres_cpu_us", used.postgres_cpu_s),
            ("kafka_cpu_us", used.kafka_cpu_s),
            ("relay_cpu_us", used.relay_cpu_s),
        ] {
            figures.insert(name.to_owned(), cpu_s * 1e6 / rows_measured);
        }
        figures.insert("scans".to_owned(), used.scans);
        figures.insert("statements".to_owned(), used.statements);
        servers.sql.execute("select pg_stat_force_next_flush()");
        let one = |expression: &str| servers.sql.number(&format!("select {expression}")) as f64;
        figures.insert("dead_rows".to_owned(), one(&format!("pg_stat_get_dead_tuples('{table}'::regclass)")));
        figures.insert("table_mb".to_owned(), one(&format!("pg_total_relation_size('{table}')")) / 1e6);
        rows = inserted(servers, table) as u64;
        figures.insert("pruned_rows".to_owned(), rows as f64 - one(&format!("count(*) from {table}")));
        figures.insert("rate_reached".to_owned(), rows as f64 / total as f64);
    }
    if spec.peer != Peer::None {
        figures.extend(latency::figures(trial.arrivals(rows), start.time_s));
    }
    if spec.link {
        figures.insert("round_trip_ms".to_owned(), link::round_trip().as_secs_f64() * 1000.0);
    }
    trial.finish(servers);
    figures
}

/// Measures a peer while the outbox is empty.
pub fn idle(servers: &Servers, spec: &Spec) -> Figures {
    let trial = Trial::start(servers, spec);
    pace(Instant::now() + seconds(spec.warm_up));
    let start = Reading::take(servers, trial.pid(), spec.peer.table());
    pace(Instant::now() + seconds(spec.seconds));
    let used = Reading::take(servers, trial.pid(), spec.peer.table()).since(&start);
    let mut figures = trial.costs(&used);
    figures.insert("commits".to_owned(), used.commits);
    figures.insert("wal_bytes".to_owned(), used.wal_bytes);
    trial.finish(servers);
    figures
}

/// A peer that began with an empty table and empty topics, and is reading.
pub struct Trial {
    pub slot: String,
    relay: Option<Relay>,
    topics: Topics,
}

impl Trial {
    pub fn start(servers: &Servers, spec: &Spec) -> Trial {
        servers.fresh_table_of(spec.peer);
        let topics = Topics::empty(&servers.cluster, spec);
        let slot = servers.new_slot(spec.peer);
        let relay = (spec.peer != Peer::None).then(|| Relay::start(servers, spec, &slot, None));
        if let Some(relay) = &relay {
            relay.wait_reading(servers);
        }
        Trial { slot, relay, topics }
    }

    pub fn pid(&self) -> Option<i32> {
        self.relay.as_ref().map(Relay::pid)
    }

    /// Panics if the peer has exited.
    pub fn check(&self) {
        self.relay.iter().for_each(Relay::check);
    }

    pub fn costs(&self, used: &Reading) -> Figures {
        self.check();
        let mut figures = Figures::new();
        figures.insert("seconds".to_owned(), used.time_s);
        figures.insert("postgres_cpu_s".to_owned(), used.postgres_cpu_s);
        figures.insert("kafka_cpu_s".to_owned(), used.kafka_cpu_s);
        figures.insert("kafka_cores".to_owned(), used.kafka_cpu_s / used.time_s);
        figures.insert("machine_cores".to_owned(), used.machine_cpu_s / used.time_s);
        if let Some(relay) = &self.relay {
            figures.insert("relay_cpu_s".to_owned(), used.relay_cpu_s);
            figures.insert("relay_cores".to_owned(), used.relay_cpu_s / used.time_s);
            figures.insert("peak_rss_mb".to_owned(), peak_rss_mb(relay.pid()).expect("a running peer"));
            figures.extend(relay.producers().map(|count| ("producers".to_owned(), count)));
        }
        figures
    }

    /// Waits until the peer has delivered `rows` events, and returns their times.
    pub fn arrivals(&self, rows: u64) -> Vec<Arrival> {
        let relay = self.relay.as_ref().expect("a peer that delivers events");
        if !relay.peer.writes_kafka() {
            wait_for(seconds(60), "the reader to print every row", || relay.printed().len() as u64 >= rows);
            return relay.printed();
        }
        let is_complete = wait_delivered(&self.topics, rows, DELIVER_WITHIN_S);
        assert!(is_complete, "{rows} rows did not arrive within {DELIVER_WITHIN_S} s\n{}", relay.log_tail());
        latency::in_topics(&self.topics)
    }

    pub fn finish(self, servers: &Servers) {
        if let Some(relay) = self.relay {
            relay.stop();
        }
        servers.drop_slot(&self.slot);
        // Otherwise autovacuum would write WAL during the next measurement.
        servers.drop_polled_table();
    }
}

/// Returns the number of rows that were inserted so far, without scanning the table.
pub fn inserted(servers: &Servers, table: &str) -> f64 {
    let last = format!("select coalesce(pg_sequence_last_value(pg_get_serial_sequence('{table}', 'id')), 0)");
    servers.sql.number(&last) as f64
}
