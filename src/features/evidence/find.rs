//! Reads the rows that `walpost find` asks for, with what Postgres knows about each. This changes nothing.

use std::sync::Arc;

use serde::Deserialize;

use super::unsent::UnsentKind;
use crate::database::rows::creation_time::created_at;
use crate::database::rows::scans::ScanKind;
use crate::database::rows::{order, selection};
use crate::database::state::pre_slot_rows;
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::Field;
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Row;
use crate::postgres::Client;
use crate::postgres::query::{self, Json, QueryError};
use crate::sql::fill;

/// What Postgres knows about a row. None of it proves that its record is in Kafka.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct TableRowFacts {
    pub created_ms: Option<i64>,
    pub id: Option<String>,
    pub is_marked: bool,
    /// Whether the publication would pass the row with its current values.
    pub is_passed: bool,
    pub is_before_slot: bool,
    /// Whether the row existed when the slot was set up, its table joined, or a gap was accepted.
    pub is_before_interval: bool,
    /// Whether the stored settings or columns have changed since the row was written.
    pub is_before_settings: bool,
    /// Whether the relay has certainly read past the row.
    pub is_confirmed: bool,
    pub is_discarded: bool,
    /// Whether the message was skipped or sent as a dead letter.
    pub is_withheld: bool,
    /// The row's entry in `walpost.waiting_rows`.
    pub waiting: Option<ScheduledRowFacts>,
}

/// What Postgres knows about a row that waits for its due time.
#[derive(Clone, Debug, Deserialize)]
pub struct ScheduledRowFacts {
    pub created_ms: Option<i64>,
    /// A time in the format of RFC 3339, `infinity` or `-infinity`.
    pub available_at: String,
    pub is_due: bool,
    pub is_rejected: bool,
}

/// Reads up to `limit` of the newest rows that meet a condition, as the stream would send them.
pub async fn rows(
    client: &Client,
    version: u32,
    outbox: &InspectedOutbox,
    condition: &str,
    scan: ScanKind,
    limit: i64,
) -> Result<Vec<(Row, TableRowFacts)>, QueryError> {
    let InspectedOutbox { table, mapping, .. } = outbox;
    let name = table.sql();
    let columns = selection::columns(client, table.oid).await?;
    let publication = outbox.publications.iter().find_map(|it| it.facts.clone()).unwrap_or_default();
    let relation = Arc::new(selection::streamed_relation(table, &columns, &publication, version));
    let values = relation.columns.iter().map(|column| value_sql(&column.name));
    let is_confirmed = outbox.horizon(client, false).await?.ok().map(|evidence| evidence.is_confirmed);
    let before_slot = pre_slot_rows::read(client, &outbox.name, table.oid).await?.map(|rows| rows.condition());
    let before_interval =
        outbox.scope.first_id.as_ref().map(|(column, first)| format!("{} < {first}", quote_ident(column)));
    let before_settings = fill(
        statement!(find, is_before_settings),
        &[("outbox_name", &quote_literal(&outbox.name)), ("outbox_oid", &format!("{}::oid", table.oid))],
    );
    let ordering = order::of_old_rows(client, table, mapping, &columns, condition).await?;
    let words = [
        ("outbox_messages", &*name),
        ("is_selected", condition),
        ("column_values", &Vec::from_iter(values).join(", ")),
        ("ordering", ordering.as_deref().unwrap_or(selection::BY_AGE)),
        ("row_created_at", &created_at(table, mapping).unwrap_or_else(|| "NULL::timestamptz".to_owned())),
        ("row_id", &mapping.sql(Field::Id).unwrap_or_else(|| "NULL".to_owned())),
        ("row_mark", mapping.mark().map_or("NULL", |mark| &mark.value)),
        ("row_passes", &outbox.passes()),
        ("row_before_slot", before_slot.as_deref().unwrap_or("false")),
        ("row_before_interval", before_interval.as_deref().unwrap_or("false")),
        ("row_before_settings", &before_settings),
        ("row_confirmed", is_confirmed.as_deref().unwrap_or("false")),
        (
            "row_entry",
            &outbox.waiting_entry(statement!(waiting_rows, entry_facts)).unwrap_or_else(|| "NULL".to_owned()),
        ),
        ("row_discarded", &outbox.is_discarded()),
        ("row_withheld", &outbox.is_unsent(&[UnsentKind::Withheld])),
    ];
    Ok(query::read(client, &name)
        .all_with(scan.settings(), &fill(statement!(find, rows), &words), &[&limit])
        .await?
        .into_iter()
        .map(|(Json(facts), texts)| (Row::from_texts(relation.clone(), texts), facts))
        .collect())
}

/// Returns an expression for the bytes that the stream would send for a column.
pub(crate) fn value_sql(column: &str) -> String {
    let words = [("column_name", &*quote_ident(column)), ("stream_encoding", statement!(receipts, encoding))];
    fill(statement!(find, value), &words)
}
