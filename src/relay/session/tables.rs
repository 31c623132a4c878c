//! The outbox tables whose rows a session expects, under their current names.

use crate::catalog::{TableFacts, row_moves};
use crate::config::Config;
use crate::names::TableName;
use crate::pgoutput::Relation;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::store::take_over::TakeOver;
use crate::units::Lsn;

mod mappings;
pub(super) mod row_mapper;

pub use mappings::StreamMappings;

/// An outbox table under its current name.
#[derive(Clone, Debug)]
pub struct KnownTable {
    pub oid: u32,
    pub name: TableName,
    /// See [`TableFacts::moving_columns`].
    pub moving_columns: Vec<String>,
    /// See [`row_moves::new_rows_are_marked`].
    pub new_rows_are_marked: bool,
}

impl KnownTable {
    pub fn of(table: &TableFacts) -> KnownTable {
        KnownTable {
            oid: table.oid,
            name: table.table_name(),
            moving_columns: table.moving_columns.clone(),
            new_rows_are_marked: row_moves::new_rows_are_marked(table),
        }
    }
}

/// The tables whose rows the stream may contain, beginning with `postgres.table`.
#[derive(Clone, Debug)]
pub struct KnownTables {
    pub tables: Vec<KnownTable>,
    /// Whether rows under any other name also belong to the first table. These come from its partitions, or from before
    /// it was renamed. The publication contains no other table.
    pub any_name: bool,
    /// The tables whose earlier rows were published before a takeover had finished, each with the position at which the
    /// relay's rows begin. The latest position comes first.
    pub taken_over: Vec<(Lsn, u32)>,
}

impl KnownTables {
    /// The tables of a relay that has inspected `tables`, and those that were dropped, whose rows may still be in the
    /// WAL.
    pub fn of(config: &Config, tables: &[TableFacts]) -> KnownTables {
        let dropped = config.additional_tables.iter().filter_map(|table| {
            let oid = table.dropped_oid?;
            let name = TableName::parse(&table.name).ok()?;
            Some(KnownTable { oid, name, moving_columns: Vec::new(), new_rows_are_marked: false })
        });
        let tables: Vec<KnownTable> = tables.iter().map(KnownTable::of).chain(dropped).collect();
        KnownTables { any_name: tables.len() == 1, tables, taken_over: Vec::new() }
    }

    /// Adds the positions at which the tables were taken over.
    pub fn after(mut self, take_over: &TakeOver) -> KnownTables {
        self.taken_over = self.tables.iter().map(|table| (take_over.resumes_at(table.oid), table.oid)).collect();
        self.taken_over.sort_unstable_by(|a, b| b.cmp(a));
        self
    }

    /// Returns whether a row that committed at this position was published before its table was taken over.
    pub(super) fn precedes_take_over(&self, relation: &Relation, commit_lsn: Lsn) -> bool {
        let only_table = || self.tables.first().filter(|_| self.any_name && relation.oid != MESSAGES_OID);
        let mut later = self.taken_over.iter().take_while(|(position, _)| commit_lsn < *position);
        later.any(|(_, oid)| self.find(relation).or_else(only_table).is_some_and(|table| table.oid == *oid))
    }

    /// Returns the current name of the relation's table, or None if the table is unknown.
    pub fn called(&self, relation: &Relation) -> Option<TableName> {
        self.find(relation).map(|table| table.name.clone())
    }

    fn find(&self, relation: &Relation) -> Option<&KnownTable> {
        let by_oid = self.tables.iter().find(|table| table.oid == relation.oid);
        by_oid.or_else(|| self.tables.iter().find(|table| table.name.is(&relation.schema, &relation.name)))
    }

    fn contains(&self, relation: &Relation) -> bool {
        relation.oid == MESSAGES_OID || self.any_name || self.find(relation).is_some()
    }
}
