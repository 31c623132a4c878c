//! Keeps track of the tables that were created before their slot, whose first rows a relay publishes when it first starts.

use super::Setup;
use crate::config::{Outbox, Settings, Table};
use crate::database::catalog::{self, Inspection, TableFacts};
use crate::database::encoding::Schema;
use crate::database::rows::reader::TableReader;
use crate::database::slot_admin::refuse;
use crate::database::state::checkpoint;
use crate::database::state::shard_layout::ShardSlot;
use crate::failure::Fallible;
use crate::features::recovery::new_tables::{self, RowsBeforeSlot};
use crate::postgres::{Client, query};
use crate::units::Lsn;

impl Setup<'_> {
    /// Sets up the outbox, with all its shards.
    pub async fn run(&mut self, settings: &Settings) -> Fallible {
        if !self.args.print {
            self.upgrade_schema(settings).await?;
        } else if Schema::read(self.client).await? == Schema::Outdated {
            return self.print_upgrade(settings).await;
        }
        let created = self.tables_to_create(settings).await?;
        if (self.args.accept_gap || self.args.takes_over.is_some()) && !self.args.print {
            new_tables::forget_outbox(self.client, settings).await?;
        }
        if let Err(error) = self.run_steps(settings).await {
            // Another role may create the slot later. The first error also explains why a note cannot be written.
            for table in &created {
                if let Ok(Some(facts)) = self.find_table(table).await {
                    let _ = new_tables::note(self.client, settings, &facts).await;
                }
            }
            return Err(error);
        }
        if self.args.print { Ok(()) } else { self.forget_empty_tables(settings).await }
    }

    async fn tables_to_create(&mut self, settings: &Settings) -> Fallible<Vec<Table>> {
        let mut missing = Vec::new();
        if self.args.create_table && !self.args.print {
            for table in Outbox::declared(settings).tables() {
                if !table.is_pattern_match() && self.find_table(&table).await?.is_none() {
                    missing.push(table);
                }
            }
        }
        Ok(missing)
    }

    /// Returns the tables whose rows from before a new slot will be published.
    pub(super) async fn tables_with_first_rows(
        &mut self,
        outbox: &Outbox,
        database: &Inspection,
    ) -> Fallible<Vec<TableFacts>> {
        let mut oids: Vec<u32> = new_tables::all(self.client).await?.iter().map(|table| table.oid).collect();
        oids.retain(|oid| *oid == database.recorded.oid || outbox.list.with_oid(*oid).is_some());
        if oids.is_empty() {
            return Ok(Vec::new());
        }
        Ok(catalog::tables_with_oids(self.client, &oids).await?)
    }

    /// The first rows must precede those of the `old` slots, which allow no backfill once shards have replaced them.
    pub(super) async fn require_first_rows_published(&mut self, outbox: &Outbox, old: &[ShardSlot]) -> Fallible {
        if old.is_empty() {
            return Ok(());
        }
        if new_tables::of_outbox(self.client, outbox).await?.is_empty() && self.unsettled_rows(outbox).await?.is_empty()
        {
            return Ok(());
        }
        for shard in old {
            if checkpoint::read(self.client, &shard.slot).await?.is_none_or(|stored| stored.is_unused()) {
                return refuse(
                    format!("slot {} cannot be replaced, because the rows that precede it are unpublished", shard.slot),
                    "run `walpost run --until-caught-up`, and then this command again",
                );
            }
        }
        Ok(new_tables::forget_outbox(self.client, outbox).await?)
    }

    /// The slot exists now, so it sends every row of a table that is still empty.
    async fn forget_empty_tables(&mut self, settings: &Settings) -> Fallible {
        for table in new_tables::of_outbox(self.client, settings).await? {
            let Some(facts) = catalog::tables_with_oids(self.client, &[table.oid]).await?.pop() else { continue };
            let name = facts.sql();
            let select = format!("SELECT NOT EXISTS (SELECT FROM {name})");
            let is_empty =
                query::read(self.client, &name).one_with::<bool>("SET LOCAL row_security = off", &select, &[]).await;
            // The relay reports why it cannot read the table.
            if matches!(is_empty, Ok(true)) {
                new_tables::forget(self.client, table.oid).await?;
            }
        }
        Ok(())
    }
}

/// Stores how many rows the tables have in the snapshot of the slot that `reader` has just created at `lsn`. After a
/// failure, some rows may be published twice, but none is lost.
pub(super) async fn count(client: &Client, reader: &mut TableReader, tables: &[TableFacts], lsn: Lsn, snapshot: &str) {
    for table in tables {
        if let Ok(Some(count)) = reader.count(table).await {
            let rows = RowsBeforeSlot { snapshot: snapshot.to_owned(), count };
            let _ = new_tables::add_slot(client, table.oid, lsn, &rows).await;
        }
    }
}
