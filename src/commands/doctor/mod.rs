//! `walpost doctor`: every precondition, with what was seen, why it matters, and the exact statement or setting that
//! mends it. It changes nothing, and it tries the real thing where it can: an attribute that is missing proves little
//! on a managed host.
//!
//! One file for each concern, all of them pure: they take facts and give [`Check`]s. This file gathers the facts. What
//! is said of Kafka comes from the caller, as a future ([`kafka::look`]), so that the rest can be tried without.

use std::future::Future;
use std::io::Write;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::catalog::publication_age::Unrecorded;
use crate::catalog::server as server_facts;
use crate::catalog::server::{Follower, Link, RoleFacts, ServerFacts};
use crate::catalog::setup_plan::{self, Plan, Present, Wanted};
use crate::catalog::slot as slot_facts;
use crate::catalog::slot::{OpenTransaction, SlotFacts};
use crate::catalog::{self, CatalogError, Identity, PublicationFacts, TableFacts, TableLookup};
use crate::commands::shards;
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::names::TableName;
use crate::postgres::{Client, Connector};
use crate::store::checkpoint::{self, Checkpoint, CheckpointError};

mod after_publish;
mod backlog;
mod certificates;
pub mod connection;
pub mod kafka;
mod parked;
mod placement;
pub mod publication;
pub mod rights;
pub mod server;
pub mod slot;
pub mod standby;
pub mod table;

/// What the command line asks for.
#[derive(Clone, Copy, Debug, Default)]
pub struct DoctorOptions {
    pub json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    /// It works, but somebody should know.
    Warn,
    /// It does not work, or will lose rows or hurt the database.
    Fail,
    /// It could not be looked at.
    Skip,
}

impl Outcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Warn => "warn",
            Outcome::Fail => "fail",
            Outcome::Skip => "skip",
        }
    }
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// `concern.thing`, stable: scripts look for it.
    pub name: &'static str,
    pub outcome: Outcome,
    pub saw: String,
    /// Empty where all is well.
    pub why: String,
    /// The statement or setting that mends it; empty where all is well.
    pub remedy: String,
}

impl Check {
    pub fn ok(name: &'static str, saw: impl Into<String>) -> Check {
        Check { name, outcome: Outcome::Ok, saw: saw.into(), why: String::new(), remedy: String::new() }
    }

    pub fn warn(
        name: &'static str,
        saw: impl Into<String>,
        why: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Check {
        Check { name, outcome: Outcome::Warn, saw: saw.into(), why: why.into(), remedy: remedy.into() }
    }

    pub fn fail(
        name: &'static str,
        saw: impl Into<String>,
        why: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Check {
        Check { name, outcome: Outcome::Fail, saw: saw.into(), why: why.into(), remedy: remedy.into() }
    }

    pub fn skip(name: &'static str, why: impl Into<String>) -> Check {
        Check { name, outcome: Outcome::Skip, saw: "not looked at".into(), why: why.into(), remedy: String::new() }
    }
}

/// What was found at one of the two ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    pub checks: Vec<Check>,
    /// The id of the Kafka cluster: the one that answers, or the one that the record names.
    pub kafka_cluster_id: Option<String>,
}

impl From<Vec<Check>> for Findings {
    fn from(checks: Vec<Check>) -> Findings {
        Findings { checks, kafka_cluster_id: None }
    }
}

/// All that was looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub checks: Vec<Check>,
}

impl Report {
    /// Whether the exit code is 1.
    pub fn failed(&self) -> bool {
        self.count(Outcome::Fail) > 0
    }

    fn count(&self, outcome: Outcome) -> usize {
        self.checks.iter().filter(|check| check.outcome == outcome).count()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::json!({ "ok": !self.failed(), "checks": self.checks })
    }

    /// For people: one line a check, and below it, where something is to be done, why and what.
    pub fn text(&self, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        self.lines(out)?;
        let [ok, warn, fail, skip] = [Outcome::Ok, Outcome::Warn, Outcome::Fail, Outcome::Skip].map(|o| self.count(o));
        writeln!(out, "{ok} in order, {warn} to know, {fail} to mend, {skip} not looked at")
    }

