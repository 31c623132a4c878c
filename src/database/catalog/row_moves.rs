//! Detects updates that move a row to another partition. In the WAL, such an UPDATE is a DELETE and an INSERT, and the
//! INSERT looks like a new row. If new rows have no value in [`MARK`], that column identifies a moved row, so it is
//! added to the publication of a table whose rows may move.

use std::collections::BTreeSet;

use super::TableFacts;
use crate::config::Table;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, MARK, Mapping};
use crate::names::quote_ident;

/// Returns whether new rows have a value in [`MARK`], for example because it is the time of the event. The column then
/// cannot identify a moved row, and every INSERT is published.
pub(crate) fn new_rows_are_marked(table: &TableFacts) -> bool {
    table.columns.iter().any(|column| column.name == MARK && (column.not_null || column.has_default))
}

/// Returns those of a table's [`TableFacts::moving_columns`] that may be updated. The columns that make up an event are
/// assumed never to change.
pub(crate) fn moving_columns<'a>(columns: &'a [String], used: &BTreeSet<&str>) -> Vec<&'a str> {
    columns.iter().map(String::as_str).filter(|column| *column == MARK || !used.contains(column)).collect()
}

/// Like [`moving_columns`], but takes the used columns from the settings and the mapping.
pub(crate) fn moving_columns_of<'a>(columns: &'a [String], table: &Table, mapping: &Mapping) -> Vec<&'a str> {
    if columns.is_empty() { Vec::new() } else { moving_columns(columns, &used_columns(table, mapping)) }
}

/// Returns a diagnosis if an update could cause a row of this table to be published again.
pub(crate) fn unmarked_moves(table: &TableFacts, mapped: &[String]) -> Option<Diagnosis> {
    let used = mapped.iter().map(String::as_str).collect();
    let always_set = new_rows_are_marked(table);
    let moving =
        moving_columns(&table.moving_columns, &used).into_iter().filter(|column| *column != MARK || always_set);
    let moving = moving.map(quote_ident).collect::<Vec<_>>().join(", ");
    if moving.is_empty() {
        return None;
    }
    let sql = table.sql();
    if always_set {
        return Some(Diagnosis::new(
            format!(
                "{sql} is partitioned by {moving}: an UPDATE that moves a row to another partition is an INSERT in the \
                 WAL, and the row is published again, because {MARK} has a default or is NOT NULL and so cannot \
                 identify it"
            ),
            format!("do not update {moving}"),
        ));
    }
    let add = if table.columns.iter().any(|column| column.name == MARK) {
        String::new()
    } else {
        format!("run ALTER TABLE {sql} ADD COLUMN {MARK} timestamptz, then `walpost setup`, and ")
    };
    Some(Diagnosis::new(
        format!(
            "{sql} is partitioned by {moving}: an UPDATE that moves a row to another partition is an INSERT in the \
             WAL, and the row is published again unless its {MARK} is set"
        ),
        format!(
            "{add}set {MARK} in each UPDATE that changes {moving}; if there is no such UPDATE, no action is needed"
        ),
    ))
}

/// Warns about a default partition, whose rows maintenance usually moves with DELETE and INSERT.
pub(crate) fn default_partition(table: &TableFacts) -> Option<Diagnosis> {
    // No program moves the rows of the partition that `setup` has added.
    let is_own = |name: &String| name.contains(super::daily_tables::SUFFIX);
    if table.default_partitions.iter().all(is_own) {
        return None;
    }
    let partitions = table.default_partitions.join(", ");
    Some(Diagnosis::new(
        format!(
            "{} has a default partition, {partitions}: a row that is moved out of it is an INSERT in the WAL, and is \
             published again",
            table.sql()
        ),
        "create partitions before rows arrive for them. To move rows, insert them into a separate table and attach \
         that table afterwards, which publishes nothing",
    ))
}

/// Returns the columns that the mapping, the topic template and the headers use, as far as they can be partition keys.
pub(crate) fn used_columns<'a>(table: &'a Table, mapping: &'a Mapping) -> BTreeSet<&'a str> {
    let fields = Field::ALL.into_iter().filter_map(|field| mapping.column_name(field)).map(|name| &**name);
    // This strips filters. JSON paths need no handling, because no table is partitioned by a JSON column.
    let in_template = table.own.topic.split('{').skip(1).filter_map(|part| part.split(['}', '|']).next());
    fields.chain(in_template).chain(table.own.header_columns.values().map(String::as_str)).collect()
}
