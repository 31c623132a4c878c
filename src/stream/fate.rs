//! Decides what becomes of each row. [`fate_of`] makes that decision, and [`Publisher::accept`] carries it out.
//!
//! The fate can still change in two ways. If Kafka rejects the record, `on_poison` or `on_route_error` applies, as
//! `src/stream/publisher/failures.rs` describes. If the check of a topic or the statement that stores the row objects,
//! the publisher stops, and the row stays in the WAL.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::time::Instant;

use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::message::identity::RowKey;
use crate::message::outbox::{Due, Mapping, Moment, PoisonError, row_id};
use crate::message::router::{PublishOrSkip, Record, SkipReason};
use crate::pgoutput::Row;
use crate::stream::publisher::{PoisonRow, PublishObserver, Publisher, RowSource, cannot_wait};
use crate::stream::session::{Admission, KnownTables, StreamMappings, StreamPublisher};
use crate::stream::transaction_ids::TransactionIdCheck;
use crate::units::StreamPosition;

/// What becomes of a row, and when that settles it.
pub(crate) enum Fate<'m> {
    /// The record goes to Kafka. The row is settled when Kafka has acknowledged it.
    Send(Record, &'m Mapping),
    /// The row is not due yet. It is settled when it has been committed to `walpost.waiting_rows`.
    Wait(RowKey, Due),
    /// The row is settled when it has been committed to `walpost.parked_messages`. If that table is full, the publisher
    /// stops instead.
    Park(ParkCause<'m>),
    /// The row cannot become a record. `on_poison` says whether it is parked, which is the default, is sent as a dead
    /// letter, is skipped, or stops the publisher.
    Poison(Box<PoisonRow>, &'m Mapping),
    /// The row is settled at once, and nothing is sent.
    Skip(SkipCause),
    /// The row is never settled, and no later row is read. It stays in the WAL for the next session.
    Stop(Diagnosis),
}

/// Why a row is parked although nothing is wrong with its values.
pub(crate) enum ParkCause<'m> {
    /// An earlier message with the same topic and key is parked.
    BehindKey(Record, &'m Mapping),
    /// Earlier messages are parked until their topic accepts records.
    BehindTopic(Record, &'m Mapping),
    /// An earlier row has blocked the whole table.
    BehindTable { message_id: Option<Bytes> },
    /// The columns of one of several tables cannot be read. Its rows are parked, so that the other tables continue.
    BadTable { message_id: Option<Bytes>, problem: Diagnosis },
}

/// Why a row needs no record.
#[derive(Clone, Copy)]
pub(crate) enum SkipCause {
    /// See [`RowOrigin::Delivered`].
    Delivered,
    /// See [`RowOrigin::Foreign`].
    Foreign,
    /// An `UPDATE` has moved the row to another partition, and it was published when it was inserted.
    Moved,
    /// The row was inserted with its published mark, and `skip_marked_rows` is on.
    Marked,
    /// Another setting excludes the row.
    Settings(SkipReason),
}

/// What is known about a streamed row before its values are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowOrigin {
    Outbox,
    /// The row belongs to a table that is in the publication, but not in the settings.
    Foreign,
    /// Kafka already has the row, from an earlier session or from another relay.
    Delivered,
}

/// A streamed row, with the facts that its values do not show.
struct StreamedRow<'r> {
    row: &'r Row,
    origin: RowOrigin,
    position: StreamPosition,
    /// The time with which the row's due time is compared.
    moment: Moment,
    /// Decides whether the record gets a token.
    source: RowSource,
}

/// Decides the fate of a streamed row. The first rule that applies takes precedence.
fn fate_of<'m>(streamed: &StreamedRow, mappings: &'m mut StreamMappings, publisher: &mut StreamPublisher) -> Fate<'m> {
    let &StreamedRow { row, origin, position, moment, source } = streamed;
    let outbox = publisher.outbox();
    if origin == RowOrigin::Delivered {
        return Fate::Skip(SkipCause::Delivered);
    }
    if publisher.is_table_blocked(row, position) {
        // A foreign row gets no message id, because an event may have the same one. See `parking::stranger_tables`.
        let message_id = if origin == RowOrigin::Foreign { None } else { id_of(row, outbox) };
        return Fate::Park(ParkCause::BehindTable { message_id });
    }
    if origin == RowOrigin::Foreign {
        mappings.known.warn_of_foreign(&row.relation);
        return Fate::Skip(SkipCause::Foreign);
    }
    match mappings.admit(row, position.commit_lsn, publisher.router_mut()) {
        Ok(Admission::Event) => {}
        Ok(Admission::Moved) => return Fate::Skip(SkipCause::Moved),
        Ok(Admission::Marked) => return Fate::Skip(SkipCause::Marked),
        Err(problem) if mappings.parks_bad_tables(publisher.policy()) => {
            return Fate::Park(ParkCause::BadTable { message_id: id_of(row, outbox), problem });
        }
        Err(problem) => return Fate::Stop(problem),
    }
    let mapping = mappings.current();
    if let Some(due) = mapping.due(row, moment) {
        return match publisher.key_of(row) {
            Some(key) => Fate::Wait(key, due),
            None => Fate::Poison(unreadable(row, outbox, cannot_wait()), mapping),
        };
    }
    let message = match mapping.message_at(row, moment) {
        Ok(message) => message,
        Err(poison) => return Fate::Poison(unreadable(row, outbox, poison), mapping),
    };
    let routed = match source {
        RowSource::Stream { epoch } => publisher.router_mut().route(&message, row, position.token(epoch)),
        RowSource::Table(command) => publisher.router_mut().route_from_table(&message, row, command),
    };
    fate_of_routed(routed.map_err(|poison| PoisonRow::unroutable(&message, poison)), mapping, position, publisher)
}

