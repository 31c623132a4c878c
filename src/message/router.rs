//! Builds a Kafka [`Record`] from an [`OutboxMessage`]: its topic, key, value and headers, and the hash that chooses
//! its partition. This module does no I/O, and no input makes it panic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::config::{ConnectFormat, OnNullKey, OnNullPayload, Outbox, Partitioner, Settings, Table};
use crate::message::outbox::{
    Field, FieldReader, Mapping, MappingError, OutboxMessage, PoisonError, PoisonReason, column_names, nearest_name,
    table_name,
};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row, oid};

#[cfg(test)]
mod fuzz_tests;
mod binding;
mod connect;
pub(crate) mod event_time;
mod headers;
pub(crate) mod intern;
mod entries;
mod ordering_scope;
mod own_headers;
pub(crate) mod partition;
#[cfg(test)]
mod recorded_tests;
mod record;
mod template;
#[cfg(test)]
mod tests;
mod token;
mod topic;

use binding::{RelationRouting, ResolvedTemplatePart, bound, names_row_topic, topic_name};
use connect::ConnectBinding;
use entries::EntryRouters;
use intern::InternedNames;
use own_headers::OwnHeaders;
use template::{Template, TemplatePart};

pub use connect::{plain_id, plain_key};
pub use record::{Header, PartitionCounts, Record};
pub use template::TemplateError;
pub use token::{ParsePositionTokenError, PositionToken};
pub use topic::{BadTopicName, check as check_topic_name};

/// The command that publishes a row from the table. It is the value of the header `headers.origin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TableReadingCommand {
    /// `walpost recover` publishes rows that the slot can no longer send.
    Recover,
    /// `walpost backfill` publishes rows that predate the slot.
    Backfill,
    /// `walpost replay` publishes rows again at the user's request.
    Replay,
}

impl TableReadingCommand {
    pub fn as_str(self) -> &'static str {
        match self {
            TableReadingCommand::Recover => "recover",
            TableReadingCommand::Backfill => "backfill",
            TableReadingCommand::Replay => "replay",
        }
    }
}

/// Where a row was read. A row from the WAL has a token, and a row from the table has an origin instead.
#[derive(Clone, Copy, Debug)]
enum RecordProvenance {
    Wal(PositionToken),
    Table(TableReadingCommand),
}

/// The result of routing a valid message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishOrSkip {
    Publish(Record),
    /// The settings specify that the message is not published.
    Skip(SkipReason),
}

/// The reason why a valid message is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SkipReason {
    /// The payload is NULL, and `on_null_payload` is `skip`.
    NullPayload,
}

impl SkipReason {
    /// Returns the value of the metric label.
    pub fn as_str(self) -> &'static str {
        match self {
            SkipReason::NullPayload => "null_payload",
        }
    }
}

/// Builds Kafka records from messages. Each relation must be bound before its first row is routed.
#[derive(Debug)]
pub struct Router {
    /// The value of `topics.prefix`.
    prefix: String,
    template: Template,
    /// Only the default template gives way to a column that is named like a topic.
    template_is_default: bool,
    partitioner: Partitioner,
    on_null_payload: OnNullPayload,
    on_null_key: OnNullKey,
    own: OwnHeaders,
    /// `None` unless the settings convert a part of the record.
    connect: Option<ConnectFormat>,
    /// The routing of each bound relation, by OID.
    bindings: BTreeMap<u32, RelationRouting>,
    topics: InternedNames,
    header_names: InternedNames,
    /// A reusable buffer in which topic names are built.
    scratch: Vec<u8>,
    /// If the slot is shared, these routers build the records.
    entries: Option<Box<EntryRouters>>,
}

impl Router {
    /// Creates a router, and parses its topic templates.
    pub fn new(outbox: &Outbox) -> Result<Router, TemplateError> {
        let first = Router::of_table(&outbox.reference_table())?;
        Ok(Router { entries: EntryRouters::new(outbox)?, ..first })
    }

