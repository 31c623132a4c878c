//! The list of an outbox's tables.
//!
//! The settings give the *entries*, of which `postgres.table` is the first. `state::definition::apply` finds their
//! *tables* in the database.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use super::{Columns, Settings, TableSettings};
use crate::names::{TableName, TablePattern};

/// The largest number of tables that one relay serves.
pub const TABLES_MAX: usize = 2_000;

/// A name or a pattern in the settings.
#[derive(Debug)]
pub struct TableEntry {
    pub pattern: TablePattern,
    pub settings: TableSettings,
}

/// How a table relates to the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableState {
    /// The table belongs in the publication.
    Served,
    /// The table has appeared since the slot was set up. It has not joined the publication yet, or its rows were skipped.
    Waiting(TableOrigin),
    /// The settings name a table that has never existed.
    Missing,
    /// The table was dropped, or has a name that no longer matches. The stream may still contain its rows.
    Gone,
}

/// Decides what happens to the rows that a table holds when it joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableOrigin {
    /// The table did not exist at this Unix time, so none of its rows can have been published.
    New { absent_at: i64 },
    /// The table is older than its section in the settings, which has applied since this transaction.
    Named { since: i64 },
    /// Another relay may have served the table.
    Older,
    /// The table was a partition, so its rows belong to its former parent.
    Detached,
    /// The table has the name of the earlier table with this OID, and may hold a restored history.
    Replaces(u32),
}

/// A table that an entry names or matches.
#[derive(Clone, Debug)]
pub struct ListedTable {
    /// This is zero if the table is missing, or if it is found by its name, as the table of a single outbox is.
    pub oid: u32,
    pub name: TableName,
    /// The index of its entry.
    pub entry: usize,
    pub state: TableState,
    /// The entry's column settings, completed with the table's stored definition.
    pub columns: Columns,
}

impl ListedTable {
    /// Returns the table's OID. `recorded` is that of the table which has the name `postgres.table`.
    pub fn oid_or(&self, recorded: u32) -> u32 {
        if self.is_found_by_name() { recorded } else { self.oid }
    }

    /// Returns whether this stands for whichever table has the name `postgres.table`.
    pub fn is_found_by_name(&self) -> bool {
        (self.oid, self.entry, self.state) == (0, 0, TableState::Served)
    }
}

/// The entries of the settings and their tables. A clone copies neither.
#[derive(Clone, Debug, Default)]
pub struct TableList {
    entries: Arc<[TableEntry]>,
    tables: Arc<[Arc<ListedTable>]>,
    by_oid: Arc<BTreeMap<u32, usize>>,
    by_name: Arc<BTreeMap<TableName, usize>>,
    /// The tables in the publication that belong to no entry.
    pub foreign: Arc<[TableName]>,
    /// Identifies the state of the catalog in which the tables were found.
    pub digest: String,
}

impl TableList {
    /// Lists one table for each entry, under the entry's own name.
    pub(super) fn new(settings: &Settings) -> TableList {
        let entry = |settings: &TableSettings| {
            // An invalid name selects no table. It is reported when the settings are loaded.
            TableEntry { pattern: TablePattern::parse(&settings.name).unwrap_or_default(), settings: settings.clone() }
        };
        let entries = once(&settings.main).chain(settings.sections.iter()).map(entry).collect();
        let list = TableList { entries, ..TableList::default() };
        let table = |(index, entry): (usize, &TableEntry)| Arc::new(list.table(index, 0, entry.pattern.literal()));
        list.with_tables(list.entries.iter().enumerate().map(table).collect())
    }

    /// Describes a served table without its stored definition.
    pub fn table(&self, entry: usize, oid: u32, name: TableName) -> ListedTable {
        let columns = self.entries[entry].settings.columns.clone();
        ListedTable { oid, name, entry, state: TableState::Served, columns }
    }

    /// Replaces the tables. If two have the same name, the name refers to the first.
    pub fn with_tables(&self, tables: Vec<Arc<ListedTable>>) -> TableList {
        let indexed = tables.iter().enumerate().rev();
        TableList {
            by_oid: Arc::new(
                indexed.clone().filter(|(_, it)| it.oid != 0).map(|(index, it)| (it.oid, index)).collect(),
            ),
            by_name: Arc::new(indexed.map(|(index, it)| (it.name.clone(), index)).collect()),
            tables: tables.into(),
            ..self.clone()
        }
    }

    pub fn entries(&self) -> &[TableEntry] {
        &self.entries
    }

    pub fn tables(&self) -> &[Arc<ListedTable>] {
        &self.tables
    }

    pub fn with_oid(&self, oid: u32) -> Option<&Arc<ListedTable>> {
        self.tables.get(*self.by_oid.get(&oid)?)
    }

    pub fn with_name(&self, schema: &str, name: &str) -> Option<&Arc<ListedTable>> {
        self.tables.get(*self.by_name.get(&TableName::qualified(schema, name))?)
    }

    /// Returns the entry that names a table with its schema, or else the first pattern that matches it.
    pub fn entry_of(&self, schema: &str, name: &str) -> Option<usize> {
        let matching = self.entries.iter().enumerate().filter(|(_, entry)| entry.pattern.matches(schema, name));
        let usable = matching.filter(|(_, entry)| entry.pattern.exact().is_none_or(|name| name.schema.is_some()));
        usable.min_by_key(|(_, entry)| entry.pattern.exact().is_none()).map(|(index, _)| index)
    }

    pub fn is_pattern(&self, entry: usize) -> bool {
        self.entries[entry].pattern.exact().is_none()
    }

    /// Returns the name under which a table is stored and reported.
    pub fn label(&self, table: &ListedTable) -> String {
        let is_match = self.is_pattern(table.entry) && table.oid != 0;
        if is_match { table.name.to_string() } else { self.entries[table.entry].settings.name.clone() }
    }
}
