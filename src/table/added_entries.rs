//! Accepts the tables that a user has added to the publication of a shared slot. The stream lacks the rows that were
//! inserted before such an entry, so the table gets a gap unless it cannot have any.

use crate::catalog::{self, InspectedTable, columns, members, row_filter};
use crate::config::{Outbox, TableState};
use crate::postgres::{Client, QueryError, query};
use crate::store::definition::{self, DefinitionWriter};
use crate::store::gaps::{self, MissedRows};
use crate::store::interval;
use crate::store::table_list::{self, ExistingRows, Watches, some_of};

/// The relay's control connection must not wait for a migration.
const QUICK: &str = "SET LOCAL row_security = off; SET LOCAL lock_timeout = '100ms'";

/// Updates the checkpoint for the added tables. Returns false if there are none, or if the publication has also changed
/// in a way that can have cost rows.
pub(crate) async fn accept(client: &Client, version: u32, config: &Outbox) -> Result<bool, QueryError> {
    if !config.kind().tables_can_change() || config.is_development || !gaps::are_available(client).await? {
        return Ok(false);
    }
    let first = catalog::recorded_table(client, config).await?;
    let Some(change) = members::compare(client, version, config, &first).await? else { return Ok(false) };
    let added = change.added();
    if added.is_empty() {
        return Ok(false);
    }
    let config = &definition::refresh(client, config).await?.unwrap_or_else(|| config.clone());
    let tables = config.tables_where(|table| table.state == TableState::Served && added.contains(&table.oid));
    let tables = catalog::inspect_tables(client, version, tables).await?;
    let mut missed = Vec::new();
    for table in &tables {
        missed.push(missed_rows(client, table).await?);
    }
    let suits = tables.len() == added.len() && are_suitable(client, &tables).await?;

    let checkpoint = query::checkpoint(client, "write");
    let transaction = checkpoint.begin("").await?;
    let params: query::Params<'_> = &[&config.postgres.slot, &&*change.recorded];
    let Some(confirmed) = checkpoint.first(statement!(joining, lock_checkpoint), params).await? else {
        // Another process may have accepted the tables.
        return Ok(members::harmless_change(client, version, config, &first, &[]).await?.is_some());
    };
    if !suits {
        return Ok(false);
    }
    if !table_list::follow(client, version, config, &first, &added).await? {
        drop(transaction);
        let has_more =
            members::compare(client, version, config, &first).await?.is_some_and(|now| now.current != change.current);
        return Ok(has_more && Box::pin(accept(client, version, config)).await?);
    }
    for (InspectedTable { config, facts, .. }, rows) in tables.iter().zip(missed) {
        definition::store(client, config, facts, DefinitionWriter::Join).await?;
        if let Some(rows) = rows {
            gaps::open(client, config, facts, MissedRows::Existing(rows), confirmed, None).await?;
        } else if let Ok(mapping) = columns::mapping(config, facts) {
            interval::begin_with_all_rows(client, config, facts, &mapping).await?;
        }
    }
    checkpoint.commit(transaction).await?;
    let names = Vec::from_iter(tables.iter().map(|table| table.facts.sql()));
    tracing::info!("walpost now serves {}, which another session has added to the publication", some_of(&names));
    Ok(true)
}

/// A table that was served before may hold a restored history, so it needs an operator.
async fn are_suitable(client: &Client, tables: &[InspectedTable]) -> Result<bool, QueryError> {
    for table in tables {
        let Some(publication) = table.publication.as_ref().filter(|_| table.problem().is_none()) else {
            return Ok(false);
        };
        if definition::was_served(client, &table.config).await?
            || row_filter::mismatch(client, &table.config, &table.facts, publication).await?.is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `None` if the stream has every row that the table will ever hold.
async fn missed_rows(client: &Client, table: &InspectedTable) -> Result<Option<ExistingRows>, QueryError> {
    let InspectedTable { config, facts, .. } = table;
    let name = facts.sql();
    let reader = query::read(client, &name);
    let is_empty = format!("SELECT NOT EXISTS (SELECT FROM {name})");
    if reader.one(statement!(joining, was_created_with_entry), &[&config.postgres.publication, &facts.oid]).await?
        && reader.one_with(QUICK, &is_empty, &[]).await.unwrap_or(false)
    {
        return Ok(None);
    }
    let watches = Watches::read(client, config).await?;
    let since = watches.of(config.entry_name());
    let is_new = watches.is_new(client, facts, since).await?;
    Ok(Some(match is_new {
        true => ExistingRows::Since(since.time),
        false if config.is_pattern_match() => ExistingRows::None,
        false => ExistingRows::WrittenSince(since.transaction),
    }))
}
