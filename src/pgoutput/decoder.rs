//! Converts the messages of `pgoutput` to [`SourceEvent`]s, without I/O.
//!
//! The events are the same for both protocol versions: a streamed transaction is held, and appears as `Begin`, its rows
//! and `Commit` when it commits. The decoder never guesses. A row that it cannot identify with certainty is an error,
//! and a change that an insert-only outbox does not relay is returned as [`SourceEvent::Ignored`], to be counted.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::logical::LogicalMessages;
use super::merge::Merger;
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

/// Everything that one message means for the reader.
#[derive(Debug, Default)]
pub struct Decoded {
    pub event: Option<SourceEvent>,
    /// Whether a table definition has taken effect. The server sends one before the first row of a table, and again
    /// whenever the table or the publication may have changed.
    pub is_announced: bool,
    /// The partition whose change was sent as that of an ancestor. The only sign of this is that the server announces
    /// the partition right before its first change.
    pub partition: Option<Partition>,
    /// The outcome of the streamed transaction that the message has ended.
    pub outcome: Option<StreamedTransactionEnd>,
    /// What the catalogs must answer before decoding continues.
    pub question: Option<StreamingQuestion>,
}

/// A question about a streamed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamingQuestion {
    /// Did the outbox tables stay unchanged during this transaction? A block other than its first has just ended, and a
    /// rollback to a savepoint, which the server does not always report, can have left that block with an outdated
    /// catalog. If they did, the caller continues with [`Decoder::accept_block`].
    StableTables(u32),
    /// Which of these subtransactions were rolled back? The caller passes them to [`Decoder::decide`].
    RolledBack(Subtransactions),
}

