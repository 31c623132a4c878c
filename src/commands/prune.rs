//! `walpost prune` deletes old rows that are known to be in Kafka, a few thousand at a time.

use std::io::Write as _;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::commands::progress::bar;
use crate::commands::selection::{Missing, SelectionArgs, TableFailures, ZoneWarning, plan_scan, show_period};
use crate::commands::{Console, relay_settings};
use crate::config::{Outbox, Settings, Table, TableState};
use crate::database::encoding::Schema;
use crate::database::rows::creation_time::Readings;
use crate::database::rows::criteria::{RowCriteria, RowIds};
use crate::database::rows::scans::ScanKind;
use crate::database::state::pruning;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::by_horizon::CleanupScan;
use crate::features::cleanup::by_receipts::ReceiptScan;
use crate::features::cleanup::cleaner::{self, Cleaner, DueRowCounts};
use crate::features::cleanup::partitions::ring::Ring;
use crate::features::evidence::HorizonEvidence;
use crate::features::evidence::last_row::{self, LastRowWatch};
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::{Connector, SqlSession, query};
use crate::units::{counted, human_seconds};

mod partitions;

const AS_OWNER: &str = "run this command as the owner of the table";

/// The arguments of `walpost prune`.
#[derive(Clone, Debug, clap::Args)]
pub struct PruneArgs {
    #[command(flatten)]
    pub selection: SelectionArgs,
    /// Also delete rows that may never have been published, such as rows from before the slot or from an accepted gap
    #[arg(long)]
    pub include_earlier: bool,
    /// Pause between two batches of deletions
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = crate::config::duration)]
    pub pause: Duration,
    /// Count the rows without deleting them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

