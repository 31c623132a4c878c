//! Holds the key and the receipt of each row in flight until its outcome is known.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use crate::config::{Outbox, Table};
use crate::database::catalog::{TableFacts, columns};
use crate::database::state::receipts::{ReceiptOutcome, ReceiptQueue, ReceiptStore, UnsentReason};
use crate::kafka::Ticket;
use crate::message::identity::{IdentityColumns, IdentityReader, RowIdentity, RowKey};
use crate::message::outbox::{Mapping, column_bytes};
use crate::message::receipt::{Receipt, ReceiptPlan, ReceiptReader};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row};

/// Decides which rows of one table get receipts.
#[derive(Debug)]
pub struct ReceiptPolicy {
    pub(crate) identity: Arc<IdentityColumns>,
    /// `None` if no row gets a receipt.
    pub(crate) plan: Option<TableReceiptPlan>,
    /// Whether `after_publish` uses the receipts to mark or delete rows.
    pub(crate) is_for_after_publish: bool,
    /// Whether receipts are the only evidence, because the horizon does not cover new rows. This can become true during
    /// a session.
    pub(crate) is_only_evidence: AtomicBool,
    pub(crate) early_rows: Option<RowsOutsideHorizon>,
    /// Whether the table is served, but gets no receipts because the role may not read it.
    pub(crate) lacks_select: bool,
}

/// Determines the columns of a table's receipts.
#[derive(Debug)]
pub(crate) enum TableReceiptPlan {
    FromCatalog(ReceiptPlan),
    /// The table's columns did not match the settings when the policy was read. Rows from before the change or after its
    /// repair are still published, so each relation in the stream gets its own plan.
    FromStream(Box<Table>, Box<TableFacts>),
}

impl TableReceiptPlan {
    fn reader(&self, identity: Option<&IdentityReader>, relation: &Relation) -> Option<ReceiptReader> {
        match self {
            TableReceiptPlan::FromCatalog(plan) => Some(ReceiptReader::new(plan, identity, relation)),
            TableReceiptPlan::FromStream(table, facts) => {
                let mapping = Mapping::of_stream(relation, table).ok()?;
                let names = Vec::from_iter(relation.columns.iter().map(|column| column.name.clone()));
                Some(ReceiptReader::new(&columns::receipt_plan(table, facts, &mapping, &names), identity, relation))
            }
        }
    }
}

/// The streamed rows of a plain table whose ids are below its first row, so that the horizon does not cover them. They
/// were committed between the creation of the slot and the recording of the first row, or after the ids were restarted.
#[derive(Debug)]
pub(crate) struct RowsOutsideHorizon {
    pub(crate) id_column: String,
    pub(crate) first_row: i64,
    pub(crate) receipts_left: AtomicI64,
}

impl RowsOutsideHorizon {
    fn takes_receipt(&self, id: &[u8]) -> bool {
        let id = std::str::from_utf8(id).ok().and_then(|id| id.parse::<i64>().ok());
        id.is_some_and(|id| id < self.first_row) && self.receipts_left.fetch_sub(1, Ordering::Relaxed) > 0
    }
}

impl ReceiptPolicy {
    pub fn table_oid(&self) -> u32 {
        self.identity.table_oid
    }

    /// Returns the table if its columns did not match the settings when the policy was read.
    pub(crate) fn mismatched_table(&self) -> Option<&Table> {
        match &self.plan {
            Some(TableReceiptPlan::FromStream(table, _)) => Some(table),
            Some(TableReceiptPlan::FromCatalog(_)) | None => None,
        }
    }

    /// Gives every later row a receipt that lasts until the row is deleted.
    pub fn require_receipts(&self) {
        self.is_only_evidence.store(true, Ordering::Relaxed);
    }

    /// Returns None if the row with this id gets no receipt, and otherwise whether the receipt is its only evidence.
    fn need_of(&self, id: Option<&[u8]>) -> Option<bool> {
        let is_early = || self.early_rows.as_ref().zip(id).is_some_and(|(early_rows, id)| early_rows.takes_receipt(id));
        let is_only_evidence = self.is_only_evidence.load(Ordering::Relaxed) || is_early();
        (self.is_for_after_publish || is_only_evidence).then_some(is_only_evidence)
    }
}

