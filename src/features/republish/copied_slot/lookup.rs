//! Builds the condition under which a table lacks a streamed row.

use super::operand::{Operand, digest_sql};
use crate::database::catalog::TableFacts;
use crate::names::quote_ident;
use crate::pgoutput::Row;

/// Finds a streamed row by its primary key. Another row can have taken that key, so further columns are compared.
#[derive(Clone, Default)]
pub(crate) struct RowLookup {
    /// A column without which no row is found.
    pub message_id: Option<String>,
    /// The columns that are compared unless they are newer than the row.
    pub contents: Vec<String>,
    /// An SQL condition that the table's row must meet.
    pub condition: Option<String>,
}

impl RowLookup {
    /// Returns the values by which this row is looked up.
    ///
    /// A column that the row lacks is paired with one that the table lacks, because it may have been renamed. If they are
    /// unrelated, the row counts as deleted, which duplicates it.
    pub(super) fn operands<'a>(&self, table: &'a TableFacts, row: &'a Row) -> Vec<Operand<'a>> {
        let streamed = row.relation.columns.iter().map(|column| column.name.as_str());
        let mut former_names = streamed.clone().filter(|name| table.column(name).is_none());
        let mut operands = Vec::new();
        for column in &table.columns {
            if column.key || self.message_id.as_ref() == Some(&column.name) {
                operands.push(Operand::of(column));
            } else if self.contents.contains(&column.name)
                && let Some(source) = streamed.clone().find(|name| *name == column.name).or_else(|| former_names.next())
            {
                operands.push(Operand::fitting(column, source, row));
            }
        }
        operands
    }

    /// Returns a row filter on [`RowLookup::operands`]. Only the terms of the primary key can use an index.
    pub(super) fn is_missing(&self, table: &TableFacts, operands: &[Operand<'_>]) -> String {
        let streamed = quote_ident(&table.name);
        let terms = operands.iter().map(|Operand { column, is_digest, .. }| {
            let name = quote_ident(&column.name);
            if column.key {
                format!("walpost_row.{name} = {streamed}.{name}")
            } else if *is_digest {
                format!("{} = {streamed}.{name}", digest_sql(&format!("walpost_row.{name}")))
            } else if self.message_id.as_ref() == Some(&column.name) {
                format!("walpost_row.{name}::text = {streamed}.{name}::text")
            } else {
                format!("walpost_row.{name}::text IS NOT DISTINCT FROM {streamed}.{name}::text")
            }
        });
        format!(
            "NOT EXISTS (SELECT FROM (SELECT {} FROM {} WHERE ({}) IS TRUE) walpost_row WHERE {} OFFSET 0)",
            operands.iter().map(|operand| quote_ident(&operand.column.name)).collect::<Vec<_>>().join(", "),
            table.sql(),
            self.condition.as_deref().unwrap_or("true"),
            terms.collect::<Vec<_>>().join(" AND ")
        )
    }
}
