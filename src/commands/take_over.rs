//! `walpost take-over` replaces another relay. [`polling_relay`] does that for a polling relay. This module lets walpost
//! continue from the positions of other relays' slots, such as Debezium's.
//!
//! The command creates the publication and walpost's slot, and waits until the connectors have stopped. Then, for each
//! table:
//!
//! - If its connector got past the start of walpost's slot, the relay skips the rows that the connector has published.
//! - If its connector stopped earlier, the command publishes the rows in between from a copy of the connector's slot.
//! - If no connector is known to publish it, the relay publishes every row that walpost's slot has.
//!
//! walpost's slot advances only as far as all tables allow, and the connectors' slots are never changed. Creating a
//! slot waits for all open transactions, so no transaction that is older than the publication can commit after its
//! start.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use tokio::time::sleep;

use super::Console;
use super::setup::{Setup, SetupArgs};
use crate::config::{Outbox, Settings};
use crate::connect;
use crate::database::catalog::{self, Inspection, TableFacts, columns, slot};
use crate::database::encoding::Schema;
use crate::database::slot_admin::{inspect, inspect_table, lock, refuse, require_free};
use crate::database::state::{checkpoint, definition, interval, pre_slot_rows, shard_layout};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::continuity;
use crate::features::predecessor::debezium::connector::possible_slots;
use crate::features::predecessor::debezium::take_over::{self, ReplacedConnector, TakeOver};
use crate::features::shards::copies;
use crate::postgres::{Client, ErrorKind, query};
use crate::shutdown::Shutdown;
use crate::units::Lsn;

mod connector;
mod polling_relay;
mod waiting;

use connector::{ConnectorArgument, OldConnector};
use polling_relay::PollingRelayArgs;
use waiting::WaitingEvents;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost take-over";
const DEFAULT_SLOT: &str = "debezium";

/// The arguments of `walpost take-over`.
#[derive(Clone, Debug, clap::Args)]
pub struct TakeOverArgs {
    /// The replication slot of each connector (its option slot.name); SLOT=TABLE,TABLE also names the outbox tables
    /// that it publishes. The default is the slot debezium, or else the polling relay
    #[arg(value_name = "SLOT", conflicts_with = "PollingRelayArgs")]
    pub connector_slot: Vec<ConnectorArgument>,
    /// Grant this role the privileges that the relay needs, as `walpost setup --grants` does
    #[arg(long, value_name = "ROLE")]
    pub grants: Option<String>,
    /// Give up if the connector has not been stopped within this time
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::config::duration)]
    pub timeout: Duration,
    #[command(flatten)]
    polling_relay: PollingRelayArgs,
}

