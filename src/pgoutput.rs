//! Converts the output of the `pgoutput` plugin to rows. This module performs no I/O, and no input causes a panic.
//!
//! ```text
//!  parser     reads the messages inside XLogData, in protocol versions 1 and 2
//!  decoder    converts messages to SourceEvents
//!  relations  remembers the table definitions
//!  streamed   holds the rows of streamed transactions until they commit
//!  merge      holds the rows of a committed transaction, and applies its updates to them
//!  report     parses the reports of those updates
//!  logical    converts logical decoding messages to rows
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::units::Lsn;

pub mod decoder;
pub(crate) mod logical;
pub mod merge;
pub(crate) mod oid;
pub mod parser;
mod relations;
mod report;
pub mod streamed;

/// An event of the replication stream. Transactions appear in commit order.
#[derive(Clone, Debug)]
pub enum SourceEvent {
    /// A transaction that has committed begins. `final_lsn` is its commit LSN.
    Begin { final_lsn: Lsn, commit_time: SystemTime, xid: u32 },
    /// An inserted row of a published table, in the form in which its transaction committed it.
    Row(Row),
    /// This many positions of the transaction belong to reports, or to rows that an update took out of the row filter.
    Skipped(u32),
    /// An update of a row of this transaction needs an operator's attention.
    UpdateProblem(merge::UpdateProblem),
    /// The transaction ends. Only `end_lsn` may be confirmed for it.
    Commit { commit_lsn: Lsn, end_lsn: Lsn },
    /// A change other than an insert, which is only counted.
    Ignored(IgnoredChange),
}

/// A kind of change that `pgoutput` may send, but that an insert-only outbox does not relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IgnoredChange {
    Update,
    Delete,
    Truncate,
    /// A logical message (`pg_logical_emit_message`) with another prefix.
    Message,
    /// A logical message with our prefix that is not transactional, so its transaction may have been rolled back.
    UnsafeMessage,
    /// A Stream Abort for a transaction that was never streamed, which PostgreSQL 18 may send.
    StreamAbort,
    /// A row of `walpost.updated_rows` that the trigger cannot have written.
    MalformedReport,
}

impl IgnoredChange {
    /// The label of the metric.
    pub fn as_str(self) -> &'static str {
        match self {
            IgnoredChange::Update => "update",
            IgnoredChange::Delete => "delete",
            IgnoredChange::Truncate => "truncate",
            IgnoredChange::Message => "message",
            IgnoredChange::UnsafeMessage => "message_not_transactional",
            IgnoredChange::StreamAbort => "stream_abort",
            IgnoredChange::MalformedReport => "malformed_report",
        }
    }
}

/// An inserted row. Its values are ranges of the frame in which it arrived, so they are not copied.
#[derive(Clone, Debug)]
pub struct Row {
    pub relation: Arc<Relation>,
    /// The bytes that `values` points into.
    pub frame: Bytes,
    /// One value for each column of the relation.
    pub values: Vec<Value>,
}

impl Row {
    /// Builds a row from the text of each column.
    pub(crate) fn from_texts(relation: Arc<Relation>, texts: Vec<Option<Vec<u8>>>) -> Row {
        let mut frame = Vec::new();
        let values = texts.into_iter().map(|text| {
            text.map_or(Value::Null, |text| {
                let start = frame.len();
                frame.extend(text);
                Value::Text(start..frame.len())
            })
        });
        Row { values: values.collect(), frame: frame.into(), relation }
    }

    /// Returns the text of column `index` as Postgres prints it, or None if it is NULL or does not exist.
    #[inline]
    pub fn text(&self, index: usize) -> Option<Bytes> {
        match self.values.get(index)? {
            Value::Null => None,
            Value::Text(range) => Some(self.frame.slice(range.clone())),
        }
    }
}

/// Returns whether the text of a `bigint` is the id of a transaction, of which the stream has only the low 32 bits.
#[inline]
pub(crate) fn is_transaction_id(text: &[u8], xid: u32) -> bool {
    let value = str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok());
    value.is_some_and(|value| value % (1 << 32) == u64::from(xid))
}

/// The name, type OID and value of a column in a row that is stored as JSON.
type StoredColumn = (String, u32, JsonColumnValue);

/// A row that is stored as JSON, such as a parked one.
#[derive(Deserialize)]
#[serde(untagged)]
enum JsonRow {
    Columns(Vec<StoredColumn>),
    OfTable { oid: u32, schema: String, table: String, columns: Vec<StoredColumn> },
}

