//! Rows that exist when a slot is created or a gap is accepted are not published. Setup saves which they are, so that nothing
//! marks or deletes them as published, and so that `walpost backfill` can find them.

use super::Setup;
use crate::catalog::columns;
use crate::commands::CommandResult;
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::store::backlog::{self, PreSlotRows};
use crate::store::first_rows::{self, FirstRow};
use crate::store::{checkpoint, shard_layout};
use crate::table::cleanup::CleanupMode;
use crate::table::days;

impl Setup<'_> {
    /// Decides before setup what is saved after it. Rows that commit in between count as unpublished, which is the safe side.
    pub(super) async fn reset_first_row(&mut self, config: &Config) -> CommandResult<FirstRow> {
        let outbox = &config.postgres.slot;
        let is_used = shard_layout::read(self.client, outbox).await?.is_divided()
            // Without the schema there is no checkpoint either.
            || matches!(checkpoint::read(self.client, outbox).await, Ok(Some(_)));
        if self.args.print || is_used && !self.args.accept_gap {
            return Ok(FirstRow::NextUnlessKnown);
        }
        // However this run ends, no relay may take the rows of a gap for published ones.
        match first_rows::forget(self.client, outbox).await {
            Err(error) if self.args.accept_gap => Err(error.into()),
            _ => Ok(FirstRow::Next),
        }
    }

    /// Creates the next daily partitions and saves the first row. Streaming needs neither, so a failure is only printed.
    pub(super) async fn finish_table(&mut self, config: &Config, first: FirstRow) -> CommandResult {
        let Some(table) = self.find_table(config).await? else { return Ok(()) };
        let Ok(mapping) = columns::mapping(config, &table) else { return Ok(()) };
        let (client, out) = (self.client, &mut self.out);
        if days::is_by_day(client, &table).await? {
            match days::create_ahead(client, &table).await.as_deref() {
                Ok([]) => {}
                Ok(all @ [.., last]) => writeln!(out, "partitions: {} created, up to {last}", all.len())?,
                Err(error) => writeln!(out, "warning: the partitions of the next days are missing: {}", error.text())?,
            }
        }
        // Without an integer id this reads the whole table, which must not delay the restart of a relay that cleans nothing up.
        let is_restart = self.args.at_start && first == FirstRow::NextUnlessKnown;
        if is_restart && first_rows::integer_id(&table, &mapping).is_none() && CleanupMode::asked_for(config).is_empty()
        {
            return Ok(());
        }
        if let Ok(Some(_)) = checkpoint::schema_version(client).await
            && let Err(error) =
                first_rows::record_first_row(client, &config.postgres.slot, &table, &mapping, first).await
        {
            writeln!(out, "note: after_publish and `walpost prune` will not work: {}", error.text())?;
        }
        Ok(())
    }

    /// Saves and prints which rows the new slot will never send.
    pub(super) async fn save_backlog(&mut self, config: &Config, backlog: &PreSlotRows) -> CommandResult {
        for config in config.tables() {
            let Some(table) = self.find_table(config).await? else { continue };
            let (client, out, name) = (self.client, &mut self.out, table.sql());
            if let Err(error) = backlog::note(client, &config.postgres.slot, table.oid, backlog).await {
                writeln!(out, "note: `walpost backfill` will work only before the first run: {}", error.text())?;
            }
            let Some(rows @ 1..) = backlog.count(client, config, &table).await else { continue };
            if let Some(mark) = backlog::mark(config, &table) {
                writeln!(out, "warning: {}; {}", backlog::description(&table, &mark, rows), backlog::REMEDY)?;
            } else {
                writeln!(out, "note: rows of {name} that are older than the slot, and not published: {rows}")?;
            }
        }
        Ok(())
    }
}
