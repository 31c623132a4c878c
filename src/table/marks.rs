//! The marks of a polling relay, `published_at`, in the outbox: what `walpost tail --compare` asks for.

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::cleanup::number;
use crate::catalog::{CatalogError, TableFacts};
use crate::message::outbox::{Field, Mapping};
use crate::names::{fill, quote_ident};
use crate::units::Lsn;

/// The columns to go by, as SQL writes them.
#[derive(Clone, Debug)]
pub struct Marks {
    table: String,
    message_id: String,
    message_id_type: String,
    /// A number that grows with the inserts.
    row_id: Option<String>,
    /// NULL where a row is not marked.
    mark: String,
}

impl Marks {
    /// None: the table has no marks, or no id that SQL finds. The row's id counts only where it is a whole number.
    pub fn of(table: &TableFacts, mapping: &Mapping) -> Option<Marks> {
        let field = if mapping.found(Field::MessageId).is_some() { Field::MessageId } else { Field::Id };
        let column = mapping.column(field).and_then(|index| table.columns.get(index));
        Some(Marks {
            table: table.sql(),
            message_id: if column.is_some() { mapping.sql(field)? } else { mapping.message_id_sql()? },
            message_id_type: column.map_or("text", |column| &column.type_name).to_owned(),
            row_id: number(table, mapping).map(|id| quote_ident(&id.name)),
            mark: mapping.mark()?.value.clone(),
        })
    }

    /// The largest id of a row that is there, 0 where there is none. None: ids are no numbers.
    pub async fn last_id(&self, client: &Client) -> Result<Option<i64>, CatalogError> {
        if self.row_id.is_none() {
            return Ok(None);
        }
        let last = self.ask(client, statement!(marks, last_id), &[]).await?;
        Ok(last.first().and_then(|id| id.parse().ok()))
    }

    /// The message ids of marked rows that came after `last_id`, at most a million.
    pub async fn marked_since(&self, client: &Client, last_id: i64) -> Result<Vec<String>, CatalogError> {
        self.ask(client, statement!(marks, marked), &[(&last_id, Type::INT8)]).await
    }

    /// Those of `message_ids` whose rows are there and not marked.
    pub async fn unmarked(&self, client: &Client, message_ids: &[&String]) -> Result<Vec<String>, CatalogError> {
        self.ask(client, statement!(marks, unmarked), &[(&message_ids, Type::TEXT_ARRAY)]).await
    }

    /// Everything that was committed before lies before this position of the log.
    pub async fn flushed(&self, client: &Client) -> Result<Lsn, CatalogError> {
        let what = "how far the log is on disk";
        let flushed = self.ask(client, statement!(parked, flushed), &[]).await?;
        flushed.first().and_then(|lsn| lsn.parse().ok()).ok_or(CatalogError::Missing { what })
    }

    /// The first column of the rows, as text.
    async fn ask(
        &self,
        client: &Client,
        statement: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<String>, CatalogError> {
        let words: [(&str, &str); 5] = [
            ("outbox_messages", &self.table),
            ("message_id", &self.message_id),
            ("message_id_type", &self.message_id_type),
            ("row_id", self.row_id.as_deref().unwrap_or_default()),
            ("published_at", &self.mark),
        ];
        let read = |source| CatalogError::Read { what: "the marks of the polling relay", source };
        let rows = client.query_typed(&fill(statement, &words), params).await.map_err(read)?;
        rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>().map_err(read)
    }
}
