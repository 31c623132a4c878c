//! The command line, and the measurements that it selects.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, value_parser};

use super::incidents::IncidentArgs;
use super::plan::{self, Form, Group};
use super::ring::RingArgs;
use super::runner::Job;
use super::spec::{Peer, Spec, USUAL_PAYLOAD, Workload};

/// Compares walpost with its peers. Results are appended to a file, and are not measured again.
#[derive(Parser)]
pub struct Cli {
    /// The file of results [default: bench/results.jsonl in the target directory]
    #[arg(long, global = true)]
    pub results: Option<PathBuf>,
    /// The binary to measure [default: the one that was built with this program]
    #[arg(long, global = true)]
    pub walpost: Option<PathBuf>,
    /// The Cargo profile of the binary that --walpost names, for the tables that state it
    #[arg(long, global = true, value_name = "PROFILE")]
    pub build: Option<String>,
    /// Another binary of walpost, which becomes the peer `baseline`
    #[arg(long, global = true)]
    pub baseline: Option<PathBuf>,
    /// Discard earlier results of the selected measurements
    #[arg(long, global = true)]
    pub again: bool,
    /// Do not warm up the brokers, which makes the figures unreliable
    #[arg(long, global = true)]
    pub cold: bool,
    /// `cargo bench` passes this to every benchmark.
    #[arg(long, global = true, hide = true)]
    bench: bool,
    #[command(subcommand)]
    pub command: Option<Task>,
}

#[derive(Subcommand)]
pub enum Task {
    /// Run the plan or a part of it, and print the goals
    Plan(PlanArgs),
    /// Start and warm up the replicated cluster, and keep it for invocations with the same --results
    Cluster,
    /// Count the statements, rows and bytes that each operation reads, at two sizes of the table
    Costs,
    /// Measure the start, the connections, the idle statements and the memory with 10 to 1,000 tables
    Tenants,
    /// Measure the longest delay and the duplicates during everyday incidents, and fail if a goal is missed
    Incidents(IncidentArgs),
    /// Measure the delay and the cost of scheduled events beside a million waiting rows, and fail if a goal is missed
    Scheduled,
    /// Measure the ring of partitions at a high volume, and its costs, and fail if a goal is missed
    Ring(RingArgs),
    /// Print each ratio with its goal
    Goals,
    /// Write the results to docs/development and docs/performance.md, and draw the chart
    Report,
    #[command(flatten)]
    Measure(Measurement),
    #[command(hide = true)]
    Walsender { slot: String, end: walpost::units::Lsn },
    #[command(hide = true)]
    Producer { spec: String },
}

#[derive(Args)]
pub struct PlanArgs {
    #[arg(long, value_enum, default_value = "short")]
    pub form: Form,
    /// Run only these groups
    #[arg(long, value_enum, value_delimiter = ',')]
    groups: Vec<Group>,
    /// Run only these peers
    #[arg(long, value_enum, value_delimiter = ',')]
    peers: Vec<Peer>,
    /// On the replicated cluster, use only these numbers of partitions
    #[arg(long, value_delimiter = ',')]
    partitions: Vec<u64>,
    /// On the replicated cluster, use only these rates
    #[arg(long, value_delimiter = ',')]
    rates: Vec<u64>,
    /// Run each measurement this often
    #[arg(long)]
    runs: Option<usize>,
    /// List the measurements without running them
    #[arg(long)]
    pub list: bool,
}

impl PlanArgs {
    pub fn comparisons(&self, has_baseline: bool) -> Vec<Vec<Job>> {
        fn allows<T: PartialEq>(selection: &[T], value: T) -> bool {
            selection.is_empty() || selection.contains(&value)
        }
        let is_selected = |spec: &Spec| {
            allows(&self.groups, Group::of(spec))
                && allows(&self.peers, spec.peer)
                && (spec.peer != Peer::Baseline || has_baseline || !self.peers.is_empty())
                && (!spec.replicated || allows(&self.partitions, spec.all_partitions()))
                && (Group::of(spec) != Group::Latency || allows(&self.rates, spec.rate))
        };
        let select = |jobs: Vec<Job>| {
            let selected = jobs.into_iter().filter(|(spec, _)| is_selected(spec));
            selected.map(|(spec, runs)| (spec, self.runs.unwrap_or(runs))).collect()
        };
        plan::comparisons(self.form).into_iter().map(select).collect()
    }
}

#[derive(Args)]
pub struct Peers {
    #[arg(long, value_enum, value_delimiter = ',', default_value = "walpost")]
    peers: Vec<Peer>,
    #[arg(long, default_value_t = 1)]
    runs: usize,
    /// An environment variable for walpost, such as WALPOST_KAFKA_LINGER_MS=5
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    set: Vec<(String, String)>,
}

