//! Divides an outbox among several slots. Each shard is an ordinary relay with a row filter, so the stream learns only
//! the position at which its slot closes, from the control connection.
//!
//! This file lists the shards for a command that works on one slot at a time. `--shard` restricts the list to one shard.

use crate::config::{Outbox, Table};
use crate::database::catalog::{TableFacts, columns};
use crate::database::slot_admin::refuse;
use crate::database::state::shard_layout::{self, ShardSlot, ShardState};
use crate::database::state::shards::Shard;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::shards::closing::CloseOutcome;
use crate::message::outbox::Field;
use crate::parking;
use crate::parking::messages::left_behind;
use crate::postgres::{Client, Connector, QueryError};

pub(crate) mod closing;
pub(crate) mod copies;

/// Returns the settings of each open or closing shard. It returns the outbox's own settings if the outbox is not
/// sharded, or if Postgres is unavailable, in which case the command reports the error later.
pub(crate) async fn each(outbox: &Outbox) -> Vec<Outbox> {
    let shards = async {
        let session = Connector::new(&outbox.postgres).ok()?.sql("walpost").await.ok()?;
        of(&session, outbox).await.ok()
    };
    shards.await.unwrap_or_else(|| vec![outbox.clone()])
}

/// Does the same as [`each`] over an open session.
pub(crate) async fn of(client: &Client, outbox: &Outbox) -> Result<Vec<Outbox>, QueryError> {
    let layout = shard_layout::read(client, &outbox.postgres.slot).await?;
    if !layout.is_divided() {
        return Ok(vec![outbox.clone()]);
    }
    let used = layout.places.iter().filter(|shard| matches!(shard.state, ShardState::Open | ShardState::Closing));
    let selected = used.filter(|shard| outbox.shard.is_none_or(|only| shard.index == only));
    Ok(selected.map(|shard| shard.outbox(outbox)).collect())
}

/// Returns the slots in which the outbox may have parked messages, including former ones.
pub(crate) async fn with_parked_messages(client: &Client, outbox: &Outbox) -> Result<Vec<String>, QueryError> {
    let mut slots: Vec<String> =
        of(client, outbox).await?.into_iter().map(|shard| shard.postgres.slot.clone()).collect();
    for former in left_behind::of_outbox(client, outbox.postgres.outbox_name()).await? {
        if !slots.contains(&former.slot) {
            slots.push(former.slot);
        }
    }
    Ok(slots)
}

/// Counts the messages of [`with_parked_messages`].
pub(crate) async fn count_parked(client: &Client, outbox: &Outbox) -> Result<u64, QueryError> {
    let mut messages = 0;
    for slot in with_parked_messages(client, outbox).await? {
        messages += parking::messages::size(client, &slot).await?.messages;
    }
    Ok(messages)
}

/// Prepares the slot of `outbox` for publishing rows from the table, which must not overtake the rows of earlier slots.
/// It closes those slots, and takes over their parked messages.
pub(crate) async fn follow_earlier_slots(client: &Client, outbox: &Outbox) -> Fallible {
    let outbox_name = outbox.postgres.outbox_name();
    let layout = shard_layout::read(client, outbox_name).await?;
    if let shard_layout::ShardRelayNextStep::Wait { former } = layout.next_step(&outbox.postgres.slot) {
        for slot in &former {
            if !matches!(closing::close_if_drained(client, outbox, outbox_name, slot).await?, CloseOutcome::Closed) {
                let reason = format!("the outbox was resharded, and the old slot {slot} must send its rows first");
                let remedy = "run the relay until it has dropped that slot, and then run this command again";
                return Err(Failure::new(FailureKind::Temporary, reason, remedy));
            }
        }
    }
    Ok(left_behind::inherit(client, outbox, outbox_name).await?)
}

/// Returns the condition for the shard's rows, including `route.row_filter`, or `None` for all rows.
pub(crate) fn row_filter(table: &Table, facts: &TableFacts, shard: &ShardSlot) -> Fallible<Option<String>> {
    let configured = Some(&table.own.row_filter).filter(|filter| !filter.is_empty());
    if shard.count == 1 {
        return Ok(configured.cloned());
    }
    let mapping = columns::mapping(table, facts)?;
    let shard = Shard::new(shard.generation, shard.index, shard.count)?;
    // With a list of key columns, the rows of one key could belong to different shards.
    let is_single = mapping.found(Field::AggregateId).is_some_and(|key| key.alternatives().count() == 1);
    let key = mapping.column_name(Field::AggregateId).filter(|_| is_single).and_then(|name| facts.column(name));
    let Some(key) = key else {
        let reason = format!("{} cannot be sharded, because its key is not a single whole column", facts.sql());
        return refuse(reason, "store the key in one column and name it in columns.aggregate_id, or use a single slot");
    };
    let filter = shard.row_filter(&key.name, key.type_oid, &key.type_name)?;
    Ok(Some(configured.map_or(filter.clone(), |configured| format!("({configured}) AND {filter}"))))
}
