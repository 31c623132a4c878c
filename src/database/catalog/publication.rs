//! Reads the publication, and checks that it sends every row of a table.

use serde::Deserialize;

use super::setup_plan::{alter_locked, filter_clause};
use super::{COLUMN_LISTS, RelationKind, RelationName, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::names::{TableName, quote_ident};
use crate::postgres::{Client, QueryError, query};

/// A publication as the catalog describes it, including whether and how it contains the outbox table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PublicationFacts {
    pub oid: u32,
    pub name: String,
    pub owner: String,
    /// Whether the role may alter the publication.
    pub owned: bool,
    pub all_tables: bool,
    pub inserts: bool,
    pub other_operations: NonInsertOperations,
    pub via_root: bool,
    /// Whether it contains the table itself.
    pub in_itself: bool,
    /// Whether it contains a partitioned ancestor of the table.
    pub in_ancestor: bool,
    /// Whether it contains the table's schema (Postgres 15 and later).
    pub in_schema: bool,
    /// Whether the table's entry lists columns, which Postgres then refuses to alter or drop.
    pub has_column_list: bool,
    /// Identifies this version of the table's entry. It is read only if the slot is shared.
    pub entry_version: String,
    /// Up to 50 of the tables that it lists.
    pub tables: Vec<RelationName>,
    /// Those of the table and its relatives whose rows are published.
    pub published: Vec<PublishedTable>,
    /// Up to 100 unrelated tables that it contains. An [`Inspection`](super::Inspection) moves most of them elsewhere.
    pub other_tables: Vec<RelationName>,
}

/// A table whose rows a publication sends, as `pg_publication_tables` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct PublishedTable {
    pub schema: String,
    pub name: String,
    /// The published columns (Postgres 15 and later).
    pub columns: Option<Vec<String>>,
    pub row_filter: Option<String>,
}

/// The operations other than inserts that a publication sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct NonInsertOperations {
    pub updates: bool,
    pub deletes: bool,
    pub truncates: bool,
}

impl PublicationFacts {
    /// Returns the publication as `setup` creates it, before tables are added.
    pub fn empty(name: &str) -> PublicationFacts {
        PublicationFacts { name: name.to_owned(), owned: true, inserts: true, via_root: true, ..Default::default() }
    }

    /// Returns whether it publishes the table directly, through an ancestor or a schema, or as one of all tables.
    pub fn covers(&self) -> bool {
        self.in_itself || self.in_ancestor || self.in_schema || self.all_tables
    }

