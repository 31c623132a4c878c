//! Tells whether a table can be trusted to have its unpublished rows, which an automatic recovery requires.
//!
//! `walpost.last_rows` holds the key of the last settled row of each table. An application that deletes each row after
//! inserting it, a job that deletes old rows, and `TRUNCATE` all remove that row before or with any later one. walpost's
//! own cleanup removes it too, but never a later one. If cleanup deletes rows, walpost therefore looks the row up while
//! it should still exist, and stores the time from which its absence is expected.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::inserted_by::InsertedBy;
use crate::config::{AfterPublish, Table};
use crate::database::catalog::row_moves::new_rows_are_marked;
use crate::database::catalog::{TableFacts, columns};
use crate::database::rows::creation_time::created_at;
use crate::database::rows::selection::written_since;
use crate::database::state::pre_slot_rows;
use crate::database::state::receipts::SettledRows;
use crate::features::evidence::mode::CleanupMode;
use crate::message::identity::{IdentityColumns, RowKey};
use crate::names::quote_ident;
use crate::pgoutput::oid::{INTEGERS, UUID};
use crate::postgres::Client;
use crate::postgres::query::{self, FromRow, Params, QueryError};
use crate::sql::fill;

/// A lookup must use the index even if the statistics show an empty table. It must not wait for a migration, which
/// would delay the checkpoint, and which may itself be waiting for a recovery.
pub(super) const QUICK: &str = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off; SET LOCAL lock_timeout = '100ms'";

/// The stored last row of a table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct LastRow {
    /// See [`IdentityColumns::signature`].
    key_columns: Vec<(i16, u32)>,
    /// The values of the [`RowKey`], in hexadecimal.
    key: String,
    /// The Unix time from which cleanup may have deleted the row.
    due_at: Option<i64>,
    /// The highest file node of the table and its partitions, and the transaction that stored this note. The statement
    /// sets both.
    file: Option<u32>,
    stored_by: u64,
}

/// Stores and checks the last row of one table and slot.
pub(crate) struct LastRowWatch {
    pub slot: String,
    outbox_name: String,
    pub table: TableFacts,
    identity: IdentityColumns,
    created_at: Option<String>,
    /// The condition that a row is marked, if walpost marks rows.
    has_own_mark: Option<String>,
    /// The age at which walpost deletes published rows.
    pub deletes_after: Option<Duration>,
    /// The due time of the previous row, if the lookup found it.
    previous_due_at: Option<i64>,
}

impl LastRowWatch {
    pub(crate) fn new(table: &Table, facts: &TableFacts) -> LastRowWatch {
        let age = |mode| if let CleanupMode::Delete { older_than } = mode { Some(older_than) } else { None };
        let marks = table.own.after_publish == AfterPublish::Mark && !new_rows_are_marked(facts);
        let mark = pre_slot_rows::mark(table, facts).filter(|_| marks);
        LastRowWatch {
            has_own_mark: mark.map(|mark| format!("{} IS NOT NULL", mark.value)),
            slot: table.postgres.slot.clone(),
            outbox_name: table.postgres.outbox_name().to_owned(),
            table: facts.clone(),
            identity: columns::identity(table, facts),
            created_at: columns::mapping(table, facts).ok().and_then(|mapping| created_at(facts, &mapping)),
            deletes_after: CleanupMode::asked_for(table).into_iter().find_map(age),
            previous_due_at: None,
        }
    }

    fn sql(&self, statement: &str, row: &LastRow) -> String {
        let key = hex::decode(&row.key).unwrap_or_default();
        let columns = self.identity.columns.iter().filter_map(|column| self.table.column(&column.name));
        let terms = columns.zip(key.split(|byte| *byte == 0)).map(|(column, value)| {
            let text =
                format!("convert_from(decode('{}', 'hex'), {})", hex::encode(value), statement!(receipts, encoding));
            format!("{} = {text}::{}", quote_ident(&column.name), column.type_name)
        });
        let created_at = self.created_at.as_deref().filter(|_| self.deletes_after != Some(Duration::ZERO));
        let words = [
            ("outbox_messages", &*self.table.sql()),
            ("is_row", &terms.collect::<Vec<_>>().join(" AND ")),
            ("row_created_at", created_at.unwrap_or("to_timestamp(0)")),
            ("has_own_mark", self.has_own_mark.as_deref().unwrap_or("false")),
            ("is_newer", &written_since(row.stored_by)),
        ];
        fill(statement, &words)
    }

