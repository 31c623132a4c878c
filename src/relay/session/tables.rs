//! The outbox tables whose rows a session expects.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::catalog::{TableFacts, row_moves};
use crate::config::Outbox;
use crate::names::TableName;
use crate::pgoutput::Relation;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::store::take_over::TakeOver;
use crate::units::Lsn;

mod mappings;
pub(super) mod row_mapper;
mod transaction_ids;

pub use mappings::StreamMappings;

/// What the mapping of rows needs to know about a table, beyond its columns in the stream.
#[derive(Clone, Debug)]
struct KnownTable {
    name: TableName,
    /// See [`TableFacts::moving_columns`].
    moving_columns: Vec<String>,
    /// See [`row_moves::new_rows_are_marked`].
    new_rows_are_marked: bool,
}

/// The tables whose rows the stream may contain.
#[derive(Clone, Debug, Default)]
pub struct KnownTables {
    /// The settings with the current list of tables, unless they name only one.
    listed: Option<Arc<Outbox>>,
    /// If this is false, rows under any name belong to the only table. They come from its partitions, or from before it
    /// was renamed.
    shares_slot: bool,
    by_oid: BTreeMap<u32, KnownTable>,
    /// The tables whose earlier rows were published before a takeover had finished, each with the position at which the
    /// relay's rows begin. The latest position comes first.
    taken_over: Vec<(Lsn, u32)>,
}

impl KnownTables {
    pub fn of<'a>(config: &Outbox, tables: impl IntoIterator<Item = &'a TableFacts>) -> KnownTables {
        let mut known = KnownTables {
            listed: config.kind().tables_can_change().then(|| Arc::new(config.clone())),
            shares_slot: config.shares_slot(),
            ..KnownTables::default()
        };
        tables.into_iter().for_each(|table| known.add(table));
        known
    }

    fn add(&mut self, table: &TableFacts) {
        let known = KnownTable {
            name: table.table_name(),
            moving_columns: table.moving_columns.clone(),
            new_rows_are_marked: row_moves::new_rows_are_marked(table),
        };
        self.by_oid.insert(table.oid, known);
    }

    /// Returns the settings with the current list of tables, given those from the start of the session.
    pub fn settings<'a>(&'a self, at_start: &'a Outbox) -> &'a Outbox {
        self.listed.as_deref().unwrap_or(at_start)
    }

    /// Adds the positions at which the tables were taken over.
    pub fn after(mut self, take_over: &TakeOver) -> KnownTables {
        let oids = self.by_oid.keys().chain(&take_over.tables);
        self.taken_over = oids.map(|oid| (take_over.resumes_at(*oid), *oid)).collect();
        self.taken_over.sort_unstable_by(|a, b| b.cmp(a));
        self
    }

    /// Returns whether a row that committed at this position was published before its table was taken over.
    pub(super) fn precedes_take_over(&self, relation: &Relation, commit_lsn: Lsn) -> bool {
        let mut later = self.taken_over.iter().take_while(|(position, _)| commit_lsn < *position);
        later.any(|(_, oid)| relation.oid != MESSAGES_OID && self.oid_of(relation) == Some(*oid))
    }

    /// Returns the name under which the relation's rows are routed, or None if the table is unknown. That is its own name
    /// if the table's entry selects it, and otherwise the name in the list.
    pub fn called(&self, relation: &Relation) -> Option<TableName> {
        let Relation { oid, schema, name, .. } = relation;
        let Some(list) = self.listed.as_ref().map(|config| &config.list) else {
            let only = self.by_oid.iter().find(|(own, table)| *own == oid || table.name.is(schema, name));
            return only.map(|(_, table)| table.name.clone());
        };
        match list.with_oid(*oid).or_else(|| list.with_name(schema, name)) {
            Some(table) if list.entry_of(schema, name) != Some(table.entry) => {
                Some(TableName::qualified(table.name.schema.as_ref().unwrap_or(schema), &table.name.name))
            }
            _ => list.entry_of(schema, name).map(|_| TableName::qualified(schema, name)),
        }
    }

    fn oid_of(&self, relation: &Relation) -> Option<u32> {
        if self.shares_slot { Some(relation.oid) } else { self.by_oid.keys().next().copied() }
    }

    /// Returns whether the rows of a relation are events.
    pub fn contains(&self, relation: &Relation) -> bool {
        relation.oid == MESSAGES_OID || !self.shares_slot || self.called(relation).is_some()
    }
}
