//! Keeps a relay from publishing where it should not: from a copy of the database, or without its configuration.

use super::{SessionStarter, StartBlocked};
use crate::database::encoding;
use crate::database::state::{definition, hosts};
use crate::postgres::{Client, ConnectError};

impl SessionStarter {
    /// This precedes every step that stores or publishes anything. It also precedes the state `standby`, so that a
    /// rollout never replaces a working leader with a relay that then refuses.
    pub(super) async fn check_destination(&self, client: &Client) -> Result<(), StartBlocked> {
        if self.outbox.is_development {
            return Ok(());
        }
        let own = self.connector.hosts().map_err(ConnectError::from)?;
        if let Some(problem) = hosts::possible_copy(client, &self.outbox.postgres.slot, &own).await? {
            return Err(StartBlocked::Misconfigured(problem));
        }
        if let Some(problem) = definition::vanished_settings(client, &self.outbox).await? {
            return Err(StartBlocked::Misconfigured(problem));
        }
        if encoding::is_set_up(client).await? {
            hosts::add(client, &self.outbox.postgres.slot, &own.names).await?;
        }
        Ok(())
    }
}
