//! Decides whether a streamed relation is a partition or a child of a table.

use super::{RelationKind, TableFacts};
use crate::pgoutput::Relation;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};

/// The place of a relation among partitions and inheritance.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
pub struct Lineage {
    /// The OIDs of the tables of which it is a partition or a child, at any depth.
    pub ancestors: Vec<u32>,
    /// Whether it was dropped, or it or an ancestor seems to have been detached, so that its former ancestors are unknown.
    pub is_orphan: bool,
}

pub(crate) async fn read(client: &Client, oid: u32, publications: &[String]) -> Result<Lineage, QueryError> {
    Ok(query::read(client, "the table").one::<Json<_>>(statement!(catalog, lineage), &[&oid, &publications]).await?.0)
}

/// Recognizes the partitions and children of one table.
#[derive(Clone, Debug)]
pub struct TableParts {
    table_oid: u32,
    /// The table's columns, if its parts are streamed under their own OIDs. Only the columns show that an orphan was one
    /// of them.
    columns: Vec<String>,
}

impl TableParts {
    /// `is_via_root` says whether the rows of partitions are streamed as rows of the table itself.
    pub fn of(table: &TableFacts, is_via_root: bool) -> TableParts {
        let are_streamed = table.kind == RelationKind::Partitioned && !is_via_root || table.has_had_children;
        let columns = table.columns.iter().filter(|_| are_streamed).map(|column| column.name.clone());
        TableParts { table_oid: table.oid, columns: columns.collect() }
    }

    /// Describes a table whose rows all have its own OID.
    pub fn none(table: &TableFacts) -> TableParts {
        TableParts { table_oid: table.oid, columns: Vec::new() }
    }

    pub fn include(&self, relation: &Relation, lineage: &Lineage) -> bool {
        lineage.ancestors.contains(&self.table_oid) || lineage.is_orphan && self.resemble(relation)
    }

    /// A migration may have added or dropped some columns since the row was written.
    fn resemble(&self, relation: &Relation) -> bool {
        let shared = relation.columns.iter().filter(|column| self.columns.contains(&column.name));
        shared.count() * 2 > self.columns.len() && !super::scheduled::is_scheduled(relation)
    }
}