/// Issues the receipts for a publisher's rows. The default value issues none and records nothing.
#[derive(Debug, Default)]
pub struct ReceiptIssuer {
    queue: Option<ReceiptQueue>,
    policies: BTreeMap<u32, Arc<ReceiptPolicy>>,
    /// Whether there is only one table. If so, rows with other OIDs belong to its partitions or child tables.
    pub(crate) has_one_table: bool,
    /// The plan for the most recent row, and those of the other relations by OID.
    current: Option<RelationReceiptPlan>,
    others: BTreeMap<u32, RelationReceiptPlan>,
    /// The rows in flight, ordered by their tickets. A settled row stays until it is the oldest.
    in_flight: VecDeque<(Ticket, RowInFlight)>,
}

/// What must be stored about a row, depending on its outcome.
#[derive(Debug, Default)]
struct RowInFlight {
    key: Option<RowKey>,
    /// The receipt, with a flag that says whether it is kept after the row is marked. It is boxed because most
    /// tables need none, and the window holds tens of thousands of rows.
    receipt: Option<Box<(Receipt, bool)>>,
    is_settled: bool,
}

/// Describes how the rows of one relation are identified. Logical messages and unknown tables have no readers.
#[derive(Debug)]
struct RelationReceiptPlan {
    relation: Arc<Relation>,
    identity: Option<IdentityReader>,
    receipts: Option<(Arc<ReceiptPolicy>, ReceiptReader)>,
    /// The position of [`RowsOutsideHorizon::id_column`].
    id: Option<usize>,
}

impl ReceiptIssuer {
    pub fn new(outbox: &Outbox, store: &ReceiptStore, policies: Vec<Arc<ReceiptPolicy>>) -> ReceiptIssuer {
        let policies = policies.into_iter().map(|policy| (policy.table_oid(), policy)).collect();
        let has_one_table = !outbox.kind().separates_tables();
        ReceiptIssuer { queue: Some(store.queue.clone()), policies, has_one_table, ..ReceiptIssuer::default() }
    }

    /// Replaces the policies of the tables that have changed, and forgets the tables that `outbox` no longer lists.
    pub(crate) fn update(&mut self, outbox: &Outbox, changed: Vec<Arc<ReceiptPolicy>>) {
        self.policies.retain(|oid, _| outbox.list.with_oid(*oid).is_some());
        self.policies.extend(changed.into_iter().map(|policy| (policy.table_oid(), policy)));
        (self.current, self.others) = Default::default();
    }

    fn plan_of(&mut self, row: &Row) -> Option<&RelationReceiptPlan> {
        if self.policies.is_empty() {
            return None;
        }
        if !self.current.as_ref().is_some_and(|last| Arc::ptr_eq(&last.relation, &row.relation)) {
            self.switch_to(&row.relation);
        }
        self.current.as_ref()
    }

    fn read(&mut self, row: &Row) -> RowInFlight {
        let Some(RelationReceiptPlan { identity, receipts, id, .. }) = self.plan_of(row) else {
            return RowInFlight::default();
        };
        let receipt = receipts.as_ref().and_then(|(policy, reader)| {
            let is_only_evidence = policy.need_of(id.and_then(|index| column_bytes(row, index)))?;
            Some(Box::new((reader.read(row)?, is_only_evidence)))
        });
        RowInFlight { key: identity.as_ref().and_then(|identity| identity.read(row)), receipt, is_settled: false }
    }

    fn switch_to(&mut self, relation: &Arc<Relation>) {
        // The reader for an earlier form of the same table is replaced.
        self.others.extend(self.current.take().map(|plan| (plan.relation.oid, plan)));
        let known = self.others.remove(&relation.oid).filter(|it| Arc::ptr_eq(&it.relation, relation));
        let plan = known.unwrap_or_else(|| {
            let policy =
                if self.has_one_table { self.policies.values().next() } else { self.policies.get(&relation.oid) };
            let policy = policy.filter(|_| relation.oid != MESSAGES_OID);
            let identity = policy.and_then(|policy| IdentityReader::new(&policy.identity, relation));
            let receipts = policy
                .and_then(|policy| Some((policy.clone(), policy.plan.as_ref()?.reader(identity.as_ref(), relation)?)));
            let early_rows = policy.and_then(|policy| policy.early_rows.as_ref());
            let id = early_rows.and_then(|rows| relation.columns.iter().position(|it| it.name == rows.id_column));
            RelationReceiptPlan { relation: relation.clone(), identity, receipts, id }
        });
        self.current = Some(plan);
    }

    /// Returns the positions of the columns that identify this row.
    pub(crate) fn key_positions(&mut self, row: &Row) -> &[usize] {
        self.plan_of(row).and_then(|plan| plan.identity.as_ref()).map_or(&[], IdentityReader::positions)
    }

