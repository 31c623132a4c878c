//! Describes a measurement: a workload, its sizes, and the peer that is measured. Results are stored under this
//! description, so an interrupted plan continues where it stopped.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The program that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Peer {
    Walpost,
    /// walpost without the streaming of transactions that are in progress.
    #[serde(rename = "walpost-protocol-1")]
    #[value(name = "walpost-protocol-1")]
    WalpostProtocol1,
    /// Another build of walpost: the binary that --baseline names.
    Baseline,
    /// walpost on a slot that another program created, so that each row of the backlog gets a receipt.
    WalpostAdopted,
    /// Only the walsender, with walpost's columns. This peer applies only to a drain.
    Walsender,
    /// Only librdkafka, with walpost's settings.
    Producer,
    /// Postgres' own client, with protocol 1.
    #[serde(rename = "pg_recvlogical")]
    #[value(name = "pg_recvlogical")]
    PgRecvlogical,
    /// The same client with protocol 2 and streaming.
    #[serde(rename = "pg_recvlogical-streaming")]
    #[value(name = "pg_recvlogical-streaming")]
    PgRecvlogicalStreaming,
    Polling,
    /// The polling relay, woken by a trigger that runs NOTIFY.
    PollingNotify,
    DebeziumDefault,
    DebeziumTuned,
    /// The tuned Debezium, with Java's parallel collector and an initial heap of 2 GiB.
    DebeziumBest,
    /// No relay, which shows the cost of the writers.
    None,
}

impl Peer {
    pub fn name(self) -> String {
        self.to_possible_value().expect("no peer is hidden").get_name().to_owned()
    }

    pub fn is_walpost(self) -> bool {
        matches!(self, Peer::Walpost | Peer::WalpostProtocol1 | Peer::WalpostAdopted | Peer::Baseline)
    }

    pub fn is_debezium(self) -> bool {
        matches!(self, Peer::DebeziumDefault | Peer::DebeziumTuned | Peer::DebeziumBest)
    }

    pub fn polls(self) -> bool {
        matches!(self, Peer::Polling | Peer::PollingNotify)
    }

    pub fn reads_slot(self) -> bool {
        !self.polls() && !matches!(self, Peer::Producer | Peer::None)
    }

    pub fn writes_kafka(self) -> bool {
        !matches!(self, Peer::PgRecvlogical | Peer::PgRecvlogicalStreaming | Peer::Walsender | Peer::None)
    }

    /// The polling relay has its own table, with an additional column and index.
    pub fn table(self) -> &'static str {
        if self.polls() { "outbox_polled" } else { "outbox_messages" }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// A backlog that is read as fast as possible.
    Drain,
    /// Commits at a steady rate, of one row unless `per_commit` is set.
    Steady,
    /// Business transactions at a steady rate, some of which write an event.
    Business,
    /// One-row commits at a steady rate, concurrent with one large transaction on another table.
    Transaction,
    /// An empty outbox.
    Idle,
    /// Load while Kafka is stopped.
    Outage,
    /// The time from the start of the process to the append of a waiting row.
    Start,
    /// The time from `kill -9` of the leader to the next append by its standby.
    Takeover,
    /// The time from SIGTERM to the next append by a new relay, which starts when the old one has exited.
    Restart,
}

/// The size in bytes of the payload that resembles an application's event. Payloads of other sizes consist of padding.
pub const USUAL_PAYLOAD: u64 = 250;

const COMPRESSION: &str = "WALPOST_KAFKA_COMPRESSION_TYPE";

/// The partitions of each topic on the replicated cluster.
const REPLICATED_PARTITIONS: u64 = 12;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Spec {
    pub workload: Workload,
    pub peer: Peer,
    pub rows: u64,
    pub per_commit: u64,
    /// The approximate size of a payload in bytes.
    pub payload: u64,
    pub topics: u64,
    pub keys: u64,
    /// The number of shards of walpost's outbox, each of which has a slot.
    #[serde(default = "one")]
    pub shards: u64,
    /// walpost's window, as a multiple of its default.
    #[serde(default = "one")]
    pub window: u64,
    /// The requested number of rows per second. In a steady load, 0 means as many as the writers can commit.
    pub rate: u64,
    /// In a business load, one of this many transactions writes an event, and `rate` counts the transactions.
    #[serde(default = "one")]
    pub event_in_every: u64,
    pub seconds: u64,
    pub warm_up: u64,
    /// Another session keeps a snapshot open throughout the load.
    pub old_snapshot: bool,
    /// The age in seconds at which published rows are deleted.
    #[serde(default)]
    pub prune_after: Option<u64>,
    /// Kafka has three brokers behind the delayed link, instead of one on loopback.
    #[serde(default)]
    pub replicated: bool,
    /// The peer's round trip to those brokers takes 30 ms. They stay close to each other.
    #[serde(default)]
    pub distant: bool,
    /// The only topic has one partition.
    #[serde(default)]
    pub one_partition: bool,
    /// The peer reaches Postgres across the delayed link, with TLS.
    #[serde(default)]
    pub link: bool,
    /// The number of producers in the pool of the peer `producer`.
    #[serde(default = "one")]
    pub producers: u64,
    /// Additional environment variables for walpost.
    #[serde(default)]
    pub variables: Vec<(String, String)>,
}

