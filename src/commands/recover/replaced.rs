//! Lets `walpost recover --all-rows` handle a table that was dropped and recreated, which the publication then lacks.

use std::io::Write as _;

use super::{RecoverArgs, Recovery};
use crate::catalog::history::ResumeVerdict;
use crate::catalog::setup_plan::{SetupObjectKind, SetupStep, filter_clause, lock_briefly};
use crate::catalog::{self, Inspection, PublishedTable};
use crate::commands::Console;
use crate::config::{Config, TableOrigin, TableState};
use crate::failure::Fallible;
use crate::names::quote_ident;
use crate::operations::slot_admin::inspect;
use crate::operations::{outbox, shards};
use crate::postgres::Client;
use crate::store::table_list::{Watches, some_of};
use crate::store::{shard_layout, steps};
use crate::table::joining::{self, ExistingRows};
use crate::units::counted;

impl RecoverArgs {
    /// Lets the recreated tables of a shared slot join with their rows, while the other tables continue. Returns false if
    /// there are none, or if the slot itself needs a recovery first.
    pub(super) async fn join_replacements(
        &self,
        client: &Client,
        config: &Config,
        console: &mut Console<'_>,
    ) -> Fallible<bool> {
        let tables = config.tables_where(|table| matches!(table.state, TableState::Waiting(TableOrigin::Replaces(_))));
        if !config.shares_slot() || tables.is_empty() {
            return Ok(false);
        }
        let database = inspect(client, config).await?;
        if !matches!(database.verdict(config, None), ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. }) {
            return Ok(false);
        }
        let names = Vec::from_iter(tables.iter().map(|table| table.postgres.table.clone()));
        let reason = format!("recreated: {}", some_of(&names));
        let wanted = if self.unmarked_only { ExistingRows::Unmarked } else { ExistingRows::All };
        let mut rows = 0;
        if self.dry_run || !self.yes {
            for config in &tables {
                let table = outbox::find_table(client, config).await?;
                let conditions = wanted.conditions(config, &table, &catalog::columns::mapping(config, &table)?);
                rows += catalog::count_rows(client, &table, &conditions.is_unpublished).await?.unsigned_abs();
            }
            console.dialog(self.json, |console| {
                writeln!(
                    console,
                    "{reason}; {} would be published, and the other tables are not affected",
                    counted(rows, "row")
                )?;
                if self.dry_run { Ok(()) } else { console.confirm(&config.postgres.slot, "publish the rows") }
            })?;
        }
        if !self.dry_run {
            if database.slot_holder().is_none() {
                Watches::read(client, config).await?.store(client, config, false).await?;
            }
            rows = 0;
            for table in &tables {
                rows += joining::join(client, table, wanted).await?.unwrap_or_default().rows;
            }
        }
        if self.json {
            let mut report = self.report(config, &reason, None, None);
            (report["healed"], report["all_rows"], report["rows"]) = ((!self.dry_run).into(), true.into(), rows.into());
            report["tables"] = names.iter().map(|table| serde_json::json!({ "table": table })).collect();
            writeln!(console, "{report:#}")?;
        } else if !self.dry_run {
            writeln!(console, "{reason}; the slot now has {} for the relay to publish", counted(rows, "row"))?;
        }
        Ok(true)
    }
}

impl Recovery<'_> {
    /// If the only table was replaced, this makes the inspection show it as published, and returns the step that
    /// publishes it.
    pub(super) async fn assume_published(&self, database: &mut Inspection) -> Fallible<Option<SetupStep>> {
        let config = self.config;
        let (Some(table), Some(checkpoint), Some(publication)) =
            (database.lookup.found(), &database.checkpoint, &mut database.publication)
        else {
            return Ok(None);
        };
        if config.shares_slot()
            || checkpoint.table_oid == table.oid
            || publication.covers()
            || !publication.other_tables.is_empty()
        {
            return Ok(None);
        }
        let layout = shard_layout::read(&self.control, config.postgres.outbox()).await?;
        let row_filter = match layout.places.iter().find(|shard| shard.slot == config.postgres.slot) {
            Some(shard) => shards::row_filter(config, table, shard)?,
            None => Some(config.route.row_filter.clone()).filter(|filter| !filter.is_empty()),
        };
        let (name, sql) = (quote_ident(&publication.name), table.sql());
        let filter = row_filter.as_deref().map(filter_clause).unwrap_or_default();
        publication.in_itself = true;
        publication.published =
            vec![PublishedTable { schema: table.schema.clone(), name: table.name.clone(), columns: None, row_filter }];
        let add = format!("{}ALTER PUBLICATION {name} ADD TABLE {sql}{filter}", lock_briefly(&sql, "SHARE"));
        Ok(Some(SetupStep::todo(
            SetupObjectKind::Publication,
            format!("the entry for {sql} in publication {name}"),
            add,
        )))
    }

    /// Adds a table that has replaced the outbox to the publication.
    pub(super) async fn publish_replacement(&self) -> Fallible {
        if self.args.all_rows
            && let Some(step) = self.assume_published(&mut inspect(&self.control, self.config).await?).await?
        {
            steps::run(&self.control, &step, None).await?;
        }
        Ok(())
    }
}
