//! The state of one outbox in its database, and the checks that all commands share.

use super::checkpoint::{self, Checkpoint, SCHEMA_VERSION};
use super::history::{self, ResumeFacts, ResumeVerdict};
use super::setup_plan::{self, CurrentState, DesiredState};
use super::slot::{self, SlotFacts};
use super::{
    DatabaseIdentity, PublicationFacts, TableFacts, TableLookup, TableProblem, columns, publication_age, usable,
};
use crate::catalog::{self, fingerprint, row_filter};
use crate::config::Config;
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
    pub publication: Option<PublicationFacts>,
    /// The current fingerprint. With several tables, it is that of the first table, as in the checkpoint.
    pub fingerprint: String,
    pub slot: Option<SlotFacts>,
    /// The version of the schema `walpost`, or `None` if it is not set up. A schema that the role cannot read is
    /// assumed to be current.
    pub schema_version: Option<i32>,
    /// See [`CurrentState::lacks_added_tables`].
    pub lacks_added_tables: bool,
    pub checkpoint: Option<Checkpoint>,
    /// The reason why `walpost.checkpoint` could not be read.
    pub checkpoint_error: Option<QueryError>,
}

impl Inspection {
    /// Inspects the database. If the schema `walpost` is missing, incomplete or not readable by the role, that is
    /// reported in `checkpoint_error` rather than as a failure.
    pub async fn read(client: &Client, config: &Config, name: &TableName) -> Result<Inspection, QueryError> {
        let mut inspection = Inspection::read_leniently(client, config, name).await?;
        let is_fatal = |error: &mut QueryError| !error.is_absent() && !matches!(error, QueryError::Unversioned);
        inspection.checkpoint_error.take_if(is_fatal).map_or(Ok(inspection), Err)
    }

    /// Inspects the database, and keeps any failure to read the checkpoint in `checkpoint_error`, so that `doctor` can
    /// report the rest.
    pub async fn read_leniently(client: &Client, config: &Config, name: &TableName) -> Result<Inspection, QueryError> {
        let postgres = &config.postgres;
        let version = catalog::server_version(client).await?;
        let lookup = catalog::table(client, name).await?;
        let publication = read_publication(client, config, version, lookup.found()).await?;
        let first = match postgres.first_table.as_deref().map(TableName::parse) {
            Some(Ok(first)) => &catalog::table(client, &first).await?,
            _ => &lookup,
        };
        let first = first.found().map_or_else(|| name.clone(), TableFacts::table_name);
        let schema = first.schema.unwrap_or_default();
        let fingerprint = fingerprint::read(client, version, &postgres.publication, &schema, &first.name).await?;
        // A running relay advances the checkpoint before the slot. Reading them in the opposite order ensures that the
        // slot never appears to be ahead.
        let slot = slot::facts(client, &postgres.slot).await?;
        let stored = checkpoint::read_with_version(client, &postgres.slot).await;
        let (schema_version, checkpoint, checkpoint_error) = match stored {
            Ok((version, checkpoint)) => (Some(version), checkpoint, None),
            Err(error @ QueryError::NotPermitted { .. }) => (Some(SCHEMA_VERSION), None, Some(error)),
            Err(error) => (None, None, Some(error)),
        };
        Ok(Inspection {
            // This is read after the checkpoint. Otherwise, a position saved in between would look like lost WAL.
            identity: catalog::identity(client).await?,
            current_schema: catalog::current_schema(client).await?,
            lacks_added_tables: checkpoint_error.is_none() && !has_complete_schema(client).await?,
            table_name: name.clone(),
            version,
            lookup,
            publication,
            fingerprint,
            slot,
            schema_version,
            checkpoint,
            checkpoint_error,
        })
    }

