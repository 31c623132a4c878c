//! Which table a row is of, and what its columns mean. Where several tables come through the slot, one whose columns cannot be read is
//! no reason to hold up the others: its rows are parked, whole and in their order, until somebody has mended it.

use super::*;
use crate::catalog::TableFacts;
use crate::catalog::row_moves;
use crate::message::outbox::{PoisonReason, row_id};
use crate::pgoutput::Value;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::store::parking::{OrderingScope, ParkedState, Position};
use crate::table::recovery::MARK;

/// Among so many relations rows may alternate at no cost.
const OTHER_TABLES_MAX: usize = 64;

/// A table as it is called now.
#[derive(Clone, Debug)]
pub struct KnownTable {
    pub oid: u32,
    pub name: TableName,
    /// See [`TableFacts::moving_columns`].
    pub moving_columns: Vec<String>,
}

impl KnownTable {
    pub fn of(table: &TableFacts) -> KnownTable {
        KnownTable { oid: table.oid, name: table.table_name(), moving_columns: table.moving_columns.clone() }
    }
}

/// The tables whose rows are to come, `postgres.table` first.
#[derive(Clone, Debug)]
pub struct KnownTables {
    pub tables: Vec<KnownTable>,
    /// Rows of every other name are the first one's, too: those of partitions or from before it was renamed, which may be gone by
    /// now. The publication holds nothing else.
    pub any_name: bool,
}

impl KnownTables {
    /// A single one.
    pub fn only(table: &TableFacts) -> KnownTables {
        KnownTables { tables: vec![KnownTable::of(table)], any_name: true }
    }

    /// What a table is called now, which is found by its oid, or else by its name. None: it is none of them.
    pub fn called(&self, was: &Relation) -> Option<TableName> {
        let by_oid = self.tables.iter().find(|table| table.oid == was.oid);
        let found = by_oid.or_else(|| self.tables.iter().find(|table| table.name.is(&was.schema, &was.name)));
        found.map(|table| table.name.clone())
    }

    fn has(&self, relation: &Relation) -> bool {
        let is_its = |table: &KnownTable| table.oid == relation.oid || table.name.is(&relation.schema, &relation.name);
        self.any_name || self.tables.iter().any(is_its)
    }

    /// Columns by which the table of this relation is partitioned and that may be updated.
    fn moving_columns(&self, relation: &Relation) -> &[String] {
        let is_its = |table: &&KnownTable| table.oid == relation.oid || table.name.is(&relation.schema, &relation.name);
        let known = self.tables.iter().find(is_its).or(self.tables.first().filter(|_| self.any_name));
        known.map_or(&[], |table| &table.moving_columns)
    }

    /// What a relation is called now, where that is something else than when its row was written.
    fn renamed(&self, relation: &Relation) -> Option<&TableName> {
        let known = self.tables.iter().find(|table| table.oid == relation.oid).map(|table| &table.name);
        known.filter(|name| !name.is(&relation.schema, &relation.name))
    }
}

/// A table whose rows come.
pub(super) struct Table {
    pub(super) relation: Arc<Relation>,
    pub(super) mapping: Mapping,
    /// Where its rows may move to another partition, the column that only such a row has set: see [`row_moves`].
    mark: Option<usize>,
}

impl Table {
    /// Whether an UPDATE has moved this row here: it was published when it was inserted.
    pub(super) fn has_moved(&self, row: &Row) -> bool {
        self.mark.is_some_and(|mark| matches!(row.values.get(mark), Some(Value::Text(_))))
    }
}

