//! Notices that a polling relay has sent rows that still wait in the slot. That relay takes the oldest rows first, so
//! only the slot's first row is compared with its table. The slot's position never changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::config::{AfterPublish, Outbox};
use crate::database::catalog::checkpoint::HoldingCommand;
use crate::database::catalog::{InspectedTable, Inspection, columns};
use crate::database::rows::table_router::TableRouter;
use crate::database::state::pre_slot_rows;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::predecessor::continuity::may_have_other_records;
use crate::features::predecessor::poller::{TAKE_OVER, can_backfill};
use crate::features::republish::copied_slot::{CopiedSlot, SlotSection, WantedTable};
use crate::message::identity::{IdentityReader, RowKey};
use crate::message::router::TableReadingCommand;
use crate::pgoutput::Row;
use crate::postgres::{Client, Connector};

/// The search delays a first start by at most this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The first row that a slot would send.
pub(crate) struct FirstWaitingRow<'a> {
    source: &'a InspectedTable,
    row: Row,
    key: RowKey,
}

impl<'a> FirstWaitingRow<'a> {
    /// Reads the first row of those `tables` that have a primary key.
    pub(crate) async fn read(
        client: &Client,
        outbox: &Outbox,
        database: &Inspection,
        mut tables: Vec<&'a InspectedTable>,
    ) -> Fallible<Option<FirstWaitingRow<'a>>> {
        let Some(checkpoint) = &database.checkpoint else { return Ok(None) };
        tables.retain(|table| table.facts.has_primary_key);
        if tables.is_empty() {
            return Ok(None);
        }
        let wanted: Vec<WantedTable> = tables
            .iter()
            .map(|table| WantedTable::in_own_slot(table.facts.clone(), table.publication.as_ref()))
            .collect();
        let section = SlotSection {
            slot: &outbox.postgres.slot,
            publications: std::slice::from_ref(&outbox.postgres.publication),
            tables: wanted.iter().collect(),
            messages: None,
            window_bytes: outbox.window.bytes,
            from: checkpoint.confirmed_lsn,
            to: database.identity.flush_lsn,
        };
        let connector = Connector::new(&outbox.postgres)?;
        let Some(row) = CopiedSlot::open(&connector, &section).await?.first_row(client).await? else { return Ok(None) };
        let source = tables.iter().copied().find(|table| tables.len() == 1 || table.facts.oid == row.relation.oid);
        let Some(source) = source else { return Ok(None) };
        let identity = IdentityReader::new(&Arc::new(columns::identity(&source.table, &source.facts)), &row.relation);
        let key = identity.and_then(|identity| identity.read(&row));
        Ok(key.map(|key| FirstWaitingRow { source, row, key }))
    }

    /// Returns whether the table has the row, and it meets an SQL condition there.
    pub(crate) async fn meets(&self, client: &Client, condition: &str) -> Fallible<bool> {
        Ok(LastRowWatch::new(&self.source.table, &self.source.facts).has_row(client, &self.key, condition).await?)
    }

    pub(crate) async fn is_deleted(&self, client: &Client) -> Fallible<bool> {
        Ok(!self.meets(client, "true").await?)
    }

    /// Returns whether the row's topic has another producer's records or cannot be read, or `None` if it has no topic.
    pub(crate) async fn may_have_other_producer(&self, outbox: &Outbox) -> Option<bool> {
        Some(may_have_other_records(outbox, vec![self.topic()?]).await)
    }

    fn topic(&self) -> Option<Arc<str>> {
        let mut router = TableRouter::of_stream(&self.source.table, &self.row.relation).ok()?;
        Some(router.record(&self.row, TableReadingCommand::Backfill).ok()??.topic)
    }
}

/// Returns a diagnosis if the switch from a polling relay that deletes rows lacks its backfill. If the slot or the table
/// cannot be read, the result is `None`.
pub(crate) async fn skipped_backfill(
    client: &Client,
    outbox: &Outbox,
    database: &Inspection,
    tables: &[InspectedTable],
) -> Option<Diagnosis> {
    let checkpoint = database.checkpoint.as_ref()?;
    let is_before_switch = checkpoint.is_unused() && !checkpoint.was_set_by(HoldingCommand::Backfill);
    if !is_before_switch || outbox.is_development || !can_backfill(outbox, tables) {
        return None;
    }
    let mut with_deletions = Vec::new();
    for inspected in tables.iter().filter(|inspected| inspected.table.own.after_publish == AfterPublish::Delete) {
        if LastRowWatch::new(&inspected.table, &inspected.facts).has_deletions(client).await.ok()? {
            with_deletions.push(inspected);
        }
    }
    // No backfill follows a takeover from a connector, or a change of the shards.
    if with_deletions.is_empty() || !pre_slot_rows::is_pending(client, &outbox.postgres.slot).await.ok()? {
        return None;
    }
    let search = timeout(SEARCH_TIMEOUT, Box::pin(FirstWaitingRow::read(client, outbox, database, with_deletions)));
    let Ok(Ok(Some(first))) = search.await else { return None };
    if !first.is_deleted(client).await.ok()? || !first.may_have_other_producer(outbox).await? {
        return None;
    }
    Some(Diagnosis::new(
        format!(
            "rows of {} have been deleted since `walpost setup`, probably by a polling relay that has sent them. \
             walpost would publish them again",
            first.source.facts.sql()
        ),
        format!(
            "{TAKE_OVER}. If nothing has sent the deleted rows, that would lose them, so start once with \
             after_publish = \"keep\" instead"
        ),
    ))
}
