//! Plans the read of one partition as chunks of offsets. Each chunk is earlier and larger than the last, and is read
//! forwards. This module does no I/O.
//!
//! Reading ends with the chunk whose *first* walpost record is below the confirmed LSN. One relay writes a partition in
//! commit order, so nothing before that record matters. The chunk's lowest LSN would not work: an outdated process may
//! append a few old records at the very end, which would hide everything before them.
//!
//! Reading also ends with a chunk that has only records of other producers, if everything before it is older than the
//! rows. A wrong clock therefore matters only in a partition that other producers still write to.

use crate::kafka::reading::read_back::{FoundRecord, PartitionTailHashes, TailTruncation};
use crate::units::Lsn;

/// The length of the first chunk if there are few partitions. Most tails are short, and the first response shows how
/// large the records are.
const FIRST_CHUNK: i64 = 32;
/// The total length of the first chunks of all partitions.
const FIRST_CHUNKS: i64 = 16_384;
/// A later chunk is this many times as long as the one before it. What was read already is read again where it is in
/// the same fetch response, so the factor bounds the waste to a third.
const GROWTH: i64 = 4;

/// The progress of reading one partition backwards, and the records that were found.
#[derive(Debug)]
pub(crate) struct BackwardScan {
    /// The first offset of the partition.
    low: i64,
    /// The offset before which every record is older than the rows that are sought.
    pub old_before: i64,
    /// The current chunk is `from..until`.
    from: i64,
    until: i64,
    confirmed: Lsn,
    /// The number of records that may still be read.
    allowed: u64,
    /// The commit LSN of the first record in the chunk that walpost wrote.
    oldest: Option<Lsn>,
    known: Vec<FoundRecord>,
    state: ScanState,
}

/// Whether the scan of a partition is in progress, complete, or truncated.
#[derive(Debug, PartialEq, Eq)]
enum ScanState {
    Reading,
    Done,
    Truncated(TailTruncation),
}

/// A range of offsets to read, which excludes `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetChunk {
    pub from: i64,
    pub until: i64,
}

impl OffsetChunk {
    pub(crate) fn len(self) -> i64 {
        self.until.saturating_sub(self.from)
    }
}

/// Whether a chunk has more records after the latest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkStatus {
    More,
    /// The chunk is complete.
    Complete,
}

impl BackwardScan {
    /// Starts the scan of a partition with the offsets `low..high`. `partitions` is the number of partitions that are
    /// read together.
    pub(crate) fn new(low: i64, high: i64, partitions: usize, records_max: u64, confirmed: Lsn) -> BackwardScan {
        let share = FIRST_CHUNKS / i64::try_from(partitions).unwrap_or(i64::MAX).max(1);
        let from = high.saturating_sub(share.clamp(1, FIRST_CHUNK)).max(low);
        let state = if low < high { ScanState::Reading } else { ScanState::Done };
        BackwardScan {
            low,
            old_before: low,
            from,
            until: high,
            confirmed,
            allowed: records_max,
            oldest: None,
            known: Vec::new(),
            state,
        }
    }

    /// Returns `None` when the read is finished.
    pub(crate) fn chunk(&self) -> Option<OffsetChunk> {
        (self.state == ScanState::Reading).then_some(OffsetChunk { from: self.from, until: self.until })
    }

    /// Processes a record. Records must arrive in offset order.
    pub(crate) fn record(&mut self, offset: i64, own: Option<FoundRecord>) -> ChunkStatus {
        if self.state != ScanState::Reading {
            return ChunkStatus::Complete;
        }
        if offset < self.from {
            // The partition ended before the requested offset, so it has been replaced since its end was looked up.
            self.replaced();
            return ChunkStatus::Complete;
        }
        // A record after the chunk was already read, or came after the end was looked up.
        if offset < self.until {
            self.allowed = self.allowed.saturating_sub(1);
            if let Some(own) = own {
                self.oldest.get_or_insert(own.commit_lsn());
                if own.commit_lsn() >= self.confirmed {
                    self.known.push(own);
                }
            }
        }
        if offset >= self.until.saturating_sub(1) { ChunkStatus::Complete } else { ChunkStatus::More }
    }

    /// Plans the next chunk after the current one is complete. `affordable` is the most records that it should have.
    pub(crate) fn next_chunk(&mut self, affordable: u64) {
        if self.state != ScanState::Reading {
            return;
        }
        let below = self.oldest.take().map_or(self.from <= self.old_before, |oldest| oldest < self.confirmed);
        if below || self.from <= self.low {
            self.state = ScanState::Done;
        } else if self.allowed == 0 {
            self.state = ScanState::Truncated(TailTruncation::Records);
        } else {
            let most = i64::try_from(self.allowed.min(affordable)).unwrap_or(i64::MAX).max(1);
            let len = self.until.saturating_sub(self.from).saturating_mul(GROWTH).clamp(1, most);
            self.until = self.from;
            self.from = self.until.saturating_sub(len).max(self.low);
        }
    }

