//! Reads the fields of a row through its relation's [`Mapping`]. This runs for every row, so it looks up no name.

use bytes::Bytes;

use super::Mapping;
use crate::message::outbox::{Due, Field, Moment, OutboxMessage, PoisonError, PoisonReason};
use crate::pgoutput::Row;
use crate::pgoutput::logical::MESSAGES_OID;

impl Mapping {
    /// Returns the time for which a row must wait, or `None` if it is published at once.
    #[inline]
    pub fn due(&self, row: &Row, moment: Moment) -> Option<Due> {
        self.due.as_ref()?.of(row, moment)
    }

    /// Returns `columns.time_zone`, if the table has a due time.
    pub(crate) fn time_zone(&self) -> Option<&str> {
        self.due.as_ref()?.zone_name()
    }

    /// Returns whether the due column is newer than the mapping, so that future rows may have been parked before.
    pub(crate) fn has_later_due_column(&self) -> bool {
        self.column(Field::AvailableAt).and_then(|index| self.names.of(index)).is_some_and(|column| column.is_new)
    }

    /// Like [`Mapping::message`], but fails if an undecided column may say that the row is not due at this moment.
    #[inline]
    pub fn message_at(&self, row: &Row, moment: Moment) -> Result<OutboxMessage, PoisonError> {
        for column in &self.undecided {
            column.check_time(row, moment)?;
        }
        self.message(row)
    }

    /// Reads the message from a row.
    pub fn message(&self, row: &Row) -> Result<OutboxMessage, PoisonError> {
        let Some(message_id) = self.message_id(row)? else {
            return Err(match row.relation.oid {
                MESSAGES_OID => not_an_event(),
                _ => self.no_message_id(),
            });
        };
        // `on_null_payload` does not apply, because a tombstone or a skip would lose an event whose payload is in
        // another column.
        if self.found(Field::Payload).is_none() {
            let sentence = "the row was written without the column that columns.payload names; also list its own \
                            payload column there, as in [\"new\", \"old\"]";
            return Err(PoisonError::new(PoisonReason::NullPayload, sentence));
        }
        Ok(OutboxMessage {
            message_id,
            aggregate_type: self.text(row, Field::AggregateType)?,
            aggregate_id: self.bytes(row, Field::AggregateId)?,
            event_type: self.text(row, Field::EventType)?,
            topic: self.text(row, Field::Topic)?.filter(|topic| !topic.is_empty()),
            payload: self.bytes(row, Field::Payload)?,
            headers: self.bytes(row, Field::Headers)?,
            created_at: self.text(row, Field::CreatedAt)?,
            schema_id: self.text(row, Field::SchemaId)?,
            partition: self.text(row, Field::Partition)?,
        })
    }

    /// Reads all readable fields except the payload. That is enough to determine the topic and key of an invalid row.
    pub fn readable(&self, row: &Row) -> OutboxMessage {
        let text = |field| self.text(row, field).ok().flatten();
        OutboxMessage {
            message_id: self.message_id(row).ok().flatten().unwrap_or_default(),
            aggregate_type: text(Field::AggregateType),
            aggregate_id: self.bytes(row, Field::AggregateId).ok().flatten(),
            event_type: text(Field::EventType),
            topic: text(Field::Topic).filter(|topic| !topic.is_empty()),
            payload: None,
            headers: self.bytes(row, Field::Headers).ok().flatten(),
            created_at: text(Field::CreatedAt),
            schema_id: text(Field::SchemaId),
            partition: text(Field::Partition),
        }
    }

    pub(super) fn message_id(&self, row: &Row) -> Result<Option<Bytes>, PoisonError> {
        match self.text(row, Field::MessageId)? {
            None => self.text(row, Field::Id),
            id => Ok(id),
        }
    }

    // Without inlining, this function and `bytes` would return eleven large results through memory for each row.
    #[inline(always)]
    fn text(&self, row: &Row, field: Field) -> Result<Option<Bytes>, PoisonError> {
        let Some(found) = self.found(field) else { return Ok(None) };
        found.text(row).map_err(|sentence| PoisonError::new(poison_of(field), sentence))
    }

    /// Reads a field, and decodes it from hex if it is a `bytea`.
    #[inline(always)]
    fn bytes(&self, row: &Row, field: Field) -> Result<Option<Bytes>, PoisonError> {
        let Some(found) = self.found(field) else { return Ok(None) };
        found.bytes(row).map_err(|sentence| PoisonError::new(poison_of(field), sentence))
    }

    fn no_message_id(&self) -> PoisonError {
        let names = [Field::MessageId, Field::Id].into_iter().filter_map(|field| self.found(field));
        let names: Vec<String> = names.map(|found| format!("\"{}\"", found.name())).collect();
        let (columns, verb) = match names.as_slice() {
            [one] => (format!("column {one}"), "is"),
            all => (format!("columns {}", all.join(" and ")), "are"),
        };
        PoisonError::invalid_value(PoisonReason::NoMessageId, |fix| {
            format!(
                "{columns} {verb} NULL, so the message has no id by which a duplicate could be recognized; give the \
                 column a default, such as gen_random_uuid(), then {fix}"
            )
        })
    }
}

/// Returns the poison reason that applies if this field cannot be read.
fn poison_of(field: Field) -> PoisonReason {
    match field {
        Field::Id | Field::MessageId => PoisonReason::NoMessageId,
        Field::AggregateId | Field::Partition => PoisonReason::BadKey,
        Field::AggregateType | Field::Topic => PoisonReason::BadTopic,
        Field::Payload | Field::SchemaId => PoisonReason::BadPayload,
        Field::EventType | Field::Headers | Field::CreatedAt | Field::AvailableAt => PoisonReason::BadHeaders,
    }
}

fn not_an_event() -> PoisonError {
    PoisonError::new(
        PoisonReason::NoMessageId,
        "a logical message must be a JSON object with the fields message_id, aggregate_id, aggregate_type and \
         payload, as walpost.emit() writes it",
    )
}
