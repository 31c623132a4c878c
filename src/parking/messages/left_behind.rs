//! Finds the parked messages of slots that no longer exist, and hands them on to the slots that now serve their keys.
//! A message changes its slot only while no relay streams from the new one, because a relay reads its queues only at
//! the start of a session.

use std::collections::BTreeMap;

use super::outbox_rows::{MappedOutbox, column_value, common_result};
use super::{ParkedStore, read, write};
use crate::config::Outbox;
use crate::database::state::shard_layout::{self, ShardState};
use crate::database::state::shards::{self, is_slot_of};
use crate::message::outbox::Field;
use crate::message::router::Router;
use crate::names::{TableName, quote_ident};
use crate::parking::queues::reroute;
use crate::pgoutput::Relation;
use crate::pgoutput::decoder::BYTEA_OID;
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::units::counted;

/// A slot that has parked messages but no checkpoint, because it was torn down or replaced.
#[derive(Clone, Debug)]
pub(crate) struct FormerSlot {
    pub slot: String,
    pub messages: u64,
}

/// A key, with one of its message ids and the ids of its parked messages.
type ParkedKey = (Option<Vec<u8>>, String, Vec<i64>);

/// Lists the former slots of all outboxes in the database. The list is empty if the role cannot read the tables.
pub(crate) async fn all(client: &Client) -> Result<Vec<FormerSlot>, QueryError> {
    match query::checkpoint(client, "read").all::<(String, i64)>(statement!(parked_moves, left_behind), &[]).await {
        Err(error) if error.is_absent() => Ok(Vec::new()),
        found => {
            Ok(found?.into_iter().map(|(slot, count)| FormerSlot { slot, messages: count.unsigned_abs() }).collect())
        }
    }
}

/// Lists the former slots of the outbox whose configured slot is `outbox_name`.
pub(crate) async fn of_outbox(client: &Client, outbox_name: &str) -> Result<Vec<FormerSlot>, QueryError> {
    Ok(all(client).await?.into_iter().filter(|former| is_slot_of(outbox_name, &former.slot)).collect())
}

/// Hands on the messages of all former slots of the outbox.
pub(crate) async fn inherit(client: &Client, outbox: &Outbox, outbox_name: &str) -> Result<(), QueryError> {
    for FormerSlot { slot, .. } in of_outbox(client, outbox_name).await? {
        hand_on(client, outbox, outbox_name, &slot).await?;
    }
    Ok(())
}

/// Moves each message of slot `from` to the open shard of its key, or to the slot of an unsharded outbox. There it
/// precedes all rows that the slot has yet to send.
pub(crate) async fn hand_on(client: &Client, outbox: &Outbox, outbox_name: &str, from: &str) -> Result<(), QueryError> {
    let layout = shard_layout::read(client, outbox_name).await?;
    let mut slots: Vec<&str> = layout.in_state(ShardState::Open).map(|shard| shard.slot.as_str()).collect();
    if slots.is_empty() {
        slots.push(outbox_name);
    }
    if slots.contains(&from) {
        return Ok(());
    }
    if let (2.., Ok(mut router)) = (slots.len(), Router::new(outbox)) {
        // The key of a row that was parked as columns depends on the settings.
        let store = ParkedStore { slot: from.to_owned(), system_identifier: String::new(), epoch: 0, holder: None };
        let name = |was: &Relation| Some(TableName { schema: Some(was.schema.clone()), name: was.name.clone() });
        store.place(client, &mut 0, reroute::ordering_scopes(outbox, &mut router, name)).await?;
    }
    let keys: Vec<ParkedKey> = read(client).all(statement!(parked_moves, keys), &[&from]).await?;
    if keys.is_empty() {
        return Ok(());
    }
    let hashes = if slots.len() > 1 { key_hashes(client, outbox, &keys).await? } else { vec![Some(0); keys.len()] };
    let mut moves = BTreeMap::<&str, Vec<i64>>::new();
    for ((key, message_id, ids), hash) in keys.into_iter().zip(hashes) {
        if hash.is_none() && key.is_some_and(|key| !key.is_empty()) {
            tracing::warn!(message_id, "the shard of a parked message is unknown, so later rows may overtake it");
        }
        moves.entry(slots[shards::index_of(hash.unwrap_or(0), slots.len())]).or_default().extend(ids);
    }
    let table = write(client);
    let transaction = table.begin(statement!(parked_moves, lock)).await?;
    for (to, ids) in &moves {
        let moved: Vec<(String, String)> = table.all(statement!(parked_moves, hand_on), &[&from, ids, to]).await?;
        let (was, is_now): (Vec<String>, Vec<String>) = moved.into_iter().unzip();
        table.execute(statement!(parked_moves, hand_on_receipts), &[&was, &is_now]).await?;
        if !was.is_empty() {
            tracing::info!("slot {to} takes over {} from slot {from}", counted(was.len() as u64, "parked message"));
        }
    }
    table.commit(transaction).await
}

/// Returns the hash by which the row filters assign each key to a shard, if it can be determined.
async fn key_hashes(client: &Client, outbox: &Outbox, keys: &[ParkedKey]) -> Result<Vec<Option<i32>>, QueryError> {
    let unusable =
        || read(client).unreadable("the outbox table has no key column by which its messages can be sharded");
    let mapped = MappedOutbox::find(client, &outbox.reference_table()).await?.ok_or_else(unusable)?;
    let column = mapped.mapping.column_name(Field::AggregateId).and_then(|name| mapped.table.column(name));
    let column = column.ok_or_else(unusable)?;
    let value = match column.type_oid {
        BYTEA_OID => "parked_key".to_owned(),
        _ => format!("convert_from(parked_key, {})::{}", statement!(receipts, encoding), column.type_name),
    };
    let hash = shards::hash(&value, column.type_oid).ok_or_else(unusable)?;
    let statement = fill(statement!(parked_moves, key_hashes), &[("key_hash", &hash)]);
    let value_of = |key: &[u8]| column_value(key, outbox.reference_table().own.connect.key, column.type_oid);
    let values: Vec<_> = keys.iter().map(|(key, ..)| value_of(key.as_deref().filter(|key| !key.is_empty())?)).collect();
    // A key that was parked under other settings may not be valid in the column's type.
    let is_invalid = |error: &QueryError| error.sqlstate().is_some_and(|code| code.starts_with("22"));
    let mut hashes: Vec<Option<i32>> = Vec::new();
    let mut batches = vec![&values[..]];
    while let Some(batch) = batches.pop() {
        match read(client).all::<Option<i32>>(&statement, &[&batch]).await {
            Err(error) if is_invalid(&error) && batch.len() == 1 => hashes.push(None),
            Err(error) if is_invalid(&error) => batches.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
            found => hashes.extend(found?),
        }
    }
    let mut unknown: Vec<_> =
        keys.iter().zip(&mut hashes).filter(|(key, hash)| key.0.is_some() && hash.is_none()).collect();
    let ids: Vec<&str> = unknown.iter().map(|((_, message_id, _), _)| message_id.as_str()).collect();
    if !ids.is_empty()
        && let Some(of_row) = shards::hash(&quote_ident(&column.name), column.type_oid)
        && let Some(rows) = mapped.evaluate(client, &of_row, &ids).await
    {
        for ((_, message_id, _), hash) in &mut unknown {
            **hash = rows.get(message_id).and_then(common_result).and_then(|hash| hash.parse().ok());
        }
    }
    Ok(hashes)
}
