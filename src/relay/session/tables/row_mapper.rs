//! Routes each streamed row and hands it to the publisher. If the slot carries several tables, one whose columns cannot
//! be read does not block the others: its rows are parked, whole and in order, until it is fixed.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;

use super::transaction_ids::TransactionIdCheck;
use super::{KnownTables, StreamMappings};
use crate::config::{OnPoison, Outbox};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{PoisonReason, is_ahead, row_id, row_json};
use crate::pgoutput::{IgnoredChange, Row};
use crate::relay::publisher::{PoisonRow, PublishObserver as _};
use crate::relay::session::StreamPublisher;
use crate::status::Metrics;
use crate::store::parked_queues::{OrderingScope, ParkingCause, StreamPosition};

const EARLY_WARNING_EVERY: Duration = Duration::from_secs(60);

/// Converts each streamed row to a record, with the mapping that belongs to the row's relation, and passes it to the
/// publisher.
pub(in crate::relay::session) struct RowMapper {
    pub mappings: StreamMappings,
    epoch: u64,
    early_warned_at: Option<Instant>,
    transaction_ids: TransactionIdCheck,
}

impl RowMapper {
    pub(crate) fn new(known: KnownTables, epoch: u64) -> RowMapper {
        let transaction_ids = TransactionIdCheck::default();
        RowMapper { mappings: StreamMappings::new(known), epoch, early_warned_at: None, transaction_ids }
    }

    pub(crate) fn begin(&mut self, xid: u32) {
        self.transaction_ids.xid = xid;
    }

    pub(crate) fn publish(
        &mut self,
        row: &Row,
        position: StreamPosition,
        publisher: &mut StreamPublisher,
        now: Instant,
    ) {
        let config = publisher.config();
        let metrics = publisher.observer().metrics;
        let streamed = row;
        let mut verify = |publisher: &StreamPublisher| {
            self.transaction_ids.compare(streamed, |column| publisher.note_other_id(streamed.relation.oid, column));
        };
        let renamed = self.mappings.renamed(row);
        let row = renamed.as_ref().unwrap_or(row);
        if publisher.parking().queues.has_tables() {
            let OrderingScope { topic, key } = OrderingScope::table(row.relation.oid);
            if publisher.parking().queues.holds(&topic, Some(&key), position) {
                verify(publisher);
                // The integer id of a stranger's row could be taken for that of an event.
                let is_stranger = config.list.held.contains_key(&row.relation.oid);
                let id = id_of(row, config).filter(|id| !is_stranger || !id.iter().all(u8::is_ascii_digit));
                return publisher.park_with_table(row, position, id.as_deref(), ParkingCause::Waiting);
            }
        }
        let mapping = match self.mappings.of(row, position.commit_lsn, config, publisher.router_mut()) {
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
        if self.mappings.marked_rows > 0 {
            self.count_marked(metrics);
        }
    }

    fn count_marked(&mut self, metrics: &Metrics) {
        metrics.marked_rows.inc_by(std::mem::take(&mut self.mappings.marked_rows));
    }

    fn on_bad_table(&self, row: &Row, position: StreamPosition, problem: Diagnosis, publisher: &mut StreamPublisher) {
        let reason = PoisonReason::BadTable.as_str();
        match self.mappings.bad_table_policy(row, publisher.config(), publisher.policy()) {
            OnPoison::Park => {
                let state = ParkingCause::because(reason, &problem.to_string());
                publisher.park_with_table(row, position, id_of(row, publisher.config()).as_deref(), state);
            }
            OnPoison::Skip => {
                publisher.observer_mut().skipped();
                let row = row_json(row);
                tracing::error!(reason, row, "skipped a row, because on_poison is \"skip\": {}", problem.reason);
            }
            OnPoison::Stop | OnPoison::DeadLetter => return publisher.stop(problem),
        }
        publisher.observer_mut().failed(reason);
    }
}

fn id_of(row: &Row, config: &Outbox) -> Option<Bytes> {
    row_id(row, &config.of_table(&row.relation.schema, &row.relation.name).own.columns)
}
