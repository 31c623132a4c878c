//! Finds the table and the mapping of each streamed row, and binds the router to them. The relay and `walpost tail` both
//! use it, so that they agree on which rows become records.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::KnownTables;
use crate::config::{OnPoison, Outbox, TABLES_MAX};
use crate::database::catalog::{TableFacts, row_moves};
use crate::database::encoding::tables::CARRIER;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{MARK, Mapping, MappingError, PublishedMark, column_bytes, has_value, is_history};
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::{Relation, Row, Value};
use crate::units::Lsn;

/// The maximum number of cached mappings. Rows can alternate between this many relations without a mapping being
/// rebuilt.
const MAPPED_MAX: usize = 2 * TABLES_MAX;
const ADMITTED: &str = "admitting a row makes its table the current one";
const MARKS_WARNING_EVERY: Duration = Duration::from_secs(600);

/// One definition of a table, with the mapping of its columns.
struct MappedTable {
    relation: Arc<Relation>,
    mapping: Mapping,
    /// If rows can move between partitions, the column that only a moved row has set: see [`row_moves`].
    mark: Option<usize>,
    /// The published mark and the position of its column, if a new row should not have it set.
    loaded_mark: Option<(usize, PublishedMark)>,
    /// The OID of the relation's table, and the index and the name of each column that has had no value so far.
    table_oid: u32,
    empty_columns: Vec<(usize, String)>,
}

/// What the published mark of a streamed row means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Event,
    /// An `UPDATE` has moved the row to another partition.
    Moved,
    /// `skip_marked_rows` excludes the row.
    Marked,
}

/// The mappings of the relations in one stream.
pub struct StreamMappings {
    pub known: KnownTables,
    /// The mapping of the latest row, and those of the other tables, partitions and logical messages by OID.
    current: Option<Box<MappedTable>>,
    others: HashMap<u32, Box<MappedTable>>,
    /// The number of rows that were inserted with the mark set, which the caller may reset.
    pub marked_rows: u64,
    warned_of_marks_at: Option<Instant>,
    warned_of_moves: bool,
    /// The tables that have appeared during the session, until their first row.
    new_tables: HashSet<u32>,
    /// The tables and the names of the columns that have got their first value in this stream.
    filled_columns: HashSet<(u32, String)>,
    /// Those of them that the caller has yet to take and store.
    pub first_values: Vec<(u32, String)>,
}

impl StreamMappings {
    pub fn new(known: KnownTables) -> StreamMappings {
        StreamMappings {
            known,
            current: None,
            others: HashMap::new(),
            marked_rows: 0,
            warned_of_marks_at: None,
            warned_of_moves: false,
            new_tables: HashSet::new(),
            filled_columns: HashSet::new(),
            first_values: Vec::new(),
        }
    }

    /// Replaces the list of tables. `changed` are those that are new or have changed.
    pub fn update(&mut self, outbox: Arc<Outbox>, changed: &[TableFacts]) {
        self.others.extend(self.current.take().map(|table| (table.relation.oid, table)));
        for table in changed {
            if !self.known.by_oid.contains_key(&table.oid) {
                self.new_tables.insert(table.oid);
            }
            self.known.add(table);
            self.others.remove(&table.oid);
        }
        self.known.by_oid.retain(|oid, _| outbox.list.with_oid(*oid).is_some());
        self.new_tables.retain(|oid| self.known.by_oid.contains_key(oid));
        self.known.outbox = outbox;
    }

    /// Returns the mapping of an event that has passed [`StreamMappings::renamed`], or None if its mark excludes it.
    /// Fails if the row's table does not match the settings.
    pub fn of(&mut self, row: &Row, commit_lsn: Lsn, router: &mut Router) -> Result<Option<&Mapping>, Diagnosis> {
        let is_event = self.admit(row, commit_lsn, router)? == Admission::Event;
        Ok(is_event.then(|| self.current()))
    }

