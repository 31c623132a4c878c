//! The state of one outbox in its database, and the checks that all commands share.

use std::collections::HashSet;

use futures_util::future::{join, join4};

use super::checkpoint::{self, Checkpoint, SCHEMA_VERSION};
use super::fingerprint::ObjectNewerThanSlot;
use super::history::{self, ResumeFacts, ResumeVerdict};
use super::setup_plan::{self, CurrentState, DesiredState};
use super::slot::{self, SlotFacts};
use super::{
    DatabaseIdentity, PublicationFacts, RelationName, TableFacts, TableLookup, TableProblem, columns, publication_age,
    usable,
};
use crate::config::{Outbox, Settings, Table};
use crate::database::catalog::{self, InspectedTable, fingerprint, members, renaming, row_filter};
use crate::database::encoding::Schema;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::postgres::{Client, QueryError, query};

/// A snapshot of the table, publication, slot and checkpoint that the settings name.
#[derive(Debug)]
pub struct Inspection {
    /// The server's version, such as 170011 for 17.11.
    pub version: u32,
    pub identity: DatabaseIdentity,
    pub current_schema: String,
    pub table_name: TableName,
    pub lookup: TableLookup,
    /// See [`catalog::recorded_table`].
    pub recorded: TableFacts,
    /// Whether the checkpoint's table has become a partition of that table.
    pub was_partitioned: bool,
    /// The name of the checkpoint's table, if the settings name no table and that one still exists.
    pub new_name: Option<TableName>,
    pub publication: Option<PublicationFacts>,
    /// Some of the other tables in the publication, whose rows a relay skips.
    pub foreign_tables: Vec<RelationName>,
    /// The current fingerprint.
    pub fingerprint: String,
    pub slot: Option<SlotFacts>,
    /// The version of the schema `walpost`, or `None` if it is not set up. A schema that the role cannot read is
    /// assumed to be current.
    pub schema_version: Option<i32>,
    pub schema: Schema,
    pub checkpoint: Option<Checkpoint>,
    /// The reason why `walpost.checkpoint` could not be read.
    pub checkpoint_error: Option<QueryError>,
}

impl Inspection {
    /// Inspects the database. If the schema `walpost` is missing, incomplete or not readable by the role, that is
    /// reported in `checkpoint_error` rather than as a failure.
    pub async fn read(client: &Client, table: &Table, name: &TableName) -> Result<Inspection, QueryError> {
        let mut inspection = Inspection::read_leniently(client, table, name).await?;
        let is_fatal = |error: &mut QueryError| !error.is_absent() && !matches!(error, QueryError::Unversioned);
        inspection.checkpoint_error.take_if(is_fatal).map_or(Ok(inspection), Err)
    }

