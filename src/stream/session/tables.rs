//! Decides which streamed rows are events. These are the logical messages, and the rows of the configured tables and of
//! their partitions and children. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use crate::config::{Outbox, table_section};
use crate::database::catalog::lineage::{Lineage, TableParts};
use crate::database::catalog::{InspectedTable, TableFacts, row_moves, scheduled};
use crate::database::encoding::tables::CARRIER;
use crate::database::state::table_list::some_of;
use crate::names::TableName;
use crate::pgoutput::Relation;
use crate::pgoutput::decoder::Partition;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::stream::fate::RowOrigin;
use crate::units::Lsn;

mod mappings;

pub(crate) use mappings::Admission;
pub use mappings::StreamMappings;

/// What the rows of a streamed relation are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    Event,
    /// The rows belong to no configured table.
    Foreign,
    /// Some of the rows are events, which Postgres sends as rows of a published ancestor of their table.
    Mixed,
    /// The answer depends on the [`Lineage`] of the relation with this OID, which [`KnownTables::learn`] takes.
    Unknown(u32),
}

/// What the mapping of rows needs to know about a table, beyond its columns in the stream.
#[derive(Clone, Debug)]
struct KnownTable {
    name: TableName,
    /// See [`TableFacts::moving_columns`].
    moving_columns: Vec<String>,
    /// See [`row_moves::new_rows_are_marked`].
    new_rows_are_marked: bool,
    parts: TableParts,
    /// A row that commits after this position cannot be older than a column of the mapping.
    inspected_at: Option<Lsn>,
}

/// The configured tables, and what is known about the other relations in one stream.
#[derive(Clone, Debug)]
pub struct KnownTables {
    /// The settings with the current list of tables.
    outbox: Arc<Outbox>,
    by_oid: BTreeMap<u32, KnownTable>,
    lineages: HashMap<u32, Lineage>,
    /// The partitions whose rows have arrived under the OID of a table that is not configured, by that OID.
    partitions: HashMap<u32, Vec<Arc<Relation>>>,
    /// The foreign relations of which a warning was logged.
    warned_of: HashSet<u32>,
    /// The tables whose earlier rows were published before a takeover had finished, each with the position at which the
    /// relay's rows begin. The latest position comes first.
    taken_over: Vec<(Lsn, u32)>,
}

