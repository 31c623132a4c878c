//! Selects the rows that `walpost replay` publishes. A replay needs no evidence, but it leaves out the rows that must
//! not be sent.

use tokio_postgres::Client;

use super::creation_time::Readings;
use super::criteria::{CriteriaError, RowCriteria};
use super::evidence::InspectedOutbox;
use super::order;
use super::recovery::{self, RowSelection};
use super::scans::ScanKind;
use super::unsent::UnsentKind;
use crate::catalog::{ColumnFacts, TableFacts};
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Relation;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::store::interval::integer_id;

/// The reasons why rows cannot be selected for a replay.
#[derive(Debug, thiserror::Error)]
pub enum ReplayFilterError {
    #[error("no single column identifies the rows of {0}; set columns.id or columns.message_id to such a column")]
    NoId(String),
    #[error(transparent)]
    Criteria(#[from] CriteriaError),
    #[error(transparent)]
    Read(#[from] QueryError),
}

/// The rows that a replay publishes.
#[derive(Clone, Debug, Default)]
pub struct RowsToReplay {
    /// Their ids, in the order in which they are published.
    pub ids: Vec<String>,
    /// The ORDER BY list that produces that order.
    order_by: String,
    row_id: String,
    /// The SQL type of `row_id`.
    id_type: String,
    has_integer_ids: bool,
    pub left_out: SkippedRowCounts,
}

/// The numbers of selected rows that a replay does not publish.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct SkippedRowCounts {
    pub parked: u64,
    pub discarded: u64,
    /// Rows that the publication excludes.
    pub filtered: u64,
}

/// Selects the chosen rows. If `ordering_scope` is given, all later rows for which that SQL expression has the same
/// value are included.
pub async fn rows(
    client: &Client,
    outbox: &InspectedOutbox,
    choice: &RowCriteria,
    scan: ScanKind,
    ordering_scope: Option<&str>,
) -> Result<RowsToReplay, ReplayFilterError> {
    let InspectedOutbox { table, mapping, .. } = outbox;
    let name = table.sql();
    let has_integer_ids = integer_id(table, mapping).is_some();
    let id_column = id_column(table, mapping).ok_or_else(|| ReplayFilterError::NoId(name.clone()))?;
    let row_id = quote_ident(&id_column.name);
    let id_type = if has_integer_ids { "bigint".to_owned() } else { id_column.type_name.clone() };
    let chosen = choice.sql(table, mapping, Readings::Either)?;
    let keys = RowCriteria { keys: choice.keys.clone(), ..RowCriteria::default() }.values_sql(table, mapping)?;
    let columns = recovery::columns(client, table.oid).await?;
    let order_by = order::of_old_rows(client, table, mapping, &columns, &keys).await?;
    let order_by = order_by.unwrap_or_else(|| recovery::BY_AGE.to_owned());
    let first_chosen = async |column: &str| {
        // Without OFFSET, Postgres would walk the column's index from the oldest row to the first chosen one.
        let values = format!("(SELECT {column} FROM {name} WHERE {chosen} OFFSET 0) chosen (value)");
        let first = format!("SELECT quote_nullable((SELECT value FROM {values} ORDER BY value LIMIT 1))");
        query::read(client, &name).one_with::<String>(scan.settings(), &first, &[]).await
    };
    let time = mapping.column_name(Field::CreatedAt).map(|time| quote_ident(time));
    let is_concerned = if ordering_scope.is_none() {
        chosen.clone()
    } else if !choice.keys.is_empty() && choice.since.is_none() {
        keys
    } else if has_integer_ids && order_by == row_id {
        format!("{row_id} BETWEEN {} AND (SELECT max({row_id}) FROM {name}) AND {keys}", first_chosen(&row_id).await?)
    } else if let Some(time) = time.filter(|time| order_by == order::by_time(time)) {
        format!("({time} >= {} OR {time} IS NULL) AND {keys}", first_chosen(&time).await?)
    } else {
        keys
    };
    let words = [
        ("is_concerned", &*is_concerned),
        ("outbox_messages", &*name),
        ("row_id", &row_id),
        ("row_key", ordering_scope.unwrap_or("0")),
        ("ordering", &order_by),
        ("chosen", &chosen),
        ("is_passed", &outbox.passes()),
        ("has_no_receipt", &outbox.has_no_receipt(client).await?),
        ("is_parked", &outbox.is_unsent(&[UnsentKind::Parked])),
        ("is_discarded", &outbox.is_discarded()),
        ("followed", if ordering_scope.is_some() { "true" } else { "false" }),
    ];
    let statement = fill(statement!(replay, replayed_rows), &words);
    let mut rows = RowsToReplay { order_by, row_id, id_type, has_integer_ids, ..RowsToReplay::default() };
    for (id, left_out) in
        query::read(client, &name).all_with::<(String, Option<String>)>(scan.settings(), &statement, &[]).await?
    {
        match left_out.as_deref() {
            None => rows.ids.push(id),
            Some("parked") => rows.left_out.parked += 1,
            Some("discarded") => rows.left_out.discarded += 1,
            Some(_) => rows.left_out.filtered += 1,
        }
    }
    Ok(rows)
}

/// Returns the column by which a replay fetches its rows and resumes: an integer id, a primary key of one column, or
/// the message id.
fn id_column<'a>(table: &'a TableFacts, mapping: &Mapping) -> Option<&'a ColumnFacts> {
    let of = |field| table.columns.get(mapping.column(field)?);
    let keys: Vec<&ColumnFacts> = table.columns.iter().filter(|column| column.key).collect();
    let key = keys.first().copied().filter(|_| keys.len() == 1);
    let others = [Field::Id, Field::MessageId].into_iter().filter_map(of).find(|column| column.not_null);
    integer_id(table, mapping).and(of(Field::Id)).or(key).or(others)
}

impl RowsToReplay {
    /// Returns the id after which a replay resumes if it has published nothing yet. Only an integer has a predecessor.
    pub(crate) fn before_first(&self) -> Option<String> {
        let first: i64 = self.ids.first().filter(|_| self.has_integer_ids)?.parse().ok()?;
        Some(first.checked_sub(1)?.to_string()).filter(|id| !self.ids.contains(id))
    }

    /// Skips the rows up to the one with this id, at which an earlier replay ended. Returns false if that row cannot be
    /// found.
    pub(crate) fn resume_after(&mut self, id: &str) -> bool {
        if let (true, Ok(id)) = (self.order_by == self.row_id, id.parse::<i64>()) {
            self.ids.retain(|later| later.parse().is_ok_and(|later: i64| later > id));
            return true;
        }
        let position = self.ids.iter().position(|it| it == id);
        position.map(|position| self.ids.drain(..=position)).is_some()
    }

    /// Returns the statement that reads some of the rows as the stream would send them.
    pub(crate) fn select(&self, table: &TableFacts, relation: &Relation, ids: &[String]) -> String {
        let listed = ids.iter().map(|id| quote_literal(id)).collect::<Vec<_>>().join(",");
        let among = format!("{} = ANY (ARRAY[{listed}]::{}[])", self.row_id, self.id_type);
        let selection = RowSelection {
            table,
            columns: &relation.columns,
            condition: &among,
            order_by: Some(&self.order_by),
            mark: None,
            successors: None,
        };
        selection.sql()
    }
}
