//! The rows that were delivered but not confirmed when a session ended.

use std::collections::{BTreeMap, BTreeSet};

use crate::units::Lsn;

/// Identifies the rows that earlier sessions of this process have delivered. The server sends those after the
/// checkpoint again, and they need not be published twice. Each session adds at most one window of rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveredRows {
    /// All rows that committed before this position were delivered.
    pub(super) watermark: Lsn,
    /// For each commit LSN, the ordinals below the number and those in the set were delivered.
    pub(super) transactions: BTreeMap<Lsn, (u32, BTreeSet<u32>)>,
    /// The rows that were parked instead of published were stored before this WAL position.
    pub parked_until: Lsn,
}

impl DeliveredRows {
    pub fn contains(&self, commit_lsn: Lsn, ordinal: u32) -> bool {
        let in_part = |(settled, delivered): &(u32, BTreeSet<u32>)| ordinal < *settled || delivered.contains(&ordinal);
        commit_lsn < self.watermark || self.transactions.get(&commit_lsn).is_some_and(in_part)
    }

    /// Adds the rows that a later session has delivered, which may belong to the same transactions.
    pub fn merge(&mut self, later: DeliveredRows) {
        self.watermark = self.watermark.max(later.watermark);
        self.parked_until = self.parked_until.max(later.parked_until);
        for (commit_lsn, (settled, delivered)) in later.transactions {
            let entry = self.transactions.entry(commit_lsn).or_default();
            entry.1.extend(delivered);
            // The later session may have skipped some rows because they were already delivered. The existing entry
            // covers those rows, so the larger of the two prefixes is valid.
            entry.0 = entry.0.max(settled);
        }
    }

    /// Forgets the transactions that committed before a confirmed position. The server still sends a transaction whose
    /// commit record begins exactly there.
    pub fn forget_below(&mut self, confirmed: Lsn) {
        self.transactions = self.transactions.split_off(&confirmed);
    }

    /// Forgets the newest entries until at most `most` transactions and rows are left. Otherwise, repeated reconnects
    /// while a partition is blocked would each add a window. A forgotten row may be duplicated.
    pub fn shorten(&mut self, most: usize) {
        let mut left = most;
        self.transactions.retain(|_, (settled, delivered)| {
            let room = left.saturating_sub(1);
            if let Some(first_dropped) = delivered.iter().nth(room).copied() {
                delivered.split_off(&first_dropped);
            }
            let keeps = left > 0 && (*settled > 0 || !delivered.is_empty());
            left = room - delivered.len();
            keeps
        });
    }

    /// Returns whether a session that has read up to `position` will still receive any of these rows.
    pub fn awaits(&self, position: Lsn) -> bool {
        position < self.watermark || self.transactions.last_key_value().is_some_and(|(last, _)| *last >= position)
    }
}
