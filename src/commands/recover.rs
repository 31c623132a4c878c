//! `walpost recover` and `walpost backfill` publish rows from the table, and let a new slot continue from exactly the
//! point at which the table was read. `plan` selects the rows, `execute` publishes them, and `report` prints the
//! result.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use super::Console;
use super::relay_settings::{self, NO_EVIDENCE};
use crate::config::Config;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::KafkaSink;
use crate::message::router::TableReadingCommand;
use crate::operations::slot_admin::check_topics;
use crate::operations::{connect, shards};
use crate::postgres::{ConnectError, Connector, SqlSession};
use crate::relay::continuity::TopicGate;
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::{TablePublisher, ValidatedTable};
use crate::status::Telemetry;
use crate::store::checkpoint::HoldingCommand;
use crate::store::parked::ParkedStore;
use crate::table::joining::ExistingRows;
use crate::table::reader::TableReader;

pub mod automatic;
mod execute;
pub mod first_rows;
mod former_tables;
mod plan;
mod replaced;
mod report;
mod rows;

use plan::{RecoveryPlan, SlotHandling};

/// The name of this command's connections in `pg_stat_activity`.
const RECOVER: &str = HoldingCommand::Recover.as_str();
const KAFKA_TIMEOUT: Duration = Duration::from_secs(30);
/// This timeout is short, because a dry run also works without Kafka.
const DRY_RUN_KAFKA_TIMEOUT: Duration = Duration::from_secs(5);
/// The time to wait for the slot to be released. A killed recovery releases it within seconds, as does a relay whose
/// slot needs recovery.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// The arguments of `walpost recover`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct RecoverArgs {
    /// Show which rows would be published, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    /// Publish every row of the table; use this if walpost cannot determine which rows are at risk
    #[arg(long)]
    pub all_rows: bool,
    /// Declare that pg_upgrade created this cluster from the one in the checkpoint, so that their transaction ids are
    /// comparable
    #[arg(long)]
    pub after_pg_upgrade: bool,
    /// Skip rows that have the published mark (columns.published_at); use this only if nothing but a relay sets it
    #[arg(long)]
    pub unmarked_only: bool,
    /// How to handle rows at risk that the row filter now excludes, but that may have matched it before an UPDATE
    #[arg(long, value_name = "ACTION")]
    pub filtered_rows: Option<FilteredRowsPolicy>,
    /// Set by `backfill`, which recreates even a healthy slot as long as no relay has streamed from it.
    #[arg(skip)]
    backfill: bool,
    /// Set by a relay that backfills the tables that it has seen appear.
    #[arg(skip)]
    first_rows: Option<ExistingRows>,
}

/// The operator's decision about rows that may have matched the row filter when they were inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FilteredRowsPolicy {
    /// Skip these rows, which is correct if the filter's columns are never updated
    Skip,
    /// Publish these rows, including those that never matched the filter
    Publish,
}

/// The arguments of `walpost backfill`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BackfillArgs {
    /// Publish the rows that are not marked as published (see the setting columns.published_at)
    #[arg(long, required = true)]
    pub where_unpublished: bool,
    /// Show which rows would be published, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

impl BackfillArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> Fallible {
        let backfill = RecoverArgs { all_rows: true, unmarked_only: true, backfill: true, ..RecoverArgs::default() };
        RecoverArgs { dry_run: self.dry_run, yes: self.yes, json: self.json, ..backfill }.run(config, console).await
    }
}

impl RecoverArgs {
    /// Recovers each shard in turn, until one fails.
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> Fallible {
        let (_, session) = connect::postgres(config, RECOVER).await?;
        let config = &relay_settings::follow(&session, config, NO_EVIDENCE, self.json, console).await?;
        if self.all_rows && !self.backfill && self.join_replacements(&session, config, console).await? {
            return Ok(());
        }
        drop(session);
        for config in &shards::each(config).await {
            let (connector, control) = connect::postgres(config, RECOVER).await?;
            // Read-back is disabled, because a row from the table has no token to look for.
            let mut sink = KafkaSink::start(Arc::new(Config { read_back: false, ..config.clone() }))?;
            let timeout = if self.dry_run { DRY_RUN_KAFKA_TIMEOUT } else { KAFKA_TIMEOUT };
            let cluster_id = match connect::kafka_cluster_id(&mut sink, timeout).await {
                Err(error) if self.dry_run => {
                    tracing::warn!("cannot compare the Kafka cluster with the one in the checkpoint: {error}");
                    None
                }
                id => Some(id?).filter(|id| !id.is_empty()),
            };
            Recovery { config, args: self, connector, control, cluster_id, relay: None }
                .run(&mut sink, console)
                .await?;
        }
        Ok(())
    }
}