fn one() -> u64 {
    1
}

impl Spec {
    pub fn new(workload: Workload, peer: Peer) -> Spec {
        Spec {
            workload,
            peer,
            rows: 0,
            per_commit: 0,
            payload: USUAL_PAYLOAD,
            topics: 1,
            keys: 10_000,
            shards: 1,
            window: 1,
            rate: 0,
            event_in_every: 1,
            seconds: 0,
            warm_up: 0,
            old_snapshot: false,
            prune_after: None,
            replicated: false,
            distant: false,
            one_partition: false,
            link: false,
            producers: 1,
            variables: Vec::new(),
        }
    }

    pub fn drain(peer: Peer, rows: u64, per_commit: u64) -> Spec {
        Spec { rows, per_commit: per_commit.min(rows), ..Spec::new(Workload::Drain, peer) }
    }

    pub fn steady(peer: Peer, rate: u64, seconds: u64, warm_up: u64) -> Spec {
        Spec { rate, seconds, warm_up, ..Spec::new(Workload::Steady, peer) }
    }

    pub fn transaction(peer: Peer, rows: u64) -> Spec {
        Spec { rows, rate: 50, warm_up: 3, ..Spec::new(Workload::Transaction, peer) }
    }

    /// Moves the load to the replicated cluster, and spreads it over this many partitions in total.
    pub fn replicated(self, partitions: u64) -> Spec {
        Spec { replicated: true, topics: partitions / REPLICATED_PARTITIONS, ..self }
    }

    /// Lets walpost compress its records as Debezium does.
    pub fn with_lz4(&self) -> Spec {
        Spec { variables: vec![(COMPRESSION.to_owned(), "lz4".to_owned())], ..self.clone() }
    }

    pub fn has_lz4(&self) -> bool {
        self.variables.iter().any(|(name, _)| name == COMPRESSION)
    }

    /// Returns the same load for another peer.
    pub fn with(&self, peer: Peer) -> Spec {
        Spec { peer, ..self.clone() }
    }

    /// Returns whether the two measurements differ at most in their length, as the forms of the plan do.
    pub fn is_like(&self, other: &Spec) -> bool {
        *other == Spec { rows: other.rows, seconds: other.seconds, warm_up: other.warm_up, ..self.clone() }
    }

    /// Returns whether both measurements can read the same backlog.
    pub fn same_backlog(&self, other: &Spec) -> bool {
        let size = |spec: &Spec| (spec.rows, spec.per_commit, spec.payload, spec.topic_names(), spec.keys);
        // The slots of shards are not copied.
        self.shards == 1
            && other.shards == 1
            && self.peer.reads_slot() == other.peer.reads_slot()
            && size(self) == size(other)
    }

    /// Topics are reused by their names, so one with another number of partitions needs another name.
    pub fn aggregate_type(&self) -> &'static str {
        if self.one_partition { "sale" } else { "order" }
    }

    pub fn topic_names(&self) -> Vec<String> {
        match self.topics {
            1 => vec![format!("outbox.event.{}", self.aggregate_type())],
            many => (0..many).map(|topic| format!("outbox.event.order{topic}")).collect(),
        }
    }

    /// Returns the number of partitions of each topic.
    pub fn partitions(&self) -> i32 {
        match self.topics {
            _ if self.one_partition => 1,
            _ if self.replicated => REPLICATED_PARTITIONS as i32,
            1 => 8,
            _ => 1,
        }
    }

    pub fn all_partitions(&self) -> u64 {
        self.topics * self.partitions() as u64
    }

    pub fn title(&self) -> String {
        let mut title = if self.workload == Workload::Drain {
            "backlog".to_owned()
        } else {
            format!("{:?}", self.workload).to_lowercase()
        };
        let rate = if self.workload == Workload::Business { " at N transactions/s" } else { " at N rows/s" };
        for (value, form) in [(self.rows, " of N rows"), (self.per_commit, " in commits of N"), (self.rate, rate)] {
            if value > 0 {
                title += &form.replace('N', &value.to_string());
            }
        }
        if matches!(self.workload, Workload::Steady | Workload::Business) {
            title += &format!(" for {} s", self.seconds);
        }
        for (value, usual, unit) in [
            (self.payload, USUAL_PAYLOAD, "bytes per payload"),
            (self.event_in_every, 1, "transactions per event"),
            (self.topics, 1, "topics"),
            (self.keys, 10_000, "keys"),
            (self.shards, 1, "shards"),
            (self.window, 1, "times the window"),
            (self.producers, 1, "producers"),
        ] {
            if value != usual {
                title += &format!(" with {value} {unit}");
            }
        }
        if let Some(age) = self.prune_after {
            title += &format!(" pruned after {age} s");
        }
        if self.old_snapshot {
            title += " with an old snapshot";
        }
        if self.replicated {
            title += &format!(" on {} replicated partitions", self.all_partitions());
        }
        if self.distant {
            title += " 30 ms away";
        }
        if self.link {
            title += " across the link";
        }
        for (name, value) in &self.variables {
            title += &format!(" {name}={value}");
        }
        title
    }
}