impl TakeOverArgs {
    pub async fn run(&self, settings: &Settings, out: &mut Console<'_>) -> Fallible {
        let (postgres, session) = connect::postgres(settings, APPLICATION_NAME).await?;
        Schema::read(&session).await?.require_usable_or_missing()?;
        let client = &*session;
        let outbox = &definition::apply(&session, settings).await?;
        copies::require_original(client, outbox).await?;
        if self.replaces_polling_relay(client, outbox).await? {
            return self.polling_relay.run(&postgres, &session, settings, self.grants.as_deref(), out).await;
        }
        let own = &outbox.postgres.slot;
        let database = inspect(client, outbox).await?;
        let mut tables = Vec::new();
        for table in &outbox.existing_tables() {
            tables.push(inspect_table(client, table).await?.usable_table()?.clone());
        }
        let mut connectors = self.check(client, outbox, &database, &tables, out).await?;
        checkpoint::make_durable(client, outbox.postgres.wait_until_visible).await?;
        lock(client, own, "taken over or recovered").await?;
        if let Some(checkpoint) = &database.checkpoint {
            definition::forget_refused_run(client, outbox, checkpoint).await?;
        }

        writeln!(out, "Step 1 of 4: creating the publication and the slot. If the connector works, leave it running.")?;
        let mut progress = take_over::read(client, own, &database.identity.system_identifier).await?;
        begin(&mut progress, &database, &mut connectors);
        let args =
            SetupArgs { takes_over: Some(progress.clone()), grants: self.grants.clone(), ..SetupArgs::default() };
        Setup { client, args: &args, out }.run(outbox).await?;
        let outbox = &definition::apply(&session, outbox).await?;
        let Ok(Some(recorded)) = checkpoint::read(client, own).await else {
            return refuse(
                format!("slot {own} has no checkpoint"),
                "run this command as the owner of the database, with --grants",
            );
        };
        // A table that was added to an existing slot is published only from then on.
        let oids: BTreeSet<u32> = tables.iter().map(|table_facts| table_facts.oid).collect();
        if database.slot.is_some() && outbox.kind().tables_can_change() && !oids.is_subset(&progress.tables) {
            progress.start = catalog::identity(client).await?.flush_lsn;
        }
        progress.start = progress.start.max(recorded.confirmed_lsn);
        progress.tables = oids;
        progress.save(client, own).await?;
        for connector in &mut connectors {
            connector.inspect(client, &tables).await?;
            warn_about_doubts(connector, &tables, out)?;
        }

        let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
        let unfinished = |reason: &str| {
            let remedy = format!(
                "keep the connector running if it works, and run this command again. Until then, no relay can start, \
                 and slot {own} retains WAL; `walpost teardown` drops it"
            );
            Err(Failure::new(FailureKind::Temporary, reason, remedy))
        };
        tokio::select! {
            followed = connector::follow(client, &mut connectors, progress.start, out) => followed?,
            () = shutdown.asked() => return unfinished("the takeover was interrupted"),
            () = sleep(self.timeout) => return unfinished("the connector did not release its slot in time (--timeout)"),
        };

        writeln!(out, "Step 4 of 4: continuing from the connector's position.")?;
        require_free(slot::facts(client, own).await?.as_ref())?;
        // A publication may have been changed during the wait.
        for connector in &mut connectors {
            connector.inspect(client, &tables).await?;
        }
        let (session, postgres, checkpoint) = (&session, &postgres, &recorded);
        let waiting = WaitingEvents { session, postgres, outbox, tables: &tables, connectors: &connectors, checkpoint };
        tokio::select! {
            published = waiting.publish(&mut progress, out) => published?,
            () = shutdown.asked() => return unfinished("the takeover was interrupted"),
        }
        for OldConnector { slot, position, facts, coverage, .. } in connectors {
            let (tables, publications) = (coverage.certain, facts.in_use);
            progress.connectors.insert(slot, ReplacedConnector { stopped_at: Some(position), tables, publications });
        }
        finish(client, outbox, &tables, &progress, recorded.confirmed_lsn).await?;
        print_result(client, &tables, &progress, recorded.confirmed_lsn, out).await
    }

    /// Decides which kind of relay is replaced. Fails if the arguments do not say, and the database allows both.
    async fn replaces_polling_relay(&self, client: &Client, outbox: &Outbox) -> Fallible<bool> {
        if !self.connector_slot.is_empty() {
            return Ok(false);
        }
        let slots = possible_slots(client, &outbox.postgres.slot).await?;
        if self.polling_relay.polling || slots.is_empty() {
            return Ok(true);
        }
        if slots.iter().any(|slot| slot == DEFAULT_SLOT) && !self.polling_relay.has_options() {
            return Ok(false);
        }
        refuse(
            format!("this database has replication slots that may belong to a connector: {}", slots.join(", ")),
            format!(
                "to replace a connector, name its slot, as in `walpost take-over {}`; to replace a polling relay, add \
                 --polling",
                slots[0]
            ),
        )
    }