    /// Creates a router for the rows of one table.
    pub fn of_table(table: &Table) -> Result<Router, TemplateError> {
        Ok(Router {
            prefix: table.topics.prefix.clone(),
            template: Template::parse(&table.own.topic)?,
            template_is_default: table.own.topic == Settings::default().main.topic,
            partitioner: table.route.partitioner,
            on_null_payload: table.own.on_null_payload,
            on_null_key: table.own.on_null_key,
            own: OwnHeaders::new(table),
            connect: table.own.connect.is_used().then(|| table.own.connect.clone()),
            bindings: BTreeMap::new(),
            topics: InternedNames::default(),
            header_names: InternedNames::default(),
            scratch: Vec::new(),
            entries: None,
        })
    }

    /// Returns the router that is responsible for this relation.
    fn of(&mut self, relation: &Relation) -> &mut Router {
        match self.entries {
            Some(ref mut entries) => entries.of(relation),
            None => self,
        }
    }

    /// Resolves the columns that the topic template and `headers.columns` name. Call it for every Relation message. The
    /// bindings of other relations are not affected.
    pub fn bind(&mut self, relation: &Relation, mapping: &Mapping) -> Result<(), MappingError> {
        if let Some(entries) = &mut self.entries {
            entries.assign(relation);
        }
        self.of(relation).bind_own(relation, mapping)
    }

    fn bind_own(&mut self, relation: &Relation, mapping: &Mapping) -> Result<(), MappingError> {
        let nearest = |name: &str| {
            let columns = relation.columns.iter().map(|column| column.name.as_str());
            nearest_name(name, columns).map(str::to_owned)
        };
        // A logical message or an older row may lack any column. The table itself may lack only a known field.
        let may_lack_columns = relation.oid == MESSAGES_OID || mapping.is_from_wal();
        let may_lack = |name: &str| {
            let field = name.split('|').next().and_then(Field::by_name);
            let is_replaced_by_topic_column = field.is_some() && mapping.found(Field::Topic).is_some();
            is_replaced_by_topic_column || may_lack_columns
        };
        let place = |setting: &str, text: &str| {
            let expression =
                |error| MappingError::Expression { setting: setting.to_owned(), text: text.to_owned(), error };
            mapping.place(relation, text).map_err(expression)
        };
        let source = |part: &TemplatePart| match part {
            TemplatePart::Literal(text) => Ok(ResolvedTemplatePart::Literal(text.clone())),
            TemplatePart::Column(name) => match (place("route.topic", name)?, mapping.name_part(relation, name)) {
                (Some(reader), _) => Ok(ResolvedTemplatePart::Field(reader)),
                (_, Some(part)) => Ok(ResolvedTemplatePart::Literal(part)),
                _ if may_lack(name) => Ok(ResolvedTemplatePart::Absent(name.clone())),
                _ => Err(MappingError::Template {
                    template: self.template.to_string(),
                    table: table_name(relation),
                    column: name.clone(),
                    nearest: nearest(name),
                    existing: column_names(relation),
                }),
            },
        };
        let infers_topic = self.template_is_default && mapping.found(Field::AggregateType).is_none();
        let by_name = if infers_topic { mapping.topic_column().cloned() } else { None };
        let topic = match by_name {
            Some(column) => vec![ResolvedTemplatePart::Field(column)],
            None => self.template.parts().iter().map(source).collect::<Result<_, _>>()?,
        };
        let columns = self.own.columns.iter().map(|(header, name)| match place("headers.columns", name)? {
            Some(found) => Ok(Some(found)),
            None if may_lack_columns || mapping.was_dropped_empty(name) => Ok(None),
            None => Err(MappingError::Header {
                header: header.to_string(),
                table: table_name(relation),
                column: name.clone(),
                nearest: nearest(name),
                existing: column_names(relation),
            }),
        });
        let name_of =
            |field: Field| mapping.found(field).map_or_else(|| field.name().into(), |found| found.name().clone());
        let payload = mapping.column(Field::Payload).and_then(|index| relation.columns.get(index));
        let has_usable_topic_column = infers_topic || !mapping.is_by_name(Field::Topic);
        let mut binding = RelationRouting {
            prefix: self.prefix.clone(),
            connect: None,
            undecided: mapping.undecided().to_vec(),
            uses_row_topic: has_usable_topic_column && !names_row_topic(&topic, mapping),
            topic,
            columns: columns.collect::<Result<_, _>>()?,
            key_column: name_of(Field::AggregateId),
            payload_column: name_of(Field::Payload),
            headers_column: name_of(Field::Headers),
            headers_are_base64: mapping.headers_are_base64(),
            headers_are_by_name: mapping.is_by_name(Field::Headers),
            payload_is_json: payload.is_some_and(|column| matches!(column.type_oid, oid::JSON | oid::JSONB)),
        };
        if let Some(format) = &self.connect {
            let tombstones = self.on_null_payload == OnNullPayload::Tombstone;
            binding.connect = Some(Box::new(ConnectBinding::new(format, relation, mapping, &self.own, tombstones)?));
        }
        self.bindings.insert(relation.oid, binding);
        Ok(())
    }

