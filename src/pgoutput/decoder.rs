//! Converts the messages of `pgoutput` to [`SourceEvent`]s, without I/O.
//!
//! The events are the same for both protocol versions: a streamed transaction is held, and appears as `Begin`, its rows
//! and `Commit` when it commits. The decoder never guesses. A row that it cannot identify with certainty is an error,
//! and a change that an insert-only outbox does not relay is returned as [`SourceEvent::Ignored`], to be counted.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::logical::LogicalMessages;
use super::parser::{self, Message, PgoutputError};
use super::relations::Relations;
use super::streamed::{HeldTransactions, StreamingFallbackReason};
use super::{IgnoredChange, Relation, Row, SourceEvent};
use crate::units::Lsn;

#[cfg(test)]
pub(crate) mod recorded_tests;
#[cfg(test)]
mod streamed_tests;
#[cfg(test)]
mod tests;

/// PostgreSQL's OID of the type `bytea`.
pub const BYTEA_OID: u32 = 17;

/// The reason why a message cannot be decoded at its place in the stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Message(#[from] PgoutputError),
    #[error(transparent)]
    Hold(#[from] StreamingFallbackReason),
    #[error("pgoutput message {message} arrived, but walpost did not ask for streaming")]
    NotStreaming { message: &'static str },
    #[error("pgoutput message {message} arrived inside another transaction or streamed block")]
    InsideTransaction { message: &'static str },
    #[error("a transaction that commits at {inner} begins within the one that commits at {open}")]
    NestedBegin { open: Lsn, inner: Lsn },
    #[error("pgoutput message {message} arrived outside a transaction")]
    OutsideTransaction { message: &'static str },
    #[error("the transaction that was to commit at {begun} commits at {committed}")]
    WrongCommit { begun: Lsn, committed: Lsn },
    #[error(
        "a row belongs to relation {oid}, which the server has not described on this connection; it will do so after \
         a reconnect"
    )]
    UnknownRelation { oid: u32 },
    #[error("a row of table {table} has {found} values, but the table was announced with {announced} columns")]
    ColumnCount { table: String, announced: usize, found: usize },
    #[error(
        "a new row of table {table} has no value for column \"{column}\": the server says that it is an unchanged \
         TOAST value, which only an update can have"
    )]
    UnchangedToast { table: String, column: String },
    #[error("a row of table {table} has a binary value in column \"{column}\", but walpost asked for text")]
    BinaryValue { table: String, column: String },
}

/// How a streamed transaction has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamedTransactionEnd {
    Committed,
    RolledBack,
}

/// The subtransactions that wrote rows of a committed transaction. Any of them may have been rolled back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subtransactions {
    pub parent: u32,
    pub xids: Vec<u32>,
}

/// A partition whose changes the server sends under the OID of an ancestor.
#[derive(Clone, Debug)]
pub struct Partition {
    pub relation: Arc<Relation>,
    pub sent_as: u32,
}

/// Decodes the messages of one replication connection. It cannot be reused for another connection, because the server
/// sends all table definitions and uncommitted changes again.
#[derive(Debug, Default)]
pub struct Decoder {
    relations: Relations,
    /// The number of Relation messages so far.
    relation_messages: u64,
    /// The OIDs of domains over `bytea`. The server sends a domain as a Type message with the name of its base type.
    bytea_domains: HashSet<u32>,
    /// The commit LSN of the current transaction, between Begin and Commit.
    open: Option<Lsn>,
    /// The decoder of logical messages, or None if they are not published.
    messages: Option<LogicalMessages>,
    announced: bool,
    /// The relation of the previous message, if that was a Relation message.
    last_announced: Option<Arc<Relation>>,
    /// See [`Decoder::take_partitions`].
    partitions: HashMap<u32, Partition>,
    /// The streamed transactions that are in progress, or None with protocol version 1.
    held: Option<HeldTransactions>,
    /// The id of the current transaction, between Stream Start and Stream Stop.
    block: Option<u32>,
    /// See [`Decoder::unverified`]. It is set at the start of the block.
    unverified: Option<u32>,
    /// The remaining rows and the `Commit` of a streamed transaction that has committed.
    released: Option<(VecDeque<(u32, Row)>, SourceEvent)>,
    undecided: Option<Subtransactions>,
    outcome: Option<StreamedTransactionEnd>,
}