    /// Inspects the database, and keeps any failure to read the checkpoint in `checkpoint_error`, so that `doctor` can
    /// report the rest.
    pub async fn read_leniently(client: &Client, table: &Table, name: &TableName) -> Result<Inspection, QueryError> {
        let postgres = &table.postgres;
        let (version, lookup) = join(catalog::server_version(client), catalog::table(client, name)).await;
        let (version, lookup) = (version?, lookup?);
        let mut publication = catalog::publication_of(client, version, &table.outbox, lookup.found()).await?;
        let recorded = match lookup.found() {
            Some(facts) if table.listed.is_found_by_name() => facts.clone(),
            _ => catalog::recorded_table(client, table).await?,
        };
        // A running relay advances the checkpoint before the slot. Reading them in the opposite order ensures that the
        // slot never appears to be ahead.
        let (fingerprint, slot, stored, schema) = Box::pin(join4(
            fingerprint::read(client, version, &postgres.publication, &recorded.schema, &recorded.name),
            slot::facts(client, &postgres.slot),
            checkpoint::read_with_version(client, &postgres.slot),
            Schema::read(client),
        ))
        .await;
        let (mut fingerprint, slot, schema) = (fingerprint?, slot?, schema?);
        let (schema_version, mut checkpoint, checkpoint_error) = match stored {
            Ok((version, checkpoint)) => (Some(version), checkpoint, None),
            Err(error @ QueryError::NotPermitted { .. }) => (Some(SCHEMA_VERSION), None, Some(error)),
            Err(error) => (None, None, Some(error)),
        };
        // The checkpoint is shown as the next relay will update it.
        if let Some(checkpoint) = checkpoint.as_mut().filter(|it| it.fingerprint != fingerprint)
            && schema.is_set_up()
            && let Some(change) = members::harmless_change(client, version, &table.outbox, &recorded, &[]).await?
        {
            (checkpoint.fingerprint, checkpoint.table_oid) = (change.current.as_str().into(), recorded.oid);
            fingerprint = change.current;
        }
        // Other tables only keep a relay from its first start, or from dropping a table that it has served.
        let mut foreign_tables = Vec::new();
        if let Some(publication) = publication.as_mut().filter(|it| !it.other_tables.is_empty())
            && checkpoint.is_some()
            && schema.is_set_up()
            && let Some(change) = members::compare(client, version, &table.outbox, &recorded).await?
        {
            let omitted = change.members.into_iter().filter(|it| it.is_foreign && !it.is_skipped);
            let omitted = Vec::from_iter(omitted.map(|it| RelationName { oid: 0, schema: it.schema, name: it.name }));
            foreign_tables = std::mem::replace(&mut publication.other_tables, omitted);
            foreign_tables.retain(|table| !publication.other_tables.contains(table));
        }
        let (mut was_partitioned, mut new_name) = (false, None);
        if let Some(checkpoint) = checkpoint.as_ref().filter(|checkpoint| checkpoint.table_oid != recorded.oid) {
            let params: query::Params<'_> = &[&checkpoint.table_oid, &recorded.oid];
            was_partitioned =
                query::read(client, "the partitions").one(statement!(recovery, is_partition_of), params).await?;
            if !matches!(lookup, TableLookup::Elsewhere { .. }) {
                new_name = renaming::new_name(client, &table.outbox, &recorded, checkpoint.table_oid).await?;
            }
        }
        // The identity is read after the checkpoint. Otherwise, a position saved in between would look like lost WAL.
        let (identity, current_schema) = join(catalog::identity(client), catalog::current_schema(client)).await;
        Ok(Inspection {
            recorded,
            foreign_tables,
            was_partitioned,
            new_name,
            identity: identity?,
            current_schema: current_schema?,
            table_name: name.clone(),
            version,
            lookup,
            publication,
            fingerprint,
            slot,
            schema_version,
            schema,
            checkpoint,
            checkpoint_error,
        })
    }

    /// Gives a slot without a checkpoint its `publication_age::implied_checkpoint`.
    pub async fn infer_checkpoint(
        &mut self,
        client: &Client,
        outbox: &Outbox,
        ask_stream: bool,
    ) -> Result<(), QueryError> {
        let is_forbidden = matches!(self.checkpoint_error, Some(QueryError::NotPermitted { .. }));
        if self.checkpoint.is_none() && !is_forbidden {
            self.checkpoint = publication_age::implied_checkpoint(client, outbox, self, ask_stream).await?;
        }
        Ok(())
    }

    pub fn table(&self) -> Option<&TableFacts> {
        self.lookup.found()
    }

    /// Returns the table, provided that its rows are written to the WAL.
    pub fn usable_table(&self) -> Result<&TableFacts, TableProblem> {
        usable(&self.table_name, &self.lookup).map_err(|problem| match &self.new_name {
            Some(name) => TableProblem {
                diagnosis: Diagnosis::new(
                    format!("{}. The table of this slot is called {name}", problem.diagnosis.reason),
                    format!("set postgres.table = {:?}, and restart the relay", name.to_string()),
                ),
            },
            None => problem,
        })
    }

    /// Fails if the outbox requires its table, and that is not usable.
    pub fn require_table(&self, outbox: &Outbox) -> Result<(), TableProblem> {
        if outbox.kind().requires_its_table() { self.usable_table().map(drop) } else { Ok(()) }
    }

    /// Describes the session that reads the slot.
    pub fn slot_holder(&self) -> Option<String> {
        self.slot.as_ref()?.describe_holder()
    }

