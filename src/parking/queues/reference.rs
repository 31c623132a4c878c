//! Parks a very large value by reference. The value stays in the outbox, and the parked message names its column and
//! row. `parking::messages` reads it from there when the message is retried. This module does no I/O.

use serde::{Deserialize, Serialize};

use crate::config::Outbox;
use crate::message::outbox::{Field, Mapping};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row};

/// A larger value is parked by reference if its row has an id. A copy would waste space in the database, and writing it
/// would need several times its size in memory.
pub const KEPT_BYTES_MAX: usize = 32 << 20;

/// The table, column and row in which a parked value can be found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueReference {
    pub schema: String,
    pub table: String,
    pub column: String,
    /// The OID of the column's type.
    pub type_oid: u32,
    pub id_column: String,
    pub id_type_oid: u32,
    /// The row's id, as text.
    pub id: String,
    /// The name, the type's OID and the text of each column of the row's identity. Earlier releases use only the id,
    /// which several rows may share.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key: Vec<(String, u32, String)>,
    /// The size of the value.
    pub bytes: usize,
}

/// The columns and values by which a row is found again.
#[derive(Clone, Debug)]
pub struct IdColumnAndValue {
    id_column: usize,
    id: String,
    key: Vec<(String, u32, String)>,
}

impl IdColumnAndValue {
    /// The id is the message id, or else the row's id. Returns `None` if neither is a column with a value. `key` has the
    /// positions of the row's identity.
    pub fn of(row: &Row, mapping: &Mapping, key: &[usize]) -> Option<IdColumnAndValue> {
        let text = |index: usize| String::from_utf8(row.text(index)?.into()).ok();
        let of_key = |index: &usize| {
            let column = row.relation.columns.get(*index)?;
            Some((column.name.clone(), column.type_oid, text(*index)?))
        };
        let key = key.iter().map(of_key).collect::<Option<Vec<_>>>().unwrap_or_default();
        let mut columns = [Field::MessageId, Field::Id].into_iter().filter_map(|field| mapping.column(field));
        let locator = |id_column| Some(IdColumnAndValue { id_column, id: text(id_column)?, key: key.clone() });
        columns.find_map(locator).filter(|_| row.relation.oid != MESSAGES_OID)
    }

    fn column(&self, relation: &Relation, index: usize, bytes: usize) -> Option<ValueReference> {
        let column = relation.columns.get(index)?;
        let of_id = relation.columns.get(self.id_column)?;
        Some(ValueReference {
            schema: relation.schema.clone(),
            table: relation.name.clone(),
            column: column.name.clone(),
            type_oid: column.type_oid,
            id_column: of_id.name.clone(),
            id_type_oid: of_id.type_oid,
            id: self.id.clone(),
            key: self.key.clone(),
            bytes,
        })
    }
}

/// The information that is needed to park a row by reference if Kafka rejects its record.
#[derive(Debug)]
pub enum LargeRowReference {
    /// The record's value is this column, unchanged.
    Payload(ValueReference),
    /// The value is a JSON field or the whole row, or is otherwise computed from the row.
    Computed(Row, IdColumnAndValue),
}

impl LargeRowReference {
    /// Returns `None` if the row is small enough to be copied, or cannot be found again.
    #[inline]
    pub fn of(row: &Row, mapping: &Mapping, key: &[usize], outbox: &Outbox) -> Option<LargeRowReference> {
        if row.frame.len() <= KEPT_BYTES_MAX {
            return None;
        }
        let locator = IdColumnAndValue::of(row, mapping, key)?;
        // A framed or converted value differs from the contents of the column.
        let converter = outbox.of_table(&row.relation.schema, &row.relation.name).own.connect.value;
        let is_unchanged = mapping.found(Field::SchemaId).is_none() && converter.is_none();
        let payload = mapping.column(Field::Payload).filter(|_| is_unchanged);
        match payload.and_then(|index| Some((index, row.text(index)?.len()))) {
            Some((index, bytes)) => locator.column(&row.relation, index, bytes).map(LargeRowReference::Payload),
            None => Some(LargeRowReference::Computed(row.clone(), locator)),
        }
    }
}

