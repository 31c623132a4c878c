//! Reads and writes `walpost.columns`, which holds the [`KnownColumns`] of each table that has a definition.

use std::collections::HashMap;

use super::DefinitionWriter;
use crate::config::{Columns, KnownColumn, KnownColumns, Settings, Table};
use crate::database::catalog::TableFacts;
use crate::database::encoding;
use crate::message::outbox::{EMPTY_VALUES, Field, MARK, Mapping, known_sibling};
use crate::names::quote_ident;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, ErrorKind, QueryError};
use crate::sql::fill;

const WHAT: &str = "walpost.columns";
/// Neither a migration nor a slow disk may hold up a start for the sake of a sample.
const IMPATIENT: &str = "SET LOCAL lock_timeout = '500ms'; SET LOCAL statement_timeout = '2s'";

/// Returns the stored columns of those tables that have any. A missing privilege is treated like a missing definition.
pub(super) async fn read(
    client: &Client,
    settings: &Settings,
    oids: &[u32],
) -> Result<HashMap<u32, KnownColumns>, QueryError> {
    // In development mode, the columns are detected again at each start.
    if oids.is_empty() || settings.is_development {
        return Ok(HashMap::new());
    }
    let params: Params<'_> = &[&settings.postgres.outbox_name(), &oids];
    let rows = match query::read(client, WHAT).all(statement!(known_columns, read), params).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => Vec::new(),
        rows => rows?,
    };
    let known =
        |(table_oid, Json(columns))| (table_oid, KnownColumns { table_oid, columns, ..KnownColumns::default() });
    Ok(rows.into_iter().map(known).collect())
}

pub(super) async fn read_one(client: &Client, settings: &Settings, oid: u32) -> Result<KnownColumns, QueryError> {
    Ok(read(client, settings, &[oid]).await?.remove(&oid).unwrap_or_default())
}

pub(super) fn numbered(facts: &TableFacts) -> Vec<(i16, String)> {
    facts.columns.iter().map(|column| (column.number, column.name.clone())).collect()
}

/// Gives a table its stored columns, after the changes that `current` shows. `current` is empty if the table is gone.
pub(super) async fn apply(
    client: &Client,
    columns: &mut Columns,
    stored: KnownColumns,
    table_oid: u32,
    current: &[(i16, String)],
) -> Result<(), QueryError> {
    if stored.is_empty() || current.is_empty() {
        columns.known = stored;
        return Ok(());
    }
    let mut known = stored.follow(table_oid, current);
    let inferred = columns.inferred.as_ref().and_then(|it| it.fields.get(Field::AvailableAt.name())?.as_ref());
    for name in columns.available_at.iter().chain(inferred.map(|inferred| &inferred.column)) {
        // A due time matters only until its row has been released.
        let has_just_vanished = known.was_dropped_empty(name) && !stored.was_dropped_empty(name);
        if has_just_vanished
            && has_waiting_rows(client, table_oid).await?
            && let Some(column) = known.find_mut(name)
        {
            column.has_value = Some(true);
        }
    }
    let uses_default_mark = columns.published_at.is_empty() && !columns.optional.contains("published_at");
    if uses_default_mark && known.new_name(MARK).is_some() {
        columns.published_at.push(MARK.to_owned());
    }
    columns.published_at = columns.published_at.iter().map(|entry| known.with_new_names(entry)).collect();
    columns.known = known;
    Ok(())
}

async fn has_waiting_rows(client: &Client, table_oid: u32) -> Result<bool, QueryError> {
    if !encoding::has_table(client, "waiting_rows").await? {
        return Ok(false);
    }
    query::read(client, "walpost.waiting_rows").one(statement!(known_columns, has_waiting_rows), &[&table_oid]).await
}

/// Returns the columns to store, and the names of those that the mapping reads but that nobody has watched so far.
fn to_store(table: &Table, facts: &TableFacts, mapping: &Mapping) -> (KnownColumns, Vec<String>) {
    let before = &table.own.columns.known;
    let mut known = before.follow(facts.oid, &numbered(facts));
    if before.is_empty() {
        let sibling = if table.own.columns.stored.has_definition { None } else { known_sibling(table) };
        for column in &mut known.columns {
            let is_old = |other: &KnownColumn| !other.is_new;
            column.is_new = sibling.is_some_and(|it| !it.columns.known.find(&column.name).is_some_and(is_old));
        }
    }
    let dispensable = mapping.dispensable_columns(&facts.relation(), table);
    let due = mapping.column(Field::AvailableAt);
    let mut unwatched = Vec::new();
    for (index, column) in known.columns.iter_mut().filter(|column| !column.is_dropped).enumerate() {
        let has_value = match column.has_value {
            None if Some(index) == due => Some(false),
            // The relay would miss a value.
            Some(false) if Some(index) != due && !dispensable.contains(&index) => None,
            other => other,
        };
        known.has_changed |= has_value != column.has_value;
        column.has_value = has_value;
        if has_value.is_none() && dispensable.contains(&index) {
            unwatched.push(column.name.clone());
        }
    }
    (known, unwatched)
}

/// Returns whether [`store`] would do nothing.
pub(super) fn is_stored(table: &Table, facts: &TableFacts, mapping: &Mapping) -> bool {
    let (known, unwatched) = to_store(table, facts, mapping);
    !known.has_changed && unwatched.is_empty()
}

/// Stores the table's columns. This must follow its definition, which was stored under `former_oid` until now.
pub(super) async fn store(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
    writer: DefinitionWriter,
    former_oid: Option<u32>,
) -> Result<(), QueryError> {
    let (mut known, unwatched) = to_store(table, facts, mapping);
    let with_values = match writer {
        _ if unwatched.is_empty() => None,
        // The rows of a joining table pass through the stream.
        DefinitionWriter::Join => Some(Vec::new()),
        _ => sample(client, facts, &unwatched).await?,
    };
    if let Some(with_values) = with_values {
        for column in known.columns.iter_mut().filter(|column| unwatched.contains(&column.name)) {
            column.has_value = Some(with_values.contains(&column.name));
        }
        known.has_changed = true;
    }
    if !known.has_changed {
        return Ok(());
    }
    let json = serde_json::json!(known.columns).to_string();
    let params: Params<'_> = &[&table.postgres.outbox_name(), &facts.oid, &json, &former_oid.unwrap_or(facts.oid)];
    query::write(client, WHAT).execute(statement!(known_columns, write), params).await.map(drop)
}

/// Returns those of the columns in which one of the newest thousand rows or the table's statistics show a value. Returns
/// `None` if the table cannot be read at the moment.
async fn sample(client: &Client, facts: &TableFacts, names: &[String]) -> Result<Option<Vec<String>>, QueryError> {
    let texts = Vec::from_iter(names.iter().map(|name| format!("left({}::text, 8)", quote_ident(name)))).join(", ");
    let (table_name, oid) = (facts.sql(), format!("{}::oid", facts.oid));
    let words = [
        ("row_limit", "1000"),
        ("row_columns", &*format!("ARRAY[{texts}]")),
        ("outbox_messages", &table_name),
        ("outbox_oid", &oid),
    ];
    let newest = fill(statement!(polling_relay, newest_by_position), &words);
    let statement = fill(statement!(known_columns, with_values), &[("newest_rows", &newest)]);
    let params: Params<'_> = &[&facts.schema, &facts.name, &EMPTY_VALUES.as_slice(), &names];
    match query::read(client, &table_name).all_with(IMPATIENT, &statement, params).await {
        Err(error) if error.sqlstate().is_some() => Ok(None),
        found => found.map(Some),
    }
}