    /// Returns those of `columns` that it omits.
    pub fn without<'a>(&self, columns: &'a [String]) -> Vec<&'a str> {
        let published = |column: &String| {
            self.published.iter().all(|table| table.columns.as_ref().is_none_or(|listed| listed.contains(column)))
        };
        columns.iter().filter(|column| !published(column)).map(String::as_str).collect()
    }

    /// Returns whether it has a column list without this column, which may be newer than these facts.
    pub(crate) fn omits(&self, column: &str) -> bool {
        self.has_column_list && !self.without(&[column.to_owned()]).is_empty()
    }

    /// Returns its row filter for the table.
    pub fn row_filter(&self) -> Option<&str> {
        self.published.iter().find_map(|table| table.row_filter.as_deref())
    }

    /// Returns a diagnosis if it is unsuitable for any outbox, or seems to belong to another one.
    pub fn unusable(&self) -> Option<Diagnosis> {
        self.updates_problem().or_else(|| self.other_tables_problem())
    }

    fn updates_problem(&self) -> Option<Diagnosis> {
        let name = quote_ident(&self.name);
        if let (Some(filter), true) = (self.row_filter(), self.other_operations.updates) {
            return Some(Diagnosis::new(
                format!(
                    "the publication {name} publishes updates and has the row filter {filter}: Postgres sends an \
                     UPDATE that makes a row match the filter as an INSERT, which would be published as a new event"
                ),
                format!(
                    "stop the relay and run ALTER PUBLICATION {name} SET (publish = 'insert'), then `walpost setup`, \
                     or `walpost recover` if a relay has streamed before; a row is then published only if it matches \
                     when it is inserted. If another program reads that publication, set postgres.publication to a new \
                     name instead"
                ),
            ));
        }
        None
    }

    fn other_tables_problem(&self) -> Option<Diagnosis> {
        let name = quote_ident(&self.name);
        let names: Vec<String> = self.other_tables.iter().map(RelationName::sql).collect();
        let first = names.first()?;
        let more = if names.len() > 1 { " and others" } else { "" };
        let mut remedy =
            "give this outbox its own publication and slot: set postgres.publication and postgres.slot to \
                          new names, then run `walpost setup`"
                .to_owned();
        if self.other_tables.iter().all(|other| self.tables.contains(other)) {
            let drop = format!("ALTER PUBLICATION {name} DROP TABLE {}", names.join(", "));
            remedy = format!(
                "if {first} is a former outbox that is no longer written to, run {drop} and try again; otherwise \
                 {remedy}"
            );
        }
        Some(Diagnosis::new(
            format!(
                "the publication {name} contains {first}{more} in addition to the outbox, and those rows would \
                 not be published"
            ),
            remedy,
        ))
    }

    /// Returns the tables that inherit from `table` and are not published, and the statement that adds them.
    pub fn unpublished_children(&self, table: &TableFacts) -> Option<Diagnosis> {
        let is_missing = |child: &&RelationName| !self.publishes(child) && !self.all_tables;
        let missing: Vec<String> = table.children.iter().filter(is_missing).map(RelationName::sql).collect();
        let name = quote_ident(&self.name);
        let filter = self.row_filter().map(filter_clause).unwrap_or_default();
        let add: Vec<String> = missing.iter().map(|child| format!("ADD TABLE ONLY {child}{filter}")).collect();
        let list = missing.join(", ");
        (!add.is_empty()).then(|| Diagnosis::new(format!("not in {name}: {list}"), alter_locked(&name, &list, &add)))
    }

    /// Returns whether it publishes the rows of this relative of the table.
    pub fn publishes(&self, relative: &RelationName) -> bool {
        self.published.iter().any(|table| table.schema == relative.schema && table.name == relative.name)
    }

    /// Returns which migrations of the table Postgres refuses because of this publication.
    pub fn blocked_migrations(&self) -> Option<&'static str> {
        match (self.has_column_list, self.row_filter()) {
            (true, _) => {
                Some("Postgres refuses to change the type of a column in the publication's column list, or to drop it")
            }
            (false, Some(_)) => {
                Some("Postgres refuses to change the type of a column in the publication's row filter, or to drop it")
            }
            (false, None) => None,
        }
    }

    /// Returns a diagnosis if a relay must not stream `table` through it.
    pub fn problem(&self, table: &TableFacts) -> Option<Diagnosis> {
        if let problem @ Some(_) = self.ancestor_problem(table) {
            return problem;
        }
        let name = quote_ident(&self.name);
        let table = table.sql();
        if !self.covers() {
            let add = alter_locked(&name, &table, &[format!("ADD TABLE {table}")]);
            return Some(Diagnosis::new(
                format!("the publication {name} does not contain the table {table}, so its rows are not in the stream"),
                format!("run `walpost setup`, or run this as the publication's owner: {add}"),
            ));
        }
        if !self.inserts {
            let remedy = format!("alter publication {name} set (publish = 'insert')");
            return Some(Diagnosis::new(format!("the publication {name} does not publish inserts"), remedy));
        }
        self.updates_problem()
    }

    /// Returns a diagnosis if it sends the rows of `table` as those of an ancestor, among the rows of other partitions.
    pub fn ancestor_problem(&self, table: &TableFacts) -> Option<Diagnosis> {
        let is_listed = |ancestor: &RelationName| self.tables.iter().any(|listed| listed.sql() == ancestor.sql());
        let ancestor = table.ancestors.iter().find(|it| self.via_root && (self.publishes(it) || is_listed(it)))?.sql();
        let (name, table) = (quote_ident(&self.name), table.sql());
        Some(Diagnosis::new(
            format!("the publication {name} sends the rows of {table} as rows of its ancestor {ancestor}"),
            format!(
                "run ALTER PUBLICATION {name} DROP TABLE {ancestor}, and try again. If all rows of {ancestor} are \
                 events, name that table in the settings instead"
            ),
        ))
    }

    /// Returns a diagnosis if `table` cannot share it with other tables. With several tables, each row's table is
    /// identified by name, and the fingerprint covers only the tables that the publication lists.
    pub fn sharing_problem(&self, table: &TableFacts) -> Option<Diagnosis> {
        let name = quote_ident(&self.name);
        let sql = table.sql();
        if !self.in_itself {
            return Some(Diagnosis::new(
                format!(
                    "the publication {name} includes {sql} without listing it, which is not sufficient for a relay \
                     with several tables"
                ),
                "give walpost its own publication: set postgres.publication to a new name, then run `walpost setup`",
            ));
        }
        if table.kind == RelationKind::Partitioned && !self.via_root {
            return Some(Diagnosis::new(
                format!(
                    "the rows of {sql} are streamed under the names of its partitions, so walpost cannot tell which \
                     table they belong to"
                ),
                format!(
                    "let a relay for only this table catch up, stop it, run ALTER PUBLICATION {name} SET \
                     (publish_via_partition_root = true), then walpost setup --accept-gap (no row is missed), and \
                     start this relay"
                ),
            ));
        }
        let reason = format!("other tables inherit from {sql}, and their rows are streamed under their own names");
        (!table.children.is_empty()).then(|| Diagnosis::new(reason, "give this table its own relay and slot"))
    }

    /// Returns whether it contains only this table. An empty publication also qualifies, because the table may have
    /// been dropped.
    pub fn is_only_for(&self, name: &TableName) -> bool {
        !self.all_tables && !self.in_schema && self.tables.iter().all(|table| name.is(&table.schema, &table.name))
    }

    /// Returns the operations other than inserts that it publishes.
    pub fn surplus_operations(&self) -> Vec<&'static str> {
        let NonInsertOperations { updates, deletes, truncates } = self.other_operations;
        let operations = [(updates, "update"), (deletes, "delete"), (truncates, "truncate")];
        operations.into_iter().filter_map(|(published, name)| published.then_some(name)).collect()
    }
}

/// Reads the publication as it relates to `table`. Returns `None` if it does not exist.
pub async fn publication(
    client: &Client,
    version: u32,
    name: &str,
    table: Option<&TableFacts>,
) -> Result<Option<PublicationFacts>, QueryError> {
    let in_schema = if version >= COLUMN_LISTS { statement!(catalog, publication_in_schema) } else { "false" };
    let statement = statement!(catalog, publication).replace("{in_schema}", in_schema);
    let (schema, relation, oid) = table.map_or(("", "", 0), |t| (t.schema.as_str(), t.name.as_str(), t.oid));
    query::read(client, "the publication").recurring().json(&statement, &[&name, &schema, &relation, &oid]).await
}
