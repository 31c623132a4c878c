//! Reads the rows that `walpost find` asks for, with what Postgres knows about each. This changes nothing.

use std::sync::Arc;

use serde::Deserialize;

use super::unsent::UnsentKind;
use crate::database::rows::creation_time::{created_at, in_application_zone, in_default_zone};
use crate::database::rows::order;
use crate::database::rows::scans::ScanKind;
use crate::database::rows::selection::{self, StreamedColumn};
use crate::database::state::pre_slot_rows;
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::Field;
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::{Relation, Row};
use crate::postgres::Client;
use crate::postgres::query::{self, Json, QueryError};
use crate::sql::fill;

/// What Postgres knows about a row. None of it proves that its record is in Kafka.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct TableRowFacts {
    pub created_ms: Option<i64>,
    /// The creation time in the zone of the database, if its column has no zone.
    pub local_created_ms: Option<i64>,
    /// The creation time in `columns.time_zone`, if its column has no zone.
    pub application_created_ms: Option<i64>,
    pub id: Option<String>,
    pub is_marked: bool,
    /// Whether the mark has cancelled the row before its due time.
    pub is_cancelled: bool,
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
    /// Whether a dead letter has had the row's message id.
    pub is_dead_letter: bool,
    pub is_parked: bool,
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
    let query = RowQuery::new(client, version, outbox, condition).await?;
    let table = query::read(client, &query.table);
    // The condition may be a user's.
    let transaction = table.begin("SET TRANSACTION READ ONLY").await?;
    let ordering = order::of_old_rows(client, &outbox.table, &outbox.mapping, &query.columns, condition).await?;
    table.commit(transaction).await?;
    let statement = query.fill(statement!(find, rows), ordering.as_deref().unwrap_or(selection::BY_AGE));
    let rows = table.all_with(scan.settings(), &statement, &[&limit]).await?;
    Ok(rows.into_iter().map(|(Json(facts), texts)| (Row::from_texts(query.relation.clone(), texts), facts)).collect())
}

/// The SQL that reads the selected rows of a table with their facts.
pub(crate) struct RowQuery<'a> {
    pub relation: Arc<Relation>,
    table: String,
    columns: Vec<StreamedColumn>,
    condition: &'a str,
    facts: String,
}

impl<'a> RowQuery<'a> {
    pub(crate) async fn new(
        client: &Client,
        version: u32,
        outbox: &InspectedOutbox,
        condition: &'a str,
    ) -> Result<RowQuery<'a>, QueryError> {
        let table = &outbox.table;
        let columns = selection::columns(client, table.oid).await?;
        let publication = outbox.publications.iter().find_map(|it| it.facts.clone()).unwrap_or_default();
        let relation = Arc::new(selection::streamed_relation(table, &columns, &publication, version));
        Ok(RowQuery { relation, table: table.sql(), columns, condition, facts: facts_sql(client, outbox).await? })
    }

    /// Passes up to `limit` rows to `visit`, in any order. They all come from one snapshot.
    pub(crate) async fn each(
        &self,
        client: &Client,
        scan: ScanKind,
        limit: i64,
        mut visit: impl FnMut(Row, TableRowFacts),
    ) -> Result<(), QueryError> {
        // The statement lasts until its last row has been processed.
        let settings = format!("{}; SET LOCAL statement_timeout = '10min'", scan.settings());
        let statement = self.fill(statement!(find, unordered_rows), "");
        let visit = |(Json(facts), texts)| visit(Row::from_texts(self.relation.clone(), texts), facts);
        query::read(client, &self.table).each_with(&settings, &statement, &[&limit], visit).await
    }

    fn fill(&self, statement: &str, ordering: &str) -> String {
        let values = Vec::from_iter(self.relation.columns.iter().map(|column| value_sql(&column.name)));
        let words = [
            ("outbox_messages", &*self.table),
            ("is_selected", self.condition),
            ("column_values", &values.join(", ")),
            ("ordering", ordering),
            ("row_facts", &self.facts),
        ];
        fill(statement, &words)
    }
}

async fn facts_sql(client: &Client, outbox: &InspectedOutbox) -> Result<String, QueryError> {
    use UnsentKind::{Discarded, Parked, Withheld};
    let InspectedOutbox { table, mapping, .. } = outbox;
    let is_confirmed = outbox.horizon(client, false).await?.ok().map(|evidence| evidence.is_confirmed);
    let before_slot = pre_slot_rows::read(client, &outbox.name, table.oid).await?.map(|rows| rows.condition());
    let before_interval =
        outbox.scope.first_id.as_ref().map(|(column, first)| format!("{} < {first}", quote_ident(column)));
    let own_words = [
        ("outbox_name", &*quote_literal(&outbox.name)),
        ("outbox_oid", &format!("{}::oid", table.oid)),
        ("row_message_id", &mapping.message_id_sql().unwrap_or_else(|| "NULL".to_owned())),
    ];
    // These conditions compute a digest of the row, which is needless while there is no such message.
    let if_any = |kind, condition: String| format!("CASE WHEN ({}) THEN {condition} END", outbox.has_unsent(&[kind]));
    let no_time = || "NULL::timestamptz".to_owned();
    let words = [
        ("row_created_at", &*created_at(table, mapping).unwrap_or_else(no_time)),
        ("row_local_time", &in_default_zone(table, mapping).unwrap_or_else(no_time)),
        ("row_application_time", &in_application_zone(table, mapping).unwrap_or_else(no_time)),
        ("row_id", &mapping.sql(Field::Id).unwrap_or_else(|| "NULL".to_owned())),
        ("row_mark", mapping.mark().map_or("NULL", |mark| &mark.value)),
        ("row_cancelled", &outbox.is_cancelled),
        ("row_passes", &outbox.passes()),
        ("row_before_slot", before_slot.as_deref().unwrap_or("false")),
        ("row_before_interval", before_interval.as_deref().unwrap_or("false")),
        ("row_before_settings", &fill(statement!(find, is_before_settings), &own_words)),
        ("row_confirmed", is_confirmed.as_deref().unwrap_or("false")),
        (
            "row_entry",
            &outbox.waiting_entry(statement!(waiting_rows, entry_facts)).unwrap_or_else(|| "NULL".to_owned()),
        ),
        ("row_discarded", &if_any(Discarded, outbox.is_discarded())),
        ("row_withheld", &if_any(Withheld, outbox.is_unsent(&[Withheld]))),
        ("row_dead_letter", &if_any(Withheld, fill(statement!(find, is_dead_letter), &own_words))),
        ("row_parked", &if_any(Parked, outbox.may_be_unsent(&[Parked]))),
    ];
    Ok(fill(statement!(find, facts), &words))
}

/// Returns an expression for the bytes that the stream would send for a column.
pub(crate) fn value_sql(column: &str) -> String {
    let words = [("column_name", &*quote_ident(column)), ("stream_encoding", statement!(receipts, encoding))];
    fill(statement!(find, value), &words)
}
