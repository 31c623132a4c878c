//! Reads the resource usage of processes from `/proc`.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use super::servers::Servers;
use kit::children_of;

/// Returns the seconds since 1970, from the clock that the broker uses for record timestamps.
pub fn now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_secs_f64()
}

/// Returns the user and system CPU seconds of a process, or `None` if the process no longer exists.
pub fn cpu_s(pid: i32) -> Option<f64> {
    stat_seconds(&format!("/proc/{pid}/stat"), 11..13)
}

/// Returns the CPU seconds of a postmaster and all its children, including those that have exited.
pub fn server_cpu_s(postmaster: i32) -> f64 {
    let living: f64 = children_of(postmaster).into_iter().filter_map(cpu_s).sum();
    stat_seconds(&format!("/proc/{postmaster}/stat"), 11..15).unwrap_or(0.0) + living
}

/// Returns the CPU seconds of a JVM's compiler threads.
pub fn compiler_cpu_s(pid: i32) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().map(|entry| entry.path());
    let compilers =
        threads.filter(|path| fs::read_to_string(path.join("comm")).is_ok_and(|name| name.contains("Compiler")));
    compilers.filter_map(|path| stat_seconds(path.join("stat").to_str()?, 11..13)).sum()
}

/// Returns the seconds for which the cores of the machine were running user code, the kernel or interrupt handlers.
fn machine_cpu_s() -> f64 {
    let stat = fs::read_to_string("/proc/stat").expect("/proc/stat");
    let fields: Vec<f64> = stat.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
    [0, 1, 2, 5, 6].map(|index| fields[index]).iter().sum::<f64>() / ticks_per_second()
}

/// Describes the processor, as in "2 cores (AMD EPYC)".
pub fn processor() -> String {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find(|line| line.starts_with("model name")).and_then(|line| line.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{cores} cores ({})", model.map_or("unknown processor", |(_, model)| model))
}

fn stat_seconds(path: &str, fields: std::ops::Range<usize>) -> Option<f64> {
    let stat = fs::read_to_string(path).ok()?;
    let rest: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let sum: f64 = rest.get(fields)?.iter().filter_map(|field| field.parse::<f64>().ok()).sum();
    Some(sum / ticks_per_second())
}

fn ticks_per_second() -> f64 {
    // SAFETY: sysconf only reads a constant of the system.
    unsafe { libc::sysconf(libc::_SC_CLK_TCK) as f64 }
}

/// Returns the peak resident set size of a process, in MB (10^6 bytes).
pub fn peak_rss_mb(pid: i32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<f64>().ok()? * 1024.0 / 1e6)
}

/// A snapshot of the counters. The difference between two snapshots is the usage in that interval.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub time_s: f64,
    pub relay_cpu_s: f64,
    pub postgres_cpu_s: f64,
    pub kafka_cpu_s: f64,
    pub machine_cpu_s: f64,
    pub wal_bytes: f64,
    pub commits: f64,
    pub scans: f64,
    /// The number of executed statements that name the table, excluding the writers' `INSERT`.
    pub statements: f64,
}

impl Reading {
    pub fn take(servers: &Servers, relay: Option<i32>, table: &str) -> Reading {
        let row = servers.sql.rows(&format!(
            "select pg_current_wal_lsn() - '0/0'::pg_lsn, xact_commit, \
             coalesce((select seq_scan + coalesce(idx_scan, 0) \
             from pg_stat_user_tables where relname = '{table}'), 0), \
             coalesce((select sum(calls) from pg_stat_statements where query ~* '\\m{table}\\M' \
             and query !~* '^insert into {table} '), 0) \
             from pg_stat_database where datname = current_database()"
        ));
        let number = |column: usize| row[0][column].as_deref().and_then(|text| text.parse().ok()).unwrap_or(0.0);
        Reading {
            time_s: now_s(),
            relay_cpu_s: relay.and_then(cpu_s).unwrap_or(0.0),
            postgres_cpu_s: server_cpu_s(servers.postgres.pid()),
            kafka_cpu_s: servers.cluster.pids().into_iter().filter_map(cpu_s).sum(),
            machine_cpu_s: machine_cpu_s(),
            wal_bytes: number(0),
            commits: number(1),
            scans: number(2),
            statements: number(3),
        }
    }

    pub fn since(&self, start: &Reading) -> Reading {
        Reading {
            time_s: self.time_s - start.time_s,
            relay_cpu_s: self.relay_cpu_s - start.relay_cpu_s,
            postgres_cpu_s: self.postgres_cpu_s - start.postgres_cpu_s,
            kafka_cpu_s: self.kafka_cpu_s - start.kafka_cpu_s,
            machine_cpu_s: self.machine_cpu_s - start.machine_cpu_s,
            wal_bytes: self.wal_bytes - start.wal_bytes,
            commits: self.commits - start.commits,
            scans: self.scans - start.scans,
            statements: self.statements - start.statements,
        }
    }
}
