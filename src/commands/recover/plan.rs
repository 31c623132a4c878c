//! Decides, without changing anything, whether the slot needs a recovery and which rows are at risk.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::automatic::missing_rows;
use super::rows::TableRowSelection;
use super::{RELEASE_TIMEOUT, Recovery, former_tables};
use crate::catalog::fingerprint::PublicationChange;
use crate::catalog::history::{RECOVER_ALL, ResumeVerdict};
use crate::catalog::{InspectedTable, Inspection, columns, fingerprint};
use crate::commands::Console;
use crate::config::Config;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::MARK;
use crate::operations::slot_admin::{inspect, refuse, refuse_if, require_free, require_primary};
use crate::store::checkpoint::{Checkpoint, HoldingCommand};
use crate::store::table_list::{self, Moment, Watches};
use crate::store::{backlog, definition, shard_layout};
use crate::table::joining;
use crate::table::recovery::{self, RowsAtRisk, RowsAtRiskError};

/// Describes which rows a recovery publishes, and why.
pub(super) struct RecoveryPlan {
    pub reason: String,
    pub slot: SlotHandling,
    /// The names of the checkpoint's tables that can no longer be read.
    pub lost_tables: Vec<String>,
    pub database: Inspection,
    pub checkpoint: Checkpoint,
    pub at_risk: RowsAtRisk,
    tables: Vec<TableRowSelection>,
}

/// What a recovery does with the existing slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotHandling {
    /// A new slot continues from the point at which the tables are read.
    Replace,
    /// The slot is intact and unused. No relay may stream from it until the older rows are published.
    Keep,
    /// The slot is intact and in use. Its checkpoint does not change, and only older rows are published.
    Leave,
}

impl RecoveryPlan {
    pub fn tables(&self) -> impl Iterator<Item = &TableRowSelection> {
        self.tables.iter()
    }

    pub fn warn_about_lost_tables(&self) {
        for table in &self.lost_tables {
            tracing::warn!(
                "table {} was dropped or is no longer served, so its events after {} may never reach Kafka",
                table.replace(char::is_control, "?"),
                self.checkpoint.confirmed_lsn
            );
        }
    }

    /// Returns the sum of [`TableRowSelection::given_up`] for all tables.
    pub fn given_up(&self) -> u64 {
        self.tables().map(|rows| rows.given_up).sum()
    }

    /// Returns whether the publication has changed. If so, it may have omitted rows that are older than those at risk.
    pub fn publication_changed(&self) -> bool {
        self.checkpoint.fingerprint != self.database.fingerprint
    }
}

/// Whether rows must be published, with the reason.
enum RepublishDecision {
    Nothing(String),
    Publish(String),
}

