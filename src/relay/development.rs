//! The stored state of `walpost run --dev`, which discards an outbox's state whenever the database is reset.

use crate::config::Settings;
use crate::database::state::notes::{self, Note};
use crate::database::state::{checkpoint, interval, pre_slot_rows, receipts, topics};
use crate::features::predecessor::debezium::take_over;
use crate::parking::waiting_rows;
use crate::postgres::{Client, QueryError, query};

const PARKED: &str = "walpost.parked_messages";

/// Records whether the checkpoint belongs to a relay in development mode.
pub(crate) async fn note(client: &Client, settings: &Settings) -> Result<bool, QueryError> {
    notes::write(client, &settings.postgres.slot, Note::Development, &settings.is_development).await
}

/// Returns a slot of this database that an ordinary relay has served.
pub(crate) async fn ordinary_slot(client: &Client) -> Result<Option<String>, QueryError> {
    match query::checkpoint(client, "read").first(statement!(development, ordinary_slot), &[]).await {
        Err(QueryError::NotSetUp { .. }) => Ok(None),
        found => found,
    }
}

/// Returns whether the tables of the schema `walpost` have been emptied.
pub(crate) async fn is_emptied(client: &Client) -> Result<bool, QueryError> {
    query::read(client, "walpost.schema_version").one(statement!(development, is_emptied), &[]).await
}

/// Deletes everything that is stored for an outbox, including its parked messages.
pub(crate) async fn forget(client: &Client, slot: &str) -> Result<(), QueryError> {
    waiting_rows::forget(client, slot).await?;
    receipts::forget(client, slot, false).await?;
    interval::end(client, slot, None).await?;
    pre_slot_rows::forget(client, slot).await?;
    take_over::forget(client, slot).await?;
    query::write(client, PARKED).execute(statement!(development, delete_parked), &[&slot]).await?;
    topics::forget(client, slot).await?;
    checkpoint::end(client, slot).await?;
    Ok(())
}
