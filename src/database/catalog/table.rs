//! Finds the outbox table, and checks that its rows are written to the WAL.

use serde::Deserialize;

use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind};
use crate::names::{TableName, TablePattern, quote_ident};
use crate::pgoutput::{Column, Relation};
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError, own_role_sql};
use crate::sql::fill;

/// A table as the catalog describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct TableFacts {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub owner: String,
    pub kind: RelationKind,
    pub persistence: Persistence,
    /// `d` for the primary key, `i` for an index, `f` for the whole row, or `n` for nothing.
    pub replica_identity: String,
    /// Whether row security applies to the session's role, whatever the policies allow.
    pub row_security: bool,
    /// The planner's estimate, or -1 if the table has never been analyzed.
    pub estimated_rows: i64,
    pub has_primary_key: bool,
    /// The partitioned ancestors of this table, if it is a partition. The topmost comes first.
    #[serde(default)]
    pub ancestors: Vec<RelationName>,
    /// The leaf partitions that are not written to the WAL.
    #[serde(default)]
    pub unlogged_partitions: Vec<String>,
    /// Partitions that are foreign tables. Their rows are not in this server's WAL.
    #[serde(default)]
    pub foreign_partitions: Vec<String>,
    /// The default partitions, which receive the rows that match no other partition.
    #[serde(default)]
    pub default_partitions: Vec<String>,
    /// Tables that inherit from this one without being partitions, as time-series extensions create them.
    #[serde(default)]
    pub children: Vec<RelationName>,
    /// This stays true after the last child has left, until the table is analyzed.
    #[serde(default)]
    pub has_had_children: bool,
    /// The partition key columns that may be updated. See `catalog::row_moves`.
    #[serde(default)]
    pub moving_columns: Vec<String>,
    /// Whether the table is a ring of partitions. See decision 19.
    #[serde(default)]
    pub is_ring: bool,
    pub columns: Vec<ColumnFacts>,
}

/// The kind of a relation, from `pg_class.relkind`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum RelationKind {
    #[default]
    #[serde(rename = "r")]
    Table,
    #[serde(rename = "p")]
    Partitioned,
    #[serde(rename = "v")]
    View,
    #[serde(rename = "m")]
    MaterializedView,
    #[serde(rename = "f")]
    ForeignTable,
}

/// Whether a table is logged, from `pg_class.relpersistence`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Persistence {
    #[default]
    #[serde(rename = "p")]
    Permanent,
    #[serde(rename = "u")]
    Unlogged,
    #[serde(rename = "t")]
    Temporary,
}

/// The schema-qualified name of an existing relation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RelationName {
    #[serde(default)]
    pub oid: u32,
    pub schema: String,
    pub name: String,
}

impl RelationName {
    /// Returns the qualified name, quoted for SQL.
    pub fn sql(&self) -> String {
        format!("{}.{}", quote_ident(&self.schema), quote_ident(&self.name))
    }
}

/// A column as the catalog describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ColumnFacts {
    pub name: String,
    /// The attribute number.
    pub number: i16,
    pub type_oid: u32,
    /// The base type if the column's type is a domain, and otherwise `type_oid`.
    pub value_type_oid: u32,
    /// The type in SQL syntax, such as `character varying(255)`.
    #[serde(rename = "type")]
    pub type_name: String,
    pub not_null: bool,
    /// Whether the column has a default other than NULL.
    pub has_default: bool,
    pub identity: bool,
    pub generated: GeneratedKind,
    /// Whether the column is part of the primary key.
    pub key: bool,
}

/// Whether and how a column is generated, from `pg_attribute.attgenerated`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum GeneratedKind {
    #[default]
    #[serde(rename = "")]
    No,
    #[serde(rename = "s")]
    Stored,
    #[serde(rename = "v")]
    Virtual,
}

impl TableFacts {
    /// Returns the qualified name, quoted for SQL.
    pub fn sql(&self) -> String {
        format!("{}.{}", quote_ident(&self.schema), quote_ident(&self.name))
    }

