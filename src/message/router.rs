//! An [`OutboxMessage`] becomes a [`Record`]: topic, key, value, headers and the hash that chooses the partition.
//! Pure: no I/O, and no input makes it panic.
//!
//! ```text
//!  binding    the settings for one relation's columns
//!  template   route.topic, taken apart once             topic     which names Kafka allows
//!  headers    the row's JSON object → Kafka headers     token     where a record stands in the stream
//!  own_headers  what walpost writes on every record     event_time  times as CloudEvents requires them
//!  partition  the hashes of Java, librdkafka, Sarama    intern    one copy of each name, bounded
//!  connect    the formats of Debezium and Kafka Connect, if `connect.*` asks for them
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::config::{Config, ConnectFormat, OnNullKey, OnNullPayload, Partitioner};
use crate::message::outbox::{
    Field, FieldReader, Mapping, MappingError, OutboxMessage, Poison, PoisonReason, QuotedBytes, REPLACE_ROW,
    column_names, nearest_name, table_name,
};
use crate::names::TableName;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row, oid};

#[cfg(test)]
mod fuzz_tests;
mod binding;
mod connect;
mod event_time;
mod headers;
pub(crate) mod intern;
mod own_headers;
pub mod partition;
#[cfg(test)]
mod recorded_tests;
mod record;
mod template;
#[cfg(test)]
mod tests;
mod token;
mod topic;

use binding::{RelationRouting, TopicPart, bound, topic_name};
use connect::ConnectBinding;
use intern::InternedNames;
use own_headers::OwnHeaders;
use template::{Template, TemplatePart};

pub use connect::plain_key;
pub use record::{Header, Record};
pub use template::TemplateError;
pub use token::{ParseTokenError, Token};
pub use topic::{BadTopicName, check as check_topic_name};

/// Why a row is published from the table: the value of the header `headers.origin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Origin {
    /// `walpost recover`: the slot was lost, and the log with it.
    Recover,
    /// `walpost backfill`: a polling relay has left it unpublished.
    Backfill,
    /// `walpost replay`: the user requests it again.
    Replay,
}

impl Origin {
    pub fn as_str(self) -> &'static str {
        match self {
            Origin::Recover => "recover",
            Origin::Backfill => "backfill",
            Origin::Replay => "replay",
        }
    }
}

/// Where a row was read, which its record tells: one from the log has a place in the stream, one from the table has none.
#[derive(Clone, Copy, Debug)]
enum RecordProvenance {
    Log(Token),
    Table(Origin),
}

/// What becomes of a message that is no poison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteResult {
    Publish(Record),
    /// Not published, because the settings say so; counted by its reason.
    Skip(SkipReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SkipReason {
    /// `on_null_payload = "skip"`.
    NullPayload,
}

impl SkipReason {
    /// The label of the metric.
    pub fn as_str(self) -> &'static str {
        match self {
            SkipReason::NullPayload => "null_payload",
        }
    }
}

/// Makes records. One for the life of the relay; each Relation is bound before its first row is routed.
#[derive(Debug)]
pub struct Router {
    template: Template,
    /// Only the default template yields to a column that is named like a topic.
    template_is_default: bool,
    partitioner: Partitioner,
    on_null_payload: OnNullPayload,
    on_null_key: OnNullKey,
    own: OwnHeaders,
    /// None unless the settings convert a part of the record.
    connect: Option<ConnectFormat>,
    /// By the relation's OID.
    bindings: BTreeMap<u32, RelationRouting>,
    topics: InternedNames,
    header_names: InternedNames,
    /// Where a topic's name is put together; kept for its capacity.
    scratch: Vec<u8>,
    /// Of the further tables.
    further: Vec<(TableName, Router)>,
}

impl Router {
    /// Parses the topic template.
    pub fn new(config: &Config) -> Result<Router, TemplateError> {
        let of_table = |own: &Config| {
            // The loader has parsed it before.
            let name = TableName::parse(&own.postgres.table).ok()?;
            Some(Router::new(own).map(|router| (name, router)))
        };
        Ok(Router {
            template: Template::parse(&config.route.topic)?,
            template_is_default: config.route.topic == Config::default().route.topic,
            partitioner: config.route.partitioner,
            on_null_payload: config.on_null_payload,
            on_null_key: config.on_null_key,
            own: OwnHeaders::new(&config.headers),
            connect: config.connect.is_used().then(|| config.connect.clone()),
            bindings: BTreeMap::new(),
            topics: InternedNames::default(),
            header_names: InternedNames::default(),
            scratch: Vec::new(),
            further: config.further.iter().filter_map(of_table).collect::<Result<_, _>>()?,
        })
    }

    /// The one for rows of this relation.
    fn of(&mut self, relation: &Relation) -> &mut Router {
        let index = self.further.iter().position(|(name, _)| name.is(&relation.schema, &relation.name));
        match index {
            Some(index) => &mut self.further[index].1,
            None => self,
        }
    }

