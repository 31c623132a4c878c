//! Generates rows, either as a backlog or as commits that pgbench runs at a steady rate. The field `at` of a
//! payload is the server's time of the `INSERT` in microseconds, so a latency includes the commit.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::servers::Servers;
use super::spec::{Spec, USUAL_PAYLOAD, Workload};
use kit::{Process, new_dir, seconds};

/// The number of concurrent pgbench clients.
const CLIENTS: u64 = 16;

/// The table that receives a row in each business transaction.
pub const HISTORY: &str = "history";
const ACCOUNTS: u64 = 200_000;

/// Returns the SQL expression for a payload. `n` is the SQL expression for the row's number.
fn payload(bytes: u64, n: &str) -> String {
    let at = "'at', (extract(epoch from clock_timestamp()) * 1000000)::bigint";
    if bytes == USUAL_PAYLOAD {
        return format!(
            "jsonb_build_object({at}, 'order', {n}, 'status', 'placed', 'currency', 'EUR', 'total_cents', {n} % 99991, \
             'customer', md5({n}::text), 'note', md5(({n} + 1)::text) || ' ' || md5(({n} + 2)::text))"
        );
    }
    // The JSON around the padding is `{"at": 1796058220000000, "note": ""}`.
    let padding = bytes.saturating_sub(38).max(1);
    let pieces = padding.div_ceil(32);
    format!(
        "jsonb_build_object({at}, 'note', (select left(string_agg(md5(({n} * 4096 + piece)::text), ''), {padding}) \
         from generate_series(1, {pieces}) piece))"
    )
}

fn insert(spec: &Spec, n: &str, from: &str) -> String {
    let aggregate = match spec.topics {
        1 => format!("'{}'", spec.aggregate_type()),
        many => format!("'order' || ({n} % {many})"),
    };
    format!(
        "insert into {} (aggregate_type, aggregate_id, event_type, payload) select {aggregate}, \
         'order-' || ({n} * 7919 % {}), 'OrderPlaced', {} {from}",
        spec.peer.table(),
        spec.keys,
        payload(spec.payload, n)
    )
}

/// Commits the rows of a backlog. The commits are asynchronous, which is faster and writes the same WAL. A vacuum and a
/// checkpoint follow, so that Postgres has no background work left during the measurement.
pub fn backlog(servers: &Servers, spec: &Spec) {
    let (rows, per_commit, table) = (spec.rows, spec.per_commit, spec.peer.table());
    let series = format!(
        "from generate_series((batch * {per_commit} + 1)::bigint, least((batch + 1) * {per_commit}, {rows})::bigint) n"
    );
    servers.sql.execute("set synchronous_commit = off");
    servers.sql.execute(&format!(
        "do $do$ begin for batch in 0::bigint .. ({rows}::bigint - 1) / {per_commit} loop \
         {}; commit; end loop; end $do$",
        insert(spec, "n", &series)
    ));
    servers.sql.execute("reset synchronous_commit");
    servers.sql.execute(&format!("vacuum analyze {table}"));
    servers.sql.execute("checkpoint");
}

/// Inserts one row, and commits it unless a transaction is open.
pub fn one_row(servers: &Servers, spec: &Spec) {
    servers.sql.execute(&insert(spec, "1", ""));
}

/// Recreates the tables of the business transactions. Their pages are new, so that changes write no full-page images until
/// the next checkpoint.
pub fn fresh_business_tables(servers: &Servers) {
    servers.sql.execute(&format!(
        "set client_min_messages = warning; drop table if exists accounts, {HISTORY}; \
         create table accounts (id int primary key, balance int, filler char(84)) \
         with (fillfactor = 90, autovacuum_enabled = off); \
         create table {HISTORY} (id bigint generated always as identity, account int, delta int, at timestamptz) \
         with (autovacuum_enabled = off); \
         insert into accounts select n, 0, '' from generate_series(1, {ACCOUNTS}) n"
    ));
    servers.sql.execute("vacuum analyze accounts");
}

/// Returns pgbench's TPC-B transaction without its contended rows. One of `event_in_every` also runs `event`.
fn business_transaction(event: &str, event_in_every: u64) -> String {
    format!(
        "\\set account random(1, {ACCOUNTS})\n\\set delta random(-5000, 5000)\nbegin;\n\
         update accounts set balance = balance + :delta where id = :account;\n\
         select balance from accounts where id = :account;\n\
         insert into {HISTORY} (account, delta, at) values (:account, :delta, now());\n\
         \\if random(1, {event_in_every}) = 1\n{event};\n\\endif\ncommit"
    )
}

/// A running pgbench.
pub struct Writers {
    pub process: Process,
    /// The file in which pgbench notes each transaction.
    log: PathBuf,
}

impl Writers {
    /// Returns the duration of each transaction that began at or after `since_s`. pgbench must have exited.
    pub fn transaction_ms(&self, since_s: f64) -> Vec<f64> {
        let mut durations = Vec::new();
        for line in fs::read_to_string(&self.log).expect("the log of pgbench").lines() {
            let fields: Vec<f64> = line.split(' ').map(|field| field.parse().expect("a number")).collect();
            // At a fixed rate, the latency includes the wait for a free client, which the last field gives.
            let duration_us = fields[2] - fields.get(6).unwrap_or(&0.0);
            let began_s = fields[4] + (fields[5] - duration_us) / 1e6;
            if began_s >= since_s {
                durations.push(duration_us / 1000.0);
            }
        }
        durations
    }
}

/// Starts pgbench at the measurement's rate for `duration_s` seconds. Each commit waits until its WAL is flushed.
pub fn steady(servers: &Servers, spec: &Spec, duration_s: u64) -> Writers {
    let dir = new_dir("pgbench");
    let script = dir.join("script.sql");
    let mut event = match spec.per_commit {
        0 => insert(spec, ":n::bigint", ""),
        // With a parameter in the bounds of the series, Postgres would plan the statement for each execution.
        rows => {
            insert(spec, "n", &format!("from (select :n::bigint + i from generate_series(1, {rows}) i) series (n)"))
        }
    };
    if spec.workload == Workload::Transaction {
        event = format!("begin;\nsavepoint orm;\n{event};\nrelease orm;\ncommit");
    }
    if spec.workload == Workload::Business {
        event = business_transaction(&event, spec.event_in_every);
    }
    let text = format!("\\set n random(1, 1000000000)\n{event};\n");
    fs::write(&script, text).expect("a script for pgbench");
    let output = fs::File::create(dir.join("output")).expect("a file for pgbench's output");
    let mut command = Command::new("pgbench");
    command.args(["-n", "-M", "prepared", "-j", "1", "-c", &CLIENTS.to_string()]);
    command.args(["--log", "--log-prefix"]).arg(dir.join("log"));
    if spec.rate > 0 {
        command.args(["-R", &spec.rate.div_ceil(spec.per_commit.max(1)).to_string()]);
    }
    command.args(["-T", &duration_s.to_string(), "-f"]).arg(&script).arg(&servers.url);
    command.stdin(Stdio::null()).stdout(output.try_clone().expect("a file")).stderr(output);
    let process = Process::spawn("pgbench (package postgresql-client-common or postgresql-contrib)", &mut command);
    Writers { log: dir.join(format!("log.{}", process.pid())), process }
}

/// Waits for pgbench to exit, for at most a minute longer than its planned duration.
pub fn finish(writers: &Writers, duration_s: u64) {
    let code = writers.process.wait_exit(seconds(duration_s + 60));
    assert_eq!(code, 0, "pgbench exited with code {code}, so it did not generate the requested load");
}
