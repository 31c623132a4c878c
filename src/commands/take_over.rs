//! `walpost take-over` lets walpost continue from the position of another relay's slot, such as Debezium's.
//!
//! The command creates the publication and walpost's slot, and waits until the other slot has passed that point and its
//! reader has stopped. It then writes that slot's position to the checkpoint, and advances walpost's slot to it.
//!
//! Only the position is copied, and the other slot is never changed, so it can use any output plugin. Creating a slot
//! waits for all open transactions, so no transaction that is older than the publication can commit after that
//! position.

use std::io::Write as _;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::setup::{Setup, SetupArgs};
use super::slot_admin::{NEXT_PROGRESS, check_topics, inspect, lock, refuse, require_free};
use super::{CommandError, CommandResult, Console, connect, exit};
use crate::catalog::slot::{self, SlotFacts};
use crate::catalog::{self, Inspection};
use crate::config::Config;
use crate::postgres::Client;
use crate::relay::shutdown::Shutdown;
use crate::store::{backlog, checkpoint, definition, shard_layout};
use crate::units::{Lsn, human_bytes};

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost take-over";
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The slot must be inactive for this long, because a connector that reconnects also releases it briefly.
const STOPPED_AFTER: Duration = Duration::from_secs(3);

/// The arguments of `walpost take-over`.
#[derive(Clone, Debug, clap::Args)]
pub struct TakeOverArgs {
    /// The connector's replication slot (its option slot.name)
    #[arg(value_name = "SLOT", default_value = "debezium")]
    pub connector_slot: String,
    /// Grant this role the privileges that the relay needs, as `walpost setup --grants` does
    #[arg(long, value_name = "ROLE")]
    pub grants: Option<String>,
    /// Give up if the connector has not been stopped within this time
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::config::duration)]
    pub timeout: Duration,
}

impl TakeOverArgs {
    pub async fn run(&self, config: &Config, out: &mut Console<'_>) -> CommandResult {
        let (_, session) = connect::postgres(config, APPLICATION_NAME).await?;
        let client = &*session;
        let config = &definition::apply(&session, config).await?;
        let own = &config.postgres.slot;
        let theirs = &self.connector_slot;
        let database = inspect(client, config).await?;
        self.check_slots(client, config, &database).await?;
        if config.kafka.brokers.is_none() {
            writeln!(
                out,
                "warning: kafka.brokers is not set, so the existing topics are not checked until `walpost run`"
            )?;
        }
        check_topics(client, config).await?;
        for table in config.tables().iter().filter(|table| table.route.row_filter.is_empty()) {
            self.check_row_filters(client, table, out).await?;
        }
        if let Some(checkpoint) = &database.checkpoint {
            definition::forget_refused_run(client, config, checkpoint).await?;
        }

        writeln!(out, "Step 1 of 4: creating the publication and the slot. Leave the connector running.")?;
        let args = SetupArgs { takes_over: true, grants: self.grants.clone(), ..SetupArgs::default() };
        Setup { client, args: &args, out }.run(config).await?;
        lock(client, own, "taken over or recovered").await?;
        let Ok(Some(recorded)) = checkpoint::read(client, own).await else {
            return refuse(
                format!("slot {own} has no checkpoint"),
                "run this command as the owner of the database, with --grants",
            );
        };
        // A table that was added to an existing slot is published only from then on.
        let is_complete = database.slot.is_none() || config.additional_tables.is_empty();
        let start = if is_complete { recorded.confirmed_lsn } else { catalog::identity(client).await?.flush_lsn };

        let mut shutdown = Shutdown::on_signals().map_err(CommandError::signals)?;
        let unfinished = |reason: String| {
            let remedy = format!(
                "keep the connector running, and run this command again. Until then, slot {own} retains WAL; `walpost \
                 teardown` drops it"
            );
            CommandError::new(exit::TEMPORARY, reason, remedy)
        };
        let position = tokio::select! {
            position = self.follow_connector(client, start, out) => position?,
            () = shutdown.asked() => return Err(unfinished("the takeover was interrupted".to_owned())),
            () = sleep(self.timeout) => {
                return Err(unfinished(format!("the connector did not release slot {theirs} in time (--timeout)")));
            }
        };

        writeln!(out, "Step 4 of 4: copying the position of slot {theirs}.")?;
        require_free(slot::facts(client, own).await?.as_ref())?;
        // The checkpoint is written first, because a slot that is ahead of it looks like a gap.
        if !checkpoint::skip_to(client, own, position).await? {
            return refuse(
                format!("a relay has streamed from slot {own} in the meantime"),
                "no rows are lost; keep that relay running",
            );
        }
        slot::advance(client, own, position).await?;
        backlog::forget(client, own).await?;
        Ok(writeln!(
            out,
            "slot {own}: continues from {position}, where the connector stopped\n\
             \nStart `walpost run` now. It publishes the events that the connector had published but not confirmed \
             again, with the same ids.\n\
             Slot {theirs} is unchanged and retains WAL. When you no longer need the connector, drop its slot:\n  \
             SELECT pg_drop_replication_slot('{theirs}');"
        )?)
    }