impl Decoder {
    /// Creates a decoder for protocol version 1.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a decoder that also converts the logical messages with this prefix to rows.
    pub fn with_messages(prefix: Option<&str>) -> Self {
        Decoder { messages: prefix.map(LogicalMessages::of), ..Self::default() }
    }

    /// Accepts streamed transactions, and holds at most `budget` bytes of them. Before each call of
    /// [`Decoder::decode`], the caller must then resolve [`Decoder::unverified`] and [`Decoder::undecided`], and exhaust
    /// [`Decoder::next_released`].
    pub fn streaming(self, budget: usize) -> Self {
        Decoder { held: Some(HeldTransactions::new(budget)), ..self }
    }

    /// Returns whether a table definition has taken effect since the last call. The server sends one before the first
    /// row of a table, and again whenever the table or the publication may have changed.
    pub fn take_announced(&mut self) -> bool {
        std::mem::take(&mut self.announced)
    }

    /// Returns the partitions whose changes have been sent as those of an ancestor since the last call. The only sign
    /// of this is that the server announces the partition right before its first change.
    pub fn take_partitions(&mut self) -> impl Iterator<Item = Partition> {
        self.partitions.drain().map(|(_, partition)| partition)
    }

    /// Returns the outcome of the streamed transaction that has ended since the last call, if there is one.
    pub fn take_outcome(&mut self) -> Option<StreamedTransactionEnd> {
        self.outcome.take()
    }

    /// Returns whether the server is sending a block of a transaction that may not have committed.
    pub fn is_in_block(&self) -> bool {
        self.block.is_some()
    }

    /// Returns the transaction of a block that has just ended and was not its first. A rollback to a savepoint, which the
    /// server does not always report, can have left that block with an outdated catalog.
    #[inline]
    pub fn unverified(&self) -> Option<u32> {
        if self.is_in_block() { None } else { self.unverified }
    }

    /// Accepts that block, because the outbox tables have not changed.
    pub fn accept_block(&mut self) {
        self.unverified = None;
    }

    /// Returns the subtransactions whose outcome must be passed to [`Decoder::decide`] before any row is released.
    #[inline]
    pub fn undecided(&self) -> Option<&Subtransactions> {
        self.undecided.as_ref()
    }

    /// Drops the rows of the subtransactions that were rolled back, and releases the others.
    pub fn decide(&mut self, rolled_back: &BTreeSet<u32>) {
        if let (Some(_), Some((rows, _))) = (self.undecided.take(), &mut self.released) {
            rows.retain(|(xid, _)| !rolled_back.contains(xid) || injected_bug!(PublishesRolledBackSavepoints));
        }
    }

    /// Returns the next event of the streamed transaction whose `Begin` [`Decoder::decode`] has returned.
    #[inline]
    pub fn next_released(&mut self) -> Option<SourceEvent> {
        let (rows, _) = self.released.as_mut()?;
        assert!(self.undecided.is_none(), "no row is released while its subtransaction may have been rolled back");
        if let Some((_, row)) = rows.pop_front() {
            return Some(SourceEvent::Row(row));
        }
        let (_, commit) = self.released.take()?;
        Some(commit)
    }