    /// The same without the last line, which counts them.
    pub fn lines(&self, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        let width = self.checks.iter().map(|check| check.name.len()).max().unwrap_or(0);
        for check in &self.checks {
            writeln!(
                out,
                "{:<4}  {:<width$}  {}",
                check.outcome.as_str(),
                check.name,
                indented(&check.saw, width + 8)
            )?;
            for (label, text) in [("why", &check.why), ("do", &check.remedy)] {
                if !text.is_empty() {
                    writeln!(out, "      {:<width$}  {label}: {}", "", indented(text, width + 10 + label.len()))?;
                }
            }
        }
        Ok(())
    }
}

/// The lines after the first, as far in as the first.
fn indented(text: &str, by: usize) -> String {
    text.replace('\n', &format!("\n{:by$}", ""))
}

/// Looks at everything and writes the report. False: something failed, and the exit code is 1.
pub async fn run(
    config: &Config,
    options: DoctorOptions,
    kafka: impl Future<Output = Findings>,
    out: &mut (dyn Write + Send),
) -> std::io::Result<bool> {
    let (postgres, kafka) = tokio::join!(each(config), kafka);
    let cluster = kafka::same_cluster(&config.postgres.slot, &postgres, &kafka);
    let checks = [postgres.checks, cluster.into_iter().collect(), kafka.checks, certificates::checks(config)].concat();
    let report = Report { checks };
    if options.json {
        writeln!(out, "{:#}", report.json())?;
    } else {
        report.text(out)?;
    }
    Ok(!report.failed())
}

/// All checks of Postgres. Where the outbox is divided, or several tables come through the slot: those of the first shard or table, and of
/// the others what is different there.
async fn each(config: &Config) -> Findings {
    let mut all: Option<Findings> = None;
    let shards = shards::each(config).await;
    let shards = shards.iter().map(|shard| (shard, &shard.postgres.slot, shard.postgres.slot != config.postgres.slot));
    let tables = config.further.iter().map(|further| (further, &further.postgres.table, false));
    for (one, name, is_shard) in shards.chain(tables) {
        let found = postgres(one, is_shard).await;
        match &mut all {
            None => all = Some(found),
            Some(all) => {
                let other = found.checks.into_iter().filter(|check| !all.checks.contains(check));
                let other: Vec<Check> =
                    other.map(|check| Check { saw: format!("{name}: {}", check.saw), ..check }).collect();
                all.checks.extend(other);
            }
        }
    }
    all.unwrap_or_default()
}

/// All checks of Postgres, in the order in which they would stop a relay. `is_shard`: the slot is that of a shard, which has rows
/// of its own alone.
pub async fn postgres(config: &Config, is_shard: bool) -> Findings {
    let connector = match Connector::new(&config.postgres) {
        Ok(connector) => connector,
        Err(error) => {
            let remedy = error.remedy();
            let check = Check::fail("connection.address", error.text(), "there is nothing to connect to", remedy);
            return vec![check].into();
        }
    };
    let (session, replication) = tokio::join!(connector.sql("walpost doctor"), connection::try_replication(&connector));
    let session = match session {
        Ok(session) => session,
        Err(error) => {
            let mut checks = connection::failed(&connector.describe(), &error, &replication);
            checks.push(Check::skip("postgres", "without an SQL session nothing else can be seen"));
            return checks.into();
        }
    };
    match Facts::gather(&session.client, config).await {
        Ok(facts) => {
            let mut checks = facts.checks(config, is_shard, &connector.describe(), session.target(), &replication);
            checks.extend(parked::check(&session, &config.postgres.slot).await);
            checks.extend(backlog::check(&session, &config.postgres.slot, found(facts.lookup.as_ref())).await);
            if !is_shard {
                checks.extend(after_publish::check(&session, config).await);
            }
            let kafka_cluster_id = facts.record.ok().flatten().and_then(|record| record.kafka_cluster_id);
            Findings { checks, kafka_cluster_id }
        }
        Err(error) => {
            let why = "without it the rest cannot be judged";
            let remedy = "see the error; doctor needs no more than a plain login to read the catalog";
            vec![Check::fail("postgres", error.text(), why, remedy)].into()
        }
    }
}

