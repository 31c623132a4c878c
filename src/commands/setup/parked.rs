//! Gives the outbox the parked messages that earlier slots have left behind, and reports those of other slots.

use super::Setup;
use crate::commands::parked::describe_former;
use crate::config::Outbox;
use crate::database::catalog::slot;
use crate::database::slot_admin::{refuse, require_free};
use crate::database::state::shards::is_slot_of;
use crate::failure::Fallible;
use crate::features::shards;
use crate::parking::messages::left_behind::{self, FormerSlot};
use crate::units::counted;

impl Setup<'_> {
    pub(super) async fn inherit_parked(&mut self, outbox: &Outbox) -> Fallible {
        let client = self.client;
        let outbox_name = &outbox.postgres.slot;
        let is_adopted = |slot: &str| self.args.adopt_parked.as_ref().is_some_and(|other| is_slot_of(other, slot));
        let former = left_behind::all(client).await?;
        if let Some(other) = &self.args.adopt_parked {
            if !former.iter().any(|former| is_adopted(&former.slot)) {
                let reason = format!("slot {other} has left no parked messages behind");
                return refuse(reason, "tear that slot down first, or see `walpost parked list`");
            }
            for shard in shards::of(client, &outbox.with_all_shards()).await? {
                require_free(slot::facts(client, &shard.postgres.slot).await?.as_ref())?;
            }
        }
        for FormerSlot { slot, messages } in &former {
            let count = counted(*messages, "parked message");
            if is_slot_of(outbox_name, slot) || is_adopted(slot) {
                left_behind::hand_on(client, outbox, outbox_name, slot).await?;
                writeln!(self.out, "{count} of the former slot {slot}: taken over; see `walpost parked list`")?;
            } else {
                writeln!(self.out, "warning: {}", describe_former(slot, *messages))?;
            }
        }
        Ok(())
    }
}