    /// Checks both slots before anything is created.
    async fn check_slots(&self, client: &Client, config: &Config, database: &Inspection) -> CommandResult {
        let own = &config.postgres.slot;
        let name = &self.connector_slot;
        if own == name {
            return refuse(
                format!("the connector and walpost cannot both use slot {own}"),
                "set postgres.slot to another name",
            );
        }
        let Some(theirs) = slot::facts(client, name).await? else {
            let slots = catalog::server::server(client).await?.slots;
            let names = Vec::from_iter(slots.iter().map(|slot| slot.name.as_str())).join(", ");
            let remedy = if names.is_empty() {
                "check the connection string, because this server has no slots".to_owned()
            } else {
                format!("name one of these slots: {names}")
            };
            return refuse(format!("there is no slot {name:?}"), remedy);
        };
        if theirs.database.as_ref() != Some(&database.identity.database) {
            let reason = format!("slot {name} is not a logical slot of the database {}", database.identity.database);
            return refuse(reason, "connect to the connector's database, and name the connector's slot");
        }
        usable(&theirs)?;
        if shard_layout::read(client, own).await?.is_divided() {
            return refuse(
                "the outbox is divided into shards",
                "run `walpost teardown`, then this command, and shard the outbox afterwards",
            );
        }
        if database.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_unused()) {
            let remedy = "if walpost has replaced the connector, no further action is needed; to start over, run \
                `walpost teardown` first";
            return refuse(format!("walpost has already streamed from slot {own}"), remedy);
        }
        Ok(require_free(database.slot.as_ref())?)
    }

    /// Checks the row filters of the connector's publication, which `config import` cannot see in the connector's file.
    async fn check_row_filters(&self, client: &Client, config: &Config, out: &mut Console<'_>) -> CommandResult {
        let Some(table) = inspect(client, config).await?.table().cloned() else { return Ok(()) };
        for (publication, filter, is_read) in slot::row_filters(client, &self.connector_slot, &table).await? {
            let reason =
                format!("the publication {publication} includes only the rows of {} for which {filter}", table.sql());
            let remedy = format!("set route.row_filter = {filter:?}");
            if is_read {
                return refuse(format!("{reason}, so walpost would publish rows that the connector skips"), remedy);
            }
            if publication != config.postgres.publication {
                writeln!(
                    out,
                    "warning: {reason}; if the connector uses that publication, interrupt this command and {remedy}"
                )?;
            }
        }
        Ok(())
    }

    /// Returns the position at which the connector has stopped, which is not before `start`.
    async fn follow_connector(&self, client: &Client, start: Lsn, out: &mut Console<'_>) -> CommandResult<Lsn> {
        let name = &self.connector_slot;
        writeln!(out, "Step 2 of 4: waiting until the connector has confirmed {start}. Do not stop it yet.")?;
        let mut passed = None;
        let mut free_since = None;
        let mut report_at = Instant::now();
        loop {
            let Some(theirs) = slot::facts(client, name).await? else {
                // This happens with slot.drop.on.stop. The connector has published at least up to the last position
                // seen.
                let remedy =
                    "restart the connector and check that it has not lost any events, and then run this command again";
                return passed
                    .map_or_else(|| refuse(format!("slot {name} was dropped before it reached {start}"), remedy), Ok);
            };
            usable(&theirs)?;
            let confirmed = theirs.confirmed_flush_lsn.unwrap_or_default();
            let now = Instant::now();
            free_since = (!theirs.active).then(|| free_since.unwrap_or(now));
            if confirmed >= start && passed.replace(confirmed).is_none() {
                writeln!(
                    out,
                    "Step 3 of 4: stop the connector now. Stop it gracefully, so that it confirms the events that it \
                     has published. With Kafka Connect:\n  curl -X PUT http://CONNECT:8083/connectors/NAME/stop\n\
                     Waiting until the connector has released slot {name}."
                )?;
            }
            if passed.is_some() && free_since.is_some_and(|since| now >= since + STOPPED_AFTER) {
                return Ok(confirmed);
            }
            if passed.is_none() && now >= report_at {
                report_at = now + NEXT_PROGRESS;
                let advice = match theirs.active {
                    true => {
                        "The connector confirms every offset.flush.interval.ms (one minute by default), and only after \
                         an event or a heartbeat."
                    }
                    false => {
                        "The slot is inactive. Start the connector, because walpost cannot send the events before that \
                         position."
                    }
                };
                writeln!(
                    out,
                    "slot {name}: at {confirmed}, {} behind. {advice}",
                    human_bytes(start.bytes_since(confirmed))
                )?;
            }
            sleep(POLL_EVERY).await;
        }
    }
}

fn usable(theirs: &SlotFacts) -> CommandResult {
    let Some(why) = theirs.lost() else { return Ok(()) };
    let remedy =
        "the connector cannot continue either; run `walpost setup`, and publish the missing rows with `walpost replay`";
    refuse(format!("slot {} is invalidated ({why})", theirs.name), remedy)
}
