//! Asks about the columns with which an application may delay or cancel its events. These questions precede the first
//! storing of a table's mapping, and are never asked again.

use heck::ToSnakeCase as _;

use super::due_rule::DueRule;
use super::{due_zone, newest_rows};
use crate::config::Table;
use crate::database::catalog::due_column::{self, DueColumnFacts};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{self, COLUMN_LISTS, ColumnFacts, TableFacts, columns};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Mapping, known_sibling};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{BOOL, INTEGERS};
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// The search of a large table without an index on its unpublished rows is given up.
const IMPATIENT: &str = "SET LOCAL lock_timeout = '500ms'; SET LOCAL statement_timeout = '3s'";
/// The beginnings of the words that explain a future time otherwise: an expiry, a lease, a lock, a retry, or a change by
/// an application whose clock is in another zone.
const OTHER_MEANINGS: [&str; 17] = [
    "expir",
    "ttl",
    "valid",
    "deadline",
    "timeout",
    "retain",
    "retention",
    "lease",
    "lock",
    "claim",
    "reserv",
    "retr",
    "try",
    "attempt",
    "backoff",
    "updat",
    "modif",
];
const CANCELLATIONS: [&str; 5] = ["cancelled", "canceled", "cancel", "deleted", "revoked"];

/// Returns whether nobody has been asked about the table's columns yet. A match of a pattern follows the earlier ones.
pub(crate) fn is_first_look(table: &Table) -> bool {
    table.is_development || !table.own.columns.stored.has_definition && known_sibling(table).is_none()
}

/// Asks about a column that has a future time in an unpublished row, unless the table has a due column. It reads the
/// newest thousand rows, and then the table for at most three seconds, under the lock of an ordinary `SELECT`.
pub(crate) async fn future_column(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    let mut cases = String::new();
    for column in due_column::candidates(table, facts, &mapping).into_iter().filter(|it| may_be_due_time(it)) {
        if let Some(is_future) = future_condition(client, table, facts, column).await {
            cases += &format!(" WHEN {is_future} THEN {}::text", quote_literal(&column.name));
        }
    }
    if cases.is_empty() {
        return Ok(None);
    }
    let (table_name, column_name) = (facts.sql(), format!("CASE{cases} END"));
    let is_unpublished = mapping.mark().map_or("true".to_owned(), |mark| format!("{} IS NULL", mark.value));
    for rows in [&format!("({}) newest", newest_rows::query(facts, &mapping, "*")), &table_name] {
        let words = [("column_name", &*column_name), ("some_rows", rows), ("is_unpublished", &is_unpublished)];
        let statement = fill(statement!(known_columns, future_column), &words);
        match query::read(client, &table_name).one_with::<Option<String>>(IMPATIENT, &statement, &[]).await {
            Ok(Some(column)) => {
                return Ok(Some(due_column::question(
                    facts,
                    &column,
                    ", because an unpublished row has a future time in it",
                )));
            }
            Ok(None) => {}
            // The time is up, or the role may not read the table, which streaming does not require.
            Err(error) if error.sqlstate().is_some() => break,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn may_be_due_time(column: &ColumnFacts) -> bool {
    let name = column.name.to_snake_case();
    let has_other_meaning = name.split('_').any(|word| OTHER_MEANINGS.iter().any(|start| word.starts_with(start)));
    // Any large number would pass for a time.
    let is_named_like_time = ["_at", "_after", "_until", "_time"].iter().any(|ending| name.ends_with(ending));
    !has_other_meaning && (is_named_like_time || !INTEGERS.contains(&column.value_type_oid))
}

/// Returns the condition under which a row would wait if this were the due column.
async fn future_condition(client: &Client, table: &Table, facts: &TableFacts, column: &ColumnFacts) -> Option<String> {
    let mut table = table.clone();
    table.own.columns.available_at = vec![column.name.clone()];
    let mapping = columns::mapping(&table, facts).ok()?;
    let mut due = DueColumnFacts::of(&table, facts, &mapping)?;
    if due.lacks_zone() {
        // A wrong offset can only raise or omit a question.
        let offset = due_zone::creation_offset(client, facts, &mapping, &due).await.ok()?;
        due.zone = Some(format!("interval '{} s'", offset.unwrap_or(0)));
    }
    Some(DueRule::of_column(&due, facts, &mapping)?.is_future())
}

/// Asks about a column with which the application may cancel a waiting row, unless the row filter names it.
pub(crate) async fn cancelling_column(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    if DueColumnFacts::of(table, facts, &mapping).is_none() {
        return Ok(None);
    }
    let filter = &table.own.row_filter;
    let filtered = RowFilter::columns_in(filter, facts);
    let mut columns = facts.columns.iter().filter(|column| !filtered.contains(&&*column.name));
    let Some(column) = columns.find(|column| may_cancel(column, &mapping)) else { return Ok(None) };
    // An older server has no row filters, so the question would have no answer.
    if catalog::server_version(client).await? < COLUMN_LISTS {
        return Ok(None);
    }
    let name = quote_ident(&column.name);
    let is_kept = if column.value_type_oid == BOOL { format!("{name} IS NOT TRUE") } else { format!("{name} IS NULL") };
    let with_filter = |condition: &str| match filter.is_empty() {
        true => toml::Value::from(condition),
        false => toml::Value::from(format!("({filter}) AND ({condition})")),
    };
    Ok(Some(Diagnosis::new(
        format!("the column {name} of {} may cancel a row that waits for its due time", facts.sql()),
        format!(
            "set route.row_filter = {} to leave such rows out, or route.row_filter = {} to publish them",
            with_filter(&is_kept),
            with_filter(&format!("{is_kept} OR true"))
        ),
    )))
}

fn may_cancel(column: &ColumnFacts, mapping: &Mapping) -> bool {
    let is_mark = mapping.mark().is_some_and(|mark| mark.columns().any(|name| *name == column.name));
    let can_be_unset = column.value_type_oid == BOOL || due_column::is_time(column) && !column.not_null;
    let is_named_so = column.name.to_snake_case().split('_').any(|word| CANCELLATIONS.contains(&word));
    is_named_so && can_be_unset && !is_mark
}
