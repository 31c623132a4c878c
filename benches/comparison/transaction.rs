//! Events at a low rate while one large transaction fills a table that is not published. Postgres decodes that
//! transaction too, and the events behind it wait.

use std::time::Instant;

use super::drain::Figures;
use super::latency;
use super::load;
use super::meter::Reading;
use super::servers::Servers;
use super::spec::{Peer, Spec};
use super::steady::Trial;
use kit::{pace, seconds, wait_for};

/// The writers are stopped when the reader has passed the transaction, and after this time at the latest.
const WRITE_AT_MOST_S: u64 = 1800;

pub fn run(servers: &Servers, spec: &Spec) -> Figures {
    let (sql, table) = (&servers.sql, spec.peer.table());
    sql.execute(
        "set client_min_messages = warning; drop table if exists unrelated; \
         create table unrelated (n int, note text) with (autovacuum_enabled = false)",
    );
    let trial = Trial::start(servers, spec);
    let of_slot = |columns: &str| {
        sql.number(&format!("select {columns} from pg_stat_replication_slots where slot_name = '{}'", trial.slot))
    };
    sql.execute("checkpoint");
    let writer = load::steady(servers, spec, WRITE_AT_MOST_S);
    pace(Instant::now() + seconds(spec.warm_up));

    let start = Reading::take(servers, trial.pid(), table);
    sql.execute(&format!(
        "begin; insert into unrelated select n, repeat(md5(n::text), 4) from generate_series(1, {}) n",
        spec.rows
    ));
    sql.execute("savepoint orm");
    load::one_row(servers, spec);
    sql.execute("release orm; commit");
    let end = sql.value("select pg_current_wal_lsn()");
    wait_for(seconds(120), "the walsender to pass the large transaction", || {
        trial.check();
        sql.is_true(&format!("select bool_and(sent_lsn >= '{end}') from pg_stat_replication"))
    });
    pace(Instant::now() + seconds(1));
    assert!(writer.process.is_running(), "pgbench exited before the large transaction was decoded");
    drop(writer);
    wait_for(seconds(30), "the writers to disconnect", || {
        sql.number("select count(*) from pg_stat_activity where application_name = 'pgbench'") == 0
    });

    let mut figures = trial.costs(&Reading::take(servers, trial.pid(), table).since(&start));
    let rows = sql.number(&format!("select count(*) from {table}")) as u64;
    figures.extend(latency::figures(trial.arrivals(rows), start.time_s));
    let (spilled, streamed) = (of_slot("spill_bytes"), of_slot("stream_bytes"));
    assert!(spec.peer != Peer::WalpostProtocol1 || streamed == 0, "walpost streamed although streaming was disabled");
    figures.insert("spilled_mb".to_owned(), spilled as f64 / 1e6);
    figures.insert("streamed_mb".to_owned(), streamed as f64 / 1e6);
    trial.finish(servers);
    sql.execute("drop table unrelated");
    figures
}
