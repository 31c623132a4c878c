//! Decides which rows get a receipt, and holds the receipt of each row in flight until its outcome is known.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::catalog::{TableFacts, columns};
use crate::config::{AfterPublish, Config};
use crate::kafka::Ticket;
use crate::message::outbox::{Field, column_bytes};
use crate::message::receipt::{Receipt, ReceiptPlan, ReceiptReader};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row};
use crate::postgres::{Client, QueryError, query};
use crate::store::first_rows;
use crate::store::receipts::{ReceiptAccess, ReceiptOutcome, ReceiptQueue, ReceiptStore, UnsentReason};
use crate::table::cleanup::CleanupMode;
use crate::table::evidence::HorizonScope;

/// The maximum number of receipts that a session issues for [`RowsOutsideHorizon`]. Without cleanup, nothing removes
/// the receipts of a plain table.
const EARLY_RECEIPTS_MAX: u64 = 250_000;

/// Decides which rows of one table get receipts.
#[derive(Debug)]
pub struct ReceiptPolicy {
    plan: ReceiptPlan,
    /// Whether `after_publish` uses the receipts to mark or delete rows.
    is_for_after_publish: bool,
    /// Whether receipts are the only evidence, because the horizon does not cover new rows. This can become true during
    /// a session.
    is_only_evidence: AtomicBool,
    /// Whether the role has SELECT on the table. Without it, the role could never remove the receipts of rows that the
    /// application deletes.
    may_read_table: bool,
    early_rows: Option<RowsOutsideHorizon>,
}

/// The streamed rows of a plain table whose ids are below its first row, so that the horizon does not cover them. They
/// were committed between the creation of the slot and the recording of the first row, or after the ids were restarted.
#[derive(Debug)]
struct RowsOutsideHorizon {
    id_column: String,
    first_row: i64,
    receipts_left: AtomicU64,
}

impl RowsOutsideHorizon {
    fn takes_receipt(&self, id: &[u8]) -> bool {
        let id = std::str::from_utf8(id).ok().and_then(|id| id.parse::<i64>().ok());
        let take = || self.receipts_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        id.is_some_and(|id| id < self.first_row) && take().is_ok()
    }
}

impl ReceiptPolicy {
    /// Reads the policy for a table. `row_filter` is the filter of the table's publication. Returns None if the
    /// settings do not match the table.
    pub async fn read(
        client: &Client,
        config: &Config,
        table: &TableFacts,
        row_filter: Option<&str>,
    ) -> Result<Option<ReceiptPolicy>, QueryError> {
        let (Ok(mapping), Ok(mapped)) = (columns::mapping(config, table), columns::mapped_columns(config, table))
        else {
            return Ok(None);
        };
        let not_plain = HorizonScope::read(client, config, table, &mapping, row_filter).await?.not_plain;
        let privileges = query::read(client, "the table's privileges");
        let may_read_table = privileges.one(statement!(cleanup, right), &[&table.oid, &"SELECT"]).await?;
        if let Some(why) = not_plain.filter(|_| may_read_table) {
            tracing::info!("the published rows of {} are recorded in walpost.receipts, because {why}", table.sql());
        }
        let first_row = first_rows::read(client, config.postgres.outbox(), table.oid).await?;
        let limit = if CleanupMode::asked_for(config).is_empty() { EARLY_RECEIPTS_MAX } else { u64::MAX };
        let early_rows = first_row.filter(|first_row| *first_row > 0).zip(mapping.column_name(Field::Id));
        let early_rows = early_rows.map(|(first_row, id_column)| RowsOutsideHorizon {
            id_column: id_column.to_string(),
            first_row,
            receipts_left: AtomicU64::new(limit),
        });
        Ok(Some(ReceiptPolicy {
            plan: columns::receipt_plan(config, table, &mapping, &mapped),
            is_for_after_publish: config.after_publish != AfterPublish::Keep,
            is_only_evidence: AtomicBool::new(not_plain.is_some()),
            may_read_table,
            early_rows,
        }))
    }

    pub fn table_oid(&self) -> u32 {
        self.plan.table_oid
    }

    /// Gives every later row a receipt that lasts until the row is deleted.
    pub fn require_receipts(&self) {
        self.is_only_evidence.store(true, Ordering::Relaxed);
    }

    /// Returns None if the row with this id gets no receipt, and otherwise whether the receipt is its only evidence.
    fn need_of(&self, id: Option<&[u8]>) -> Option<bool> {
        let is_early = || self.early_rows.as_ref().zip(id).is_some_and(|(early_rows, id)| early_rows.takes_receipt(id));
        let is_only_evidence = self.is_only_evidence.load(Ordering::Relaxed) || is_early();
        (self.may_read_table && (self.is_for_after_publish || is_only_evidence)).then_some(is_only_evidence)
    }
}

