//! Publishing to Kafka, through librdkafka, which no other module names. Records go in in WAL order; a [`Delivery`] comes
//! back for each, out of order across partitions.
//!
//! ```text
//!  sink       order, retries and deduplication; reaches Kafka only through `client`, and hears back through `mailbox`
//!  producer   one librdkafka producer, with its `topic_handles` and `delivery_poller`
//!  worker     a thread for blocking requests: `metadata_worker` (over `admin_client`) and `tail` (read-back)
//!  refusal    what an error code means, and its remedy (with `admin_commands`)
//!  properties librdkafka's settings
//!  credentials  creates every client, and renews tokens, passwords and certificates; `login` explains a refused one
//!  reader     consumers for commands; `stand_in` is a mock broker for the demo
//! ```

use std::sync::Arc;

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::message::router::Record;

pub mod admin_client;
pub mod admin_commands;
pub mod client;
mod contact;
mod context;
mod creation;
pub mod credentials;
mod delivery_poller;
mod ffi;
mod login;
pub mod mailbox;
pub mod metadata;
mod metadata_worker;
mod producer;
pub mod properties;
pub mod reader;
pub mod refusal;
pub mod rights;
pub mod sample;
pub mod sink;
pub mod mock_broker;
pub mod tail;
mod topic_handles;
mod worker;

pub use properties::SettingsRefused;
pub use sink::KafkaSink;

/// The number of a row that was read, counted from 0 over the life of a tracker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub usize);

/// The outcome for a record.
#[derive(Debug)]
pub enum Delivery {
    /// The broker has confirmed it.
    Delivered { ticket: Ticket, topic: TopicId, bytes: usize, publish_latency: std::time::Duration, at: Instant },
    /// It was not produced, because its topic already contains it.
    AlreadyDelivered { ticket: Ticket },
    /// The broker has proved that this record can never be stored as it is. It stays with the sink until
    /// [`KafkaSink::take`], [`KafkaSink::replace`] or [`KafkaSink::freeze`].
    Poison { ticket: Ticket, reason: &'static str, sentence: String, record: Box<Record> },
}

/// A topic by its number in this sink: [`KafkaSink::topic_name`] returns its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicId(pub u32);

/// What the sink waits for, for the state that the probes show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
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
    /// What the user must change.
    pub fix: String,
    /// A retry is enough once that is done.
    pub retry_suffices: bool,
    pub since: Instant,
    /// Since when the cluster rejects it. None if the brokers are unreachable or a partition has no leader.
    pub refused_since: Option<Instant>,
}

impl BlockedTopic {
    /// For a relay that keeps waiting for the topic.
    pub fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_with("walpost retries automatically")
    }

    /// `next_step` follows the fix, unless the fix names its own.
    pub fn diagnosis_with(&self, next_step: &str) -> Diagnosis {
        let BlockedTopic { topic, problem, fix, .. } = self;
        let remedy = if self.retry_suffices { format!("{fix}; {next_step}") } else { fix.clone() };
        Diagnosis::new(format!("the topic {topic:?} takes no records: {problem}"), remedy)
    }
}

/// The oldest record that the broker has not confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldestPendingRecord {
    pub ticket: Ticket,
    pub topic: Arc<str>,
    pub partition: u32,
}

/// The metric labels of producer restarts. `linger` stays at zero: its series is part of the released interface.
pub const REBUILD_REASONS: [&str; 10] = [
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
];

/// What to report while no broker has answered. `error` has a remedy only if the cause is known.
pub fn no_broker(error: Diagnosis) -> Diagnosis {
    const REMEDY: &str = "start the brokers, or fix kafka.brokers (--brokers) or what the error names";
    if error.remedy.is_empty() { Diagnosis::new(format!("no broker answers: {}", error.reason), REMEDY) } else { error }
}

/// The version of librdkafka that is linked in.
pub fn librdkafka_version() -> String {
    rdkafka::util::get_rdkafka_version().1
}