    /// Returns when cleanup deletes the row, or `None` if it never does or the row was not seen in the table.
    async fn look_up(&self, client: &Client, row: &LastRow) -> Result<Option<i64>, QueryError> {
        let Some(age) = self.deletes_after.and_then(|age| i64::try_from(age.as_secs()).ok()) else { return Ok(None) };
        if !self.table.has_primary_key {
            // The lookup could read the whole table.
            return Ok(None);
        }
        let statement = self.sql(statement!(notes, due_at), row);
        match query::read(client, &self.table.sql()).one_with(QUICK, &statement, &[&age]).await {
            // A migration may have locked or changed the table.
            Err(error) if error.sqlstate().is_some() => Ok(self.previous_due_at),
            due_at => due_at,
        }
    }

    /// Returns whether the row of the newest receipt must serve as the last row. If the table had none, a recovery would
    /// attribute the cleanup of that row to another program.
    async fn needs_row_of_receipt(&self, client: &Client, settled: Option<&RowKey>) -> Result<bool, QueryError> {
        let Some(age) = self.deletes_after else { return Ok(false) };
        if age.is_zero() {
            return Ok(true);
        }
        if settled.is_some() {
            return Ok(false);
        }
        Ok(self.parse(&self.read(client).await?).is_none())
    }

    async fn expect_cleanup_of(&mut self, client: &Client, row: LastRow) -> Result<(), QueryError> {
        self.previous_due_at = row.due_at;
        if row.due_at == Some(0) {
            return Ok(());
        }
        if let Some(due_at) = self.look_up(client, &row).await?.filter(|at| row.due_at.is_none_or(|old| *at < old)) {
            let params: Params<'_> = &[&self.slot, &self.table.oid, &row.key, &due_at];
            query::checkpoint(client, "write").execute(statement!(notes, set_due), params).await?;
        }
        Ok(())
    }

    /// Returns the stored last row. A shard that has none uses that of another shard, whose cleanup would otherwise look
    /// like a foreign deletion.
    pub(crate) async fn read(&self, client: &Client) -> Result<serde_json::Value, QueryError> {
        match stored(client, std::slice::from_ref(self)).await?.pop() {
            Some(None) if self.slot != self.outbox_name => {
                let params: Params<'_> = &[&self.outbox_name, &self.table.oid];
                query::checkpoint(client, "read").json(statement!(notes, last_row_of_any_shard), params).await
            }
            row => Ok(serde_json::json!(row)),
        }
    }

    fn parse(&self, stored: &serde_json::Value) -> Option<LastRow> {
        LastRow::deserialize(stored).ok().filter(|row| row.key_columns == self.identity.signature())
    }

    /// Returns the quoted integer column that is first in the primary key, and its value in a row from
    /// [`LastRowWatch::read`].
    pub(crate) fn integer_key(&self, stored: &serde_json::Value) -> Option<(String, i64)> {
        let column = self.table.column(&self.identity.columns.first()?.name)?;
        let key = String::from_utf8(hex::decode(self.parse(stored)?.key).ok()?).ok()?;
        let value = key.split('\0').next()?.parse().ok()?;
        (column.key && INTEGERS.contains(&column.value_type_oid)).then(|| (quote_ident(&column.name), value))
    }

    /// Returns the transaction that stored a row from [`LastRowWatch::read`]. It began after the row had committed.
    pub(super) fn stored_by(&self, stored: &serde_json::Value) -> Option<u64> {
        self.parse(stored).map(|row| row.stored_by)
    }