    /// Returns the indexes of the columns that the mapping, the topic and the headers read.
    pub fn columns_read(&mut self, relation: &Relation, mapping: &Mapping) -> Result<BTreeSet<usize>, MappingError> {
        self.bind(relation, mapping)?;
        let mut read: BTreeSet<usize> = BTreeSet::new();
        let mut note = |found: &FieldReader| {
            for reader in found.alternatives() {
                read.extend(reader.index().map_or(0..relation.columns.len(), |index| index..index + 1));
            }
        };
        Field::ALL.into_iter().filter_map(|field| mapping.found(field)).for_each(&mut note);
        if let Some(binding) = self.of(relation).bindings.get(&relation.oid) {
            binding.columns.iter().flatten().for_each(&mut note);
            binding.connect.iter().flat_map(|connect| connect.readers()).for_each(&mut note);
            for source in &binding.topic {
                if let ResolvedTemplatePart::Field(reader) = source {
                    note(reader);
                }
            }
        }
        Ok(read)
    }

    /// Builds the record for `message`, which was read from `row`.
    ///
    /// # Panics
    ///
    /// Panics if the row's relation was never bound. That is a bug in the caller, and continuing would park a valid
    /// row.
    pub fn route(
        &mut self,
        message: &OutboxMessage,
        row: &Row,
        token: PositionToken,
    ) -> Result<PublishOrSkip, PoisonError> {
        self.of(&row.relation).record(message, row, RecordProvenance::Wal(token))
    }

    /// Builds the record for a message that was read from the table. It carries its origin instead of a token, because
    /// the table does not record the order of commits.
    ///
    /// # Panics
    ///
    /// Panics if the row's relation was never bound.
    pub fn route_from_table(
        &mut self,
        message: &OutboxMessage,
        row: &Row,
        origin: TableReadingCommand,
    ) -> Result<PublishOrSkip, PoisonError> {
        self.of(&row.relation).record(message, row, RecordProvenance::Table(origin))
    }