    /// Returns the name together with its schema.
    pub fn table_name(&self) -> TableName {
        TableName { schema: Some(self.schema.clone()), name: self.name.clone() }
    }

    /// Warns about partitions that are foreign tables. They may be an archive that receives no new rows, so a relay
    /// still streams.
    pub fn unpublished_partitions(&self) -> Option<Diagnosis> {
        let partitions = Some(self.foreign_partitions.join(", ")).filter(|partitions| !partitions.is_empty())?;
        Some(Diagnosis::new(
            format!(
                "{} has foreign tables as partitions, and a row that is inserted there is never published: \
                 {partitions}",
                self.sql()
            ),
            "make sure that new rows are routed only to local partitions",
        ))
    }

    pub fn has_column(&self, name: &str) -> bool {
        self.column(name).is_some()
    }

    pub fn column(&self, name: &str) -> Option<&ColumnFacts> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Describes the table as a Relation message would, so that columns can be resolved before a stream is open.
    pub fn relation(&self) -> Relation {
        let columns =
            self.columns.iter().map(|c| Column { name: c.name.clone(), type_oid: c.type_oid, key: c.key }).collect();
        Relation { oid: self.oid, schema: self.schema.clone(), name: self.name.clone(), columns }
    }
}

/// The result of looking up the configured table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableLookup {
    Found(Box<TableFacts>),
    /// The table was not found, but these other schemas contain a table of that name.
    Elsewhere {
        schemas: Vec<SchemaHint>,
        search_path: String,
    },
    Missing {
        search_path: String,
    },
}

impl TableLookup {
    pub fn found(&self) -> Option<&TableFacts> {
        if let TableLookup::Found(table) = self { Some(table) } else { None }
    }
}

/// A schema that contains a table with the configured name, and that an error message can suggest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaHint {
    pub schema: String,
    /// Whether the role has USAGE on the schema.
    pub usable: bool,
}

/// Looks up the table, using the role's search path if the name has no schema. If nothing matches exactly and one table
/// differs only in letter case, that table is used, because the user probably omitted the quotes.
pub async fn table(client: &Client, table: &TableName) -> Result<TableLookup, QueryError> {
    let read = query::read(client, "the table");
    let by_name = statement!(catalog, table_with_name);
    if let Some(facts) = describe(client, by_name, &[&table.schema, &table.name]).await?.pop() {
        return Ok(TableLookup::Found(Box::new(facts)));
    }
    let similar =
        read.all::<(String, String, bool, bool)>(statement!(catalog, table_elsewhere), &[&table.name]).await?;
    let mut schemas = Vec::new();
    let mut in_other_case = Vec::new();
    for (schema, name, usable, is_visible) in similar {
        if name == table.name {
            schemas.push(SchemaHint { schema: schema.clone(), usable });
        }
        if table.schema.as_ref().map_or(is_visible, |wanted| wanted.eq_ignore_ascii_case(&schema)) {
            in_other_case.push((schema, name));
        }
    }
    if let [(schema, name)] = in_other_case.as_slice()
        && let Some(facts) = describe(client, by_name, &[schema, name]).await?.pop()
    {
        return Ok(TableLookup::Found(Box::new(facts)));
    }
    let search_path = read.one("SELECT current_setting('search_path')", &[]).await?;
    if schemas.is_empty() {
        return Ok(TableLookup::Missing { search_path });
    }
    Ok(TableLookup::Elsewhere { schemas, search_path })
}

/// Describes those of these tables that exist, in one statement.
pub async fn tables_with_oids(client: &Client, oids: &[u32]) -> Result<Vec<TableFacts>, QueryError> {
    describe(client, "c.oid = ANY ($1::oid[])", &[&oids]).await
}

