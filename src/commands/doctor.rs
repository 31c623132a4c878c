//! `walpost doctor` checks every requirement, and prints what it found, why that matters, and the statement or setting
//! that fixes it. It changes nothing. Where possible, it tries an operation instead of inspecting attributes, because
//! managed providers grant privileges in their own ways.
//!
//! `round` gathers the facts from Postgres, and `scope` decides which checks apply. Each other submodule turns the facts
//! about one subject into [`CheckResult`]s. The Kafka checks are passed in as a future (`kafka::look`), so that the other
//! checks can be tested without a broker.

use std::io::{IsTerminal as _, Write};

use crate::commands::Console;
use crate::config::{Outbox, Settings, Table};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::shards;
use crate::postgres::Connector;

mod after_publish;
mod certificates;
mod connection;
mod exposure;
mod failover;
mod first_start;
mod hosts;
mod kafka;
mod leader;
mod list;
mod neighbors;
mod parked;
mod partitions;
mod placement;
mod promotion;
mod publication;
mod random_ids;
mod rights;
mod ring;
mod round;
pub(super) mod rows;
mod scope;
mod scheduled;
mod server;
mod slot;
pub(crate) mod standby;
mod stored_settings;
pub(super) mod switch;
mod table;
mod take_over;
mod report;

pub use report::{CheckResult, CheckSeverity, DoctorReport, ServerCheckResults};

/// Runs all checks and writes the report. Returns false if a check failed.
pub async fn run(
    settings: &Settings,
    args: &DoctorArgs,
    kafka: impl Future<Output = ServerCheckResults>,
    out: &mut (dyn Write + Send),
) -> std::io::Result<bool> {
    let (mut postgres, mut kafka) = tokio::join!(all_shards_and_tables(settings), kafka);
    if kafka.kafka_cluster_id.is_some() {
        let existing = placement::of_rows(settings).await;
        kafka.checks.retain(|check| !placement::is_superseded(check, &existing));
        kafka.checks.extend(existing);
    }
    first_start::add_to(&mut postgres.checks, settings, kafka.kafka_cluster_id.as_deref()).await;
    let cluster = kafka::same_cluster(&settings.postgres.slot, &postgres, &kafka);
    let checks = [
        postgres.checks,
        stored_settings::checks(settings),
        cluster.into_iter().collect(),
        kafka.checks,
        certificates::checks(settings),
    ]
    .concat();
    let report = DoctorReport { checks };
    if args.json {
        writeln!(out, "{:#}", report.json())?;
    } else if let Some(width) = args.terminal_width {
        report.problems(width, out)?;
    } else {
        report.text(out)?;
    }
    Ok(!report.failed())
}

/// Runs the checks that depend on the rows of the tables, which include the Kafka checks.
async fn rows_and_kafka(settings: &Settings, samples: Vec<rows::TableSample>) -> ServerCheckResults {
    let used = kafka::UsedTopics { of_recent_rows: rows::topics(&samples), noted: rows::noted_topics(settings).await };
    let mut results = kafka::look(settings, used).await;
    results.checks.extend(samples.iter().flat_map(rows::TableSample::checks));
    let verdict = tokio::task::spawn_blocking(move || switch::verdicts(&samples));
    results.checks.extend(verdict.await.expect("a panic ends the process"));
    results
}

/// Runs the Postgres checks for every shard and table. The result contains all checks of the first one, and those
/// checks of the others that differ.
async fn all_shards_and_tables(settings: &Settings) -> ServerCheckResults {
    let mut all: Option<ServerCheckResults> = None;
    let shards = shards::each(&Outbox::declared(settings)).await;
    let shards = shards.iter().map(|shard| {
        let subject = if shard.postgres.slot == settings.postgres.slot { Subject::Slot } else { Subject::Shard };
        (shard, &shard.postgres.slot, subject)
    });
    let tables = list::further_tables(settings).await;
    let tables = tables.iter().map(|table| (&table.outbox, &table.own.name, Subject::Table(table)));
    for (one, name, subject) in shards.chain(tables) {
        let mut found = postgres(one, subject).await;
        let all = all.get_or_insert_with(|| found.clone());
        found.checks.retain(|check| !all.checks.contains(check));
        all.checks.extend(
            found.checks.into_iter().map(|check| CheckResult { saw: format!("{name}: {}", check.saw), ..check }),
        );
    }
    all.unwrap_or_default()
}

