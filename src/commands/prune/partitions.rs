//! Prunes a ring, whose rows are removed a partition at a time.

use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use super::{PruneArgs, expect_deletion};
use crate::commands::Console;
use crate::config::Table;
use crate::database::rows::criteria::RowCriteria;
use crate::failure::Fallible;
use crate::features::cleanup::cleaner::{Cleaner, DueRowCounts};
use crate::features::cleanup::partitions::ring::{self, Ring};
use crate::features::cleanup::partitions::{Obstacle, PrunedPartitions};
use crate::features::evidence::HorizonEvidence;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::{SqlSession, grants_command};
use crate::units::{counted, human_seconds};

impl PruneArgs {
    /// Empties the old partitions of a ring, turns it, and deletes the rows that have reached the age of single rows.
    pub(super) async fn prune_ring(
        &self,
        session: &SqlSession,
        table: &Table,
        cleaner: &Cleaner,
        mut ring: Ring,
        older_than: Duration,
        console: &mut Console<'_>,
    ) -> Fallible {
        if self.dry_run || !self.yes {
            let is_confirmed = self.confirm_ring(session, cleaner, &ring, older_than, console).await?;
            if !is_confirmed {
                return Ok(());
            }
        }
        let evidence = match cleaner.outbox.horizon(session, self.include_earlier).await? {
            Ok(evidence) => evidence,
            Err(unavailable) => {
                ring.turn(session, older_than).await?;
                return Err(unavailable.into());
            }
        };
        expect_deletion(session, table, cleaner, older_than).await?;
        let mut pruned = PrunedPartitions::default();
        for partition in ring.old(older_than) {
            let obstacle = ring.empty(session, cleaner, &evidence, &partition).await?;
            pruned.add(partition.name, obstacle);
        }
        let turned_to = ring.turn(session, older_than).await?;
        if !ring.is_permitted(session, None).await? {
            let remedy = format!("run `{}` as its owner, with the setting prune.older_than", grants_command());
            tracing::warn!("this role may not turn or empty the ring {}; {remedy}", ring.table);
        }
        let (leftovers, evidence_of_leftovers) = self.select_leftovers(session, cleaner, &ring, older_than).await?;
        let deleted = self.delete_rows(session, &leftovers, &evidence_of_leftovers, 0).await?;
        let kept = pinning_rows(session, cleaner, &evidence, &pruned).await?;
        if self.json {
            let report = json!({
                "table": ring.table, "emptied": pruned.removed, "turned_to": turned_to, "deleted": deleted,
                "kept_partitions": kept_with_reasons(&pruned), "kept": kept,
            });
            return Ok(writeln!(console, "{report:#}")?);
        }
        let emptied = counted(pruned.removed.len() as u64, "partition");
        writeln!(console, "{emptied} of {} emptied, and {} deleted", ring.table, counted(deleted, "row"))?;
        if let Some(partition) = turned_to {
            writeln!(console, "new rows now go to {partition}, so a later run can empty the previous partition")?;
        }
        list_kept(&pruned, console)?;
        self.explain(&kept, console)
    }

    async fn select_leftovers(
        &self,
        session: &SqlSession,
        cleaner: &Cleaner,
        ring: &Ring,
        older_than: Duration,
    ) -> Fallible<(Cleaner, HorizonEvidence)> {
        let age = ring::age_of_single_rows(older_than, ring.observer.as_ref());
        let mut leftovers = Cleaner::new(&cleaner.outbox, CleanupMode::Delete { older_than: age })?;
        let evidence = self.select_rows(session, &mut leftovers, age, &RowCriteria::default()).await?;
        Ok((leftovers, evidence))
    }

    /// Prints what [`PruneArgs::prune_ring`] would do, and returns whether it should continue.
    async fn confirm_ring(
        &self,
        session: &SqlSession,
        cleaner: &Cleaner,
        ring: &Ring,
        older_than: Duration,
        console: &mut Console<'_>,
    ) -> Fallible<bool> {
        let evidence = &cleaner.outbox.horizon(session, self.include_earlier).await??;
        let mut preview = PrunedPartitions::default();
        for partition in ring.old(older_than) {
            let obstacle = Ring::preview(session, cleaner, evidence, &partition).await?;
            preview.add(partition.name, obstacle);
        }
        let next = ring.next(older_than).map(|partition| &partition.name);
        let (leftovers, evidence_of_leftovers) = self.select_leftovers(session, cleaner, ring, older_than).await?;
        let rows = leftovers.count(session, &evidence_of_leftovers).await?.with_evidence;
        let kept = pinning_rows(session, cleaner, evidence, &preview).await?;
        let has_work = !preview.removed.is_empty() || next.is_some() || rows > 0;
        let is_done = self.dry_run || !has_work;
        let name = &ring.table;
        if is_done && self.json {
            let report = json!({
                "table": name, "emptied": [], "would_empty": preview.removed, "turned_to": null, "would_turn_to": next,
                "deleted": 0, "would_delete": rows, "kept_partitions": kept_with_reasons(&preview), "kept": kept,
            });
            writeln!(console, "{report:#}")?;
            return Ok(false);
        }
        let age = human_seconds(older_than.as_secs_f64());
        console.dialog(self.json, |console| {
            writeln!(console, "partitions of {name} older than {age} that can be emptied: {}", removed(&preview))?;
            if let Some(partition) = next {
                writeln!(console, "the ring can turn to {partition}")?;
            }
            let rows = counted(rows, "row");
            match &ring.observer {
                Some(observer) => {
                    writeln!(console, "{rows} can be deleted one by one, because {}", observer.description)?
                }
                None => writeln!(console, "{rows} can be deleted in any partition, at twice that age")?,
            }
            list_kept(&preview, console)?;
            self.explain(&kept, console)?;
            if is_done { Ok(()) } else { console.confirm("yes", "delete them") }
        })?;
        if is_done {
            writeln!(console, "nothing was deleted")?;
        }
        Ok(!is_done)
    }
}

/// Counts the old rows without evidence, but only if they have kept a partition, because that can read the whole table.
async fn pinning_rows(
    session: &SqlSession,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    pruned: &PrunedPartitions,
) -> Fallible<DueRowCounts> {
    if !pruned.is_kept_by(&Obstacle::Unpublished) {
        return Ok(DueRowCounts::default());
    }
    Ok(cleaner.count(session, evidence).await?)
}

fn removed(pruned: &PrunedPartitions) -> String {
    if pruned.removed.is_empty() { "none".to_owned() } else { pruned.removed.join(", ") }
}

fn kept_with_reasons(pruned: &PrunedPartitions) -> Vec<Value> {
    pruned.kept.iter().map(|kept| json!({ "name": kept.name, "reason": kept.obstacle.to_string() })).collect()
}

fn list_kept(pruned: &PrunedPartitions, console: &mut Console<'_>) -> Fallible {
    for partition in &pruned.kept {
        writeln!(console, "{partition}")?;
    }
    Ok(())
}
