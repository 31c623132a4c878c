//! `walpost.first_rows`: where walpost's rows begin in an outbox. It has not published the earlier rows, which predate its slot or lie in
//! an accepted gap.

use tokio_postgres::Client;

use crate::catalog::{TableFacts, has_own_table};
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

const FIRST_ROWS: &str = "first_rows";
const WHAT: &str = "walpost.first_rows";

/// Where walpost's rows begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRow {
    /// At the start: all existing rows have been published.
    All,
    /// After the existing rows.
    Next,
    /// The same, unless a first row is already recorded.
    NextUnlessKnown,
}

/// The column of [`Field::Id`] in SQL, if it is an integer.
pub fn integer_id(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let id = table.columns.get(mapping.column(Field::Id)?)?;
    matches!(id.type_name.as_str(), "bigint" | "integer").then(|| quote_ident(&id.name))
}

/// The recorded first row.
pub async fn read(client: &Client, outbox: &str, table: &TableFacts) -> Result<Option<i64>, QueryError> {
    if !is_known(client).await? {
        return Ok(None);
    }
    query::read(client, WHAT).first(statement!(first_rows, read), &[&outbox, &table.oid]).await
}

/// Records the first row.
pub async fn note_first_row(
    client: &Client,
    outbox: &str,
    table: &TableFacts,
    mapping: &Mapping,
    first: FirstRow,
) -> Result<(), QueryError> {
    create_if_missing(client, FIRST_ROWS, include_str!("../../sql/005_first_rows.sql")).await?;
    let name = table.sql();
    let row_id: i64 = match (first, integer_id(table, mapping)) {
        (FirstRow::All, _) => 0,
        (_, Some(id)) => {
            query::read(client, &name).one(&format!("SELECT coalesce(max({id})::int8 + 1, 0) FROM {name}"), &[]).await?
        }
        (_, None) => i64::MAX,
    };
    let (query, replace) = (query::write(client, WHAT), first != FirstRow::NextUnlessKnown);
    query.execute(statement!(first_rows, set), &[&outbox, &table.oid, &row_id, &replace]).await.map(drop)
}

/// Whether a first row was ever recorded in this database.
pub async fn is_known(client: &Client) -> Result<bool, QueryError> {
    has_own_table(client, FIRST_ROWS).await
}

/// Creates one of the optional tables of schema `walpost`.
pub(super) async fn create_if_missing(client: &Client, table: &str, script: &str) -> Result<(), QueryError> {
    if !has_own_table(client, table).await? {
        query::to(client, "create", &format!("walpost.{table}")).batch(&format!("{script}{}", grants(table))).await?;
    }
    Ok(())
}

fn grants(table: &str) -> String {
    fill(statement!(setup, record_keepers), &[("kept_table", table)])
}

/// Lets every role that may write checkpoints write first rows. The table must exist.
pub async fn grant(client: &Client) -> Result<(), QueryError> {
    query::to(client, "grant privileges on", WHAT).batch(&grants(FIRST_ROWS)).await
}

/// Removes the first rows of all tables of an outbox.
pub async fn forget(client: &Client, outbox: &str) -> Result<(), QueryError> {
    forget_table(client, outbox, None).await
}

/// The same for one table.
pub async fn forget_table(client: &Client, outbox: &str, table_oid: Option<u32>) -> Result<(), QueryError> {
    if is_known(client).await? {
        query::write(client, WHAT).execute(statement!(first_rows, forget), &[&outbox, &table_oid]).await?;
    }
    Ok(())
}
