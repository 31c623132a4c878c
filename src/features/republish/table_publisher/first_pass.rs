//! Reads the rows once before they are published, if their treatment depends on later rows.

use std::sync::Arc;

use super::{TablePublisher, ValidatedTable};
use crate::database::rows::reader::{TableReader, TableRow};
use crate::parking::messages::recognition::ParkedRows;
use crate::pgoutput::Relation;
use crate::postgres::ConnectError;
use crate::units::StreamPosition;

impl TablePublisher<'_> {
    /// Opens the reader's cursor. If messages are parked, a first pass finds the row with which each queue begins,
    /// because the earlier rows of its key must not wait behind it.
    pub(crate) async fn open(
        &mut self,
        source: &mut ValidatedTable<'_>,
        reader: &mut TableReader,
        select: &str,
        relation: Arc<Relation>,
    ) -> Result<(), ConnectError> {
        if !self.parked_rows.has_heads() {
            return reader.open(select, relation).await;
        }
        reader.open_for_two_passes(select, relation).await?;
        let mut number = self.rows_read;
        while !reader.is_at_end() {
            reader.fetch().await?;
            while let Some(TableRow { row, .. }) = reader.row().await? {
                number += 1;
                let describe = || source.layout.describe(&row, &mut source.router, self.origin);
                if let Some(scope) = self.parked_rows.head_of(&source.layout.message_id(&row), describe)
                    && self.parking.queues.has(scope)
                {
                    self.parking.queues.open(scope);
                    self.coming_queues.push_back((number, scope.clone()));
                }
            }
        }
        reader.rewind().await
    }

    /// Opens the reader's cursor on the rows of a gap, all of which go into the table's queue. They end with the last row
    /// that is not among those `streamed`. Omitting an earlier row would put it behind its successors.
    pub(crate) async fn open_gap(
        &mut self,
        source: &mut ValidatedTable<'_>,
        reader: &mut TableReader,
        select: &str,
        relation: Arc<Relation>,
        mut streamed: ParkedRows,
    ) -> Result<(), ConnectError> {
        self.parking.queues.hold(source.layout.scope.clone(), StreamPosition::default());
        reader.open_for_two_passes(select, relation).await?;
        let mut number = self.rows_read;
        self.last_wanted = number;
        while !reader.is_at_end() {
            reader.fetch().await?;
            while let Some(TableRow { row, .. }) = reader.row().await? {
                number += 1;
                let describe = || source.layout.describe(&row, &mut source.router, self.origin);
                match streamed.take(&source.layout.message_id(&row), describe) {
                    Some(parked_as) => self.missing_receipts.extend(parked_as.map(|name| (number, name))),
                    None => {
                        self.last_wanted = number;
                        self.missing_receipts.clear();
                    }
                }
            }
        }
        reader.rewind().await
    }
}