    /// Evaluates a select list on a row from [`LastRowWatch::read`], if that row exists.
    pub(super) async fn select<T: FromRow>(
        &self,
        client: &Client,
        stored: &serde_json::Value,
        list: &str,
    ) -> Result<Option<T>, QueryError> {
        let Some(row) = self.parse(stored) else { return Ok(None) };
        let select = format!("SELECT {list} {}", self.sql("FROM outbox_messages WHERE is_row LIMIT 1", &row));
        Ok(query::read(client, &self.table.sql()).all_with(QUICK, &select, &[]).await?.pop())
    }

    /// Returns the value of a quoted column in this slot's own last row as an SQL literal, if it is known.
    pub(crate) async fn literal_of(&self, client: &Client, column: &str) -> Result<Option<String>, QueryError> {
        let row = serde_json::json!(stored(client, std::slice::from_ref(self)).await?.pop());
        if let Some((key, value)) = self.integer_key(&row)
            && key == column
        {
            return Ok(Some(value.to_string()));
        }
        Ok(self.select::<Option<String>>(client, &row, &format!("quote_literal({column})")).await?.flatten())
    }

    /// Returns whether the table has a row with this key that meets a condition. The table needs a primary key.
    pub(crate) async fn has_row(&self, client: &Client, key: &RowKey, condition: &str) -> Result<bool, QueryError> {
        let row = LastRow { key: hex::encode(key.values()), ..LastRow::default() };
        let select =
            format!("SELECT EXISTS (SELECT {} AND {condition})", self.sql("FROM outbox_messages WHERE is_row", &row));
        query::read(client, &self.table.sql()).one_with(QUICK, &select, &[]).await
    }

    /// Returns whether the server has counted a deletion from the table.
    pub(crate) async fn has_deletions(&self, client: &Client) -> Result<bool, QueryError> {
        query::read(client, &self.table.sql()).one(statement!(notes, has_deletions), &[&self.table.oid]).await
    }

    /// Returns whether the table's file was replaced, and no last row could show whether that has removed rows.
    pub(crate) async fn may_hide_truncation(&self, client: &Client) -> Result<bool, QueryError> {
        Ok(self.parse(&self.read(client).await?).is_none()
            && query::read(client, &self.table.sql()).one(statement!(notes, has_new_file), &[&self.table.oid]).await?)
    }

    /// Returns whether walpost's own cleanup was due to delete the last row.
    pub(crate) async fn is_due(&self, client: &Client) -> Result<bool, QueryError> {
        let due_at = self.parse(&self.read(client).await?).and_then(|row| row.due_at);
        query::read(client, "the server's clock").one(statement!(notes, is_due), &[&due_at]).await
    }

    /// Returns the reason to doubt that the table has all of its unpublished rows, if there is one.
    pub(crate) async fn missing_rows(&self, client: &Client) -> Result<Option<String>, QueryError> {
        self.missing_rows_since(client, &self.read(client).await?, Some(&self.slot)).await
    }

    /// Does the same for the rows after an earlier result of [`LastRowWatch::read`].
    pub(crate) async fn missing_rows_after(
        &self,
        client: &Client,
        stored: &serde_json::Value,
    ) -> Result<Option<String>, QueryError> {
        self.missing_rows_since(client, stored, None).await
    }

