//! Compares the `bigint` columns of each streamed row with the id of its transaction, so that a recovery does not trust
//! an [`InsertedBy`](crate::features::evidence::inserted_by::InsertedBy) column that has had a false value.
//!
//! The stream does not show defaults, and a migration can add such a column at any time. This module therefore reports
//! every column that begins to differ, and the statement that stores the report selects the one that matters.

use std::collections::HashMap;
use std::sync::Arc;

use crate::message::outbox::column_bytes;
use crate::pgoutput::oid::INT8;
use crate::pgoutput::{Relation, Row, is_transaction_id};

/// The state of the comparison in one stream.
#[derive(Default)]
pub(super) struct TransactionIdCheck {
    /// The id of the current transaction.
    pub xid: u32,
    /// The columns of the latest row, and those of the other relations by OID.
    current: Option<ComparedColumns>,
    others: HashMap<u32, ComparedColumns>,
}

struct ComparedColumns {
    relation: Arc<Relation>,
    /// The position of each column, and whether its previous value differed.
    columns: Vec<(usize, bool)>,
}

impl ComparedColumns {
    fn of(relation: &Arc<Relation>) -> ComparedColumns {
        let bigints = relation.columns.iter().enumerate().filter(|(_, column)| column.type_oid == INT8);
        ComparedColumns { relation: relation.clone(), columns: bigints.map(|(index, _)| (index, false)).collect() }
    }
}

impl TransactionIdCheck {
    /// Calls `report` with the name of each column that differs in this row, unless it also differed in the previous one.
    /// A NULL is no false value, because a recovery always selects it.
    pub(super) fn compare(&mut self, row: &Row, mut report: impl FnMut(&str)) {
        let is_current = |compared: &ComparedColumns| Arc::ptr_eq(&compared.relation, &row.relation);
        if !self.current.as_ref().is_some_and(is_current) {
            self.others.extend(self.current.take().map(|compared| (compared.relation.oid, compared)));
            self.current = self.others.remove(&row.relation.oid).filter(is_current);
        }
        for (index, differed) in &mut self.current.get_or_insert_with(|| ComparedColumns::of(&row.relation)).columns {
            let Some(text) = column_bytes(row, *index) else { continue };
            let differs = !is_transaction_id(text, self.xid);
            if differs && !*differed {
                report(&row.relation.columns[*index].name);
            }
            *differed = differs;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_reported_whenever_it_begins_to_differ() {
        let mut check = TransactionIdCheck { xid: 700, ..TransactionIdCheck::default() };
        let mut relation = None;
        let mut reported = |inserted_by: &str| {
            let json = format!(r#"[["id", 20, "1"], ["n", 23, "2"], ["inserted_by", 20, {inserted_by}]]"#);
            let mut row = Row::from_json(&json).unwrap();
            row.relation = relation.get_or_insert(row.relation).clone();
            let mut names = Vec::new();
            check.compare(&row, |name| names.push(name.to_owned()));
            names.join(" ")
        };
        assert_eq!(reported(r#""700""#), "id");
        assert_eq!(reported("null"), "");
        assert_eq!(reported(r#""699""#), "inserted_by");
        assert_eq!(reported(r#""5""#), "");
        assert_eq!(reported(r#""4294967996""#), "");
        assert_eq!(reported(r#""-1""#), "inserted_by");
    }
}
