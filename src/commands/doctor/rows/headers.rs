//! Warns before the first run about a column that seems to hold headers, but is not published. Values are never shown.

use std::collections::BTreeSet;

use serde_json::Value;

use super::TableSample;
use crate::commands::doctor::CheckResult;
use crate::config::Preset;
use crate::database::catalog::row_moves::used_columns;
use crate::message::outbox::{Field, QuotedBytes, plain_name};
use crate::names::quote_ident;

const NAMES_SHOWN: usize = 10;

pub(super) fn check(sample: &TableSample) -> Option<CheckResult> {
    let replaces_connector = sample.table.own.preset == Some(Preset::EventRouter);
    if !sample.is_before_switch || replaces_connector || sample.mapping.found(Field::Headers).is_some() {
        return None;
    }
    let used = used_columns(&sample.table, &sample.mapping);
    let columns = &sample.facts.columns;
    let index = columns
        .iter()
        .position(|column| plain_name(&column.name).contains("header") && !used.contains(column.name.as_str()))?;
    let column = &columns[index].name;
    let documents = sample.rows.iter().filter_map(|row| serde_json::from_slice::<Value>(&row.row.text(index)?).ok());
    let names: BTreeSet<String> = documents.flat_map(|document| header_names(&document)).collect();
    let shown: Vec<String> =
        names.iter().take(NAMES_SHOWN).map(|name| QuotedBytes(name.as_bytes()).to_string()).collect();
    let examples = if shown.is_empty() { String::new() } else { format!(" ({})", shown.join(", ")) };
    Some(CheckResult::warn(
        "table.headers",
        format!("the column {} of {} seems to hold headers{examples}", quote_ident(column), sample.facts.sql()),
        "walpost does not read this column, so the records would lack these headers",
        format!("set columns.headers = {column:?}, and append |base64 to that name if the values are encoded"),
    ))
}

fn header_names(document: &Value) -> Vec<String> {
    let name =
        |pair: &Value| [&pair["key"], &pair["name"], &pair[0]].into_iter().find_map(Value::as_str).map(str::to_owned);
    match document {
        Value::Object(fields) => fields.keys().cloned().collect(),
        Value::Array(pairs) => pairs.iter().filter_map(name).collect(),
        _ => Vec::new(),
    }
}
