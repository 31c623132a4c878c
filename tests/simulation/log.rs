//! Simulates the WAL as a walsender presents it: transactions with outbox rows, empty transactions, and WAL written for
//! other tables. It also indexes the rows of each key in commit order.

use std::ops::Range;

use tokio::time::Instant;
use walpost::units::Lsn;

use crate::plan::SeedPlan;
use crate::rng::Rng;
use crate::updates::positions;

/// The index of an outbox row among all rows of the run, including those lost with the WAL. It is also the row's
/// `message_id`.
pub type RowId = usize;

/// Whether an outbox row can be published, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    Plain,
    /// The payload is NULL, and the configuration skips such rows.
    Unwanted,
    /// The key is NULL, so the relay cannot build a record.
    NoKey,
    /// The record exceeds `max.message.bytes` of every topic.
    TooLarge,
    /// The broker rejects the record as invalid, as a compacted topic rejects a record without a key.
    Invalid,
}

/// A committed outbox row in the simulated WAL, with its position, topic and key.
#[derive(Debug)]
pub struct OutboxRow {
    pub commit_lsn: Lsn,
    pub ordinal: u32,
    pub topic: usize,
    pub key: u64,
    pub kind: RowKind,
    /// The size of the payload.
    pub bytes: usize,
    /// The latest epoch that had begun when the server lost the row together with the end of its WAL.
    pub lost_in: Option<u64>,
    /// When other sessions begin to see the row, or `None` if it was lost before that.
    visible_at: Option<Instant>,
}

impl OutboxRow {
    pub fn exists(&self) -> bool {
        self.lost_in.is_none()
    }

    pub fn is_visible(&self) -> bool {
        self.visible_at.is_some_and(|at| at <= Instant::now())
    }
}

/// A committed transaction in the simulated WAL, with its LSNs and its outbox rows.
#[derive(Clone, Debug)]
pub struct CommittedTransaction {
    pub commit_lsn: Lsn,
    pub end_lsn: Lsn,
    /// If this is empty, the walsender sends only Begin and Commit, as older Postgres versions do.
    pub rows: Range<RowId>,
    /// The commit time, which is chosen when the transaction is first sent.
    pub commit_micros: Option<i64>,
}

/// The outbox rows that share a topic and a key, in commit order. The ledger uses them to check the ordering guarantee.
#[derive(Debug, Default)]
pub struct RowsOfKey {
    pub rows: Vec<RowId>,
    /// All rows before this index have arrived or will never be published.
    pub next: usize,
}

/// The simulated WAL, with all committed transactions and their rows.
pub struct SimulatedWal {
    pub rows: Vec<OutboxRow>,
    /// The transactions that a walsender sends, in commit order.
    pub transactions: Vec<CommittedTransaction>,
    /// The rows of each key, indexed by topic and then by key.
    pub lines: Vec<Vec<RowsOfKey>>,
    /// The end of the flushed WAL.
    pub end: Lsn,
}

/// The initial position of the WAL and of the slot.
pub const BEGINNING: Lsn = Lsn(0x100_0000);

impl SimulatedWal {
    pub fn new(plan: &SeedPlan) -> SimulatedWal {
        let lines = plan.topics.iter().map(|_| (0..plan.keys).map(|_| RowsOfKey::default()).collect()).collect();
        SimulatedWal { rows: Vec::new(), transactions: Vec::new(), lines, end: BEGINNING }
    }

    /// Appends WAL without outbox rows, such as a write to another table or to `walpost.checkpoint`.
    pub fn grow(&mut self, bytes: u64) {
        self.end.0 += bytes;
    }

    /// Commits a transaction that inserts outbox rows.
    pub fn commit(&mut self, plan: &SeedPlan, rng: &mut Rng, visible_at: Instant) {
        let visible_at = Some(visible_at);
        let count = rng.within(1..=plan.rows_most);
        let first = self.rows.len();
        let commit_lsn = Lsn(self.end.0 + 100 * count);
        let mut ordinal = 0;
        for _ in 0..count {
            let kind = match rng.below(3) {
                _ if rng.permille(plan.rates.unwanted) => RowKind::Unwanted,
                0 if rng.permille(plan.rates.poison) => RowKind::NoKey,
                1 if rng.permille(plan.rates.poison) => RowKind::TooLarge,
                2 if rng.permille(plan.rates.poison) => RowKind::Invalid,
                _ => RowKind::Plain,
            };
            let topic = rng.below(plan.topics.len() as u64) as usize;
            let key = rng.below(plan.keys);
            let bytes = match kind {
                RowKind::TooLarge => plan.limit_bytes + rng.within(0..=500) as usize,
                _ => rng.within(1..=150) as usize,
            };
            let row = self.rows.len();
            self.rows.push(OutboxRow { commit_lsn, ordinal, topic, key, kind, bytes, lost_in: None, visible_at });
            self.lines[topic][key as usize].rows.push(row);
            ordinal += positions(row);
        }
        self.close(commit_lsn, first);
    }

    /// Commits a transaction that has no outbox rows but is still sent by the walsender.
    pub fn commit_empty(&mut self) {
        self.close(Lsn(self.end.0 + 100), self.rows.len());
    }

    fn close(&mut self, commit_lsn: Lsn, first: RowId) {
        let end_lsn = Lsn(commit_lsn.0 + 48);
        self.transactions.push(CommittedTransaction {
            commit_lsn,
            end_lsn,
            rows: first..self.rows.len(),
            commit_micros: None,
        });
        self.end = end_lsn;
    }

    /// Truncates the WAL at `end`, and marks the removed rows as lost.
    pub fn lose(&mut self, end: Lsn, epoch: u64) {
        let left = self.transactions.partition_point(|transaction| transaction.end_lsn <= end);
        for transaction in self.transactions.drain(left..) {
            for row in transaction.rows {
                self.rows[row].lost_in = Some(epoch);
                self.rows[row].visible_at.take_if(|at| *at > Instant::now());
            }
        }
        let rows = &self.rows;
        for line in self.lines.iter_mut().flatten() {
            line.rows.retain(|row| rows[*row].exists());
            line.next = line.next.min(line.rows.len());
        }
        self.end = end;
    }

    /// Returns the index of the first transaction that is sent when streaming starts at `lsn`.
    pub fn from(&self, lsn: Lsn) -> usize {
        self.transactions.partition_point(|transaction| transaction.commit_lsn < lsn)
    }
}

/// Returns the topic name that the template `outbox.event.{aggregate_type}` produces.
pub fn topic_name(topic: usize) -> String {
    format!("outbox.event.t{topic}")
}