    /// Returns the mapping of the row that was admitted last.
    #[inline]
    pub(crate) fn current(&self) -> &Mapping {
        &self.current.as_deref().expect(ADMITTED).mapping
    }

    /// Like [`StreamMappings::of`], but leaves the mapping to [`StreamMappings::current`].
    #[inline]
    pub(crate) fn admit(&mut self, row: &Row, commit_lsn: Lsn, router: &mut Router) -> Result<Admission, Diagnosis> {
        if !self.is_current(row) {
            self.switch_to(&row.relation, commit_lsn, router)?;
            self.warn_of_restore(row);
        }
        self.watch_empty_columns(row);
        let MappedTable { mark, loaded_mark, .. } = self.current.as_deref().expect(ADMITTED);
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
            return Ok(Admission::Moved);
        }
        if let Some((index, mark)) = loaded_mark
            && column_bytes(row, *index).is_some_and(|text| mark.is_set(text))
        {
            self.marked_rows += 1;
            if self.warned_of_marks_at.is_none_or(|at| at.elapsed() >= MARKS_WARNING_EVERY) {
                self.warned_of_marks_at = Some(Instant::now());
                let effect = if self.known.outbox.skip_marked_rows {
                    "skips them (skip_marked_rows)"
                } else {
                    "publishes them as new events; to skip them, set skip_marked_rows = true"
                };
                let table = TableName::qualified(&row.relation.schema, &row.relation.name);
                tracing::warn!(
                    "rows are being inserted into {table} with {} already set, as by a restore, and walpost {effect}",
                    mark.column
                );
            }
            if self.known.outbox.skip_marked_rows {
                return Ok(Admission::Marked);
            }
        }
        Ok(Admission::Event)
    }

    /// Returns whether a row for which [`StreamMappings::of`] has failed is parked, given the effective `on_poison`.
    /// Otherwise, it stops the relay.
    pub fn parks_bad_tables(&self, on_poison: OnPoison) -> bool {
        on_poison == OnPoison::Park && self.known.outbox.kind().separates_tables()
    }

    #[inline]
    fn watch_empty_columns(&mut self, row: &Row) {
        let Some(table) = self.current.as_deref_mut() else { return };
        while let Some(position) = table.empty_columns.iter().position(|(index, _)| has_value(row, *index)) {
            let column = (table.table_oid, table.empty_columns.swap_remove(position).1);
            self.filled_columns.insert(column.clone());
            self.first_values.push(column);
        }
    }

    /// A table that `pg_restore` creates can join while it is empty, and its rows are then streamed.
    fn warn_of_restore(&mut self, row: &Row) {
        if self.new_tables.remove(&row.relation.oid)
            && let Some(created_at) = self.current.as_ref().and_then(|table| table.mapping.readable(row).created_at)
            && is_history(&created_at, SystemTime::now())
        {
            tracing::warn!(
                "the first row of the new table {} is more than a day old, and is published as a new event. To restore a \
                 table without publishing its history, use pg_restore --single-transaction",
                TableName::qualified(&row.relation.schema, &row.relation.name)
            );
        }
    }

    fn is_current(&self, row: &Row) -> bool {
        self.current.as_ref().is_some_and(|table| Arc::ptr_eq(&table.relation, &row.relation))
    }

    /// Returns the row under the name of [`KnownTables::called`], or None if it already has that name. A row
    /// that a joining table has brought is unpacked.
    #[inline]
    pub fn renamed(&self, row: &Row) -> Option<Row> {
        if self.is_current(row) { None } else { self.rename(row) }
    }

    fn rename(&self, row: &Row) -> Option<Row> {
        let is_carried = (&*row.relation.schema, &*row.relation.name) == CARRIER;
        let carried =
            if is_carried { Some(Row::from_json(str::from_utf8(column_bytes(row, 1)?).ok()?)?) } else { None };
        let relation = &*carried.as_ref().unwrap_or(row).relation;
        let listed = self.known.outbox.list.with_oid(relation.oid);
        let is_other = |name: &TableName| !name.is(&relation.schema, &relation.name);
        let new_name =
            listed.filter(|table| is_other(&table.name)).and_then(|_| self.known.called(relation)).filter(is_other);
        let mut row = carried.or_else(|| new_name.as_ref().map(|_| row.clone()))?;
        if let Some(now) = new_name {
            let relation = Arc::make_mut(&mut row.relation);
            (relation.schema, relation.name) = (now.schema.unwrap_or_default(), now.name);
        }
        let mut mapped = self.current.iter().chain(self.others.get(&row.relation.oid));
        if let Some(same) = mapped.find(|table| table.relation == row.relation) {
            row.relation = same.relation.clone();
        }
        Some(row)
    }

    fn switch_to(&mut self, to: &Arc<Relation>, commit_lsn: Lsn, router: &mut Router) -> Result<(), Diagnosis> {
        self.others.extend(self.current.take().map(|table| (table.relation.oid, table)));
        // The mapping from before a change of the table is dropped.
        self.current = self.others.remove(&to.oid).filter(|table| Arc::ptr_eq(&table.relation, to));
        if self.current.is_none() {
            if self.others.len() >= MAPPED_MAX {
                self.others.clear();
            }
            self.current = Some(Box::new(self.map(to, commit_lsn, router)?));
        }
        Ok(())
    }

    fn map(&self, relation: &Arc<Relation>, commit_lsn: Lsn, router: &mut Router) -> Result<MappedTable, Diagnosis> {
        let name = format!("{}.{}", relation.schema, relation.name);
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
        let known = self.known.table_of(relation).and_then(|oid| self.known.by_oid.get(&oid));
        let inspected_at = known.and_then(|known| known.inspected_at);
        let follows_inspection = inspected_at.is_some_and(|position| commit_lsn > position);
        let mut table = self.known.outbox.of_row(relation.oid, &relation.schema, &relation.name);
        let columns = &mut table.own.columns.known;
        let table_oid = columns.table_oid;
        columns.may_be_outdated = inspected_at.is_none() || follows_inspection;
        for column in &mut columns.columns {
            if self.filled_columns.contains(&(table_oid, column.name.clone())) {
                column.has_value = Some(true);
            }
        }
        let table = &table;
        let mapping = Mapping::of_stream(relation, table).map_err(unreadable)?;
        if follows_inspection {
            mapping.require_all_columns(relation, table).map_err(unreadable)?;
        }
        router.bind(relation, &mapping).map_err(unreadable)?;
        tracing::debug!(table = name, "rows of {name} are read with its current columns");
        if !mapping.lacking().is_empty() {
            let columns = mapping.lacking().join(", ");
            tracing::warn!(
                "rows of {name} do not contain {columns}, so those values are treated as NULL. This is expected for \
                 rows from before a column was added"
            );
        }
        let moving = row_moves::moving_columns_of(known.map_or(&[], |it| &it.moving_columns), table, &mapping);
        let identifies_moves = !moving.is_empty() && !known.is_some_and(|known| known.new_rows_are_marked);
        let mark = relation.columns.iter().position(|column| column.name == MARK).filter(|_| identifies_moves);
        if mark.is_none() && !moving.is_empty() || moving.iter().any(|column| *column != MARK) {
            let moving = moving.join(", ");
            tracing::warn!(
                "an UPDATE that changes {moving} moves a row of {name} to another partition, and the row is published \
                 again unless the publication has the column {MARK} and that column is set; `walpost doctor` shows the \
                 remedy"
            );
        }
        let loaded_mark = PublishedMark::of_settings(relation, &table.own.columns)
            .unwrap_or_default()
            .filter(|it| it.column != MARK || !known.is_some_and(|known| known.new_rows_are_marked))
            .and_then(|it| Some((relation.columns.iter().position(|column| column.name == it.column)?, it)));
        let empty_columns = mapping.empty_columns(relation, table);
        Ok(MappedTable { relation: relation.clone(), mapping, mark, loaded_mark, table_oid, empty_columns })
    }
}
