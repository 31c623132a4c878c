//! Notices missing rows of one key whose order the table does not record. Their transaction ids can be in another order
//! than their commits, so a relay publishes them only if `auto_recover` is `always`.

use super::Recovery;
use super::rows::TableRowSelection;
use crate::config::{AfterPublish, AutoRecover, Table};
use crate::database::catalog::checkpoint::Checkpoint;
use crate::database::rows::selection::{next_transaction, written_since};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::{Field, Mapping};
use crate::message::router::Router;
use crate::names::{quote_ident, quote_literal};
use crate::postgres::Client;
use crate::sql::fill;

/// Returns whether a relay waits for an operator if it cannot order the rows of a key. Rows without a key have no order.
pub(super) fn needs_order(table: &Table, mapping: &Mapping) -> bool {
    table.auto_recover != AutoRecover::Always && mapping.found(Field::AggregateId).is_some()
}

/// Returns a query for whether two transactions have written rows of one key that meet `conditions` and may be missing.
/// `checkpoint` is the one whose horizon has selected them, or `None` for the gap of a table.
pub(super) async fn query(
    client: &Client,
    table: &Table,
    outbox: &InspectedOutbox,
    conditions: &str,
    checkpoint: Option<&Checkpoint>,
) -> Fallible<String> {
    let (facts, mapping) = (&outbox.table, &outbox.mapping);
    // A row with a receipt, a parked message or walpost's own mark has been streamed in its place.
    let mut conditions = vec![conditions.to_owned(), outbox.has_no_receipt(client).await?];
    if let Some(id) = mapping.message_id_sql() {
        let words = [("row_message_id", &*id), ("own_slot", &quote_literal(&table.postgres.slot))];
        conditions.push(fill(statement!(recovery, is_not_parked), &words));
    }
    // The stream continues behind a gap, and has yet to park the newest rows.
    if checkpoint.is_none() {
        conditions.push(format!("({}) IS NOT TRUE", written_since(next_transaction(client).await?)));
    }
    if let (AfterPublish::Mark, Some(mark)) = (table.own.after_publish, mapping.mark()) {
        conditions.push(format!("{} IS NULL", mark.value));
    }
    let has_single_key = mapping.found(Field::AggregateId).is_some_and(|key| key.alternatives().count() == 1);
    if has_single_key && let Some(key) = mapping.column_name(Field::AggregateId) {
        conditions.push(format!("{} IS NOT NULL", quote_ident(key)));
    }
    let mut groups = vec![Router::of_table(table)?.ordering_scope_sql(&facts.relation(), mapping)?];
    // The horizon lags, so the rows at risk usually begin with a few published ones. Those below the pending horizon had
    // committed at the last checkpoint, and therefore precede the rows that were written afterwards.
    if let Some(checkpoint) = checkpoint
        && let Some((pending, settled_at)) = checkpoint.pending
    {
        let are_published = settled_at <= checkpoint.confirmed_lsn;
        if are_published { &mut conditions } else { &mut groups }.push(written_since(pending));
    }
    let words = [
        ("outbox_messages", &*facts.sql()),
        ("conditions", &conditions.join(" AND ")),
        ("row_groups", &groups.join(", ")),
    ];
    Ok(fill(statement!(recovery, has_unordered_key), &words))
}

impl Recovery<'_> {
    /// Fails an automatic recovery if it might reverse the rows of a key.
    pub(super) async fn require_known_order(&self, rows: &TableRowSelection) -> Fallible {
        let Some(query) = &rows.has_unordered_key else { return Ok(()) };
        if !self.search(rows, query).await? {
            return Ok(());
        }
        let prevention = match &rows.order_warning {
            Some(warning) => format!(". For later recoveries, {}", warning.remedy),
            None => String::new(),
        };
        Err(Failure::new(
            FailureKind::Decision,
            format!("several rows of one key may be missing, and {} does not record their order", rows.facts.sql()),
            format!(
                "if consumers can tolerate a wrong order of these rows, run `walpost recover`, or set auto_recover = \
                 \"always\"{prevention}"
            ),
        ))
    }
}
