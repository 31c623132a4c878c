//! The steps of a session's start that concern each table: warning about its columns, and storing its definition.

use super::{SessionStarter, StartBlocked, StartWarning};
use crate::config::{Outbox, TableState};
use crate::database::catalog::checkpoint::{Checkpoint, HoldingCommand};
use crate::database::catalog::due_column;
use crate::database::catalog::{self, InspectedTable, Inspection, columns};
use crate::database::state::definition::DefinitionWriter;
use crate::database::state::pre_slot_rows::{self, SlotCreationSnapshot};
use crate::database::state::table_list::Watches;
use crate::database::state::{definition, interval};
use crate::diagnosis::ErrorChainText as _;
use crate::features::joining::joiner::JoinAttempts;
use crate::features::predecessor::continuity::TopicGate;
use crate::features::predecessor::poller::unmarked_rows;
use crate::features::scheduled::later_column;
use crate::message::outbox::Mapping;
use crate::postgres::{Client, QueryError};
use crate::status::WarningKind;

impl SessionStarter {
    /// Logs the warnings about each table. Of the matches of a pattern, only the first is checked.
    pub(super) fn warn_about_tables(&mut self, tables: &[InspectedTable]) {
        let list = &self.outbox.list;
        for dropped in list.tables().iter().filter(|it| it.state == TableState::Gone && !list.is_pattern(it.entry)) {
            if list.tables().iter().filter(|it| it.entry == dropped.entry).count() == 1
                && self.warned.insert(StartWarning::Columns(dropped.oid))
            {
                tracing::warn!("table {} was dropped; remove its section from the settings", dropped.name);
            }
        }
        let tables = tables.chunk_by(|a, b| a.table.listed.entry == b.table.listed.entry).filter_map(<[_]>::first);
        for inspected in tables.filter(|it| self.warned.insert(StartWarning::Columns(it.facts.oid))) {
            let InspectedTable { table, facts, publication } = inspected;
            let name = facts.sql();
            let relation = facts.relation();
            columns::warnings(table, facts)
                .into_iter()
                .chain(due_column::undecided(table, facts))
                .chain(inspected.undecided_columns())
                .chain(facts.unpublished_partitions())
                .for_each(|warning| tracing::warn!("{warning}"));
            Mapping::unused_columns(&relation, table).iter().for_each(|note| tracing::info!("{note}"));
            match (columns::mapped_columns(table, facts), publication) {
                (Err(error), _) => {
                    tracing::warn!(
                        "rows of {name} will be parked, because its columns cannot be read: {}",
                        error.text()
                    );
                }
                (Ok(mapped), Some(publication)) if !publication.without(&mapped).is_empty() => tracing::warn!(
                    "the publication's column list omits {} of {name}, so its records lack them; `walpost setup` adds \
                     them",
                    publication.without(&mapped).join(", ")
                ),
                (Ok(_), _) => {}
            }
        }
    }

    /// Stores the definition of each table. It also records what `walpost setup` would have recorded for a slot that was
    /// created with SQL.
    pub(super) async fn store_definitions(
        &self,
        client: &Client,
        inspection: &Inspection,
        tables: &[InspectedTable],
    ) -> Result<(), StartBlocked> {
        let is_unused = inspection.checkpoint.as_ref().is_none_or(Checkpoint::is_unused);
        if let Some(changes) = definition::changed_settings(client, &self.outbox, is_unused).await? {
            self.telemetry.warn(WarningKind::SettingsChanged, &changes);
        }
        definition::store_all(client, &self.outbox, tables)
            .await?
            .map_or(Ok(()), |why| Err(StartBlocked::Misconfigured(why)))?;
        for inspected in tables {
            if let Some(table) = later_column::usable(client, inspected).await? {
                definition::store(client, &table, &inspected.facts, DefinitionWriter::Relay).await?;
                tracing::info!("from now on, a row of {} waits for its time in available_at", inspected.facts.sql());
            }
        }
        for InspectedTable { table, facts, .. } in tables.iter().filter(|_| inspection.checkpoint.is_none()) {
            let Ok(mapping) = columns::mapping(table, facts) else { continue };
            let outbox_name = table.postgres.outbox_name();
            let slot = &table.postgres.slot;
            interval::end(client, outbox_name, Some(facts.oid)).await?;
            // If the role may not read the table, its rows get no evidence from the horizon.
            let _ = interval::begin(client, table, facts, &mapping).await;
            if let Some(rows) = SlotCreationSnapshot::of_existing_slot(client, &table.postgres).await? {
                pre_slot_rows::note(client, slot, facts.oid, &rows).await?;
            }
        }
        Ok(())
    }

    /// Warns about marks that walpost will not continue.
    pub(super) async fn warn_about_marks(
        &mut self,
        client: &Client,
        inspection: &Inspection,
        tables: &[InspectedTable],
    ) -> Result<(), QueryError> {
        // A relay with the default settings does not read the table without a reason.
        let is_switch =
            inspection.checkpoint.as_ref().is_none_or(|it| it.is_unused() || it.was_set_by(HoldingCommand::Backfill));
        if self.warned.insert(StartWarning::UnmarkedRows)
            && (is_switch || has_updates(client, &self.outbox, tables).await?)
            && let Some(warning) = unmarked_rows(client, &self.outbox).await
        {
            self.telemetry.warn(WarningKind::UnmarkedRows, &warning);
        }
        Ok(())
    }

    /// Lets the waiting tables join before a run that ends by itself determines its end.
    pub(super) async fn join_before_catching_up(
        &mut self,
        client: &Client,
        inspection: &Inspection,
    ) -> Result<(), QueryError> {
        if self.until_caught_up && self.goal.until.is_none() {
            if inspection.checkpoint.is_some() {
                Watches::read(client, &self.outbox).await?.store(client, &self.outbox, false).await?;
            }
            let mut attempts = JoinAttempts::default();
            attempts.run(&self.connector, &self.outbox).await;
            self.table_problem = attempts.problem(&self.outbox, true);
        }
        Ok(())
    }

    /// Enables the topic checks if no relay has streamed from the slot, or if such a check stopped the previous relay.
    pub(super) async fn prepare_topic_gate(
        &mut self,
        client: &Client,
        inspection: &Inspection,
    ) -> Result<(), QueryError> {
        if self.topic_gate.is_none() {
            let was_refused =
                definition::topic_refusal(client, &self.outbox.reference_table(), inspection.table()).await?.is_some();
            let is_first = was_refused || inspection.checkpoint.as_ref().is_none_or(Checkpoint::is_unused);
            self.topic_gate =
                is_first.then(|| TopicGate::shared(self.outbox.settings(), Some(self.connector.clone()), was_refused));
        }
        Ok(())
    }
}

/// Whether the statistics count an update of one of the tables. Only one table of a pattern is asked for.
async fn has_updates(client: &Client, outbox: &Outbox, tables: &[InspectedTable]) -> Result<bool, QueryError> {
    let samples = outbox.sample_tables();
    for table in
        tables.iter().filter(|inspected| samples.iter().any(|sample| sample.own.name == inspected.table.own.name))
    {
        let (_inserted, updated) = catalog::row_activity(client, table.facts.oid).await?;
        if updated > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
