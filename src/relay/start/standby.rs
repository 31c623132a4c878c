//! Lets a standby relay wait without inspecting every table each time that it checks the slot.

use std::time::Duration;

use tokio::time::Instant;

use super::{SessionStarter, StartBlocked, slot_in_use};
use crate::database::catalog::slot;
use crate::database::state::leader;
use crate::database::state::table_list::Watches;
use crate::postgres::{QueryError, SqlSession, query};

/// A full inspection at this interval shows whether the standby could take over.
const INSPECT_EVERY: Duration = Duration::from_secs(60);

impl SessionStarter {
    /// Follows a full inspection that has found another relay streaming.
    pub(super) async fn become_standby(&mut self, client: &SqlSession) -> Result<(), QueryError> {
        query::within(Watches::read(client, &self.outbox).await?.announce(client, &self.outbox)).await?;
        self.leader_status = leader::read(client, &self.outbox.postgres.slot).await?;
        self.standby_since = Some(Instant::now());
        Ok(())
    }

    /// Fails if another relay was streaming at the last inspection, and the slot is still in use.
    pub(super) async fn remain_standby(&mut self, client: &SqlSession) -> Result<(), StartBlocked> {
        let Some(since) = self.standby_since.take().filter(|since| since.elapsed() < INSPECT_EVERY) else {
            return Ok(());
        };
        let name = &self.outbox.postgres.slot;
        let slot = slot::facts(client, name).await?;
        let Some(holder) =
            slot.as_ref().filter(|slot| slot.confirmed_flush_lsn.is_some()).and_then(slot::SlotFacts::describe_holder)
        else {
            return Ok(());
        };
        self.leader_status = leader::read(client, name).await?;
        (self.slot_facts, self.standby_since) = (Some(slot), Some(since));
        Err(slot_in_use(name, &holder))
    }
}
