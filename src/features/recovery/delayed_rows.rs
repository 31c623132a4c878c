//! Recognizes the rows of a readable slot that were not due at their commit. If a table lacks such a row, the application
//! has cancelled it, so nothing is owed. It must neither be published nor make the slot's other rows precede the table's.

use std::collections::HashMap;
use std::sync::Arc;

use super::rows::TableRowSelection;
use crate::database::rows::due_rule::Standing;
use crate::features::republish::copied_slot::SlotTransaction;
use crate::message::outbox::{Field, Mapping, Moment};
use crate::pgoutput::{Relation, Row};

/// The tables that have a due column, by OID.
pub(super) struct DelayedRows<'a> {
    tables: HashMap<u32, DelayingTable<'a>>,
}

struct DelayingTable<'a> {
    selection: &'a TableRowSelection,
    /// The latest form of the table in the stream, and its mapping unless it has none.
    streamed: Option<(Arc<Relation>, Option<Mapping>)>,
}

impl<'a> DelayedRows<'a> {
    pub(super) fn new(tables: &[&'a TableRowSelection]) -> DelayedRows<'a> {
        let delaying = tables.iter().filter(|selection| selection.mapping.found(Field::AvailableAt).is_some());
        let tables = delaying.map(|&selection| (selection.facts.oid, DelayingTable { selection, streamed: None }));
        DelayedRows { tables: tables.collect() }
    }

    /// Decides about a row that the search has not found in its table.
    pub(super) fn standing(&mut self, row: &Row, transaction: SlotTransaction) -> Standing {
        let Some(DelayingTable { selection, streamed }) = self.tables.get_mut(&row.relation.oid) else {
            return Standing::Ordinary;
        };
        streamed.take_if(|(relation, _)| !Arc::ptr_eq(relation, &row.relation));
        let resolve = || (row.relation.clone(), Mapping::of_stream(&row.relation, &selection.table).ok());
        let (_, mapping) = streamed.get_or_insert_with(resolve);
        let moment = Moment::Committed(transaction.commit_time);
        let Some(due) = mapping.as_ref().and_then(|mapping| mapping.due(row, moment)) else {
            return Standing::Ordinary;
        };
        // The search also misses an existing row with a false `inserted_by`.
        let may_exist = selection.inserted_by.as_ref().is_some_and(|column| column.is_false_in(row, transaction.xid));
        if may_exist { Standing::Waits(due) } else { Standing::Cancelled }
    }
}
