//! Keeps the checkpoint's notes up to date, so that a relay can later recover by itself and find phantoms.

use super::table_watch::is_unchanged;
use crate::config::Outbox;
use crate::database::catalog::InspectedTable;
use crate::database::state::notes;
use crate::database::state::receipts::{ReceiptStore, SettledRows};
use crate::database::state::recovery_note::RecoveryNote;
use crate::features::evidence::last_row::{self, LastRowWatch};
use crate::features::phantoms::TopicNoteWriter;
use crate::postgres::query::within;
use crate::postgres::{Client, HostList, QueryError};

/// Writes the notes of one session.
pub(crate) struct RecoveryNoteWriter {
    /// The note that is still to be written.
    unwritten: Option<RecoveryNote>,
    slot: String,
    tables: Vec<LastRowWatch>,
    topics: TopicNoteWriter,
}

impl RecoveryNoteWriter {
    pub(crate) fn new(
        outbox: &Outbox,
        tables: &[InspectedTable],
        mut hosts: HostList,
        topics: TopicNoteWriter,
    ) -> RecoveryNoteWriter {
        // A development database is reached under several names, and has no copies to guard against.
        if outbox.is_development {
            hosts.names.clear();
        }
        RecoveryNoteWriter {
            unwritten: Some(RecoveryNote::streaming(hosts)),
            topics,
            slot: outbox.postgres.slot.clone(),
            tables: tables.iter().map(|inspected| LastRowWatch::new(&inspected.table, &inspected.facts)).collect(),
        }
    }

    pub(super) fn update(&mut self, outbox: &Outbox, changed: &[InspectedTable]) {
        self.tables.retain(|watch| is_unchanged(watch.table.oid, outbox, changed));
        self.tables.extend(changed.iter().map(|inspected| LastRowWatch::new(&inspected.table, &inspected.facts)));
    }

    /// Writes the last rows, and then the receipts that were queued at the same moment.
    pub(super) async fn write_with_receipts(
        &mut self,
        client: &Client,
        receipts: &ReceiptStore,
    ) -> Result<(), QueryError> {
        let settled = receipts.queue.take_settled();
        within(self.write(client, &settled)).await?;
        within(receipts.write(client, settled)).await
    }

    /// Notes that this relay is streaming, unless that is already done, and stores these last rows.
    pub(super) async fn write(&mut self, client: &Client, settled: &SettledRows) -> Result<(), QueryError> {
        if let Some(note) = &self.unwritten {
            if !notes::write(client, &self.slot, RecoveryNote::KEY, note).await? {
                return Ok(());
            }
            self.unwritten = None;
            last_row::expect_cleanup(client, &mut self.tables).await?;
        }
        self.topics.write(client, &self.slot).await?;
        last_row::store(client, &mut self.tables, settled).await
    }
}
