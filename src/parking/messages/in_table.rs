//! Finds and reads the large values that stay in the outbox when their messages are parked by reference.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use super::ActionableMessage;
use crate::names::{quote_ident, quote_literal};
use crate::parking::queues::ParkedRow;
use crate::parking::queues::reference::{self, ValueReference};
use crate::pgoutput::decoder::BYTEA_OID;
use crate::postgres::{Client, QueryError, grants_command, query};
use crate::sql::fill;

/// The timeout for reading one value. It is below the control connection's statement timeout, so that a slow value
/// fails only its own message.
const READ_WITHIN: Duration = Duration::from_secs(8);

/// Without an index on its id, or behind a migration's lock, a row must not delay parking for long.
const FIND_WITHIN: &str = "SET LOCAL statement_timeout = '3s'";

/// Truncates `messages` before the second one with a value in the outbox, so that at most one such value is in memory.
pub(super) fn shorten(messages: &mut Vec<ActionableMessage>) {
    let mut of_table = messages.iter().enumerate().filter(|(_, message)| is_in_table(message));
    if let Some((second, _)) = of_table.nth(1) {
        messages.truncate(second);
    }
}

fn is_in_table(message: &ActionableMessage) -> bool {
    match &message.row {
        Some(ParkedRow::Columns(json)) => json.contains("\"in_table\""),
        Some(ParkedRow::Record(details)) => details.in_table.is_some(),
        None => false,
    }
}

/// Reads the values that a message has left in the outbox, or records in the message why they are unavailable.
pub(super) async fn complete(client: &Client, message: &mut ActionableMessage) -> Result<(), QueryError> {
    let json = match message.row.as_ref().filter(|_| is_in_table(message)) {
        None => return Ok(()),
        Some(ParkedRow::Columns(json)) => json,
        Some(ParkedRow::Record(details)) => {
            let Some(reference) = &details.in_table else { return Ok(()) };
            match read(client, reference).await? {
                Ok(value) => message.value = Some(value),
                Err(why) => message.missing = Some(why),
            }
            return Ok(());
        }
    };
    let Ok(mut json) = serde_json::from_str::<serde_json::Value>(json) else { return Ok(()) };
    for (index, column) in columns_of(&mut json).into_iter().flatten().enumerate() {
        let Some(text) = column.get_mut(2) else { continue };
        let Some(reference) = reference::from_json(text) else { continue };
        let value = match read(client, &reference).await? {
            Ok(value) if reference.type_oid == BYTEA_OID => bytea_text(&value),
            Ok(value) => value,
            Err(why) => {
                message.missing = Some(why);
                return Ok(());
            }
        };
        // The value stays out of the JSON. This thread also sends the status updates to Postgres, and escaping and
        // parsing hundreds of megabytes would delay them.
        *text = serde_json::Value::Null;
        message.large_columns.push((index, value));
    }
    message.row = Some(ParkedRow::Columns(json.to_string()));
    Ok(())
}

/// Formats a `bytea` as it appears in the stream.
fn bytea_text(value: &[u8]) -> Bytes {
    let mut text = hex::encode_prefixed(value).into_bytes();
    // `0x` becomes `\x`.
    text[0] = b'\\';
    text.into()
}

/// Replaces each reference in a parked row with null.
pub(super) fn without_values(row: String) -> String {
    if !row.contains("\"in_table\"") {
        return row;
    }
    let Ok(mut json) = serde_json::from_str(&row) else { return row };
    let texts = columns_of(&mut json).into_iter().flatten().filter_map(|column| column.get_mut(2));
    for text in texts.filter(|text| reference::from_json(text).is_some()) {
        *text = serde_json::Value::Null;
    }
    json.to_string()
}

/// Returns the array `[[name, type oid, text], ...]` of a parked row, which may be wrapped in an object with its
/// table's name.
fn columns_of(row: &mut serde_json::Value) -> Option<&mut Vec<serde_json::Value>> {
    match row.get("columns") {
        Some(_) => row.get_mut("columns").and_then(serde_json::Value::as_array_mut),
        None => row.as_array_mut(),
    }
}

/// Returns the reference to a value that this message leaves in the outbox. All its references lead to the same row.
pub(crate) fn reference_of(row: &ParkedRow) -> Option<ValueReference> {
    match row {
        ParkedRow::Record(details) => details.in_table.clone(),
        ParkedRow::Columns(json) if json.contains("\"in_table\"") => {
            let mut json = serde_json::from_str(json).ok()?;
            columns_of(&mut json)?.iter().find_map(|column| reference::from_json(column.get(2)?))
        }
        ParkedRow::Columns(_) => None,
    }
}

