//! Decides what a relay does with its slot if the outbox is sharded, or if new shards are taking over.

use super::blocked::{StartBlocked, slot_in_use};
use crate::config::Outbox;
use crate::database::state::shard_layout::{ShardLayout, ShardRelayNextStep, ShardState};
use crate::database::state::shards;
use crate::diagnosis::Diagnosis;
use crate::features::shards::closing::{self, CloseOutcome};
use crate::postgres::Client;
use crate::units::{Lsn, counted};

/// Returns a position if the slot's last row is already in the WAL, so that the slot must be read only up to that
/// position.
pub(super) async fn closes_at(
    client: &Client,
    outbox: &Outbox,
    outbox_name: &str,
    layout: &ShardLayout,
) -> Result<Option<Lsn>, StartBlocked> {
    let slot = outbox.postgres.slot.as_str();
    let count = layout.in_state(ShardState::Open).count().max(1) as u64;
    let next_step = match layout.next_step(slot) {
        // After a merge, the configured slot follows the old shards. This process must relay those first, because no
        // other process may be running.
        ShardRelayNextStep::Wait { .. } if outbox.postgres.sharded_slot.is_none() => ShardRelayNextStep::Gone,
        next_step => next_step,
    };
    let end = match (next_step, outbox.shard) {
        (ShardRelayNextStep::Stream | ShardRelayNextStep::Gone, Some(shard)) if u64::from(shard) >= count => {
            let reason = format!(
                "the outbox has {}, numbered from 0, but this relay is configured for shard {shard}, so it waits until \
                 that shard exists",
                counted(count, "shard")
            );
            return Err(StartBlocked::Standby { reason });
        }
        (ShardRelayNextStep::Stream, _) => None,
        (ShardRelayNextStep::Gone, _) => return Err(StartBlocked::Divided(layout.clone())),
        (ShardRelayNextStep::Wait { former }, _) => {
            return Err(StartBlocked::Waits(Diagnosis::new(
                format!(
                    "the outbox was resharded, and the old slots {} must send their remaining rows first",
                    former.join(", ")
                ),
                "no action is needed while the relays of those slots are running, because this relay starts as soon as \
                 those slots are dropped; `walpost status` shows what delays them",
            )));
        }
        (ShardRelayNextStep::Close, _) => match closing::close_if_drained(client, outbox, outbox_name, slot).await? {
            CloseOutcome::HasRows(end) => Some(end),
            CloseOutcome::InUse(holder) => return Err(slot_in_use(slot, &holder)),
            CloseOutcome::Closed => return Err(StartBlocked::Closed),
        },
    };
    match shards::conflict(outbox, layout.shard_count(slot)) {
        Some(conflict) => Err(StartBlocked::Misconfigured(conflict)),
        None => Ok(end),
    }
}
