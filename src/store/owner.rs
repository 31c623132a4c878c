//! Tells a new owner of the publication, as after `REASSIGN OWNED`, from a change that can omit rows. Both give the
//! publication a new `xmin`, so a note in the checkpoint stores the owner and the options that belong to the fingerprint.

use super::interval::{self, former};
use super::{checkpoint, notes};
use crate::catalog::{self, InspectedTable, columns};
use crate::config::{Outbox, Settings};
use crate::postgres::{Client, QueryError, query};

fn sql(statement: &str) -> String {
    statement.replace("{change}", statement!(owner, change)).replace("{current}", statement!(owner, current))
}

async fn execute(client: &Client, config: &Settings, statement: &str) -> Result<bool, QueryError> {
    checkpoint::execute(client, &sql(statement), &[&config.postgres.slot, &config.postgres.publication]).await
}

/// Stores the owner and the options, if the publication matches the checkpoint.
pub(crate) async fn remember(client: &Client, config: &Settings) -> Result<(), QueryError> {
    if notes::is_available(client).await? {
        execute(client, config, statement!(owner, remember)).await?;
    }
    Ok(())
}

/// Returns whether the publication has another owner than the stored one, and the same options.
pub(crate) async fn has_changed(client: &Client, config: &Settings) -> Result<bool, QueryError> {
    if !notes::is_available(client).await? {
        return Ok(false);
    }
    let params: query::Params<'_> = &[&config.postgres.slot, &config.postgres.publication];
    query::checkpoint(client, "read").one(&sql("SELECT EXISTS ({change})"), params).await
}

/// Returns whether the checkpoint's publication is known to have sent every row up to the horizon.
pub(crate) async fn sent_every_row(client: &Client, slot: &str) -> Result<bool, QueryError> {
    Ok(notes::is_available(client).await?
        && query::checkpoint(client, "read").one(statement!(owner, sent_every_row), &[&slot]).await?)
}

/// Accepts a new owner, if there is one. The new `xmin` could also hide a change that was reverted, so the horizon is
/// no evidence for the existing rows that it has not passed yet.
pub(crate) async fn follow(client: &Client, version: u32, config: &Outbox) -> Result<(), QueryError> {
    if has_changed(client, config).await?
        && former::keep_during(client, config.postgres.outbox(), restart_intervals(client, version, config)).await?
    {
        tracing::warn!(
            "the publication {} has a new owner. Publishing and cleanup continue, and no action is needed. Pruning may \
             keep the rows of the last seconds before the change (docs/guides/cleanup.md#rows-that-cleanup-keeps)",
            config.postgres.publication
        );
    }
    Ok(())
}

/// Returns false if another relay has already accepted the owner.
async fn restart_intervals(client: &Client, version: u32, config: &Outbox) -> Result<bool, QueryError> {
    if !has_changed(client, config).await? {
        return Ok(false);
    }
    let update = execute(client, config, statement!(owner, follow));
    interval::end_with(client, config.postgres.outbox(), update).await?;
    for InspectedTable { config, facts, .. } in &catalog::inspect_tables(client, version, config.tables()).await? {
        if let Ok(mapping) = columns::mapping(config, facts) {
            // A table without an interval gets receipts instead.
            let _ = interval::begin(client, config, facts, &mapping).await;
        }
    }
    Ok(true)
}
