//! Defines the settings that apply to all topics of an outbox.

use std::collections::BTreeMap;
use std::fmt;

use super::Settings;

/// The policy for topics that do not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicsCreate {
    /// The broker creates a missing topic if its `auto.create.topics.enable` allows it.
    Broker,
    Never,
    /// walpost creates a missing topic with these numbers.
    Create {
        partitions: u16,
        /// The replication factor. As in Kafka's protocol, -1 selects the broker's default.
        replication: i16,
    },
}

impl fmt::Display for TopicsCreate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopicsCreate::Broker => f.write_str("broker"),
            TopicsCreate::Never => f.write_str("never"),
            TopicsCreate::Create { partitions, replication } => {
                write!(f, "partitions={partitions},replication={replication}")
            }
        }
    }
}

/// The section `[topics]`, which controls the names of topics, their creation and their replicas.
#[derive(Clone, Debug)]
pub struct Topics {
    /// The text that precedes the name of every topic. It may be empty.
    pub prefix: String,
    pub create: TopicsCreate,
    /// The configuration of the topics that walpost creates.
    pub config: BTreeMap<String, String>,
    pub allow_single_replica: bool,
}

impl Topics {
    /// Puts the prefix before a name or a template.
    pub fn prefixed(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl Settings {
    /// Returns the whole name of the topic that receives dead letters.
    pub fn dead_letter_topic(&self) -> String {
        self.topics.prefixed(&self.dead_letter.topic)
    }
}
