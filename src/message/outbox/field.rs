//! The fields of an outbox message, and the column names under which each is commonly found.

use crate::config::{Columns, Preset};
use crate::pgoutput::Column;
use crate::pgoutput::oid::{INTEGERS, LARGE_OBJECT, TIMES};

/// A field of an outbox message. Each has a setting `columns.<name>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Field {
    Id,
    MessageId,
    AggregateType,
    AggregateId,
    EventType,
    Topic,
    Payload,
    Headers,
    CreatedAt,
    AvailableAt,
    SchemaId,
    Partition,
}

impl Field {
    pub const ALL: [Field; 12] = [
        Field::Id,
        Field::MessageId,
        Field::AggregateType,
        Field::AggregateId,
        Field::EventType,
        Field::Topic,
        Field::Payload,
        Field::Headers,
        Field::CreatedAt,
        Field::AvailableAt,
        Field::SchemaId,
        Field::Partition,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Field::Id => "id",
            Field::MessageId => "message_id",
            Field::AggregateType => "aggregate_type",
            Field::AggregateId => "aggregate_id",
            Field::EventType => "event_type",
            Field::Topic => "topic",
            Field::Payload => "payload",
            Field::Headers => "headers",
            Field::CreatedAt => "created_at",
            Field::AvailableAt => "available_at",
            Field::SchemaId => "schema_id",
            Field::Partition => "partition",
        }
    }

    pub fn by_name(name: &str) -> Option<Field> {
        Field::ALL.into_iter().find(|field| field.name() == name)
    }

    pub(crate) fn configured(self, columns: &Columns) -> &[String] {
        match self {
            Field::Id => &columns.id,
            Field::MessageId => &columns.message_id,
            Field::AggregateType => &columns.aggregate_type,
            Field::AggregateId => &columns.aggregate_id,
            Field::EventType => &columns.event_type,
            Field::Topic => &columns.topic,
            Field::Payload => &columns.payload,
            Field::Headers => &columns.headers,
            Field::CreatedAt => &columns.created_at,
            Field::AvailableAt => &columns.available_at,
            Field::SchemaId => &columns.schema_id,
            Field::Partition => &columns.partition,
        }
    }

    /// Returns whether the field's setting allows rows to have no column for it.
    pub(crate) fn is_optional(self, columns: &Columns) -> bool {
        columns.optional.contains(self.name())
    }

    /// Returns whether no setting decides about the field's column.
    pub(crate) fn is_detected(self, columns: &Columns) -> bool {
        self.configured(columns).is_empty() && !self.is_optional(columns)
    }

    /// Returns the column names of this field in a preset's table.
    pub(super) fn preset_names(self, preset: Preset) -> Vec<&'static str> {
        let names: &[&str] = match (preset, self) {
            // These fields are used only if a setting names them.
            (_, Field::SchemaId | Field::Partition) => &[],
            (Preset::Debezium | Preset::EventRouter, Field::Id) => &[],
            (Preset::Debezium | Preset::EventRouter, Field::MessageId) => &["id"],
            (Preset::Debezium | Preset::EventRouter, Field::AggregateType) => &["aggregatetype"],
            (Preset::Debezium | Preset::EventRouter, Field::AggregateId) => &["aggregateid"],
            (Preset::Debezium | Preset::EventRouter, Field::EventType) => &["type"],
            (Preset::Debezium | Preset::EventRouter, Field::CreatedAt) => &["created_at", "timestamp"],
            (Preset::Laravel | Preset::EventRouter, Field::Topic | Field::Headers | Field::AvailableAt) => &[],
            (Preset::LaravelTopic, Field::EventType | Field::Headers) => &[],
            _ => return vec![self.name()],
        };
        names.to_vec()
    }

    /// Returns the column names of this field in other tables, normalized by [`plain`]. They apply if the table lacks
    /// the preset's name.
    pub(super) fn other_names(self) -> &'static [&'static str] {
        match self {
            Field::Id => &["id"],
            Field::MessageId => &[
                "messageid",
                "eventid",
                "idempotentkey",
                "idempotencykey",
                "uuid",
                "guid",
                "messageuuid",
                "eventuuid",
                "eventidentifier",
            ],
            Field::AggregateType => {
                &["aggregatetype", "aggregatename", "entitytype", "resourcetype", "resourceclass", "eventgroup"]
            }
            Field::AggregateId => &[
                "aggregateid",
                "aggregateidentifier",
                "aggregaterootid",
                "aggregateuuid",
                "key",
                "messagekey",
                "eventkey",
                "recordkey",
                "kafkakey",
                "partitionkey",
                "entityid",
                "resourceid",
            ],
            Field::EventType => &[
                "eventtype",
                "type",
                "messagetype",
                "eventname",
                "messagename",
                "eventtypename",
                "payloadtype",
                "eventkind",
            ],
            Field::Payload => &[
                "payload",
                "body",
                "value",
                "data",
                "content",
                "message",
                "payloadjson",
                "eventpayload",
                "eventdata",
                "eventbody",
                "messagebody",
                "messagepayload",
                "serializedevent",
            ],
            Field::Headers => &["headers", "metadata", "meta", "eventheaders", "messageheaders", "eventmetadata"],
            Field::CreatedAt => {
                &["createdat", "created", "createdon", "occurredat", "occurredon", "timestamp", "insertedat"]
            }
            // Inferring a topic column from its name would divert rows from the template's topic.
            Field::Topic => &[],
            Field::AvailableAt | Field::SchemaId => &[],
            Field::Partition => &["partition", "kafkapartition"],
        }
    }

    /// Returns whether the column's type is suitable for this field, if only its name suggests it.
    pub(super) fn fits(self, column: &Column) -> bool {
        match self {
            Field::Partition => INTEGERS.contains(&column.type_oid),
            Field::CreatedAt => TIMES.contains(&column.type_oid),
            _ => column.type_oid != LARGE_OBJECT,
        }
    }
}

/// Common names of topic columns, normalized by [`plain`]. They apply only if nothing else determines the topic.
pub(crate) const TOPIC_NAMES: [&str; 11] = [
    "topic",
    "topicname",
    "kafkatopic",
    "destinationtopic",
    "targettopic",
    "destination",
    "destinationname",
    "destinationaddress",
    "queuename",
    "queue",
    "exchange",
];

/// Normalizes a name, so that `aggregateId`, `Aggregate_ID` and `aggregate-id` are equal.
pub(crate) fn plain(name: &str) -> String {
    name.to_lowercase().replace(['_', '-', ' '], "")
}
