//! Finds the table and the mapping of each streamed row, and binds the router to them. The relay and `walpost tail` both
//! use it, so that they agree on which rows become records.

use std::sync::Arc;

use super::KnownTables;
use crate::catalog::row_moves;
use crate::config::{Config, OnPoison};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{MARK, Mapping, MappingError};
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::{Relation, Row, Value};
use crate::units::Lsn;

/// The maximum number of cached mappings. Rows can alternate between this many relations without a mapping being
/// rebuilt.
const MAPPED_MAX: usize = 65;

/// One definition of a table, with the mapping of its columns.
struct MappedTable {
    relation: Arc<Relation>,
    mapping: Mapping,
    /// If rows can move between partitions, the column that only a moved row has set: see [`row_moves`].
    mark: Option<usize>,
}

/// The mappings of the relations in one stream.
pub struct StreamMappings {
    pub known: KnownTables,
    /// The mappings of tables, partitions and logical messages. The last one belongs to the latest row.
    mapped: Vec<MappedTable>,
    warned_of_moves: bool,
}

impl StreamMappings {
    pub fn new(known: KnownTables) -> StreamMappings {
        StreamMappings { known, mapped: Vec::new(), warned_of_moves: false }
    }

    /// Returns the mapping of a row that has passed [`StreamMappings::renamed`], or None if the row is not an event.
    /// Fails if the row's table is not configured or does not match the settings.
    #[inline]
    pub fn of(
        &mut self,
        row: &Row,
        commit_lsn: Lsn,
        config: &Config,
        router: &mut Router,
    ) -> Result<Option<&Mapping>, Diagnosis> {
        if !self.is_current(row) {
            self.switch_to(&row.relation, commit_lsn, config, router)?;
        }
        let Some(MappedTable { mapping, mark, .. }) = self.mapped.last() else { return Ok(None) };
        if mark.is_some_and(|mark| matches!(row.values.get(mark), Some(Value::Text(_)))) {
            // An UPDATE moved the row to this partition. It was already published when it was inserted.
            if !std::mem::replace(&mut self.warned_of_moves, true) {
                tracing::warn!(
                    "a row of {}.{} is not published because its {MARK} is set, which identifies a row that an UPDATE \
                     has moved to another partition; if the application sets {MARK} in new rows, give the column a \
                     default and restart walpost",
                    row.relation.schema,
                    row.relation.name
                );
            }
            return Ok(None);
        }
        Ok(Some(mapping))
    }

    /// Returns the policy for a row for which [`StreamMappings::of`] has failed, given the effective `on_poison`.
    pub fn bad_table_policy(&self, row: &Row, config: &Config, on_poison: OnPoison) -> OnPoison {
        match (self.known.contains(&row.relation), on_poison) {
            (true, OnPoison::Park) if !config.additional_tables.is_empty() => OnPoison::Park,
            (false, OnPoison::Skip) => OnPoison::Skip,
            _ => OnPoison::Stop,
        }
    }

    fn is_current(&self, row: &Row) -> bool {
        self.mapped.last().is_some_and(|table| Arc::ptr_eq(&table.relation, &row.relation))
    }

    /// Returns the row with its table's current name, which the settings use, or None if it already has that name.
    #[inline]
    pub fn renamed(&self, row: &Row, config: &Config) -> Option<Row> {
        if config.additional_tables.is_empty() || self.is_current(row) {
            return None;
        }
        let Relation { oid, schema, name, columns } = &*row.relation;
        let table = self.known.find(&row.relation).filter(|table| !table.name.is(schema, name))?;
        let TableName { schema, name } = table.name.clone();
        let relation = Relation { oid: *oid, schema: schema.unwrap_or_default(), name, columns: columns.clone() };
        let mapped = self.mapped.iter().map(|table| &table.relation).find(|mapped| ***mapped == relation);
        Some(Row { relation: mapped.cloned().unwrap_or_else(|| Arc::new(relation)), ..row.clone() })
    }

    fn switch_to(
        &mut self,
        to: &Arc<Relation>,
        commit_lsn: Lsn,
        config: &Config,
        router: &mut Router,
    ) -> Result<(), Diagnosis> {
        if let Some(index) = self.mapped.iter().position(|table| Arc::ptr_eq(&table.relation, to)) {
            let last = self.mapped.len() - 1;
            self.mapped.swap(index, last);
        } else {
            let table = self.map(to, commit_lsn, config, router)?;
            // Drops the mapping from before a change of the table.
            self.mapped.retain(|table| table.relation.oid != to.oid);
            self.mapped.push(table);
            self.mapped.drain(..self.mapped.len().saturating_sub(MAPPED_MAX));
        }
        Ok(())
    }

    fn map(
        &self,
        relation: &Arc<Relation>,
        commit_lsn: Lsn,
        config: &Config,
        router: &mut Router,
    ) -> Result<MappedTable, Diagnosis> {
        let name = format!("{}.{}", relation.schema, relation.name);
        if !self.known.contains(relation) {
            return Err(Diagnosis {
                reason: format!("rows of {name} are in the publication, but that table is not configured"),
                remedy: format!(
                    "if it is an outbox, name it in the settings ([tables.\"{name}\"]) and restart walpost; if it was \
                     dropped, stop walpost, skip its rows with WALPOST_ON_POISON=skip walpost run --until-caught-up, \
                     and start it again as before"
                ),
            });
        }
        let unreadable = |error: MappingError| Diagnosis {
            reason: format!(
                "the columns of {name} cannot be read as an outbox, starting with the transaction at {}: {}",
                commit_lsn,
                error.on_one_line()
            ),
            remedy:
                "set the column names (columns.*) so that they match the table as it was when the row was written, \
                     and restart walpost; a setting may list several names"
                    .to_owned(),
        };
        let mapping = Mapping::of_stream(relation, config).map_err(unreadable)?;
        router.bind(relation, &mapping).map_err(unreadable)?;
        tracing::info!(table = name, "rows of {name} are read with its current columns");
        if !mapping.lacking().is_empty() {
            let columns = mapping.lacking().join(", ");
            tracing::warn!(
                "rows of {name} do not contain {columns}, so those values are treated as NULL. This is expected for \
                 rows from before a column was added; if a column was renamed, list both names in its setting \
                 (docs/tables.md)"
            );
        }
        let config = &*config.of_table(&relation.schema, &relation.name);
        let known = self.known.find(relation).or(self.known.tables.first().filter(|_| self.known.any_name));
        let moving = row_moves::moving_columns_of(known.map_or(&[], |table| &table.moving_columns), config, &mapping);
        let identifies_moves = !moving.is_empty() && !known.is_some_and(|table| table.new_rows_are_marked);
        let mark = relation.columns.iter().position(|column| column.name == MARK).filter(|_| identifies_moves);
        if mark.is_none() && !moving.is_empty() || moving.iter().any(|column| *column != MARK) {
            let moving = moving.join(", ");
            tracing::warn!(
                "an UPDATE that changes {moving} moves a row of {name} to another partition, and the row is published \
                 again unless the publication has the column {MARK} and that column is set; `walpost doctor` shows the \
                 remedy"
            );
        }
        Ok(MappedTable { relation: relation.clone(), mapping, mark })
    }
}