    fn record(
        &mut self,
        message: &OutboxMessage,
        row: &Row,
        read: RecordProvenance,
    ) -> Result<PublishOrSkip, PoisonError> {
        if message.payload.is_none() && self.on_null_payload == OnNullPayload::Skip {
            return Ok(PublishOrSkip::Skip(SkipReason::NullPayload));
        }
        let binding = bound(&self.bindings, row);
        if message.aggregate_id.as_ref().is_none_or(Bytes::is_empty) && self.on_null_key == OnNullKey::Error {
            return Err(null_key(&binding.key_column, message.aggregate_id.is_some()));
        }
        if message.payload.is_none() && self.on_null_payload == OnNullPayload::Error {
            return Err(null_payload(&binding.payload_column));
        }
        let topic = topic_name(binding, &self.template, &mut self.topics, &mut self.scratch, message, row)?;
        for column in &binding.undecided {
            column.check_record(row, topic.strip_prefix(&binding.prefix).unwrap_or(&topic))?;
        }
        let headers = self.own.write(binding, &mut self.header_names, message, row, read)?;
        if let Some(connect) = &binding.connect {
            let key = message.aggregate_id.clone();
            let value = message.payload.clone();
            let record = Record { topic, key, value, headers, partition_hash: 0, timestamp: None };
            return self.converted(connect, record, message, row).map(PublishOrSkip::Publish);
        }
        let partition_hash = match &message.partition {
            None => self.partition_hash(message.aggregate_id.as_ref(), &message.message_id),
            // The partition is the hash modulo the number of partitions, so a valid partition number is its own hash.
            Some(number) => partition_number(number)?,
        };
        Ok(PublishOrSkip::Publish(Record {
            topic,
            key: message.aggregate_id.clone(),
            value: framed(message.payload.as_ref(), message.schema_id.as_ref())?,
            headers,
            partition_hash,
            timestamp: None,
        }))
    }

    /// Completes a record whose parts the settings `connect.*` convert.
    #[inline(never)]
    fn converted(
        &self,
        connect: &ConnectBinding,
        mut record: Record,
        message: &OutboxMessage,
        row: &Row,
    ) -> Result<Record, PoisonError> {
        connect.convert(&mut record, message, row)?;
        record.partition_hash = match (&message.partition, &record.key) {
            (Some(number), _) => partition_number(number)?,
            // Java's producer hashes an empty key like any other.
            (None, Some(key)) if connect.converts_key() => partition::hash(self.partitioner, key),
            (None, key) => self.partition_hash(key.as_ref(), &message.message_id),
        };
        Ok(Record { value: framed(record.value.as_ref(), message.schema_id.as_ref())?, ..record })
    }

    /// Returns the key that the message's record has, or would have if the rest of the row could be sent.
    ///
    /// # Panics
    ///
    /// Panics if the row's relation was never bound.
    pub fn key(&mut self, message: &OutboxMessage, row: &Row) -> Option<Bytes> {
        let connect = bound(&self.of(&row.relation).bindings, row).connect.as_ref();
        connect.and_then(|connect| connect.key(message, row).ok()).unwrap_or_else(|| message.aggregate_id.clone())
    }

    /// Returns the id of the message from which a record was built, if the record has a header for it.
    pub fn message_id(&self, record: &Record) -> Option<Bytes> {
        let id = record.header(self.own.id.as_ref()?)?;
        Some(connect::plain_id(self.connect.as_ref().and_then(|format| format.headers), id))
    }

    /// Returns the hash that chooses a record's partition. Without a key, the message id is hashed.
    pub fn partition_hash(&self, key: Option<&Bytes>, message_id: &[u8]) -> u32 {
        match key {
            Some(key) if !key.is_empty() => partition::hash(self.partitioner, key),
            // Keyless records have no placement to preserve, so `route.partitioner` does not apply.
            _ => partition::murmur2(message_id),
        }
    }

    /// Builds the basis of a dead letter for a row that could not be routed. The topic is empty if it cannot be
    /// determined. The value is the payload, or else the whole row.
    pub fn bare_record(&mut self, row: &Row, message: Option<&OutboxMessage>, token: PositionToken) -> Record {
        self.of(&row.relation).bare(row, message, RecordProvenance::Wal(token))
    }

    /// Like [`Router::bare_record`], but for a row that was read from the table.
    pub fn bare_record_from_table(
        &mut self,
        row: &Row,
        message: Option<&OutboxMessage>,
        origin: TableReadingCommand,
    ) -> Record {
        self.of(&row.relation).bare(row, message, RecordProvenance::Table(origin))
    }

