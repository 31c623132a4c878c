//! Records the rows that a new slot will never send, tells what the first relay will do about them, and gives them up
//! with `--accept-gap`.

use super::Setup;
use crate::config::{Outbox, Settings};
use crate::database::catalog::{self, InspectedTable};
use crate::database::state::definition;
use crate::database::state::first_start::{FirstStartNote, unstarted_slots};
use crate::database::state::pre_slot_rows::{self, SlotCreationSnapshot};
use crate::failure::Fallible;
use crate::features::recovery::pre_slot_rows::PreSlotRows;
use crate::features::recovery::{new_tables, pre_slot_rows as search};
use crate::postgres::query;
use crate::relay::first_start::{self, Verdict};

impl Setup<'_> {
    /// Stores the snapshot in which a slot was created, or else an estimate.
    pub(super) async fn store_snapshot(&self, outbox: &Outbox, created_in: Option<SlotCreationSnapshot>) -> Fallible {
        // The entries allow a late backfill, which shards do not have.
        if outbox.postgres.sharded_slot.is_some() {
            return Ok(());
        }
        let estimate = SlotCreationSnapshot::of_existing_slot(self.client, &outbox.postgres).await?;
        let Some(snapshot) = created_in.or(estimate) else { return Ok(()) };
        let (client, slot, tables) = (self.client, &outbox.postgres.slot, self.served_tables(outbox).await?);
        let noted = query::pipelined(&tables, |table| pre_slot_rows::note(client, slot, table.facts.oid, &snapshot));
        Ok(noted.await.into_iter().collect::<Result<(), _>>()?)
    }

    /// Stores how many rows each table had in the snapshot in which a slot was created.
    pub(super) async fn count_pre_slot_rows(&self, outbox: &Outbox, snapshot: SlotCreationSnapshot) -> Fallible {
        let mut note = FirstStartNote::default();
        let tables = self.served_tables(outbox).await?;
        let counts = query::pipelined(&tables, |table| search::count_all(self.client, &table.facts, &snapshot)).await;
        for (table, rows) in tables.iter().zip(counts) {
            if rows != Some(0) {
                note.rows.insert(table.facts.oid, rows);
            }
        }
        note.snapshot = Some(snapshot.into_text());
        Ok(note.write(self.client, &outbox.postgres.slot).await?)
    }

    async fn served_tables(&self, outbox: &Outbox) -> Fallible<Vec<InspectedTable>> {
        let version = catalog::server_version(self.client).await?;
        Ok(catalog::inspect_tables(self.client, version, outbox.tables()).await?)
    }

    /// Returns the rows from before the slot about which the first relay would have to decide.
    pub(super) async fn unsettled_rows(&self, outbox: &Outbox) -> Fallible<Vec<PreSlotRows>> {
        let slots = unstarted_slots(self.client, outbox).await?;
        Ok(search::find(self.client, &slots, &new_tables::of_outbox(self.client, outbox).await?).await?)
    }

    /// Lets the first relay start without the rows from before the slot.
    pub(super) async fn accept_pre_slot_rows(&mut self, outbox: &Outbox) -> Fallible {
        if self.args.accept_gap {
            let rows = self.unsettled_rows(outbox).await?;
            if !rows.is_empty() {
                writeln!(self.out, "accepted: {}, and they are not published", first_start::describe(&rows))?;
            }
        }
        for slot in unstarted_slots(self.client, outbox).await? {
            FirstStartNote { is_accepted: true, ..slot.note }.write(self.client, &slot.outbox.postgres.slot).await?;
        }
        Ok(())
    }

    /// Prints what the first relay will do about the rows from before the slot.
    pub(super) async fn announce_first_start(&mut self, settings: &Settings) -> Fallible {
        if self.args.print {
            return Ok(());
        }
        let outbox = &definition::apply(self.client, settings).await?;
        let slots = unstarted_slots(self.client, outbox).await?;
        let line = match first_start::judge(self.client, outbox, &slots).await? {
            Verdict::NoRows => return Ok(()),
            Verdict::Publish(rows) | Verdict::TopicsUnknown(rows, _) => format!(
                "note: {}. The first `walpost run` publishes them from the table, if their topics are empty then",
                first_start::describe(&rows)
            ),
            Verdict::Undecided(_, why) => format!("warning: `walpost run` will wait for a decision: {why}"),
        };
        Ok(writeln!(self.out, "{line}")?)
    }
}