    /// Gives a slot without a checkpoint its [`publication_age::implied_checkpoint`].
    pub async fn infer_checkpoint(
        &mut self,
        client: &Client,
        config: &Config,
        ask_stream: bool,
    ) -> Result<(), QueryError> {
        if self.checkpoint.is_none() && !self.is_forbidden() {
            self.checkpoint = publication_age::implied_checkpoint(client, config, self, ask_stream).await?;
        }
        Ok(())
    }

    pub fn table(&self) -> Option<&TableFacts> {
        self.lookup.found()
    }

    /// Returns the table, provided that its rows are written to the WAL.
    pub fn usable_table(&self) -> Result<&TableFacts, TableProblem> {
        usable(&self.table_name, &self.lookup)
    }

    /// Describes the session that reads the slot.
    pub fn slot_holder(&self) -> Option<String> {
        self.slot.as_ref()?.held_by()
    }

    /// Returns whether the role lacks the privilege to read the checkpoint.
    pub fn is_forbidden(&self) -> bool {
        matches!(self.checkpoint_error, Some(QueryError::NotPermitted { .. }))
    }

    /// Fails if the role lacks the privilege to read the checkpoint.
    pub fn permitted(self) -> Result<Inspection, QueryError> {
        if let Some(error @ QueryError::NotPermitted { .. }) = self.checkpoint_error { Err(error) } else { Ok(self) }
    }

    /// Decides whether a new relay may stream from the slot, and from where.
    pub fn verdict(&self, config: &Config, kafka_cluster_id: Option<&str>) -> ResumeVerdict {
        history::judge(&self.slot_history(config, kafka_cluster_id))
    }

