//! Keeps a command from publishing the rows of a copy of the database.

use crate::config::Outbox;
use crate::database::catalog::slot;
use crate::database::slot_admin::refuse_if;
use crate::database::state::hosts;
use crate::failure::Fallible;
use crate::features::shards;
use crate::postgres::{Client, Connector};

/// Fails if the database may be a copy. No relay streams from a copy, so a command can reach the database of a running
/// relay through any address, such as that of a tunnel.
pub(crate) async fn require_original(client: &Client, outbox: &Outbox) -> Fallible {
    let own = Connector::new(&outbox.postgres)?.hosts()?;
    let mut problem = None;
    for shard in shards::of(client, &outbox.with_all_shards()).await? {
        let name = &shard.postgres.slot;
        if slot::facts(client, name).await?.is_some_and(|slot| slot.active) {
            return Ok(());
        }
        problem = problem.or(hosts::possible_copy(client, name, &own).await?);
    }
    refuse_if(problem)
}
