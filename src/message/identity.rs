//! The identity of an outbox row is its outbox, its table's OID and its primary key. Receipts, parked messages and
//! unsent messages all refer to rows in this way. A message id is content, which several rows may share. This module
//! does no I/O.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::outbox::column_bytes;
use super::receipt::{Witness, digest};
use crate::pgoutput::oid::INTEGERS;
use crate::pgoutput::{Relation, Row};

/// The columns that identify the rows of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityColumns {
    /// The setting `postgres.slot`, even if the outbox has shards.
    pub outbox_name: String,
    pub table_oid: u32,
    /// The columns in the table's order. There are none if the table has neither a primary key nor an id column.
    pub columns: Vec<IdentityColumn>,
    /// Whether a constraint or a sequence keeps two rows from having the same values in these columns.
    pub is_unique: bool,
}

/// One of the [`IdentityColumns`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityColumn {
    pub name: String,
    /// The attribute number, which a rename does not change.
    pub number: i16,
    pub type_oid: u32,
}

/// The stored identity of one row.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RowIdentity {
    #[serde(rename = "outbox")]
    pub outbox_name: String,
    pub table_oid: u32,
    /// See [`IdentityColumns::signature`].
    pub key_columns: Vec<(i16, u32)>,
    /// The [`Witness`] of the key's values, in hexadecimal.
    pub key: String,
}

impl IdentityColumns {
    pub fn names(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Returns the attribute number and the type of each column. Two keys are comparable only if their signatures are
    /// equal. All integer types count as one, because they print alike.
    pub fn signature(&self) -> Vec<(i16, u32)> {
        let kind = |type_oid| if INTEGERS.contains(&type_oid) { INTEGERS[0] } else { type_oid };
        self.columns.iter().map(|column| (column.number, kind(column.type_oid))).collect()
    }

    /// Returns the positions of the columns in a relation, or `None` if the publication omits one of them. A relation
    /// in the stream may be older or newer than a rename, and the columns are then found through its replica identity.
    fn positions(&self, relation: &Relation) -> Option<Vec<usize>> {
        let named = |column: &IdentityColumn| relation.columns.iter().position(|it| it.name == column.name);
        let by_name: Option<Vec<usize>> = self.columns.iter().map(named).collect();
        let by_flag = || {
            let flagged = relation.columns.iter().enumerate().filter(|(_, column)| column.key);
            let (positions, types): (Vec<usize>, Vec<u32>) = flagged.map(|(at, column)| (at, column.type_oid)).unzip();
            types.into_iter().eq(self.columns.iter().map(|column| column.type_oid)).then_some(positions)
        };
        by_name.or_else(by_flag).filter(|positions| !positions.is_empty())
    }
}

/// Reads the identities of the rows of one relation.
#[derive(Clone, Debug)]
pub(crate) struct IdentityReader {
    columns: Arc<IdentityColumns>,
    positions: Vec<usize>,
}

impl IdentityReader {
    /// Returns `None` if the relation's rows cannot be identified.
    pub(crate) fn new(columns: &Arc<IdentityColumns>, relation: &Relation) -> Option<IdentityReader> {
        Some(IdentityReader { positions: columns.positions(relation)?, columns: columns.clone() })
    }

    /// Returns the positions of the key's columns in the relation.
    pub(crate) fn positions(&self) -> &[usize] {
        &self.positions
    }

    /// Returns `None` if a column of the key is NULL.
    pub(crate) fn read(&self, row: &Row) -> Option<RowKey> {
        Some(RowKey { values: key_values(row, &self.positions)?, columns: self.columns.clone() })
    }
}

/// The key of a row in flight. Every row has one, so the [`RowIdentity`] is computed only if it must be stored.
#[derive(Clone, Debug)]
pub struct RowKey {
    columns: Arc<IdentityColumns>,
    values: KeyValues,
}

impl RowKey {
    pub fn columns(&self) -> &IdentityColumns {
        &self.columns
    }

    /// Returns the texts of the columns, each followed by a zero byte.
    pub fn values(&self) -> &[u8] {
        &self.values
    }

    fn texts(&self) -> impl Iterator<Item = &[u8]> {
        self.values.split(|byte| *byte == 0).take(self.columns.columns.len())
    }

    /// Returns the texts of the columns as a Postgres array.
    pub(crate) fn to_array(&self) -> String {
        let quoted = |text| format!("\"{}\"", String::from_utf8_lossy(text).replace('\\', "\\\\").replace('"', "\\\""));
        format!("{{{}}}", Vec::from_iter(self.texts().map(quoted)).join(","))
    }

    pub fn identity(&self) -> RowIdentity {
        let key: Witness = digest(self.texts());
        RowIdentity {
            outbox_name: self.columns.outbox_name.clone(),
            table_oid: self.columns.table_oid,
            key_columns: self.columns.signature(),
            key: hex::encode(key),
        }
    }
}

impl RowIdentity {
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// The texts of a key's columns, each followed by a zero byte, which Postgres text cannot contain. A usual integer key
/// needs no allocation.
pub(crate) type KeyValues = SmallVec<[u8; 16]>;

/// Returns `None` if one of the columns is NULL, because such a row cannot be found again.
pub(super) fn key_values(row: &Row, positions: &[usize]) -> Option<KeyValues> {
    let mut values = KeyValues::new();
    for position in positions {
        let text = column_bytes(row, *position)?;
        values.reserve_exact(text.len() + 1);
        values.extend_from_slice(text);
        values.push(0);
    }
    Some(values)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::message::outbox::tests::{relation, row};

    pub(crate) fn identified_by(names: &[&str]) -> Arc<IdentityColumns> {
        let column = |(name, number): (&&str, i16)| IdentityColumn { name: (*name).to_owned(), number, type_oid: 25 };
        let columns = names.iter().zip(1..).map(column).collect();
        Arc::new(IdentityColumns { outbox_name: "walpost".to_owned(), table_oid: 1, columns, is_unique: true })
    }

    #[test]
    fn an_identity_is_the_digest_of_every_column_of_the_key() {
        let relation = relation(&["message_id", "channel", "payload"]);
        let reader = IdentityReader::new(&identified_by(&["message_id", "channel"]), &relation).unwrap();
        let key = |channel: &[u8]| reader.read(&row(&relation, &[("message_id", b"m"), ("channel", channel)]));
        assert_eq!(key(b"mail").unwrap().identity().key, hex::encode(&openssl::sha::sha256(b"m\x1fmail")[..16]));
        assert_eq!(key(b"").unwrap().identity().key, hex::encode(&openssl::sha::sha256(b"m\x1f")[..16]));
        assert_eq!(key(br#"a\",}"#).unwrap().to_array(), r#"{"m","a\\\",}"}"#);
        assert!(reader.read(&row(&relation, &[("message_id", b"m")])).is_none());
    }

    #[test]
    fn a_renamed_key_is_found_through_the_replica_identity_and_an_omitted_key_is_not() {
        let mut relation = relation(&["payload", "renamed"]);
        relation.columns.iter_mut().for_each(|column| (column.key, column.type_oid) = (false, 25));
        assert!(IdentityReader::new(&identified_by(&["id"]), &relation).is_none());
        relation.columns[1].key = true;
        assert_eq!(IdentityReader::new(&identified_by(&["id"]), &relation).unwrap().positions(), [1]);
    }
}
