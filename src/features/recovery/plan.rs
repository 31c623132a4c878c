//! Inspects the slot and the tables, and plans a recovery without changing anything.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::decision::{SlotContents, SlotSituation};
use super::old_slot::SearchedTable;
use super::rows::{Occasion, TableRowSelection};
use super::{RELEASE_TIMEOUT, Recovery, SlotHandling, Work, former_tables};
use crate::config::{Outbox, Table};
use crate::database::catalog::fingerprint::{self, PublicationChange};
use crate::database::catalog::history::RECOVER_ALL;
use crate::database::catalog::{self, InspectedTable, Inspection, TableFacts, columns};
use crate::database::rows::selection::{self, HorizonError};
use crate::database::slot_admin::{inspect, refuse, refuse_if, require_free, require_primary};
use crate::database::state::checkpoint::{Checkpoint, HoldingCommand};
use crate::database::state::definition::{self, JoinRecord};
use crate::database::state::table_list::{self, Moment, Watches};
use crate::database::state::{owner, pre_slot_rows, shard_layout};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::outbox::SharedFacts;
use crate::features::joining;
use crate::names::quote_ident;
use crate::postgres::query;

mod rules;

use rules::{Attempt, TableHandling, TableTraits};

/// Describes which rows a recovery publishes, and why.
pub(crate) struct RecoveryPlan {
    pub reason: String,
    pub slot: SlotHandling,
    /// The names of the checkpoint's tables that can no longer be read.
    pub lost_tables: Vec<String>,
    pub database: Inspection,
    pub checkpoint: Checkpoint,
    /// The oldest transaction whose rows are at risk. `None` if the age of a row does not matter.
    pub horizon: Option<u64>,
    /// Whether the earlier publication may have omitted rows that are older than the horizon.
    pub doubts_older_rows: bool,
    pub(super) tables: Vec<TableRowSelection>,
    /// The lost tables for which the settings still say how their rows are mapped.
    pub(super) dropped: Vec<TableFacts>,
    continues_kept_slot: bool,
    /// Whether the only table has replaced the one whose rows the slot has.
    pub(super) is_other_table: bool,
    /// See [`Recovery::only_copies`].
    pub(super) only_copies: Option<Vec<SearchedTable>>,
}

impl RecoveryPlan {
    pub(crate) fn tables(&self) -> impl Iterator<Item = &TableRowSelection> {
        self.tables.iter()
    }

    /// Returns whether the old slot is searched for events that the tables lack.
    pub(crate) fn reads_slot(&self) -> bool {
        self.continues_kept_slot || self.only_copies.is_some()
    }

    /// Returns whether the slot's own events are published first, after which the slot is kept.
    pub(crate) fn drains_slot(&self) -> bool {
        self.continues_kept_slot || (self.only_copies.is_some() && self.database.has_readable_slot())
    }

    pub(crate) fn warn_about_lost_tables(&self) {
        for table in &self.lost_tables {
            tracing::warn!(
                "table {} was dropped or is no longer served, so its events after {} may never reach Kafka",
                table.replace(char::is_control, "?"),
                self.checkpoint.confirmed_lsn
            );
        }
    }

    /// Describes the first table whose rows have no reliable order.
    pub(crate) fn unknown_order(&self) -> Option<&Diagnosis> {
        self.tables().find_map(|rows| rows.order_warning.as_ref())
    }

    /// Returns the sum of [`TableRowSelection::given_up`] for all tables.
    pub(crate) fn given_up(&self) -> u64 {
        self.tables().map(|rows| rows.given_up).sum()
    }

    pub(crate) fn publication_changed(&self) -> bool {
        self.checkpoint.fingerprint != self.database.fingerprint
    }
}

