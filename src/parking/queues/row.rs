//! The column `row` of `walpost.parked_messages`, which holds either the columns of a row that has no record, or the
//! parts of a record that have no column of their own. This module does no I/O.

use std::collections::BTreeSet;
use std::num::NonZeroI64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::reference::{ValueReference, row_of_table_to_json};
use crate::pgoutput::{Row, Value};

/// The contents of the column `row`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParkedRow {
    /// The JSON that [`Row::from_json`] reads. A retry builds the record from it.
    Columns(String),
    /// The message is a finished record.
    Record(Box<RecordDetails>),
}

/// The optional parts of a parked record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordDetails {
    /// It is set if it cannot be computed from the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_hash: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<NonZeroI64>,
    /// The place of a value that stayed in the outbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_table: Option<ValueReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceRow>,
    /// The Unix time of a deferred record's commit, from which its latency is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub committed_ms: Option<u64>,
    /// Whether the record comes from the stream and only waits for its topic. This field must be the last one (see
    /// [`DEFERRED_END`](crate::database::encoding::parked::DEFERRED_END)).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deferred: bool,
}

/// The row from which a record was built, so that its topic can be determined again under other settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRow {
    row: RowJson,
    /// The index of the column that is omitted because it equals the record's value.
    value_column: Option<usize>,
}

/// JSON that stays text until it is needed, because most retries do not read it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct RowJson(Box<RawValue>);

impl PartialEq for RowJson {
    fn eq(&self, other: &RowJson) -> bool {
        self.0.get() == other.0.get()
    }
}

impl Eq for RowJson {}

impl ParkedRow {
    /// Parses the column. Returns `None` for JSON that walpost does not write. Columns may be large, so they are
    /// parsed only when they are needed.
    pub fn parse(json: String) -> Option<ParkedRow> {
        #[derive(Deserialize)]
        struct OfTable {
            columns: Option<serde::de::IgnoredAny>,
        }
        if json.trim_start().starts_with('[') || serde_json::from_str::<OfTable>(&json).ok()?.columns.is_some() {
            return Some(ParkedRow::Columns(json));
        }
        serde_json::from_str(&json).ok().map(ParkedRow::Record)
    }

    pub fn to_json(&self) -> String {
        match self {
            ParkedRow::Columns(json) => json.clone(),
            ParkedRow::Record(details) => serde_json::to_string(details).unwrap_or_default(),
        }
    }

    /// Returns the stored size.
    pub fn bytes(&self) -> usize {
        self.columns().map_or_else(|| self.to_json().len(), str::len)
    }

    pub fn columns(&self) -> Option<&str> {
        if let ParkedRow::Columns(json) = self { Some(json) } else { None }
    }

    pub fn details(&self) -> Option<&RecordDetails> {
        if let ParkedRow::Record(details) = self { Some(details) } else { None }
    }
}

impl RecordDetails {
    /// Returns `None` if there is nothing to store.
    pub fn into_row(self) -> Option<ParkedRow> {
        (self != RecordDetails::default()).then(|| ParkedRow::Record(Box::new(self)))
    }
}

impl SourceRow {
    pub fn of(mut row: Row, value: Option<&Bytes>) -> Option<SourceRow> {
        let value_column = (0..row.values.len()).find(|index| value.is_some() && row.text(*index).as_ref() == value);
        if let Some(column) = value_column.and_then(|index| row.values.get_mut(index)) {
            *column = Value::Null;
        }
        let json = RawValue::from_string(row_of_table_to_json(&row, None)).ok()?;
        Some(SourceRow { row: RowJson(json), value_column })
    }

    /// Restores the row, given the value of its record.
    pub fn row(&self, value: Option<&[u8]>) -> Option<Row> {
        let mut row = Row::from_json(self.row.0.get())?;
        if let Some(index) = self.value_column {
            row.set_text(index, value?);
        }
        Some(row)
    }

