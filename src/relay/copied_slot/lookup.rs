//! Builds the condition under which a table lacks a streamed row.

use crate::catalog::TableFacts;
use crate::names::quote_ident;
use crate::pgoutput::Row;

/// A larger value is not sent back to the server.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Finds a streamed row by its primary key. Another row can have taken that key, so further columns are compared.
#[derive(Clone, Default)]
pub struct RowLookup {
    /// A column without which no row is found.
    pub message_id: Option<String>,
    /// The columns that are compared unless a migration has changed them.
    pub contents: Vec<String>,
    /// An SQL condition that the table's row must meet.
    pub condition: Option<String>,
}

impl RowLookup {
    /// Returns the columns by which this row is looked up.
    pub(super) fn columns<'a>(&self, table: &'a TableFacts, row: &Row) -> Vec<&'a str> {
        let fits = |text: &[u8]| text.len() <= VALUE_BYTES_MAX && std::str::from_utf8(text).is_ok();
        let is_comparable = |name: &str, types: [u32; 2]| {
            let index = row.relation.columns.iter().position(|it| it.name == name && types.contains(&it.type_oid));
            index.is_some_and(|index| row.text(index).is_none_or(|text| fits(&text)))
        };
        let columns = table.columns.iter().filter(|column| {
            column.key
                || self.message_id.as_ref() == Some(&column.name)
                || self.contents.contains(&column.name)
                    && is_comparable(&column.name, [column.type_oid, column.value_type_oid])
        });
        columns.map(|column| column.name.as_str()).collect()
    }

    /// Returns a row filter on [`RowLookup::columns`]. Only the terms of the primary key can use an index.
    pub(super) fn is_missing(&self, table: &TableFacts, columns: &[&str]) -> String {
        let streamed = quote_ident(&table.name);
        let terms = columns.iter().filter_map(|name| table.column(name)).map(|column| {
            let name = quote_ident(&column.name);
            if column.key {
                format!("walpost_row.{name} = {streamed}.{name}")
            } else if self.message_id.as_ref() == Some(&column.name) {
                format!("walpost_row.{name}::text = {streamed}.{name}::text")
            } else {
                format!("walpost_row.{name}::text IS NOT DISTINCT FROM {streamed}.{name}::text")
            }
        });
        format!(
            "NOT EXISTS (SELECT FROM (SELECT {} FROM {} WHERE ({}) IS TRUE) walpost_row WHERE {} OFFSET 0)",
            Vec::from_iter(columns.iter().copied().map(quote_ident)).join(", "),
            table.sql(),
            self.condition.as_deref().unwrap_or("true"),
            Vec::from_iter(terms).join(" AND ")
        )
    }
}
