//! What has become of each row, and whether that is what is promised: nothing lost, nothing invented, first arrivals of
//! a key in commit order, no repeat without one of the known causes.

use std::collections::BTreeSet;

use walpost::config::OnPoison;
use walpost::units::Lsn;

use crate::log::{Row, RowId, RowKind, SimulatedWal};

/// Who stored a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordAuthor {
    pub process: u32,
    pub producer: u32,
    /// Of its token.
    pub epoch: u64,
    /// As the log had it, and not from the table.
    pub streamed: bool,
}

#[derive(Debug)]
struct StoredCopy {
    by: RecordAuthor,
    /// Its process was told that it is stored, and knows.
    told: bool,
}

#[derive(Debug, Default)]
struct RowHistory {
    stored: Vec<StoredCopy>,
    /// The broker has refused it for its own sake.
    refused: bool,
    /// It is among the dead letters.
    buried: bool,
    /// A person has decided that it is not published.
    discarded: bool,
    /// The epoch in which everything up to it was confirmed by a relay that ended in order: it never comes again there.
    closed_in: Option<u64>,
}

/// Records the history of each row, and checks it against the guarantees.
pub struct DeliveryLedger {
    histories: Vec<RowHistory>,
    /// Transactions before this one need not be looked at again.
    settled: usize,
    /// What relays do with poison; [`OnPoison::Skip`] once one has run that leaves it out.
    pub policy: OnPoison,
    /// What is set aside in the table.
    pub shelved: BTreeSet<RowId>,
    pub repeats: u64,
}

impl DeliveryLedger {
    pub fn new(policy: OnPoison) -> DeliveryLedger {
        DeliveryLedger { histories: Vec::new(), settled: 0, policy, shelved: BTreeSet::new(), repeats: 0 }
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

    /// Whether Kafka has it, or need not have it.
    fn is_settled(&self, log: &SimulatedWal, row: RowId) -> bool {
        let history = self.histories.get(row);
        let is = |what: fn(&RowHistory) -> bool| history.is_some_and(what);
        let kind = log.rows[row].kind;
        let skipped = self.policy == OnPoison::Skip && (kind == RowKind::NoKey || is(|history| history.refused));
        match kind {
            RowKind::Unwanted => true,
            RowKind::Plain => self.has_arrived(row) || is(|history| history.discarded) || self.shelved.contains(&row),
            RowKind::NoKey | RowKind::TooLarge | RowKind::Invalid => {
                skipped || is(|history| history.buried || history.discarded) || self.shelved.contains(&row)
            }
        }
    }

    /// The broker has refused it alone, or named it.
    pub fn refused(&mut self, row: RowId) {
        self.history(row).refused = true;
    }

    pub fn buried(&mut self, row: RowId) {
        self.history(row).buried = true;
    }

    pub fn discarded(&mut self, row: RowId) {
        self.history(row).discarded = true;
    }

    /// The row is in Kafka's log once more. `excused`: by a request that nobody waits for any more and that cannot be
    /// called back, or from the table, where it may be still when it is published.
    pub fn stored(
        &mut self,
        log: &mut SimulatedWal,
        row: RowId,
        by: RecordAuthor,
        excused: bool,
    ) -> Result<(), String> {
        let Row { kind, lost_in, .. } = log.rows[row];
        if kind != RowKind::Plain {
            return Err(format!("row {row} was published, which is {kind:?}"));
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
            return Err(format!("row {row} is repeated by a process that was told of it: {before:?}, and now {by:?}"));
        }
        if history.closed_in == Some(by.epoch) && !excused {
            return Err(format!("row {row} is repeated although a relay ended in order after it: {by:?}"));
        }
        history.stored.push(StoredCopy { by, told: false });
        if !first {
            self.repeats += 1;
        }
        if first && lost_in.is_none() { self.arrive(log, row) } else { Ok(()) }
    }

    /// Every earlier row of its key must have arrived, or never will.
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

    /// Whether later rows of its key may arrive. One that is parked holds them.
    fn may_be_passed(&self, kind: RowKind, row: RowId) -> bool {
        let discarded = || self.histories.get(row).is_some_and(|history| history.discarded);
        match kind {
            RowKind::Plain => self.has_arrived(row) || discarded(),
            // Without a key there is no order.
            RowKind::Unwanted | RowKind::NoKey => true,
            RowKind::TooLarge | RowKind::Invalid => self.policy != OnPoison::Park || discarded(),
        }
    }

    /// The relay was told that its producer has stored the row.
    pub fn told(&mut self, row: RowId, producer: u32) {
        let stored = self.history(row).stored.iter_mut().rev().find(|stored| stored.by.producer == producer);
        if let Some(stored) = stored {
            stored.told = true;
        }
    }

    /// The process may repeat everything once: it has said why.
    pub fn forget(&mut self, process: u32) {
        for stored in self.histories.iter_mut().flat_map(|history| &mut history.stored) {
            stored.told &= stored.by.process != process;
        }
    }

    /// A relay has ended in order, with everything confirmed that lies before `confirmed`.
    pub fn close(&mut self, log: &SimulatedWal, confirmed: Lsn, epoch: u64) {
        for (row, history) in self.histories.iter_mut().enumerate() {
            if log.rows[row].exists() && log.rows[row].commit_lsn < confirmed && !history.stored.is_empty() {
                history.closed_in = Some(epoch);
            }
        }
    }

    /// The server has lost some of what it had. What is left may all come again: even the epoch may be an earlier one.
    pub fn lose(&mut self) {
        self.settled = 0;
        for history in &mut self.histories {
            history.closed_in = None;
            history.stored.iter_mut().for_each(|stored| stored.told = false);
        }
    }

    /// The first row that the server would not send again to one who confirms `lsn`, and that is not settled.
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

    /// Whether a row is not in Kafka, nor known to need not be there.
    pub fn is_nowhere(&self, log: &SimulatedWal, row: RowId) -> bool {
        !self.is_settled(log, row)
    }

    /// The first row of all that is not settled.
    pub fn missing(&mut self, log: &SimulatedWal) -> Option<RowId> {
        self.lost_by(log, Lsn(u64::MAX))
    }

    /// Whether the first row that is not settled is one at which a relay must stop.
    pub fn stands_at_poison(&mut self, log: &SimulatedWal) -> bool {
        self.policy == OnPoison::Stop
            && self.missing(log).is_some_and(|row| !matches!(log.rows[row].kind, RowKind::Plain | RowKind::Unwanted))
    }

    /// How often rows were stored.
    pub fn stored_count(&self) -> usize {
        self.histories.iter().map(|history| history.stored.len()).sum()
    }
}
