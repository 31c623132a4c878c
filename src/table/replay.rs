//! Selects the rows that `walpost replay` publishes again, always among those that are already in Kafka.

use tokio_postgres::Client;

use super::published::{Outbox, PublishedRows};
use super::recovery::{RowSelection, RowsAtRisk};
use crate::catalog::TableFacts;
use crate::message::outbox::Field;
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Relation;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::store::first_rows::integer_id;

/// The user's criteria. A row must meet all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayFilter {
    /// By the time when the row was created, as Postgres reads a time: from this one on.
    pub since: Option<String>,
    /// And before this one.
    pub until: Option<String>,
    pub ids: Option<(i64, i64)>,
    pub aggregate_type: Option<String>,
    /// One of them.
    pub aggregate_ids: Vec<String>,
    /// One of them.
    pub message_ids: Vec<String>,
}

impl ReplayFilter {
    /// As a condition. An error names the field for which the table has no column.
    fn sql(&self, column: impl Fn(Field) -> Option<String>) -> Result<String, Field> {
        let of = |field| column(field).ok_or(field);
        let one_of = |texts: &[String]| texts.iter().map(|text| quote_literal(text)).collect::<Vec<_>>().join(", ");
        let mut conditions = vec!["true".to_owned()];
        if let Some(since) = &self.since {
            conditions.push(format!("{} >= {}::timestamptz", of(Field::CreatedAt)?, quote_literal(since)));
        }
        if let Some(until) = &self.until {
            conditions.push(format!("{} < {}::timestamptz", of(Field::CreatedAt)?, quote_literal(until)));
        }
        if let Some((first, last)) = self.ids {
            conditions.push(format!("{} BETWEEN {first} AND {last}", of(Field::Id)?));
        }
        if let Some(aggregate_type) = &self.aggregate_type {
            conditions.push(format!("{}::text = {}", of(Field::AggregateType)?, quote_literal(aggregate_type)));
        }
        if !self.aggregate_ids.is_empty() {
            conditions.push(format!("{}::text IN ({})", of(Field::AggregateId)?, one_of(&self.aggregate_ids)));
        }
        if !self.message_ids.is_empty() {
            let column = of(Field::MessageId).or_else(|_| of(Field::Id))?;
            conditions.push(format!("{column}::text IN ({})", one_of(&self.message_ids)));
        }
        Ok(conditions.join(" AND "))
    }
}

/// Why rows cannot be chosen so.
#[derive(Debug, thiserror::Error)]
pub enum ReplayFilterError {
    #[error(
        "the ids of {0} are not integers, so its rows cannot be replayed in order; name an integer column with columns.id"
    )]
    NoIntegerId(String),
    #[error("{table} has no column for {}; name it with columns.{}, or choose rows by something else", .field.name(), .field.name())]
    NoColumn { table: String, field: Field },
    #[error(transparent)]
    Read(#[from] QueryError),
}

/// The ids of the chosen rows, in their order. `followed`: with all that came later for the same keys.
pub async fn rows(
    client: &Client,
    outbox: &Outbox,
    published: PublishedRows,
    choice: &ReplayFilter,
    followed: bool,
) -> Result<Vec<i64>, ReplayFilterError> {
    let Outbox { table, mapping, .. } = outbox;
    let name = table.sql();
    let row_id = integer_id(table, mapping).ok_or_else(|| ReplayFilterError::NoIntegerId(name.clone()))?;
    let column = |field| mapping.sql(field);
    let chosen = choice.sql(column).map_err(|field| ReplayFilterError::NoColumn { table: name.clone(), field })?;
    let key = [Field::Topic, Field::AggregateType, Field::AggregateId].into_iter().filter_map(column);
    let key = format!("ROW({})::text", key.collect::<Vec<_>>().join(", "));
    let words: [(&str, &str); 8] = [
        ("outbox_messages", &name),
        ("row_id", &row_id),
        ("row_message_id", &column(Field::MessageId).unwrap_or_else(|| "NULL".to_owned())),
        ("row_key", &key),
        ("is_earlier", &outbox.is_earlier(published)),
        ("chosen", &chosen),
        ("among_them", &outbox.passes()),
        ("followed", if followed { "true" } else { "false" }),
    ];
    let statement = fill(statement!(replay, replayed_rows), &words);
    Ok(query::read(client, &name).all(&statement, &[&published.horizon.to_string()]).await?)
}

/// The statement that reads these rows as the stream would send them. `row_id` is an integer column.
pub fn select(table: &TableFacts, relation: &Relation, row_id: &str, ids: &[i64]) -> String {
    let row_id = quote_ident(row_id);
    let listed = ids.iter().map(i64::to_string).collect::<Vec<_>>().join(",");
    let among = format!("{row_id} = ANY ('{{{listed}}}'::bigint[])");
    let selection = RowSelection {
        table,
        columns: &relation.columns,
        at_risk: RowsAtRisk::All,
        row_filter: Some(&among),
        order_by: Some(&row_id),
        mark: None,
        unmarked_only: false,
    };
    selection.sql()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_for_is_quoted_and_all_of_it_must_be_met() {
        let choice = ReplayFilter {
            since: Some("2026-12-01'".to_owned()),
            ids: Some((-3, 9)),
            aggregate_ids: vec!["a".to_owned(), "b\\".to_owned()],
            ..ReplayFilter::default()
        };
        let column = |field: Field| (field != Field::AggregateType).then(|| field.name().to_owned());
        assert_eq!(
            choice.sql(column).unwrap(),
            "true AND created_at >= '2026-12-01'''::timestamptz AND id BETWEEN -3 AND 9 AND aggregate_id::text IN ('a', E'b\\\\')"
        );
        let choice = ReplayFilter { aggregate_type: Some("order".to_owned()), ..ReplayFilter::default() };
        assert_eq!(choice.sql(column), Err(Field::AggregateType));
    }
}
