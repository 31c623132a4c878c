//! Lets a standby relay wait without logging in and inspecting every table each time that it checks the slot.
//!
//! A standby keeps its connection only while another relay holds the slot. That relay's own connections already delay a
//! smart shutdown and `DROP DATABASE`, and the standby leaves at its next check after that relay has left. Every attempt
//! to take the slot begins with a new connection, which leads to the current primary.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{SessionStarter, StartBlocked, slot_in_use};
use crate::database::catalog::slot;
use crate::database::state::leader;
use crate::database::state::table_list::Watches;
use crate::postgres::{QueryError, SqlSession, query};

/// A full inspection at this interval shows whether the standby could take over.
const INSPECT_EVERY: Duration = Duration::from_secs(60);
/// A server that is silent for longer may have been replaced, so the standby connects again.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

impl SessionStarter {
    /// Follows a full inspection that has found another relay streaming. The session is kept, because it shows that
    /// this relay's hosts are in use.
    pub(super) async fn become_standby(&mut self, session: SqlSession) -> Result<(), QueryError> {
        let client = &session;
        query::within(Watches::read(client, &self.outbox).await?.announce(client, &self.outbox)).await?;
        self.leader_status = leader::read(client, &self.outbox.postgres.slot).await?;
        self.standby_since = Some(Instant::now());
        self.standby_session = self.leader_status.is_some().then_some(session);
        Ok(())
    }

    /// Fails if the connection that this standby has kept shows that the slot is still in use.
    pub(super) async fn check_on_kept_connection(&mut self) -> Result<(), StartBlocked> {
        let Some(session) = self.standby_session.take() else { return Ok(()) };
        match timeout(ANSWER_WITHIN, self.remain_standby(session)).await {
            Ok(Err(standby @ StartBlocked::Standby { .. })) => Err(standby),
            // If the server has a problem, the new connection reports it.
            _ => Ok(()),
        }
    }

    /// Fails if another relay was streaming at the last inspection, and the slot is still in use. Otherwise, this
    /// returns the session.
    pub(super) async fn remain_standby(&mut self, session: SqlSession) -> Result<SqlSession, StartBlocked> {
        let Some(since) = self.standby_since.take().filter(|since| since.elapsed() < INSPECT_EVERY) else {
            return Ok(session);
        };
        let name = &self.outbox.postgres.slot;
        let slot = slot::facts(&session, name).await?;
        let Some(holder) =
            slot.as_ref().filter(|slot| slot.confirmed_flush_lsn.is_some()).and_then(slot::SlotFacts::describe_holder)
        else {
            return Ok(session);
        };
        self.leader_status = leader::read(&session, name).await?;
        (self.slot_facts, self.standby_since) = (Some(slot), Some(since));
        self.standby_session = self.leader_status.is_some().then_some(session);
        Err(slot_in_use(name, &holder))
    }
}
