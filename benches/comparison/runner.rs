//! Starts the servers that a list of measurements needs, and runs the measurements that the results do not contain yet.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::thread;

use super::cluster::Cluster;
use super::drain::{self, Backlog, Figures};
use super::link::Link;
use super::meter::now_s;
use super::relay::{Binaries, poller};
use super::results::{Outcome, Results};
use super::servers::Servers;
use super::spec::{Spec, Workload};
use super::{business, debezium, events, steady, transaction, warm_up};
use kit::{MAJOR, kafka_classpath, postgres_bindir};

/// One measurement, and how often it runs.
pub type Job = (Spec, usize);

pub struct Runner {
    pub binaries: Binaries,
    /// The file that describes a cluster which another process keeps running.
    pub cluster_file: PathBuf,
    pub warms_up: bool,
}

impl Runner {
    /// Runs the comparisons, and returns the number of measurements that failed.
    pub fn run(&self, comparisons: &[Vec<Job>], results: &mut Results) -> usize {
        let turns = turns(comparisons, results);
        if turns.is_empty() {
            eprintln!("bench: the results already contain these measurements; pass --again to repeat them");
        }
        fetch_programs(&turns);
        let (replicated, single): (Vec<&Spec>, Vec<&Spec>) = turns.into_iter().partition(|spec| spec.replicated);
        let mut failures = 0;
        for specs in [replicated, single].iter().filter(|specs| !specs.is_empty()) {
            // A network namespace belongs to a thread, so each set of servers gets its own thread.
            let outcome = thread::scope(|scope| scope.spawn(|| self.run_on_one_cluster(specs, results)).join());
            failures += outcome.unwrap_or(specs.len());
        }
        failures
    }

    /// Starts and warms up a replicated cluster, and keeps it for other invocations.
    pub fn keep_cluster(&self) -> ! {
        fetch_programs(&[]);
        Cluster::keep(&self.cluster_file, || self.start_replicated().cluster)
    }

    fn start_replicated(&self) -> Servers {
        let servers = Servers::start(Cluster::replicated(), None, self.binaries.clone());
        if self.warms_up {
            warm_up::replicated(&servers);
        }
        servers
    }

    fn start_single(&self, needs_link: bool) -> Servers {
        // The link comes first, so that the servers start in its namespace.
        let link = needs_link.then(Link::create);
        let servers = Servers::start(Cluster::single(), link, self.binaries.clone());
        if self.warms_up {
            warm_up::single(&servers);
        }
        servers
    }

    fn run_on_one_cluster(&self, specs: &[&Spec], results: &mut Results) -> usize {
        let revision = self.binaries.revision();
        let mut servers = if !specs[0].replicated {
            self.start_single(specs.iter().any(|spec| spec.link))
        } else if let Some(cluster) = Cluster::kept(&self.cluster_file) {
            Servers::start(cluster, None, self.binaries.clone())
        } else {
            self.start_replicated()
        };
        let (mut backlog, mut failures) = (None, 0);
        for (index, &spec) in specs.iter().enumerate() {
            eprintln!("bench: {}/{} {}: {}", index + 1, specs.len(), spec.peer.name(), spec.title());
            let began = now_s();
            // A peer that fails must not cost the other measurements their warm cluster.
            let run = || {
                if self.warms_up && warm_up::has_cold_worker(&servers, spec) {
                    backlog = None;
                    warm_up::debezium(&servers, spec);
                }
                measure(&mut servers, spec, &mut backlog)
            };
            match catch_unwind(AssertUnwindSafe(run)) {
                Ok(figures) => {
                    let shown: Vec<String> = figures.iter().map(|(name, value)| format!("{name} {value:.2}")).collect();
                    eprintln!("bench:   after {:.0} s: {}", now_s() - began, shown.join(", "));
                    results.add(Outcome {
                        spec: spec.clone(),
                        at_s: began as u64,
                        revision: revision.clone(),
                        figures,
                    });
                }
                Err(_) => {
                    backlog = None;
                    failures += 1;
                }
            }
        }
        failures
    }
}

/// Downloads are impossible inside a network namespace, so they happen first.
fn fetch_programs(specs: &[&Spec]) {
    kafka_classpath();
    postgres_bindir(MAJOR);
    // The warm-up uses the poller, too.
    poller();
    if specs.iter().any(|spec| spec.peer.is_debezium()) {
        debezium::classpath();
    }
}

/// Orders the missing runs. The peers of a comparison take turns, so that changes in the machine's speed affect all of
/// them alike, and a different peer begins each round.
fn turns<'a>(comparisons: &'a [Vec<Job>], results: &Results) -> Vec<&'a Spec> {
    let mut turns = Vec::new();
    for (index, jobs) in comparisons.iter().enumerate() {
        for round in 0..jobs.iter().map(|&(_, runs)| runs).max().unwrap_or(0) {
            let rotated = jobs.iter().cycle().skip(index + round).take(jobs.len());
            let missing = rotated.filter(|(spec, runs)| (results.count(spec)..*runs).contains(&round));
            turns.extend(missing.map(|(spec, _)| spec));
        }
    }
    turns
}

fn measure(servers: &mut Servers, spec: &Spec, backlog: &mut Option<Backlog>) -> Figures {
    if spec.workload != Workload::Drain {
        *backlog = None;
    }
    match spec.workload {
        Workload::Drain => drain::run(servers, spec, backlog),
        Workload::Steady => steady::run(servers, spec),
        Workload::Business => business::run(servers, spec),
        Workload::Idle => steady::idle(servers, spec),
        Workload::Transaction => transaction::run(servers, spec),
        Workload::Start => events::start(servers, spec),
        Workload::Takeover => events::takeover(servers, spec),
        Workload::Restart => events::restart(servers, spec),
        Workload::Outage => events::outage(servers, spec),
    }
}