    /// Returns whether the slot can still send the events that it holds. It cannot if it is older than the publication.
    pub fn has_readable_slot(&self) -> bool {
        let saved = self.checkpoint.as_ref().map(|checkpoint| checkpoint.fingerprint.clone()).unwrap_or_default();
        let current = self.publication.as_ref().map(|publication| publication.oid.to_string());
        self.slot.as_ref().is_some_and(|slot| slot.lost().is_none())
            && fingerprint::publication(&saved).is_none_or(|oid| Some(oid) == current.as_deref())
            && saved.newer_than_slot() != Some(ObjectNewerThanSlot::Publication)
    }

    /// Returns whether the slot is readable, and both it and the publication are exactly as the checkpoint has them.
    pub fn has_intact_slot(&self) -> bool {
        let (Some(slot), Some(checkpoint)) = (&self.slot, &self.checkpoint) else { return false };
        self.has_readable_slot()
            && checkpoint.fingerprint == self.fingerprint
            && slot.confirmed_flush_lsn == Some(checkpoint.confirmed_lsn)
    }

    /// Decides whether a new relay may stream from the slot, and from where.
    pub fn verdict(&self, settings: &Settings, kafka_cluster_id: Option<&str>) -> ResumeVerdict {
        history::judge(&self.slot_history(settings, kafka_cluster_id))
    }

