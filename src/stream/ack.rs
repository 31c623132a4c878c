//! Determines the watermark, which is the end of the last transaction that has no unsettled row in or before it. No
//! later LSN may be confirmed. A row that Kafka has acknowledged, or that was parked or skipped, counts as delivered.
//!
//! Deliveries finish out of order across partitions. A row gets a [`Ticket`] when it is read. The tickets between the
//! oldest undelivered one and the newest form the *window*, which bounds how much is read ahead. The *watermark*
//! advances only past fully delivered transactions. A keepalive's position is queued like an empty transaction, so it
//! is never confirmed while an earlier transaction is open or in flight.
//!
//! This module uses no clock and performs no I/O. When a session ends, the rows that were delivered above the watermark
//! are passed to the next session as [`DeliveredRows`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::SystemTime;

use crate::kafka::Ticket;
use crate::units::{Lsn, StreamPosition};

mod remembered;

pub use remembered::DeliveredRows;

/// The approximate memory that a row in the window needs in addition to its own bytes, mostly inside librdkafka.
pub const ROW_OVERHEAD: usize = 768;

/// Tracks the rows of one session from the time they are read until they are acknowledged.
#[derive(Debug, Default)]
pub struct AckTracker {
    /// The ticket of `rows[0]`. This is the oldest undelivered ticket, or the next ticket if nothing is in flight.
    oldest: usize,
    rows: VecDeque<InFlightRow>,
    /// The transactions in commit order. The first contains the oldest undelivered row, and the last may be open.
    transactions: VecDeque<PendingTransaction>,
    open: bool,
    watermark: Lsn,
    window_bytes: usize,
    undelivered: usize,
    undelivered_bytes: usize,
}

/// A row in the window.
#[derive(Debug)]
struct InFlightRow {
    ordinal: u32,
    bytes: usize,
    delivered: bool,
}

/// A transaction that the watermark has not passed yet.
#[derive(Debug)]
struct PendingTransaction {
    commit_lsn: Lsn,
    commit_time: SystemTime,
    /// The ordinal below which all rows of the transaction are settled.
    settled: u32,
    /// After the commit was read, this is the first ticket after the transaction, and the position that may be
    /// confirmed when all earlier tickets are delivered.
    end: Option<(usize, Lsn)>,
}

impl AckTracker {
    /// Creates a tracker whose watermark is the confirmed position `start`.
    pub fn new(start: Lsn) -> Self {
        AckTracker { watermark: start, ..AckTracker::default() }
    }

    fn next(&self) -> usize {
        self.oldest + self.rows.len()
    }

    /// Begins a transaction. If the previous one were still open, which the decoder rules out, it would never be
    /// confirmed.
    pub fn begin(&mut self, commit_lsn: Lsn, commit_time: SystemTime) {
        self.open = true;
        self.transactions.push_back(PendingTransaction { commit_lsn, commit_time, settled: 0, end: None });
    }

    /// Assigns a ticket to a row of the open transaction. `ordinal` counts all rows of the transaction from 0,
    /// including those without a ticket. `bytes` is the row's size in the window.
    pub fn row(&mut self, ordinal: u32, bytes: usize) -> Ticket {
        let ticket = Ticket(self.next());
        self.rows.push_back(InFlightRow { ordinal, bytes, delivered: false });
        self.window_bytes += bytes;
        self.undelivered += 1;
        self.undelivered_bytes += bytes;
        ticket
    }

    /// Increases a row's size in the window. This has no effect if the ticket is unknown or already settled.
    pub fn add_bytes(&mut self, ticket: Ticket, bytes: usize) {
        let Some(row) = self.undelivered_row(ticket) else { return };
        row.bytes += bytes;
        self.window_bytes += bytes;
        self.undelivered_bytes += bytes;
    }

    fn undelivered_row(&mut self, ticket: Ticket) -> Option<&mut InFlightRow> {
        let index = ticket.0.checked_sub(self.oldest)?;
        self.rows.get_mut(index).filter(|row| !row.delivered)
    }

    /// Assigns a ticket to a record that does not come from the stream. Nothing that is read later is confirmed before
    /// this record is delivered. This must be called between transactions.
    pub fn standalone(&mut self, bytes: usize, now: SystemTime) -> Ticket {
        self.begin(Lsn::INVALID, now);
        let ticket = self.row(0, bytes);
        self.commit(Lsn::INVALID);
        ticket
    }

    /// Returns the position of a ticket's row, or None if the ticket is not in the window.
    pub fn position(&self, ticket: Ticket) -> Option<StreamPosition> {
        let row = self.rows.get(ticket.0.checked_sub(self.oldest)?)?;
        Some(StreamPosition { commit_lsn: self.transaction(ticket)?.commit_lsn, ordinal: row.ordinal })
    }

    /// Returns the commit time of a ticket's row, or None if its record does not come from the stream.
    pub fn commit_time(&self, ticket: Ticket) -> Option<SystemTime> {
        let transaction = self.transaction(ticket)?;
        if transaction.commit_lsn == Lsn::INVALID { None } else { Some(transaction.commit_time) }
    }

    fn transaction(&self, ticket: Ticket) -> Option<&PendingTransaction> {
        let is_before = |transaction: &PendingTransaction| transaction.end.is_some_and(|(end, _)| end <= ticket.0);
        // A row that has just been read needs no search.
        if self.transactions.iter().rev().nth(1).is_none_or(is_before) {
            return self.transactions.back().filter(|last| !is_before(last));
        }
        self.transactions.get(self.transactions.partition_point(is_before))
    }