    /// Checks the slots, the topics and the publications before anything is created.
    async fn check(
        &self,
        client: &Client,
        outbox: &Outbox,
        database: &Inspection,
        tables: &[TableFacts],
        out: &mut Console<'_>,
    ) -> Fallible<Vec<OldConnector>> {
        let own = &outbox.postgres.slot;
        let mut connectors: Vec<OldConnector> = Vec::new();
        let default = [ConnectorArgument { slot: DEFAULT_SLOT.to_owned(), tables: Vec::new() }];
        let arguments = if self.connector_slot.is_empty() { &default[..] } else { &self.connector_slot };
        for argument in arguments {
            if connectors.iter().any(|connector| connector.slot == argument.slot) {
                let reason = format!("slot {} is named twice", argument.slot);
                return Err(Failure::new(FailureKind::Usage, reason, "list its tables as in SLOT=TABLE,TABLE"));
            }
            connectors.push(OldConnector::find(client, outbox, argument, tables).await?);
        }
        if shard_layout::read(client, own).await?.is_divided() {
            return refuse(
                "the outbox is divided into shards",
                "run `walpost teardown`, then this command, and shard the outbox afterwards",
            );
        }
        if database.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_unused()) {
            let remedy = "if walpost has replaced this connector, no further action is needed. Otherwise, let the \
                connector publish its waiting events before you stop it, or take it over with a separate relay \
                (postgres.slot, postgres.publication)";
            return refuse(format!("walpost has already streamed from slot {own}"), remedy);
        }
        require_free(database.slot.as_ref())?;
        if outbox.kafka.brokers.is_none() {
            writeln!(
                out,
                "warning: kafka.brokers is not set, so the existing topics are not checked until `walpost run`"
            )?;
        }
        continuity::require_same_partitions(client, outbox).await?;
        for connector in &mut connectors {
            connector.inspect(client, tables).await?;
        }
        // Several connectors can divide a table among themselves with row filters.
        if let [connector] = &connectors[..] {
            for (_, table) in outbox.existing_tables().iter().zip(tables).filter(|(it, _)| it.own.row_filter.is_empty())
            {
                check_row_filters(connector, table, out)?;
            }
        }
        Ok(connectors)
    }
}

/// Checks the row filters of the connector's publication, which `config import` cannot see in the connector's file.
fn check_row_filters(connector: &OldConnector, table: &TableFacts, out: &mut Console<'_>) -> Fallible {
    let facts = &connector.facts;
    let publications = facts.tables.get(&table.oid).filter(|_| connector.coverage.possible.contains(&table.oid));
    for publication in publications.into_iter().flatten() {
        let name = &publication.name;
        let Some(filter) = publication.row_filters.first() else { continue };
        let reason = format!("the publication {name} includes only the rows of {} for which {filter}", table.sql());
        let remedy = format!("set route.row_filter = {filter:?}");
        if facts.in_use.contains(name) {
            return refuse(
                format!("{reason}, so walpost would publish rows that the connector skips"),
                format!("{remedy}; if other connectors publish the other rows, name all their slots in one take-over"),
            );
        }
        if facts.in_use.is_empty() && *name != facts.own {
            writeln!(
                out,
                "warning: {reason}; if the connector uses that publication, interrupt this command and {remedy}"
            )?;
        }
    }
    Ok(())
}

/// Marks the takeover of the connectors as unfinished. `setup` saves that before it creates the slot.
fn begin(progress: &mut TakeOver, database: &Inspection, connectors: &mut [OldConnector]) {
    // The teardown of an earlier release leaves the record behind.
    if database.checkpoint.is_none() {
        progress.connectors.retain(|_, connector| connector.stopped_at.is_none());
        progress.published.clear();
        progress.tables.clear();
    }
    for OldConnector { slot, facts, .. } in connectors {
        let recorded = progress.connectors.entry(slot.clone()).or_default();
        if facts.in_use.is_empty() {
            facts.in_use.clone_from(&recorded.publications);
        }
        *recorded = ReplacedConnector { publications: facts.in_use.clone(), ..ReplacedConnector::default() };
    }
}