/// What was read over the SQL session.
struct Facts {
    server: ServerFacts,
    /// Seconds by which the server's clock is ahead of ours, and how exactly that is known.
    skew_seconds: f64,
    skew_error_seconds: f64,
    wal_level_pending: Option<String>,
    identity: Identity,
    link: Link,
    name: Result<TableName, String>,
    lookup: Option<TableLookup>,
    publication: Option<PublicationFacts>,
    fingerprint: Option<String>,
    slot: Option<SlotFacts>,
    record: Result<Option<Checkpoint>, CheckpointError>,
    /// What stands for it where there is none, and the slot may leave out rows.
    lacking: Option<Checkpoint>,
    role: RoleFacts,
    open: Vec<OpenTransaction>,
    followers: Vec<Follower>,
    current_schema: String,
}

impl Facts {
    async fn gather(client: &Client, config: &Config) -> Result<Facts, CatalogError> {
        let postgres = &config.postgres;
        let (asked, asked_at) = (Instant::now(), SystemTime::now());
        let server = server_facts::server(client).await?;
        let half = asked.elapsed().as_secs_f64() / 2.0;
        let ours = asked_at.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64()) + half;
        let name = TableName::parse(&postgres.table).map_err(|error| error.to_string());
        let lookup = match &name {
            Ok(name) => Some(catalog::table(client, name).await?),
            Err(_) => None,
        };
        let table = found(lookup.as_ref());
        let fingerprint = match table {
            Some(table) => {
                let recorded = catalog::recorded_table(client, postgres, table).await?;
                let (schema, name) = (&recorded.schema, &recorded.name);
                Some(catalog::fingerprint(client, server.version, &postgres.publication, schema, name).await?)
            }
            None => None,
        };
        let wal_level_pending = match server.settings.get("wal_level") {
            Some(setting) if setting.pending_restart => server_facts::pending_setting(client, "wal_level").await,
            _ => None,
        };
        let (identity, slot) = (catalog::identity(client).await?, slot_facts::facts(client, &postgres.slot).await?);
        let record = checkpoint::read(client, &postgres.slot).await;
        let lacking = match (&record, table, &fingerprint) {
            (Ok(None) | Err(CheckpointError::NotSetUp { .. }), Some(table), Some(fingerprint)) => {
                let (version, slot) = (server.version, slot.as_ref());
                let slot = Unrecorded { config, version, slot, identity: &identity, table_oid: table.oid, fingerprint };
                slot.lacking(client, Connector::new(postgres).ok().as_ref()).await?
            }
            _ => None,
        };
        Ok(Facts {
            skew_seconds: server.clock - ours,
            skew_error_seconds: half,
            wal_level_pending,
            identity,
            link: server_facts::link(client).await?,
            publication: catalog::publication(client, server.version, &postgres.publication, table)
                .await?
                .map(|found| found.knowing(&postgres.others)),
            fingerprint,
            slot,
            record,
            lacking,
            role: server_facts::role(client, table).await?,
            open: slot_facts::open_transactions(client, 3).await?,
            followers: server_facts::followers(client).await?,
            current_schema: catalog::current_schema(client).await?,
            server,
            name,
            lookup,
        })
    }

    fn checks(
        &self,
        config: &Config,
        is_shard: bool,
        address: &str,
        target: &str,
        replication: &connection::Replication,
    ) -> Vec<Check> {
        let server = &self.server;
        let table = found(self.lookup.as_ref());
        let mapped = table.map(|table| setup_plan::mapped_columns(config, table));
        let columns = mapped.as_ref().and_then(|mapped| mapped.as_ref().ok());
        let mut checks = connection::checks(address, target, &self.link, &self.identity, replication);
        checks.extend(server::checks(&server::Seen {
            server,
            slot: &config.postgres.slot,
            skew_seconds: self.skew_seconds,
            skew_error_seconds: self.skew_error_seconds,
            wal_level_pending: self.wal_level_pending.as_deref(),
        }));
        checks.extend(rights::checks(&self.role, server.provider(), replication, &self.record));
        checks.extend(table::checks(&self.name, self.lookup.as_ref(), mapped.as_ref(), &self.role, server.version));
        let is_sent = table
            .zip(columns)
            .is_none_or(|(table, columns)| setup_plan::not_sent(table, columns, server.version).is_empty());
        let plan = self.name.as_ref().ok().map(|name| self.plan(config, name, columns.cloned()));
        checks.extend(publication::checks(&publication::Seen {
            name: &config.postgres.publication,
            publication: self.publication.as_ref(),
            table,
            columns: columns.map(Vec::as_slice),
            // Its statements know nothing of shards, and fail with columns that cannot be published.
            plan: plan.as_ref().filter(|_| !is_shard && is_sent),
            is_shard,
            is_changed: self.record.as_ref().ok().and_then(Option::as_ref).is_some_and(|record| {
                self.fingerprint.as_ref().is_some_and(|fingerprint| *fingerprint != record.fingerprint)
            }),
        }));
        checks.extend(slot::checks(&slot::Seen {
            config,
            server,
            slot: self.slot.as_ref(),
            record: self.record.as_ref().ok().and_then(Option::as_ref).or(self.lacking.as_ref()),
            identity: &self.identity,
            fingerprint: self.fingerprint.as_deref(),
            open: &self.open,
        }));
        if let Some(slot) = self.slot.as_ref().filter(|slot| slot.lost().is_none()) {
            checks.extend(standby::checks(&standby::Seen { server, slot, followers: &self.followers }));
        }
        checks
    }

    fn plan(&self, config: &Config, name: &TableName, columns: Option<Vec<String>>) -> Plan {
        let wanted = Wanted {
            table: name,
            publication: &config.postgres.publication,
            slot: &config.postgres.slot,
            columns,
            create_table: None,
            grants: None,
            row_filter: None,
            sweeps: &[],
            by_day: false,
        };
        let present = Present {
            version: self.server.version,
            table: found(self.lookup.as_ref()),
            publication: self.publication.as_ref(),
            slot: self.slot.as_ref(),
            schema_version: None,
            current_schema: &self.current_schema,
        };
        setup_plan::plan(&wanted, &present)
    }
}