    /// Decodes one XLogData payload. Returns None if the message produces no event at this point.
    pub fn decode(&mut self, data: Bytes) -> Result<Option<SourceEvent>, DecodeError> {
        let (xid, message) = parser::parse_in(&data, self.is_in_block()).map_err(|error| self.name_column(error))?;
        if let Some(announced) = self.last_announced.take()
            && let Message::Insert { relation_oid, .. }
            | Message::Update { relation_oid }
            | Message::Delete { relation_oid } = &message
            && *relation_oid != announced.oid
        {
            self.partitions.insert(announced.oid, Partition { relation: announced, sent_as: *relation_oid });
        }
        let event = match message {
            Message::Insert { relation_oid, values } => {
                self.require_transaction("Insert")?;
                let relation = self.relation(relation_oid).ok_or(DecodeError::UnknownRelation { oid: relation_oid })?;
                if values.len() != relation.columns.len() {
                    return Err(DecodeError::ColumnCount {
                        table: full_name(relation),
                        announced: relation.columns.len(),
                        found: values.len(),
                    });
                }
                return self.on_row(xid, Row { relation: Arc::clone(relation), frame: data, values });
            }
            Message::Begin { final_lsn, commit_time, xid } => {
                if let Some(open) = self.open {
                    return Err(DecodeError::NestedBegin { open, inner: final_lsn });
                }
                self.require_no_transaction("Begin")?;
                self.open = Some(final_lsn);
                SourceEvent::Begin { final_lsn, commit_time, xid }
            }
            Message::Commit { commit_lsn, end_lsn, .. } => {
                let begun = self.open.ok_or(DecodeError::OutsideTransaction { message: "Commit" })?;
                if begun != commit_lsn {
                    return Err(DecodeError::WrongCommit { begun, committed: commit_lsn });
                }
                self.open = None;
                SourceEvent::Commit { commit_lsn, end_lsn }
            }
            Message::Relation(relation) => return self.on_relation(relation).map(|()| None),
            Message::Type { oid, schema, name } => {
                if schema == "pg_catalog" && name == "bytea" {
                    self.bytea_domains.insert(oid);
                }
                return Ok(None);
            }
            Message::Origin { .. } => return Ok(None),
            Message::Update { .. } => {
                self.require_transaction("Update")?;
                SourceEvent::Ignored(IgnoredChange::Update)
            }
            Message::Delete { .. } => {
                self.require_transaction("Delete")?;
                SourceEvent::Ignored(IgnoredChange::Delete)
            }
            Message::Truncate { .. } => {
                self.require_transaction("Truncate")?;
                SourceEvent::Ignored(IgnoredChange::Truncate)
            }
            Message::Logical { transactional, prefix, content, .. } => {
                // The server sends a non-transactional message at once, even if its transaction later rolls back.
                if transactional {
                    self.require_transaction("Message")?;
                }
                let Some(messages) = self.messages.as_ref().filter(|messages| messages.has_prefix(&prefix)) else {
                    return Ok(Some(SourceEvent::Ignored(IgnoredChange::Message)));
                };
                if !transactional {
                    return Ok(Some(SourceEvent::Ignored(IgnoredChange::UnsafeMessage)));
                }
                // A message always names the top-level transaction, even if a subtransaction wrote it.
                if let Some(xid) = self.block
                    && !injected_bug!(HoldsLogicalMessages)
                {
                    return Err(StreamingFallbackReason::LogicalMessage { xid }.into());
                }
                return self.on_row(xid, messages.row(&content));
            }
            Message::StreamStart { xid, is_first } => {
                self.held_between_transactions("Stream Start")?.start_block(xid, is_first)?;
                self.block = Some(xid);
                self.unverified = if is_first { None } else { Some(xid) };
                return Ok(None);
            }
            Message::StreamStop => {
                self.block.take().ok_or(DecodeError::OutsideTransaction { message: "Stream Stop" })?;
                return Ok(None);
            }
            Message::StreamCommit { xid, commit_lsn, end_lsn, commit_time } => {
                self.on_stream_commit(xid, commit_lsn, end_lsn, commit_time)?
            }
            Message::StreamAbort { xid, subxid } => return Ok(self.on_stream_abort(xid, subxid)),
        };
        Ok(Some(event))
    }

    /// `written_by` is the transaction or subtransaction that a row in a streamed block names.
    #[inline]
    fn on_row(&mut self, written_by: Option<u32>, row: Row) -> Result<Option<SourceEvent>, DecodeError> {
        let (Some(xid), Some(held)) = (self.block, &mut self.held) else {
            debug_assert!(self.open.is_some(), "only the rows of a committed transaction are passed on");
            return Ok(Some(SourceEvent::Row(row)));
        };
        held.hold(xid, written_by.unwrap_or(xid), row)?;
        Ok(None)
    }