/// Returns the failed Postgres checks whose names begin with one of `subjects`, and the checks in `warnings` that warn.
pub(super) async fn problems(settings: &Settings, subjects: &[&str], warnings: &[&str]) -> Vec<Diagnosis> {
    let is_wanted = |check: &CheckResult| {
        let names = if check.outcome == CheckSeverity::Fail { subjects } else { warnings };
        let is_problem = matches!(check.outcome, CheckSeverity::Fail | CheckSeverity::Warn);
        is_problem && names.iter().any(|name| check.name.starts_with(name))
    };
    let checks = all_shards_and_tables(settings).await.checks;
    checks.into_iter().filter(is_wanted).map(|check| Diagnosis::new(check.saw, check.remedy)).collect()
}

/// What one round of Postgres checks examines.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// The only slot, with the first table.
    Slot,
    /// The slot of a shard, which receives only some of the rows.
    Shard,
    /// An additional table.
    Table(&'a Table),
}

/// Runs the Postgres checks for one slot and table, in the order in which the problems would stop a relay.
pub async fn postgres(settings: &Settings, subject: Subject<'_>) -> ServerCheckResults {
    let connector = match Connector::new(&settings.postgres) {
        Ok(connector) => connector,
        Err(error) => {
            let remedy = error.remedy();
            let check =
                CheckResult::fail("connection.address", error.text(), "walpost cannot connect to Postgres", remedy);
            return vec![check].into();
        }
    };
    let (session, replication) = tokio::join!(connector.sql("walpost doctor"), connection::try_replication(&connector));
    let session = match session {
        Ok(session) => session,
        Err(error) => {
            let mut checks = connection::failed(&connector.describe(), &error, &replication);
            checks.push(CheckResult::skip("postgres", "the other Postgres checks need a SQL connection"));
            return checks.into();
        }
    };
    round::run(&session, &connector, settings, subject, &replication).await.unwrap_or_else(|error| {
        let remedy = "fix the error above; doctor needs only a role that can log in and read the catalog";
        vec![CheckResult::fail("postgres", error.text(), "the remaining Postgres checks cannot run", remedy)].into()
    })
}

/// The arguments of `walpost doctor`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct DoctorArgs {
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    /// List the checks that passed even on a terminal
    #[arg(long)]
    pub all: bool,
    /// If this is set, only the problems are printed, for a terminal of this width.
    #[arg(skip)]
    pub terminal_width: Option<usize>,
}

impl DoctorArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let vanished = stored_settings::vanished(settings).await;
        let completed = stored_settings::complete(settings).await;
        let missing_tables = stored_settings::missing_tables(settings, &completed);
        let settings = &completed;
        let width = crossterm::terminal::size().map_or(0, |(columns, _)| usize::from(columns));
        let terminal_width = (std::io::stdout().is_terminal() && !self.all).then_some(width.clamp(80, 120));
        let args = DoctorArgs { terminal_width, ..self.clone() };
        // This comes first, so that its connections do not compete with those of the other checks.
        let samples = rows::read(settings).await;
        let further = async {
            let mut results = rows_and_kafka(settings, samples).await;
            results.checks.splice(..0, vanished.into_iter().chain(missing_tables));
            results
        };
        let passed = run(settings, &args, further, console).await?;
        if passed { Ok(()) } else { Err(Failure::reported(FailureKind::CheckFailed)) }
    }
}
