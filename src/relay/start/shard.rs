//! What a relay is to do with its slot where the outbox is divided, or another division takes over from the present one.

use super::*;
use crate::store::division::{self, Division, Duty};

impl Starter {
    /// Some: this slot's last row is in the log already, and what is left of it has to be published up to that position.
    pub(super) async fn duty(&mut self, client: &Session) -> Result<Option<Lsn>, StartBlocked> {
        let division = division::read(client, &self.outbox).await.map_err(catalog_trouble)?;
        let slot = self.config.postgres.slot.as_str();
        self.is_divided = division.is_divided();
        match division.duty(slot) {
            Duty::Stream => self.has_a_number(&division).map(|()| None),
            Duty::Wait { former } => {
                let reason = format!(
                    "the outbox was divided anew, and rows that the slots {} have to send come first",
                    former.join(", ")
                );
                let remedy = "nothing while the relays of those slots run: this one begins as soon as they are dropped; \
                              `walpost status` and `walpost parked list` say what holds them up";
                Err(StartBlocked::Waits { reason, remedy: remedy.to_owned() })
            }
            Duty::Gone => self.has_a_number(&division).and(Err(StartBlocked::Divided(division))),
            Duty::Close => {
                let at = division::closes_at(client, slot).await.map_err(catalog_trouble)?;
                // None: another relay has closed it in this moment.
                let at = at.ok_or(StartBlocked::Closed)?;
                if self.is_done(client, at).await? { Err(StartBlocked::Closed) } else { Ok(Some(at)) }
            }
        }
    }

    /// Whether there is a shard of the number that this relay was given.
    fn has_a_number(&self, division: &Division) -> Result<(), StartBlocked> {
        let count = division.in_state(division::ShardState::Open).count().max(1);
        match self.config.shard {
            Some(shard) if shard as usize >= count => Err(StartBlocked::Standby {
                reason: format!(
                    "the outbox has {count} shards, counted from 0, and this relay is for shard {shard}: it waits for a division \
                     that has one"
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Drops the slot and its record if everything up to `at` is confirmed and nothing is parked. In this order, so that whoever
    /// is cut off finds the rest to do.
    async fn is_done(&self, client: &Session, at: Lsn) -> Result<bool, StartBlocked> {
        let slot = self.config.postgres.slot.as_str();
        let found = slot::facts(client, slot).await.map_err(catalog_trouble)?;
        let record = checkpoint::read(client, slot).await.map_err(checkpoint_trouble)?;
        let confirmed = record.as_ref().is_none_or(|record| record.confirmed_lsn >= at);
        if !confirmed
            || found.is_some()
                && (record.is_none() || parked::size(client, slot).await.map_err(parked_trouble)?.messages > 0)
        {
            return Ok(false);
        }
        if let Some(found) = found {
            if let Some(holder) = found.held_by() {
                return Err(held(slot, &holder));
            }
            slot::drop(client, slot).await.map_err(|error| trouble(error.sqlstate(), error.text()))?;
        }
        checkpoint::end(client, slot).await.map_err(checkpoint_trouble)?;
        division::closed(client, slot).await.map_err(catalog_trouble)?;
        tracing::info!(
            "slot {slot:?}: everything that it had to send is in Kafka; it is dropped, and the new shards take over"
        );
        Ok(true)
    }
}
