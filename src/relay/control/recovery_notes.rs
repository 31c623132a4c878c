//! Keeps the checkpoint's notes up to date, so that a relay can later recover by itself and find phantoms.

use std::time::Duration;

use tokio::time::Instant;

use super::table_watch::is_unchanged;
use crate::config::Outbox;
use crate::database::catalog::InspectedTable;
use crate::database::state::receipts::{ReceiptStore, SettledRows};
use crate::database::state::recovery_note::RecoveryNote;
use crate::database::state::{hosts, notes};
use crate::features::evidence::last_row::{self, LastRowWatch};
use crate::features::phantoms::TopicNoteWriter;
use crate::postgres::query::within;
use crate::postgres::{Client, HostList, QueryError};

/// The hosts of standbys that have left are removed at this interval.
const FORGET_HOSTS_EVERY: Duration = Duration::from_secs(60);

/// Writes the notes of one session.
pub(crate) struct RecoveryNoteWriter {
    hosts: HostList,
    /// The time at which unused hosts were last removed, or `None` until this session has written its note.
    hosts_checked_at: Option<Instant>,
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
            hosts,
            hosts_checked_at: None,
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
        if self.hosts_checked_at.is_none() {
            if !self.note_streaming(client).await? {
                return Ok(());
            }
            last_row::expect_cleanup(client, &mut self.tables).await?;
        }
        if self.hosts_checked_at.is_none_or(|at| at.elapsed() >= FORGET_HOSTS_EVERY) {
            hosts::forget_unused(client, &self.slot, &self.hosts.names).await?;
            self.hosts_checked_at = Some(Instant::now());
        }
        self.topics.write(client, &self.slot).await?;
        last_row::store(client, &mut self.tables, settled).await
    }

    /// Replaces the note, but keeps the hosts that standbys may use. Returns false if the checkpoint does not exist.
    async fn note_streaming(&self, client: &Client) -> Result<bool, QueryError> {
        let mut all = self.hosts.clone();
        if !all.names.is_empty() {
            let stored: Option<RecoveryNote> = notes::read(client, &self.slot, RecoveryNote::KEY).await?;
            let others = stored.and_then(|note| note.hosts).unwrap_or_default();
            all.names.extend(others.into_iter().filter(|host| !self.hosts.names.contains(host)));
        }
        let exists = notes::write(client, &self.slot, RecoveryNote::KEY, &RecoveryNote::streaming(all)).await?;
        hosts::add(client, &self.slot, &self.hosts.names).await?;
        Ok(exists)
    }
}
