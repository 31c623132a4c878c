//! `walpost recover` and `walpost backfill` preview a [`Recovery`], ask for confirmation, run it, and print its result.

use std::io::Write;
use std::time::Duration;

use super::Console;
use super::relay_settings::{self, NO_EVIDENCE};
use crate::config::Settings;
use crate::connect;
use crate::database::encoding::Schema;
use crate::database::state::checkpoint::HoldingCommand;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::joining::added_entries::{self, Acceptor};
use crate::features::recovery::{
    FilteredRowsPolicy, OperatorChoices, Recovery, RecoveryKind, RecoveryPlan, SlotHandling, Work,
};
use crate::features::shards::{self, copies};
use crate::kafka::KafkaSink;
use crate::shutdown::Shutdown;

mod gaps;
mod polling_relay;
mod replaced;
mod report;

pub(super) use polling_relay::require_no_deletions;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = HoldingCommand::Recover.as_str();
const KAFKA_TIMEOUT: Duration = Duration::from_secs(30);
/// This timeout is short, because a dry run also works without Kafka.
const DRY_RUN_KAFKA_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Skip the rows from before the slot that look unpublished only because they were updated, and the older rows of a
    /// table that was added to the publication by hand
    #[arg(long, conflicts_with = "all_rows")]
    pub skip_earlier: bool,
    /// How to handle rows at risk that the row filter now excludes, but that may have matched it before an UPDATE
    #[arg(long, value_name = "ACTION")]
    pub filtered_rows: Option<FilteredRows>,
}

/// The values of `--filtered-rows`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FilteredRows {
    /// Skip these rows, which is correct if the filter's columns are never updated
    Skip,
    /// Publish these rows, including those that never matched the filter
    Publish,
}

/// The arguments of `walpost backfill`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BackfillArgs {
    /// Publish the rows that are not marked as published (see the setting columns.published_at), or all rows if the table
    /// has no mark and after_publish is "delete"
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
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let BackfillArgs { dry_run, yes, json, .. } = *self;
        RecoveryCommand { kind: RecoveryKind::Backfill, dry_run, yes, json }.run(settings, console).await
    }
}

impl RecoverArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let RecoverArgs { dry_run, yes, json, all_rows, after_pg_upgrade, unmarked_only, skip_earlier, filtered_rows } =
            *self;
        let filtered_rows = filtered_rows.map(|action| match action {
            FilteredRows::Skip => FilteredRowsPolicy::Skip,
            FilteredRows::Publish => FilteredRowsPolicy::Publish,
        });
        let kind = RecoveryKind::Operator(OperatorChoices {
            all_rows,
            after_pg_upgrade,
            unmarked_only,
            skip_earlier,
            filtered_rows,
        });
        RecoveryCommand { kind, dry_run, yes, json }.run(settings, console).await
    }
}

/// One run of either command.
struct RecoveryCommand {
    kind: RecoveryKind<'static>,
    dry_run: bool,
    yes: bool,
    json: bool,
}