/// Returns whether the row, or its table, certainly no longer exists. It does not read the value.
pub(crate) async fn is_gone(client: &Client, reference: &ValueReference) -> Result<bool, QueryError> {
    let Some(is_row) = row_condition(client, reference).await? else { return Ok(false) };
    let table = qualified_table(reference);
    let select = fill(statement!(parked, row_is_gone), &[("outbox_messages", &table), ("is_row", &is_row)]);
    let outbox = query::read(client, "the row of a large message");
    // Dropping the transaction rolls it back.
    let _transaction = outbox.begin(FIND_WITHIN).await?;
    match outbox.one(&select, &[&table]).await {
        Err(error) if error.sqlstate() == Some(SqlState::UNDEFINED_TABLE.code()) => Ok(true),
        // The role may not read the table, or the search has taken too long.
        Err(error) if error.sqlstate().is_some() => Ok(false),
        result => result,
    }
}

fn qualified_table(reference: &ValueReference) -> String {
    format!("{}.{}", quote_ident(&reference.schema), quote_ident(&reference.table))
}

/// Returns the name, the type's OID and the text of each column that identifies the row.
fn key_of(reference: &ValueReference) -> Vec<(String, u32, String)> {
    let ValueReference { id_column, id_type_oid, id, key, .. } = reference;
    if key.is_empty() { vec![(id_column.clone(), *id_type_oid, id.clone())] } else { key.clone() }
}

/// Returns the SQL condition for the row, or `None` if the type of a key column no longer exists.
async fn row_condition(client: &Client, reference: &ValueReference) -> Result<Option<String>, QueryError> {
    let types = query::read(client, "the type of the outbox's id");
    let mut conditions = Vec::new();
    for (name, oid, text) in key_of(reference) {
        let id_type = types.first::<Option<String>>(statement!(parked, type_name), &[&i64::from(oid)]).await?;
        let Some(id_type) = id_type.flatten() else { return Ok(None) };
        conditions.push(format!("{} = {}::text::{id_type}", quote_ident(&name), quote_literal(&text)));
    }
    Ok(Some(conditions.join(" AND ")))
}

/// Reads one value. The outer error concerns the connection or the server, and the inner error concerns only this
/// value.
async fn read(client: &Client, reference: &ValueReference) -> Result<Result<Bytes, String>, QueryError> {
    let ValueReference { schema, table, column, type_oid, bytes, .. } = reference;
    let values: Vec<String> = key_of(reference).iter().map(|(name, _, text)| format!("{name} = {text}")).collect();
    let named = format!("{schema}.{table} with {}", values.join(" and "));
    let outbox = query::read(client, "the value of a parked message");
    let Some(is_row) = row_condition(client, reference).await? else {
        return Ok(Err(format!("the type of the id column no longer exists, so the row in {named} cannot be read")));
    };
    let column = quote_ident(column);
    let value = match *type_oid {
        BYTEA_OID => column,
        _ => fill(statement!(parked, text), &[("payload", &column)]),
    };
    let table = qualified_table(reference);
    let words = [("value", value.as_str()), ("outbox_messages", &table), ("is_row", &is_row)];
    let select = fill(statement!(parked, value), &words);
    Ok(match timeout(READ_WITHIN, outbox.all::<Option<Vec<u8>>>(&select, &[])).await {
        Ok(Ok(rows)) if rows.len() > 1 => Err(format!(
            "its value was left in the outbox because it is large, and there are several rows in {named}: give the \
             other rows another value in that column"
        )),
        Ok(Ok(mut rows)) => rows.pop().flatten().map(Bytes::from).ok_or_else(|| {
            format!("its value was left in the outbox because it is large, and the row in {named} no longer exists")
        }),
        // The table or the column was dropped, or the role may not read it.
        Ok(Err(QueryError::Failed { source, .. }))
            if source.code().is_some_and(|code| !code.code().starts_with("57")) =>
        {
            let error = source.server_message().unwrap_or_default();
            let remedy = format!(
                "check that the table is unchanged. If the relay may not read it, run `{}` as the owner",
                grants_command()
            );
            Err(format!("its value in {named} cannot be read ({error}): {remedy}"))
        }
        Ok(Err(error)) => return Err(error),
        Err(_) => Err(format!("its {bytes} bytes in {named} could not be read within {} s", READ_WITHIN.as_secs())),
    })
}
