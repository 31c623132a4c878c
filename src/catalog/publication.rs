//! Reads the publication, and checks that it sends every row of a table and nothing that would be mistaken for one.

use serde::Deserialize;

use super::setup_plan::{alter_locked, filter_clause};
use super::{COLUMN_LISTS, RelationKind, RelationName, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::names::{TableName, quote_ident};
use crate::postgres::{Client, QueryError, query};

/// A publication, and whether and how it carries our table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct PublicationFacts {
    pub oid: u32,
    pub name: String,
    pub owner: String,
    /// The role may alter it.
    pub owned: bool,
    pub all_tables: bool,
    pub inserts: bool,
    pub other_operations: NonInsertOperations,
    pub via_root: bool,
    /// The table itself is in it.
    pub in_itself: bool,
    /// A partitioned table above it is in it.
    pub in_ancestor: bool,
    /// Its schema is in it (15+).
    pub in_schema: bool,
    /// The table's entry lists columns, which Postgres then refuses to alter or drop.
    pub has_column_list: bool,
    /// Up to 50 of the tables that it names.
    pub tables: Vec<RelationName>,
    /// Of our table and its relatives, those whose rows are published.
    pub published: Vec<PublishedTable>,
    /// Up to 100 of the tables that it carries and that are no relatives of ours: their rows would come with ours.
    pub other_tables: Vec<RelationName>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct PublishedTable {
    pub schema: String,
    pub name: String,
    /// The published columns (15+).
    pub columns: Option<Vec<String>>,
    pub row_filter: Option<String>,
}

/// What a publication sends besides inserts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct NonInsertOperations {
    pub updates: bool,
    pub deletes: bool,
    pub truncates: bool,
}

impl PublicationFacts {
    /// As setup creates it, before tables are added.
    pub fn empty(name: &str) -> PublicationFacts {
        PublicationFacts { name: name.to_owned(), owned: true, inserts: true, via_root: true, ..Default::default() }
    }

    /// Without the relay's other tables, which belong in it.
    pub fn knowing(mut self, others: &[TableName]) -> PublicationFacts {
        let is_known = |table: &RelationName| others.iter().any(|known| known.is(&table.schema, &table.name));
        self.other_tables.retain(|table| !is_known(table));
        self.tables.retain(|table| !is_known(table));
        self
    }

    /// Whether every row of the table comes through it: itself, through a table above it, its schema, or all tables.
    pub fn covers(&self) -> bool {
        self.in_itself || self.in_ancestor || self.in_schema || self.all_tables
    }

