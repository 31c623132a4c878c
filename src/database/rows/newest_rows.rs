//! Reads a bounded sample of a table's newest rows, without reading the rest of the table.

use std::sync::Arc;

use super::reader::TableReader;
use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::state::interval::integer_id;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::pgoutput::{Relation, Row};
use crate::postgres::Connector;
use crate::postgres::connect_error::ConnectError;
use crate::sql::fill;

/// No more rows are read once they have this size.
const BYTES_MAX: usize = 32 << 20;

/// Returns a query for the `columns` of up to a thousand of the newest rows.
pub(crate) fn query(table: &TableFacts, mapping: &Mapping, columns: &str) -> String {
    let first_key = table.columns.iter().position(|column| column.key);
    let id = integer_id(table, mapping).filter(|_| mapping.column(Field::Id) == first_key);
    let statement = match id {
        Some(_) => statement!(polling_relay, newest_by_id),
        None => statement!(polling_relay, newest_by_position),
    };
    let oid = format!("{}::oid", table.oid);
    let id = id.unwrap_or_default();
    fill(
        statement,
        &[("row_columns", columns), ("outbox_messages", &table.sql()), ("row_id", &id), ("outbox_oid", &oid)],
    )
}

/// Reads all columns of those rows that pass the row filter, in the form in which the stream has them.
pub(crate) async fn read(
    connector: &Connector,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
    relation: Arc<Relation>,
) -> Result<Vec<Row>, ConnectError> {
    let columns = Vec::from_iter(relation.columns.iter().map(|column| quote_ident(&column.name))).join(", ");
    let filter = if table.own.row_filter.is_empty() { "true" } else { &table.own.row_filter };
    let newest = query(facts, mapping, &columns);
    let select = format!("SELECT * FROM ({newest}) {} WHERE ({filter})", quote_ident(&facts.name));
    let mut reader = TableReader::connect(connector, "walpost doctor").await?;
    reader.begin().await?;
    reader.limit_lock_waits().await?;
    reader.open(&select, relation).await?;
    reader.fetch().await?;
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < BYTES_MAX
        && let Some(read) = reader.row().await?
    {
        bytes += read.row.frame.len();
        rows.push(read.row);
    }
    // The server logs a connection that ends in a transaction.
    if bytes < BYTES_MAX {
        reader.end().await?;
    }
    Ok(rows)
}