fn found(lookup: Option<&TableLookup>) -> Option<&TableFacts> {
    match lookup {
        Some(TableLookup::Found(table)) => Some(table),
        Some(TableLookup::Elsewhere { .. } | TableLookup::Missing { .. }) | None => None,
    }
}

/// A size as a person reads it.
pub(crate) fn size(bytes: u64) -> String {
    let (unit, shift) = match bytes {
        b if b >= 1 << 40 => ("TiB", 40),
        b if b >= 1 << 30 => ("GiB", 30),
        b if b >= 1 << 20 => ("MiB", 20),
        b if b >= 1 << 10 => ("KiB", 10),
        b => return format!("{b} bytes"),
    };
    format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64)
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct DoctorArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl DoctorArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        let passed = run(config, DoctorOptions { json: self.json }, kafka::look(config), console).await?;
        if passed { Ok(()) } else { Err(CommandError::reported(super::exit::FOUND)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        Report {
            checks: vec![
                Check::ok("server.version", "PostgreSQL 17.11"),
                Check::warn("server.wal_cap", "no bound", "the disk may fill", "ALTER SYSTEM\nSET x"),
                Check::skip("slot", "no slot"),
            ],
        }
    }

    #[test]
    fn the_text_has_a_line_for_each_check_and_a_remedy_where_there_is_one() {
        let mut out = Vec::new();
        report().text(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let expected = "\
ok    server.version  PostgreSQL 17.11
warn  server.wal_cap  no bound
                      why: the disk may fill
                      do: ALTER SYSTEM
                          SET x
skip  slot            not looked at
                      why: no slot
1 in order, 1 to know, 0 to mend, 1 not looked at
";
        assert_eq!(text, expected);
    }

    #[test]
    fn only_a_failure_fails() {
        let mut report = report();
        assert!(!report.failed());
        assert_eq!(report.json()["ok"], true);
        report.checks.push(Check::fail("slot.lost", "gone", "rows", "recover"));
        assert!(report.failed());
        let json = report.json();
        assert_eq!(json["ok"], false);
        assert_eq!(json["checks"][3]["outcome"], "fail");
        assert_eq!(json["checks"][1]["remedy"], "ALTER SYSTEM\nSET x");
    }

    #[test]
    fn sizes_are_said_in_the_unit_that_fits() {
        assert_eq!(size(512), "512 bytes");
        assert_eq!(size(1536), "1.5 KiB");
        assert_eq!(size(3 << 30), "3.0 GiB");
    }
}
