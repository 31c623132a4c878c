//! Combines the user's [`Settings`] with their tables. An [`Outbox`] stands for all tables of a relay, and a [`Table`]
//! for one of them. Both dereference to the settings that all tables share, but neither converts to the other.

use std::ops::Deref;
use std::sync::Arc;

use super::{ListedTable, Settings, TableList, TableSettings, TableState};
use crate::names::TableName;

/// The two kinds of outbox. Each method names one way in which they differ, because their stored data or their released
/// behavior does. In every other respect, a single table is a list of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutboxKind {
    /// The settings name one table.
    Single,
    /// The settings have several tables or a pattern.
    List,
}

impl OutboxKind {
    /// Returns whether tables can join, leave and be renamed. They are then followed by their OIDs and their entries in
    /// the publication, and the checkpoint's fingerprint moves with them. A single table is found by its name, and any
    /// change of it or of its entry is a gap.
    pub fn tables_can_change(self) -> bool {
        self == OutboxKind::List
    }

    /// Returns whether the table must exist, and is set up together with the publication. A list can be empty, and its
    /// tables are added one by one.
    pub fn requires_its_table(self) -> bool {
        self == OutboxKind::Single
    }

    /// Returns whether rows must be told apart by their tables. Each table then needs its own message ids, a parked row
    /// stores its table, and a table that does not match its settings is parked instead of stopping the relay.
    pub fn separates_tables(self) -> bool {
        self == OutboxKind::List
    }
}

/// The settings with the list of their tables. A clone copies neither.
#[derive(Clone, Debug)]
pub struct Outbox {
    settings: Arc<Settings>,
    pub list: TableList,
}

/// One table of an [`Outbox`].
#[derive(Clone, Debug)]
pub struct Table {
    pub outbox: Outbox,
    /// The settings of the table's entry, with the table's own name and its stored definition.
    pub own: TableSettings,
    pub listed: Arc<ListedTable>,
}

impl Deref for Outbox {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

impl Deref for Table {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.outbox
    }
}

impl Outbox {
    /// Returns the outbox as the settings declare it, with no matches of patterns and no stored definitions. That is
    /// enough to find its slots and to validate it. To read its rows, use `state::definition::apply` instead.
    pub fn declared(settings: &Settings) -> Outbox {
        Outbox { list: TableList::new(settings), settings: Arc::new(settings.clone()) }
    }

    pub fn kind(&self) -> OutboxKind {
        if self.sections.is_empty() && !self.list.is_pattern(0) { OutboxKind::Single } else { OutboxKind::List }
    }

    pub fn settings(&self) -> Arc<Settings> {
        self.settings.clone()
    }

    /// Returns a copy in which some of the shared settings are changed. The tables stay as they are.
    pub fn with_settings(&self, change: impl FnOnce(&mut Settings)) -> Outbox {
        let mut outbox = self.clone();
        change(Arc::make_mut(&mut outbox.settings));
        outbox
    }

    /// Returns a copy that ignores the setting `shard`.
    pub fn with_all_shards(&self) -> Outbox {
        self.with_settings(|settings| settings.shard = None)
    }

    pub fn with_list(&self, list: TableList) -> Outbox {
        Outbox { settings: self.settings(), list }
    }

    pub fn for_table(&self, listed: &Arc<ListedTable>) -> Table {
        let entry = self.list.entries()[listed.entry].settings.clone();
        let row_filter = listed.columns.known.with_new_names(&entry.row_filter);
        let own = TableSettings { name: self.list.label(listed), columns: listed.columns.clone(), row_filter, ..entry };
        Table { outbox: self.clone(), own, listed: listed.clone() }
    }

    /// Returns the table that an entry describes, without a stored definition.
    pub fn for_entry(&self, entry: usize) -> Table {
        self.for_table(&Arc::new(self.list.table(entry, 0, self.list.entries()[entry].pattern.literal())))
    }

    /// Returns the table of an outbox whose settings name exactly one.
    pub fn only_table(&self) -> Option<Table> {
        (self.kind() == OutboxKind::Single).then(|| self.reference_table())
    }

    /// Returns the first served table, or else `postgres.table`, for what needs any one table, such as the inspection of
    /// the slot. Anything that concerns each table of a list needs [`Outbox::tables`] instead.
    pub fn reference_table(&self) -> Table {
        let first = self.list.tables().iter().find(|table| table.state == TableState::Served);
        first.map_or_else(|| self.for_entry(0), |table| self.for_table(table))
    }

    /// Returns the tables whose rows belong in the stream.
    pub fn tables(&self) -> Vec<Table> {
        self.tables_where(|table| table.state == TableState::Served)
    }

    /// Like [`Outbox::tables`], but includes the tables that are waiting to join.
    pub fn existing_tables(&self) -> Vec<Table> {
        self.tables_where(|table| matches!(table.state, TableState::Served | TableState::Waiting(_)))
    }

    /// Returns one served table of each entry, for checks that would cost too much for every match of a pattern.
    pub fn sample_tables(&self) -> Vec<Table> {
        let mut last = None;
        self.tables_where(|table| table.state == TableState::Served && last.replace(table.entry) != Some(table.entry))
    }

    pub fn tables_where(&self, mut wanted: impl FnMut(&ListedTable) -> bool) -> Vec<Table> {
        self.list.tables().iter().filter(|table| wanted(table)).map(|table| self.for_table(table)).collect()
    }

    /// Returns the table with this name, or `postgres.table` if no entry selects it.
    pub fn of_table(&self, schema: &str, name: &str) -> Table {
        let entry = self.list.entry_of(schema, name);
        let is_main = entry.is_none() && !self.list.is_pattern(0);
        let main = || self.list.tables().iter().find(|table| is_main && table.entry == 0);
        match self.list.with_name(schema, name).or_else(main) {
            Some(table) => self.for_table(table),
            None => self.for_entry(entry.unwrap_or(0)),
        }
    }

    /// Returns the table of a streamed row. A match of a pattern gets the name that the row has, so that a later
    /// renaming does not change the row's topic.
    pub fn of_row(&self, oid: u32, schema: &str, name: &str) -> Table {
        let mut table = self.list.with_oid(oid).map_or_else(|| self.of_table(schema, name), |it| self.for_table(it));
        if table.is_pattern_match() {
            table.own.columns.stored.table = Some(TableName::qualified(schema, name));
        }
        table
    }

    /// Returns the table that the user names on the command line.
    pub fn named(&self, name: &str) -> Option<Table> {
        let wanted = TableName::parse(name).ok()?;
        self.existing_tables().into_iter().find(|table| {
            table.own.columns.stored.table.as_ref() == Some(&wanted)
                || TableName::parse(&table.own.name).is_ok_and(|name| name == wanted)
        })
    }
}

impl Table {
    pub fn is_pattern_match(&self) -> bool {
        self.outbox.list.is_pattern(self.listed.entry)
    }

    /// Returns whether the relay's stored settings prune this table.
    pub fn is_pruned_by_relay(&self) -> bool {
        self.record_settings.comparison.iter().flat_map(|it| &it.pruned).any(|name| name == self.entry_name())
    }

    /// Returns the name or the pattern of the table's entry.
    pub fn entry_name(&self) -> &str {
        &self.outbox.list.entries()[self.listed.entry].settings.name
    }
}
