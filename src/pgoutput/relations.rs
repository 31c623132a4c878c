//! The table definitions that Relation messages have announced.

use std::collections::HashMap;
use std::sync::Arc;

use super::Relation;

/// The latest definition of each table, by OID. The server sends a definition only once, so none may be forgotten.
#[derive(Debug, Default)]
pub(super) struct Relations {
    /// Each definition is stored with the sequence number of its message on the connection.
    by_oid: HashMap<u32, (u64, Arc<Relation>)>,
}

impl Relations {
    pub(super) fn get(&self, oid: u32) -> Option<&Arc<Relation>> {
        self.by_oid.get(&oid).map(|(_, relation)| relation)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_oid.is_empty()
    }

    /// Returns the known definition if it equals `relation`, so that a caller that compares pointers sees no change.
    /// The server often repeats a Relation message without a change.
    pub(super) fn share(&self, relation: Relation) -> Arc<Relation> {
        self.get(relation.oid).filter(|known| ***known == relation).map_or_else(|| Arc::new(relation), Arc::clone)
    }

    pub(super) fn insert(&mut self, sequence: u64, relation: Arc<Relation>) {
        self.by_oid.insert(relation.oid, (sequence, relation));
    }

    /// Takes over the definitions of a streamed transaction that has committed, because the server will not send them
    /// again. A definition that has arrived later from another transaction takes precedence.
    pub(super) fn adopt(&mut self, committed: Relations) {
        for (oid, (sequence, relation)) in committed.by_oid {
            let is_newer = self.by_oid.get(&oid).is_none_or(|(known, _)| *known < sequence);
            if is_newer || injected_bug!(AdoptsAnOutdatedRelation) {
                self.insert(sequence, relation);
            }
        }
    }
}
