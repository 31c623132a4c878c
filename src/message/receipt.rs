//! A receipt identifies a row as it was sent, so that cleanup can find exactly that row later. This module does no I/O.
//!
//! The key finds the row through an index. The witness, a digest that SQL can also compute, proves that it is the same
//! row. After `TRUNCATE ... RESTART IDENTITY`, the key alone would match a row that was never sent.

use std::sync::Arc;

use openssl::sha::Sha256;

use super::identity::{IdentityReader, KeyValues, key_values};
use super::outbox::column_bytes;
use crate::pgoutput::{Relation, Row};

/// `concat_ws` takes at most 100 arguments, and one of them is the separator.
const WITNESS_COLUMNS_MAX: usize = 99;
const SEPARATOR: u8 = 31;

/// The first half of a SHA-256 digest. `statement!(receipts, witness)` computes the same value.
pub(crate) type Witness = [u8; 16];

/// Computes the digest of some values, which must not include those that are NULL.
pub(super) fn digest<'a>(values: impl Iterator<Item = &'a [u8]>) -> Witness {
    let mut digest = Sha256::new();
    for (number, text) in values.enumerate() {
        if number > 0 {
            digest.update(&[SEPARATOR]);
        }
        digest.update(text);
    }
    digest.finish().first_chunk().copied().unwrap_or_default()
}

/// The columns from which a table's receipts should be built.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReceiptPlan {
    pub table_oid: u32,
    /// The column by which a row is found if the publication omits its primary key.
    pub lookup_column: Option<String>,
    /// The columns that, together with the key, distinguish a row from every other.
    pub witness: Vec<String>,
    /// Columns that are expected to be updated.
    pub changing: Vec<String>,
}

/// The columns from which receipts were built. They are stored with the receipts, because the table can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptColumns {
    pub table_oid: u32,
    pub key: Vec<String>,
    pub witness: Vec<String>,
}

/// The key and the digest that identify one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub columns: Arc<ReceiptColumns>,
    pub key: KeyValues,
    pub witness: Witness,
}

/// Builds receipts for the rows of one relation.
#[derive(Clone, Debug)]
pub(crate) struct ReceiptReader {
    columns: Arc<ReceiptColumns>,
    key: Vec<usize>,
    witness: Vec<usize>,
}

impl ReceiptReader {
    /// If the relation lacks a column of the planned witness, all of its constant columns form the witness.
    pub(crate) fn new(plan: &ReceiptPlan, identity: Option<&IdentityReader>, relation: &Relation) -> ReceiptReader {
        let position = |name: &String| relation.columns.iter().position(|column| column.name == *name);
        let positions = |names: &Vec<String>| names.iter().map(position).collect::<Option<Vec<usize>>>();
        let key = identity.map(|identity| identity.positions().to_vec());
        let key = key.unwrap_or_else(|| Vec::from_iter(plan.lookup_column.as_ref().and_then(position)));
        let is_constant = |index: &usize| !plan.changing.contains(&relation.columns[*index].name);
        let planned = positions(&plan.witness);
        let others = planned.unwrap_or_else(|| (0..relation.columns.len()).filter(is_constant).collect());
        let others = others.into_iter().filter(|index| !key.contains(index));
        let witness: Vec<usize> = key.iter().copied().chain(others).take(WITNESS_COLUMNS_MAX).collect();
        let names = |indexes: &[usize]| indexes.iter().map(|index| relation.columns[*index].name.clone()).collect();
        let columns = ReceiptColumns { table_oid: plan.table_oid, key: names(&key), witness: names(&witness) };
        ReceiptReader { columns: Arc::new(columns), key, witness }
    }

    /// Builds a row's receipt. Returns `None` if a key column is NULL, because such a row cannot be found again.
    pub(crate) fn read(&self, row: &Row) -> Option<Receipt> {
        let key = key_values(row, &self.key)?;
        let witness = digest(self.witness.iter().filter_map(|index| column_bytes(row, *index)));
        (!self.witness.is_empty()).then(|| Receipt { columns: self.columns.clone(), key, witness })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::identity::tests::identified_by;
    use crate::message::outbox::tests::{relation, row};

    fn reader(key: &[&str], witness: &[&str], relation: &Relation) -> ReceiptReader {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let lookup_column = Some("id".to_owned());
        let plan = ReceiptPlan { table_oid: 1, lookup_column, witness: names(witness), changing: names(&["status"]) };
        ReceiptReader::new(&plan, IdentityReader::new(&identified_by(key), relation).as_ref(), relation)
    }

    #[test]
    fn the_witness_is_the_digest_of_the_key_and_the_other_columns_without_nulls() {
        let relation = relation(&["id", "note", "payload"]);
        let reader = reader(&["id"], &["id", "note", "payload"], &relation);
        let receipt = reader.read(&row(&relation, &[("id", b"7"), ("payload", b"x")])).unwrap();
        assert_eq!(receipt.key.as_slice(), b"7\0");
        assert_eq!(receipt.witness, openssl::sha::sha256(b"7\x1fx")[..16]);
        assert_eq!(reader.read(&row(&relation, &[("payload", b"x")])), None);
    }

    #[test]
    fn columns_that_the_stream_lacks_are_replaced() {
        let relation = relation(&["payload", "status", "id"]);
        let reader = reader(&["tenant", "id"], &["uuid"], &relation);
        assert_eq!(reader.columns.key, ["id"]);
        assert_eq!(reader.columns.witness, ["id", "payload"]);
    }
}
