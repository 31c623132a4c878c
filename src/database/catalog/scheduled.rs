//! Finds and recognizes the table in which scheduled events wait. This reads only the catalog. See
//! `sql/125_scheduled.sql`.

use super::{TableFacts, columns};
use crate::config::{Outbox, Table, TableState};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::names::{TableName, quote_literal};
use crate::pgoutput::Relation;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

const SUFFIX: &str = "_scheduled";
/// The column by which a scheduled table is recognized.
const MARKER: &str = "release_retry_at";
/// The default of the second argument of `walpost.release_scheduled()`.
const CREATED_AT: &str = "created_at";
const WHAT: &str = "the table of scheduled events";

/// The scheduled table of an outbox.
#[derive(Clone, Debug)]
pub struct ScheduledTable {
    pub oid: u32,
    /// The qualified and quoted name.
    pub name: String,
    pub outbox: Box<TableFacts>,
    /// The outbox's column for the creation time.
    pub created_at: String,
    /// `columns.time_zone` as an SQL literal.
    pub zone: Option<String>,
    /// The columns for the release that the table has lost.
    pub missing_columns: Vec<String>,
}

impl ScheduledTable {
    /// Returns the scheduled table of `postgres.table`, if it is installed.
    pub(crate) async fn of_outbox(client: &Client, outbox: &Outbox) -> Result<Option<ScheduledTable>, QueryError> {
        let recorded = super::recorded_table(client, outbox).await?;
        ScheduledTable::find(client, outbox, recorded.oid).await
    }

    /// Does the same for a caller that knows the OID of `postgres.table`.
    pub(crate) async fn find(
        client: &Client,
        outbox: &Outbox,
        outbox_oid: u32,
    ) -> Result<Option<ScheduledTable>, QueryError> {
        let Some(found) = CatalogEntry::read(client, outbox_oid).await? else { return Ok(None) };
        let Some(facts) = super::tables_with_oids(client, &[outbox_oid]).await?.pop() else { return Ok(None) };
        let table = outbox.of_table(&facts.schema, &facts.name);
        let mapping = columns::mapping(&table, &facts).ok();
        let mapped = mapping.as_ref().and_then(|mapping| mapping.column_name(Field::CreatedAt));
        Ok(Some(ScheduledTable {
            oid: found.oid,
            name: name_for(&facts.table_name()).to_string(),
            created_at: mapped.map_or(CREATED_AT, |name| name).to_owned(),
            zone: super::due_column::zone_sql(&table),
            outbox: Box::new(facts),
            missing_columns: found.missing_columns,
        }))
    }

    /// Returns the statement with which another program releases the rows.
    pub(crate) fn call(&self) -> String {
        let mut arguments = vec![quote_literal(&self.outbox.sql())];
        if self.created_at != CREATED_AT {
            arguments.push(quote_literal(&self.created_at));
        }
        format!("SELECT walpost.release_scheduled({})", arguments.join(", "))
    }
}

/// What a [`ScheduledTable`] depends on. It is cheap enough to be read at every poll.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CatalogEntry {
    oid: u32,
    outbox_oid: u32,
    outbox_columns: Vec<String>,
    missing_columns: Vec<String>,
}

impl CatalogEntry {
    pub(crate) async fn read(client: &Client, outbox_oid: u32) -> Result<Option<CatalogEntry>, QueryError> {
        if outbox_oid == 0 {
            return Ok(None);
        }
        let statement = recognizing(statement!(scheduled, find));
        let found = query::read(client, WHAT).recurring().first(&statement, &[&outbox_oid]).await?;
        Ok(found.map(|(oid, outbox_columns, missing_columns)| CatalogEntry {
            oid,
            outbox_oid,
            outbox_columns,
            missing_columns,
        }))
    }
}

fn recognizing(statement: &str) -> String {
    fill(statement, &[("is_scheduled", statement!(scheduled, is_scheduled))])
}

/// Describes a scheduled table that a migration has separated from its outbox. This can read all of `pg_class`.
pub(crate) async fn orphan(client: &Client) -> Result<Option<Diagnosis>, QueryError> {
    let found: Option<String> =
        query::read(client, WHAT).first(&recognizing(statement!(scheduled, orphan)), &[]).await?;
    let Some(name) = found else { return Ok(None) };
    Ok(Some(Diagnosis::new(
        format!("the rows of {name} are not released, because it or its outbox was renamed, moved or dropped"),
        format!("give it the schema of the outbox and the outbox's name plus {SUFFIX}, or drop it if it is obsolete"),
    )))
}

/// Returns the OID of `postgres.table` if its rows are streamed, and otherwise zero, which no table has.
pub(crate) fn streamed_outbox_oid(outbox: &Outbox, recorded: &TableFacts) -> u32 {
    if outbox.list.is_pattern(0) {
        return 0;
    }
    let main = outbox.list.tables().iter().find(|table| table.entry == 0 && table.state == TableState::Served);
    main.map_or(0, |table| table.oid_or(recorded.oid))
}

/// Returns whether a table can have a scheduled table. Sections and patterns cannot.
pub(crate) fn is_supported(table: &Table) -> bool {
    table.listed.entry == 0 && !table.is_pattern_match()
}

pub(crate) fn name_for(outbox: &TableName) -> TableName {
    TableName { schema: outbox.schema.clone(), name: format!("{}{SUFFIX}", outbox.name) }
}

/// Returns whether a name belongs to anything but a scheduled table.
pub(crate) async fn is_name_taken(client: &Client, name: &TableName) -> Result<bool, QueryError> {
    query::read(client, WHAT).one(&recognizing(statement!(scheduled, is_name_taken)), &[&name.to_string()]).await
}

/// Returns those of some tables that hold scheduled events.
pub(super) async fn among(client: &Client, oids: &[u32]) -> Result<Vec<u32>, QueryError> {
    query::read(client, WHAT).all(&recognizing(statement!(scheduled, among)), &[&oids]).await
}

/// Returns whether a streamed relation holds scheduled events, which must not be published from there.
pub(crate) fn is_scheduled(relation: &Relation) -> bool {
    relation.columns.iter().any(|column| column.name == MARKER)
}

/// Does the same for a table that the settings name. Its name must fit too, because the user has called it an outbox.
pub(super) fn is_named_by_mistake(table: &TableFacts) -> bool {
    table.name.ends_with(SUFFIX) && table.has_column(MARKER)
}
