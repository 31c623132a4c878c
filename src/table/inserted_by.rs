//! Uses a column that stores the inserting transaction's id, so that a recovery reads only the pages of the gap. Unlike
//! `xmin`, such a column can be indexed, and survives an UPDATE. It is recognized by its default, whatever its name is.
//!
//! An application can write a false value. A recovery ignores the column if the last published row has one. Otherwise,
//! it also takes the rows with a zero or a NULL, and those with a higher id than that row. Cleanup keeps
//! every other row that the recovery may have missed.

use serde::Deserialize;

use super::evidence::created_at;
use super::recovery::written_since;
use super::scans;
use crate::catalog::TableFacts;
use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::store::checkpoint::COMPARABLE;
use crate::store::receipts::{self, ReceiptAccess};
use crate::units::human_bytes;

/// The column of one table.
#[derive(Debug, Deserialize)]
pub(crate) struct InsertedBy {
    name: String,
    number: i16,
    default_set_by: u32,
    /// Whether the default and the table's entry in the publication are older than the horizon.
    is_reliable: bool,
    /// Whether the rows from before the column have a zero in it.
    has_old_zeros: bool,
    pub is_indexed: bool,
}

impl InsertedBy {
    async fn read(
        client: &Client,
        config: &Settings,
        table: &TableFacts,
        is_new: &str,
    ) -> Result<Option<InsertedBy>, QueryError> {
        if !table.children.is_empty()
            || !table.columns.iter().any(|it| it.has_default && it.type_name == "bigint" && !it.key)
        {
            return Ok(None);
        }
        let words = [("is_new", is_new), ("is_transaction_id", statement!(inserted_by, is_transaction_id))];
        let statement = fill(statement!(inserted_by, column), &words);
        query::read(client, "the table's columns").json(&statement, &[&table.oid, &config.postgres.publication]).await
    }

    /// Returns the column, if every row since `horizon` should have a true value, and its use can be stored.
    pub(crate) async fn since(
        client: &Client,
        config: &Settings,
        table: &TableFacts,
        horizon: u64,
    ) -> Result<Option<InsertedBy>, QueryError> {
        match InsertedBy::read(client, config, table, &written_since(horizon)).await? {
            Some(column) if column.is_reliable && receipts::access(client).await? == ReceiptAccess::Writable => {
                Ok((!column.has_false_values(client, config, table).await?).then_some(column))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the stream has carried a row whose value was not the id of its transaction.
    async fn has_false_values(
        &self,
        client: &Client,
        config: &Settings,
        table: &TableFacts,
    ) -> Result<bool, QueryError> {
        let params: Params<'_> = &[&config.postgres.outbox(), &table.oid, &self.number];
        query::read(client, "walpost.definitions").one(statement!(inserted_by, has_false_values), params).await
    }

    /// Returns the condition for a row that was written after the default was set, but claims to be older than that.
    pub(crate) fn is_false(&self, horizon: u64) -> String {
        let default_age = format!("age('{}'::xid)", self.default_set_by);
        let column = quote_ident(&self.name);
        format!(
            "age(xmin) < {default_age} AND {column} < {horizon}::int8 + age('{horizon}'::xid8::xid) - {default_age}"
        )
    }

    /// Returns the condition for the rows that may have been inserted since `horizon`. `last_id` is the column and the
    /// value of the last published row's ascending key.
    pub(crate) fn condition(&self, horizon: u64, last_id: Option<(String, i64)>) -> String {
        let column = quote_ident(&self.name);
        let mut terms = vec![format!("{column} >= {horizon}"), format!("{column} IS NULL")];
        terms.extend((!self.has_old_zeros).then(|| format!("{column} = 0")));
        terms.extend(last_id.map(|(id, last)| format!("{id} > {last}")));
        terms.join(" OR ")
    }
}

/// Stores that a recovery has trusted the column for the transactions from `horizon` until now.
pub(crate) async fn note_shortcut(
    client: &Client,
    config: &Settings,
    table: &TableFacts,
    horizon: u64,
) -> Result<(), QueryError> {
    let params: Params<'_> =
        &[&config.postgres.outbox(), &table.oid, &horizon.cast_signed(), &COMPARABLE.cast_signed()];
    query::write(client, "walpost.definitions").execute(statement!(inserted_by, note_shortcut), params).await.map(drop)
}

/// Returns an SQL condition for the unmarked rows that a recovery may have missed because of a false value. They cannot
/// be told from older rows that were updated during the gap.
pub(super) async fn is_doubtful(
    client: &Client,
    config: &Settings,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<String>, QueryError> {
    let Some(column) = InsertedBy::read(client, config, table, "false").await? else { return Ok(None) };
    if receipts::access(client).await? == ReceiptAccess::Missing {
        return Ok(None);
    }
    let words = [("outbox_name", &*quote_literal(config.postgres.outbox())), ("outbox_oid", &table.oid.to_string())];
    let words = [
        ("shortcuts", &*fill(statement!(inserted_by, shortcuts), &words)),
        ("row_inserted_by", &quote_ident(&column.name)),
    ];
    let mark = mapping.mark().map_or("NULL", |mark| &mark.value);
    Ok(Some(format!("{mark} IS NULL AND {}", fill(statement!(inserted_by, is_doubtful), &words))))
}

/// If a recovery would read the whole table, this returns its size, and a diagnosis with the missing statements.
pub(crate) async fn full_scan(
    client: &Client,
    config: &Settings,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<(u64, Diagnosis)>, QueryError> {
    let column = InsertedBy::read(client, config, table, "false").await?;
    if column.as_ref().is_some_and(|column| column.is_indexed) {
        return Ok(None);
    }
    let name = table.sql();
    let bytes = scans::table_bytes(client, table).await?;
    let reason = format!("a recovery reads all of {name}, which has about {}", human_bytes(bytes));
    // A payload that is the whole row would include the new column.
    let is_whole_row = mapping.found(Field::Payload).is_some_and(|payload| payload.is_whole_row());
    let remedy = if is_whole_row || !table.children.is_empty() {
        "keep the table small with prune.older_than".to_owned()
    } else {
        statements(table, mapping, column)
    };
    Ok(Some((bytes, Diagnosis::new(reason, remedy))))
}

/// No statement rewrites the table. The old rows get a 1, so that a 0 can only be an application's own value.
fn statements(table: &TableFacts, mapping: &Mapping, existing: Option<InsertedBy>) -> String {
    let name = table.sql();
    let free = if table.has_column("inserted_by") { "walpost_inserted_by" } else { "inserted_by" };
    let column = existing.as_ref().map_or(free.to_owned(), |column| quote_ident(&column.name));
    let time = created_at(table, mapping).and(mapping.column_name(Field::CreatedAt));
    let time = time.map(|time| format!(", {}", quote_ident(time))).unwrap_or_default();
    let index = format!("USING brin ({column}{time}) WITH (autosummarize = on)");
    let mut steps = Vec::from_iter(existing.is_none().then(|| {
        format!("`ALTER TABLE {name} ADD {column} bigint NOT NULL DEFAULT 1, ALTER {column} SET DEFAULT pg_current_xact_id()::text::bigint`")
    }));
    steps.push(scans::index_creation(table, &index));
    format!("as the table's owner, run {}", steps.join(", and then "))
}