impl Recovery<'_> {
    /// Returns the plan, as soon as no other session reads the slot.
    pub(crate) async fn plan(&self) -> Fallible<Work<RecoveryPlan>> {
        let client = &self.control;
        let slot = &self.outbox.postgres.slot;
        if self.kind.is_backfill()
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
            let database = self.inspect(self.outbox).await?;
            let situation = self.situation(&database).await?;
            let reason = match situation.work(self.kind)? {
                Work::Nothing { reason } => return Ok(Work::Nothing { reason }),
                Work::Rows(_) if situation.was_interrupted() && self.was_requested(&database).await? => {
                    format!("a change of the publication may have made slot {slot} omit rows")
                }
                Work::Rows(reason) => reason,
            };
            // After an interrupted recovery, the step that drops the slot waits for that recovery's session.
            let must_be_free = if situation.was_interrupted() { None } else { database.slot.as_ref() };
            let Err(in_use) = require_free(must_be_free) else {
                return self.select_rows(database, reason, &situation).await.map(Work::Rows);
            };
            if Instant::now() >= deadline {
                return Err(in_use.into());
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!("{in_use}: waiting up to {} s for its release", RELEASE_TIMEOUT.as_secs());
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    pub(super) async fn inspect(&self, outbox: &Outbox) -> Fallible<Inspection> {
        let mut database = inspect(&self.control, outbox).await?;
        require_primary(&database)?;
        database.schema.require_usable()?;
        database.require_table(outbox)?;
        refuse_if(database.other_outbox(&self.control, &outbox.postgres.publication).await?)?;
        database.infer_checkpoint(&self.control, outbox, true).await?;
        Ok(database)
    }

    async fn situation(&self, database: &Inspection) -> Fallible<SlotSituation<'_>> {
        let slot = &self.outbox.postgres.slot;
        let checkpoint = database.checkpoint.as_ref();
        let has_streamed = checkpoint.is_some_and(|checkpoint| !checkpoint.is_unused());
        let contents = if database.has_intact_slot() {
            SlotContents::Complete
        } else if database.slot.as_ref().is_some_and(|slot| slot.lost().is_none()) {
            SlotContents::Incomplete
        } else {
            SlotContents::Unreadable
        };
        Ok(SlotSituation {
            slot,
            verdict: database.verdict(self.outbox, self.cluster_id.as_deref()),
            contents,
            reader: database.slot_holder(),
            is_unused: checkpoint.is_some_and(Checkpoint::is_unused),
            was_set_by_backfill: checkpoint.is_some_and(|checkpoint| checkpoint.was_set_by(HoldingCommand::Backfill)),
            is_late_backfill: self.kind.is_backfill()
                && has_streamed
                && pre_slot_rows::is_pending(&self.control, slot).await?,
        })
    }

    async fn select_rows(
        &self,
        mut database: Inspection,
        reason: String,
        situation: &SlotSituation<'_>,
    ) -> Fallible<RecoveryPlan> {
        // The list must be at least as new as the fingerprint, which the recovery compares again at its end.
        let outbox = &definition::apply(&self.control, self.outbox).await?;
        let is_replaced = self.assume_published(&mut database).await?.is_some();
        let only_table = outbox.only_table();
        if let Some(only) = &only_table {
            require_publication(only, &database)?;
        }
        let Some(checkpoint) = database.checkpoint.clone() else { return refuse(reason, "run `walpost setup`") };
        require_published_children(&checkpoint, &database)?;
        // A table that has become a partition of its successor passes on its horizon.
        let table_oid = if database.was_partitioned { checkpoint.table_oid } else { database.recorded.oid };
        let is_other_table = only_table.is_some() && table_oid != checkpoint.table_oid;
        let horizon = self.horizon_of_plan(&checkpoint, &database, table_oid, &reason).await?;

        let mut candidates = self.current_tables(outbox, only_table, &database, is_replaced).await?;
        candidates.extend(catalog::renamed_tables(&self.control, database.version, outbox).await?);
        let lost = former_tables::lost(&self.control, outbox, &candidates).await?;
        let dropped: Vec<TableFacts> =
            lost.iter().filter(|table| outbox.list.with_oid(table.oid).is_some()).cloned().collect();

        let attempt = Attempt::after(self.stored_progress(&database).await?.as_ref());
        let only_copies = if attempt.searches_old_slot(situation, self.kind) {
            self.only_copies(&database, &candidates, &dropped, is_other_table).await?
        } else {
            None
        };
        if self.can_leave_gaps {
            self.omit_tables_with_open_gaps(&mut candidates).await?;
        }
        if self.limits_lock_waits() && attempt.can_skip_locked_tables() {
            self.skip_locked_tables(&candidates).await?;
        }

        let mut plan = RecoveryPlan {
            reason,
            slot: situation.handling(self.kind),
            lost_tables: lost.iter().map(|table| table.table_name().to_string()).collect(),
            database,
            checkpoint,
            horizon,
            doubts_older_rows: false,
            tables: Vec::new(),
            dropped,
            continues_kept_slot: attempt == Attempt::WithKeptSlot,
            is_other_table,
            only_copies,
        };
        plan.tables = self.rows_of_tables(&plan, outbox, &candidates, situation).await?;
        self.require_a_table(&plan.tables)?;
        if plan.publication_changed() {
            plan.doubts_older_rows = !self.has_sent_older_rows(&plan, &lost).await?;
        }
        Ok(plan)
    }

    /// Returns [`RecoveryPlan::horizon`]. Fails if the recovery needs one, and that of the checkpoint does not apply.
    async fn horizon_of_plan(
        &self,
        checkpoint: &Checkpoint,
        database: &Inspection,
        table_oid: u32,
        reason: &str,
    ) -> Fallible<Option<u64>> {
        if self.kind.reads_all_rows() {
            return Ok(None);
        }
        let next = selection::next_transaction(&self.control).await?;
        match selection::usable_horizon(checkpoint, &database.identity, table_oid, next, self.kind.is_after_upgrade()) {
            Ok(horizon) => Ok(Some(horizon)),
            Err(cause) => Err(rows_unknown(reason, &cause)),
        }
    }

    /// Returns the tables that the settings select. Fails if the publication does not match them.
    async fn current_tables(
        &self,
        outbox: &Outbox,
        only_table: Option<Table>,
        database: &Inspection,
        is_replaced: bool,
    ) -> Fallible<Vec<InspectedTable>> {
        let (Some(table), Some(facts)) = (only_table, database.table()) else {
            return database.all_tables(&self.control, outbox).await?.or_else(|why| refuse(why.reason, why.remedy));
        };
        if !is_replaced {
            refuse_if(database.row_filter_mismatch(&self.control, &table).await?)?;
        }
        Ok(vec![InspectedTable { table, facts: facts.clone(), publication: database.publication.clone() }])
    }

    /// An open gap already covers the rows at risk, because it has an older horizon and no end.
    async fn omit_tables_with_open_gaps(&self, tables: &mut Vec<InspectedTable>) -> Fallible {
        let gaps = self.gaps().await?.into_iter().filter(|gap| gap.details.lost_slot().is_some());
        let with_gap: HashSet<u32> = gaps.map(|gap| gap.details.table_oid).collect();
        tables.retain(|table| !with_gap.contains(&table.facts.oid));
        Ok(())
    }

    async fn rows_of_tables(
        &self,
        plan: &RecoveryPlan,
        outbox: &Outbox,
        candidates: &[InspectedTable],
        situation: &SlotSituation<'_>,
    ) -> Fallible<Vec<TableRowSelection>> {
        let joined = JoinRecord::read_all(&self.control, outbox).await?;
        let shared = SharedFacts::read(&self.control, outbox).await?;
        let is_late_backfill = situation.is_late_backfill;
        let is_first_backfill = self.kind.is_backfill() && situation.is_unused;
        let undecided = if is_late_backfill || is_first_backfill {
            table_list::undecided(&self.control, outbox).await?
        } else {
            Vec::new()
        };
        let range = rules::row_range(self.kind, plan.horizon);
        let occasion = Occasion::Slot { slot: plan.slot, is_late_backfill };
        let mut to_read = Vec::new();
        for inspected in candidates {
            let InspectedTable { table, facts, .. } = inspected;
            if self.has_obstacle(facts) {
                continue;
            }
            if let Some(horizon) = plan.horizon
                && !self.knows(inspected, &plan.checkpoint, &plan.database, horizon).await?
            {
                return Err(table_unknown(&plan.reason, facts));
            }
            let traits = TableTraits {
                has_mark: pre_slot_rows::mark(table, facts).is_some(),
                has_no_history: pre_slot_rows::has_no_history(table, facts),
                is_undecided: undecided.iter().any(|(oid, _)| *oid == facts.oid),
                is_any_undecided: !undecided.is_empty(),
            };
            match traits.handling(situation, self.kind) {
                TableHandling::Read => to_read.push(inspected),
                TableHandling::Skip => {}
                TableHandling::NeedsMark => return Err(self.missing_mark(inspected, situation)),
            }
        }
        let selections = query::pipelined(&to_read, |inspected| {
            self.table_rows(inspected, &plan.database, range, occasion, joined.get(&inspected.facts.oid), &shared)
        });
        let mut tables = Vec::new();
        for (InspectedTable { table, facts, .. }, rows) in to_read.iter().zip(selections.await) {
            tables.extend(self.tolerate(table, facts, rows)?);
        }
        Ok(tables)
    }

    fn missing_mark(&self, inspected: &InspectedTable, situation: &SlotSituation<'_>) -> Failure {
        let reason = format!(
            "{} has no column published_at, so it is unknown which rows another relay has published",
            inspected.facts.sql()
        );
        let mut remedy = "set columns.published_at to the column that the other relay marks".to_owned();
        if situation.is_late_backfill {
            remedy += ". If it has deleted each sent row instead, a backfill is possible only before the first \
                       `walpost run`, so publish the remaining rows with `walpost replay`";
        } else if self.kind.is_backfill() {
            remedy += ", or set after_publish = \"delete\" if it deletes each row that it has sent. If no row has \
                       been published, first start `walpost run`, which publishes the rows or allows this command to";
        }
        Failure::new(FailureKind::Usage, reason, remedy)
    }

    /// Returns whether the horizon can remain evidence after a change of the publication. It has stopped at that change,
    /// but it may have passed rows that a former row filter excluded, and it will pass those of a table that has left.
    async fn has_sent_older_rows(&self, plan: &RecoveryPlan, lost: &[TableFacts]) -> Fallible<bool> {
        let RecoveryPlan { checkpoint, database, .. } = plan;
        if plan.horizon.is_none() {
            return Ok(false);
        }
        let lost: Vec<u32> = lost.iter().map(|table| table.oid).collect();
        if checkpoint.fingerprint.newer_than_slot().is_some()
            || !catalog::tables_with_oids(&self.control, &lost).await?.is_empty()
        {
            return Ok(false);
        }
        let has_same_filters = checkpoint.system_identifier == database.identity.system_identifier
            && fingerprint::agree(&checkpoint.fingerprint, &database.fingerprint, &["tables"]);
        if has_same_filters {
            return Ok(true);
        }
        if plan.tables().any(|rows| rows.row_filter.is_some()) {
            return Ok(false);
        }
        Ok(owner::sent_every_row(&self.control, &checkpoint.slot_name).await?)
    }

    /// Returns whether the checkpoint's horizon applies to the rows of a table. It does not if a dump has replaced the table
    /// and the checkpoint while the slot remained.
    async fn knows(
        &self,
        inspected: &InspectedTable,
        checkpoint: &Checkpoint,
        database: &Inspection,
        horizon: u64,
    ) -> Fallible<bool> {
        let InspectedTable { table, facts, .. } = inspected;
        if checkpoint.fingerprint.newer_than_slot().is_none() {
            return Ok(!table.outbox.kind().tables_can_change()
                || checkpoint.fingerprint == database.fingerprint
                || fingerprint::has_same_only_entry(&checkpoint.fingerprint, &database.fingerprint)
                || fingerprint::names(&checkpoint.fingerprint, facts.oid));
        }
        let watches = Watches::read(&self.control, table).await?;
        let slot_start = Moment { transaction: horizon.cast_signed(), ..watches.now };
        Ok(!watches.is_new(&self.control, facts, slot_start).await?
            || !joining::has_history(&self.control, facts, &columns::mapping(table, facts)?).await?)
    }
}

