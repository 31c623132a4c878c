//! The list of tables of a relay that has several or a pattern, and the complete configuration of each.
//!
//! The settings give the *entries*, of which `postgres.table` is the first. `store::definition::apply` finds their
//! *tables* in the database. All copies of a [`Config`] share one list. A relay with one named table has an empty list.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use super::{Columns, Config, TableConfig};
use crate::names::{TableName, TablePattern};

/// A recovery locks all tables in one transaction, and Postgres's default lock table has no room for many more.
pub const TABLES_MAX: usize = 2_000;

/// A name or a pattern in the settings.
#[derive(Debug)]
pub struct TableEntry {
    pub pattern: TablePattern,
    pub settings: TableConfig,
}

/// How a table relates to the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableState {
    /// The table belongs in the publication.
    Served,
    /// The table has appeared since the slot was set up, and has not joined the publication yet.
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
    /// Another relay may have served the table.
    Older,
    /// The table has the name of the earlier table with this OID, and may hold a restored history.
    Replaces(u32),
}

/// A table that an entry names or matches.
#[derive(Clone, Debug)]
pub struct ListedTable {
    /// This is zero if the table is missing or has not been looked up.
    pub oid: u32,
    pub name: TableName,
    /// The index of its entry.
    pub entry: usize,
    pub state: TableState,
    /// The entry's column settings, completed with the table's stored definition.
    pub columns: Columns,
}

/// The entries of the settings and their tables. A clone copies neither.
#[derive(Clone, Debug, Default)]
pub struct TableList {
    entries: Arc<[TableEntry]>,
    tables: Arc<[Arc<ListedTable>]>,
    by_oid: Arc<BTreeMap<u32, usize>>,
    by_name: Arc<BTreeMap<TableName, usize>>,
    /// The tables in the publication that belong to no entry.
    pub strangers: Arc<[TableName]>,
    /// Identifies the state of the catalog in which the tables were found.
    pub digest: String,
    /// If this is set, the configuration describes only this table.
    pub selected: Option<Arc<ListedTable>>,
}

impl TableList {
    pub(super) fn new(first: &Config, sections: Vec<TableConfig>) -> TableList {
        // Loading the settings reports an invalid name.
        let entry =
            |settings: TableConfig| Some(TableEntry { pattern: TablePattern::parse(&settings.name).ok()?, settings });
        let entries: Arc<[TableEntry]> = once(first.clone().into()).chain(sections).filter_map(entry).collect();
        if matches!(&*entries, [only] if only.pattern.exact().is_some()) {
            return TableList::default();
        }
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

impl Config {
    /// Returns whether the slot may carry the rows of more than one table.
    pub fn shares_slot(&self) -> bool {
        !self.list.entries.is_empty()
    }

    /// Returns whether this configuration describes one table that a pattern has matched.
    pub fn is_pattern_match(&self) -> bool {
        self.list.selected.as_ref().is_some_and(|table| self.list.is_pattern(table.entry))
    }

    /// Returns the index and the name of the selected table's entry, or else those of `postgres.table`.
    pub fn entry(&self) -> (usize, &str) {
        let index = self.list.selected.as_ref().map_or(0, |table| table.entry);
        (index, self.list.entries.get(index).map_or(&self.postgres.table, |entry| &entry.settings.name))
    }

    /// Returns the complete configuration of one table.
    pub fn for_table(&self, table: &Arc<ListedTable>) -> Config {
        let mut config = self.clone();
        self.list.entries[table.entry].settings.apply_to(&mut config);
        config.postgres.table = self.list.label(table);
        config.columns = table.columns.clone();
        config.list.selected = Some(table.clone());
        config
    }

    /// Returns the configuration that an entry gives its tables.
    pub fn for_entry(&self, entry: usize) -> Config {
        self.for_table(&Arc::new(self.list.table(entry, 0, self.list.entries[entry].pattern.literal())))
    }

    /// Replaces the list. The result has the settings of the first served table, by which commands inspect the slot.
    pub fn with_list(&self, list: TableList) -> Config {
        let first = list.tables.iter().find(|table| table.state == TableState::Served);
        let config = first.map_or_else(|| self.for_entry(0), |table| self.for_table(table));
        Config { list, ..config }
    }

    /// Returns the configuration of each table whose rows belong in the stream.
    pub fn tables(&self) -> Vec<Config> {
        self.tables_where(|table| table.state == TableState::Served)
    }

    /// Like [`Config::tables`], but includes the tables that are waiting to join.
    pub fn existing_tables(&self) -> Vec<Config> {
        self.tables_where(|table| matches!(table.state, TableState::Served | TableState::Waiting(_)))
    }

    /// Returns one served table of each entry, for checks that would cost too much for every match of a pattern.
    pub fn sample_tables(&self) -> Vec<Config> {
        let mut last = None;
        self.tables_where(|table| table.state == TableState::Served && last.replace(table.entry) != Some(table.entry))
    }

    /// Returns the configuration of each listed table that is `wanted`, or this one if it describes only one table.
    pub fn tables_where(&self, mut wanted: impl FnMut(&ListedTable) -> bool) -> Vec<Config> {
        if !self.shares_slot() || self.list.selected.is_some() {
            return vec![self.clone()];
        }
        self.list.tables.iter().filter(|table| wanted(table)).map(|table| self.for_table(table)).collect()
    }

    /// Returns the configuration of the table with this name, or that of `postgres.table` if there is no such table.
    pub(crate) fn of_table(&self, schema: &str, name: &str) -> Cow<'_, Config> {
        if !self.shares_slot() || self.list.selected.is_some() {
            return Cow::Borrowed(self);
        }
        let entry = self.list.entry_of(schema, name);
        let first = || self.list.tables.iter().find(|it| it.entry == 0 && entry.is_none() && !self.list.is_pattern(0));
        Cow::Owned(match self.list.with_name(schema, name).or_else(first) {
            Some(table) => self.for_table(table),
            None => self.for_entry(entry.unwrap_or(0)),
        })
    }

    /// Returns the configuration of the table that the user names on the command line.
    pub(crate) fn named(&self, table: &str) -> Option<Config> {
        let wanted = TableName::parse(table).ok()?;
        self.existing_tables().into_iter().find(|config| {
            config.columns.stored.table.as_ref() == Some(&wanted)
                || TableName::parse(&config.postgres.table).is_ok_and(|name| name == wanted)
        })
    }
}
