//! `walpost doctor` checks every requirement, and prints what it found, why that matters, and the statement or setting
//! that fixes it. It changes nothing. Where possible, it tries an operation instead of inspecting attributes, because
//! managed providers grant privileges in their own ways.
//!
//! This module gathers the facts, and each submodule turns the facts about one subject into [`CheckResult`]s. The Kafka
//! checks are passed in as a future (`kafka::look`), so that the other checks can be tested without a broker.

use std::io::{IsTerminal as _, Write};
use std::time::{Instant, UNIX_EPOCH};

use crate::catalog::{self, Inspection, columns};
use crate::commands::Console;
use crate::config::{Outbox, Settings, Table};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::operations::shards;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::relay::polled_rows;
use crate::store::{self, definition, parked, pre_slot_rows};
use crate::table::polling_relay::{skipped_backfill, unmarked_rows};

mod after_publish;
mod certificates;
mod connection;
mod failover;
mod hosts;
mod kafka;
mod leader;
mod list;
mod neighbors;
mod partitions;
mod placement;
mod promotion;
mod publication;
mod random_ids;
mod rights;
mod rows;
mod server;
mod slot;
pub(crate) mod standby;
mod stored_settings;
mod switch;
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
    if kafka.checks.iter().any(|check| check.name == rows::SCHEDULE) {
        postgres.checks.retain(|check| check.name != rows::SCHEDULE || check.outcome != CheckSeverity::Ok);
    }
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
    let mut results = kafka::look(settings, rows::topics(&samples)).await;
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
    inspect(&session, &connector, settings, subject, &replication).await.unwrap_or_else(|error| {
        let remedy = "fix the error above; doctor needs only a role that can log in and read the catalog";
        vec![CheckResult::fail("postgres", error.text(), "the remaining Postgres checks cannot run", remedy)].into()
    })
}