/// Issues the receipts for a publisher's rows. The default value issues none and records nothing.
#[derive(Debug, Default)]
pub struct ReceiptIssuer {
    queue: Option<ReceiptQueue>,
    policies: Vec<Arc<ReceiptPolicy>>,
    /// Whether there is only one table. If so, rows with other OIDs belong to its partitions or child tables.
    has_one_table: bool,
    /// The plans of the relations seen so far. The last entry belongs to the most recent row.
    readers: Vec<RelationReceiptPlan>,
    /// The receipts of the rows in flight, each with a flag that says whether it is kept after the row is marked.
    in_flight: HashMap<usize, (Receipt, bool)>,
}

/// Describes how receipts are built for the rows of one relation.
#[derive(Debug)]
struct RelationReceiptPlan {
    relation: Arc<Relation>,
    /// The policy and the reader of the table, or None for logical messages and unknown tables.
    table: Option<(Arc<ReceiptPolicy>, ReceiptReader)>,
    /// The position of [`RowsOutsideHorizon::id_column`].
    id: Option<usize>,
}

impl ReceiptIssuer {
    pub fn new(config: &Config, store: &ReceiptStore, mut policies: Vec<Arc<ReceiptPolicy>>) -> ReceiptIssuer {
        policies.retain(|_| store.access == ReceiptAccess::Writable);
        let has_one_table = config.postgres.others.is_empty();
        ReceiptIssuer { queue: Some(store.queue.clone()), policies, has_one_table, ..ReceiptIssuer::default() }
    }

    fn read(&mut self, row: &Row) -> Option<(Receipt, bool)> {
        if self.policies.is_empty() {
            return None;
        }
        if !self.readers.last().is_some_and(|last| Arc::ptr_eq(&last.relation, &row.relation)) {
            self.switch_to(&row.relation);
        }
        let RelationReceiptPlan { table, id, .. } = self.readers.last()?;
        let (policy, reader) = table.as_ref()?;
        let is_only_evidence = policy.need_of(id.and_then(|index| column_bytes(row, index)))?;
        Some((reader.read(row)?, is_only_evidence))
    }

    fn switch_to(&mut self, relation: &Arc<Relation>) {
        // The reader for an earlier form of the same table is replaced.
        let known = self.readers.iter().position(|it| it.relation.oid == relation.oid);
        let known = known.map(|index| self.readers.swap_remove(index)).filter(|it| Arc::ptr_eq(&it.relation, relation));
        let receipts = known.unwrap_or_else(|| {
            let policy = self.policies.iter().find(|policy| policy.table_oid() == relation.oid || self.has_one_table);
            let policy = policy.filter(|_| relation.oid != MESSAGES_OID);
            let table = policy.map(|policy| (policy.clone(), ReceiptReader::new(&policy.plan, relation)));
            let early_rows = policy.and_then(|policy| policy.early_rows.as_ref());
            let id = early_rows.and_then(|rows| relation.columns.iter().position(|it| it.name == rows.id_column));
            RelationReceiptPlan { relation: relation.clone(), table, id }
        });
        self.readers.push(receipts);
    }

    /// Keeps the row's receipt until its ticket is settled.
    pub(super) fn hold(&mut self, ticket: Ticket, row: &Row) {
        if let Some(receipt) = self.read(row) {
            self.in_flight.insert(ticket.0, receipt);
        }
    }

    pub(super) fn issue(&mut self, ticket: Ticket, outcome: impl FnOnce() -> ReceiptOutcome) {
        if !self.in_flight.is_empty()
            && let Some(((receipt, outlives_mark), queue)) = self.in_flight.remove(&ticket.0).zip(self.queue.as_ref())
        {
            queue.push(receipt, outcome(), outlives_mark);
        }
    }

    /// Issues a receipt for a row that the settings leave out on purpose.
    pub(super) fn discard(&mut self, row: &Row) {
        if let Some(((receipt, outlives_mark), queue)) = self.read(row).zip(self.queue.as_ref()) {
            queue.push(receipt, ReceiptOutcome::Discarded, outlives_mark);
        }
    }

    /// Withdraws the receipt of a ticket. Its row stays in the table, unless the horizon covers it.
    pub(super) fn withdraw(&mut self, ticket: Ticket) {
        self.in_flight.remove(&ticket.0);
    }

    /// Records that the horizon must not cover this message. It never covers a row without a message id.
    pub(super) fn record_unsent(&self, message_id: Option<&[u8]>, outcome: UnsentReason) {
        if let Some((message_id, queue)) = message_id.zip(self.queue.as_ref()) {
            queue.push_unsent(message_id, outcome);
        }
    }

    /// Returns how many receipts were dropped since the last call.
    pub(super) fn take_dropped(&self) -> u64 {
        self.queue.as_ref().map_or(0, ReceiptQueue::take_dropped)
    }
}