    /// Keeps the row's key and receipt until its ticket is settled.
    pub(super) fn hold(&mut self, ticket: Ticket, row: &Row) {
        debug_assert!(self.in_flight.back().is_none_or(|(last, _)| *last < ticket), "tickets are issued in order");
        let row = self.read(row);
        if row.key.is_some() || row.receipt.is_some() {
            self.in_flight.push_back((ticket, row));
        }
    }

    fn unsettled(&mut self, ticket: Ticket) -> Option<&mut RowInFlight> {
        // Tickets are usually consecutive, which saves the cache misses of a search.
        let guess = ticket.0.checked_sub(self.in_flight.front()?.0.0)?;
        let index = match self.in_flight.get(guess) {
            Some((own, _)) if *own == ticket => guess,
            _ => self.in_flight.binary_search_by_key(&ticket, |(own, _)| *own).ok()?,
        };
        self.in_flight.get_mut(index).map(|(_, row)| row).filter(|row| !row.is_settled)
    }

    /// Returns the receipt of a ticket, and passes on the keys of the rows that no unsettled row precedes any more.
    fn settle(&mut self, ticket: Ticket) -> Option<(Receipt, bool)> {
        let row = self.unsettled(ticket)?;
        row.is_settled = true;
        let receipt = row.receipt.take().map(|boxed| *boxed);
        let mut last: Option<RowKey> = None;
        let pass_on =
            |key: Option<RowKey>| key.into_iter().zip(&self.queue).for_each(|(key, queue)| queue.set_last_row(key));
        while let Some((_, row)) = self.in_flight.pop_front_if(|(_, row)| row.is_settled) {
            if let Some(key) = row.key {
                let table = key.columns().table_oid;
                pass_on(last.replace(key).filter(|earlier| earlier.columns().table_oid != table));
            }
        }
        pass_on(last);
        receipt
    }

    /// Returns the identity of a row in flight.
    pub(crate) fn identity_of(&mut self, ticket: Ticket) -> Option<RowIdentity> {
        Some(self.unsettled(ticket)?.key.as_ref()?.identity())
    }

    /// Issues the receipt of a ticket, if it has one.
    pub(crate) fn issue(&mut self, ticket: Ticket, outcome: impl FnOnce() -> ReceiptOutcome) {
        if let Some(((receipt, outlives_mark), queue)) = self.settle(ticket).zip(self.queue.as_ref()) {
            queue.push(receipt, outcome(), outlives_mark);
        }
    }

    /// Issues a receipt for a row that is not sent.
    pub(crate) fn issue_without_ticket(&mut self, row: &Row, outcome: ReceiptOutcome) {
        if let Some(((receipt, outlives_mark), queue)) =
            self.read(row).receipt.map(|boxed| *boxed).zip(self.queue.as_ref())
        {
            queue.push(receipt, outcome, outlives_mark);
        }
    }

    /// Withdraws the receipt of a ticket, and returns the row's identity.
    pub(crate) fn withdraw(&mut self, ticket: Ticket) -> Option<RowIdentity> {
        let identity = self.identity_of(ticket);
        self.settle(ticket);
        identity
    }

    pub(crate) fn identity(&mut self, row: &Row) -> Option<RowIdentity> {
        Some(self.key(row)?.identity())
    }

    pub(crate) fn key(&mut self, row: &Row) -> Option<RowKey> {
        self.plan_of(row)?.identity.as_ref()?.read(row)
    }

    /// Records that the horizon must not cover a row. It never covers one without a message id.
    pub(crate) fn record_unsent(&self, message_id: Option<&[u8]>, identity: Option<RowIdentity>, reason: UnsentReason) {
        if let Some(queue) = self.queue.as_ref().filter(|_| message_id.is_some() || identity.is_some()) {
            queue.push_unsent(message_id.unwrap_or_default(), identity.as_ref(), reason);
        }
    }

    pub(crate) fn note_other_id(&self, relation: u32, column: &str) {
        if let Some(queue) = &self.queue {
            queue.push_other_id(relation, column);
        }
    }

    pub(crate) fn note_first_value(&self, table_oid: u32, column: String) {
        if let Some(queue) = &self.queue {
            queue.push_first_value(table_oid, column);
        }
    }

    /// Returns how many receipts were dropped since the last call.
    pub(crate) fn take_dropped(&self) -> u64 {
        self.queue.as_ref().map_or(0, ReceiptQueue::take_dropped)
    }
}