    /// Returns the inputs of [`Inspection::verdict`].
    pub fn slot_history<'a>(&'a self, settings: &'a Settings, kafka_cluster_id: Option<&'a str>) -> ResumeFacts<'a> {
        ResumeFacts {
            relay: &settings.name,
            slot_name: &settings.postgres.slot,
            slot: self.slot.as_ref(),
            checkpoint: self.checkpoint.as_ref(),
            identity: &self.identity,
            memory: None,
            was_partitioned: self.was_partitioned,
            fingerprint: Some(&self.fingerprint),
            kafka_cluster_id,
        }
    }

    /// Returns the input for [`setup_plan::plan`].
    pub fn present(&self) -> CurrentState<'_> {
        CurrentState {
            version: self.version,
            table: self.table(),
            publication: self.publication.as_ref(),
            slot: self.slot.as_ref(),
            schema_version: self.schema_version,
            lacks_added_tables: self.schema == Schema::Outdated,
            current_schema: &self.current_schema,
        }
    }

    /// Returns the SQL that makes the publication send the table's rows. It is empty if no change is needed.
    pub fn publication_script(&self, table: &Table) -> String {
        let columns = self.table().and_then(|facts| columns::mapped_columns(table, facts).ok());
        let row_filter = Some(table.own.row_filter.as_str()).filter(|filter| !filter.is_empty());
        let key = self.table().map(|facts| columns::key_columns(table, facts)).unwrap_or_default();
        let wanted = DesiredState { columns, key, row_filter, ..DesiredState::new(table, &self.table_name) };
        setup_plan::plan(&wanted, &self.present()).publication_script()
    }

    /// Returns a diagnosis if the slot's checkpoint belongs to another table that a publication other than
    /// `publication` still publishes. Such a slot must not be adopted.
    pub async fn other_outbox(&self, client: &Client, publication: &str) -> Result<Option<Diagnosis>, QueryError> {
        let (Some(checkpoint), Some(table)) = (&self.checkpoint, self.table()) else { return Ok(None) };
        let slot = &checkpoint.slot_name;
        let oid = checkpoint.table_oid;
        let sql = table.sql();
        let params: query::Params<'_> = &[&oid, &fingerprint::publication(&checkpoint.fingerprint), &publication];
        let other =
            query::read(client, "the slot's table").first(statement!(catalog, outbox_elsewhere), params).await?;
        Ok(other.filter(|_| oid != self.recorded.oid).map(|(other, by): (String, String)| Diagnosis {
            reason: format!("slot {slot} belongs to another outbox, {other}, which uses the publication {by}"),
            remedy: format!(
                "give {sql} its own slot: set postgres.slot to a new name, then run `walpost setup`. If {other} is no \
                 longer used, run `walpost teardown` with its settings to free the slot"
            ),
        }))
    }

    /// Returns a diagnosis if the settings name a publication that does not exist, while the one that the slot was read
    /// with is unchanged. In that case no row is missing, and only the setting is wrong.
    pub async fn misnamed_publication(
        &self,
        client: &Client,
        settings: &Settings,
    ) -> Result<Option<Diagnosis>, QueryError> {
        let (None, Some(checkpoint), Some(_)) = (&self.publication, &self.checkpoint, self.table()) else {
            return Ok(None);
        };
        let oid = fingerprint::publication(&checkpoint.fingerprint);
        let lookup = query::read(client, "the slot's publication");
        let Some(name): Option<String> = lookup.first(statement!(catalog, publication_name), &[&oid]).await? else {
            return Ok(None);
        };
        let current =
            fingerprint::read(client, self.version, &name, &self.recorded.schema, &self.recorded.name).await?;
        let named = &settings.postgres.publication;
        let slot = &checkpoint.slot_name;
        Ok((checkpoint.fingerprint == current).then(|| Diagnosis {
            reason: format!(
                "there is no publication {named:?}; slot {slot} was read with the publication {name:?}, which is \
                 unchanged"
            ),
            remedy: format!(
                "set postgres.publication (--publication, WALPOST_PUBLICATION) to {name:?}, and restart walpost"
            ),
        }))
    }

    /// Checks the publication's row filter with `row_filter::mismatch`.
    pub async fn row_filter_mismatch(&self, client: &Client, table: &Table) -> Result<Option<Diagnosis>, QueryError> {
        let Some((facts, publication)) = self.table().zip(self.publication.as_ref()) else { return Ok(None) };
        row_filter::mismatch(client, table, facts, publication).await
    }

    /// Returns the tables of [`Outbox::tables`], or the reason why a relay cannot stream them through the publication.
    pub async fn all_tables(
        &self,
        client: &Client,
        outbox: &Outbox,
    ) -> Result<Result<Vec<InspectedTable>, Diagnosis>, QueryError> {
        let tables = match (outbox.only_table(), self.usable_table()) {
            (None, _) => catalog::inspect_tables(client, self.version, outbox.tables()).await?,
            (Some(only), Ok(table)) => {
                vec![InspectedTable { table: only, facts: table.clone(), publication: self.publication.clone() }]
            }
            (Some(_), Err(problem)) => return Ok(Err(problem.diagnosis)),
        };
        if outbox.list.with_oid(self.recorded.oid).is_some_and(|it| it.entry > 0 && !outbox.list.is_pattern(it.entry)) {
            let reason = format!(
                "the settings name the table {} twice, as postgres.table and under [tables]",
                self.recorded.sql()
            );
            return Ok(Err(Diagnosis::new(reason, "remove one of the two entries")));
        }
        let mut compared = HashSet::new();
        for inspected in &tables {
            if let Some(problem) = inspected.problem() {
                return Ok(Err(problem));
            }
            if let Some(publication) = &inspected.publication
                && compared.insert((inspected.table.listed.entry, inspected.row_filter()))
                && let Some(mismatch) =
                    row_filter::mismatch(client, &inspected.table, &inspected.facts, publication).await?
            {
                return Ok(Err(mismatch));
            }
        }
        Ok(self.publication.as_ref().and_then(PublicationFacts::unusable).map_or(Ok(tables), Err))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Preset;
    use crate::database::catalog::Persistence;

    fn problem(change: fn(&mut TableFacts, &mut PublicationFacts)) -> Option<String> {
        let mut table = setup_plan::preset_table(Preset::Walpost);
        let mut publication = PublicationFacts { in_itself: true, ..PublicationFacts::empty("walpost") };
        change(&mut table, &mut publication);
        InspectedTable {
            table: Outbox::declared(&Settings::default()).reference_table(),
            facts: table,
            publication: Some(publication),
        }
        .problem()
        .map(|diagnosis| diagnosis.remedy)
    }

    #[test]
    fn a_table_is_streamed_only_if_its_inserts_are_logged_and_published() {
        assert_eq!(problem(|_, _| ()), None);
        assert!(problem(|table, _| table.persistence = Persistence::Unlogged).unwrap().contains("SET LOGGED"));
        assert!(problem(|_, publication| publication.in_itself = false).unwrap().contains("IN SHARE MODE"));
        assert!(problem(|_, publication| publication.inserts = false).unwrap().contains("publish = 'insert'"));
    }

    #[test]
    fn a_single_table_need_not_be_named_by_the_publication() {
        assert_eq!(problem(|_, publication| (publication.in_itself, publication.in_schema) = (false, true)), None);
    }
}
