//! Reads an [`OutboxMessage`] from a row of the outbox table. A [`Mapping`] assigns columns to each [`Field`] once per
//! Relation message, and a [`FieldReader`] evaluates a field's column expression for each row. A row that cannot be
//! sent results in a [`PoisonError`]. This module does no I/O, and no input makes it panic.

use bytes::Bytes;

use crate::config::Columns;
use crate::pgoutput::{Row, Value};

mod describe;
mod due;
mod expression;
mod field;
mod filters;
pub(super) mod json;
mod mapping;
mod mapping_error;
mod mark;
mod poison;
mod reader;
#[cfg(test)]
pub(crate) mod tests;
mod whole_row;

pub use describe::{EscapedText, QuotedBytes, object_json, row_json};
pub use due::{Due, Moment, is_history, is_schedule, system_time};
pub use expression::ExpressionError;
pub use field::Field;
pub use mapping::{Mapping, UndecidedColumn};
pub use mapping_error::{MappingError, UnresolvedField, VanishedColumn};
pub use mark::{MARK, PublishedMark};
pub use poison::{PoisonError, PoisonReason};
pub use reader::FieldReader;

pub(crate) use field::plain as plain_name;
pub(crate) use filters::{base64, last_part};
pub(crate) use mapping::known_sibling;
pub(crate) use mapping_error::{column_names, nearest_name, table_name};

/// The fields of one outbox row. The values are slices of the row's frame, unless they had to be decoded, as a `bytea`
/// does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxMessage {
    /// The `message_id` column, or `id` if that is NULL or absent.
    pub message_id: Bytes,
    pub aggregate_type: Option<Bytes>,
    pub aggregate_id: Option<Bytes>,
    pub event_type: Option<Bytes>,
    /// The `topic` column. NULL and the empty string are treated as absent.
    pub topic: Option<Bytes>,
    /// The record's value, or `None` for SQL NULL.
    pub payload: Option<Bytes>,
    /// The JSON text of the `headers` column.
    pub headers: Option<Bytes>,
    pub created_at: Option<Bytes>,
    /// The id of the payload's schema in a schema registry.
    pub schema_id: Option<Bytes>,
    /// The partition that the row specifies.
    pub partition: Option<Bytes>,
}

/// Returns the id that [`Mapping::message`] would find, even if the rest of the row is unreadable.
pub fn row_id(row: &Row, columns: &Columns) -> Option<Bytes> {
    let message_id = "message_id".to_owned();
    let id = "id".to_owned();
    let names = columns.message_id.iter().chain([&message_id]).chain(&columns.id).chain([&id]);
    let column = |name: &String| row.relation.columns.iter().position(|column| column.name == *name);
    Mapping::id_of(row, columns).or_else(|| names.filter_map(column).find_map(|index| row.text(index)))
}

/// The texts that add nothing to a record as a topic or as headers.
pub(crate) const EMPTY_VALUES: [&str; 4] = ["", "{}", "[]", "null"];

/// Returns whether a column is neither NULL nor one of the [`EMPTY_VALUES`].
#[inline]
pub(crate) fn has_value(row: &Row, index: usize) -> bool {
    column_bytes(row, index).is_some_and(|text| EMPTY_VALUES.iter().all(|empty| empty.as_bytes() != text))
}

/// Borrows the text of a column without cloning the frame. Returns `None` if the column is NULL or does not exist.
pub(crate) fn column_bytes(row: &Row, index: usize) -> Option<&[u8]> {
    match row.values.get(index)? {
        Value::Null => None,
        Value::Text(range) => row.frame.get(range.clone()),
    }
}