impl KnownTables {
    /// Describes tables whose rows all have the table's own OID.
    pub fn of<'a>(outbox: &Outbox, tables: impl IntoIterator<Item = &'a TableFacts>) -> KnownTables {
        let mut known = KnownTables {
            outbox: Arc::new(outbox.clone()),
            by_oid: BTreeMap::new(),
            lineages: HashMap::new(),
            partitions: HashMap::new(),
            warned_of: HashSet::new(),
            taken_over: Vec::new(),
        };
        for table in tables {
            known.add(table);
        }
        known
    }

    /// Describes tables as their publication streams them.
    pub fn published(outbox: &Outbox, tables: &[InspectedTable]) -> KnownTables {
        let mut known = KnownTables::of(outbox, tables.iter().map(|table| &table.facts));
        for InspectedTable { facts, publication, .. } in tables {
            let is_via_root = publication.as_ref().is_none_or(|publication| publication.via_root);
            if let Some(table) = known.by_oid.get_mut(&facts.oid) {
                table.parts = TableParts::of(facts, is_via_root);
            }
        }
        known
    }

    fn add(&mut self, table: &TableFacts) {
        let known = KnownTable {
            name: table.table_name(),
            moving_columns: table.moving_columns.clone(),
            new_rows_are_marked: row_moves::new_rows_are_marked(table),
            parts: TableParts::none(table),
            inspected_at: None,
        };
        self.by_oid.insert(table.oid, known);
    }

    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Adds the position at which the current tables were inspected.
    pub fn inspected_at(mut self, position: Lsn) -> KnownTables {
        self.by_oid.values_mut().for_each(|table| table.inspected_at = Some(position));
        self
    }

    /// Omits the rows that another relay has published. `resumes_at` returns the position from which a table's rows are
    /// walpost's, for the known tables and for `other_tables`.
    pub fn after(mut self, other_tables: &BTreeSet<u32>, resumes_at: impl Fn(u32) -> Lsn) -> KnownTables {
        let oids = self.by_oid.keys().chain(other_tables);
        self.taken_over = oids.map(|oid| (resumes_at(*oid), *oid)).collect();
        self.taken_over.sort_unstable_by(|a, b| b.cmp(a));
        self
    }

    /// Returns the origin of a row whose `kind` is decided, and that committed at this position.
    pub(super) fn origin_of(&self, relation: &Relation, kind: RowKind, commit_lsn: Lsn) -> RowOrigin {
        if self.precedes_take_over(relation, commit_lsn) {
            return RowOrigin::Delivered;
        }
        if kind == RowKind::Foreign { RowOrigin::Foreign } else { RowOrigin::Outbox }
    }

    /// Returns whether a row that committed at this position was published before its table was taken over.
    fn precedes_take_over(&self, relation: &Relation, commit_lsn: Lsn) -> bool {
        let mut later = self.taken_over.iter().take_while(|(position, _)| commit_lsn < *position);
        later.any(|(_, oid)| self.table_of(relation).unwrap_or(relation.oid) == *oid)
    }

    /// Returns the name under which the relation's rows are routed, or None if it is no configured table. That is its own
    /// name if the table's entry selects it, and otherwise the name in the list.
    pub fn called(&self, relation: &Relation) -> Option<TableName> {
        let Relation { oid, schema, name, .. } = relation;
        // A pattern may match the name of a scheduled table.
        if !self.by_oid.contains_key(oid) && scheduled::is_scheduled(relation) {
            return None;
        }
        let list = &self.outbox.list;
        let entry = list.entry_of(schema, name);
        let listed = list.with_oid(*oid).or_else(|| list.with_name(schema, name));
        if let Some(table) = listed
            && entry != Some(table.entry)
        {
            return Some(TableName::qualified(table.name.schema.as_ref().unwrap_or(schema), &table.name.name));
        }
        if entry.is_some() {
            return Some(TableName::qualified(schema, name));
        }
        // The list has no OID of a table that is found by its name.
        let (_, table) = self.by_oid.iter().find(|(own, table)| *own == oid || table.name.is(schema, name))?;
        Some(table.name.clone())
    }

    /// Returns the OID of the inspected table that is or contains a relation.
    fn table_of(&self, relation: &Relation) -> Option<u32> {
        if self.by_oid.contains_key(&relation.oid) {
            return Some(relation.oid);
        }
        let lineage = self.lineages.get(&relation.oid)?;
        self.by_oid.iter().find(|(_, table)| table.parts.include(relation, lineage)).map(|(oid, _)| *oid)
    }

    /// Decides whether the rows of a relation are events.
    #[inline]
    pub fn kind_of(&self, relation: &Relation) -> RowKind {
        let own = self.own_kind(relation);
        if own != RowKind::Foreign {
            return own;
        }
        for partition in self.partitions.get(&relation.oid).into_iter().flatten() {
            match self.own_kind(partition) {
                RowKind::Foreign => {}
                RowKind::Event | RowKind::Mixed => return RowKind::Mixed,
                RowKind::Unknown(oid) => return RowKind::Unknown(oid),
            }
        }
        RowKind::Foreign
    }

    fn own_kind(&self, relation: &Relation) -> RowKind {
        let is_event = self.table_of(relation).is_some()
            || relation.oid == MESSAGES_OID
            || (&*relation.schema, &*relation.name) == CARRIER
            || self.called(relation).is_some();
        if is_event {
            RowKind::Event
        } else if self.lineages.contains_key(&relation.oid) {
            RowKind::Foreign
        } else {
            RowKind::Unknown(relation.oid)
        }
    }

    pub fn learn(&mut self, oid: u32, lineage: Lineage) {
        self.lineages.insert(oid, lineage);
    }

    /// Handles new table definitions in the stream. One of them may show that a foreign table has become a partition.
    pub fn on_announced(&mut self) {
        let tables = &self.by_oid;
        self.lineages.retain(|_, lineage| lineage.ancestors.iter().any(|oid| tables.contains_key(oid)));
    }

    pub fn on_partition(&mut self, Partition { relation, sent_as }: Partition) {
        if !self.by_oid.contains_key(&sent_as) {
            let partitions = self.partitions.entry(sent_as).or_default();
            partitions.retain(|known| known.oid != relation.oid);
            partitions.push(relation);
        }
    }

    /// Logs once for each relation that its rows are skipped. That is expected of scheduled events.
    pub fn warn_of_foreign(&mut self, relation: &Relation) {
        if self.warned_of.insert(relation.oid) && !scheduled::is_scheduled(relation) {
            let name = some_of(&[TableName::qualified(&relation.schema, &relation.name).to_string()]);
            tracing::warn!(
                "the rows of {name} are skipped, because that table is not in the settings. If it is an outbox, add the \
                 section [{}], and its rows are published from the table. Otherwise, remove it from the publication \
                 if it is still there",
                table_section(&name)
            );
        }
    }
}

#[cfg(test)]
mod tests;
