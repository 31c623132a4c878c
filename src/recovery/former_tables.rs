//! Finds the tables that the slot has served, but that the settings no longer select under their current names.

use crate::catalog::{self, InspectedTable, Inspection, TableFacts, members};
use crate::config::{Outbox, Settings, TableState};
use crate::postgres::{Client, QueryError};
use crate::stored_state::Schema;

/// Returns the tables that were renamed out of their pattern. They are still in the publication, so the stream would
/// have sent their rows.
pub(super) async fn renamed(
    client: &Client,
    outbox: &Outbox,
    database: &Inspection,
) -> Result<Vec<InspectedTable>, QueryError> {
    let gone = outbox.list.tables().iter().filter(|table| table.state == TableState::Gone);
    let gone = gone.map(|table| outbox.for_table(table)).collect();
    let mut tables = catalog::inspect_tables(client, database.version, gone).await?;
    tables.retain(|table| table.publication.as_ref().is_some_and(|publication| publication.in_itself));
    Ok(tables)
}

/// Returns the tables that were in the publication when a relay last streamed, and that are not `read`. They have only
/// their OIDs and their names.
pub(super) async fn lost(
    client: &Client,
    schema: Schema,
    settings: &Settings,
    read: &[InspectedTable],
) -> Result<Vec<TableFacts>, QueryError> {
    let mut lost = members::stored(client, schema, &settings.postgres.slot).await?;
    lost.retain(|member| !member.is_skipped && read.iter().all(|table| table.facts.oid != member.oid));
    let facts = |members::Member { oid, schema, name, .. }| TableFacts { oid, schema, name, ..TableFacts::default() };
    Ok(lost.into_iter().map(facts).collect())
}