/// Planning the part about partitions and inheritance takes most of the time, so it is added only if a table needs it.
async fn describe(client: &Client, selected: &str, params: query::Params<'_>) -> Result<Vec<TableFacts>, QueryError> {
    let read = query::read(client, "the table").recurring();
    let sql = |family: &str, tree: &str| {
        statement!(catalog, table).replace("{family}", family).replace("{tree}", tree).replace("{selected}", selected)
    };
    let mut tables: Vec<(Json<TableFacts>, bool)> = read.all(&sql("", ""), params).await?;
    if tables.iter().any(|(_, has_family)| *has_family) {
        let ring_sequence = fill(statement!(ring, find_sequence), &[("outbox_oid", "c.oid")]);
        let family = statement!(catalog, family).replace("{ring_sequence}", &ring_sequence);
        tables = read.all(&sql(&family, statement!(catalog, tree)), params).await?;
    }
    Ok(tables.into_iter().map(|(Json(table), _)| table).collect())
}

/// Returns the table that the setting `postgres.table` names, which is part of the stored form of the checkpoint and
/// its fingerprint. For a pattern or a missing table, the result has only a name.
pub async fn recorded_table(client: &Client, settings: &Settings) -> Result<TableFacts, QueryError> {
    let setting = &settings.main.name;
    let pattern = TablePattern::parse(setting).map_err(|error| query::read(client, "the table").unreadable(error))?;
    let Some(name) = pattern.exact() else { return Ok(TableFacts::default()) };
    if let TableLookup::Found(table) = table(client, name).await? {
        return Ok(*table);
    }
    let schema = if let Some(schema) = &name.schema { schema.clone() } else { current_schema(client).await? };
    Ok(TableFacts { schema, name: name.name.clone(), ..TableFacts::default() })
}

/// Returns the application's tables, without partitions, sorted by name.
pub async fn all_tables(client: &Client) -> Result<Vec<CatalogTable>, QueryError> {
    Ok(query::read(client, "the tables").one::<Json<_>>(statement!(catalog, all_tables), &[]).await?.0)
}

/// Returns the schema in which this session creates a table with an unqualified name.
pub async fn current_schema(client: &Client) -> Result<String, QueryError> {
    query::read(client, "the current schema").one("SELECT coalesce(current_schema(), 'public')::text", &[]).await
}

/// Counts the rows that meet an SQL condition. The count fails after a minute, and also if row security would hide rows
/// from it.
///
/// This opens its own transaction, so the client must not be in one.
pub async fn count_rows(client: &Client, table: &TableFacts, condition: &str) -> Result<i64, QueryError> {
    let settings = "SET LOCAL statement_timeout = '60s'; SET LOCAL row_security = off";
    let statement = format!("SELECT count(*) FROM {} WHERE {condition}", table.sql());
    query::read(client, "the table's rows").one_with(settings, &statement, &[]).await
}

/// Returns the planner's estimate of a table's rows, or `None` if it has never been analyzed.
pub async fn estimated_rows(client: &Client, table_oid: u32) -> Result<Option<f64>, QueryError> {
    query::read(client, "the table's size").recurring().one(statement!(catalog, estimated_rows), &[&table_oid]).await
}

/// Returns how many rows were inserted and how many were updated, according to the server's statistics.
pub async fn row_activity(client: &Client, table_oid: u32) -> Result<(i64, i64), QueryError> {
    query::read(client, "the table's statistics")
        .recurring()
        .one(statement!(catalog, row_activity), &[&table_oid])
        .await
}

/// The kind of statement whose access to rows is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowAccessKind {
    Select,
    Update,
    Delete,
}

