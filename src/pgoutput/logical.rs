//! Converts logical decoding messages to rows. A message from `pg_logical_emit_message(true, prefix, json)` appears in
//! the WAL among the rows of its transaction. It becomes a [`Row`] of a synthetic relation, and is then handled like
//! any other row.
//!
//! Content that is not a JSON object becomes a row with only a payload, which the mapping then rejects.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::oid::{JSON, TEXT, UUID};
use super::{Column, Relation, Row, Value};

/// The OID of the synthetic relation. Postgres would have to assign four billion OIDs before it reached this one.
pub(crate) const MESSAGES_OID: u32 = u32::MAX;

/// The JSON fields of a message, which are the columns of the relation.
const MEMBERS: [(&str, u32); 8] = [
    ("message_id", UUID),
    ("aggregate_type", TEXT),
    ("aggregate_id", TEXT),
    ("event_type", TEXT),
    ("topic", TEXT),
    ("payload", JSON),
    ("headers", JSON),
    ("created_at", TEXT),
];

/// Recognizes the logical messages that are meant for this relay, and converts them to rows.
#[derive(Clone, Debug)]
pub(crate) struct LogicalMessages {
    prefix: String,
    relation: Arc<Relation>,
}

impl LogicalMessages {
    /// Accepts the messages with this prefix.
    pub(crate) fn of(prefix: &str) -> LogicalMessages {
        let column = |(name, type_oid): (&str, u32)| Column { name: name.to_owned(), type_oid, key: false };
        let relation = Relation {
            oid: MESSAGES_OID,
            schema: "pg_logical_emit_message".to_owned(),
            name: prefix.to_owned(),
            columns: MEMBERS.into_iter().map(column).collect(),
        };
        LogicalMessages { prefix: prefix.to_owned(), relation: Arc::new(relation) }
    }

    pub(crate) fn has_prefix(&self, prefix: &str) -> bool {
        self.prefix == prefix
    }

    /// Converts the content of a message to a row. Strings are unquoted, and the payload and the headers are kept
    /// verbatim.
    pub(crate) fn row(&self, content: &[u8]) -> Row {
        let mut frame = Vec::with_capacity(content.len());
        let mut put = |text: &[u8]| {
            let start = frame.len();
            frame.extend_from_slice(text);
            Value::Text(start..frame.len())
        };
        let members: Option<HashMap<String, &RawValue>> = serde_json::from_slice(content).ok();
        let values = MEMBERS.iter().map(|(name, type_oid)| {
            let Some(members) = &members else {
                return if *name == "payload" { put(content) } else { Value::Null };
            };
            match members.get(*name).map(|value| value.get()) {
                None | Some("null") => Value::Null,
                Some(json) if *type_oid == JSON => put(json.as_bytes()),
                Some(json) => match serde_json::from_str::<String>(json) {
                    Ok(text) => put(text.as_bytes()),
                    Err(_) => put(json.as_bytes()),
                },
            }
        });
        let values = values.collect();
        Row { relation: Arc::clone(&self.relation), frame: Bytes::from(frame), values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(content: &str) -> Vec<Option<String>> {
        let row = LogicalMessages::of("outbox").row(content.as_bytes());
        (0..MEMBERS.len()).map(|at| row.text(at).map(|text| String::from_utf8(text.to_vec()).unwrap())).collect()
    }

    #[test]
    fn fields_become_columns_and_json_is_not_reformatted() {
        let some = |text: &str| Some(text.to_owned());
        let content = r#"{"message_id":"m","aggregate_type":"order","aggregate_id":7,"event_type":"Pl\u00e4ced",
            "topic":null,"payload":{"b": 1.0,  "a":[]},"headers":{"x":"y"},"other":1}"#;
        let wanted = [
            some("m"),
            some("order"),
            some("7"),
            some("Pläced"),
            None,
            some("{\"b\": 1.0,  \"a\":[]}"),
            some("{\"x\":\"y\"}"),
            None,
        ];
        assert_eq!(texts(content), wanted);
    }

    #[test]
    fn content_that_is_not_an_object_becomes_only_the_payload() {
        for odd in ["", "[1]", "no json", "{", "7"] {
            let found = texts(odd);
            assert_eq!(found.iter().flatten().collect::<Vec<_>>(), [odd], "{odd}");
        }
    }
}
