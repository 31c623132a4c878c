//! The note in which a checkpoint keeps the hosts of its last relay, and the automatic recoveries that have begun since.

use serde::{Deserialize, Serialize};

use crate::database::encoding::notes::Note;
use crate::postgres::HostList;

/// The event that made a slot unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryCause {
    Failover,
    Invalidated,
    /// The slot was dropped or advanced.
    Dropped,
    /// The slot is intact, but a change of the publication may have made it omit rows.
    PublicationChanged,
}

impl RecoveryCause {
    pub fn as_str(self) -> &'static str {
        match self {
            RecoveryCause::Failover => "failover",
            RecoveryCause::Invalidated => "invalidated",
            RecoveryCause::Dropped => "dropped",
            RecoveryCause::PublicationChanged => "publication_changed",
        }
    }
}

/// A note in the checkpoint, which a relay replaces whenever it begins to stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryNote {
    /// The digest of the hosts, ports and database with which that relay was configured.
    pub address: String,
    /// The cause and the number of the automatic recoveries that have begun since then. A temporary failure resets
    /// the number.
    pub attempts: Option<(RecoveryCause, u32)>,
    /// The hosts of that relay and its standbys, or `None` if its release stored only their digest. An empty list accepts every host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosts: Option<Vec<String>>,
}

impl RecoveryNote {
    /// The key of this note.
    pub const KEY: Note = Note::Recovery;

    /// Returns the note of a relay that begins to stream through one of `hosts`.
    pub fn streaming(hosts: HostList) -> RecoveryNote {
        RecoveryNote { address: hosts.digest, attempts: None, hosts: Some(hosts.names) }
    }

    /// Returns whether `hosts` lead to the database that the last relay has served, rather than to a copy of it.
    pub fn accepts(&self, hosts: &HostList) -> bool {
        match &self.hosts {
            Some(known) => known.is_empty() || known.iter().any(|host| hosts.names.contains(host)),
            None => hosts.digest == self.address || hosts.partial_digests.contains(&self.address),
        }
    }

    /// Returns the note that must be stored before another recovery begins.
    pub fn with_attempt(self, cause: RecoveryCause) -> RecoveryNote {
        RecoveryNote { attempts: Some((cause, self.attempts.map_or(0, |(_, count)| count) + 1)), ..self }
    }
}
