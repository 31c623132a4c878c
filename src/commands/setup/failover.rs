//! `walpost setup --failover`: has the slot copied to standbys, and says what else a failover needs that loses no row.

use std::io::Write;

use super::{SetupError, said};
use crate::catalog::provider::set_and_reload;
use crate::catalog::server::{self, Follower};
use crate::catalog::slot::{self, FAILOVER_SLOTS, SlotFacts};
use crate::commands::doctor::{Outcome, Report, standby};
use crate::commands::shards;
use crate::config::Config;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::mark_for_failover;
use crate::postgres::{Client, Connector};

/// For the one slot, or for that of each shard.
pub(super) async fn prepare(client: &Client, config: &Config, out: &mut (dyn Write + Send)) -> Result<(), SetupError> {
    let server = server::server(client).await?;
    if server.version < FAILOVER_SLOTS {
        return Err(SetupError::Refused {
            reason: format!(
                "PostgreSQL {} copies no logical slot to its standbys; 17 and later do",
                server.version_text
            ),
            remedy: "After a failover, heal the slot from the table on the new primary: `walpost recover`".to_owned(),
        });
    }
    let followers = server::followers(client).await?;
    let mut checks = Vec::new();
    for config in shards::of(client, config).await? {
        let name = &config.postgres.slot;
        let Some(slot) = slot::facts(client, name).await? else { continue };
        let slot = if slot.failover { slot } else { mark(&config, slot).await? };
        said(out, &format!("slot {name}"), "is copied to standbys that ask for it")?;
        for check in standby::checks(&standby::Seen { server: &server, slot: &slot, followers: &followers }) {
            if check.outcome != Outcome::Ok && !checks.contains(&check) {
                checks.push(check);
            }
        }
    }
    let provider = server.provider();
    match (provider.standby_settings("standby_1"), provider.name()) {
        (None, name) => writeln!(
            out,
            "what takes over is {}'s own matter; docs/providers.md has what becomes of slots",
            name.unwrap_or("the provider")
        )?,
        (Some(_), _) if followers.iter().any(Follower::is_standby) => {
            if checks.is_empty() {
                writeln!(out, "the standbys have what they need, as far as it shows here")?;
            }
        }
        (Some(settings), None) => writeln!(
            out,
            "no standby follows this server now. One that is to take over needs a slot here:\n  SELECT \
            pg_create_physical_replication_slot('standby_1');\nthese settings there:\n  {}\nand, once it \
            follows, that nothing is published which it has not got (rows then wait while it is down):\n  {};",
            settings.replace('\n', "\n  "),
            set_and_reload("synchronized_standby_slots", "standby_1").join(";\n  ")
        )?,
        (Some(settings), Some(name)) => {
            writeln!(
                out,
                "no standby follows this server now. With {name}, one that is to take over needs:\n  {settings}"
            )?;
        }
    }
    Ok(Report { checks }.lines(out)?)
}

/// Only a walsender takes this command, and only while nobody holds the slot.
async fn mark(config: &Config, slot: SlotFacts) -> Result<SlotFacts, SetupError> {
    if let Some(holder) = slot.held_by() {
        return Err(SetupError::SlotHeld { slot: slot.name, holder });
    }
    let connector = Connector::new(&config.postgres).map_err(SetupError::Address)?;
    let failed = |error| SetupError::Connect(Box::new(error));
    let mut connection = Connection::connect(&connector, "walpost setup").await.map_err(failed)?;
    connection.simple_query(&mark_for_failover(&slot.name)).await.map_err(failed)?;
    Ok(SlotFacts { failover: true, ..slot })
}