    /// `horizon_of` names the slot whose horizon has passed only settled rows of this table.
    async fn missing_rows_since(
        &self,
        client: &Client,
        stored: &serde_json::Value,
        horizon_of: Option<&str>,
    ) -> Result<Option<String>, QueryError> {
        let name = self.table.sql();
        let table = query::read(client, &name);
        let Some(row) = self.parse(stored) else {
            let has_deletions = self.has_deletions(client).await?;
            return Ok(has_deletions.then(|| format!("rows were deleted from {name}, and may have been unpublished")));
        };
        if self.table.is_ring {
            let params: Params<'_> = &[&self.table.oid, &row.file, &horizon_of];
            if let Some(partition) = table.first::<String>(statement!(ring, truncated_partition), params).await? {
                return Ok(Some(format!(
                    "another program has truncated or rewritten the partition {partition} of {name}, so unpublished rows \
                     may be gone"
                )));
            }
        }
        let statement = self.sql(statement!(notes, is_accounted_for), &row);
        let key_is_unique_forever = self.identity.columns.iter().any(|column| column.type_oid == UUID);
        let params: Params<'_> = &[&self.table.oid, &row.file, &row.due_at, &key_is_unique_forever, &horizon_of];
        let mut is_accounted_for: bool = table.one_with(QUICK, &statement, params).await?;
        if !is_accounted_for && let Some(column) = InsertedBy::read(client, &self.table).await? {
            let is_same_row = format!("({} < {}) IS TRUE", column.sql(), row.stored_by);
            is_accounted_for = self.select(client, stored, &is_same_row).await? == Some(true);
        }
        Ok((!is_accounted_for).then(|| {
            format!("another program may have deleted the last published row of {name}, so later rows may be gone too")
        }))
    }
}

/// Reads the last row of each of a slot's tables.
async fn stored(client: &Client, tables: &[LastRowWatch]) -> Result<Vec<Option<LastRow>>, QueryError> {
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let oids = Vec::from_iter(tables.iter().map(|watch| watch.table.oid));
    let rows: Vec<Option<LastRow>> =
        query::checkpoint(client, "read").json(statement!(notes, read_last_rows), &[&tables[0].slot, &oids]).await?;
    Ok(rows
        .into_iter()
        .zip(tables)
        .map(|(row, watch)| row.filter(|row| row.key_columns == watch.identity.signature()))
        .collect())
}

/// Stores that cleanup will delete the last rows of a slot's tables. This must precede a cleanup with new settings.
pub(crate) async fn expect_cleanup(client: &Client, tables: &mut [LastRowWatch]) -> Result<(), QueryError> {
    if tables.iter().all(|watch| watch.deletes_after.is_none()) {
        return Ok(());
    }
    for (row, watch) in stored(client, tables).await?.into_iter().zip(tables) {
        if let Some(row) = row.filter(|_| watch.deletes_after.is_some()) {
            watch.expect_cleanup_of(client, row).await?;
        }
    }
    Ok(())
}

/// Stores the last rows of a slot's tables. This must precede the receipts of `settled`.
pub(crate) async fn store(
    client: &Client,
    tables: &mut [LastRowWatch],
    settled: &SettledRows,
) -> Result<(), QueryError> {
    let (mut oids, mut rows) = (Vec::new(), Vec::new());
    for watch in tables.iter_mut() {
        let deletes_at_once = watch.deletes_after == Some(Duration::ZERO);
        let last = settled.last_rows.get(&watch.table.oid).filter(|key| watch.identity == *key.columns());
        // A row gets its receipt before it becomes the last row, if an earlier row is still in flight.
        let mut with_receipt = settled.newest_receipt(&watch.identity);
        if with_receipt.is_some() && !watch.needs_row_of_receipt(client, last).await? {
            with_receipt = None;
        }
        let Some(key) = with_receipt.or(last.map(RowKey::values)) else { continue };
        let row = LastRow { key_columns: watch.identity.signature(), key: hex::encode(key), ..LastRow::default() };
        // A single lookup can miss a duplicate that cleanup has deleted, or a row whose commit is not visible yet.
        let found = watch.look_up(client, &row).await?;
        let due_at = found.or(watch.previous_due_at);
        let may_be_cleaned_up = deletes_at_once && with_receipt.is_none();
        watch.previous_due_at = if may_be_cleaned_up { due_at } else { found };
        oids.push(watch.table.oid);
        rows.push(serde_json::json!(LastRow { due_at, ..row }).to_string());
    }
    let Some(LastRowWatch { slot, .. }) = tables.first().filter(|_| !rows.is_empty()) else { return Ok(()) };
    query::checkpoint(client, "write")
        .execute(statement!(notes, write_last_rows), &[slot, &oids, &rows])
        .await
        .map(drop)
}
