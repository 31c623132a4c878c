//! Detects from the stream itself that Postgres has been restored from an older copy of its disk. This module performs
//! no I/O.

use std::time::SystemTime;

use crate::units::Lsn;

/// How far this process has read in the current epoch, and the latest commit time that it has seen.
///
/// A transaction that Postgres sends again cannot be newer than that time. A newer transaction at a position that was
/// already read therefore belongs to another WAL history. Unlike the delivered rows, these facts are never discarded
/// within an epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryCheck {
    /// Every transaction that committed before this position was read.
    read_to: Lsn,
    latest_commit: Option<SystemTime>,
}

impl HistoryCheck {
    /// Notes the first row of a transaction, and returns whether the transaction fits the history that was read.
    ///
    /// Transactions without rows must not be passed, because Postgres does not send the same ones in every session.
    pub fn note_transaction(&mut self, commit_lsn: Lsn, commit_time: SystemTime) -> bool {
        let fits = commit_lsn >= self.read_to || Some(commit_time) <= self.latest_commit;
        self.latest_commit = self.latest_commit.max(Some(commit_time));
        // Rows of this transaction may be delivered before its commit is read.
        self.advance(Lsn(commit_lsn.0 + 1));
        fits
    }

    /// Notes that every transaction that committed before `lsn` was read.
    pub fn advance(&mut self, lsn: Lsn) {
        self.read_to = self.read_to.max(lsn);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_newer_transaction_at_a_position_that_was_read_belongs_to_another_history() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let fits = |mut check: HistoryCheck, lsn, seconds| check.note_transaction(Lsn(lsn), at(seconds));
        let mut check = HistoryCheck::default();
        // Commit times need not ascend with the LSNs.
        assert!(check.note_transaction(Lsn(50), at(9)) && check.note_transaction(Lsn(60), at(8)));
        assert!(fits(check, 50, 9) && fits(check, 60, 8) && fits(check, 61, 10));
        assert!(!fits(check, 60, 10));
        check.advance(Lsn(100));
        assert!(!fits(check, 99, 10) && fits(check, 100, 10));
    }
}
