//! Loads new brokers and Debezium until their JVMs have compiled the code that the measurements use. None of these
//! figures is recorded.

use super::drain;
use super::meter::{compiler_cpu_s, now_s};
use super::servers::Servers;
use super::spec::{Peer, Spec, Workload};
use super::steady;

const BACKLOG_ROWS: u64 = 300_000;
const ROUND_S: u64 = 15;

/// A round has improved if its median latency is below this fraction of the best earlier one.
const IMPROVEMENT: f64 = 0.9;
/// Cold brokers can be equally slow for several rounds. They count as cold while their compilers use this many cores.
pub const COMPILING_CORES: f64 = 0.1;
const STABLE_ROUNDS: usize = 2;
const GIVE_UP_S: f64 = 480.0;

pub fn single(servers: &Servers) {
    eprintln!("bench: warming up the broker");
    for (peer, per_commit) in [(Peer::Polling, 1000), (Peer::Walpost, 1)] {
        drain::run(servers, &Spec::drain(peer, BACKLOG_ROWS, per_commit), &mut None);
    }
}

/// Repeats a load of librdkafka alone until its latency stops improving.
pub fn replicated(servers: &Servers) {
    eprintln!("bench: warming up the brokers");
    let began = now_s();
    drain::run(servers, &Spec::drain(Peer::Polling, BACKLOG_ROWS / 3, 1000).replicated(12), &mut None);
    let round = Spec { producers: 4, ..Spec::steady(Peer::Producer, 2000, ROUND_S, 1).replicated(12) };
    let compiled_s = || servers.cluster.pids().into_iter().map(compiler_cpu_s).sum::<f64>();
    let (mut best_ms, mut stable) = (f64::MAX, 0);
    while stable < STABLE_ROUNDS {
        if now_s() - began > GIVE_UP_S {
            return eprintln!("bench: warning: the brokers are still not warm after {GIVE_UP_S} s; continuing anyway");
        }
        let (round_began, compiled_before) = (now_s(), compiled_s());
        let figures = steady::run(servers, &round);
        let compiling = (compiled_s() - compiled_before) / (now_s() - round_began);
        let median_ms = figures["p50_ms"];
        eprintln!(
            "bench:   after {:.0} s: p50 {median_ms:.1} ms, p99 {:.1} ms, compilers {compiling:.2} cores",
            now_s() - began,
            figures["p99_ms"]
        );
        stable = if median_ms < best_ms * IMPROVEMENT || compiling > COMPILING_CORES { 0 } else { stable + 1 };
        best_ms = best_ms.min(median_ms);
    }
}

/// Returns whether the measurement needs a warm Debezium, which does not exist yet.
pub fn has_cold_worker(servers: &Servers, spec: &Spec) -> bool {
    spec.peer.is_debezium() && spec.workload != Workload::Start && !servers.workers.contains(spec.peer)
}

/// Gives Debezium a backlog, and then steady loads on the topics of `next`, until its compilers are nearly idle.
pub fn debezium(servers: &Servers, next: &Spec) {
    eprintln!("bench: warming up {}", next.peer.name());
    let began = now_s();
    let on_same_topics = |spec| Spec { replicated: next.replicated, topics: next.topics, ..spec };
    drain::run(servers, &on_same_topics(Spec::drain(next.peer, BACKLOG_ROWS, 10)), &mut None);
    let mut stable = 0;
    for (rate, per_commit) in [(5000, 10), (500, 0)].into_iter().cycle() {
        let round = on_same_topics(Spec { per_commit, ..Spec::steady(next.peer, rate, ROUND_S, 5) });
        let compiling = steady::run(servers, &round)["compiler_cores"];
        eprintln!("bench:   after {:.0} s: compilers {compiling:.2} cores", now_s() - began);
        stable = if compiling > COMPILING_CORES { 0 } else { stable + 1 };
        if stable == STABLE_ROUNDS {
            return;
        }
        if now_s() - began > GIVE_UP_S {
            return eprintln!("bench: warning: Debezium is still not warm after {GIVE_UP_S} s; continuing anyway");
        }
    }
}
