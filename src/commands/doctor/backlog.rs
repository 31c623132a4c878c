//! Rows that were there before the slot, and that no polling relay has published.

use super::Check;
use crate::catalog::TableFacts;
use crate::postgres::Client;
use crate::store::backlog;

/// The check, where there are such rows.
pub(super) async fn check(client: &Client, slot: &str, table: Option<&TableFacts>) -> Option<Check> {
    let rows = backlog::of_slot(client, slot, table?).await.ok()??;
    Some(Check::warn("table.backlog", rows, "a slot sends what commits after it was made", backlog::REMEDY))
}
