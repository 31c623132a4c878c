//! The horizon is evidence only for an unbroken interval of the stream. `walpost.first_rows` stores where that interval
//! begins in each table, as the value of an integer column. Rows with lower ids predate the slot or lie in a gap.
//!
//! Whatever breaks the stream must call [`end`] before it commits. The boundary never leaves the database: a statement
//! that marks or deletes rows reads it in its own snapshot, together with the horizon.

use serde::{Deserialize, Serialize};

use super::earlier_rows::{self, RowHashExpression};
use crate::config::{Settings, Table};
use crate::database::catalog::{ColumnFacts, TableFacts};
use crate::database::encoding::tables::{LISTED, UNLISTED};
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

mod former;

const WHAT: &str = "walpost.first_rows";

/// The interval of one table.
#[derive(Clone, Debug)]
pub(crate) struct Interval {
    /// An SQL condition that is true for the rows in the interval that exists when the condition is evaluated, and in
    /// its [former intervals](former).
    pub contains: String,
    /// The id column and the first id, as they were when the interval was read. They only decide which rows need
    /// receipts, and are no evidence.
    pub first_id: Option<(String, i64)>,
}

fn is_integer(column: &&ColumnFacts) -> bool {
    matches!(column.type_name.as_str(), "bigint" | "integer")
}

fn id_column<'a>(table: &'a TableFacts, mapping: &Mapping) -> Option<&'a ColumnFacts> {
    table.columns.get(mapping.column(Field::Id)?).filter(is_integer)
}

/// Returns the quoted column of [`Field::Id`], if it is an integer.
pub(crate) fn integer_id(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    id_column(table, mapping).map(|column| quote_ident(&column.name))
}

/// Fills in the placeholders that name the outbox and the table.
fn of_table(statement: &str, outbox_name: &str, table_oid: u32, words: &[(&str, &str)]) -> String {
    let own = [("outbox_name", &*quote_literal(outbox_name)), ("outbox_oid", &format!("{table_oid}::oid"))];
    fill(statement, &[&own, words].concat())
}

/// Returns the first id and the attribute number of its column, which earlier releases did not store.
async fn stored(client: &Client, outbox_name: &str, table_oid: u32) -> Result<Option<(i64, Option<i32>)>, QueryError> {
    query::read(client, WHAT).first(&of_table(statement!(interval, read), outbox_name, table_oid, &[]), &[]).await
}