impl PruneArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let has_age = self.selection.older_than.is_some() || self.selection.until.is_some();
        if !has_age && Outbox::declared(settings).tables().iter().all(|table| table.own.prune.older_than.is_none()) {
            return Err(no_age());
        }
        let session = &Connector::new(&settings.postgres)?.sql("walpost prune").await?;
        let schema = Schema::read(session).await?;
        if self.dry_run {
            schema.require_set_up()?
        } else {
            schema.require_usable()?
        }
        let consequence = "other rows may be due than under the relay's settings";
        let outbox = &relay_settings::follow(session, settings, consequence, self.json, console).await?;
        for dropped in
            outbox.list.tables().iter().filter(|it| it.state == TableState::Gone && !outbox.list.is_pattern(it.entry))
        {
            tracing::warn!("table {} was dropped; remove its section from the settings", dropped.name);
        }
        // The age is part of the cleanup's mode.
        let criteria = SelectionArgs { older_than: None, ..self.selection.clone() }.criteria(session).await?;
        show_period(&criteria, self.json, console)?;
        let age = self.selection.older_than.or(criteria.until.as_ref().map(|until| until.age));
        // A short age must not reach a table whose settings keep its rows, unless the user names that table.
        let tables = match &criteria.ids {
            _ if has_age => self.selection.main_tables(outbox, "an age on the command line")?,
            Some(_) => self.selection.main_tables(outbox, "an id")?,
            None => self.selection.tables(outbox, outbox.tables())?,
        };
        let ages = Vec::from_iter(tables.iter().filter_map(|table| Some((table, age.or(table.own.prune.older_than)?))));
        if ages.is_empty() && !tables.is_empty() {
            return Err(no_age());
        }
        let (mut failures, mut zone_warning) = (TableFailures::default(), ZoneWarning::default());
        // A type or a range of ids may well have no rows when a periodic job prunes it.
        let named = RowCriteria {
            ids: criteria.ids.clone().filter(|ids| matches!(ids, RowIds::One(_))),
            aggregate_type: None,
            ..criteria.clone()
        };
        let mut missing = Missing::all_of(&named);
        for (table, older_than) in ages {
            let pruning = async {
                let cleaner = cleaner::of_table(session, table, CleanupMode::Delete { older_than }).await?;
                zone_warning.check(session, &cleaner.outbox.table, &cleaner.outbox.mapping, Readings::Both).await?;
                if names_rows(&named) {
                    note_rows(session, &cleaner, &criteria, &mut missing).await?;
                }
                self.prune(session, table, cleaner, older_than, &criteria, console).await
            };
            failures.tolerate(table, pruning.await)?;
        }
        failures.finish()?;
        missing.finish("row", "check the values; `walpost find` also finds events whose rows were deleted")
    }

    async fn prune(
        &self,
        session: &SqlSession,
        table: &Table,
        mut cleaner: Cleaner,
        older_than: Duration,
        criteria: &RowCriteria,
        console: &mut Console<'_>,
    ) -> Fallible {
        if *criteria == RowCriteria::default()
            && cleaner.outbox.table.is_ring
            && let Some(ring) =
                Ring::read(session, &cleaner.outbox.table, &cleaner.outbox.mapping, &cleaner.outbox.name).await?
        {
            return self.prune_ring(session, table, &cleaner, ring, older_than, console).await;
        }
        let evidence = &self.select_rows(session, &mut cleaner, older_than, criteria).await?;
        let cleaner = &cleaner;
        let table_name = cleaner.outbox.table.sql();
        let age = human_seconds(older_than.as_secs_f64());
        let mut expected = 0;
        if self.dry_run || !self.yes {
            let rows = cleaner.count(session, evidence).await?;
            expected = rows.with_evidence;
            let is_done = self.dry_run || expected == 0;
            if is_done && self.json {
                let report = json!({ "table": table_name, "deleted": 0, "would_delete": expected, "kept": rows });
                return Ok(writeln!(console, "{report:#}")?);
            }
            let which = if self.include_earlier { "in Kafka or from before the slot," } else { "in Kafka" };
            console.dialog(self.json, |console| {
                writeln!(console, "{} of {table_name} {which} and older than {age}", counted(expected, "row"))?;
                self.explain(&rows, console)?;
                if is_done { Ok(()) } else { console.confirm("yes", "delete them") }
            })?;
            if is_done {
                return Ok(writeln!(console, "nothing was deleted")?);
            }
        }
        // Keys that lose all of their old rows leave nothing that a replay could mistake for their newest event.
        let is_by_key = !criteria.keys.is_empty() && is_by_age(&RowCriteria { keys: Vec::new(), ..criteria.clone() });
        if is_by_key && cleaner.count(session, evidence).await?.without_evidence() == 0 {
            expect_last_rows_to_go(session, table, cleaner, older_than).await;
        } else {
            expect_deletion(session, table, cleaner, older_than).await?;
        }
        let deleted = self.delete_rows(session, cleaner, evidence, expected).await?;
        let kept = cleaner.count(session, evidence).await?;
        if self.json {
            return Ok(writeln!(console, "{:#}", json!({ "table": table_name, "deleted": deleted, "kept": kept }))?);
        }
        writeln!(console, "{} of {table_name} deleted", counted(deleted, "row"))?;
        if names_rows(criteria) && self.selection.older_than.is_none() && criteria.until.is_none() {
            writeln!(console, "prune.older_than keeps the rows of the last {age}; --older-than 0s deletes them too")?;
        }
        if let left @ 1.. = kept.with_evidence.saturating_sub(cleaner.rejected.count() as u64) {
            writeln!(console, "{left} more were locked or have just become due, and are left for the next run")?;
        }
        if self.yes { self.explain(&kept, console) } else { Ok(()) }
    }

    /// Restricts the cleaner to the rows that are due now and meet the criteria, and returns the evidence for them.
    async fn select_rows(
        &self,
        session: &SqlSession,
        cleaner: &mut Cleaner,
        older_than: Duration,
        criteria: &RowCriteria,
    ) -> Fallible<HorizonEvidence> {
        let mut evidence = cleaner.outbox.horizon(session, self.include_earlier).await??;
        let is_selected = criteria.sql(&cleaner.outbox.table, &cleaner.outbox.mapping, Readings::Both)?;
        cleaner.restrict(&mut evidence, &is_selected);
        cleaner.restrict_to_due_now(session, older_than).await?;
        if !(is_by_age(criteria) && cleaner.restrict_to_oldest(session, &mut evidence).await?) {
            plan_scan(session, &cleaner.outbox.table, &cleaner.outbox.mapping, criteria, &cleaner.is_due()).await?;
        }
        Ok(evidence)
    }

    /// Deletes the selected rows that have evidence, and returns their number.
    async fn delete_rows(
        &self,
        session: &SqlSession,
        cleaner: &Cleaner,
        evidence: &HorizonEvidence,
        expected: u64,
    ) -> Fallible<u64> {
        let progress = bar("deleted", expected);
        let mut deleted = 0;
        let mut sweep = CleanupScan::after(i64::MIN);
        let mut receipts = ReceiptScan::default();
        let mut total = None;
        while !receipts.is_over() {
            let step = match sweep.is_over {
                false => cleaner.sweep(session, evidence, &mut sweep).await,
                true => receipts.step(session, &cleaner.outbox, Some(cleaner)).await,
            };
            if let rows @ 1.. = step.map_err(|error| Failure::from(error).if_not_permitted(AS_OWNER))? {
                deleted += rows;
                progress.set_length(expected.max(deleted));
                progress.set_position(deleted);
                sleep(self.pause).await;
            }
            // The later receipts are younger, so they are read only as long as a backdated row is left.
            if receipts.young_batches > 0 {
                if total.is_none() {
                    total = Some(deleted + cleaner.count(session, evidence).await?.with_evidence);
                }
                if total.is_some_and(|total| deleted >= total) {
                    receipts.next_stage();
                }
            }
        }
        progress.finish_and_clear();
        if let Some(rejections) = cleaner.rejections(session).await? {
            tracing::warn!("{rejections}");
        }
        Ok(deleted)
    }

    fn explain(&self, rows: &DueRowCounts, console: &mut Console<'_>) -> Fallible {
        if let kept @ 1.. = rows.without_evidence() {
            write!(console, "{kept} more are kept because they are not known to be in Kafka:\n{rows}")?;
        }
        if self.include_earlier {
            writeln!(console, "warning: --include-earlier also deletes rows that may never have been published")?;
        } else if rows.unknown + rows.unsent > 0 {
            writeln!(console, "--include-earlier would also delete {} of them", rows.unknown + rows.unsent)?;
        }
        Ok(())
    }
}