fn warn_about_doubts(connector: &OldConnector, tables: &[TableFacts], out: &mut Console<'_>) -> Fallible {
    let OldConnector { slot, coverage, facts, .. } = connector;
    let is_in_doubt = |oid| coverage.possible.contains(oid) && !coverage.certain.contains(oid);
    let names = Vec::from_iter(tables.iter().filter(|table| is_in_doubt(&table.oid)).map(TableFacts::sql));
    if names.is_empty() {
        return Ok(());
    }
    let remedy = match facts.named.is_empty() {
        true => format!(
            "To avoid that, interrupt this command and name the connector's tables, as in `walpost take-over \
             {slot}={}`",
            names[0]
        ),
        false => "Its publication may omit some rows, or has been changed recently".to_owned(),
    };
    Ok(writeln!(
        out,
        "warning: it is not certain that the connector of slot {slot} publishes every row of {}, so walpost skips none \
         of them, and some may arrive twice. {remedy}",
        names.join(", ")
    )?)
}

/// Saves the result, and moves walpost's slot to the first row that is not known to be published.
async fn finish(client: &Client, outbox: &Outbox, tables: &[TableFacts], progress: &TakeOver, at: Lsn) -> Fallible {
    let own = &outbox.postgres.slot;
    // No connector is known to publish logical messages, and an unfinished one may still need an earlier position.
    let may_advance = outbox.messages.prefix.is_none() && progress.unfinished().is_none();
    let earliest = tables.iter().map(|facts| progress.resumes_at(facts.oid)).min();
    let position = earliest.filter(|_| may_advance).unwrap_or_default().max(at);
    let write = query::checkpoint(client, "write");
    let transaction = write.begin("").await?;
    // The checkpoint is written first, because a slot that is ahead of it looks like a gap.
    if !checkpoint::skip_to(client, own, position).await? {
        return refuse(
            format!("a relay has streamed from slot {own} in the meantime"),
            "run `walpost setup --accept-gap`, and keep that relay running; no rows are lost",
        );
    }
    // walpost has no evidence for the rows that it skips.
    interval::end(client, own, None).await?;
    progress.save(client, own).await?;
    if tables.iter().all(|facts| progress.resumes_at(facts.oid) != Lsn::INVALID) {
        pre_slot_rows::forget(client, own).await?;
    }
    write.commit(transaction).await?;
    for (table, facts) in outbox.existing_tables().iter().zip(tables) {
        let Ok(mapping) = columns::mapping(table, facts) else { continue };
        if let Err(error) = interval::begin(client, table, facts, &mapping).await {
            tracing::warn!("walpost will record each published row of {} for cleanup: {}", facts.sql(), error.text());
        }
    }
    match slot::advance(client, own, position).await {
        // A relay that was waiting has already started from the checkpoint.
        Err(error) if error.kind() == Some(ErrorKind::SlotInUse) => Ok(()),
        Err(_) if slot::facts(client, own).await?.is_some_and(|slot| slot.confirmed_flush_lsn >= Some(position)) => {
            Ok(())
        }
        advanced => Ok(advanced?),
    }
}

async fn print_result(
    client: &Client,
    tables: &[TableFacts],
    progress: &TakeOver,
    at: Lsn,
    out: &mut Console<'_>,
) -> Fallible {
    for table in tables {
        let name = table.sql();
        match progress.resumes_at(table.oid) {
            Lsn::INVALID => writeln!(
                out,
                "{name}: continues from {at}, where walpost's slot begins, because no connector is known to publish all \
                 of its rows"
            )?,
            position if progress.published.contains_key(&table.oid) => {
                writeln!(out, "{name}: continues from {}, after the waiting events", position.max(at))?
            }
            position => writeln!(out, "{name}: continues from {position}, where the connector stopped")?,
        }
    }
    let remaining = progress.check_connectors(client).await?;
    for diagnosis in remaining.values().flatten().cloned().chain(progress.unfinished()) {
        writeln!(out, "warning: {diagnosis}")?;
    }
    writeln!(
        out,
        "\nTake over any other connector of these tables, and then start `walpost run`. Events that a connector had \
         published but not confirmed arrive twice, with the same ids."
    )?;
    for slot in remaining.keys() {
        writeln!(
            out,
            "Slot {slot} is unchanged and retains WAL. When you no longer need the connector, drop its slot:\n  \
             SELECT pg_drop_replication_slot('{slot}');"
        )?;
    }
    Ok(())
}
