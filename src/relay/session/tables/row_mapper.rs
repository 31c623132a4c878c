//! Finds the table of each streamed row, maps its columns and hands it to the publisher. If the slot carries several
//! tables, one whose columns cannot be read does not block the others: its rows are parked, whole and in order, until
//! it is fixed.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;

use super::KnownTables;
use crate::catalog::row_moves;
use crate::config::{Config, OnPoison};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{MARK, Mapping, MappingError, PoisonReason, is_ahead, row_id, row_json};
use crate::names::TableName;
use crate::pgoutput::{IgnoredChange, Relation, Row, Value};
use crate::relay::publisher::{PoisonRow, PublishObserver as _};
use crate::relay::session::StreamPublisher;
use crate::store::parked_queues::{OrderingScope, ParkingCause, StreamPosition};

/// The maximum number of cached mappings. Rows can alternate between this many relations without a mapping being
/// rebuilt.
const MAPPED_MAX: usize = 65;
const EARLY_WARNING_EVERY: Duration = Duration::from_secs(60);

/// One definition of a table, with the mapping of its columns.
struct MappedTable {
    relation: Arc<Relation>,
    mapping: Mapping,
    /// If rows can move between partitions, the column that only a moved row has set: see [`row_moves`].
    mark: Option<usize>,
}

/// Converts each streamed row to a record, with the mapping that belongs to the row's relation, and passes it to the
/// publisher.
pub(in crate::relay::session) struct RowMapper {
    pub known: KnownTables,
    epoch: u64,
    /// The mappings of tables, partitions and logical messages. The last one belongs to the latest row.
    mapped: Vec<MappedTable>,
    early_warned_at: Option<Instant>,
    warned_of_moves: bool,
}

impl RowMapper {
    pub fn new(known: KnownTables, epoch: u64) -> RowMapper {
        RowMapper { known, epoch, mapped: Vec::new(), early_warned_at: None, warned_of_moves: false }
    }

    pub fn publish(&mut self, row: &Row, position: StreamPosition, publisher: &mut StreamPublisher, now: Instant) {
        let config = publisher.config();
        let metrics = publisher.observer().metrics;
        let renamed = if config.additional_tables.is_empty() { None } else { self.renamed(row) };
        let row = renamed.as_ref().unwrap_or(row);
        if publisher.parking().queues.has_tables() {
            let OrderingScope { topic, key } = OrderingScope::table(row.relation.oid);
            if publisher.parking().queues.holds(&topic, Some(&key), position) {
                return publisher.park_with_table(row, position, id_of(row, config).as_deref(), ParkingCause::Waiting);
            }
        }
        if !self.is_current(row)
            && let Err(problem) = self.switch_to(&row.relation, position, publisher)
        {
            return self.on_bad_table(row, position, problem, publisher);
        }
        let Some(MappedTable { mapping, mark, .. }) = self.mapped.last() else { return };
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
            return metrics.ignored(IgnoredChange::Update.as_str());
        }
        let routed = match mapping.message(row) {
            Ok(ref message) => {
                if message.available_at.as_deref().is_some_and(|at| is_ahead(at, SystemTime::now())) {
                    metrics.messages_early.inc();
                    if self.early_warned_at.is_none_or(|at| now - at >= EARLY_WARNING_EVERY) {
                        self.early_warned_at = Some(now);
                        tracing::warn!(
                            "rows are published although their available_at is more than a minute in the future ({}): \
                             walpost publishes a row when it commits; write such rows when they are due",
                            message.describe()
                        );
                    }
                }
                let routed = publisher.router_mut().route(message, row, position.token(self.epoch));
                routed.map_err(|poison| PoisonRow::unroutable(message, poison))
            }
            Err(poison) => Err(PoisonRow::unreadable("its fields cannot be read".into(), id_of(row, config), poison)),
        };
        publisher.publish(row, mapping, position, routed, now);
    }

    fn is_current(&self, row: &Row) -> bool {
        self.mapped.last().is_some_and(|table| Arc::ptr_eq(&table.relation, &row.relation))
    }

    /// Returns the row with its table's current name, which the settings use, or None if it already has that name.
    fn renamed(&self, row: &Row) -> Option<Row> {
        if self.is_current(row) {
            return None;
        }
        let Relation { oid, schema, name, columns } = &*row.relation;
        let table = self.known.find(&row.relation).filter(|table| !table.name.is(schema, name))?;
        let TableName { schema, name } = table.name.clone();
        let relation = Relation { oid: *oid, schema: schema.unwrap_or_default(), name, columns: columns.clone() };
        let mapped = self.mapped.iter().map(|table| &table.relation).find(|mapped| ***mapped == relation);
        Some(Row { relation: mapped.cloned().unwrap_or_else(|| Arc::new(relation)), ..row.clone() })
    }

    fn on_bad_table(&self, row: &Row, position: StreamPosition, problem: Diagnosis, publisher: &mut StreamPublisher) {
        let reason = PoisonReason::BadTable.as_str();
        match (self.known.contains(&row.relation), publisher.policy()) {
            (true, OnPoison::Park) if !publisher.config().additional_tables.is_empty() => {
                let state = ParkingCause::because(reason, &problem.to_string());
                publisher.park_with_table(row, position, id_of(row, publisher.config()).as_deref(), state);
            }
            (false, OnPoison::Skip) => {
                publisher.observer_mut().skipped();
                let row = row_json(row);
                tracing::error!(reason, row, "skipped a row, because on_poison is \"skip\": {}", problem.reason);
            }
            _ => return publisher.stop(problem),
        }
        publisher.observer_mut().failed(reason);
    }

    fn switch_to(
        &mut self,
        to: &Arc<Relation>,
        at: StreamPosition,
        publisher: &mut StreamPublisher,
    ) -> Result<(), Diagnosis> {
        if let Some(index) = self.mapped.iter().position(|table| Arc::ptr_eq(&table.relation, to)) {
            let last = self.mapped.len() - 1;
            self.mapped.swap(index, last);
        } else {
            let table = self.map(to, at, publisher)?;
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
        position: StreamPosition,
        publisher: &mut StreamPublisher,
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
                position.commit_lsn,
                error.on_one_line()
            ),
            remedy:
                "set the column names (columns.*) so that they match the table as it was when the row was written, \
                     and restart walpost; a setting may list several names"
                    .to_owned(),
        };
        let mapping = Mapping::of_stream(relation, publisher.config()).map_err(unreadable)?;
        publisher.router_mut().bind(relation, &mapping).map_err(unreadable)?;
        tracing::info!(table = name, "rows of {name} are read with its current columns");
        if !mapping.lacking().is_empty() {
            let columns = mapping.lacking().join(", ");
            tracing::warn!(
                "rows of {name} do not contain {columns}, so those values are treated as NULL. This is expected for \
                 rows from before a column was added; if a column was renamed, list both names in its setting \
                 (docs/tables.md)"
            );
        }
        let config = &*publisher.config().of_table(&relation.schema, &relation.name);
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

fn id_of(row: &Row, config: &Config) -> Option<Bytes> {
    let table = config.additional_table(&row.relation.schema, &row.relation.name);
    row_id(row, table.map_or(&config.columns, |table| &table.columns))
}