    /// A domain over `bytea` is treated as `bytea`, because Postgres prints both in the same way.
    fn on_relation(&mut self, mut relation: Relation) -> Result<(), DecodeError> {
        for column in &mut relation.columns {
            if self.bytea_domains.contains(&column.type_oid) {
                column.type_oid = BYTEA_OID;
            }
        }
        self.relation_messages += 1;
        let relation = self.relations.share(relation);
        self.last_announced = Some(relation.clone());
        let (Some(xid), Some(held)) = (self.block, &mut self.held) else {
            self.relations.insert(self.relation_messages, relation);
            self.announced = true;
            return Ok(());
        };
        if injected_bug!(SharesUncommittedRelations) {
            self.relations.insert(self.relation_messages, relation.clone());
        }
        held.make_room_for(xid, &relation)?.insert(self.relation_messages, relation);
        Ok(())
    }

    fn on_stream_commit(
        &mut self,
        xid: u32,
        commit_lsn: Lsn,
        end_lsn: Lsn,
        commit_time: SystemTime,
    ) -> Result<SourceEvent, DecodeError> {
        let held = self.held_between_transactions("Stream Commit")?;
        let transaction = held.remove(xid).ok_or(StreamingFallbackReason::Incomplete { xid })?;
        // The publication may have changed at any time before the commit, so it is checked now.
        self.announced |= !transaction.relations.is_empty();
        if !injected_bug!(ForgetsCommittedRelations) {
            self.relations.adopt(transaction.relations);
        }
        let mut savepoints: BTreeSet<u32> = transaction.rows.iter().map(|(writer, _)| *writer).collect();
        savepoints.remove(&xid);
        if !savepoints.is_empty() {
            self.undecided = Some(Subtransactions { parent: xid, xids: savepoints.into_iter().collect() });
        }
        self.released = Some((transaction.rows.into(), SourceEvent::Commit { commit_lsn, end_lsn }));
        self.outcome = Some(StreamedTransactionEnd::Committed);
        Ok(SourceEvent::Begin { final_lsn: commit_lsn, commit_time, xid })
    }

    fn on_stream_abort(&mut self, xid: u32, subxid: u32) -> Option<SourceEvent> {
        let Some(held) = self.held.as_mut().filter(|held| held.relations(xid).is_some()) else {
            return Some(SourceEvent::Ignored(IgnoredChange::StreamAbort));
        };
        // The rows of a subtransaction are dropped at the commit. The server repeats its Relation messages.
        if subxid == xid {
            held.remove(xid);
            self.outcome = Some(StreamedTransactionEnd::RolledBack);
        }
        None
    }

    #[inline]
    fn relation(&self, oid: u32) -> Option<&Arc<Relation>> {
        match self.block {
            None => self.relations.get(oid),
            Some(xid) => self.held.as_ref()?.relations(xid)?.get(oid),
        }
    }

    fn is_in_transaction(&self) -> bool {
        self.open.is_some() || self.is_in_block()
    }

    fn require_transaction(&self, message: &'static str) -> Result<(), DecodeError> {
        if self.is_in_transaction() { Ok(()) } else { Err(DecodeError::OutsideTransaction { message }) }
    }

    fn require_no_transaction(&self, message: &'static str) -> Result<(), DecodeError> {
        if self.is_in_transaction() { Err(DecodeError::InsideTransaction { message }) } else { Ok(()) }
    }

    fn held_between_transactions(&mut self, message: &'static str) -> Result<&mut HeldTransactions, DecodeError> {
        self.require_no_transaction(message)?;
        self.held.as_mut().ok_or(DecodeError::NotStreaming { message })
    }

    /// Replaces the numbers in an error with names, if the relation is known.
    fn name_column(&self, error: PgoutputError) -> DecodeError {
        let named = |relation_oid: &u32, column: &usize| {
            let relation = self.relation(*relation_oid)?;
            let column = relation.columns.get(column.checked_sub(1)?)?;
            Some((full_name(relation), column.name.clone()))
        };
        match &error {
            PgoutputError::UnchangedToast { relation_oid, column } => named(relation_oid, column)
                .map(|(table, column)| DecodeError::UnchangedToast { table, column })
                .unwrap_or(DecodeError::Message(error)),
            PgoutputError::BinaryValue { relation_oid, column, .. } => named(relation_oid, column)
                .map(|(table, column)| DecodeError::BinaryValue { table, column })
                .unwrap_or(DecodeError::Message(error)),
            _ => DecodeError::Message(error),
        }
    }
}

fn full_name(relation: &Relation) -> String {
    format!("{}.{}", relation.schema, relation.name)
}