    /// Returns a `LIKE` pattern for the column `row` of the records whose sources have the same table, and the same values
    /// in the columns at these indexes. No value can imitate a part of it, because the quotes in a value are escaped.
    pub(super) fn pattern(&self, indexes: &BTreeSet<usize>) -> Option<String> {
        #[derive(Deserialize)]
        struct OfTable<'a> {
            #[serde(borrow)]
            columns: &'a RawValue,
        }
        if self.value_column.is_some_and(|omitted| indexes.contains(&omitted)) {
            return None;
        }
        let json = self.row.0.get();
        let all_columns = serde_json::from_str::<OfTable>(json).ok()?.columns.get();
        let columns: Vec<&RawValue> = serde_json::from_str(all_columns).ok()?;
        let (before, after) = json.split_once(all_columns)?;
        let end = format!(r#"{after},"value_column":{}}}"#, serde_json::json!(self.value_column));
        let mut parts = vec![before];
        for index in indexes {
            parts.push(columns.get(*index)?.get());
        }
        parts.push(&end);
        let literal = |part: &str| part.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_");
        Some(format!("%{}%", Vec::from_iter(parts.into_iter().map(literal)).join("%")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::parked::DEFERRED_END;
    use crate::database::encoding::released;

    #[test]
    fn every_released_format_is_read_and_written_unchanged() {
        for (kind, is_record) in [("columns", false), ("record", true), ("deferred_record", true)] {
            for stored in released::values(kind) {
                let row = ParkedRow::parse(stored.text.to_owned()).unwrap();
                assert_eq!((row.details().is_some(), row.bytes()), (is_record, stored.text.len()));
                assert_eq!(row.details().is_some_and(|details| details.deferred), kind == "deferred_record");
                assert_eq!(row.to_json(), stored.text);
            }
        }
        for stored in released::values("columns") {
            let row = Row::from_json(stored.text).unwrap();
            let written = if stored.text.starts_with('[') { row.to_json() } else { row_of_table_to_json(&row, None) };
            assert_eq!(written, stored.text);
        }
        for odd in ["null", "7", r#"{"in_table":{}}"#] {
            assert_eq!(ParkedRow::parse(odd.to_owned()), None, "{odd}");
        }
    }

    #[test]
    fn a_deferred_record_is_recognized_by_the_end_of_its_json() {
        let reference = r#"{"schema":"s","table":"t","column":"v","type_oid":25,"id_column":"i","id_type_oid":20,"id":"1","bytes":9}"#;
        for deferred in [true, false] {
            // Every field is named and set, so that a new one cannot follow `deferred` unnoticed.
            let full = RecordDetails {
                partition_hash: Some(3),
                timestamp: NonZeroI64::new(5),
                in_table: serde_json::from_str(reference).unwrap(),
                source: Some(SourceRow {
                    row: serde_json::from_str(r#"{"a":1,"deferred":true}"#).unwrap(),
                    value_column: None,
                }),
                committed_ms: Some(7),
                deferred,
            };
            let least = RecordDetails { partition_hash: Some(3), deferred, ..RecordDetails::default() };
            for details in [full, least] {
                let json = details.into_row().unwrap().to_json();
                assert_eq!(json.ends_with(DEFERRED_END), deferred, "{json}");
            }
        }
    }

    #[test]
    fn a_pattern_has_the_table_and_the_given_columns_unless_one_of_them_is_omitted() {
        let row = Row::from_json(r#"[["id",20,"7"],["a_type",25,"5%\\"],["payload",25,"body"]]"#).unwrap();
        let source = SourceRow::of(row, Some(&"body".into())).unwrap();
        let expected = r#"%{"oid":0,"schema":"","table":"","columns":%["a\_type",25,"5\%\\\\"]%},"value\_column":2}%"#;
        assert_eq!(source.pattern(&BTreeSet::from([1])).as_deref(), Some(expected));
        assert!(serde_json::to_string(&source).unwrap().ends_with(r#"},"value_column":2}"#));
        assert_eq!(source.pattern(&BTreeSet::from([1, 2])), None);
    }

    #[test]
    fn a_source_row_does_not_repeat_the_value_of_its_record() {
        let row = Row::from_json(r#"[["type",25,"order"],["payload",25,"the payload"]]"#).unwrap();
        let source = SourceRow::of(row.clone(), Some(&"the payload".into())).unwrap();
        assert!(!source.row.0.get().contains("the payload"));
        assert_eq!(source.row(Some(b"the payload")).unwrap().to_json(), row.to_json());
    }
}
