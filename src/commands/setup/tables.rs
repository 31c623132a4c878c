//! Sets up the outbox tables of one relay, which share one publication and one slot.

use super::{Setup, following};
use crate::catalog::server::ServerFacts;
use crate::catalog::setup_plan::SetupObjectKind;
use crate::catalog::{self, Inspection, TableFacts, columns};
use crate::commands::slot_admin::{inspect, refuse, refuse_if};
use crate::commands::{CommandError, CommandResult, exit};
use crate::config::Config;
use crate::names::TableName;
use crate::store::backlog::SlotCreationSnapshot;
use crate::store::steps::FingerprintUpdate;
use crate::store::{checkpoint, interval};
use crate::units::counted;

/// A table cannot be added while a relay streams, because the relay would mistake its rows for those of the first
/// table.
#[derive(Debug, thiserror::Error)]
#[error(
    "{table} cannot be added while {holder} is reading the slot and does not know the table; stop the relay and its \
     replicas, run this command, and restart them with the new settings (Postgres retains new rows in the meantime)"
)]
pub struct RelayLacksTableError {
    table: String,
    pub holder: String,
}

impl Setup<'_> {
    pub(super) async fn find_table(&mut self, config: &Config) -> CommandResult<Option<TableFacts>> {
        let lookup = catalog::table(self.client, &TableName::parse(&config.postgres.table)?).await?;
        Ok(lookup.found().cloned())
    }

    /// Returns the table, and creates it first if it is missing and `--create-table` is given.
    pub(super) async fn ensure_table(
        &mut self,
        config: &Config,
        database: &mut Inspection,
    ) -> CommandResult<TableFacts> {
        for step in
            self.args.plan(config, database, None)?.steps.iter().filter(|step| step.kind == SetupObjectKind::Table)
        {
            self.run_step(step, None).await?;
            database.lookup = catalog::table(self.client, &database.table_name).await?;
        }
        Ok(database.usable_table()?.clone())
    }

    /// Checks that the existing tables can be published and can share a slot, before anything is created.
    pub(super) async fn check_tables(&mut self, config: &Config, server: &ServerFacts) -> CommandResult {
        let shares_slot = !config.additional_tables.is_empty();
        for config in &config.tables() {
            let Some(table) = self.find_table(config).await? else { continue };
            let not_sent = columns::not_sent(&table, &columns::mapped_columns(config, &table)?, server.version);
            if !not_sent.is_empty() {
                let version = &server.version_text;
                let names = not_sent.join(", ");
                let reason = format!(
                    "Postgres {version} does not replicate generated columns, such as {names} of {}",
                    table.sql()
                );
                return refuse(reason, columns::PLAIN_COLUMN);
            }
            refuse_if(columns::without_own_ids(config, &table).filter(|_| shares_slot))?;
        }
        Ok(())
    }

    /// Adds the tables in `[tables]` to the publication. This loses no rows, so the checkpoint is updated for the
    /// change.
    pub(super) async fn add_tables(&mut self, config: &Config, of_first: &Inspection) -> CommandResult {
        let first = of_first.usable_table()?;
        for config in config.tables().iter().skip(1) {
            let postgres = &config.postgres;
            let mut database = inspect(self.client, config).await?;
            let table = self.ensure_table(config, &mut database).await?;
            let is_new = database.publication.as_ref().is_none_or(|publication| !publication.covers());
            let steps = self.args.plan(config, &database, None)?.steps;
            for step in
                steps.iter().filter(|step| matches!(step.kind, SetupObjectKind::Publication | SetupObjectKind::Grants))
            {
                if step.kind == SetupObjectKind::Grants || step.done {
                    self.run_step(step, None).await?;
                    continue;
                }
                if let Some(holder) = database.slot_holder() {
                    let cause = RelayLacksTableError { table: postgres.table.clone(), holder };
                    return Err(CommandError::caused_by(exit::TEMPORARY, cause));
                }
                // The previous step may have changed the checkpoint.
                let current = checkpoint::read(self.client, &postgres.slot).await.ok().flatten();
                let follow = current.as_ref().map(|it| following(it, &postgres.publication, first, database.version));
                if is_new {
                    // If the table was published earlier, its interval says nothing about the rows since then.
                    interval::end(self.client, &postgres.slot, Some(table.oid)).await?;
                }
                self.run_step(step, follow.map(|follow| FingerprintUpdate { alone: true, ..follow })).await?;
                if is_new {
                    self.finish_table(config).await?;
                }
                // For a new slot, the caller does this with the slot's own snapshot.
                if is_new && of_first.slot.is_some() {
                    self.save_backlog(config, &SlotCreationSnapshot::now(self.client).await?).await?;
                }
            }
        }
        if !config.additional_tables.is_empty() {
            writeln!(
                self.out,
                "{}: added to the same slot",
                counted(config.additional_tables.len() as u64, "additional table")
            )?;
        }
        Ok(())
    }
}
