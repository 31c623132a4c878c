//! Records the outcome of each row and checks the delivery guarantees: no row is lost or invented, the first copies of
//! a key's rows arrive in commit order, and every duplicate has a known cause.

use std::collections::BTreeSet;

use walpost::config::OnPoison;
use walpost::units::Lsn;

use crate::log::{OutboxRow, RowId, RowKind, SimulatedWal};

/// The relay process, producer and epoch that wrote a record to Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRecordOrigin {
    pub process: u32,
    pub producer: u32,
    /// The epoch in the record's token.
    pub epoch: u64,
    /// Whether the record was streamed from the WAL rather than read from a table.
    pub streamed: bool,
}

/// One copy of a row in Kafka. A row with duplicates has several.
#[derive(Debug)]
struct StoredCopy {
    by: StoredRecordOrigin,
    /// Whether the process received the acknowledgement and still remembers it.
    told: bool,
}

/// Everything that happened to one outbox row: its copies in Kafka, and whether it was rejected, sent to the
/// dead-letter topic or discarded.
#[derive(Debug, Default)]
struct RowHistory {
    stored: Vec<StoredCopy>,
    /// The broker rejected this record itself, not merely its batch.
    refused: bool,
    /// The row is in the dead-letter topic.
    dead_lettered: bool,
    /// An operator has discarded the row.
    discarded: bool,
    /// The epoch in which the row must not be duplicated. See [`DeliveryLedger::close`].
    closed_in: Option<u64>,
}

/// The simulation's test oracle. It records the history of each row and checks it against the delivery guarantees.
pub struct DeliveryLedger {
    histories: Vec<RowHistory>,
    /// The index of the first transaction that may have an unsettled row.
    settled: usize,
    /// The relays' `on_poison` setting. It becomes [`OnPoison::Skip`] when the run restarts them to skip a poison row.
    pub policy: OnPoison,
    /// The rows that are in the parked table.
    pub parked_rows: BTreeSet<RowId>,
    pub duplicates: u64,
}

impl DeliveryLedger {
    pub fn new(policy: OnPoison) -> DeliveryLedger {
        DeliveryLedger { histories: Vec::new(), settled: 0, policy, parked_rows: BTreeSet::new(), duplicates: 0 }
    }

    fn history(&mut self, row: RowId) -> &mut RowHistory {
        if self.histories.len() <= row {
            self.histories.resize_with(row + 1, RowHistory::default);
        }
        &mut self.histories[row]
    }

    fn has_arrived(&self, row: RowId) -> bool {
        self.histories.get(row).is_some_and(|history| !history.stored.is_empty())
    }

    /// Returns whether the row is settled, that is, whether it is in Kafka or is not required to be.
    fn is_settled(&self, log: &SimulatedWal, row: RowId) -> bool {
        let history = self.histories.get(row);
        let is = |what: fn(&RowHistory) -> bool| history.is_some_and(what);
        let kind = log.rows[row].kind;
        let skipped = self.policy == OnPoison::Skip && (kind == RowKind::NoKey || is(|history| history.refused));
        match kind {
            RowKind::Unwanted => true,
            RowKind::Plain => {
                self.has_arrived(row) || is(|history| history.discarded) || self.parked_rows.contains(&row)
            }
            RowKind::NoKey | RowKind::TooLarge | RowKind::Invalid => {
                skipped || is(|history| history.dead_lettered || history.discarded) || self.parked_rows.contains(&row)
            }
        }
    }

    /// Records that the broker rejected the row in a batch of its own, or named it as the cause of a rejection.
    pub fn refused(&mut self, row: RowId) {
        self.history(row).refused = true;
    }

    pub fn dead_lettered(&mut self, row: RowId) {
        self.history(row).dead_lettered = true;
    }

    pub fn discarded(&mut self, row: RowId) {
        self.history(row).discarded = true;
    }

    /// Records a new copy of the row in Kafka. `excused` permits a duplicate. It applies to an abandoned request, which
    /// cannot be cancelled, and to a parked row, which may remain in the table after it was published.
    pub fn stored(
        &mut self,
        log: &mut SimulatedWal,
        row: RowId,
        by: StoredRecordOrigin,
        excused: bool,
    ) -> Result<(), String> {
        let OutboxRow { kind, lost_in, .. } = log.rows[row];
        if kind != RowKind::Plain {
            return Err(format!("row {row} was published although its kind is {kind:?}"));
        }
        if lost_in.is_some_and(|epoch| by.epoch > epoch) {
            return Err(format!("row {row} was published by a session that cannot have read it: {by:?}"));
        }
        let history = self.history(row);
        let first = history.stored.is_empty();
        let same = |stored: &&StoredCopy| stored.by.epoch == by.epoch && stored.by.streamed && !excused;
        if let Some(before) =
            history.stored.iter().filter(same).find(|stored| stored.told && stored.by.process == by.process)
        {
            return Err(format!("row {row} was duplicated after its acknowledgement: first {before:?}, then {by:?}"));
        }
        if history.closed_in == Some(by.epoch) && !excused {
            return Err(format!("row {row} was duplicated after a graceful stop or a surviving checkpoint: {by:?}"));
        }
        history.stored.push(StoredCopy { by, told: false });
        if !first {
            self.duplicates += 1;
        }
        if first && lost_in.is_none() { self.arrive(log, row) } else { Ok(()) }
    }