impl<S: Wire> Session<'_, S> {
    /// The row under its table's present name, by which the settings know it. None: it has that already.
    pub(super) fn under_its_name(&mut self, row: &Row) -> Option<Row> {
        if self.lent.config.further.is_empty()
            || self.table.as_ref().is_some_and(|table| Arc::ptr_eq(&table.relation, &row.relation))
        {
            return None;
        }
        let TableName { schema, name } = self.tables.renamed(&row.relation)?.clone();
        let (schema, columns) = (schema.unwrap_or_default(), row.relation.columns.clone());
        let relation = Relation { oid: row.relation.oid, schema, name, columns };
        let known = self.table.iter().chain(&self.other_tables).map(|table| &table.relation);
        let known = known.into_iter().find(|known| ***known == relation);
        Some(Row { relation: known.cloned().unwrap_or_else(|| Arc::new(relation)), ..row.clone() })
    }

    /// Finds the table of a row, and its columns anew when it has changed. False: the row was set aside or left out, or the relay stands
    /// still.
    #[must_use]
    pub(super) fn find_table(&mut self, row: &Row, position: Position) -> bool {
        if self.parking.holds_tables() {
            let unit = OrderingScope::table(row.relation.oid);
            if self.parking.holds(&unit, position) {
                self.park_of_table(row, unit, ParkedState::Waiting, position);
                return false;
            }
        }
        let Err(stop) = self.know_table(row) else { return true };
        let (is_ours, policy) = (self.is_ours(&row.relation), self.policy());
        let reason = PoisonReason::BadTable.as_str();
        if is_ours && policy == OnPoison::Park && !self.lent.config.further.is_empty() {
            self.lent.telemetry.metrics.failed(reason);
            let standing =
                ParkedState::Parked { reason: reason.to_owned(), error: format!("{}; {}", stop.reason, stop.remedy) };
            self.park_of_table(row, OrderingScope::table(row.relation.oid), standing, position);
        } else if !is_ours && policy == OnPoison::Skip {
            self.lent.telemetry.metrics.failed(reason);
            self.lent.telemetry.metrics.messages_skipped.inc();
            let row = row_json(row);
            tracing::error!(reason, row, "skipped a row, as on_poison = \"skip\" asks: {}", stop.reason);
        } else {
            self.stop_at(stop.reason, stop.remedy);
        }
        false
    }

    fn know_table(&mut self, row: &Row) -> Result<(), Stop> {
        if self.table.as_ref().is_some_and(|table| Arc::ptr_eq(&table.relation, &row.relation)) {
            return Ok(());
        }
        if let Some(known) = self.other_tables.iter_mut().find(|table| Arc::ptr_eq(&table.relation, &row.relation)) {
            if let Some(table) = &mut self.table {
                std::mem::swap(table, known);
            }
            return Ok(());
        }
        let relation = row.relation.clone();
        let name = format!("{}.{}", relation.schema, relation.name);
        if !self.is_ours(&relation) {
            return Err(Stop {
                reason: format!("rows of {name} come through the publication, and it is none of the relay's tables"),
                remedy: format!(
                    "if it is an outbox, name it in the settings ([tables.\"{name}\"]) and restart walpost; if it is gone, stop walpost, leave \
                     its rows out with WALPOST_ON_POISON=skip walpost run --until-caught-up, and start it again as before"
                ),
            });
        }
        let stop = |error: crate::message::outbox::MappingError| Stop {
            reason: format!(
                "the columns of {name} cannot be read as an outbox: {error}; the first such row is of the transaction at {}",
                self.transaction.as_ref().map_or(Lsn::INVALID, |transaction| transaction.commit_lsn)
            ),
            remedy: "set the column names (columns.*) so that they fit the table as it was when the row was written, \
                     and restart walpost; a setting may list several names"
                .to_owned(),
        };
        let mapping = Mapping::of_stream(&relation, self.lent.config).map_err(stop)?;
        self.lent.router.bind(&relation, &mapping).map_err(stop)?;
        tracing::info!(table = name, "rows of {name} are read with its columns as they are now");
        if !mapping.lacking().is_empty() {
            let columns = mapping.lacking().join(", ");
            tracing::warn!(
                "rows of {name} that were written before the table had {columns} are published as if NULL stood there"
            );
        }
        let config = self.lent.config.of_table(&relation.schema, &relation.name);
        let moving = row_moves::moving_columns_of(self.tables.moving_columns(&relation), config, &mapping);
        let mark = relation.columns.iter().position(|column| column.name == MARK).filter(|_| !moving.is_empty());
        if mark.is_none() && !moving.is_empty() || moving.iter().any(|column| *column != MARK) {
            let moving = moving.join(", ");
            tracing::warn!(
                "an UPDATE that changes {moving} moves a row of {name} to another partition, and the row is published again unless the \
                 publication has the column {MARK} and that is set; `walpost doctor` says what to do"
            );
        }
        let oid = relation.oid;
        self.other_tables.extend(self.table.replace(Table { relation, mapping, mark }));
        // As it was before a change of the table.
        self.other_tables.retain(|table| table.relation.oid != oid);
        let surplus = self.other_tables.len().saturating_sub(OTHER_TABLES_MAX);
        self.other_tables.drain(..surplus);
        Ok(())
    }

    pub(super) fn is_ours(&self, relation: &Relation) -> bool {
        relation.oid == MESSAGES_OID || self.tables.has(relation)
    }

    /// Sets a row aside as it is, in the queue of its table.
    fn park_of_table(&mut self, row: &Row, unit: OrderingScope, standing: ParkedState, position: Position) {
        let columns = &self.lent.config.of_table(&row.relation.schema, &row.relation.name).columns;
        let message_id = row_id(row, columns).map(|id| String::from_utf8_lossy(&id).into_owned());
        if !self.park_whole(row, unit, message_id, standing, position) {
            self.stop_full(&format!("a row of {}.{}", row.relation.schema, row.relation.name));
        }
    }
}
