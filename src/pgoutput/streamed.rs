//! Holds the rows of transactions that the server streams before they commit (protocol version 2). No row leaves this
//! module before its transaction has committed, and the held rows never exceed a budget of bytes.
//!
//! Each row is held with the id of the subtransaction that wrote it. The server can omit the Stream Abort for a
//! subtransaction that it has spilled to disk, so the caller must ask it which ones were rolled back.

use std::collections::HashMap;

use bytes::Bytes;

use super::relations::Relations;
use super::{Column, Relation, Row, Value};

/// The approximate cost of an allocation or of an entry in a map, in bytes.
const ENTRY_BYTES: usize = 64;

/// Returns the memory that a held row takes.
#[inline]
pub(super) fn held_bytes(row: &Row) -> usize {
    ENTRY_BYTES + size_of::<Row>() + row.frame.len() + row.values.len() * size_of::<Value>()
}

/// The reason why a streamed transaction has to be read with protocol version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamingFallbackReason {
    #[error("the uncommitted rows of transaction {xid} do not fit into the {budget} bytes that walpost holds")]
    OverBudget { xid: u32, budget: usize },
    #[error("transaction {xid} has written a logical message, which may belong to a subtransaction")]
    LogicalMessage { xid: u32 },
    #[error("the server did not send the first block of transaction {xid}")]
    Incomplete { xid: u32 },
}

/// The rows and Relation messages that one streamed transaction has sent so far.
#[derive(Debug, Default)]
pub(super) struct HeldTransaction {
    /// Each row, with the transaction or subtransaction that wrote it.
    pub(super) rows: Vec<(u32, Row)>,
    /// These definitions apply only to this transaction until it commits.
    pub(super) relations: Relations,
    bytes: usize,
}

/// The streamed transactions of one connection that have neither committed nor aborted.
#[derive(Debug)]
pub(super) struct HeldTransactions {
    by_xid: HashMap<u32, HeldTransaction>,
    bytes: usize,
    budget: usize,
}

impl HeldTransactions {
    pub(super) fn new(budget: usize) -> HeldTransactions {
        HeldTransactions { by_xid: HashMap::new(), bytes: 0, budget }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_xid.is_empty()
    }

    /// Begins a block of the transaction `xid`.
    pub(super) fn start_block(&mut self, xid: u32, is_first: bool) -> Result<(), StreamingFallbackReason> {
        if is_first {
            self.remove(xid);
            self.by_xid.insert(xid, HeldTransaction::default());
        }
        self.charge(xid, if is_first { ENTRY_BYTES + size_of::<HeldTransaction>() } else { 0 }).map(drop)
    }

    pub(super) fn relations(&self, xid: u32) -> Option<&Relations> {
        self.by_xid.get(&xid).map(|transaction| &transaction.relations)
    }

    /// Reserves the memory for `relation`, and returns the definitions to which the caller must add it.
    pub(super) fn make_room_for(
        &mut self,
        xid: u32,
        relation: &Relation,
    ) -> Result<&mut Relations, StreamingFallbackReason> {
        let columns = relation.columns.iter().map(|column| size_of::<Column>() + column.name.len());
        let bytes = ENTRY_BYTES + relation.schema.len() + relation.name.len() + columns.sum::<usize>();
        Ok(&mut self.charge(xid, bytes)?.relations)
    }

    /// Holds a copy of the row. Its frame is a slice of the socket's buffer, all of which it would keep in memory.
    pub(super) fn hold(&mut self, xid: u32, written_by: u32, row: Row) -> Result<(), StreamingFallbackReason> {
        let bytes = held_bytes(&row);
        let xid =
            if injected_bug!(MixesStreamedTransactions) { *self.by_xid.keys().min().unwrap_or(&xid) } else { xid };
        self.charge(xid, bytes)?.rows.push((written_by, Row { frame: Bytes::copy_from_slice(&row.frame), ..row }));
        Ok(())
    }

    /// Removes a transaction that has ended, and returns its bytes to the budget.
    pub(super) fn remove(&mut self, xid: u32) -> Option<HeldTransaction> {
        let transaction = self.by_xid.remove(&xid)?;
        self.bytes -= transaction.bytes;
        Some(transaction)
    }

    fn charge(&mut self, xid: u32, bytes: usize) -> Result<&mut HeldTransaction, StreamingFallbackReason> {
        let transaction = self.by_xid.get_mut(&xid).ok_or(StreamingFallbackReason::Incomplete { xid })?;
        if self.bytes + bytes > self.budget && !injected_bug!(HoldsWithoutBound) {
            return Err(StreamingFallbackReason::OverBudget { xid, budget: self.budget });
        }
        self.bytes += bytes;
        transaction.bytes += bytes;
        debug_assert!(self.bytes <= self.budget, "the held rows never exceed their budget");
        Ok(transaction)
    }
}
