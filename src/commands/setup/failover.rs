//! `walpost setup --failover` lets standbys synchronize the slots, and prints what else a lossless failover needs.

use super::{APPLICATION_NAME, Setup};
use crate::commands::doctor::{CheckSeverity, DoctorReport, standby};
use crate::config::Outbox;
use crate::database::catalog::provider::set_and_reload;
use crate::database::catalog::server::{self, PhysicalReplica};
use crate::database::catalog::slot::{self, FAILOVER_SLOTS};
use crate::database::slot_admin::{refuse, require_free};
use crate::failure::Fallible;
use crate::features::shards;
use crate::postgres::Connector;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::mark_for_failover;

impl Setup<'_> {
    pub(super) async fn enable_failover(&mut self, outbox: &Outbox) -> Fallible {
        let client = self.client;
        let out = &mut *self.out;
        let server = server::server(client).await?;
        if server.version < FAILOVER_SLOTS {
            let reason = format!(
                "PostgreSQL {} cannot synchronize logical slots to standbys; this requires version 17 or later",
                server.version_text
            );
            return refuse(reason, "run `walpost doctor` to see what the relay would do after a failover");
        }
        let followers = server::followers(client).await?;
        let mut checks = Vec::new();
        for outbox in shards::of(client, outbox).await? {
            let Some(mut slot) = slot::facts(client, &outbox.postgres.slot).await? else { continue };
            if !slot.failover {
                // This command needs a replication connection and an inactive slot.
                require_free(Some(&slot))?;
                let mut connection = Connection::connect(&Connector::new(&outbox.postgres)?, APPLICATION_NAME).await?;
                connection.simple_query(&mark_for_failover(&slot.name)).await?;
                slot.failover = true;
            }
            writeln!(out, "slot {}: failover is enabled, so standbys can synchronize the slot", slot.name)?;
            for check in standby::checks(&standby::StandbyInput { server: &server, slot: &slot, followers: &followers })
            {
                if check.outcome != CheckSeverity::Ok && !checks.contains(&check) {
                    checks.push(check);
                }
            }
        }
        let provider = server.provider();
        let name = provider.name().unwrap_or("the provider");
        match provider.standby_settings("standby_1") {
            None => writeln!(out, "failover is managed by {name}; docs/providers.md describes what happens to slots")?,
            Some(_) if followers.iter().any(PhysicalReplica::is_standby) => {
                let phantoms = standby::phantoms(&server, outbox.postgres.wait_until_visible);
                checks.extend(phantoms.filter(|check| check.outcome != CheckSeverity::Ok));
                if checks.is_empty() {
                    writeln!(out, "the standbys are configured correctly, as far as the primary can tell")?;
                }
            }
            Some(settings) if provider.name().is_none() => writeln!(
                out,
                "no standby is connected to this server. A standby needs a slot on the primary:\n  SELECT \
                 pg_create_physical_replication_slot('standby_1');\n\
                 It also needs these settings:\n  {}\n\
                 Once it is connected, run the following on the primary, so that walpost publishes only rows that the \
                 standby has received. Rows are then blocked while the standby is down. The setting is specific to \
                 this primary: reset it when the roles change, and never copy it to the standby.\n  {};",
                settings.replace('\n', "\n  "),
                set_and_reload("synchronized_standby_slots", "standby_1").join(";\n  ")
            )?,
            Some(settings) => {
                writeln!(out, "no standby is connected to this server. With {name}, a standby needs:\n  {settings}")?;
            }
        }
        Ok(DoctorReport { checks }.lines(out)?)
    }
}
