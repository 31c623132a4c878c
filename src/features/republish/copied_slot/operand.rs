//! Sends a streamed value back to the server, which evaluates a condition on it.

use crate::database::catalog::ColumnFacts;
use crate::names::quote_ident;
use crate::pgoutput::Row;

/// A larger value is replaced with its digest where that suffices.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// A table's column, and the streamed value that stands for it.
#[derive(PartialEq)]
pub(super) struct Operand<'a> {
    pub column: &'a ColumnFacts,
    /// The column's name in the stream.
    source: &'a str,
    pub is_digest: bool,
}

impl<'a> Operand<'a> {
    pub(super) fn of(column: &'a ColumnFacts) -> Operand<'a> {
        Operand { column, source: &column.name, is_digest: false }
    }

    /// Chooses a digest if the row's value is too large for a parameter, or is not valid UTF-8.
    pub(super) fn fitting(column: &'a ColumnFacts, source: &'a str, row: &Row) -> Operand<'a> {
        let text = position(row, source).and_then(|index| row.text(index));
        let is_digest = text.is_some_and(|text| text.len() > VALUE_BYTES_MAX || std::str::from_utf8(&text).is_err());
        Operand { column, source, is_digest }
    }

    /// Returns the item of a select list that converts the parameter's text.
    pub(super) fn typed(&self, table: &str) -> String {
        let name = quote_ident(&self.column.name);
        if self.is_digest {
            return name;
        }
        // The second argument gives the value the column's collation.
        format!("coalesce({name}::{}, (NULL::{table}).{name}) AS {name}", self.column.type_name)
    }

    /// Returns the parameter, or `None` if a row lacks the column.
    pub(super) fn texts(&self, rows: &[&Row]) -> Option<Vec<Option<String>>> {
        let encode = |text: &[u8]| {
            if self.is_digest { hex::encode(openssl::sha::sha256(text)) } else { String::from_utf8_lossy(text).into() }
        };
        rows.iter().map(|row| Some(row.text(position(row, self.source)?).as_deref().map(encode))).collect()
    }
}

fn position(row: &Row, name: &str) -> Option<usize> {
    row.relation.columns.iter().position(|column| column.name == name)
}

/// Returns the SQL for the digest of `value` as the stream sends it. Unlike a cast, `concat` calls the output function.
pub(super) fn digest_sql(value: &str) -> String {
    let encoding = "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";
    format!("encode(sha256(convert_to(concat({value}), {encoding})), 'hex')")
}