/// Returns a diagnosis if row security may hide rows of the table from such a statement of the session's role.
pub async fn hidden_rows(
    client: &Client,
    table: &TableFacts,
    access: RowAccessKind,
) -> Result<Option<Diagnosis>, QueryError> {
    let (code, commands) = match access {
        RowAccessKind::Select => ("r", "SELECT"),
        RowAccessKind::Update => ("w", "SELECT and UPDATE"),
        RowAccessKind::Delete => ("d", "SELECT and DELETE"),
    };
    let policies = query::read(client, "the table's policies");
    let hides: bool = policies.one(statement!(catalog, hides_rows), &[&table.oid, &code]).await?;
    Ok(hides.then(|| {
        Diagnosis::new(
            format!("row security hides rows of {} from this role", table.sql()),
            format!(
                "run `ALTER ROLE {} BYPASSRLS` as a superuser, or give the role a policy with USING (true) for \
                 {commands}",
                own_role_sql()
            ),
        )
    }))
}

/// The reason why a table cannot be relayed.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{diagnosis}")]
pub struct TableProblem {
    pub diagnosis: Diagnosis,
}

/// Returns the table, provided that its rows are written to the WAL.
pub fn usable<'a>(name: &TableName, lookup: &'a TableLookup) -> Result<&'a TableFacts, TableProblem> {
    let problem = |reason: String, remedy: &str| Err(TableProblem { diagnosis: Diagnosis::new(reason, remedy) });
    let table = match lookup {
        TableLookup::Found(table) if super::scheduled::is_named_by_mistake(table) => {
            let reason = format!("{} holds scheduled events, which would be published early", table.sql());
            return problem(reason, "remove it from the settings, which should name only its outbox");
        }
        TableLookup::Found(table) => table,
        TableLookup::Missing { search_path } => {
            let reason = format!("there is no table {name} (search path: {search_path})");
            return problem(
                reason,
                "set postgres.table to an existing table, or create it with `walpost setup --create-table`",
            );
        }
        TableLookup::Elsewhere { schemas, search_path } => {
            let first = schemas.iter().find(|hint| hint.usable).or(schemas.first());
            let schema = first.map_or("", |hint| hint.schema.as_str());
            let listed = search_path.split(',').any(|part| part.trim().trim_matches('"') == schema);
            let schema = quote_ident(schema);
            if listed || first.is_some_and(|hint| !hint.usable) {
                let reason = format!("the role has no USAGE on schema {schema}, which contains {name}");
                return problem(reason, &format!("run GRANT USAGE ON SCHEMA {schema} TO {}", own_role_sql()));
            }
            let hint = format!("{schema}.{}", quote_ident(&name.name));
            let reason = format!("there is no table {name} in the search path ({search_path}), but there is {hint}");
            return problem(reason, &format!("set postgres.table = {hint:?}"));
        }
    };
    let sql = table.sql();
    let not_a_table = |what| {
        let reason = format!("{sql} is {what}, and only the rows of a table or partitioned table are in the WAL");
        problem(reason, "set postgres.table to the underlying table")
    };
    let not_in_wal = |what| {
        let reason = format!("table {sql} is {what}, so its rows are not in the WAL");
        problem(reason, &format!("run ALTER TABLE {sql} SET LOGGED"))
    };
    match (table.kind, table.persistence) {
        (RelationKind::View, _) => not_a_table("a view"),
        (RelationKind::MaterializedView, _) => not_a_table("a materialized view"),
        (RelationKind::ForeignTable, _) => not_a_table("a foreign table"),
        (_, Persistence::Unlogged) => not_in_wal("unlogged"),
        (_, Persistence::Temporary) => not_in_wal("temporary"),
        _ if table.unlogged_partitions.is_empty() => Ok(table),
        _ => problem(
            format!("partitions of {sql} are not in the WAL: {}", table.unlogged_partitions.join(", ")),
            "run ALTER TABLE ... SET LOGGED for each of them",
        ),
    }
}

/// A table of the database.
#[derive(Debug, serde::Deserialize)]
pub struct CatalogTable {
    pub schema: String,
    pub name: String,
    pub columns: Vec<String>,
}

impl From<TableProblem> for Failure {
    fn from(error: TableProblem) -> Failure {
        Failure::caused_by(FailureKind::Configuration, error)
    }
}