async fn inspect(
    session: &SqlSession,
    connector: &Connector,
    settings: &Settings,
    subject: Subject<'_>,
    replication: &connection::ReplicationResult,
) -> Result<ServerCheckResults, QueryError> {
    let table = &match subject {
        Subject::Slot | Subject::Shard => definition::apply(session, settings).await?.reference_table(),
        Subject::Table(table) => definition::apply_to_table(session, table).await?,
    };
    let is_shard = matches!(subject, Subject::Shard);
    let slot = &table.postgres.slot;
    let name = match table::name(&table.own.name) {
        Ok(name) => name,
        Err(check) => return Ok(vec![check].into()),
    };
    let asked = Instant::now();
    let asked_at = UNIX_EPOCH.elapsed().unwrap_or_default();
    let server = &catalog::server::server(session).await?;
    let skew_error_seconds = asked.elapsed().as_secs_f64() / 2.0;
    let skew_seconds = server.clock - asked_at.as_secs_f64() - skew_error_seconds;
    let pending = match server.settings.get("wal_level") {
        Some(setting) if setting.pending_restart => catalog::server::pending_setting(session, "wal_level").await,
        _ => None,
    };
    let wal_level_pending = pending.as_deref();
    let input = server::ServerInput { server, slot, skew_seconds, skew_error_seconds, wal_level_pending };
    let mut inspection = match Inspection::read_leniently(session, table, &name).await {
        // Aurora's WAL functions fail until logical decoding is enabled.
        Err(error) if server.without_decoding().is_some() => {
            let rest = CheckResult::skip("postgres", format!("the other Postgres checks cannot run: {}", error.text()));
            return Ok([server::checks(&input), vec![rest]].concat().into());
        }
        inspection => inspection?,
    };
    let is_changed = inspection.checkpoint.as_ref().is_some_and(|stored| stored.fingerprint != inspection.fingerprint);
    if inspection.table().is_some() && inspection.checkpoint_error.as_ref().is_none_or(QueryError::is_absent) {
        inspection.infer_checkpoint(session, &table.outbox, true).await?;
    }
    let facts = inspection.table();
    let link = catalog::server::link(session).await?;
    let role = catalog::server::role(session, facts).await?;
    let mapped = facts.map(|facts| columns::mapped_columns(table, facts));
    let columns = mapped.as_ref().and_then(|mapped| mapped.as_deref().ok());

    let address = connector.describe();
    let mut checks = connection::checks(&address, session.target(), &link, &inspection.identity, replication);
    checks.extend(server::checks(&input));
    checks.extend(rights::checks(&role, server.provider(), replication, inspection.checkpoint_error.as_ref()));
    let is_whole = !matches!(subject, Subject::Table(_));
    if facts.is_some() || table.outbox.kind().requires_its_table() {
        checks.extend(table::checks(inspection.usable_table(), mapped.as_ref(), &role, server.version));
    }
    for warning in facts.iter().flat_map(|facts| columns::warnings(table, facts)) {
        checks.push(CheckResult::of(
            CheckSeverity::Warn,
            "table.mapping",
            "walpost may publish the wrong column",
            warning,
        ));
    }
    if let Some(facts) = facts {
        checks.extend(table::schedule(table, facts));
        checks.extend(random_ids::checks(session, table, facts).await?);
        checks.extend(table::updates(table, facts, catalog::row_activity(session, facts.oid).await?));
    }
    let is_sent = |(facts, columns)| columns::not_sent(facts, columns, server.version).is_empty();
    // The script does not support shards, and fails for columns that cannot be published.
    let has_script = !is_shard && facts.zip(columns).is_none_or(is_sent);
    let misnamed = inspection.misnamed_publication(session, table).await?;
    let publication_checks = publication::checks(&publication::PublicationInput {
        name: &table.postgres.publication,
        publication: inspection.publication.as_ref(),
        table: facts,
        columns,
        script: if has_script { inspection.publication_script(table) } else { String::new() },
        is_shard,
        wants_filter: !table.own.row_filter.is_empty(),
        is_changed,
    });
    match misnamed.clone() {
        Some(problem) => {
            checks.push(CheckResult::of(
                CheckSeverity::Fail,
                "publication.exists",
                "Postgres sends only the rows that a publication includes",
                problem,
            ));
        }
        None => checks.extend(publication_checks),
    }
    if !inspection.foreign_tables.is_empty() {
        checks.push(publication::foreign_tables(&inspection.foreign_tables));
    }
    // This applies the same check as `run`, so that doctor never passes a configuration that `run` rejects.
    if is_whole && checks.iter().all(|check| check.outcome != CheckSeverity::Fail) {
        let shard_count = match is_shard {
            true => store::shard_layout::read(session, table.postgres.outbox_name())
                .await?
                .shard_count(&table.postgres.slot),
            false => 1,
        };
        let conflict = store::shards::conflict(table, shard_count);
        let tables = inspection.all_tables(session, &table.outbox).await?;
        let why = "`walpost run` will not start streaming";
        if let Ok(tables) = &tables {
            let marked = skipped_backfill(session, &table.outbox, inspection.checkpoint.as_ref(), tables).await;
            let skipped = marked.or(polled_rows::skipped_backfill(session, &table.outbox, &inspection, tables).await);
            checks.extend(skipped.map(|skipped| {
                CheckResult::of(
                    CheckSeverity::Warn,
                    "table.backlog",
                    "the first run waits if it finds that relay's records",
                    skipped,
                )
            }));
            checks.extend(list::message_ids(tables));
        }
        let problem = conflict.or(tables.err());
        checks.extend(problem.map(|problem| CheckResult::of(CheckSeverity::Fail, "publication.table", why, problem)));
    }
    let mut history = inspection.slot_history(table, None);
    // As in `run`, a missing table is a configuration error and not a change of the publication.
    history.fingerprint.take_if(|_| facts.is_none() && table.outbox.kind().requires_its_table() || misnamed.is_some());
    if is_whole {
        checks.extend(slot::checks(&history, server, &catalog::slot::open_transactions(session, 3).await?));
    }
    let followers = &catalog::server::followers(session).await?;
    if connector.each_host().len() > 1 || followers.iter().any(catalog::server::PhysicalReplica::may_be_standby) {
        checks.extend(facts.and_then(|facts| table::reusable_ids(table, facts)));
    }
    if is_whole && !server.in_recovery {
        let can_stream = checks.iter().all(|check| check.outcome != CheckSeverity::Fail);
        let inspection = &inspection;
        let input = failover::FailoverInput {
            session,
            connector,
            outbox: &table.outbox,
            server,
            inspection,
            followers,
            can_stream,
        };
        if let Some(check) = checks.iter_mut().find(|check| check.name == "slot.position") {
            failover::note_recovery(&input, check).await;
        }
        checks.extend(failover::checks(&input).await?);
    }
    if inspection.checkpoint_error.is_none()
        && let Some(found) = store::leader::read(session, slot).await?
    {
        checks.push(leader::check(&found));
        checks.extend(leader::warnings(&found));
    }
    let take_over =
        store::take_over::read(session, table.postgres.outbox_name(), &inspection.identity.system_identifier);
    checks.extend(take_over::checks(session, &take_over.await?).await?);
    checks.extend(unpublished(session, table, facts).await);
    if is_whole {
        checks.extend(partitions::checks(session, &table.outbox, facts).await?);
        checks.extend(list::checks(session, &table.outbox).await?);
        checks.extend(neighbors::checks(session, &table.outbox, &inspection).await?);
    }
    // Cleanup cannot be tried before the setup.
    if inspection.publication.is_some() && (facts.is_some() || table.outbox.kind().requires_its_table()) {
        checks.extend(after_publish::check(session, table).await);
    }
    // Before the switch, the verdict says this.
    if is_whole && inspection.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_unused()) {
        let why = "the column suggests that the rows are unpublished";
        let unmarked = unmarked_rows(session, &table.outbox).await;
        checks.extend(unmarked.map(|it| CheckResult::of(CheckSeverity::Warn, "after_publish", why, it)));
    }
    Ok(ServerCheckResults {
        checks,
        kafka_cluster_id: inspection.checkpoint.and_then(|stored| stored.kafka_cluster_id),
    })
}