/// Decodes the messages of one replication connection. It cannot be reused for another connection, because the server
/// sends all table definitions and uncommitted changes again.
#[derive(Default)]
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
    /// The relation of the previous message, if that was a Relation message.
    last_announced: Option<Arc<Relation>>,
    /// The streamed transactions that are in progress, or None with protocol version 1.
    held: Option<HeldTransactions>,
    /// The id of the current transaction, between Stream Start and Stream Stop.
    block: Option<u32>,
    /// Whether that transaction has had an earlier block.
    follows_a_block: bool,
    /// The remaining rows and the `Commit` of a streamed transaction that has committed.
    released: Option<(VecDeque<(u32, Row)>, SourceEvent)>,
    open_question: Option<StreamingQuestion>,
    /// The rows of the current committed transaction, or None if each row is passed on as it was inserted.
    merger: Option<Merger>,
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
    /// [`Decoder::decode`], the caller must then answer any [`Decoded::question`], and exhaust
    /// [`Decoder::next_released`].
    pub fn streaming(self, budget: usize) -> Self {
        Decoder { held: Some(HeldTransactions::new(budget)), ..self }
    }

    /// Applies the updates of each transaction to the rows that it has inserted, and holds about a quarter of
    /// `window_bytes` for that. Before each call of [`Decoder::decode`], the caller must then exhaust
    /// [`Decoder::next_released`].
    pub fn merging(self, window_bytes: usize, publications: &[String]) -> Self {
        Decoder { merger: Some(Merger::new(window_bytes / 4, publications)), ..self }
    }

    /// Returns whether the server is sending a block of a transaction that may not have committed.
    pub fn is_in_block(&self) -> bool {
        self.block.is_some()
    }

    /// Returns whether the server has begun to stream a transaction that has not ended yet.
    pub fn holds_transactions(&self) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_empty())
    }

    /// Returns the last [`Decoded::question`], until it has been answered.
    #[inline]
    pub fn open_question(&self) -> Option<&StreamingQuestion> {
        self.open_question.as_ref()
    }

    /// Accepts the last block, because the outbox tables have not changed.
    pub fn accept_block(&mut self) {
        if let Some(StreamingQuestion::StableTables(_)) = self.open_question {
            self.open_question = None;
        }
    }

    /// Drops the rows of the subtransactions that were rolled back, and releases the others.
    pub fn decide(&mut self, rolled_back: &BTreeSet<u32>) {
        if let (Some(StreamingQuestion::RolledBack(_)), Some((rows, _))) = (&self.open_question, &mut self.released) {
            rows.retain(|(xid, _)| !rolled_back.contains(xid) || injected_bug!(PublishesRolledBackSavepoints));
            self.open_question = None;
        }
    }

    /// Returns the next held event of the transaction whose `Begin` [`Decoder::decode`] has returned.
    #[inline]
    pub fn next_released(&mut self) -> Option<SourceEvent> {
        // A streamed transaction is already in memory, so all of it is merged before its first row leaves.
        while let Some(event) = self.next_streamed() {
            if let passed @ Some(_) = self.merged(event) {
                return passed;
            }
        }
        self.merger.as_mut()?.next()
    }

    #[inline]
    fn next_streamed(&mut self) -> Option<SourceEvent> {
        let (rows, _) = self.released.as_mut()?;
        let is_undecided = matches!(self.open_question, Some(StreamingQuestion::RolledBack(_)));
        assert!(!is_undecided, "no row is released while its subtransaction may have been rolled back");
        if let Some((_, row)) = rows.pop_front() {
            return Some(SourceEvent::Row(row));
        }
        let (_, commit) = self.released.take()?;
        Some(commit)
    }

    #[inline]
    fn merged(&mut self, event: SourceEvent) -> Option<SourceEvent> {
        match &mut self.merger {
            Some(merger) => merger.push(event),
            None => Some(event),
        }
    }

    /// Decodes one XLogData payload.
    pub fn decode(&mut self, data: Bytes) -> Result<Decoded, DecodeError> {
        let mut decoded = Decoded::default();
        decoded.event = self.event(data, &mut decoded)?.and_then(|event| self.merged(event));
        if decoded.question.is_some() {
            self.open_question = decoded.question.clone();
        }
        Ok(decoded)
    }

    /// Returns the event of a message, if it produces one at this point, and sets the other fields of `decoded`.
    fn event(&mut self, data: Bytes, decoded: &mut Decoded) -> Result<Option<SourceEvent>, DecodeError> {
        let (xid, message) = parser::parse_in(&data, self.is_in_block()).map_err(|error| self.name_column(error))?;
        if let Some(announced) = self.last_announced.take()
            && let Message::Insert { relation_oid, .. }
            | Message::Update { relation_oid }
            | Message::Delete { relation_oid } = &message
            && *relation_oid != announced.oid
        {
            decoded.partition = Some(Partition { relation: announced, sent_as: *relation_oid });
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
            Message::Relation(relation) => {
                self.on_relation(relation)?;
                decoded.is_announced = !self.is_in_block();
                return Ok(None);
            }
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
                self.follows_a_block = !is_first;
                return Ok(None);
            }
            Message::StreamStop => {
                let xid = self.block.take().ok_or(DecodeError::OutsideTransaction { message: "Stream Stop" })?;
                if self.follows_a_block {
                    decoded.question = Some(StreamingQuestion::StableTables(xid));
                }
                return Ok(None);
            }
            Message::StreamCommit { xid, commit_lsn, end_lsn, commit_time } => {
                self.on_stream_commit(xid, SourceEvent::Commit { commit_lsn, end_lsn }, decoded)?;
                SourceEvent::Begin { final_lsn: commit_lsn, commit_time, xid }
            }
            Message::StreamAbort { xid, subxid } => return Ok(self.on_stream_abort(xid, subxid, decoded)),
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
            return Ok(());
        };
        if injected_bug!(SharesUncommittedRelations) {
            self.relations.insert(self.relation_messages, relation.clone());
        }
        held.make_room_for(xid, &relation)?.insert(self.relation_messages, relation);
        Ok(())
    }

    fn on_stream_commit(&mut self, xid: u32, commit: SourceEvent, decoded: &mut Decoded) -> Result<(), DecodeError> {
        let held = self.held_between_transactions("Stream Commit")?;
        let transaction = held.remove(xid).ok_or(StreamingFallbackReason::Incomplete { xid })?;
        // The publication may have changed at any time before the commit, so it is checked now.
        decoded.is_announced = !transaction.relations.is_empty();
        if !injected_bug!(ForgetsCommittedRelations) {
            self.relations.adopt(transaction.relations);
        }
        let mut savepoints: BTreeSet<u32> = transaction.rows.iter().map(|(writer, _)| *writer).collect();
        savepoints.remove(&xid);
        if !savepoints.is_empty() {
            let writers = Subtransactions { parent: xid, xids: savepoints.into_iter().collect() };
            decoded.question = Some(StreamingQuestion::RolledBack(writers));
        }
        self.released = Some((transaction.rows.into(), commit));
        decoded.outcome = Some(StreamedTransactionEnd::Committed);
        Ok(())
    }

    fn on_stream_abort(&mut self, xid: u32, subxid: u32, decoded: &mut Decoded) -> Option<SourceEvent> {
        let Some(held) = self.held.as_mut().filter(|held| held.relations(xid).is_some()) else {
            return Some(SourceEvent::Ignored(IgnoredChange::StreamAbort));
        };
        // The rows of a subtransaction are dropped at the commit. The server repeats its Relation messages.
        if subxid == xid {
            held.remove(xid);
            decoded.outcome = Some(StreamedTransactionEnd::RolledBack);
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
