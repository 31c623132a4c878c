//! Postgres' write-ahead log as far as a walsender shows it: transactions with rows of ours, without, and what others
//! write. And what may be said of it: which row stands where, and which of a key comes before which.

use std::ops::Range;

use walpost::units::Lsn;

use crate::plan::SeedPlan;
use crate::rng::Rng;

/// The number of a row over all histories of the log; its `message_id` is made of it.
pub type RowId = usize;

/// What is special about a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    Plain,
    /// A tombstone: its payload is NULL, and the settings say that it is not published.
    Unwanted,
    /// No record can be made of it: its key is NULL.
    NoKey,
    /// Larger than any topic takes.
    TooLarge,
    /// The broker refuses it: as in a compacted topic a record without a key.
    Invalid,
}

#[derive(Debug)]
pub struct Row {
    pub commit_lsn: Lsn,
    pub ordinal: u32,
    pub topic: usize,
    pub key: u64,
    pub kind: RowKind,
    /// Of the payload.
    pub bytes: usize,
    /// The server has lost it, in this epoch.
    pub lost_in: Option<u64>,
}

impl Row {
    pub fn exists(&self) -> bool {
        self.lost_in.is_none()
    }
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub commit_lsn: Lsn,
    pub end_lsn: Lsn,
    /// Without any, it is one that older versions show: Begin and Commit.
    pub rows: Range<RowId>,
}

/// The rows of one topic and key, in commit order.
#[derive(Debug, Default)]
pub struct RowsOfKey {
    pub rows: Vec<RowId>,
    /// All before it have arrived, or never will.
    pub next: usize,
}

/// The simulated WAL, with all committed transactions and their rows.
pub struct SimulatedWal {
    pub rows: Vec<Row>,
    /// Those that are sent, in commit order.
    pub transactions: Vec<Transaction>,
    /// By topic, then key.
    pub lines: Vec<Vec<RowsOfKey>>,
    /// The end of what is on disk.
    pub end: Lsn,
}

/// Where the log begins, and the slot with it.
pub const BEGINNING: Lsn = Lsn(0x100_0000);

impl SimulatedWal {
    pub fn new(plan: &SeedPlan) -> SimulatedWal {
        let lines = plan.topics.iter().map(|_| (0..plan.keys).map(|_| RowsOfKey::default()).collect()).collect();
        SimulatedWal { rows: Vec::new(), transactions: Vec::new(), lines, end: BEGINNING }
    }

    /// Others write, or we ourselves in `walpost.checkpoint`.
    pub fn grow(&mut self, bytes: u64) {
        self.end.0 += bytes;
    }

    /// A transaction commits that writes to the outbox.
    pub fn commit(&mut self, plan: &SeedPlan, rng: &mut Rng) {
        let count = rng.within(1..=plan.rows_most);
        let first = self.rows.len();
        let commit_lsn = Lsn(self.end.0 + 100 * count);
        for ordinal in 0..count as u32 {
            let kind = match rng.below(3) {
                _ if rng.permille(plan.odds.unwanted) => RowKind::Unwanted,
                0 if rng.permille(plan.odds.poison) => RowKind::NoKey,
                1 if rng.permille(plan.odds.poison) => RowKind::TooLarge,
                2 if rng.permille(plan.odds.poison) => RowKind::Invalid,
                _ => RowKind::Plain,
            };
            let topic = rng.below(plan.topics.len() as u64) as usize;
            let key = rng.below(plan.keys);
            let bytes = match kind {
                RowKind::TooLarge => plan.limit_bytes + rng.within(0..=500) as usize,
                _ => rng.within(1..=150) as usize,
            };
            let row = self.rows.len();
            self.rows.push(Row { commit_lsn, ordinal, topic, key, kind, bytes, lost_in: None });
            self.lines[topic][key as usize].rows.push(row);
        }
        self.close(commit_lsn, first);
    }

    /// A transaction commits that did not, and that the server shows all the same.
    pub fn commit_empty(&mut self) {
        self.close(Lsn(self.end.0 + 100), self.rows.len());
    }

    fn close(&mut self, commit_lsn: Lsn, first: RowId) {
        let end_lsn = Lsn(commit_lsn.0 + 48);
        self.transactions.push(Transaction { commit_lsn, end_lsn, rows: first..self.rows.len() });
        self.end = end_lsn;
    }

    /// The server has lost what was written from `end` on.
    pub fn lose(&mut self, end: Lsn, epoch: u64) {
        let left = self.transactions.partition_point(|transaction| transaction.end_lsn <= end);
        for transaction in self.transactions.drain(left..) {
            for row in transaction.rows {
                self.rows[row].lost_in = Some(epoch);
            }
        }
        let rows = &self.rows;
        for line in self.lines.iter_mut().flatten() {
            line.rows.retain(|row| rows[*row].exists());
            line.next = line.next.min(line.rows.len());
        }
        self.end = end;
    }

    /// The first transaction that is sent to one who asks for what comes from `lsn` on.
    pub fn from(&self, lsn: Lsn) -> usize {
        self.transactions.partition_point(|transaction| transaction.commit_lsn < lsn)
    }
}

/// The name of a topic, as the template `outbox.event.{aggregate_type}` makes it.
pub fn topic_name(topic: usize) -> String {
    format!("outbox.event.t{topic}")
}
