//! Upgrades the schema `walpost` from the format of an earlier release. The statements only add objects, so a relay of
//! that release keeps running. That includes the default partition for a table with daily partitions.

use super::{Setup, print, step_failed_with};
use crate::config::{Outbox, Settings};
use crate::database::catalog::neighbors::LogicalReplicas;
use crate::database::catalog::setup_plan::SetupStep;
use crate::database::catalog::{checkpoint, daily_tables, setup_plan};
use crate::database::encoding::Schema;
use crate::database::rows::due_zone;
use crate::database::slot_admin::{refuse, refuse_if};
use crate::failure::Fallible;
use crate::features::cleanup::partitions::supply;
use crate::postgres::{Client, QueryError};

impl Setup<'_> {
    /// Upgrades an earlier format, and fails if the role cannot use an existing schema. This precedes all other steps,
    /// because they read the stored state.
    pub async fn upgrade_schema(&mut self, settings: &Settings) -> Fallible {
        self.convert_daily_tables(settings).await?;
        if Schema::read(self.client).await? == Schema::Outdated {
            if let Err(error @ QueryError::TooNew { .. }) = checkpoint::schema_version(self.client).await {
                return Err(error.into());
            }
            if self.args.at_start && LogicalReplicas::read(self.client, settings).await?.may_exist() {
                return refuse(
                    "the schema walpost has an earlier format, and its new tables and columns would stop a subscriber \
                     of a publication FOR ALL TABLES",
                    "run the output of `walpost setup --print-schema` on each subscriber, and then `walpost setup`",
                );
            }
            refuse_if(due_zone::question_before_upgrade(self.client, settings).await?)?;
            self.warn_about_side_effects(&Outbox::declared(settings)).await?;
            self.run_step(&upgrade(self.client).await?, None).await?;
        }
        Ok(Schema::read(self.client).await?.require_usable_or_missing()?)
    }

    async fn convert_daily_tables(&mut self, settings: &Settings) -> Fallible {
        for table in daily_tables::of_outbox(self.client, &Outbox::declared(settings)).await? {
            match self.run_step(&table.conversion(), None).await {
                // A table that has a default partition already works.
                Err(error) if step_failed_with(&error, "42501") => {
                    refuse_if(supply::lacking_default(self.client, &table).await?)?
                }
                result => result?,
            }
        }
        Ok(())
    }

    pub(super) async fn daily_table_steps(&self, settings: &Settings) -> Fallible<Vec<SetupStep>> {
        let tables = daily_tables::of_outbox(self.client, &Outbox::declared(settings)).await?;
        Ok(tables.iter().map(|table| table.conversion()).collect())
    }

    /// Prints only the upgrade, because the other steps depend on the stored state.
    pub(super) async fn print_upgrade(&mut self, settings: &Settings) -> Fallible {
        refuse_if(due_zone::question_before_upgrade(self.client, settings).await?)?;
        self.warn_about_side_effects(&Outbox::declared(settings)).await?;
        print::comment(self.out, "This upgrades the schema walpost. Afterwards, this command prints any other steps.")?;
        let mut steps = self.daily_table_steps(settings).await?;
        steps.push(upgrade(self.client).await?);
        self.args.write_script(&steps, self.out)
    }
}

async fn upgrade(client: &Client) -> Result<SetupStep, QueryError> {
    if Schema::has_format_6(client).await? {
        return Ok(setup_plan::upgrade_from_format_6());
    }
    Ok(setup_plan::schema_upgrade())
}
