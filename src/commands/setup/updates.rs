//! The steps of `setup` for the trigger that reports updates. A relay works without them, so a role that may not take them
//! prints them for the owner, and continues.

use super::Setup;
use crate::config::{Outbox, Settings, TableState};
use crate::database::catalog;
use crate::database::catalog::setup_plan::SetupStep;
use crate::database::catalog::update_trigger::{self, MissingReports, PUBLISHED_AS_INSERTED};
use crate::database::state::{shard_layout, steps};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, Fallible};
use crate::names::{TableName, quote_ident};
use crate::postgres::query;

/// Returns every step for these tables, whatever the database already has.
pub(super) fn all_steps(settings: &Settings, tables: &[TableName]) -> Vec<SetupStep> {
    if !settings.postgres.update_trigger {
        return Vec::new();
    }
    let entry = update_trigger::entry(&settings.postgres.publication);
    [entry].into_iter().chain(tables.iter().map(update_trigger::installation)).collect()
}

impl Setup<'_> {
    /// Returns the missing steps for the existing tables of one slot, and whether the entry has been left out because
    /// another program may read the publication.
    pub(super) async fn missing_update_steps(&self, outbox: &Outbox) -> Fallible<(Vec<SetupStep>, bool)> {
        let first = catalog::recorded_table(self.client, outbox).await?;
        let served = outbox.list.tables().iter().filter(|table| table.state == TableState::Served);
        let oids = Vec::from_iter(served.map(|table| table.oid_or(first.oid)));
        let missing = MissingReports::read(self.client, outbox, &oids).await?;
        let is_shared =
            missing.lacks_entry && update_trigger::may_be_shared(self.client, outbox).await.unwrap_or(false);
        let mut steps = Vec::new();
        if missing.lacks_entry && !is_shared {
            steps.push(update_trigger::entry(&outbox.postgres.publication));
        }
        let tables = catalog::tables_with_oids(self.client, &missing.tables).await?;
        let names: Vec<TableName> = tables.iter().map(catalog::TableFacts::table_name).collect();
        for step in query::pipelined(&names, |name| update_trigger::installation_by(self.client, name)).await {
            steps.push(step?);
        }
        Ok((steps, is_shared))
    }

    /// Tries each step once, so that a new slot begins with complete reports. [`Setup::report_updates`] explains a failure.
    pub(super) async fn try_reporting_updates(&mut self, outbox: &Outbox) -> Fallible {
        for step in self.missing_update_steps(outbox).await?.0 {
            if steps::attempt(self.client, &step, None).await.is_ok() {
                writeln!(self.out, "{}: created", step.title)?;
            }
        }
        Ok(())
    }

    /// Takes the steps that are still missing for any shard. A starting relay has tried them, and warns by itself.
    pub(super) async fn report_updates(&mut self, outbox: &Outbox) -> Fallible {
        if self.args.print || self.args.at_start {
            return Ok(());
        }
        let layout = shard_layout::read(self.client, outbox.postgres.outbox_name()).await?;
        let shards = layout.in_state(shard_layout::ShardState::Open).map(|shard| shard.outbox(outbox));
        let mut for_owner: Vec<SetupStep> = Vec::new();
        for slot in [outbox.clone()].into_iter().chain(shards) {
            let (missing, is_shared) = self.missing_update_steps(&slot).await?;
            if is_shared {
                self.warn_of_shared_publication(&slot)?;
            }
            for step in missing.into_iter().filter(|step| !for_owner.contains(step)).collect::<Vec<_>>() {
                match steps::run(self.client, &step, None).await {
                    Ok(()) => writeln!(self.out, "{}: created", step.title)?,
                    Err(error) if error.sqlstate() == Some("42501") => {
                        writeln!(self.out, "warning: {}", error.text())?;
                        for_owner.push(step);
                    }
                    Err(error) => return Err(Failure::from(error)),
                }
            }
        }
        if !for_owner.is_empty() {
            writeln!(
                self.out,
                "warning: {PUBLISHED_AS_INSERTED}. To change that, run `walpost setup` or the following as a role that \
                 owns the table, the publication and the schema walpost:"
            )?;
        }
        for step in &for_owner {
            writeln!(self.out, "{}", step.script())?;
        }
        Ok(())
    }

    fn warn_of_shared_publication(&mut self, settings: &Settings) -> Fallible {
        let name = quote_ident(&settings.postgres.publication);
        Ok(writeln!(
            self.out,
            "warning: {PUBLISHED_AS_INSERTED}, because another slot may read the publication {name}, and would receive the \
             reports of updates. If no other program reads it, run this as its owner: ALTER PUBLICATION {name} ADD TABLE \
             walpost.updated_rows"
        )?)
    }
}