    /// Returns the inputs of [`Inspection::verdict`].
    pub fn slot_history<'a>(&'a self, config: &'a Config, kafka_cluster_id: Option<&'a str>) -> ResumeFacts<'a> {
        ResumeFacts {
            relay: &config.name,
            slot_name: &config.postgres.slot,
            slot: self.slot.as_ref(),
            record: self.checkpoint.as_ref(),
            identity: &self.identity,
            memory: None,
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
            lacks_added_tables: self.lacks_added_tables,
            current_schema: &self.current_schema,
        }
    }

    /// Returns the SQL that makes the publication send the table's rows. It is empty if no change is needed.
    pub fn publication_script(&self, config: &Config) -> String {
        let columns = self.table().and_then(|table| columns::mapped_columns(config, table).ok());
        let row_filter = Some(config.route.row_filter.as_str()).filter(|filter| !filter.is_empty());
        let key = self.table().map(|table| columns::key_columns(config, table)).unwrap_or_default();
        let wanted = DesiredState { columns, key, row_filter, ..DesiredState::new(config, &self.table_name) };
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
        Ok(other.filter(|_| oid != table.oid).map(|(other, by): (String, String)| Diagnosis {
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
        config: &Config,
    ) -> Result<Option<Diagnosis>, QueryError> {
        let (None, Some(checkpoint), Some(table)) = (&self.publication, &self.checkpoint, self.table()) else {
            return Ok(None);
        };
        let oid = fingerprint::publication(&checkpoint.fingerprint);
        let lookup = query::read(client, "the slot's publication");
        let Some(name): Option<String> = lookup.first(statement!(catalog, publication_name), &[&oid]).await? else {
            return Ok(None);
        };
        let current = fingerprint::read(client, self.version, &name, &table.schema, &table.name).await?;
        let named = &config.postgres.publication;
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

    /// Checks the publication's row filter with [`row_filter::mismatch`].
    pub async fn row_filter_mismatch(&self, client: &Client, config: &Config) -> Result<Option<Diagnosis>, QueryError> {
        let Some((table, publication)) = self.table().zip(self.publication.as_ref()) else { return Ok(None) };
        row_filter::mismatch(client, config, table, publication).await
    }

    /// Returns the tables of [`Config::tables`], or the reason why a relay cannot stream them through the publication.
    pub async fn all_tables(
        &self,
        client: &Client,
        config: &Config,
    ) -> Result<Result<Vec<TableFacts>, Diagnosis>, QueryError> {
        let mut entries = Vec::new();
        for config in config.tables().iter().skip(1) {
            let name = TableName::parse(&config.postgres.table);
            let name = name.map_err(|error| query::read(client, "the table").unreadable(error))?;
            let lookup = catalog::table(client, &name).await?;
            entries.push((name, read_publication(client, config, self.version, lookup.found()).await?, lookup));
        }
        let first_name = self.table().map_or_else(|| self.table_name.clone(), TableFacts::table_name);
        entries.insert(0, (first_name, self.publication.clone(), self.lookup.clone()));
        let tables = check_tables(config, &entries);
        for ((config, table), (_, publication, _)) in config.tables().iter().zip(tables.iter().flatten()).zip(&entries)
        {
            if let Some(publication) = publication
                && let Some(mismatch) = row_filter::mismatch(client, config, table, publication).await?
            {
                return Ok(Err(mismatch));
            }
        }
        Ok(tables)
    }
}

/// Returns whether the schema `walpost` has everything that was added without a change of its version.
async fn has_complete_schema(client: &Client) -> Result<bool, QueryError> {
    Ok(catalog::has_own_table(client, "receipts").await?
        && catalog::has_identity_columns(client).await?
        && catalog::has_own_table(client, "take_overs").await?
        && catalog::has_leader_status(client).await?)
}

/// A table's name in the settings, together with what the catalog contains for it.
type TableEntry = (TableName, Option<PublicationFacts>, TableLookup);

fn check_tables(config: &Config, entries: &[TableEntry]) -> Result<Vec<TableFacts>, Diagnosis> {
    let mut tables = Vec::<TableFacts>::new();
    let ours = &config.postgres.publication;
    for (config, (name, publication, lookup)) in config.tables().iter().zip(entries) {
        let table = usable(name, lookup).map_err(|problem| problem.diagnosis)?;
        let sql = table.sql();
        if !name.is(&table.schema, &table.name) {
            // With several tables, each row is assigned to its table by name.
            let reason = format!("the settings name the table {name}, but its actual name is {sql}");
            return Err(Diagnosis::new(reason, "quote its name in the settings as you would in SQL"));
        }
        if tables.iter().any(|earlier| earlier.oid == table.oid) {
            let reason = format!("the settings name the table {sql} twice, as postgres.table and under [tables]");
            return Err(Diagnosis::new(reason, "remove one of the two entries"));
        }
        let Some(publication) = publication else {
            return Err(Diagnosis::new(format!("there is no publication {ours}"), "run `walpost setup`"));
        };
        let mut problem = publication.problem(table).or_else(|| columns::unpublished(config, table, publication));
        if entries.len() > 1 {
            problem = columns::without_own_ids(config, table).or(problem).or(publication.sharing_problem(table));
        }
        problem.map_or(Ok(()), Err)?;
        tables.push(table.clone());
    }
    Ok(tables)
}

async fn read_publication(
    client: &Client,
    config: &Config,
    version: u32,
    table: Option<&TableFacts>,
) -> Result<Option<PublicationFacts>, QueryError> {
    let publication = catalog::publication(client, version, &config.postgres.publication, table).await?;
    Ok(publication.map(|publication| publication.knowing(&config.postgres.others)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Persistence;
    use crate::config::Preset;

    fn problem(change: fn(&mut TableFacts, &mut PublicationFacts)) -> Option<String> {
        let mut table = setup_plan::preset_table(Preset::Walpost);
        let mut publication = PublicationFacts { in_itself: true, ..PublicationFacts::empty("walpost") };
        change(&mut table, &mut publication);
        let entry = (table.table_name(), Some(publication), TableLookup::Found(Box::new(table)));
        check_tables(&Config::default(), &[entry]).err().map(|diagnosis| diagnosis.remedy)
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
