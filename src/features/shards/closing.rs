//! Removes the slot of a shard that other shards have replaced.

use crate::config::Outbox;
use crate::database::catalog::slot;
use crate::database::state::{checkpoint, shard_layout};
use crate::parking::messages::left_behind;
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

/// The result of an attempt to close a shard.
pub(crate) enum CloseOutcome {
    Closed,
    /// The slot must first be read up to this position.
    HasRows(Lsn),
    /// This session is reading the slot.
    InUse(String),
}

/// Closes a closing shard of `outbox` if all of its rows are published or parked.
pub(crate) async fn close_if_drained(
    client: &Client,
    outbox: &Outbox,
    outbox_name: &str,
    slot: &str,
) -> Result<CloseOutcome, QueryError> {
    // None means that another process has just closed the slot.
    let Some(end) = shard_layout::closes_at(client, slot).await? else { return Ok(CloseOutcome::Closed) };
    let facts = slot::facts(client, slot).await?;
    let checkpoint = checkpoint::read(client, slot).await?;
    let has_rows = |checkpoint: checkpoint::Checkpoint| {
        checkpoint.confirmed_lsn < end || checkpoint.state == checkpoint::LastHolderState::Recovering
    };
    if checkpoint.map_or(facts.is_some(), has_rows) {
        return Ok(CloseOutcome::HasRows(end));
    }
    if let Some(holder) = facts.and_then(|facts| facts.describe_holder()) {
        return Ok(CloseOutcome::InUse(holder));
    }
    close(client, outbox, outbox_name, slot).await?;
    tracing::info!("slot {slot:?}: all its rows are published or parked; it is dropped, and the new shards take over");
    Ok(CloseOutcome::Closed)
}

/// Hands the parked messages on to the new shards, and drops the slot and then its checkpoint. In this order, an
/// interrupted attempt can be completed by the next one.
pub(crate) async fn close(client: &Client, outbox: &Outbox, outbox_name: &str, slot: &str) -> Result<(), QueryError> {
    left_behind::hand_on(client, outbox, outbox_name, slot).await?;
    shard_layout::follow_epoch(client, outbox_name, slot).await?;
    if slot::facts(client, slot).await?.is_some() {
        slot::drop(client, slot).await?;
    }
    checkpoint::end(client, slot).await?;
    shard_layout::closed(client, slot).await.map(drop)
}
