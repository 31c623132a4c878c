//! A row of the outbox table becomes an [`OutboxMessage`]: columns are found by name, once per Relation message.
//! Pure: no I/O, and no input makes it panic.
//!
//! ```text
//!  field      what a column can mean, and the names that are usual for it
//!  mapping    which column is which field, once per Relation; then row by row
//!  expression what a setting may name: a column, a member of its JSON, the whole row; filters
//!  reader     reads an expression from rows, with json, filters and whole_row
//!  describe   a message or row as text for logs
//!  poison     why a message can never be sent as it is
//! ```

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

pub use describe::{Printable, QuotedBytes, object_json, row_json};
pub use due::is_ahead;
pub use expression::ExpressionError;
pub use field::Field;
pub use mapping::Mapping;
pub use mapping_error::{MappingError, MissingColumn};
pub use mark::{MARK, PublishedMark};
pub use poison::{Poison, PoisonReason};
pub use reader::FieldReader;

pub(crate) use filters::base64;
pub(crate) use mapping_error::{column_names, nearest_name, table_name};
pub(crate) use poison::REPLACE_ROW;

/// One outbox row, by the meaning of its columns. The bytes are slices of the frame it came in, except a `bytea`
/// payload, which arrives as hex.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxMessage {
    /// `message_id`, or `id` where that is NULL or absent.
    pub message_id: Bytes,
    pub aggregate_type: Option<Bytes>,
    pub aggregate_id: Option<Bytes>,
    pub event_type: Option<Bytes>,
    /// The `topic` column; NULL and empty count as absent.
    pub topic: Option<Bytes>,
    /// The record's value; None for SQL NULL.
    pub payload: Option<Bytes>,
    /// The JSON text of the `headers` column.
    pub headers: Option<Bytes>,
    pub created_at: Option<Bytes>,
    pub available_at: Option<Bytes>,
    /// The number of the payload's schema in a registry.
    pub schema_id: Option<Bytes>,
    /// The partition that the row names itself.
    pub partition: Option<Bytes>,
}

/// The id of a row of which nothing else need be readable, as [`Mapping::message`] would find it.
pub fn row_id(row: &Row, columns: &Columns) -> Option<Bytes> {
    let (message_id, id) = ("message_id".to_owned(), "id".to_owned());
    let names = columns.message_id.iter().chain([&message_id]).chain(&columns.id).chain([&id]);
    let column = |name: &String| row.relation.columns.iter().position(|column| column.name == *name);
    Mapping::id_of(row, columns).or_else(|| names.filter_map(column).find_map(|index| row.text(index)))
}

/// The text of a column without taking a hold on the frame; None for NULL or where there is no such column.
pub(crate) fn column_bytes(row: &Row, index: usize) -> Option<&[u8]> {
    match row.values.get(index)? {
        Value::Null => None,
        Value::Text(range) => row.frame.get(range.clone()),
    }
}