    /// Checks that every earlier row of the same key has arrived or will never be published.
    fn arrive(&mut self, log: &mut SimulatedWal, row: RowId) -> Result<(), String> {
        let topic = log.rows[row].topic;
        let key = log.rows[row].key as usize;
        loop {
            let line = &log.lines[topic][key];
            let Some(earlier) = line.rows.get(line.next).copied().filter(|earlier| *earlier < row) else {
                return Ok(());
            };
            if !self.may_be_passed(log.rows[earlier].kind, earlier) {
                return Err(format!(
                    "row {row} arrived before row {earlier} of the same key, which was committed earlier"
                ));
            }
            log.lines[topic][key].next += 1;
        }
    }

    /// Returns whether later rows of the same key may arrive. A parked row blocks them.
    fn may_be_passed(&self, kind: RowKind, row: RowId) -> bool {
        let discarded = || self.histories.get(row).is_some_and(|history| history.discarded);
        match kind {
            RowKind::Plain => self.has_arrived(row) || discarded(),
            // These rows impose no order, because they are never published or have no key.
            RowKind::Unwanted | RowKind::NoKey => true,
            RowKind::TooLarge | RowKind::Invalid => self.policy != OnPoison::Park || discarded(),
        }
    }

    /// Records that the relay received the producer's acknowledgement of the row.
    pub fn told(&mut self, row: RowId, producer: u32) {
        let stored = self.history(row).stored.iter_mut().rev().find(|stored| stored.by.producer == producer);
        if let Some(stored) = stored {
            stored.told = true;
        }
    }

    /// Allows the process to duplicate each row once, because it no longer remembers its acknowledgements.
    pub fn forget(&mut self, process: u32) {
        for stored in self.histories.iter_mut().flat_map(|history| &mut history.stored) {
            stored.told &= stored.by.process != process;
        }
    }

    /// Forbids duplicates of the rows before `confirmed` in `epoch`. Either a relay confirmed them and shut down
    /// gracefully, or their checkpoint has survived a failover.
    pub fn close(&mut self, log: &SimulatedWal, confirmed: Lsn, epoch: u64) {
        for (row, history) in self.histories.iter_mut().enumerate() {
            if log.rows[row].exists() && log.rows[row].commit_lsn < confirmed && !history.stored.is_empty() {
                history.closed_in = Some(epoch);
            }
        }
    }

    /// Records that the server lost WAL. Every remaining row may be duplicated, because even the epoch may have
    /// reverted.
    pub fn lose(&mut self) {
        self.settled = 0;
        for history in &mut self.histories {
            history.closed_in = None;
            history.stored.iter_mut().for_each(|stored| stored.told = false);
        }
    }

    /// Returns the first unsettled row that would be lost if `lsn` were confirmed.
    pub fn lost_by(&mut self, log: &SimulatedWal, lsn: Lsn) -> Option<RowId> {
        while let Some(transaction) = log.transactions.get(self.settled).filter(|next| next.commit_lsn < lsn) {
            let missing = transaction.rows.clone().find(|row| !self.is_settled(log, *row));
            if missing.is_some() {
                return missing;
            }
            self.settled += 1;
        }
        None
    }

    /// Returns whether the row is unsettled.
    pub fn is_unsettled(&self, log: &SimulatedWal, row: RowId) -> bool {
        !self.is_settled(log, row)
    }

    /// Returns the first unsettled row.
    pub fn missing(&mut self, log: &SimulatedWal) -> Option<RowId> {
        self.lost_by(log, Lsn(u64::MAX))
    }

    /// Returns whether the first unsettled row is a poison row at which a relay must stop.
    pub fn is_stopped_at_poison(&mut self, log: &SimulatedWal) -> bool {
        self.policy == OnPoison::Stop
            && self.missing(log).is_some_and(|row| !matches!(log.rows[row].kind, RowKind::Plain | RowKind::Unwanted))
    }

    /// Returns the number of copies in Kafka, including duplicates.
    pub fn stored_count(&self) -> usize {
        self.histories.iter().map(|history| history.stored.len()).sum()
    }
}
