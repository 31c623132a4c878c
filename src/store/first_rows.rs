//! `walpost.first_rows` stores the id at which walpost's rows begin in a table with an integer id. Rows with lower ids
//! predate the slot or lie in an accepted gap, so the horizon does not cover them.

use tokio_postgres::Client;

use super::earlier_rows::{self, RowHashExpression};
use crate::catalog::{TableFacts, has_own_table};
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

const WHAT: &str = "walpost.first_rows";

/// Returns the quoted column of [`Field::Id`], if it is an integer.
pub fn integer_id(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let id = table.columns.get(mapping.column(Field::Id)?)?;
    matches!(id.type_name.as_str(), "bigint" | "integer").then(|| quote_ident(&id.name))
}

/// Returns the recorded first row of a table.
pub async fn read(client: &Client, outbox: &str, table_oid: u32) -> Result<Option<i64>, QueryError> {
    if !is_known(client).await? {
        return Ok(None);
    }
    query::read(client, WHAT).first(statement!(first_rows, read), &[&outbox, &table_oid]).await
}

/// Returns the SQL condition for rows that predate walpost, or `None` if those rows cannot be identified.
pub async fn earlier_rows(
    client: &Client,
    outbox: &str,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<String>, QueryError> {
    Ok(match (read(client, outbox, table.oid).await?, integer_id(table, mapping)) {
        (None | Some(earlier_rows::UNLISTED), _) => None,
        (Some(earlier_rows::LISTED), _) => RowHashExpression::new(outbox, table, mapping).is_earlier(client).await?,
        (Some(first), Some(id)) => Some(format!("{id} < {first}")),
        // Only an earlier release records this for a table without an integer id, after it has published all rows.
        (Some(0), None) => Some("false".to_owned()),
        (Some(_), None) => None,
    })
}

/// Returns a query for the OIDs of partitions that may contain rows from before they were attached.
pub fn attached_partitions(outbox: &str, table_oid: u32) -> String {
    let words = [("outbox_name", quote_literal(outbox)), ("outbox_oid", format!("{table_oid}::oid"))];
    fill(statement!(first_rows, attached), &words.each_ref().map(|(word, value)| (*word, value.as_str())))
}

/// Records that walpost's rows begin after the existing ones. A table without an integer id gets no first row.
pub async fn record(client: &Client, outbox: &str, table: &TableFacts, mapping: &Mapping) -> Result<(), QueryError> {
    let Some(id) = integer_id(table, mapping) else { return forget(client, outbox, Some(table.oid)).await };
    let name = table.sql();
    let next = format!("SELECT coalesce(max({id})::int8 + 1, 0) FROM {name}");
    // A row that a policy hides must not be mistaken for a later one.
    let row_id: i64 = query::read(client, &name).one_with("SET LOCAL row_security = off", &next, &[]).await?;
    query::write(client, WHAT).execute(statement!(first_rows, set), &[&outbox, &table.oid, &row_id]).await.map(drop)
}

/// Removes the first row of one table, or of all tables of an outbox. The horizon then covers none of their rows.
pub async fn forget(client: &Client, outbox: &str, table_oid: Option<u32>) -> Result<(), QueryError> {
    if is_known(client).await? {
        query::write(client, WHAT).execute(statement!(first_rows, forget), &[&outbox, &table_oid]).await?;
    }
    earlier_rows::forget(client, outbox, table_oid).await
}

async fn is_known(client: &Client) -> Result<bool, QueryError> {
    has_own_table(client, "first_rows").await
}