/// Serializes a row together with its table's name, as a relay with several tables parks it.
pub fn row_of_table_to_json(row: &Row, locator: Option<&IdColumnAndValue>) -> String {
    let [schema, table] = [&row.relation.schema, &row.relation.name].map(|name| serde_json::json!(name));
    let oid = row.relation.oid;
    format!(r#"{{"oid":{oid},"schema":{schema},"table":{table},"columns":{}}}"#, row_to_json(row, locator))
}

/// Serializes the columns of a row. Given a `locator`, large columns are replaced with references.
pub fn row_to_json(row: &Row, locator: Option<&IdColumnAndValue>) -> String {
    row.to_json_replacing(|index, text| {
        let reference = locator.filter(|_| text.len() > KEPT_BYTES_MAX)?.column(&row.relation, index, text.len())?;
        Some(to_json(&reference))
    })
}

/// Serializes a reference as `{"in_table": {...}}`.
pub fn to_json(reference: &ValueReference) -> serde_json::Value {
    serde_json::json!({ "in_table": reference })
}

/// Parses the output of [`to_json`]. Returns `None` for any other JSON.
pub fn from_json(json: &serde_json::Value) -> Option<ValueReference> {
    serde_json::from_value(json.get("in_table")?.clone()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Columns, Settings};
    use crate::message::outbox::tests::{relation, row};

    /// Returns a row with a payload of this size, and its mapping with this setting for the payload.
    fn outbox_row(bytes: usize, message_id: Option<&str>, payload: &str) -> (Row, Mapping) {
        let relation = relation(&["id", "message_id", "aggregate_id", "payload"]);
        let columns = Columns { payload: vec![payload.to_owned()], ..Columns::default() };
        let body = vec![b'x'; bytes];
        let mut values = vec![("id", &b"7"[..]), ("aggregate_id", b"k"), ("payload", &body)];
        values.extend(message_id.map(|id| ("message_id", id.as_bytes())));
        (row(&relation, &values), Mapping::resolve(&relation, &columns, None).unwrap())
    }

    #[test]
    fn a_large_column_stays_in_the_table_and_the_small_ones_are_kept() {
        let (row, mapping) = outbox_row(KEPT_BYTES_MAX + 1, Some("m"), "payload");
        let json = row_to_json(&row, IdColumnAndValue::of(&row, &mapping, &[0]).as_ref());
        assert!(json.len() < 1_000, "{} bytes", json.len());
        let columns: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!((columns[0][2].as_str(), columns[2][2].as_str()), (Some("7"), Some("k")));
        let reference = from_json(&columns[3][2]).unwrap();
        assert_eq!((&*reference.column, &*reference.id_column, &*reference.id), ("payload", "message_id", "m"));
        assert_eq!(reference.bytes, KEPT_BYTES_MAX + 1);
        let large = LargeRowReference::of(&row, &mapping, &[0], &Outbox::declared(&Settings::default()));
        assert!(matches!(large, Some(LargeRowReference::Payload(payload)) if payload == reference));
        assert!(Row::from_json(&json).is_none(), "it cannot be made again before the value is read");
    }

    #[test]
    fn a_computed_value_is_found_through_its_row_and_a_null_message_id_through_the_id() {
        for payload in ["*", "payload->>'v'"] {
            let (row, mapping) = outbox_row(KEPT_BYTES_MAX + 1, None, payload);
            let Some(LargeRowReference::Computed(_, locator)) =
                LargeRowReference::of(&row, &mapping, &[0], &Outbox::declared(&Settings::default()))
            else {
                panic!("{payload}")
            };
            assert_eq!((locator.id_column, &*locator.id), (0, "7"));
        }
    }

    #[test]
    fn a_small_or_unreferenceable_value_is_stored_in_full() {
        let (small, mapping) = outbox_row(KEPT_BYTES_MAX, Some("m"), "payload");
        assert_eq!(row_to_json(&small, IdColumnAndValue::of(&small, &mapping, &[0]).as_ref()), small.to_json());
        let (large, _) = outbox_row(KEPT_BYTES_MAX + 1, Some("m"), "payload");
        assert_eq!(row_to_json(&large, None).len(), large.to_json().len());
        for odd in ["{}", "[]", "null", r#"{"in_table": {}}"#, r#"{"in_table": 1}"#] {
            assert_eq!(from_json(&serde_json::from_str(odd).unwrap()), None, "{odd}");
        }
    }
}