/// The recovery or backfill of one slot.
struct Recovery<'a> {
    config: &'a Config,
    args: &'a RecoverArgs,
    connector: Connector,
    /// The session that holds the lock, and that writes the checkpoint and the parked messages.
    control: SqlSession,
    cluster_id: Option<String>,
    /// The status of the relay, if it is recovering by itself.
    relay: Option<&'a Telemetry>,
}

impl Recovery<'_> {
    async fn run(&self, sink: &mut KafkaSink, console: &mut Console<'_>) -> Fallible {
        let Some(plan) = self.plan(console).await? else { return Ok(()) };
        let checked =
            if self.is_first_backfill(&plan) { check_topics(&self.control, self.config).await } else { Ok(()) };
        match checked {
            Err(error) if self.args.dry_run => tracing::warn!("the backfill will not start: {error}"),
            checked => checked?,
        }
        if self.args.dry_run || !self.args.yes {
            plan.warn_about_lost_tables();
            self.preview(&plan, console).await?;
        }
        if self.args.dry_run {
            return Ok(());
        }
        let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
        let mut is_recovering = false;
        let result = tokio::select! {
            biased;
            () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted", "")),
            result = self.execute(sink, &mut is_recovering, console) => result.map(drop),
        };
        if is_recovering {
            let slot = &self.config.postgres.slot;
            let command = self.command().as_str();
            tracing::warn!(
                "slot {slot} is not ready, and no relay can stream until it is; run `{command}` again, which starts \
                 over and may publish duplicates"
            );
        }
        result
    }

    /// Prints what would be published and, unless this is a dry run, asks for confirmation.
    async fn preview(&self, plan: &RecoveryPlan, console: &mut Console<'_>) -> Fallible {
        let slot = &self.config.postgres.slot;
        let action = "publish the rows";
        if !self.args.dry_run && console.answers.is_none() {
            // Without a terminal, this fails before the table is read.
            return console.confirm(slot, action);
        }
        let (mut publisher, mut reader) = self.open(plan, None).await?;
        for rows in plan.tables() {
            rows.open(&mut reader).await?;
            let mut source = ValidatedTable::new(&rows.config, &rows.table, &rows.relation)?;
            publisher.count(&mut source, &mut reader).await.map_err(replication_failed)?;
        }
        // No transaction may stay open during the prompt.
        drop(reader);
        if self.args.json && self.args.dry_run {
            return self.print_json(&plan.reason, Some((plan, &publisher.tally)), None, console);
        }
        console.dialog(self.args.json, |console| {
        self.print_preview(plan, &publisher.tally, console)?;
        if self.args.dry_run {
            return Ok(writeln!(console, "nothing was changed")?);
        }
        let effect = if plan.slot == SlotHandling::Replace { "be recreated" } else { "stay unchanged" };
        writeln!(
            console,
            "These rows will be published (consumers discard duplicates by their id), and slot {slot} will {effect}."
        )?;
        console.confirm(slot, action)
})
    }

    /// Returns a publisher that has loaded the parked messages, and a reader in an open transaction. For `requeue`, see
    /// [`TablePublisher::load_parked`].
    async fn open(&self, plan: &RecoveryPlan, requeue: Option<&Config>) -> Fallible<(TablePublisher<'_>, TableReader)> {
        let mut publisher = TablePublisher::new(if self.args.backfill {
            TableReadingCommand::Backfill
        } else {
            TableReadingCommand::Recover
        });
        publisher.metrics = self.relay.map(|telemetry| &telemetry.metrics);
        let store = ParkedStore {
            slot: self.config.postgres.slot.clone(),
            system_identifier: plan.database.identity.system_identifier.clone(),
            epoch: plan.checkpoint.epoch,
            holder: None,
        };
        // The initial check of the topics covered only some of the rows.
        publisher.topic_gate =
            self.is_first_backfill(plan).then(|| TopicGate::new(Arc::new(self.config.clone()), None, false));
        publisher.load_parked(&self.control, store, requeue).await?;
        let mut reader = TableReader::connect(&self.connector, RECOVER).await.map_err(replication_failed)?;
        reader.begin().await.map_err(replication_failed)?;
        Ok((publisher, reader))
    }

    fn is_first_backfill(&self, plan: &RecoveryPlan) -> bool {
        self.args.backfill && plan.checkpoint.is_unused()
    }

    fn command(&self) -> HoldingCommand {
        match self.relay {
            Some(_) => HoldingCommand::Run,
            None if self.args.backfill => HoldingCommand::Backfill,
            None => HoldingCommand::Recover,
        }
    }
}

fn replication_failed(error: ConnectError) -> Failure {
    let exit_code = FailureKind::of_reconnection(&error);
    Failure::from(error).with_kind(exit_code).context("the replication connection failed")
}