    /// Finds the columns that the topic template and `headers.columns` name. Once per Relation message, and again
    /// when a relation is sent again; rows of other relations are not touched by it.
    pub fn bind(&mut self, relation: &Relation, mapping: &Mapping) -> Result<(), MappingError> {
        self.of(relation).bind_own(relation, mapping)
    }

    fn bind_own(&mut self, relation: &Relation, mapping: &Mapping) -> Result<(), MappingError> {
        let nearest = |name: &str| {
            let columns = relation.columns.iter().map(|column| column.name.as_str());
            nearest_name(name, columns).map(str::to_owned)
        };
        // Of a field that some tables have, not of a name that nobody knows.
        let may_lack = |name: &str| {
            let field = name.split('|').next().and_then(Field::by_name);
            field.is_some() && mapping.found(Field::Topic).is_some() || mapping.is_of_the_log()
        };
        let place = |setting: &str, text: &str| {
            let expression =
                |error| MappingError::Expression { setting: setting.to_owned(), text: text.to_owned(), error };
            mapping.place(relation, text).map_err(expression)
        };
        let source = |part: &TemplatePart| match part {
            TemplatePart::Literal(text) => Ok(TopicPart::Literal(text.clone())),
            TemplatePart::Column(name) => match place("route.topic", name)? {
                Some(reader) => Ok(TopicPart::Field(reader)),
                None if may_lack(name) => Ok(TopicPart::Absent(name.clone())),
                None => Err(MappingError::Template {
                    template: self.template.to_string(),
                    table: table_name(relation),
                    column: name.clone(),
                    nearest: nearest(name),
                    existing: column_names(relation),
                }),
            },
        };
        let infers_topic = self.template_is_default && mapping.found(Field::AggregateType).is_none();
        let by_name = mapping.topic_column().filter(|_| infers_topic).cloned();
        let topic = match by_name {
            Some(column) => vec![TopicPart::Field(column)],
            None => self.template.parts().iter().map(source).collect::<Result<_, _>>()?,
        };
        let columns = self.own.columns.iter().map(|(header, name)| match place("headers.columns", name)? {
            Some(found) => Ok(Some(found)),
            // A logical message has no further columns: the header is null.
            None if relation.oid == MESSAGES_OID || mapping.is_of_the_log() => Ok(None),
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
        let mut binding = RelationRouting {
            connect: None,
            topic,
            uses_row_topic: infers_topic || !mapping.is_by_name(Field::Topic),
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

    /// Which columns of the relation the mapping, the topic and the headers read, by their places.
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
                if let TopicPart::Field(reader) = source {
                    note(reader);
                }
            }
        }
        Ok(read)
    }

    /// The record of a message. `row` is the row that the message was made of.
    ///
    /// # Panics
    ///
    /// When the row's relation was never bound: that is a fault of the caller, not of the row, and going on would
    /// park a valid row.
    pub fn route(&mut self, message: &OutboxMessage, row: &Row, token: Token) -> Result<RouteResult, Poison> {
        self.of(&row.relation).record(message, row, RecordProvenance::Log(token))
    }

    /// The record of a message that was read from the table: the same, but with its origin for a token, because the table
    /// knows no order of commits.
    ///
    /// # Panics
    ///
    /// As [`Router::route`].
    pub fn route_from_table(
        &mut self,
        message: &OutboxMessage,
        row: &Row,
        origin: Origin,
    ) -> Result<RouteResult, Poison> {
        self.of(&row.relation).record(message, row, RecordProvenance::Table(origin))
    }

    fn record(&mut self, message: &OutboxMessage, row: &Row, read: RecordProvenance) -> Result<RouteResult, Poison> {
        if message.payload.is_none() && self.on_null_payload == OnNullPayload::Skip {
            return Ok(RouteResult::Skip(SkipReason::NullPayload));
        }
        let binding = bound(&self.bindings, row);
        if message.aggregate_id.as_ref().is_none_or(Bytes::is_empty) && self.on_null_key == OnNullKey::Error {
            return Err(null_key(&binding.key_column, message.aggregate_id.is_some()));
        }
        if message.payload.is_none() && self.on_null_payload == OnNullPayload::Error {
            return Err(null_payload(&binding.payload_column));
        }
        let topic = topic_name(binding, &self.template, &mut self.topics, &mut self.scratch, message, row)?;
        let headers = self.own.write(binding, &mut self.header_names, message, row, read)?;
        if let Some(connect) = &binding.connect {
            let (key, value) = (message.aggregate_id.clone(), message.payload.clone());
            let record = Record { topic, key, value, headers, partition_hash: 0, timestamp: None };
            return self.converted(connect, record, message, row).map(RouteResult::Publish);
        }
        let partition_hash = match &message.partition {
            None => self.partition_hash(message.aggregate_id.as_ref(), &message.message_id),
            // The partition is the hash modulo the number of partitions, so a number below that is its own.
            Some(number) => partition_number(number)?,
        };
        Ok(RouteResult::Publish(Record {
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
    ) -> Result<Record, Poison> {
        connect.convert(&mut record, message, row)?;
        record.partition_hash = match (&message.partition, &record.key) {
            (Some(number), _) => partition_number(number)?,
            // Java's producer hashes an empty key like any other.
            (None, Some(key)) if connect.converts_key() => partition::hash(self.partitioner, key),
            (None, key) => self.partition_hash(key.as_ref(), &message.message_id),
        };
        Ok(Record { value: framed(record.value.as_ref(), message.schema_id.as_ref())?, ..record })
    }

    /// The key that the message's record has, or would have if the rest of the row could be sent.
    ///
    /// # Panics
    ///
    /// As [`Router::route`].
    pub fn key(&mut self, message: &OutboxMessage, row: &Row) -> Option<Bytes> {
        let connect = bound(&self.of(&row.relation).bindings, row).connect.as_ref();
        connect.and_then(|connect| connect.key(message, row).ok()).unwrap_or_else(|| message.aggregate_id.clone())
    }

    /// The id of the message that a record was made of, if the record has a header for it.
    pub fn message_id(&self, record: &Record) -> Option<Bytes> {
        let id = record.header(self.own.id.as_ref()?)?;
        Some(connect::plain_id(self.connect.as_ref().and_then(|format| format.headers), id))
    }

    /// The hash that chooses the partition of a key; without one, of the message's id.
    pub fn partition_hash(&self, key: Option<&Bytes>, message_id: &[u8]) -> u32 {
        match key {
            Some(key) if !key.is_empty() => partition::hash(self.partitioner, key),
            // There is no earlier producer whose placement could be kept, so the partitioner's setting has no say.
            _ => partition::murmur2(message_id),
        }
    }

    /// What is known of a message that has no record: for the dead letters. The topic is empty where none can be told; the
    /// value is the payload, else the whole row.
    pub fn fallback_record(&mut self, row: &Row, message: Option<&OutboxMessage>, token: Token) -> Record {
        self.of(&row.relation).bare(row, message, RecordProvenance::Log(token))
    }

    /// The same of a row of the table.
    pub fn fallback_record_from_table(&mut self, row: &Row, message: Option<&OutboxMessage>, origin: Origin) -> Record {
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
            RecordProvenance::Log(token) => (&self.own.token, token.to_bytes()),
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

    /// The topic alone, for what is told about a message that has no record.
    ///
    /// # Panics
    ///
    /// As [`Router::route`].
    pub fn topic(&mut self, message: &OutboxMessage, row: &Row) -> Result<Arc<str>, Poison> {
        let router = self.of(&row.relation);
        let binding = bound(&router.bindings, row);
        topic_name(binding, &router.template, &mut router.topics, &mut router.scratch, message, row)
    }
}

/// The payload, with the frame of a schema registry where the row names a schema: a zero byte and the schema's number, four bytes with the
/// highest first (Confluent's wire format).
#[inline]
fn framed(payload: Option<&Bytes>, schema_id: Option<&Bytes>) -> Result<Option<Bytes>, Poison> {
    let (Some(payload), Some(schema_id)) = (payload, schema_id) else { return Ok(payload.cloned()) };
    let number = std::str::from_utf8(schema_id).ok().and_then(|text| text.parse::<u32>().ok());
    let Some(number) = number.filter(|number| i32::try_from(*number).is_ok()) else {
        return Err(Poison::new(
            PoisonReason::BadPayload,
            format!("the schema's id is {}, which is no number from 0 to {}", QuotedBytes(schema_id), i32::MAX),
        ));
    };
    let mut value = BytesMut::with_capacity(5 + payload.len());
    value.put_u8(0);
    value.put_u32(number);
    value.put_slice(payload);
    Ok(Some(value.freeze()))
}

/// A partition that the row itself names.
fn partition_number(text: &[u8]) -> Result<u32, Poison> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<u32>().ok());
    number.ok_or_else(|| {
        let sentence = format!(
            "the row's partition is {}, which is no number from 0 on; columns.partition names its column",
            QuotedBytes(text)
        );
        Poison::new(PoisonReason::BadKey, sentence)
    })
}

fn null_key(column: &str, empty: bool) -> Poison {
    let what = if empty { "empty" } else { "NULL" };
    Poison::new(
        PoisonReason::NullKey,
        format!(
            "column \"{column}\" is {what}, and a record without a key has no place in any order; {REPLACE_ROW}, or \
             allow it with on_null_key = \"allow\""
        ),
    )
}

fn null_payload(column: &str) -> Poison {
    Poison::new(
        PoisonReason::NullPayload,
        format!(
            "column \"{column}\" is NULL; say what that means with on_null_payload = \"tombstone\" (a record without \
             a value) or \"skip\""
        ),
    )
}
