//! Finds the outbox rows of parked records, for the facts that a record does not contain. It only reads, and gives up
//! after a short time, because the message id may have no index.

use std::collections::HashMap;

use crate::config::{Converter, Table};
use crate::database::catalog::{self, TableFacts, columns};
use crate::diagnosis::ErrorChainText as _;
use crate::message::outbox::{Field, Mapping};
use crate::message::router::plain_key;
use crate::names::TableName;
use crate::postgres::Client;
use crate::postgres::query::{self, Json, QueryError};
use crate::sql::fill;

const LIMITS: &str = "SET LOCAL statement_timeout = '3s'";

/// An outbox table with its mapping.
pub(super) struct MappedOutbox {
    pub table: TableFacts,
    pub mapping: Mapping,
}

/// The key of a row, and the result of an expression for it.
type EvaluatedRow = (Option<String>, Option<String>);

/// Several rows may have the same message id.
pub(super) type RowsByMessageId = HashMap<String, Vec<EvaluatedRow>>;

impl MappedOutbox {
    /// Returns `None` if the table does not exist or does not match the settings.
    pub(crate) async fn find(client: &Client, table: &Table) -> Result<Option<MappedOutbox>, QueryError> {
        let Ok(name) = TableName::parse(&table.own.name) else { return Ok(None) };
        let Some(facts) = catalog::table(client, &name).await?.found().cloned() else { return Ok(None) };
        Ok(columns::mapping(table, &facts).ok().map(|mapping| MappedOutbox { table: facts, mapping }))
    }

    /// Evaluates `expression` for the rows with these message ids. Returns `None` if they cannot be read.
    pub(crate) async fn evaluate(
        &self,
        client: &Client,
        expression: &str,
        message_ids: &[&str],
    ) -> Option<RowsByMessageId> {
        let MappedOutbox { table, mapping } = self;
        let field = if mapping.found(Field::MessageId).is_some() { Field::MessageId } else { Field::Id };
        // A comparison in the column's own type can use an index, but the ids of other tables may not be valid in it.
        let is_valid = |type_name: &str, id: &str| match type_name {
            "uuid" => id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'),
            "int8" => id.parse::<i64>().is_ok(),
            _ => true,
        };
        let column = mapping.column_name(field).and_then(|name| table.column(name)).filter(|column| column.not_null);
        let (id, id_type) = match column.map(|column| column.type_oid) {
            Some(2950) => (mapping.sql(field)?, "uuid"),
            Some(20 | 21 | 23) => (mapping.sql(field)?, "int8"),
            Some(25 | 1043) => (mapping.sql(field)?, "text"),
            _ => (mapping.message_id_sql()?, "text"),
        };
        let ids: Vec<&str> = message_ids.iter().copied().filter(|id| is_valid(id_type, id)).collect();
        let key = mapping.found(Field::AggregateId).and_then(|key| key.first_value_sql("text"));
        let words: [(&str, &str); 5] = [
            ("outbox_messages", &table.sql()),
            ("row_message_id", &id),
            ("id_type", id_type),
            ("row_key", key.as_deref().unwrap_or("NULL")),
            ("expression", expression),
        ];
        let statement = fill(statement!(parked_moves, outbox_rows), &words);
        let read = query::read(client, "the rows of parked messages");
        let Json::<Vec<(String, _, _)>>(rows) = read
            .one_with(LIMITS, &statement, &[&ids])
            .await
            .inspect_err(|error| tracing::warn!("{}", error.text()))
            .ok()?;
        let mut found = RowsByMessageId::new();
        for (id, key, result) in rows {
            found.entry(id).or_default().push((key, result));
        }
        Some(found)
    }
}

/// Returns the result on which the rows with this message id and this record key agree.
pub(super) fn result_for<'a>(rows: &'a RowsByMessageId, message_id: &str, key: Option<&[u8]>) -> Option<&'a str> {
    let has_key = |of_row: Option<&str>| match (of_row, key) {
        (Some(text), Some(key)) => {
            text.as_bytes() == key
                || plain_key(key).is_some_and(|(_, plain)| plain == text)
                || text.strip_prefix("\\x").is_some_and(|digits| digits == hex::encode(key))
        }
        (of_row, key) => of_row.is_none() && key.is_none(),
    };
    common_result(rows.get(message_id)?.iter().filter(|(of_row, _)| has_key(of_row.as_deref())))
}

/// Returns the result on which all of these rows agree.
pub(super) fn common_result<'a>(rows: impl IntoIterator<Item = &'a EvaluatedRow>) -> Option<&'a str> {
    let mut results = rows.into_iter().map(|(_, result)| result);
    let first = results.next()?;
    results.all(|result| result == first).then_some(first.as_deref()?)
}

/// Returns the value of the key column from which `key` was made. Returns `None` if the converter cannot be reversed.
pub(super) fn column_value(key: &[u8], converter: Option<Converter>, type_oid: u32) -> Option<Vec<u8>> {
    match (converter, type_oid) {
        (None, _) | (Some(Converter::Bytes), 17) => Some(key.to_vec()),
        // These are bytea and numeric.
        (_, 17 | 1700) => None,
        (Some(Converter::Json | Converter::JsonWithSchema), _) => {
            Some(plain_key(key).map_or_else(|| key.to_vec(), |(_, text)| text.into_bytes()))
        }
        _ => Some(key.to_vec()),
    }
}
