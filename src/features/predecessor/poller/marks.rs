//! Reads the marks that a polling relay sets in the outbox, such as `published_at`, for `walpost tail --compare`.

use crate::database::catalog::TableFacts;
use crate::database::rows::creation_time::created_at;
use crate::database::state::interval::integer_id;
use crate::message::outbox::{Field, Mapping};
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};
use crate::sql::fill;
use crate::units::Lsn;

/// Reads the marks of one table. All fields are SQL fragments.
#[derive(Clone, Debug)]
pub struct PollerMarkReader {
    table: String,
    message_id: String,
    message_id_type: String,
    /// A number that grows with each insert, which is the id or else the creation time.
    row_id: Option<String>,
    /// An expression that is NULL for an unmarked row.
    mark: String,
}

impl PollerMarkReader {
    /// Returns `None` if the table has no mark, or no id that SQL can compute.
    pub fn of(table: &TableFacts, mapping: &Mapping) -> Option<PollerMarkReader> {
        let field = if mapping.found(Field::MessageId).is_some() { Field::MessageId } else { Field::Id };
        let column = mapping.column(field).and_then(|index| table.columns.get(index));
        let micros = |time| format!("CASE WHEN isfinite({time}) THEN (extract(epoch FROM {time}) * 1e6)::int8 END");
        Some(PollerMarkReader {
            table: table.sql(),
            message_id: if column.is_some() { mapping.sql(field)? } else { mapping.message_id_sql()? },
            message_id_type: column.map_or("text", |column| &column.type_name).to_owned(),
            row_id: integer_id(table, mapping).or(created_at(table, mapping).map(micros)),
            mark: mapping.mark()?.value.clone(),
        })
    }

    /// Returns the largest id, or 0 if the table is empty. Returns `None` if no column grows with each insert.
    pub async fn last_id(&self, client: &Client) -> Result<Option<i64>, QueryError> {
        if self.row_id.is_none() {
            return Ok(None);
        }
        let last = self.select(client, statement!(marks, last_id), &[]).await?;
        Ok(last.first().and_then(|id| id.parse().ok()))
    }

    /// Returns the message ids of up to a million marked rows after `last_id`.
    pub async fn marked_since(&self, client: &Client, last_id: i64) -> Result<Vec<String>, QueryError> {
        self.select(client, statement!(marks, marked), &[&last_id]).await
    }

    /// Returns those of `message_ids` whose rows exist and are not marked.
    pub async fn unmarked(&self, client: &Client, message_ids: &[&String]) -> Result<Vec<String>, QueryError> {
        self.select(client, statement!(marks, unmarked), &[&message_ids]).await
    }

    /// Returns a WAL position that is after every transaction that has been committed so far.
    pub(crate) async fn flushed(&self, client: &Client) -> Result<Lsn, QueryError> {
        query::read(client, "the WAL flush position").one(statement!(parked, flushed), &[]).await
    }

    async fn select(&self, client: &Client, statement: &str, params: Params<'_>) -> Result<Vec<String>, QueryError> {
        let words: [(&str, &str); 5] = [
            ("outbox_messages", &self.table),
            ("message_id", &self.message_id),
            ("message_id_type", &self.message_id_type),
            ("row_id", self.row_id.as_deref().unwrap_or_default()),
            ("published_at", &self.mark),
        ];
        query::read(client, "the marks of the polling relay").all(&fill(statement, &words), params).await
    }
}