/// The last rules of [`fate_of`], which also apply to a row that a command has read from its table.
#[inline]
pub(crate) fn fate_of_routed<'m>(
    routed: Result<PublishOrSkip, Box<PoisonRow>>,
    mapping: &'m Mapping,
    position: StreamPosition,
    publisher: &Publisher<impl PublishObserver>,
) -> Fate<'m> {
    let record = match routed {
        Ok(PublishOrSkip::Publish(record)) => record,
        Ok(PublishOrSkip::Skip(reason)) => return Fate::Skip(SkipCause::Settings(reason)),
        Err(poison) => return Fate::Poison(poison, mapping),
    };
    if publisher.follows_deferred(&record, position) {
        return Fate::Park(ParkCause::BehindTopic(record, mapping));
    }
    if publisher.is_key_blocked(&record, position) {
        return Fate::Park(ParkCause::BehindKey(record, mapping));
    }
    Fate::Send(record, mapping)
}

impl Fate<'_> {
    /// Returns whether a row of the outbox with this fate is known to be an event that its transaction has inserted.
    fn is_new_event(&self) -> bool {
        let is_old = matches!(self, Fate::Skip(SkipCause::Moved | SkipCause::Marked));
        let is_unreadable = matches!(self, Fate::Stop(_) | Fate::Park(ParkCause::BadTable { .. }));
        !is_old && !is_unreadable
    }
}

/// Passes the rows of one stream to a publisher, each with its fate.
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
        decoded: &Row,
        origin: RowOrigin,
        position: StreamPosition,
        publisher: &mut StreamPublisher,
        now: Instant,
    ) {
        let renamed = self.mappings.renamed(decoded);
        let row = renamed.as_ref().unwrap_or(decoded);
        // A joining table has carried its rows into the WAL long after they were inserted.
        let is_carried = decoded.relation.oid != row.relation.oid;
        let moment = if is_carried { Moment::Read(self.commit_time) } else { Moment::Committed(self.commit_time) };
        let streamed = StreamedRow { row, origin, position, moment, source: self.source };
        let fate = fate_of(&streamed, &mut self.mappings, publisher);
        if origin == RowOrigin::Outbox && fate.is_new_event() {
            self.transaction_ids.compare(decoded, |column| publisher.note_other_id(decoded.relation.oid, column));
        }
        publisher.accept(row, position, fate, now);
        if self.mappings.marked_rows > 0 {
            publisher.observer().metrics.marked_rows.inc_by(std::mem::take(&mut self.mappings.marked_rows));
        }
        while let Some((table_oid, column)) = self.mappings.first_values.pop() {
            publisher.note_first_value(table_oid, column);
        }
    }
}

fn unreadable(row: &Row, outbox: &Outbox, poison: PoisonError) -> Box<PoisonRow> {
    PoisonRow::unreadable("its fields cannot be read".into(), id_of(row, outbox), poison)
}

fn id_of(row: &Row, outbox: &Outbox) -> Option<Bytes> {
    row_id(row, &outbox.of_table(&row.relation.schema, &row.relation.name).own.columns)
}
