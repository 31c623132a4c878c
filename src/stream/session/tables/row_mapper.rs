//! Routes each streamed row and hands it to the publisher. If the slot carries several tables, one whose columns cannot
//! be read does not block the others: its rows are parked, whole and in order, until it is fixed.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::time::Instant;

use super::transaction_ids::TransactionIdCheck;
use super::{KnownTables, StreamMappings};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Moment, PoisonReason, row_id};
use crate::parking::queues::{OrderingScope, ParkingCause, StreamPosition};
use crate::pgoutput::{IgnoredChange, Row};
use crate::status::Metrics;
use crate::stream::publisher::cannot_wait;
use crate::stream::publisher::{PoisonRow, PublishObserver as _, RowSource};
use crate::stream::session::StreamPublisher;

/// Converts each streamed row to a record, with the mapping that belongs to the row's relation, and passes it to the
/// publisher.
pub(crate) struct RowMapper {
    pub mappings: StreamMappings,
    source: RowSource,
    commit_time: SystemTime,
    transaction_ids: TransactionIdCheck,
}

impl RowMapper {
    pub(crate) fn new(known: KnownTables, source: RowSource) -> RowMapper {
        let transaction_ids = TransactionIdCheck::default();
        RowMapper { mappings: StreamMappings::new(known), source, commit_time: UNIX_EPOCH, transaction_ids }
    }

    pub(crate) fn begin(&mut self, xid: u32, commit_time: SystemTime) {
        self.commit_time = commit_time;
        self.transaction_ids.xid = xid;
    }

    pub(crate) fn publish(
        &mut self,
        row: &Row,
        position: StreamPosition,
        publisher: &mut StreamPublisher,
        now: Instant,
    ) {
        let outbox = publisher.outbox();
        let metrics = publisher.observer().metrics;
        let streamed = row;
        let mut verify = |publisher: &StreamPublisher| {
            self.transaction_ids.compare(streamed, |column| publisher.note_other_id(streamed.relation.oid, column));
        };
        let renamed = self.mappings.renamed(row);
        let row = renamed.as_ref().unwrap_or(row);
        if waits_with_table(row, position, publisher) {
            verify(publisher);
            return publisher.park_with_table(row, position, id_of(row, outbox).as_deref(), ParkingCause::Waiting);
        }
        let mapping = match self.mappings.of(row, position.commit_lsn, publisher.router_mut()) {
            Ok(Some(mapping)) => mapping,

            Ok(None) => {
                if self.mappings.marked_rows == 0 {
                    metrics.ignored(IgnoredChange::Update.as_str());
                }
                return self.count_marked(metrics);
            }
            Err(problem) => return self.on_bad_table(row, position, problem, publisher),
        };
        verify(publisher);
        // A joining table has carried its rows into the WAL long after they were inserted.
        let is_carried = streamed.relation.oid != row.relation.oid;
        let committed = self.commit_time;
        let moment = if is_carried { Moment::Read(committed) } else { Moment::Committed(committed) };
        let message = match mapping.due(row, moment) {
            None => mapping.message_at(row, moment),
            Some(due) => match publisher.key_of(row) {
                Some(key) => return publisher.list(key, due, position),
                None => Err(cannot_wait()),
            },
        };
        let routed = match message {
            Ok(ref message) => {
                let routed = match self.source {
                    RowSource::Stream { epoch } => publisher.router_mut().route(message, row, position.token(epoch)),
                    RowSource::Table(origin) => publisher.router_mut().route_from_table(message, row, origin),
                };
                routed.map_err(|poison| PoisonRow::unroutable(message, poison))
            }
            Err(poison) => Err(PoisonRow::unreadable("its fields cannot be read".into(), id_of(row, outbox), poison)),
        };
        publisher.publish(row, mapping, position, routed, now);
        if self.mappings.marked_rows > 0 {
            self.count_marked(metrics);
        }
        while let Some((table_oid, column)) = self.mappings.first_values.pop() {
            publisher.note_first_value(table_oid, column);
        }
    }

    fn count_marked(&mut self, metrics: &Metrics) {
        metrics.marked_rows.inc_by(std::mem::take(&mut self.mappings.marked_rows));
    }

    fn on_bad_table(&self, row: &Row, position: StreamPosition, problem: Diagnosis, publisher: &mut StreamPublisher) {
        if !self.mappings.parks_bad_tables(publisher.policy()) {
            return publisher.stop(problem);
        }
        let reason = PoisonReason::BadTable.as_str();
        let state = ParkingCause::because(reason, &problem.to_string());
        publisher.park_with_table(row, position, id_of(row, publisher.outbox()).as_deref(), state);
        publisher.observer_mut().failed(reason);
    }

    /// Handles a row that is no event.
    pub(crate) fn skip_foreign(&mut self, row: &Row, position: StreamPosition, publisher: &mut StreamPublisher) {
        // See `parking::stranger_tables`. Such a row gets no message id, because an event may have the same one.
        if waits_with_table(row, position, publisher) {
            return publisher.park_with_table(row, position, None, ParkingCause::Waiting);
        }
        self.mappings.known.warn_of_foreign(&row.relation);
        publisher.observer().metrics.ignored("foreign_row");
    }
}

fn waits_with_table(row: &Row, position: StreamPosition, publisher: &StreamPublisher) -> bool {
    let queues = &publisher.parking().queues;
    if !queues.has_tables() {
        return false;
    }
    let OrderingScope { topic, key } = OrderingScope::table(row.relation.oid);
    queues.holds(&topic, Some(&key), position)
}

fn id_of(row: &Row, outbox: &Outbox) -> Option<Bytes> {
    row_id(row, &outbox.of_table(&row.relation.schema, &row.relation.name).own.columns)
}
