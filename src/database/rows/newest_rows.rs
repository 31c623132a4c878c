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
/// The size of a sample, as SQL.
const SAMPLED_ROWS: &str = "1000";
/// The number of rows among which marked ones are sought, as SQL.
const SEARCHED_ROWS: &str = "100000";

/// Which of the newest rows are read.
#[derive(Clone, Copy)]
pub(crate) enum Wanted {
    All,
    /// The marked rows, even if many unmarked ones follow them.
    Marked,
}

/// Returns a query for the `columns` of up to a thousand of the newest rows.
pub(crate) fn query(table: &TableFacts, mapping: &Mapping, columns: &str) -> String {
    query_up_to(table, mapping, columns, SAMPLED_ROWS)
}

fn query_up_to(table: &TableFacts, mapping: &Mapping, columns: &str, limit: &str) -> String {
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
        &[
            ("row_columns", columns),
            ("outbox_messages", &table.sql()),
            ("row_id", &id),
            ("outbox_oid", &oid),
            ("row_limit", limit),
        ],
    )
}

/// Reads all columns of those rows that pass the row filter, in the form in which the stream has them.
pub(crate) async fn read(
    connector: &Connector,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
    relation: Arc<Relation>,
    wanted: Wanted,
) -> Result<Vec<Row>, ConnectError> {
    let columns = Vec::from_iter(relation.columns.iter().map(|column| quote_ident(&column.name))).join(", ");
    let filter = if table.own.row_filter.is_empty() { "true" } else { &table.own.row_filter };
    let (limit, is_wanted) = match (wanted, mapping.mark()) {
        (Wanted::Marked, Some(mark)) => (SEARCHED_ROWS, format!("{} IS NOT NULL", mark.value)),
        _ => (SAMPLED_ROWS, "true".to_owned()),
    };
    let newest = query_up_to(facts, mapping, &columns, limit);
    let name = quote_ident(&facts.name);
    let select = format!("SELECT * FROM ({newest}) {name} WHERE ({filter}) AND {is_wanted} LIMIT {SAMPLED_ROWS}");
    let mut reader = TableReader::connect_for_sql(connector, "walpost doctor").await?;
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