impl Recovery<'_> {
    /// Returns the plan. If there is nothing to do, it prints that and returns `None`.
    pub(super) async fn plan(&self, console: &mut Console<'_>) -> Fallible<Option<RecoveryPlan>> {
        let client = &self.control;
        let slot = &self.config.postgres.slot;
        if self.args.backfill
            && shard_layout::is_known(client).await?
            && shard_layout::closes_at(client, slot).await?.is_some()
        {
            return refuse(
                format!("slot {slot} has been divided into shards, and still has rows to send"),
                "the backfill must come before sharding: run `walpost teardown`, `walpost setup`, this command, \
                 `walpost run`, and then `walpost setup --shards`",
            );
        }
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let mut is_logged = false;
        loop {
            let database = self.inspect(self.config).await?;
            let is_late = self.is_late_backfill(&database).await?;
            let action =
                if self.args.backfill { self.backfill_action(&database, is_late) } else { self.action(&database) };
            let reason = match action? {
                RepublishDecision::Nothing(reason) => return self.print_nothing_to_do(&reason, console).map(|()| None),
                RepublishDecision::Publish(reason) => reason,
            };
            // After an interrupted recovery, the step that drops the slot waits for that recovery's session.
            let was_interrupted = recovery::is_under_way(database.checkpoint.as_ref());
            let Err(held) = require_free(database.slot.as_ref().filter(|_| !was_interrupted)) else {
                return self.select_rows(database, reason, is_late && !was_interrupted).await.map(Some);
            };
            if Instant::now() >= deadline {
                return Err(held.into());
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!("{held}: waiting up to {} s for its release", RELEASE_TIMEOUT.as_secs());
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    pub(super) async fn inspect(&self, config: &Config) -> Fallible<Inspection> {
        let database = inspect(&self.control, config).await?;
        require_primary(&database)?;
        let mut database = database.permitted()?;
        if !config.shares_slot() {
            database.usable_table()?;
        }
        refuse_if(database.other_outbox(&self.control, &config.postgres.publication).await?)?;
        // A recovery is impossible without the schema `walpost`, and `walpost setup` reports what is missing.
        if database.schema_version.is_some() {
            database.infer_checkpoint(&self.control, config, true).await?;
        }
        Ok(database)
    }

    /// Returns whether this is a late backfill: a relay has already streamed, and the rows from before the slot were
    /// never backfilled.
    async fn is_late_backfill(&self, database: &Inspection) -> Fallible<bool> {
        if !self.args.backfill || database.checkpoint.as_ref().is_none_or(Checkpoint::is_unused) {
            return Ok(false);
        }
        Ok(backlog::is_pending(&self.control, &self.config.postgres.slot).await?)
    }

    /// Decides what `walpost recover` does.
    fn action(&self, database: &Inspection) -> Fallible<RepublishDecision> {
        let slot = &self.config.postgres.slot;
        match database.verdict(self.config, self.cluster_id.as_deref()) {
            ResumeVerdict::Refused(diagnosis) | ResumeVerdict::NotSetUp(diagnosis) => {
                refuse(diagnosis.reason, diagnosis.remedy)
            }
            ResumeVerdict::FirstUse { streams_from } => refuse(
                format!(
                    "slot {slot}, at {streams_from}, has no checkpoint, so it is unknown which rows were published"
                ),
                "first run `walpost setup`, which adopts the slot or reports what is missing",
            ),
            // A recovery would miss the rows that the polling relay left unpublished before the slot was created.
            ResumeVerdict::Recovering(diagnosis) if is_backfill(database) => {
                refuse(diagnosis.reason, "run `walpost backfill --where-unpublished` again")
            }
            ResumeVerdict::Resume { start_lsn } => {
                let reader =
                    database.slot_holder().map_or(String::new(), |holder| format!(", and {holder} is reading it"));
                Ok(RepublishDecision::Nothing(format!("slot {slot} continues from {start_lsn}{reader}")))
            }
            ResumeVerdict::NewEpoch { why, .. } => Ok(RepublishDecision::Nothing(format!(
                "slot {slot} is healthy; the next run starts a new epoch, because {why}"
            ))),
            ResumeVerdict::Lost(diagnosis)
            | ResumeVerdict::Gap { diagnosis, .. }
            | ResumeVerdict::PublicationChanged(diagnosis)
            | ResumeVerdict::Recovering(diagnosis) => Ok(RepublishDecision::Publish(diagnosis.reason)),
        }
    }

    /// Decides what `walpost backfill` does. `is_late` is the result of [`Recovery::is_late_backfill`].
    fn backfill_action(&self, database: &Inspection, is_late: bool) -> Fallible<RepublishDecision> {
        let slot = &self.config.postgres.slot;
        let is_unused = database.checkpoint.as_ref().is_some_and(Checkpoint::is_unused);
        match database.verdict(self.config, self.cluster_id.as_deref()) {
            ResumeVerdict::Refused(_) | ResumeVerdict::NotSetUp(_) | ResumeVerdict::FirstUse { .. } => {
                self.action(database)
            }
            ResumeVerdict::Recovering(diagnosis) if !is_unused => {
                refuse(diagnosis.reason, "run `walpost recover` again")
            }
            ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } if is_backfill(database) => {
                Ok(RepublishDecision::Nothing(format!(
                    "the backfill of slot {slot} is complete; `walpost run` continues from there"
                )))
            }
            ResumeVerdict::Lost(diagnosis)
            | ResumeVerdict::Gap { diagnosis, .. }
            | ResumeVerdict::PublicationChanged(diagnosis)
                if is_backfill(database) =>
            {
                refuse(diagnosis.reason, "the backfill is already complete, so run `walpost recover`")
            }
            ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } if is_late => {
                Ok(RepublishDecision::Publish(format!(
                    "rows from before slot {slot} are not marked as published; they will arrive after newer messages \
                     with the same keys"
                )))
            }
            // The slot's state does not matter, because the slot is recreated and the marks identify the missing rows.
            _ if is_unused && self.args.first_rows.is_some() => {
                Ok(RepublishDecision::Publish("the first rows were written before the slot existed".to_owned()))
            }
            _ if is_unused => Ok(RepublishDecision::Publish(
                "the polling relay has left rows that are not marked as published".to_owned(),
            )),
            // The marks are no longer reliable, because walpost marks its own rows later or not at all
            // (`after_publish`).
            _ => refuse(
                format!(
                    "walpost has already streamed from slot {slot}, so {MARK} no longer identifies the unpublished rows"
                ),
                "to start over and duplicate everything that walpost has published, run `walpost teardown`, `walpost \
                 setup`, and this command",
            ),
        }
    }

    async fn select_rows(&self, mut database: Inspection, reason: String, keeps_slot: bool) -> Fallible<RecoveryPlan> {
        // The list must be at least as new as the fingerprint, which the recovery compares again at its end.
        let config = &if self.config.shares_slot() {
            definition::apply(&self.control, self.config).await?
        } else {
            self.config.clone()
        };
        let is_replaced = self.assume_published(&mut database).await?.is_some();
        if !config.shares_slot() {
            super::rows::require_publication(config, &database)?;
        }
        let Some(checkpoint) = database.checkpoint.clone() else { return refuse(reason, "run `walpost setup`") };
        let changes = fingerprint::difference(&checkpoint.fingerprint, &database.fingerprint).0;
        if changes.contains(&PublicationChange::Children)
            && let Some(children) = database
                .publication
                .as_ref()
                .zip(database.table())
                .and_then(|(it, table)| it.unpublished_children(table))
        {
            let reason = format!(
                "tables that inherit from the outbox are {}, so their new rows would be missed too",
                children.reason
            );
            return refuse(reason, format!("run this SQL as their owner, and then recover: {}", children.remedy));
        }
        let is_late = self.is_late_backfill(&database).await?;
        let at_risk = if self.args.all_rows {
            RowsAtRisk::All
        } else {
            let next = recovery::next_transaction(&self.control).await?;
            recovery::at_risk(&checkpoint, &database.identity, database.recorded.oid, next, self.args.after_pg_upgrade)
                .map_err(|cause| rows_unknown(&reason, &cause))?
        };
        let mut inspected = match database.table().filter(|_| !config.shares_slot()) {
            Some(table) => {
                if !is_replaced {
                    refuse_if(database.row_filter_mismatch(&self.control, config).await?)?;
                }
                vec![InspectedTable {
                    config: config.clone(),
                    facts: table.clone(),
                    publication: database.publication.clone(),
                }]
            }
            None => database.all_tables(&self.control, config).await?.or_else(|why| refuse(why.reason, why.remedy))?,
        };
        inspected.extend(former_tables::renamed(&self.control, config, &database).await?);
        let lost_tables = former_tables::lost(&self.control, config, &inspected).await?;
        let slot = if keeps_slot {
            SlotHandling::Leave
        } else if database.has_intact_slot() && self.args.first_rows.is_some() {
            SlotHandling::Keep
        } else {
            SlotHandling::Replace
        };
        let may_discard = self.args.backfill && self.args.first_rows.is_none();
        if slot == SlotHandling::Replace
            && !may_discard
            && database.has_readable_slot()
            && !recovery::is_under_way(Some(&checkpoint))
            && let Some(doubt) = missing_rows(&self.control, config).await?
        {
            return Err(slot_has_only_copies(&checkpoint.slot_name, &reason, &doubt));
        }
        let undecided = if is_late { table_list::undecided(&self.control, config).await? } else { Vec::new() };
        let mut tables = Vec::new();
        for table in &inspected {
            if let RowsAtRisk::Since(horizon) = at_risk
                && !self.knows(table, &checkpoint, &database, horizon).await?
            {
                return Err(Failure::new(
                    FailureKind::Decision,
                    format!(
                        "{reason}. The checkpoint does not include {}, so its rows at risk are unknown",
                        table.facts.sql()
                    ),
                    RECOVER_ALL,
                ));
            }
            // The rows that a table has left when it joined can be told from the others without a mark.
            let is_undecided = undecided.iter().any(|(oid, _)| *oid == table.facts.oid);
            let has_mark = backlog::mark(&table.config, &table.facts).is_some();
            if has_mark || is_undecided || !self.args.unmarked_only {
                tables.push(self.table_rows(table, database.version, at_risk, is_late, slot).await?);
            } else if undecided.is_empty() {
                let reason = format!(
                    "{} has no column published_at, so it is unknown which rows another relay has published",
                    table.facts.sql()
                );
                return Err(Failure::new(
                    FailureKind::Usage,
                    reason,
                    "set columns.published_at to the column that the other relay marks",
                ));
            }
        }
        Ok(RecoveryPlan { reason, slot, lost_tables, database, checkpoint, at_risk, tables })
    }

    /// Returns whether the checkpoint's horizon applies to the rows of a table. It does not if a dump has replaced the table
    /// and the checkpoint while the slot remained.
    async fn knows(
        &self,
        table: &InspectedTable,
        checkpoint: &Checkpoint,
        database: &Inspection,
        horizon: u64,
    ) -> Fallible<bool> {
        let InspectedTable { config, facts, .. } = table;
        if checkpoint.fingerprint.newer_than_slot().is_none() {
            return Ok(!config.shares_slot()
                || checkpoint.fingerprint == database.fingerprint
                || fingerprint::names(&checkpoint.fingerprint, facts.oid));
        }
        let watches = Watches::read(&self.control, config).await?;
        let slot_start = Moment { transaction: horizon.cast_signed(), ..watches.now };
        Ok(!watches.is_new(&self.control, facts, slot_start).await?
            || !joining::has_history(&self.control, facts, &columns::mapping(config, facts)?).await?)
    }
}

/// Returns whether a backfill is running, was interrupted, or has finished with no relay started since.
fn is_backfill(database: &Inspection) -> bool {
    database.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_held_by(HoldingCommand::Backfill))
}

fn slot_has_only_copies(slot: &str, reason: &str, doubt: &str) -> Failure {
    Failure::new(
        FailureKind::Decision,
        format!("{reason}. A recovery would drop slot {slot}, which may hold the only copy of some events: {doubt}"),
        "run `walpost setup --accept-gap`, which keeps the slot, so that the relay publishes those events. It also \
         prints which rows the slot may have omitted, and `walpost replay` can publish them",
    )
}

fn rows_unknown(reason: &str, cause: &RowsAtRiskError) -> Failure {
    let upgrade =
        "if pg_upgrade created this cluster, `walpost recover --after-pg-upgrade` finds the rows; otherwise, ";
    let remedy = format!(
        "manual decision required: {}`walpost recover --all-rows` publishes every row of the table again, and `walpost \
         setup --accept-gap` continues without recovering",
        if matches!(cause, RowsAtRiskError::Cluster { .. }) { upgrade } else { "" }
    );
    Failure::new(FailureKind::Decision, format!("{reason}. It is unknown which rows are at risk: {cause}"), remedy)
}