    /// Stops an unfinished read.
    pub(crate) fn truncate(&mut self, reason: TailTruncation) {
        if self.state == ScanState::Reading {
            self.state = ScanState::Truncated(reason);
        }
    }

    /// Discards what was read, because the partition has been deleted or replaced.
    pub(crate) fn replaced(&mut self) {
        self.known.clear();
        self.state = ScanState::Truncated(TailTruncation::Replaced);
    }

    pub(crate) fn into_tail(self) -> PartitionTailHashes {
        let cut = match self.state {
            ScanState::Truncated(cut) => Some(cut),
            ScanState::Done => None,
            // The read was abandoned.
            ScanState::Reading => Some(TailTruncation::Time),
        };
        PartitionTailHashes::new(self.known, cut)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kafka::reading::read_back::RecordIdentity;

    const ALL: u64 = u64::MAX;

    /// The records of a partition. The offsets ascend with gaps, and walpost's records have a commit LSN.
    type Log = Vec<(i64, Option<u64>)>;

    fn found(offset: i64, lsn: u64) -> FoundRecord {
        FoundRecord::new(RecordIdentity { commit_lsn: Lsn(lsn), digest: [0; 15], epoch: 1 }, offset)
    }

    /// Reads `log` as a broker serves it, and counts chunks.
    fn read(log: &Log, low: i64, high: i64, mut plan: BackwardScan, affordable: u64) -> (PartitionTailHashes, usize) {
        let mut chunks = 0;
        while let Some(chunk) = plan.chunk() {
            chunks += 1;
            assert!(low <= chunk.from && chunk.from < chunk.until && chunk.until <= high, "{chunk:?}");
            for (offset, lsn) in log.iter().filter(|(offset, _)| *offset >= chunk.from) {
                let own = lsn.map(|lsn| found(*offset, lsn));
                if plan.record(*offset, own) == ChunkStatus::Complete {
                    break;
                }
            }
            plan.next_chunk(affordable);
        }
        (plan.into_tail(), chunks)
    }

    fn dense(lsns: impl IntoIterator<Item = u64>) -> Log {
        (0..).zip(lsns.into_iter().map(Some)).collect()
    }

    fn whole(log: &Log, confirmed: u64) -> (PartitionTailHashes, usize) {
        let high = log.last().map_or(0, |(offset, _)| offset + 1);
        read(log, 0, high, BackwardScan::new(0, high, 1, ALL, Lsn(confirmed)), ALL)
    }

    /// Offsets of the records that the tail holds.
    fn held(log: &Log, tail: &PartitionTailHashes) -> Vec<i64> {
        let holds = |(offset, lsn): &&(i64, Option<u64>)| {
            lsn.is_some_and(|lsn| tail.records().binary_search(&found(*offset, lsn)).is_ok())
        };
        log.iter().filter(holds).map(|(offset, _)| *offset).collect()
    }

    #[test]
    fn an_empty_partition_has_nothing_to_read() {
        for high in [0, 7] {
            let plan = BackwardScan::new(high, high, 1, ALL, Lsn(1));
            assert_eq!(plan.chunk(), None);
            assert_eq!(plan.into_tail(), PartitionTailHashes::default());
        }
    }

    #[test]
    fn a_short_tail_needs_one_chunk_and_a_long_one_few() {
        let log = dense(0..100_000);
        let (tail, chunks) = whole(&log, 99_990);
        assert_eq!((tail.len(), tail.truncation(), chunks), (10, None, 1));
        let (tail, chunks) = whole(&log, 50_000);
        assert_eq!((tail.len(), tail.truncation()), (50_000, None));
        assert!(chunks <= 8, "{chunks} chunks");
    }

    #[test]
    fn among_many_partitions_each_begins_with_a_small_chunk() {
        let first = |partitions| BackwardScan::new(0, 1_000, partitions, ALL, Lsn(1)).chunk().map(OffsetChunk::len);
        assert_eq!(first(1), Some(32));
        assert_eq!(first(400), Some(32));
        assert_eq!(first(4_000), Some(4));
        assert_eq!(first(1_000_000), Some(1));
        assert_eq!(first(0), Some(32));
    }

    #[test]
    fn late_old_records_do_not_end_the_scan() {
        let log = dense((0..100).chain([3, 4, 5]));
        let (tail, _) = whole(&log, 50);
        assert_eq!(held(&log, &tail), Vec::from_iter(50..100));
    }

    #[test]
    fn the_scan_continues_past_records_of_another_history() {
        // A restore: the new history begins at lower LSNs.
        let log = dense((0..500).chain(100..150));
        let (tail, _) = whole(&log, 140);
        assert!(held(&log, &tail).ends_with(&Vec::from_iter(540..550)));
    }

    #[test]
    fn the_scan_continues_past_foreign_records_up_to_the_limit() {
        let mut log = dense(0..10);
        log.extend((10..1_000).map(|offset| (offset, None)));
        assert_eq!(whole(&log, 5).0.len(), 5);
        let (tail, _) = read(&log, 0, 1_000, BackwardScan::new(0, 1_000, 1, 100, Lsn(5)), ALL);
        assert_eq!((tail.len(), tail.truncation()), (0, Some(TailTruncation::Records)));
    }

    #[test]
    fn the_scan_ends_among_old_foreign_records_but_not_among_own_ones() {
        let log: Log = (0..100_000).map(|offset| (offset, (offset >= 99_900).then_some(7))).collect();
        let scan = BackwardScan { old_before: i64::MAX, ..BackwardScan::new(0, 100_000, 1, ALL, Lsn(5)) };
        let (tail, chunks) = read(&log, 0, 100_000, scan, ALL);
        assert_eq!((tail.len(), tail.truncation(), chunks), (100, None, 3));
    }

    #[test]
    fn records_read_before_a_limit_are_kept() {
        let log = dense(0..1_000);
        let (tail, _) = read(&log, 0, 1_000, BackwardScan::new(0, 1_000, 1, 100, Lsn(0)), ALL);
        assert_eq!(held(&log, &tail), Vec::from_iter(900..1_000));
        assert_eq!(tail.truncation(), Some(TailTruncation::Records));
    }

    #[test]
    fn a_partition_log_that_was_replaced_during_the_scan_is_not_trusted() {
        let mut plan = BackwardScan::new(0, 100, 1, ALL, Lsn(0));
        assert_eq!(plan.record(84, Some(found(84, 5))), ChunkStatus::More);
        assert_eq!(plan.record(0, Some(found(0, 5))), ChunkStatus::Complete);
        plan.next_chunk(ALL);
        assert_eq!(plan.chunk(), None);
        assert_eq!(plan.into_tail(), PartitionTailHashes::new(Vec::new(), Some(TailTruncation::Replaced)));
    }

    #[test]
    fn an_advanced_start_offset_shortens_the_scan() {
        // 0 to 99 were there when the ends were looked up; then the log was cut to 90 to 99.
        let log: Log = (90..100).map(|offset| (offset, Some(7))).collect();
        let (tail, chunks) = read(&log, 0, 100, BackwardScan::new(0, 100, 1, ALL, Lsn(0)), ALL);
        assert_eq!((tail.len(), tail.truncation()), (10, None));
        assert!(chunks <= 4, "{chunks} chunks");
    }

    #[test]
    fn large_records_make_small_chunks() {
        let log = dense(0..1_000);
        let (tail, chunks) = read(&log, 0, 1_000, BackwardScan::new(0, 1_000, 1, ALL, Lsn(900)), 20);
        assert_eq!((tail.len(), chunks), (100, 5));
    }

    fn log() -> impl Strategy<Value = Log> {
        let record = (1..20i64, proptest::option::weighted(0.7, 0..1_000u64));
        proptest::collection::vec(record, 0..300).prop_map(|records| {
            let mut offset = 0;
            records
                .into_iter()
                .map(|(gap, lsn)| {
                    offset += gap;
                    (offset, lsn)
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn all_records_of_a_partition_in_commit_order_are_found(
            mut log in log(), confirmed in 0..1_000u64, gap in 0..50i64,
            partitions in 1..20_000usize, affordable in 0..99u64,
        ) {
            let mut ordered: Vec<u64> = log.iter().filter_map(|(_, lsn)| *lsn).collect();
            ordered.sort_unstable();
            let mut ordered = ordered.into_iter();
            log.iter_mut().filter(|(_, lsn)| lsn.is_some()).for_each(|(_, lsn)| *lsn = ordered.next());
            let high = log.last().map_or(0, |(offset, _)| offset + 1) + gap;
            let scan = BackwardScan::new(0, high, partitions, ALL, Lsn(confirmed));
            let (tail, _) = read(&log, 0, high, scan, affordable);
            let wanted = log.iter().filter(|(_, lsn)| lsn.is_some_and(|lsn| lsn >= confirmed));
            prop_assert_eq!(held(&log, &tail), wanted.map(|(offset, _)| *offset).collect::<Vec<_>>());
            prop_assert_eq!(tail.truncation(), None);
        }

        #[test]
        fn only_existing_records_are_found_in_any_order(
            log in log(), confirmed in 0..1_000u64, records_max in 0..500u64, affordable: u64,
        ) {
            let high = log.last().map_or(0, |(offset, _)| offset + 1);
            let (tail, _) = read(&log, 0, high, BackwardScan::new(0, high, 1, records_max, Lsn(confirmed)), affordable);
            let held = held(&log, &tail);
            prop_assert_eq!(tail.len(), held.len());
            for (offset, lsn) in log.iter().filter(|(offset, _)| held.contains(offset)) {
                prop_assert!(lsn.is_some_and(|lsn| lsn >= confirmed), "{offset}");
            }
        }
    }
}
