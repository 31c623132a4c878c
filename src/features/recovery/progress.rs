//! Lets an interrupted recovery keep its new slot, and skip the tables that it has completed.
//!
//! The progress is a note in the checkpoint. It only saves work: without it, a recovery replaces the slot again and reads
//! all tables, as earlier releases do. The note applies only while the slot is exactly as it was created or kept.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::old_slot::KeptSlot;
use super::{OperatorChoices, Recovery, RecoveryKind, RecoveryPlan};
use crate::database::catalog::{Inspection, TableFacts};
use crate::database::rows::selection;
use crate::database::state::checkpoint::Checkpoint;
use crate::database::state::notes::{self, Note};
use crate::failure::Fallible;
use crate::postgres::Client;
use crate::units::Lsn;

/// Tables without rows at risk are stored together, at this interval.
const STORE_EVERY: Duration = Duration::from_secs(1);

/// Identifies the slot that a recovery has created.
#[derive(PartialEq, Serialize, Deserialize)]
struct NewSlot {
    system_identifier: String,
    timeline: Option<u32>,
    /// The epoch that the recovery ends.
    epoch: i64,
    consistent_point: u64,
    /// The fingerprint, if it is not the checkpoint's. After any further change, the slot may have omitted rows.
    changed_fingerprint: Option<String>,
}

impl NewSlot {
    fn new(database: &Inspection, checkpoint: &Checkpoint, consistent_point: Lsn) -> NewSlot {
        NewSlot {
            system_identifier: database.identity.system_identifier.clone(),
            timeline: database.identity.timeline,
            epoch: checkpoint.epoch,
            consistent_point: consistent_point.0,
            changed_fingerprint: (checkpoint.fingerprint != database.fingerprint).then(|| database.fingerprint.clone()),
        }
    }
}

/// The stored form of [`Progress`].
#[derive(Serialize, Deserialize)]
struct ProgressNote {
    slot: NewSlot,
    /// A digest of the choices with which the tables were completed. Other choices give other records.
    choices: String,
    /// The OIDs of the completed tables.
    done: BTreeSet<u32>,
    /// Whether every transaction that precedes the slot is known to be visible.
    #[serde(default)]
    is_visible: bool,
    /// This is set while a kept slot has yet to be advanced to the consistent point.
    #[serde(default)]
    kept: Option<KeptSlot>,
}

/// The progress of the running recovery.
pub(super) struct Progress {
    slot_name: String,
    note: ProgressNote,
    stored_at: Instant,
}

impl Progress {
    fn new(checkpoint: &Checkpoint, note: ProgressNote) -> Progress {
        Progress { slot_name: checkpoint.slot_name.clone(), note, stored_at: Instant::now() }
    }

    pub(super) fn consistent_point(&self) -> Lsn {
        Lsn(self.note.slot.consistent_point)
    }

    /// Returns the position that the slot has while the tables are read.
    pub(super) fn slot_position(&self) -> Lsn {
        self.kept_slot().map_or(self.consistent_point(), |kept| Lsn(kept.position))
    }

    pub(super) fn kept_slot(&self) -> Option<&KeptSlot> {
        self.note.kept.as_ref()
    }

    pub(super) async fn set_kept_slot(&mut self, client: &Client, kept: KeptSlot) -> Fallible {
        self.note.kept = Some(kept);
        notes::write(client, &self.slot_name, Note::Progress, &self.note).await?;
        Ok(())
    }

    pub(super) fn is_done(&self, table: &TableFacts) -> bool {
        self.note.done.contains(&table.oid)
    }

    pub(super) fn is_visible(&self) -> bool {
        self.note.is_visible
    }

    /// Spares later attempts the wait for open transactions, which may then include a long migration.
    pub(super) async fn set_visible(&mut self, client: &Client) -> Fallible {
        self.note.is_visible = true;
        notes::write(client, &self.slot_name, Note::Progress, &self.note).await?;
        Ok(())
    }

    /// Notes that all rows of a table are settled.
    pub(super) async fn complete(&mut self, client: &Client, table: &TableFacts, had_rows: bool) -> Fallible {
        self.note.done.insert(table.oid);
        if had_rows || self.stored_at.elapsed() >= STORE_EVERY {
            notes::write(client, &self.slot_name, Note::Progress, &self.note).await?;
            self.stored_at = Instant::now();
        }
        Ok(())
    }
}

impl Recovery<'_> {
    /// Returns the progress of an interrupted attempt, if its slot is intact. A backfill always starts over, because a
    /// polling relay may have published the rows that the slot has received since.
    pub(super) async fn stored_progress(&self, database: &Inspection) -> Fallible<Option<Progress>> {
        let is_continued =
            |checkpoint: &&Checkpoint| !self.kind.is_backfill() && selection::is_under_way(Some(checkpoint));
        let Some(checkpoint) = database.checkpoint.as_ref().filter(is_continued) else { return Ok(None) };
        let slot = database.slot.as_ref().filter(|slot| slot.lost().is_none());
        let Some(position) = slot.and_then(|slot| slot.confirmed_flush_lsn) else { return Ok(None) };
        let note: Option<ProgressNote> = notes::read(&self.control, &checkpoint.slot_name, Note::Progress).await?;
        let Some(mut note) = note else { return Ok(None) };
        note.kept.take_if(|kept| kept.position != position.0);
        let consistent_point = note.kept.as_ref().map_or(position, |kept| Lsn(kept.to));
        if note.slot != NewSlot::new(database, checkpoint, consistent_point) {
            return Ok(None);
        }
        if note.choices != self.choices() {
            note.choices = self.choices();
            note.done.clear();
        }
        Ok(Some(Progress::new(checkpoint, note)))
    }

    /// Stores that the new slot exists, or that the old one was drained.
    pub(super) async fn begin_progress(
        &self,
        plan: &RecoveryPlan,
        lsn: Lsn,
        kept: Option<KeptSlot>,
    ) -> Fallible<Progress> {
        let outcome = if kept.is_some() { "was kept" } else { "was created" };
        let name = &plan.checkpoint.slot_name;
        let note = ProgressNote {
            slot: NewSlot::new(&plan.database, &plan.checkpoint, lsn),
            choices: self.choices(),
            done: BTreeSet::new(),
            is_visible: kept.is_some(),
            kept,
        };
        notes::write(&self.control, name, Note::Progress, &note).await?;
        tracing::info!(
            "slot {name} {outcome}; rows that committed before {lsn} are read from the table, and later rows will be \
             streamed"
        );
        Ok(Progress::new(&plan.checkpoint, note))
    }

    /// Removes the note, so that no later attempt relies on it and the checkpoint's row stays small.
    pub(super) async fn forget_progress(&self) -> Fallible {
        notes::write(&self.control, &self.outbox.postgres.slot, Note::Progress, &None::<ProgressNote>).await?;
        Ok(())
    }

    fn choices(&self) -> String {
        let choices =
            if let RecoveryKind::Operator(choices) = self.kind { choices } else { OperatorChoices::default() };
        let description = format!("{choices:?} {:?}", self.outbox.differences_from_relay());
        hex::encode(openssl::sha::sha256(description.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    #[test]
    fn released_progress_is_read_and_written_unchanged() {
        released::assert_round_trip::<Option<ProgressNote>>(Note::Progress.key());
    }
}
