//! The keys of the JSON object `walpost.checkpoint.notes`. A release keeps the notes that it does not know.

/// One note of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// The hosts of the last relay, and the automatic recoveries that have begun since it streamed.
    Recovery,
    /// The tables that an interrupted recovery has completed.
    Progress,
    /// The timelines from which relays have streamed.
    Timelines,
    /// The records that each failover has left in Kafka without a row.
    Phantoms,
    /// The topics that only rows have named.
    Topics,
    /// Unlike [`Note::Topics`], this also has the topics of the current and earlier templates.
    UsedTopics,
    /// Whether the last relay ran in development mode.
    Development,
    /// The owner and the options of the publication. Only statements read and write it.
    Publication,
    /// The whole snapshots of the horizon and the pending horizon. Only statements read and write it.
    Snapshots,
    /// The rows from before the slot, and whether an operator has given them up.
    FirstStart,
    /// The latest periods in which Kafka acknowledged no record, from which `find` learns when records have arrived.
    Silences,
}

impl Note {
    pub const fn key(self) -> &'static str {
        match self {
            Note::Recovery => "recovery",
            Note::Progress => "progress",
            Note::Timelines => "timelines",
            Note::Phantoms => "phantoms",
            Note::Topics => "topics",
            Note::UsedTopics => "used_topics",
            Note::Development => "development",
            Note::Publication => "publication",
            Note::Snapshots => "snapshots",
            Note::FirstStart => "first_start",
            Note::Silences => "silences",
        }
    }
}