    /// Those of `columns` that it leaves out.
    pub fn without<'a>(&self, columns: &'a [String]) -> Vec<&'a str> {
        let published = |column: &String| {
            self.published.iter().all(|table| table.columns.as_ref().is_none_or(|listed| listed.contains(column)))
        };
        columns.iter().filter(|column| !published(column)).map(String::as_str).collect()
    }

    /// A condition on rows, where it has one for our table.
    pub fn row_filter(&self) -> Option<&str> {
        self.published.iter().find_map(|table| table.row_filter.as_deref())
    }

    /// Why what it sends would be misunderstood, and the way out.
    pub fn unusable(&self) -> Option<Diagnosis> {
        let name = quote_ident(&self.name);
        if let (Some(filter), true) = (self.row_filter(), self.other_operations.updates) {
            return Some(Diagnosis::new(
                format!(
                    "the publication {name} publishes updates and passes only rows for which {filter}: Postgres sends an UPDATE after which a row \
                     passes as an INSERT, and it would be published as a new event"
                ),
                format!(
                    "stop the relay and run ALTER PUBLICATION {name} SET (publish = 'insert'), then `walpost setup`, or `walpost recover` if a \
                     relay has streamed before; a row is then published if it passes when it is inserted. If something else reads that publication, \
                     set postgres.publication to a new name instead"
                ),
            ));
        }
        let names: Vec<String> = self.other_tables.iter().map(RelationName::sql).collect();
        let (first, more) = (names.first()?, if names.len() > 1 { " and others" } else { "" });
        let mut remedy =
            "give this outbox a publication and a slot of its own: set postgres.publication and postgres.slot to new \
                          names, then run `walpost setup`"
                .to_owned();
        if self.other_tables.iter().all(|other| self.tables.contains(other)) {
            let drop = format!("ALTER PUBLICATION {name} DROP TABLE {}", names.join(", "));
            remedy = format!(
                "if {first} is a former outbox that is no longer written to, run {drop} and try again; otherwise {remedy}"
            );
        }
        Some(Diagnosis::new(
            format!(
                "the publication {name} carries {first}{more} beside the outbox: their rows would come with its rows, and \
                 nothing but the publication tells them apart"
            ),
            remedy,
        ))
    }

    /// Returns the tables that inherit from `table` and are not published, and the statement that adds them.
    pub fn unpublished_children(&self, table: &TableFacts) -> Option<Diagnosis> {
        let is_missing = |child: &&RelationName| !self.publishes(child) && !self.all_tables;
        let missing: Vec<String> = table.children.iter().filter(is_missing).map(RelationName::sql).collect();
        let (name, filter) = (quote_ident(&self.name), self.row_filter().map(filter_clause).unwrap_or_default());
        let add: Vec<String> = missing.iter().map(|child| format!("ADD TABLE ONLY {child}{filter}")).collect();
        let list = missing.join(", ");
        (!add.is_empty()).then(|| Diagnosis::new(format!("not in {name}: {list}"), alter_locked(&name, &list, &add)))
    }

    /// Whether it carries the rows of this relative of the table.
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

    /// Why a relay must not stream `table` through it.
    pub fn problem(&self, table: &TableFacts) -> Option<Diagnosis> {
        let (name, table) = (quote_ident(&self.name), table.sql());
        if !self.covers() {
            let add = alter_locked(&name, &table, &[format!("ADD TABLE {table}")]);
            return Some(Diagnosis::new(
                format!("the publication {name} does not carry the table {table}: its rows are not in the stream"),
                format!("run `walpost setup`, or as its owner: {add}"),
            ));
        }
        if !self.inserts {
            let remedy = format!("alter publication {name} set (publish = 'insert')");
            return Some(Diagnosis::new(format!("the publication {name} does not publish inserts"), remedy));
        }
        self.unusable()
    }

    /// Why `table` cannot share it with other tables. Each row's table is then identified by name, and the fingerprint covers only the
    /// tables that the publication names.
    pub fn sharing_problem(&self, table: &TableFacts) -> Option<Diagnosis> {
        let (name, sql) = (quote_ident(&self.name), table.sql());
        if !self.in_itself {
            return Some(Diagnosis::new(
                format!(
                    "the publication {name} carries {sql} without naming it, which is not enough among several tables"
                ),
                "give walpost a publication of its own: set postgres.publication to a new name, then run `walpost setup`",
            ));
        }
        if table.kind == RelationKind::Partitioned && !self.via_root {
            return Some(Diagnosis::new(
                format!("the rows of {sql} come under the names of its partitions, and could belong to any table"),
                format!(
                    "let a relay of only this table catch up, stop it, run ALTER PUBLICATION {name} SET (publish_via_partition_root = true), \
                     then walpost setup --accept-gap (no row is missed), and start this one"
                ),
            ));
        }
        let reason = format!("other tables inherit from {sql}, and their rows come under their own names");
        (!table.children.is_empty()).then(|| Diagnosis::new(reason, "give this table a relay and a slot of its own"))
    }

    /// Whether it holds this table and nothing else. The table may be renamed or gone by now: no table is as good.
    pub fn is_only_for(&self, name: &TableName) -> bool {
        !self.all_tables && !self.in_schema && self.tables.iter().all(|table| name.is(&table.schema, &table.name))
    }

    /// The operations besides inserts that it publishes.
    pub fn surplus_operations(&self) -> Vec<&'static str> {
        let NonInsertOperations { updates, deletes, truncates } = self.other_operations;
        let operations = [(updates, "update"), (deletes, "delete"), (truncates, "truncate")];
        operations.into_iter().filter_map(|(published, name)| published.then_some(name)).collect()
    }
}

/// Reads the publication as it relates to `table`. None: it does not exist.
pub async fn publication(
    client: &Client,
    version: u32,
    name: &str,
    table: Option<&TableFacts>,
) -> Result<Option<PublicationFacts>, QueryError> {
    let in_schema = if version >= COLUMN_LISTS { statement!(catalog, publication_in_schema) } else { "false" };
    let statement = statement!(catalog, publication).replace("{in_schema}", in_schema);
    let (schema, relation, oid) = table.map_or(("", "", 0), |t| (t.schema.as_str(), t.name.as_str(), t.oid));
    query::read(client, "the publication").json(&statement, &[&name, &schema, &relation, &oid]).await
}
