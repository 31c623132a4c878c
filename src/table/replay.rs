//! Selects the rows that `walpost replay` publishes. A replay needs no evidence, but it leaves out the rows that must
//! not be sent.

use tokio_postgres::Client;

use super::evidence::InspectedOutbox;
use super::recovery::{self, RowSelection};
use super::unsent::UnsentKind;
use super::{find, order};
use crate::catalog::{ColumnFacts, TableFacts};
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Relation;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::store::interval::integer_id;

/// The user's criteria. A row must meet all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplayFilter {
    /// The earliest creation time, in any form that Postgres accepts.
    pub since: Option<String>,
    /// The creation time before which the selection ends.
    pub until: Option<String>,
    pub ids: Option<(i64, i64)>,
    pub aggregate_type: Option<String>,
    /// A row must have one of these keys, unless the list is empty.
    pub aggregate_ids: Vec<String>,
    /// A row must have one of these message ids, unless the list is empty.
    pub message_ids: Vec<String>,
}

impl ReplayFilter {
    /// Builds the SQL condition. `value` returns the expression of a field as the given SQL type. The error is the
    /// field for which the table has no column.
    fn sql(&self, value: impl Fn(Field, &str) -> Option<String>) -> Result<String, Field> {
        let of = |field, sql_type| value(field, sql_type).ok_or(field);
        let one_of = |texts: &[String]| texts.iter().map(|text| quote_literal(text)).collect::<Vec<_>>().join(", ");
        let mut conditions = vec!["true".to_owned()];
        if let Some(since) = &self.since {
            conditions.push(format!("{} >= {}", of(Field::CreatedAt, "timestamptz")?, quote_literal(since)));
        }
        if let Some(until) = &self.until {
            conditions.push(format!("{} < {}", of(Field::CreatedAt, "timestamptz")?, quote_literal(until)));
        }
        if let Some((first, last)) = self.ids {
            conditions.push(format!("{} BETWEEN {first} AND {last}", of(Field::Id, "bigint")?));
        }
        if let Some(aggregate_type) = &self.aggregate_type {
            conditions.push(format!("{} = {}", of(Field::AggregateType, "text")?, quote_literal(aggregate_type)));
        }
        if !self.aggregate_ids.is_empty() {
            conditions.push(format!("{} IN ({})", of(Field::AggregateId, "text")?, one_of(&self.aggregate_ids)));
        }
        if !self.message_ids.is_empty() {
            conditions.push(format!("{} IN ({})", of(Field::MessageId, "text")?, one_of(&self.message_ids)));
        }
        Ok(conditions.join(" AND "))
    }
}

/// The reasons why rows cannot be selected for a replay.
#[derive(Debug, thiserror::Error)]
pub enum ReplayFilterError {
    #[error(
        "rows of {0} cannot be selected with --ids, because its ids do not have the type integer or bigint; select \
         them with --message, or by another criterion"
    )]
    NoIntegerId(String),
    #[error("no single column identifies the rows of {0}; set columns.id or columns.message_id to such a column")]
    NoId(String),
    #[error(
        "rows of {table} cannot be selected by {name}, because no column is mapped to it or its setting uses a filter; \
         set columns.{name} to a column or a JSON field, or select the rows by another criterion",
        name = .field.name()
    )]
    NoColumn { table: String, field: Field },
    #[error(transparent)]
    Read(#[from] QueryError),
}

/// The rows that a replay publishes.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowsToReplay {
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
pub(crate) struct SkippedRowCounts {
    pub parked: u64,
    pub discarded: u64,
    /// Rows that the publication excludes.
    pub filtered: u64,
}

/// Selects the chosen rows. If `ordering_scope` is given, all later rows for which that SQL expression has the same
/// value are included.
pub(crate) async fn rows(
    client: &Client,
    outbox: &InspectedOutbox,
    choice: &ReplayFilter,
    ordering_scope: Option<&str>,
) -> Result<RowsToReplay, ReplayFilterError> {
    let InspectedOutbox { table, mapping, .. } = outbox;
    let name = table.sql();
    let has_integer_ids = integer_id(table, mapping).is_some();
    if choice.ids.is_some() && !has_integer_ids {
        return Err(ReplayFilterError::NoIntegerId(name));
    }
    let id_column = id_column(table, mapping).ok_or_else(|| ReplayFilterError::NoId(name.clone()))?;
    let row_id = quote_ident(&id_column.name);
    let id_type = if has_integer_ids { "bigint".to_owned() } else { id_column.type_name.clone() };
    let value = |field, sql_type: &str| match field {
        Field::Id => Some(row_id.clone()),
        Field::MessageId => mapping.message_id_sql(),
        _ => mapping.found(field)?.first_value_sql(sql_type),
    };
    let chosen = choice.sql(value).map_err(|field| ReplayFilterError::NoColumn { table: name.clone(), field })?;
    // These forms can use an index.
    let among = |field, texts: &[String]| find::is_among(table, mapping, field, texts).filter(|_| !texts.is_empty());
    let keys = among(Field::AggregateId, &choice.aggregate_ids).unwrap_or_else(|| "true".to_owned());
    let selected = format!(
        "{chosen} AND {keys} AND {}",
        among(Field::MessageId, &choice.message_ids).as_deref().unwrap_or("true")
    );
    let columns = recovery::columns(client, table.oid).await?;
    let order_by = order::of_old_rows(client, table, mapping, &columns, &keys).await?;
    let order_by = order_by.unwrap_or_else(|| recovery::BY_AGE.to_owned());
    let is_concerned = match ordering_scope {
        None => selected,
        Some(_) if choice.aggregate_ids.is_empty() && order_by == row_id => format!(
            "{row_id} >= (SELECT min({row_id}) FROM {name} WHERE {selected}) AND {row_id} <= (SELECT max({row_id}) FROM {name})"
        ),
        Some(_) => keys,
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
    for (id, left_out) in query::read(client, &name).all::<(String, Option<String>)>(&statement, &[]).await? {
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
            condition: Some(&among),
            order_by: Some(&self.order_by),
            mark: None,
            unmarked_only: false,
        };
        selection.sql()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_criteria_are_quoted_and_must_all_match() {
        let choice = ReplayFilter {
            since: Some("2026-12-01'".to_owned()),
            ids: Some((-3, 9)),
            aggregate_ids: vec!["a".to_owned(), "b\\".to_owned()],
            ..ReplayFilter::default()
        };
        let column = |field: Field, sql_type: &str| {
            (field != Field::AggregateType).then(|| format!("{}::{sql_type}", field.name()))
        };
        assert_eq!(
            choice.sql(column).unwrap(),
            "true AND created_at::timestamptz >= '2026-12-01''' AND id::bigint BETWEEN -3 AND 9 AND \
             aggregate_id::text IN ('a', E'b\\\\')"
        );
        let choice = ReplayFilter { aggregate_type: Some("order".to_owned()), ..ReplayFilter::default() };
        assert_eq!(choice.sql(column), Err(Field::AggregateType));
    }
}