/// A column value in a form that JSON can represent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum JsonColumnValue {
    Text(Option<String>),
    /// Bytes that are not valid UTF-8, which a SQL_ASCII database may contain, as in `{"hex": "ff78"}`.
    Bytes {
        hex: String,
    },
}

impl JsonColumnValue {
    pub fn of(bytes: Option<&[u8]>) -> JsonColumnValue {
        let Some(bytes) = bytes else { return JsonColumnValue::Text(None) };
        match std::str::from_utf8(bytes) {
            Ok(text) => JsonColumnValue::Text(Some(text.to_owned())),
            Err(_) => JsonColumnValue::Bytes { hex: hex::encode(bytes) },
        }
    }

    /// Returns the bytes of the value. The outer option is None if the hexadecimal text is invalid.
    pub fn bytes(self) -> Option<Option<Bytes>> {
        match self {
            JsonColumnValue::Text(text) => Some(text.map(Bytes::from)),
            JsonColumnValue::Bytes { hex } => hex::decode(hex).ok().map(|bytes| Some(bytes.into())),
        }
    }
}

impl Row {
    /// Returns the columns as JSON, in the form `[[name, type oid, text or null], ...]`, from which the row can be
    /// restored. A value that is not valid UTF-8 is written as [`JsonColumnValue::Bytes`].
    pub fn to_json(&self) -> String {
        self.to_json_replacing(|_, _| None)
    }

    /// Works like [`Row::to_json`], but writes the result of `instead` in place of a value if there is one.
    pub fn to_json_replacing(&self, instead: impl Fn(usize, &[u8]) -> Option<serde_json::Value>) -> String {
        let columns = self.relation.columns.iter().enumerate();
        let kept: Vec<(&str, u32, serde_json::Value)> = columns
            .map(|(index, column)| {
                let text = self.text(index);
                let kept = text.as_deref().and_then(|text| instead(index, text));
                let kept = kept.unwrap_or_else(|| serde_json::json!(JsonColumnValue::of(text.as_deref())));
                (column.name.as_str(), column.type_oid, kept)
            })
            .collect();
        serde_json::json!(kept).to_string()
    }

    /// Restores a row from [`Row::to_json`], or from an object with the fields `oid`, `schema`, `table` and `columns`.
    /// Returns None for any other text.
    pub fn from_json(json: &str) -> Option<Row> {
        let (oid, schema, name, kept) = match serde_json::from_str(json).ok()? {
            JsonRow::Columns(columns) => (0, String::new(), String::new(), columns),
            JsonRow::OfTable { oid, schema, table, columns } => (oid, schema, table, columns),
        };
        let mut columns = Vec::new();
        let mut texts = Vec::new();
        for (name, type_oid, text) in kept {
            columns.push(Column { name, type_oid, key: false });
            texts.push(text.bytes()?.map(Vec::from));
        }
        Some(Row::from_texts(Arc::new(Relation { oid, schema, name, columns }), texts))
    }

    /// Replaces the value of column `index`, if the row has such a column.
    pub fn set_text(&mut self, index: usize, text: &[u8]) {
        let Some(value) = self.values.get_mut(index) else { return };
        *value = Value::Text(self.frame.len()..self.frame.len() + text.len());
        self.frame = [&self.frame, text].concat().into();
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Null,
    /// The range of the value in [`Row::frame`]. The decoder has checked its bounds.
    Text(Range<usize>),
}

/// The definition of a table in a Relation message. The server sends it before the first row and after each change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
}

/// A column of a [`Relation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub type_oid: u32,
    /// Whether the column is part of the replica identity.
    pub key: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_row_survives_a_round_trip() {
        let json = concat!(
            r#"[["id",20,"7"],["payload",17,"\\x00ff"],["empty",25,""],["none",25,null],"#,
            r#"["ä",25,"\"ü\""],["ascii",25,{"hex":"ff78"}]]"#
        );
        let row = Row::from_json(json).unwrap();
        assert_eq!(row.to_json(), json);
        assert_eq!((row.text(0), row.text(2), row.text(3)), (Some("7".into()), Some(Bytes::new()), None));
        assert_eq!(row.relation.columns[1].type_oid, 17);
        assert_eq!(row.text(5), Some(Bytes::from_static(b"\xffx")));
        let odd = ["", "{}", "[[1]]", "null", r#"[["a",-1,""]]"#, r#"[["a",25,{"hex":"f"}]]"#, r#"[["a",25,{}]]"#];
        for odd in odd {
            assert!(Row::from_json(odd).is_none(), "{odd}");
        }
    }
}