fn is_by_age(criteria: &RowCriteria) -> bool {
    *criteria == RowCriteria { until: criteria.until.clone(), ..RowCriteria::default() }
}

fn names_rows(criteria: &RowCriteria) -> bool {
    criteria.ids.is_some() || !criteria.keys.is_empty() || !criteria.message_ids.is_empty()
}

/// Looks for the named rows before they are deleted, whether or not they are due.
async fn note_rows(session: &SqlSession, cleaner: &Cleaner, criteria: &RowCriteria, missing: &mut Missing) -> Fallible {
    let (facts, mapping) = (&cleaner.outbox.table, &cleaner.outbox.mapping);
    let (name, condition) = (facts.sql(), criteria.values_sql(facts, mapping)?);
    if query::read(session, &name).one(&format!("SELECT count(*) > 0 FROM {name} WHERE {condition}"), &[]).await? {
        missing.note_rows(session, (facts, mapping), criteria, &condition, ScanKind::Cheap).await?;
    }
    Ok(())
}

fn no_age() -> Failure {
    Failure::new(FailureKind::Usage, "no age is specified", "pass --older-than 7d, or set prune.older_than")
}

/// Notes the age from which this command deletes rows, for a later replay and for a recovery. No row may be deleted
/// without that note, because a replay could then end a key with an old event.
async fn expect_deletion(session: &SqlSession, table: &Table, cleaner: &Cleaner, older_than: Duration) -> Fallible {
    pruning::note_command(session, table, &cleaner.outbox.table, older_than).await?;
    expect_last_rows_to_go(session, table, cleaner, older_than).await;
    Ok(())
}

/// Notes that this command may delete the last published rows, so that their absence prevents no automatic recovery.
async fn expect_last_rows_to_go(session: &SqlSession, table: &Table, cleaner: &Cleaner, older_than: Duration) {
    for publication in &cleaner.outbox.publications {
        let mut last_row = LastRowWatch::new(table, &cleaner.outbox.table);
        (last_row.slot, last_row.deletes_after) = (publication.slot.clone(), Some(older_than));
        if let Err(error) = last_row::expect_cleanup(session, &mut [last_row]).await {
            tracing::debug!("a relay may take this command for another program that deletes rows: {error}");
        }
    }
}