/// Fails unless the publication will include the rows that commit after the new slot is created.
fn require_publication(table: &Table, database: &Inspection) -> Fallible {
    columns::mapped_columns(table, database.usable_table()?)?;
    let publication = database.publication.as_ref();
    if let Some(publication) = publication.filter(|publication| publication.covers() && publication.inserts) {
        return refuse_if(publication.ancestor_problem(database.usable_table()?).or(publication.unusable()));
    }
    let name = &table.postgres.publication;
    let table_name = database.usable_table()?.sql();
    let mut remedy = format!("run this SQL as the owner of the table: {}", database.publication_script(table));
    if let Some(other) = publication.and_then(|publication| publication.other_tables.first()) {
        let own = "its own slot and publication (postgres.slot, postgres.publication)";
        let other = other.sql();
        let name = quote_ident(name);
        remedy = format!(
            "if {other} is another outbox, give {table_name} {own}; otherwise, {remedy}\n\
             ALTER PUBLICATION {name} DROP TABLE {other};"
        );
    }
    refuse(
        format!("the publication {name} does not include the inserts into {table_name}, so no rows would be streamed"),
        remedy,
    )
}

fn require_published_children(checkpoint: &Checkpoint, database: &Inspection) -> Fallible {
    let changes = fingerprint::difference(&checkpoint.fingerprint, &database.fingerprint).0;
    if !changes.contains(&PublicationChange::Children) {
        return Ok(());
    }
    let (Some(publication), Some(table)) = (&database.publication, database.table()) else { return Ok(()) };
    let Some(children) = publication.unpublished_children(table) else { return Ok(()) };
    refuse(
        format!("tables that inherit from the outbox are {}, so their new rows would be missed too", children.reason),
        format!("run this SQL as their owner, and then recover: {}", children.remedy),
    )
}

fn table_unknown(reason: &str, table: &TableFacts) -> Failure {
    let reason = format!("{reason}. The checkpoint does not include {}, so its rows at risk are unknown", table.sql());
    Failure::new(FailureKind::Decision, reason, RECOVER_ALL)
}

pub(super) fn rows_unknown(reason: &str, cause: &HorizonError) -> Failure {
    let upgrade =
        "if pg_upgrade created this cluster, `walpost recover --after-pg-upgrade` finds the rows; otherwise, ";
    let remedy = format!("{}{RECOVER_ALL}", if matches!(cause, HorizonError::Cluster { .. }) { upgrade } else { "" });
    Failure::new(FailureKind::Decision, format!("{reason}. It is unknown which rows are at risk: {cause}"), remedy)
}