impl RecoveryCommand {
    /// Recovers each shard in turn, until one fails.
    async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let (_, session) = connect::postgres(settings, APPLICATION_NAME).await?;
        Schema::read(&session).await?.require_usable()?;
        let outbox = &relay_settings::follow(&session, settings, NO_EVIDENCE, self.json, console).await?;
        if !self.dry_run {
            copies::require_original(&session, outbox).await?;
            added_entries::accept_unless_streaming(&session, session.server_version(), outbox, Acceptor::Command)
                .await?;
        }
        if self.join_waiting_tables(&session, outbox, console).await? {
            return Ok(());
        }
        if self.kind.is_backfill() {
            let unmarked_rows = OperatorChoices { all_rows: true, unmarked_only: true, ..OperatorChoices::default() };
            if let Some(recovery) = Recovery::for_older_rows(&session, outbox, unmarked_rows).await? {
                return self.recover_gaps(&recovery, "no table has a gap", console).await;
            }
            self.warn_about_polling_relay(&session, outbox).await;
        }
        drop(session);
        for outbox in &shards::each(outbox).await {
            let mut recovery = Recovery::connect(outbox, self.kind).await?;
            let mut sink = recovery.start_sink().await?;
            let timeout = if self.dry_run { DRY_RUN_KAFKA_TIMEOUT } else { KAFKA_TIMEOUT };
            match recovery.identify_cluster(&mut sink, timeout).await {
                Err(error) if self.dry_run => {
                    tracing::warn!("cannot compare the Kafka cluster with the one in the checkpoint: {error}");
                }
                identified => identified?,
            }
            self.recover_slot(&recovery, &mut sink, console).await?;
        }
        Ok(())
    }

    async fn recover_slot(&self, recovery: &Recovery<'_>, sink: &mut KafkaSink, console: &mut Console<'_>) -> Fallible {
        let outbox = recovery.outbox;
        let plan = match recovery.plan().await? {
            Work::Nothing { reason } => return self.recover_gaps(recovery, &reason, console).await,
            Work::Rows(plan) => plan,
        };
        self.check_progress(outbox, &plan).await?;
        match recovery.check_topics(&plan).await {
            Err(error) if self.dry_run => tracing::warn!("the backfill will not start: {error}"),
            checked => checked?,
        }
        if self.dry_run || !self.yes {
            plan.warn_about_lost_tables();
            self.preview(recovery, &plan, console).await?;
        }
        if self.dry_run {
            return Ok(());
        }
        let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
        let result = tokio::select! {
            biased;
            () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted", "")),
            result = recovery.execute(sink) => result,
        };
        if recovery.is_unfinished() {
            let slot = &outbox.postgres.slot;
            // `take-over` also runs a backfill.
            let command = if self.kind.is_backfill() { "this command" } else { "`walpost recover`" };
            tracing::warn!(
                "slot {slot} is not ready, and no relay can stream until it is; run {command} again, which may \
                 publish duplicates"
            );
        }
        match result? {
            Work::Nothing { reason } => self.print_nothing_to_do(outbox, &reason, console),
            Work::Rows(done) => {
                if self.kind.is_backfill() {
                    recovery.store_settings().await;
                }
                self.print_result(outbox, &done.plan, &done.tally, done.new_epoch, console)?;
                tokio::select! {
                    () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted", "")),
                    closed = recovery.close_gaps() => closed?.failure.map_or(Ok(()), Err),
                }
            }
        }
    }

    /// Prints what would be published and, unless this is a dry run, asks for confirmation.
    async fn preview(&self, recovery: &Recovery<'_>, plan: &RecoveryPlan, console: &mut Console<'_>) -> Fallible {
        let outbox = recovery.outbox;
        let slot = &outbox.postgres.slot;
        let action = "publish the rows";
        if !self.dry_run && console.answers.is_none() {
            // Without a terminal, this fails before the table is read.
            return console.confirm(slot, action);
        }
        let tally = recovery.count(plan).await?;
        if let Some(history) = recovery.history_at_risk(plan).await? {
            tracing::warn!("{history}");
        }
        for obstacle in recovery.obstacles() {
            tracing::warn!("only the other tables will be recovered, and not {obstacle}");
        }
        if self.json && self.dry_run {
            return self.print_json(outbox, &plan.reason, Some((plan, &tally)), None, console);
        }
        console.dialog(self.json, |console| {
            self.print_preview(outbox, plan, &tally, console)?;
            let effect = match plan.slot {
                _ if plan.drains_slot() => "first send the events that the tables lack",
                SlotHandling::Replace => "be recreated",
                SlotHandling::Keep | SlotHandling::Leave => "stay unchanged",
            };
            let outcome = format!(
                "rows will be published (consumers discard duplicates by their id), and slot {slot} will {effect}"
            );
            if self.dry_run {
                writeln!(
                    console,
                    "next: without --dry-run, these {outcome}; a running relay then continues by itself"
                )?;
                return Ok(writeln!(
                    console,
                    "nothing was changed; --json also shows the query that selects the rows"
                )?);
            }
            writeln!(console, "These {outcome}.")?;
            console.confirm(slot, action)
        })
    }
}
