//! Inspects the connectors that the command names, and follows their slots until they have stopped.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::str::FromStr;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::commands::Console;
use crate::config::Settings;
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::catalog::{self, TableFacts};
use crate::database::slot_admin::{NEXT_PROGRESS, refuse};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::debezium::connector;
use crate::features::predecessor::debezium::coverage::{ConnectorFacts, Coverage};
use crate::names::TableName;
use crate::postgres::Client;
use crate::units::{Lsn, human_bytes};

const POLL_EVERY: Duration = Duration::from_millis(200);
/// The slot must be idle for this long, because a connector that reconnects also releases it briefly.
const STOPPED_AFTER: Duration = Duration::from_secs(3);
/// The same for a connector that has not been told to stop. Its last requests have reached the brokers by then, as have
/// those of an interrupted takeover.
const CRASHED_AFTER: Duration = Duration::from_secs(5);

/// An argument of the form `SLOT` or `SLOT=TABLE,TABLE`.
#[derive(Clone, Debug)]
pub struct ConnectorArgument {
    pub slot: String,
    pub tables: Vec<TableName>,
}

impl FromStr for ConnectorArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<ConnectorArgument, String> {
        let (slot, tables) = text.split_once('=').map_or((text, None), |(slot, tables)| (slot, Some(tables)));
        let tables = tables.into_iter().flat_map(|tables| tables.split(','));
        let tables = tables.map(|table| TableName::parse(table.trim()).map_err(|error| error.to_string()));
        Ok(ConnectorArgument { slot: slot.to_owned(), tables: tables.collect::<Result<_, _>>()? })
    }
}

/// A connector that is being replaced.
pub(super) struct OldConnector {
    pub slot: String,
    /// The position that it has confirmed.
    pub position: Lsn,
    pub facts: ConnectorFacts,
    pub coverage: Coverage,
    /// The time since which its slot has been inactive and has not moved.
    idle_since: Option<Instant>,
}

impl OldConnector {
    /// Checks that the argument names a usable slot of this database, and tables of this relay.
    pub(super) async fn find(
        client: &Client,
        settings: &Settings,
        argument: &ConnectorArgument,
        tables: &[TableFacts],
    ) -> Fallible<OldConnector> {
        let name = &argument.slot;
        if *name == settings.postgres.slot {
            let reason = format!("the connector and walpost cannot both use slot {name}");
            return refuse(reason, "set postgres.slot to another name");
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
        let database = catalog::identity(client).await?.database;
        if theirs.database.as_ref() != Some(&database) {
            let reason = format!("slot {name} is not a logical slot of the database {database}");
            return refuse(reason, "connect to the connector's database, and name the connector's slot");
        }
        usable(&theirs)?;
        let mut named = BTreeSet::new();
        for table in &argument.tables {
            let oid = catalog::table(client, table).await?.found().map(|found| found.oid);
            let Some(oid) = oid.filter(|oid| tables.iter().any(|table| table.oid == *oid)) else {
                let reason = format!("{table} is not one of the relay's tables");
                return Err(Failure::new(
                    FailureKind::Usage,
                    reason,
                    "name only tables that are in walpost's settings",
                ));
            };
            named.insert(oid);
        }
        let facts = ConnectorFacts {
            named,
            in_use: connector::publications_in_use(client, name).await?,
            uses_publications: theirs.plugin.as_deref() == Some("pgoutput"),
            own: settings.postgres.publication.clone(),
            ..ConnectorFacts::default()
        };
        let position = theirs.confirmed_flush_lsn.unwrap_or_default();
        Ok(OldConnector { slot: name.clone(), position, facts, coverage: Coverage::default(), idle_since: None })
    }

    /// Reads the publications, and decides which tables the connector publishes. Fails if it cannot be publishing the
    /// named tables, or any table of the relay.
    pub(super) async fn inspect(&mut self, client: &Client, tables: &[TableFacts]) -> Fallible {
        let OldConnector { slot, facts, .. } = self;
        for table in tables {
            facts.tables.insert(table.oid, connector::publications(client, table.oid, &facts.own, slot).await?);
        }
        self.coverage = facts.coverage();
        let possible = &self.coverage.possible;
        if possible.is_empty() || !facts.named.is_subset(possible) {
            let lacking = tables.iter().filter(|table| !possible.contains(&table.oid));
            let lacking = lacking.filter(|table| facts.named.is_empty() || facts.named.contains(&table.oid));
            let names = Vec::from_iter(lacking.map(TableFacts::sql)).join(", ");
            return refuse(
                format!("the reader of slot {slot} has no publication that sends the inserts into {names}"),
                "name the slot of the outbox's connector; if no connector publishes the outbox, run `walpost setup` \
                 instead of `walpost take-over`",
            );
        }
        Ok(())
    }

    /// Reads the slot again, and returns whether the connector has stopped.
    async fn poll(&mut self, client: &Client, start: Lsn) -> Fallible<bool> {
        let name = &self.slot;
        let Some(theirs) = slot::facts(client, name).await? else {
            // This happens with slot.drop.on.stop. The connector has published at least up to the last position seen.
            if self.position >= start {
                return Ok(true);
            }
            let remedy =
                "restart the connector and check that it has not lost any events, and then run this command again";
            return refuse(format!("slot {name} was dropped before it reached {start}"), remedy);
        };
        usable(&theirs)?;
        if theirs.active && self.facts.in_use.is_empty() {
            self.facts.in_use = connector::publications_in_use(client, name).await?;
        }
        let before = std::mem::replace(&mut self.position, theirs.confirmed_flush_lsn.unwrap_or_default());
        let is_idle = !theirs.active && self.position == before;
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or_else(Instant::now));
        let needed = if self.position >= start { STOPPED_AFTER } else { CRASHED_AFTER };
        Ok(self.idle_since.is_some_and(|since| since.elapsed() >= needed))
    }
}

