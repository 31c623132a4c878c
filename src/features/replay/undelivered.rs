//! Recognizes in SQL the rows that a slot has yet to deliver, which a replay must not overtake. The table does not
//! record the position of a commit, so these conditions are no evidence for cleanup.

use crate::config::{AfterPublish, Table};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::rows::{order, selection};
use crate::database::state::pre_slot_rows;
use crate::database::state::shards::reopened;
use crate::features::evidence::InspectedOutbox;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::evidence::unsent::UnsentKind;
use crate::names::{quote_ident, quote_literal};
use crate::postgres::{Client, QueryError, query};

/// Returns the condition for the rows of `slot` that its `horizon` has not passed. If `trusts_marks`, it excludes marked
/// rows, since marking renews a row's transaction id.
pub(super) fn is_ahead(outbox: &InspectedOutbox, slot: &str, horizon: u64, trusts_marks: bool) -> String {
    let mut conditions = vec![selection::written_since(horizon)];
    if trusts_marks && let Some(mark) = outbox.mapping.mark() {
        conditions.push(format!("{} IS NULL", mark.value));
    }
    let publication = outbox.publications.iter().find(|it| it.slot == slot).and_then(|it| it.facts.as_ref());
    conditions.extend(publication.and_then(|it| RowFilter::parse(it.row_filter().map(reopened)).shard));
    conditions.join(" AND ")
}

/// Returns the condition for the rows that wait in one of these slots, each of which is given with its horizon.
pub(crate) async fn in_slots(
    client: &Client,
    table: &Table,
    outbox: &InspectedOutbox,
    slots: &[(&str, u64)],
) -> Result<String, QueryError> {
    if slots.is_empty() {
        return Ok("false".to_owned());
    }
    let order = order::recorded(&outbox.mapping, &selection::columns(client, outbox.table.oid).await?);
    let mut of_slots = Vec::new();
    for &(slot, horizon) in slots {
        let mut condition = is_ahead(outbox, slot, horizon, table.own.after_publish == AfterPublish::Mark);
        if let Some(order) = &order {
            condition += &format!(" AND {}", follows_last_row(client, table, outbox, slot, order).await?);
        }
        of_slots.push(condition);
    }
    let is_unsent = outbox.is_unsent(&[UnsentKind::Parked, UnsentKind::Discarded, UnsentKind::Withheld]);
    let mut conditions = vec![format!("({})", of_slots.join(" OR ")), outbox.passes(), format!("NOT {is_unsent}")];
    conditions.extend(outbox.scope.first_id.as_ref().map(|(id, first)| format!("{} >= {first}", quote_ident(id))));
    let before_slot = pre_slot_rows::read(client, &outbox.name, outbox.table.oid).await?;
    conditions.extend(before_slot.map(|rows| format!("NOT ({})", rows.condition())));
    Ok(conditions.join(" AND "))
}

/// The horizon stays behind the last rows that a relay has published before it stopped. The rows up to the slot's last
/// row are therefore taken as delivered, except for those of transactions that are known to have been open then.
async fn follows_last_row(
    client: &Client,
    table: &Table,
    outbox: &InspectedOutbox,
    slot: &str,
    order: &str,
) -> Result<String, QueryError> {
    let mut last_row = LastRowWatch::new(table, &outbox.table);
    slot.clone_into(&mut last_row.slot);
    let Some(last) = last_row.literal_of(client, order).await? else { return Ok("true".to_owned()) };
    let open: Vec<String> =
        query::checkpoint(client, "read").all(statement!(replay, open_transactions), &[&slot]).await?;
    let mut conditions = vec![format!("{order} > {last}")];
    conditions.extend(open.iter().map(|id| format!("xmin = {}::xid", quote_literal(id))));
    Ok(format!("({})", conditions.join(" OR ")))
}