fn variable(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[derive(Args)]
pub struct KafkaArgs {
    /// Use the replicated cluster, on which each topic has 12 partitions
    #[arg(long)]
    replicated: bool,
    /// Reach that cluster with a round trip of 30 ms
    #[arg(long, requires = "replicated")]
    distant: bool,
    /// Use one topic with one partition
    #[arg(long, requires = "replicated", conflicts_with = "topics")]
    one_partition: bool,
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    topics: u64,
    /// The size of the pool of the peer `producer`
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=64))]
    producers: u64,
}

impl KafkaArgs {
    fn apply(&self, spec: Spec) -> Spec {
        let KafkaArgs { replicated, distant, one_partition, topics, producers } = *self;
        Spec { replicated, distant, one_partition, topics, producers, ..spec }
    }
}

#[derive(Subcommand)]
pub enum Measurement {
    /// Measure how fast a backlog drains
    Drain {
        #[command(flatten)]
        peers: Peers,
        #[command(flatten)]
        kafka: KafkaArgs,
        /// Reach Postgres across the delayed link, with TLS
        #[arg(long, conflicts_with = "replicated")]
        link: bool,
        #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
        rows: u64,
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..))]
        per_commit: u64,
        /// The approximate size of a payload in bytes
        #[arg(long, default_value_t = USUAL_PAYLOAD)]
        payload: u64,
        #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
        keys: u64,
        /// The number of shards of walpost's outbox
        #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=64))]
        shards: u64,
        /// walpost's window, as a multiple of its default
        #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=16))]
        window: u64,
    },
    /// Measure the latency at a steady rate
    Steady {
        #[command(flatten)]
        peers: Peers,
        #[command(flatten)]
        kafka: KafkaArgs,
        /// Rows per second
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(1..))]
        rate: u64,
        /// Rows per commit [default: 1]
        #[arg(long, value_parser = value_parser!(u64).range(2..))]
        per_commit: Option<u64>,
        /// Delete published rows at this age in seconds; walpost needs at least 60
        #[arg(long)]
        prune_after: Option<u64>,
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Seconds of load before the measurement
        #[arg(long, default_value_t = 30)]
        warm_up: u64,
        /// Keep a snapshot open during the load
        #[arg(long)]
        old_snapshot: bool,
    },
    /// Measure what a relay costs a database that also does business work
    Business {
        #[command(flatten)]
        peers: Peers,
        /// One of this many transactions writes an event
        #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
        event_in_every: u64,
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Measure the delay of events beside a large transaction on another table
    Transaction {
        #[command(flatten)]
        peers: Peers,
        #[arg(long, default_value_t = 5_000_000)]
        rows: u64,
    },
    /// Measure the cost of an empty outbox
    Idle {
        #[command(flatten)]
        peers: Peers,
        #[arg(long, default_value_t = 30)]
        seconds: u64,
    },
    /// Measure the time from the start of the process to the append of a waiting row
    Start(Peers),
    /// Measure the time from kill -9 of the active relay to the next append by its standby
    Takeover(Peers),
    /// Measure the time from SIGTERM to the next append by a new relay
    Restart(Peers),
    /// Measure the time to catch up after Kafka was stopped under load
    Outage {
        #[command(flatten)]
        peers: Peers,
        /// Commits per second
        #[arg(long, default_value_t = 1000)]
        rate: u64,
        /// The duration of the outage
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
}

impl Measurement {
    pub fn jobs(self) -> Vec<Job> {
        let new = |workload| Spec::new(workload, Peer::Walpost);
        let (peers, spec) = match self {
            Measurement::Drain { peers, kafka, link, rows, per_commit, payload, keys, shards, window } => {
                let drain = Spec::drain(Peer::Walpost, rows, per_commit);
                (peers, kafka.apply(Spec { link, payload, keys, shards, window, ..drain }))
            }
            Measurement::Steady { peers, kafka, rate, per_commit, prune_after, seconds, warm_up, old_snapshot } => {
                let steady = Spec::steady(Peer::Walpost, rate, seconds, warm_up);
                (peers, kafka.apply(Spec { per_commit: per_commit.unwrap_or(0), prune_after, old_snapshot, ..steady }))
            }
            Measurement::Business { peers, event_in_every, seconds } => {
                (peers, plan::business_load(event_in_every, seconds))
            }
            Measurement::Transaction { peers, rows } => (peers, Spec::transaction(Peer::Walpost, rows)),
            Measurement::Idle { peers, seconds } => (peers, Spec { seconds, warm_up: 5, ..new(Workload::Idle) }),
            Measurement::Start(peers) => (peers, new(Workload::Start)),
            Measurement::Takeover(peers) => (peers, new(Workload::Takeover)),
            Measurement::Restart(peers) => (peers, new(Workload::Restart)),
            Measurement::Outage { peers, rate, seconds } => {
                (peers, Spec { rate, seconds, warm_up: 5, ..new(Workload::Outage) })
            }
        };
        let job = |&peer: &Peer| {
            let variables = if peer.is_walpost() { peers.set.clone() } else { Vec::new() };
            let producers = if peer == Peer::Producer { spec.producers } else { 1 };
            (Spec { variables, producers, ..spec.with(peer) }, peers.runs)
        };
        peers.peers.iter().map(job).collect()
    }
}