/// Returns when every connector has stopped. A running connector is first given the time to reach `start`.
pub(super) async fn follow(
    client: &Client,
    connectors: &mut [OldConnector],
    start: Lsn,
    out: &mut Console<'_>,
) -> Fallible {
    writeln!(out, "Step 2 of 4: waiting until the connector has confirmed {start}. Do not stop it yet.")?;
    let mut has_asked = false;
    let mut report_at = Instant::now() + CRASHED_AFTER + STOPPED_AFTER;
    loop {
        let mut running = Vec::new();
        for connector in connectors.iter_mut() {
            if !connector.poll(client, start).await? {
                running.push(&*connector);
            }
        }
        if running.is_empty() {
            if !has_asked {
                writeln!(out, "Step 3 of 4: the connector is not running. Make sure that nothing restarts it.")?;
            }
            return Ok(());
        }
        if !has_asked && running.iter().all(|connector| connector.position >= start) {
            has_asked = true;
            let slots = Vec::from_iter(running.iter().map(|connector| connector.slot.as_str())).join(" and slot ");
            writeln!(
                out,
                "Step 3 of 4: stop the connector now. Stop it gracefully, so that it confirms the events that it has \
                 published. With Kafka Connect:\n  curl -X PUT http://CONNECT:8083/connectors/NAME/stop\n\
                 Waiting for the release of slot {slots}."
            )?;
        }
        if !has_asked && Instant::now() >= report_at {
            report_at = Instant::now() + NEXT_PROGRESS;
            for OldConnector { slot, position, .. } in running.into_iter().filter(|it| it.position < start) {
                writeln!(
                    out,
                    "slot {slot}: at {position}, {} behind. The connector confirms every offset.flush.interval.ms (one \
                     minute by default), and only after an event or a heartbeat. If it is stuck, stop it, and walpost \
                     publishes its waiting events.",
                    human_bytes(start.bytes_since(*position))
                )?;
            }
        }
        sleep(POLL_EVERY).await;
    }
}

fn usable(theirs: &SlotFacts) -> Fallible {
    let Some(why) = theirs.lost() else { return Ok(()) };
    let remedy = "the connector cannot continue either; run `walpost setup` (with --accept-gap if a takeover was begun), \
        and publish the missing rows with `walpost replay`";
    refuse(format!("slot {} is invalidated ({why})", theirs.name), remedy)
}