/// Returns the table's interval, or `None` if the horizon covers none of its rows. The schema must be set up.
pub(crate) async fn read(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<Interval>, QueryError> {
    let outbox_name = table.postgres.outbox_name();
    let Some((first, number)) = stored(client, outbox_name, facts.oid).await? else { return Ok(None) };
    let column = match number {
        Some(number) => facts.columns.iter().find(|column| i32::from(column.number) == number).filter(is_integer),
        None => id_column(facts, mapping).filter(|_| !table.own.columns.stored.id_setting_has_changed),
    };
    let read = of_table(statement!(interval, read), outbox_name, facts.oid, &[]);
    let without_id = |contains| Interval { contains, first_id: None };
    Ok(match (first, column) {
        (UNLISTED, _) => None,
        (LISTED, _) => {
            let is_earlier = RowHashExpression::new(outbox_name, facts, mapping).is_earlier(client).await?;
            is_earlier.map(|is_earlier| without_id(format!("NOT ({is_earlier})")))
        }
        (_, Some(column)) => {
            let id = quote_ident(&column.name);
            let words = [("row_id", &*id), ("id_name", &quote_literal(&column.name)), ("read", &read)];
            let mut contains = of_table(statement!(interval, contains), outbox_name, facts.oid, &words);
            if first > 0 {
                contains = former::extend(client, outbox_name, facts.oid, &id, contains).await?;
            }
            Some(Interval { contains, first_id: Some((column.name.clone(), first)) })
        }
        // The table was empty, or an earlier release has published all of its rows.
        (0, None) => Some(without_id(fill(statement!(interval, contains_all), &[("read", &read)]))),
        (_, None) => None,
    })
}

/// Returns a query for the OIDs of partitions that may contain rows from before they were attached.
pub(crate) fn attached_partitions(outbox_name: &str, table_oid: u32) -> String {
    of_table(statement!(interval, attached), outbox_name, table_oid, &[])
}

/// Begins an interval after the existing rows, unless the table has one. A table without an integer id gets none.
pub(crate) async fn begin(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<(), QueryError> {
    let Some(column) = id_column(facts, mapping) else { return Ok(()) };
    if read(client, table, facts, mapping).await?.is_some() {
        return Ok(());
    }
    let name = facts.sql();
    let next = next_id(facts, column);
    // A row that a policy hides must not be mistaken for a later one.
    let first: i64 = query::read(client, &name).one_with("SET LOCAL row_security = off", &next, &[]).await?;
    set(client, table, facts, column, first).await
}

/// Replaces the interval with one after the existing rows, in a transaction that has turned row security off.
pub(crate) async fn restart(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<(), QueryError> {
    end(client, table.postgres.outbox_name(), Some(facts.oid)).await?;
    let Some(column) = id_column(facts, mapping) else { return Ok(()) };
    let first = query::read(client, &facts.sql()).one(&next_id(facts, column), &[]).await?;
    set(client, table, facts, column, first).await
}

/// Begins an interval for a table that has no row outside the stream. This does not read the table.
pub(crate) async fn begin_with_all_rows(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<(), QueryError> {
    let Some(column) = id_column(facts, mapping) else { return Ok(()) };
    set(client, table, facts, column, 0).await
}

fn next_id(table: &TableFacts, column: &ColumnFacts) -> String {
    format!("SELECT coalesce(max({})::int8 + 1, 0) FROM {}", quote_ident(&column.name), table.sql())
}

async fn set(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    column: &ColumnFacts,
    first: i64,
) -> Result<(), QueryError> {
    let outbox_name = settings.postgres.outbox_name();
    let number = column.number.to_string();
    let words = [("first_id", &*first.to_string()), ("id_number", &number)];
    let statements = [statement!(interval, set), statement!(interval, set_column)];
    // A batch is one transaction.
    query::write(client, WHAT).batch(&of_table(&statements.join(";\n"), outbox_name, table.oid, &words)).await
}

/// Stores the column of an interval that an earlier release has begun, or ends the interval if the column is unknown.
/// This must precede a change of the stored definition, which is the only record of that column.
pub(super) async fn adopt(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<(), QueryError> {
    let outbox_name = table.postgres.outbox_name();
    let Some((1..LISTED, None)) = stored(client, outbox_name, facts.oid).await? else { return Ok(()) };
    let Some(column) = id_column(facts, mapping).filter(|_| !table.own.columns.stored.id_setting_has_changed) else {
        return end(client, outbox_name, Some(facts.oid)).await;
    };
    // The update makes the interval look younger than the partitions that have been attached since it began.
    let update = of_table(
        statement!(interval, set_column),
        outbox_name,
        facts.oid,
        &[("id_number", &column.number.to_string())],
    );
    let update = format!("{update} AND NOT EXISTS ({})", attached_partitions(outbox_name, facts.oid));
    query::write(client, WHAT).batch(&update).await
}

/// Ends the interval of one table, or of all tables of an outbox. The horizon then covers none of their rows. This
/// needs no privileges if there is no interval, so it can be part of any transaction.
pub(crate) async fn end(client: &Client, outbox_name: &str, table_oid: Option<u32>) -> Result<(), QueryError> {
    if query::read(client, WHAT).one(statement!(interval, exists), &[&outbox_name, &table_oid]).await? {
        query::write(client, WHAT).execute(statement!(interval, end), &[&outbox_name, &table_oid]).await?;
        earlier_rows::forget(client, outbox_name, table_oid).await?;
    }
    Ok(())
}

/// Runs `breaking`, which moves the checkpoint past rows that may not be in Kafka or removes it, and ends the intervals
/// of the outbox in the same transaction.
pub(crate) async fn end_with<T>(
    client: &Client,
    outbox_name: &str,
    breaking: impl Future<Output = Result<T, QueryError>>,
) -> Result<T, QueryError> {
    let table = query::write(client, WHAT);
    let transaction = table.begin("").await?;
    end(client, outbox_name, None).await?;
    let value = breaking.await?;
    table.commit(transaction).await?;
    Ok(value)
}

/// An interval that covers no row until it is resumed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SuspendedInterval {
    first_id: i64,
    id_column: Option<i16>,
    /// The transaction that began the interval.
    pub began_by: u32,
    can_resume: bool,
}

/// Suspends the interval of a table, if it has one.
pub(crate) async fn suspend(
    client: &Client,
    outbox_name: &str,
    table_oid: u32,
) -> Result<Option<SuspendedInterval>, QueryError> {
    let words = [("unlisted", &*UNLISTED.to_string()), ("attached", &attached_partitions(outbox_name, table_oid))];
    query::write(client, WHAT).json(&of_table(statement!(interval, suspend), outbox_name, table_oid, &words), &[]).await
}

impl SuspendedInterval {
    /// See [`Interval::first_id`].
    pub(crate) fn first_id(&self, table: &TableFacts) -> Option<(String, i64)> {
        let column = table.columns.iter().find(|column| Some(column.number) == self.id_column).filter(is_integer)?;
        Some((column.name.clone(), self.first_id))
    }

    /// Lets the interval cover its rows again, unless it has ended in the meantime.
    pub(crate) async fn resume(&self, client: &Client, outbox_name: &str, table_oid: u32) -> Result<(), QueryError> {
        if !self.can_resume {
            return Ok(());
        }
        let words = [
            ("first_id", &*self.first_id.to_string()),
            ("unlisted", &UNLISTED.to_string()),
            ("attached", &attached_partitions(outbox_name, table_oid)),
        ];
        query::write(client, WHAT).batch(&of_table(statement!(interval, resume), outbox_name, table_oid, &words)).await
    }
}
