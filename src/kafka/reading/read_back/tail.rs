//! The records that were found at the end of a partition, and the rule by which one of them proves that a row is
//! delivered. This module does no I/O.
//!
//! Within an epoch, a position belongs to one row. In another epoch, it may belong to another row with an equal record:
//! a restored database repeats both its ids and its LSNs. Such a record counts only if the times allow that it was
//! written for this row.

use std::time::{Duration, SystemTime};

use super::identity::{Digest, RecordIdentity};
use crate::units::Lsn;

/// A record may seem this much older than its row's commit, because clocks are never compared exactly. No database is
/// restored in so short a time.
const CLOCK_ERROR_MS: i64 = 100;

/// walpost's streamed records at the end of a partition, from the confirmed LSN on. It keeps 40 bytes per record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionTailHashes {
    /// The records, sorted by commit LSN and digest.
    known: Box<[FoundRecord]>,
    truncation: Option<TailTruncation>,
}

/// A record that was read back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundRecord {
    commit_lsn: Lsn,
    digest: Digest,
    /// Whether it already stands for a row.
    is_taken: bool,
    epoch: u64,
    timestamp_ms: i64,
}

/// Why a tail may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TailTruncation {
    /// The partition's record limit was reached.
    Records,
    /// The topic's byte limit was reached.
    Bytes,
    /// The brokers stopped responding.
    Time,
    /// The partition was truncated or replaced during the read. Such a tail is empty.
    Replaced,
    /// The partition has no leader, and must be read again later. Such a tail is empty.
    NoLeader,
}

/// When a row committed.
#[derive(Clone, Copy, Debug)]
pub struct CommitTime {
    /// The time on the server's clock.
    pub at: SystemTime,
    /// How far that clock is ahead of the local one, which stamps the records.
    pub clock_ahead_ms: i64,
}

impl CommitTime {
    /// Returns the earliest time at which the row's record can have been written.
    pub fn earliest_record(self) -> Option<i64> {
        let since_1970 = self.at.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        i64::try_from(since_1970.as_millis()).ok()?.checked_sub(self.clock_ahead_ms)?.checked_sub(CLOCK_ERROR_MS)
    }

    /// Returns the earliest timestamp that the row's record can have if it was written before `epoch` began. Returns
    /// `None` if the row committed in that epoch, whose number is the second in which it began.
    fn earliest_record_before(self, epoch: u64) -> Option<i64> {
        let since_1970 = self.at.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        self.earliest_record().filter(|_| since_1970 < Duration::from_secs(epoch.saturating_add(1)))
    }
}

impl FoundRecord {
    pub fn new(RecordIdentity { commit_lsn, digest, epoch }: RecordIdentity, timestamp_ms: i64) -> FoundRecord {
        FoundRecord { commit_lsn, digest, is_taken: false, epoch, timestamp_ms }
    }

    pub fn commit_lsn(&self) -> Lsn {
        self.commit_lsn
    }
}

impl PartitionTailHashes {
    pub fn new(mut known: Vec<FoundRecord>, truncation: Option<TailTruncation>) -> PartitionTailHashes {
        known.sort_unstable();
        PartitionTailHashes { known: known.into_boxed_slice(), truncation }
    }

    /// Returns whether a record proves that the row is delivered. That record then stands for no other row. Without
    /// `committed`, only a record of the row's own epoch counts.
    pub fn take(&mut self, row: &RecordIdentity, committed: Option<CommitTime>) -> bool {
        let content = (row.commit_lsn, row.digest);
        let first = self.known.partition_point(|found| (found.commit_lsn, found.digest) < content);
        let equal = self.known[first..].iter_mut().take_while(|found| (found.commit_lsn, found.digest) == content);
        let earliest = committed.and_then(|committed| committed.earliest_record_before(row.epoch));
        let is_proof = |found: &FoundRecord| {
            found.epoch == row.epoch || earliest.is_some_and(|earliest| found.timestamp_ms >= earliest)
        };
        equal.into_iter().find(|found| !found.is_taken && is_proof(found)).map(|found| found.is_taken = true).is_some()
    }

    /// Returns the records in commit order.
    pub fn records(&self) -> &[FoundRecord] {
        &self.known
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub fn len(&self) -> usize {
        self.known.len()
    }

    pub fn truncation(&self) -> Option<TailTruncation> {
        self.truncation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: RecordIdentity = RecordIdentity { commit_lsn: Lsn(5), digest: [1; 15], epoch: 1_000 };

    #[test]
    fn a_record_stands_for_one_row_with_its_position_and_content() {
        let mut tail = PartitionTailHashes::new(vec![FoundRecord::new(ROW, 0)], None);
        assert!(!tail.take(&RecordIdentity { commit_lsn: Lsn(6), ..ROW }, None));
        assert!(!tail.take(&RecordIdentity { digest: [2; 15], ..ROW }, None));
        assert_eq!([tail.take(&ROW, None), tail.take(&ROW, None)], [true, false]);
    }

    #[test]
    fn a_record_of_another_epoch_counts_only_if_the_times_allow_it() {
        let is_found = |written_ms, committed_ms: Option<u64>, clock_ahead_ms| {
            let found = FoundRecord::new(RecordIdentity { epoch: 900, ..ROW }, written_ms);
            let at = committed_ms.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
            PartitionTailHashes::new(vec![found], None).take(&ROW, at.map(|at| CommitTime { at, clock_ahead_ms }))
        };
        assert!(is_found(950_002, Some(950_000), 0));
        assert!(is_found(949_950, Some(950_000), 0), "the clocks differ slightly");
        assert!(!is_found(949_000, Some(950_000), 0), "it was written before the commit");
        assert!(is_found(890_002, Some(950_000), 60_000), "the local clock is a minute behind");
        assert!(!is_found(1_009_000, Some(950_000), -60_000), "the local clock is a minute ahead");
        assert!(is_found(1_000_400, Some(1_000_300), 0), "the epoch may have begun later in that second");
        assert!(!is_found(2_000_000, Some(1_001_000), 0), "the row committed in the current epoch");
        assert!(!is_found(950_002, None, 0));
    }
}
