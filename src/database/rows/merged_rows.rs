//! Puts deleted rows back among the rows of a cursor that is ordered by an integer column.

use std::sync::Arc;

use bytes::Bytes;

use super::due_rule::Standing;
use super::reader::TableRow;
use crate::pgoutput::{Relation, Row, Value};

/// The rows that one table has lost.
pub(crate) struct MergedRows {
    relation: Arc<Relation>,
    order_column: usize,
    /// Each row follows its value in the order column.
    rows: Vec<(i64, TableRow)>,
    returned: usize,
    /// A row of the cursor that has yet to be returned.
    held: Option<TableRow>,
}

impl MergedRows {
    pub(crate) fn new(relation: Arc<Relation>, order_column: usize) -> MergedRows {
        MergedRows { relation, order_column, rows: Vec::new(), returned: 0, held: None }
    }

    fn position(&self, row: &Row) -> Option<i64> {
        std::str::from_utf8(&row.text(self.order_column)?).ok()?.parse().ok()
    }

    /// Adds a row, and returns its position. Returns `None` if it has none, or if its table has changed in another way
    /// than by new columns that are not `mapped`.
    pub(crate) fn add(&mut self, row: &Row, standing: Standing, mapped: &[String]) -> Option<i64> {
        let streamed = &row.relation.columns;
        let (old, new) = self.relation.columns.split_at_checked(streamed.len())?;
        let fits = old.iter().zip(streamed).all(|(a, b)| a.name == b.name && a.type_oid == b.type_oid)
            && !new.iter().any(|column| mapped.contains(&column.name));
        if !fits {
            return None;
        }
        let position = self.position(row)?;
        let values = row.values.iter().cloned().chain(new.iter().map(|_| Value::Null)).collect();
        // The original frame would retain the connection's whole buffer.
        let frame = Bytes::copy_from_slice(&row.frame);
        let row = Row { relation: self.relation.clone(), frame, values };
        self.rows.push((position, TableRow { row, marked: false, standing }));
        Some(position)
    }

    pub(crate) fn positions(&self) -> impl Iterator<Item = i64> {
        self.rows.iter().map(|(position, _)| *position)
    }

    /// Prepares a pass over the rows.
    pub(super) fn rewind(&mut self) {
        self.rows.sort_by_key(|(position, _)| *position);
        (self.returned, self.held) = (0, None);
    }

    /// Takes the cursor's next row, after [`MergedRows::next`] has returned `None`.
    pub(super) fn hold(&mut self, row: TableRow) {
        debug_assert!(self.held.is_none(), "the previous row has been returned");
        self.held = Some(row);
    }

    /// Returns the next row of either source, or `None` if that depends on the cursor's next row. NULL sorts first.
    pub(super) fn next(&mut self, cursor_has_ended: bool) -> Option<TableRow> {
        let limit = self.held.as_ref().map_or(cursor_has_ended.then_some(i64::MAX), |held| self.position(&held.row));
        let Some((_, row)) = self.rows.get(self.returned).filter(|(position, _)| Some(*position) <= limit) else {
            return self.held.take();
        };
        self.returned += 1;
        Some(row.clone())
    }
}
