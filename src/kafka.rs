//! Publishes records to Kafka. No other module names librdkafka. Records enter in WAL order, and a [`Delivery`] comes
//! back for each. Deliveries of different partitions can arrive in any order.
//!
//! ```text
//!  sink/        ordering, retries and deduplication; it calls `client`, and receives through `mailbox`
//!  librdkafka/  the default producer
//!  direct/      the producer that sends all ready partitions of a broker in one request
//!  reading/     the read-back, and the consumers of commands
//!  admin/       requests about the cluster and its topics
//!
//!  cluster      the cluster that every client of a sink must reach
//!  placement    the topics in use, and the partitions over which their keys are hashed
//!  refusal      the meaning of each error code, and its remedy
//!  properties   librdkafka's settings
//!  timeouts     the time limits of both producers
//!  credentials  creation of all clients, and renewal of their credentials; `login` explains a rejected login
//!  worker       a thread for blocking requests
//!  mock_broker  the broker of the demo and of `--to-stdout`
//! ```

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::message::router::Record;

pub(crate) mod admin;
pub mod client;
mod cluster;
mod contact;
mod context;
pub(crate) mod credentials;
pub mod direct;
mod ffi;
mod librdkafka;
mod login;
pub mod mailbox;
pub mod metadata;
pub(crate) mod mock_broker;
pub(crate) mod placement;
pub mod properties;
pub mod reading;
pub mod refusal;
mod repeats;
pub(crate) mod sink;
pub mod timeouts;
mod worker;

pub use properties::InvalidKafkaSettings;
pub use sink::KafkaSink;

/// The sequence number that the relay gives to each row it reads. It starts at 0 for each `AckTracker`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub usize);

/// The final result of publishing one record.
#[derive(Debug)]
pub enum Delivery {
    /// The broker has acknowledged the record.
    Delivered { ticket: Ticket, topic: TopicIndex, bytes: usize, publish_latency: Duration, at: Instant },
    /// The record was not produced, because its topic already contains it.
    AlreadyDelivered { ticket: Ticket },
    /// The broker has proved that this record can never be stored as it is. It stays with the sink until
    /// [`KafkaSink::take`], [`KafkaSink::replace`] or [`KafkaSink::freeze`].
    Poison { ticket: Ticket, reason: &'static str, sentence: String, record: Box<Record> },
}

/// The number that the sink gives to a topic. [`KafkaSink::topic_name`] returns the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicIndex(pub u32);

/// The reason why the sink is waiting, which the status reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkWaitReason {
    Topic(BlockedTopic),
    /// The producer is being drained and restarted.
    Rebuild {
        reason: String,
        since: Instant,
    },
}

/// A topic that cannot be written to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedTopic {
    pub topic: String,
    pub problem: String,
    /// The change that the user must make.
    pub fix: String,
    /// Whether a retry succeeds after that change, without a restart.
    pub retry_suffices: bool,
    pub since: Instant,
    /// The time since which the cluster has rejected the topic's records. This is `None` if the brokers are unreachable
    /// or its partitions have no leader.
    pub refused_since: Option<Instant>,
    /// Whether the last attempt ended in such a rejection. Unlike `refused_since`, this stays set during the next one.
    pub was_refused: bool,
}

impl BlockedTopic {
    /// Returns the diagnosis for a relay that keeps waiting for the topic.
    pub fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_with("walpost retries automatically")
    }

    /// `next_step` follows the fix, unless the fix names its own.
    pub fn diagnosis_with(&self, next_step: &str) -> Diagnosis {
        let BlockedTopic { topic, problem, fix, .. } = self;
        let remedy = if self.retry_suffices { format!("{fix}; {next_step}") } else { fix.clone() };
        Diagnosis::new(format!("the topic {topic:?} does not accept records: {problem}"), remedy)
    }
}

/// The oldest record that the broker has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldestPendingRecord {
    pub ticket: Ticket,
    pub topic: Arc<str>,
    pub partition: u32,
    /// Whether the partition is known to have no leader.
    pub lacks_leader: bool,
    /// Describes the broker that the record waits for, if the rest of the cluster responds.
    pub silent_broker: Option<String>,
}

/// The metric labels of producer restarts. `linger` stays at zero: its series is part of the released interface.
pub const REBUILD_REASONS: [&str; 11] = [
    "too_large",
    "invalid_record",
    "route",
    "batch",
    "producer",
    "stalled",
    "batch_size",
    "isolation_over",
    "linger",
    "credentials",
    "switch",
];

/// Returns the diagnosis to report while no broker has answered. `error` has a remedy only if the cause is known.
pub fn no_broker(error: Diagnosis) -> Diagnosis {
    const REMEDY: &str =
        "start the brokers, correct kafka.brokers (--brokers), or fix the cause that the error reports";
    if error.remedy.is_empty() { Diagnosis::new(format!("no broker answers: {}", error.reason), REMEDY) } else { error }
}

/// Returns the version of librdkafka that is linked in.
pub fn librdkafka_version() -> String {
    rdkafka::util::get_rdkafka_version().1
}

/// Returns a delay that doubles with each attempt, from the first bound up to the second.
fn backoff((min, max): (Duration, Duration), attempts: u32) -> Duration {
    let mut delays = ExponentialBuilder::default().with_min_delay(min).with_max_delay(max).with_max_times(16).build();
    delays.nth(attempts as usize).unwrap_or(max)
}
