//! Lists a row that is not due yet, instead of publishing it. Such a row gets no receipt, and holds up no other row.

use super::{PublishObserver, Publisher, PublisherMode};
use crate::message::identity::RowKey;
use crate::message::outbox::{Due, PoisonError, PoisonReason};
use crate::parking::waiting_rows::WaitingRow;
use crate::pgoutput::Row;
use crate::stream::ack::ROW_OVERHEAD;
use crate::units::{Lsn, StreamPosition};

impl<O: PublishObserver> Publisher<'_, O> {
    /// Returns the key by which a row is found in its table.
    pub(crate) fn key_of(&mut self, row: &Row) -> Option<RowKey> {
        self.window.receipts.key(row)
    }

    /// Accepts a row that must wait.
    pub(super) fn list(&mut self, key: RowKey, due: Due, position: StreamPosition) {
        let ticket = self.window.tracker.row(position.ordinal, ROW_OVERHEAD);
        self.window.sink.pass(ticket);
        let commit_lsn = matches!(self.mode, PublisherMode::Session { .. }).then_some(position.commit_lsn);
        self.parking.add_waiting(ticket, position.commit_lsn, WaitingRow { key, due, commit_lsn });
    }

    /// Settles the rows that were listed before the position `flushed`.
    pub(super) fn on_listed(&mut self, flushed: Lsn) {
        for ticket in self.parking.on_listed(flushed) {
            self.window.tracker.delivered(ticket);
        }
        self.rows_settled = true;
    }
}

/// The reason why a row that must wait is unsendable if it has no key.
pub(crate) fn cannot_wait() -> PoisonError {
    let sentence = "the row is not due yet, but it cannot wait, because the stream lacks its primary key; run `walpost \
                    setup`, which adds that key to the publication";
    PoisonError::new(PoisonReason::BadTable, sentence)
}
