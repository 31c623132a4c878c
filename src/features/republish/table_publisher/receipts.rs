//! Writes the receipts of a table's rows while later rows are being published, so that those do not wait for Postgres.

use futures_util::future::BoxFuture;

use crate::database::state::receipts::ReceiptStore;
use crate::features::evidence::last_row::{self, LastRowWatch};
use crate::postgres::Client;
use crate::postgres::query::QueryError;

/// Reading pauses while this many receipts wait for a write to end. That is far below the number that the queue drops.
const BACKLOG_MAX: usize = 50_000;

/// Has at most one write in progress. Without a target, it does nothing.
pub(super) struct ReceiptWriter<'a> {
    target: Option<(&'a Client, ReceiptStore)>,
    /// A write owns this until it has ended.
    last_row: Option<LastRowWatch>,
    write: Option<BoxFuture<'a, Result<Option<LastRowWatch>, QueryError>>>,
}

impl<'a> ReceiptWriter<'a> {
    pub(super) fn new(target: Option<(&'a Client, ReceiptStore)>, last_row: Option<LastRowWatch>) -> ReceiptWriter<'a> {
        ReceiptWriter { target, last_row, write: None }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.write.is_some() && self.target.as_ref().is_some_and(|(_, store)| store.queue.count() >= BACKLOG_MAX)
    }

    /// Continues the current write, or waits for a full batch and writes it. This is cancel safe.
    pub(super) async fn write_next(&mut self) -> Result<(), QueryError> {
        let Some((_, store)) = &self.target else { return std::future::pending().await };
        if self.write.is_none() {
            store.queue.filled().await;
            self.begin_write();
        }
        self.end_write().await
    }

    /// Waits until the connection is free for another transaction. This is cancel safe.
    pub(super) async fn end_write(&mut self) -> Result<(), QueryError> {
        let Some(write) = &mut self.write else { return Ok(()) };
        let result = write.await;
        self.write = None;
        self.last_row = result?;
        Ok(())
    }

    /// Writes all remaining receipts, and returns the watch of the last row.
    pub(super) async fn finish(mut self) -> Result<Option<LastRowWatch>, QueryError> {
        self.end_write().await?;
        self.begin_write();
        self.end_write().await?;
        Ok(self.last_row)
    }

    fn begin_write(&mut self) {
        let Some((client, store)) = self.target.clone() else { return };
        let mut watch = self.last_row.take();
        self.write = Some(Box::pin(async move {
            let settled = store.queue.take_settled();
            last_row::store(client, watch.as_mut_slice(), &settled).await?;
            store.write(client, settled).await?;
            Ok(watch)
        }));
    }
}