/// Checks for parked messages and for rows from before the slot. If these cannot be read, other checks report the
/// reason.
async fn unpublished(session: &SqlSession, table: &Table, facts: Option<&catalog::TableFacts>) -> Vec<CheckResult> {
    let mut checks = Vec::new();
    let slot = &table.postgres.slot;
    if let Ok(messages @ 1..) = parked::size(session, slot).await.map(|size| size.messages) {
        checks.push(CheckResult::warn(
            "slot.parked",
            format!("parked messages: {messages}"),
            "these messages are not in Kafka, and later messages with the same keys are queued behind them",
            "run `walpost parked list` to see the causes and what to do",
        ));
    }
    let former = parked::left_behind::all(session).await.unwrap_or_default();
    let former = former.iter().filter(|former| former.slot != *slot);
    let former: Vec<String> = former.map(|former| format!("{} in slot {}", former.messages, former.slot)).collect();
    if !former.is_empty() {
        checks.push(CheckResult::warn(
            "slot.former",
            format!("parked messages of slots that no longer exist: {}", former.join(", ")),
            "these messages are not in Kafka, and no relay publishes them",
            "run `walpost setup`, which takes over the messages of this outbox and says what to do with the others",
        ));
    }
    if let Some(facts) = facts
        && let Ok(Some(warning)) = pre_slot_rows::warning(session, table, facts).await
    {
        let why = "a slot sends only the rows that commit after its creation";
        checks.push(CheckResult::of(CheckSeverity::Warn, "table.backlog", why, warning));
    }
    checks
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
        let settings = &stored_settings::complete(settings).await;
        let width = crossterm::terminal::size().map_or(0, |(columns, _)| usize::from(columns));
        let terminal_width = (std::io::stdout().is_terminal() && !self.all).then_some(width.clamp(80, 120));
        let args = DoctorArgs { terminal_width, ..self.clone() };
        // This comes first, so that its connections do not compete with those of the other checks.
        let samples = rows::read(settings).await;
        let passed = run(settings, &args, rows_and_kafka(settings, samples), console).await?;
        if passed { Ok(()) } else { Err(Failure::reported(FailureKind::CheckFailed)) }
    }
}