    /// Ends the open transaction. `end_lsn` is the end of its commit record, because confirming the commit LSN itself
    /// would make the server send the transaction again.
    pub fn commit(&mut self, end_lsn: Lsn) {
        let next = self.next();
        self.open = false;
        if let Some(transaction) = self.transactions.back_mut() {
            transaction.end = Some((next, end_lsn));
        }
        self.join_last_if_empty();
        self.advance();
    }

    /// Notes that the server has sent everything that committed before `wal_end`. This has no effect inside a
    /// transaction.
    pub fn keepalive(&mut self, wal_end: Lsn) {
        if self.open {
            return;
        }
        if injected_bug!(ConfirmsAKeepalive) {
            self.watermark = self.watermark.max(wal_end);
        }
        match self.transactions.back_mut() {
            // Everything read so far precedes `wal_end`, so that position may be confirmed once those rows are
            // delivered.
            Some(PendingTransaction { end: Some((_, end_lsn)), .. }) => *end_lsn = (*end_lsn).max(wal_end),
            _ => self.watermark = self.watermark.max(wal_end),
        }
    }

    /// Merges the last transaction into the previous one if it is empty. The queue is therefore never longer than the
    /// window, regardless of the number of empty transactions.
    fn join_last_if_empty(&mut self) {
        let count = self.transactions.len();
        if count < 2 {
            return;
        }
        let (Some((before, _)), Some((after, end_lsn))) =
            (self.transactions[count - 2].end, self.transactions[count - 1].end)
        else {
            return;
        };
        if before == after {
            if injected_bug!(ConfirmsAnEmptyTransaction) {
                self.watermark = self.watermark.max(end_lsn);
            }
            self.transactions.pop_back();
            self.transactions[count - 2].end = Some((before, end_lsn));
        }
    }

    /// Settles a row that was acknowledged, parked or skipped, and returns the commit time of its transaction. Returns
    /// None, and changes nothing, if the ticket is unknown or already settled.
    pub fn delivered(&mut self, ticket: Ticket) -> Option<SystemTime> {
        let row = self.undelivered_row(ticket)?;
        row.delivered = true;
        self.undelivered_bytes -= row.bytes;
        self.undelivered -= 1;
        let of =
            self.transactions.partition_point(|transaction| transaction.end.is_some_and(|(end, _)| end <= ticket.0));
        let commit_time = self.transactions.get(of).map(|transaction| transaction.commit_time);
        if injected_bug!(ConfirmsTheHighest)
            && let Some((end, end_lsn)) = self.transactions.get(of).and_then(|transaction| transaction.end)
            && ticket.0 + 1 == end
        {
            self.watermark = self.watermark.max(end_lsn);
        }
        self.advance();
        commit_time
    }

    fn advance(&mut self) {
        loop {
            // The first transaction is completed before the next row is removed, so that the row is attributed to the
            // correct transaction.
            while let Some(PendingTransaction { end: Some((end, end_lsn)), .. }) = self.transactions.front() {
                if *end > self.oldest {
                    break;
                }
                self.watermark = self.watermark.max(*end_lsn);
                self.transactions.pop_front();
            }
            let Some(row) = self.rows.pop_front_if(|row| row.delivered) else { return };
            self.oldest += 1;
            self.window_bytes -= row.bytes;
            if let Some(transaction) = self.transactions.front_mut() {
                transaction.settled = row.ordinal + 1;
            }
        }
    }

    /// Returns whether all earlier rows are settled.
    pub fn is_oldest(&self, ticket: Ticket) -> bool {
        ticket.0 <= self.oldest
    }

    /// Returns the LSN before which every row is settled. It never decreases. `Publisher::confirmable` can be lower.
    pub fn watermark(&self) -> Lsn {
        self.watermark
    }

    /// Returns the number of rows from the oldest undelivered one to the newest, including delivered ones.
    pub fn window_messages(&self) -> usize {
        self.rows.len()
    }

    /// Returns the total size of the rows in the window.
    pub fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    /// Returns the number and total size of the rows that were read but not acknowledged.
    pub fn in_flight(&self) -> (usize, usize) {
        (self.undelivered, self.undelivered_bytes)
    }

    /// Returns whether no transaction is open and no row is in flight.
    pub fn is_idle(&self) -> bool {
        (!self.open || injected_bug!(StopsInATransaction)) && self.rows.is_empty()
    }

    /// Returns the commit time of the oldest transaction that is not completely acknowledged.
    pub fn oldest_commit_time(&self) -> Option<SystemTime> {
        self.transactions.front().map(|transaction| transaction.commit_time)
    }

    /// Returns the commit LSN of that transaction, if it comes from the stream.
    pub fn oldest_commit_lsn(&self) -> Option<Lsn> {
        self.transactions.front().map(|transaction| transaction.commit_lsn).filter(|lsn| *lsn != Lsn::INVALID)
    }

    /// Returns the delivered rows for the next session, which starts at the checkpoint and may read them again.
    pub fn into_remembered(self) -> DeliveredRows {
        let mut transactions = BTreeMap::new();
        let mut rows = self.rows.into_iter().enumerate().map(|(index, row)| (self.oldest + index, row)).peekable();
        for transaction in self.transactions {
            let behind = transaction.end.map_or(usize::MAX, |(end, _)| end);
            let mut delivered = BTreeSet::new();
            while let Some((_, row)) = rows.next_if(|(ticket, _)| *ticket < behind) {
                if row.delivered {
                    delivered.insert(row.ordinal);
                }
            }
            let is_streamed = transaction.commit_lsn != Lsn::INVALID;
            let has_delivered_rows = transaction.settled > 0 || !delivered.is_empty();
            if is_streamed && has_delivered_rows {
                transactions.insert(transaction.commit_lsn, (transaction.settled, delivered));
            }
        }
        DeliveredRows { watermark: self.watermark, transactions, parked_until: Lsn::INVALID }
    }
}

#[cfg(test)]
mod tests;
