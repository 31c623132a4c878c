//! Finds the tables that the slot has served, but that a recovery can no longer read.

use crate::config::Settings;
use crate::database::catalog::{InspectedTable, TableFacts, members};
use crate::postgres::{Client, QueryError};

/// Returns the tables that were in the publication when a relay last streamed, and that are not `read`. They have only
/// their OIDs and their names.
pub(super) async fn lost(
    client: &Client,
    settings: &Settings,
    read: &[InspectedTable],
) -> Result<Vec<TableFacts>, QueryError> {
    let mut lost = members::stored(client, &settings.postgres.slot).await?;
    lost.retain(|member| !member.is_skipped && read.iter().all(|table| table.facts.oid != member.oid));
    let facts = |members::Member { oid, schema, name, .. }| TableFacts { oid, schema, name, ..TableFacts::default() };
    Ok(lost.into_iter().map(facts).collect())
}
