//! Remembers the tables whose rows from before the slot a relay publishes by itself, until it has done so. These are the
//! tables that walpost's own SQL has created, and those that a relay has found to be new.
//!
//! The notes are rows of `walpost.table_lists`, which earlier releases ignore. See
//! [`NEW_TABLE`](crate::database::encoding::tables::NEW_TABLE).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::Settings;
use crate::database::catalog::TableFacts;
use crate::database::encoding;
use crate::database::state::pre_slot_rows::SlotCreationSnapshot;
use crate::database::state::table_list::RowRange;
use crate::names::quote_literal;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::units::Lsn;

const WHAT: &str = "walpost.table_lists";

/// A table whose rows from before the slot have yet to be published.
#[derive(Debug, Deserialize)]
pub(crate) struct NewTable {
    pub oid: u32,
    publication: String,
    /// The key is the position at which a slot begins.
    slots: BTreeMap<String, RowsBeforeSlot>,
}

/// The rows that a table had in the snapshot of a new slot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RowsBeforeSlot {
    pub snapshot: String,
    pub count: u64,
}

impl NewTable {
    /// Returns a condition that is true only for rows that the slot which begins at `lsn` sends. An UPDATE makes an earlier
    /// row look like one of those, so the condition holds only while all earlier rows are unchanged.
    pub(crate) fn is_in_slot(&self, table: &TableFacts, lsn: Lsn) -> Option<String> {
        let RowsBeforeSlot { snapshot, count } = self.slots.get(&lsn.to_string())?;
        if !snapshot.chars().all(|character| matches!(character, '0'..='9' | ':' | ',')) {
            return None;
        }
        let is_earlier = SlotCreationSnapshot::of(snapshot.clone()).condition();
        Some(format!("NOT ({is_earlier}) AND (SELECT count(*) FROM {} WHERE {is_earlier}) = {count}", table.sql()))
    }
}

/// Returns the first rows of one table. `common` are those of every table of the outbox.
pub(crate) fn first_rows(table: Option<&NewTable>, common: RowRange) -> RowRange {
    match (table, common) {
        (Some(_), RowRange::None) => RowRange::Unmarked,
        _ => common,
    }
}

/// Returns the statement that notes the table with this quoted name.
pub(crate) fn note_statement(settings: &Settings, table: &str) -> String {
    let words =
        [("table_text", &*quote_literal(table)), ("publication_text", &quote_literal(&settings.postgres.publication))];
    fill(statement!(new_tables, note), &words)
}

pub(crate) async fn note(client: &Client, settings: &Settings, table: &TableFacts) -> Result<(), QueryError> {
    query::write(client, WHAT).batch(&note_statement(settings, &table.sql())).await
}

/// Returns the new tables of all outboxes in the database.
pub(crate) async fn all(client: &Client) -> Result<Vec<NewTable>, QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(Vec::new());
    }
    let tables = query::read(client, WHAT).all::<Json<NewTable>>(statement!(new_tables, read), &[]).await?;
    Ok(tables.into_iter().map(|table| table.0).collect())
}

/// Returns the new tables of one outbox. `settings` must not be those of a shard.
pub(crate) async fn of_outbox(client: &Client, settings: &Settings) -> Result<Vec<NewTable>, QueryError> {
    let mut tables = all(client).await?;
    tables.retain(|table| table.publication == settings.postgres.publication);
    Ok(tables)
}

pub(crate) async fn find(client: &Client, oid: u32) -> Result<Option<NewTable>, QueryError> {
    Ok(all(client).await?.into_iter().find(|table| table.oid == oid))
}

pub(crate) async fn add_slot(client: &Client, oid: u32, lsn: Lsn, rows: &RowsBeforeSlot) -> Result<(), QueryError> {
    let rows = serde_json::json!(rows).to_string();
    query::write(client, WHAT).execute(statement!(new_tables, add_slot), &[&oid, &lsn, &rows]).await.map(drop)
}

pub(crate) async fn forget(client: &Client, oid: u32) -> Result<(), QueryError> {
    query::write(client, WHAT).execute(statement!(new_tables, forget), &[&oid]).await.map(drop)
}

pub(crate) async fn forget_outbox(client: &Client, settings: &Settings) -> Result<(), QueryError> {
    for table in of_outbox(client, settings).await? {
        forget(client, table.oid).await?;
    }
    Ok(())
}

/// Tries to become the one session that prepares the outbox's first start, until [`unlock`] or the end of the session.
pub(crate) async fn try_lock(client: &Client, settings: &Settings) -> Result<bool, QueryError> {
    query::to(client, "take", "the lock of the first start")
        .one(statement!(new_tables, lock), &[&settings.postgres.slot])
        .await
}

pub(crate) async fn unlock(client: &Client, settings: &Settings) -> Result<(), QueryError> {
    let query = query::to(client, "release", "the lock of the first start");
    query.execute(statement!(new_tables, unlock), &[&settings.postgres.slot]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    #[test]
    fn a_released_new_table_is_read_and_its_slots_are_written_unchanged() {
        for stored in released::values("new_table") {
            let table: NewTable = serde_json::from_str(stored.text).unwrap();
            assert_eq!(serde_json::json!(table.slots), stored.json()["slots"]);
            assert_eq!(table.publication, "walpost");
        }
    }
}