    fn bare(&mut self, row: &Row, message: Option<&OutboxMessage>, read: RecordProvenance) -> Record {
        let topic = message.and_then(|message| self.topic(message, row).ok()).unwrap_or_else(|| "".into());
        let id = message.map(|message| message.message_id.clone());
        let mut headers = Vec::new();
        if let (Some(name), Some(id)) = (&self.own.id, &id) {
            headers.push(Header { name: name.clone(), value: Some(id.clone()) });
        }
        let (name, value) = match read {
            RecordProvenance::Wal(token) => (&self.own.token, token.to_bytes()),
            RecordProvenance::Table(origin) => (&self.own.origin, Bytes::from_static(origin.as_str().as_bytes())),
        };
        if let Some(name) = name {
            headers.push(Header { name: name.clone(), value: Some(value) });
        }
        if let Some(message) = message {
            // The row's headers may be the reason why it has no record, so they are passed on as text.
            let fields = [("dead_letter.event_type", &message.event_type), ("dead_letter.headers", &message.headers)];
            let fields = fields.into_iter().filter(|(_, value)| value.is_some());
            headers.extend(fields.map(|(name, value)| Header { name: name.into(), value: value.clone() }));
        }
        let key = message.and_then(|message| self.key(message, row));
        let partition_hash = self.partition_hash(key.as_ref(), id.as_deref().unwrap_or_default());
        let payload = message.and_then(|message| message.payload.clone());
        let value = payload.unwrap_or_else(|| Bytes::from(row.to_json()));
        Record { topic, key, value: Some(value), headers, partition_hash, timestamp: None }
    }

    /// Returns only the topic, for reporting a message that has no record.
    ///
    /// # Panics
    ///
    /// Panics if the row's relation was never bound.
    pub fn topic(&mut self, message: &OutboxMessage, row: &Row) -> Result<Arc<str>, PoisonError> {
        let router = self.of(&row.relation);
        let binding = bound(&router.bindings, row);
        topic_name(binding, &router.template, &mut router.topics, &mut router.scratch, message, row)
    }
}

/// Returns the payload, in Confluent's wire format if the row names a schema. That format prepends a zero byte and the
/// schema id as four big-endian bytes.
#[inline]
fn framed(payload: Option<&Bytes>, schema_id: Option<&Bytes>) -> Result<Option<Bytes>, PoisonError> {
    let (Some(payload), Some(schema_id)) = (payload, schema_id) else { return Ok(payload.cloned()) };
    let number = std::str::from_utf8(schema_id).ok().and_then(|text| text.parse::<u32>().ok());
    let Some(number) = number.filter(|number| i32::try_from(*number).is_ok()) else {
        return Err(PoisonError::new(
            PoisonReason::BadPayload,
            format!("the schema id must be an integer from 0 to {}", i32::MAX),
        ));
    };
    let mut value = BytesMut::with_capacity(5 + payload.len());
    value.put_u8(0);
    value.put_u32(number);
    value.put_slice(payload);
    Ok(Some(value.freeze()))
}

/// Parses the partition that a row specifies.
fn partition_number(text: &[u8]) -> Result<u32, PoisonError> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<u32>().ok());
    let sentence = "the row's partition (columns.partition) must be a non-negative integer";
    number.ok_or_else(|| PoisonError::new(PoisonReason::BadKey, sentence))
}

fn null_key(column: &str, empty: bool) -> PoisonError {
    let what = if empty { "empty" } else { "NULL" };
    PoisonError::invalid_value(PoisonReason::NullKey, |fix| {
        format!(
            "column \"{column}\" is {what}, and a record without a key is not ordered; {fix}, or allow it with \
             on_null_key = \"allow\""
        )
    })
}

fn null_payload(column: &str) -> PoisonError {
    PoisonError::new(
        PoisonReason::NullPayload,
        format!(
            "column \"{column}\" is NULL; to allow that, set on_null_payload = \"tombstone\" (a record without a \
             value) or \"skip\""
        ),
    )
}
