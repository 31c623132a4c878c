//! Business transactions, some of which write an event: what each relay costs a database that also does other work. A
//! measurement covers the whole life of an event, including its deletion and the vacuums.

use std::time::Instant;

use super::drain::Figures;
use super::meter::{Reading, compiler_cpu_s, cpu_s, peak_rss_mb};
use super::servers::Servers;
use super::spec::Spec;
use super::steady::{Trial, inserted};
use super::{latency, load, pruning};
use kit::{pace, seconds, wait_for};

/// The time that walpost needs until its checkpoint shows that the last rows are published.
const SETTLE_S: u64 = 5;

/// A snapshot of the counters, with those of single processes.
struct Usage {
    all: Reading,
    application_cpu_s: f64,
    walsender_cpu_s: f64,
}

impl Usage {
    fn take(servers: &Servers, spec: &Spec, trial: &Trial) -> Usage {
        let writers = servers.sql.rows("select pid from pg_stat_activity where application_name = 'pgbench'");
        Usage {
            all: Reading::take(servers, trial.pid(), spec.peer.table()),
            application_cpu_s: writers.into_iter().flatten().filter_map(|pid| cpu_s(pid?.parse().ok()?)).sum(),
            walsender_cpu_s: servers.walsender(&trial.slot).and_then(cpu_s).unwrap_or(0.0),
        }
    }

    /// Adds the usage since `start` to the figures, each of which is for one transaction.
    fn add_since(&self, start: &Usage, transactions: f64, figures: &mut Figures) {
        let used = self.all.since(&start.all);
        let application_cpu_s = self.application_cpu_s - start.application_cpu_s;
        for (name, amount) in [
            ("postgres_cpu_us", used.postgres_cpu_s * 1e6),
            ("background_cpu_us", (used.postgres_cpu_s - application_cpu_s) * 1e6),
            ("walsender_cpu_us", (self.walsender_cpu_s - start.walsender_cpu_s) * 1e6),
            ("relay_cpu_us", used.relay_cpu_s * 1e6),
            ("kafka_cpu_us", used.kafka_cpu_s * 1e6),
            ("wal_bytes", used.wal_bytes),
        ] {
            *figures.entry(name.to_owned()).or_default() += amount / transactions;
        }
    }
}

pub fn run(servers: &Servers, spec: &Spec) -> Figures {
    let table = spec.peer.table();
    servers.sql.execute("checkpoint");
    load::fresh_business_tables(servers);
    let trial = Trial::start(servers, spec);
    // With autovacuum, chance would decide how many vacuums a measurement includes.
    servers.sql.execute(&format!(
        "alter table {table} set (autovacuum_enabled = off), alter created_at set default now() - interval '2 hours'"
    ));
    // The writers' connections must outlast the measurement, because their CPU time is read from their processes.
    let total_s = spec.warm_up + spec.seconds + 1;
    let writers = load::steady(servers, spec, total_s);
    pace(Instant::now() + seconds(spec.warm_up));
    let compiled_s = || trial.pid().filter(|_| spec.peer.is_debezium()).map(compiler_cpu_s);
    let compiled_before = compiled_s();
    let transactions_before = inserted(servers, load::HISTORY);
    let start = Usage::take(servers, spec, &trial);
    pace(Instant::now() + seconds(spec.seconds));
    let transactions = inserted(servers, load::HISTORY) - transactions_before;
    let mut figures = Figures::from([("rate_reached".to_owned(), transactions / spec.seconds as f64)]);
    Usage::take(servers, spec, &trial).add_since(&start, transactions, &mut figures);
    if let (Some(before), Some(after)) = (compiled_before, compiled_s()) {
        figures.insert("compiler_cores".to_owned(), (after - before) / spec.seconds as f64);
    }
    load::finish(&writers, total_s);
    let settled_at = Instant::now() + seconds(SETTLE_S);
    if let Some(pid) = trial.pid() {
        figures.extend(latency::figures(trial.arrivals(inserted(servers, table) as u64), start.all.time_s));
        figures.insert("peak_rss_mb".to_owned(), peak_rss_mb(pid).expect("a running peer"));
    }
    if spec.peer.is_walpost() {
        pace(settled_at);
    }

    let before_cleanup = Usage::take(servers, spec, &trial);
    clean_up(servers, spec, &trial);
    Usage::take(servers, spec, &trial).add_since(&before_cleanup, inserted(servers, load::HISTORY), &mut figures);
    assert_eq!(servers.sql.number(&format!("select count(*) from {table}")), 0, "the cleanup has left rows");
    trial.check();
    trial.finish(servers);
    figures
}

/// Vacuums the outbox, deletes its rows and vacuums it again, as happens when rows are kept for longer than a few minutes.
fn clean_up(servers: &Servers, spec: &Spec, trial: &Trial) {
    let vacuum = format!("vacuum analyze {}", spec.peer.table());
    servers.sql.execute(&vacuum);
    if spec.peer.is_walpost() {
        servers.walpost("prune --older-than 1h --yes", &trial.slot).succeeds(seconds(120));
    } else {
        pruning::delete_all(&servers.sql, spec.peer);
    }
    servers.sql.execute(&vacuum);
    let end = servers.sql.value("select pg_current_wal_flush_lsn()");
    wait_for(seconds(60), "the walsender to decode the cleanup", || {
        servers.sql.is_true(&format!("select not exists (select from pg_stat_replication where sent_lsn < '{end}')"))
    });
}
