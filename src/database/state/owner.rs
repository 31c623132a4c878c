//! Handles a new owner of the publication, as after `REASSIGN OWNED`. That gives the publication a new `xmin`, which can
//! hide an earlier change that was reverted. The checkpoint's notes store the owner and the options for comparison.

use super::checkpoint;
use crate::config::Settings;
use crate::postgres::{Client, QueryError, query};

fn sql(statement: &str) -> String {
    statement
        .replace("{change}", statement!(owner, change))
        .replace("{note}", statement!(owner, note))
        .replace("{current}", statement!(owner, current))
}

/// Stores the owner, the options and the use of row filters, if the publication matches the checkpoint.
pub(crate) async fn remember(client: &Client, settings: &Settings) -> Result<(), QueryError> {
    let params: query::Params<'_> = &[&settings.postgres.slot, &settings.postgres.publication];
    checkpoint::execute(client, &sql(statement!(owner, remember)), params).await?;
    Ok(())
}

/// Returns whether the publication has another owner than the stored one, and the same options.
pub(crate) async fn has_changed(client: &Client, settings: &Settings) -> Result<bool, QueryError> {
    let params: query::Params<'_> = &[&settings.postgres.slot, &settings.postgres.publication];
    query::checkpoint(client, "read").one(&sql("SELECT EXISTS ({change})"), params).await
}

/// Returns whether the checkpoint's publication is known to have sent every row up to the horizon.
pub(crate) async fn sent_every_row(client: &Client, slot: &str) -> Result<bool, QueryError> {
    query::checkpoint(client, "read").one(statement!(owner, sent_every_row), &[&slot]).await
}

/// Accepts a new owner, if there is one. That takes a recovery, because no catalog shows what else has changed.
pub(crate) async fn follow(client: &Client, settings: &Settings) -> Result<(), QueryError> {
    if !has_changed(client, settings).await? {
        return Ok(());
    }
    let (table, postgres) = (query::checkpoint(client, "write"), &settings.postgres);
    let transaction = table.begin("").await?;
    // Another relay may have accepted the owner in the meantime.
    if table.execute(&sql(statement!(owner, follow)), &[&postgres.slot, &postgres.publication]).await? > 0 {
        let reason = format!("the publication {} has a new owner, which can hide other changes", postgres.publication);
        checkpoint::request_recovery(client, settings, &reason).await?;
    }
    table.commit(transaction).await
}
