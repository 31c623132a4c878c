//! `walpost doctor`: every precondition, with what was seen, why it matters, and the exact statement or setting that
//! mends it. It changes nothing, and it tries the real thing where it can: an attribute that is missing proves little
//! on a managed host.
//!
//! One file for each concern, all of them pure: they take facts and give [`Check`]s. This file gathers the facts. What
//! is said of Kafka comes from the caller, as a future ([`kafka::look`]), so that the rest can be tried without.

use std::io::Write;
use std::time::{Instant, UNIX_EPOCH};

use serde::Serialize;

use crate::catalog::{self, Inspection, columns};
use crate::commands::shards;
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::Config;
use crate::diagnosis::{Diagnosis, ErrorText as _};
use crate::message::outbox::Mapping;
use crate::postgres::{Connector, QueryError, Session};
use crate::store::{self, backlog, parked};

mod after_publish;
mod certificates;
pub mod connection;
pub mod kafka;
mod placement;
pub mod publication;
pub mod rights;
pub mod server;
pub mod slot;
pub mod standby;
pub mod table;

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

    pub fn of(outcome: Outcome, name: &'static str, why: &str, diagnosis: Diagnosis) -> Check {
        Check { name, outcome, saw: diagnosis.reason, why: why.into(), remedy: diagnosis.remedy }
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
    args: &DoctorArgs,
    kafka: impl Future<Output = Findings>,
    out: &mut (dyn Write + Send),
) -> std::io::Result<bool> {
    let (postgres, kafka) = tokio::join!(each(config), kafka);
    let cluster = kafka::same_cluster(&config.postgres.slot, &postgres, &kafka);
    let checks = [postgres.checks, cluster.into_iter().collect(), kafka.checks, certificates::checks(config)].concat();
    let report = Report { checks };
    if args.json {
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
    inspect(&session, &connector, config, is_shard, &replication).await.unwrap_or_else(|error| {
        let remedy = "see the error; doctor needs no more than a plain login to read the catalog";
        vec![Check::fail("postgres", error.text(), "without it the rest cannot be checked", remedy)].into()
    })
}

async fn inspect(
    session: &Session,
    connector: &Connector,
    config: &Config,
    is_shard: bool,
    replication: &connection::Replication,
) -> Result<Findings, QueryError> {
    let slot = &config.postgres.slot;
    let name = match table::name(&config.postgres.table) {
        Ok(name) => name,
        Err(check) => return Ok(vec![check].into()),
    };
    let (asked, asked_at) = (Instant::now(), UNIX_EPOCH.elapsed().unwrap_or_default());
    let server = &catalog::server::server(session).await?;
    let skew_error_seconds = asked.elapsed().as_secs_f64() / 2.0;
    let skew_seconds = server.clock - asked_at.as_secs_f64() - skew_error_seconds;
    let pending = match server.settings.get("wal_level") {
        Some(setting) if setting.pending_restart => catalog::server::pending_setting(session, "wal_level").await,
        _ => None,
    };
    let mut inspection = Inspection::read_leniently(session, config, &name).await?;
    let is_changed = inspection.checkpoint.as_ref().is_some_and(|stored| stored.fingerprint != inspection.fingerprint);
    if inspection.table().is_some() && inspection.checkpoint_error.as_ref().is_none_or(QueryError::is_absent) {
        inspection.infer_checkpoint(session, config, true).await?;
    }
    let table = inspection.table();
    let (link, role) = (catalog::server::link(session).await?, catalog::server::role(session, table).await?);
    let mapped = table.map(|table| columns::mapped_columns(config, table));
    let columns = mapped.as_ref().and_then(|mapped| mapped.as_deref().ok());

    let (address, wal_level_pending) = (connector.describe(), pending.as_deref());
    let mut checks = connection::checks(&address, session.target(), &link, &inspection.identity, replication);
    checks.extend(server::checks(&server::Seen { server, slot, skew_seconds, skew_error_seconds, wal_level_pending }));
    checks.extend(rights::checks(&role, server.provider(), replication, inspection.checkpoint_error.as_ref()));
    checks.extend(table::checks(&name, &inspection.lookup, mapped.as_ref(), &role, server.version));
    for warning in table.iter().flat_map(|table| Mapping::warnings(&table.relation(), config)) {
        checks.push(Check::of(Outcome::Warn, "table.mapping", "the wrong column may be published", warning));
    }
    let is_sent = |(table, columns)| columns::not_sent(table, columns, server.version).is_empty();
    // The script knows nothing of shards, and fails with columns that cannot be published.
    let has_script = !is_shard && table.zip(columns).is_none_or(is_sent);
    checks.extend(publication::checks(&publication::Seen {
        name: &config.postgres.publication,
        publication: inspection.publication.as_ref(),
        table,
        columns,
        script: if has_script { inspection.publication_script(config) } else { String::new() },
        is_shard,
        wants_filter: !config.route.row_filter.is_empty(),
        is_changed,
    }));
    // The judgement of `run` itself, so that doctor never passes what `run` refuses.
    if config.postgres.first_table.is_none() && checks.iter().all(|check| check.outcome != Outcome::Fail) {
        let conflict = store::shards::conflict(config).filter(|_| is_shard);
        let problem = conflict.or(inspection.all_tables(session, config).await?.err());
        let why = "`walpost run` does not start streaming";
        checks.extend(problem.map(|problem| Check::of(Outcome::Fail, "publication.table", why, problem)));
    }
    let mut history = inspection.slot_history(config, None);
    // As for `run`, a table that is not found is a mistake in the settings and no change of the publication.
    history.fingerprint.take_if(|_| table.is_none());
    checks.extend(slot::checks(&history, server, &catalog::slot::open_transactions(session, 3).await?));
    if let Some(slot) = inspection.slot.as_ref().filter(|slot| slot.lost().is_none()) {
        let followers = &catalog::server::followers(session).await?;
        checks.extend(standby::checks(&standby::Seen { server, slot, followers }));
    }
    checks.extend(unpublished(session, config, table).await);
    if !is_shard {
        checks.extend(after_publish::check(session, config).await);
    }
    Ok(Findings { checks, kafka_cluster_id: inspection.checkpoint.and_then(|stored| stored.kafka_cluster_id) })
}

/// Parked messages, and rows from before the slot. If these cannot be read, other checks say why.
async fn unpublished(session: &Session, config: &Config, table: Option<&catalog::TableFacts>) -> Vec<Check> {
    let (mut checks, slot) = (Vec::new(), &config.postgres.slot);
    if let Ok(messages @ 1..) = parked::size(session, slot).await.map(|size| size.messages) {
        checks.push(Check::warn(
            "slot.parked",
            format!("parked messages: {messages}"),
            "they are not in Kafka, and later messages of their keys wait behind them",
            "walpost parked list says why each is parked and what to change first; then: walpost parked retry, or discard",
        ));
    }
    if let Some(table) = table
        && let Ok(Some(rows)) = backlog::of_slot(session, config, table).await
    {
        checks.push(Check::warn(
            "table.backlog",
            rows,
            "a slot sends what commits after its creation",
            backlog::REMEDY,
        ));
    }
    checks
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
        let passed = run(config, self, kafka::look(config), console).await?;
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
