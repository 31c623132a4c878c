//! The four preset outbox tables, and the statements with which an application writes to them.

use std::fs;

use super::programs::repository;
use super::sql::Sql;

/// The layout of the outbox table that a test creates. Each variant is one of walpost's built-in presets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TablePreset {
    /// The table that walpost itself defines.
    Walpost,
    /// A Laravel table with an event type column and no topic column.
    Laravel,
    /// A Laravel table with a topic column and no event type column.
    LaravelTopic,
    /// The table of Debezium's outbox event router.
    Debezium,
}

pub const TABLES: [TablePreset; 4] =
    [TablePreset::Walpost, TablePreset::Laravel, TablePreset::LaravelTopic, TablePreset::Debezium];

/// The column values of one outbox row that a test inserts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxRow {
    /// The message id, which is a UUID.
    pub id: String,
    pub aggregate_type: String,
    pub key: String,
    pub event_type: String,
    /// The value of the topic column, if the table has one.
    pub topic: String,
    /// The payload, as the JSON text that the application wrote.
    pub payload: String,
    /// The headers as JSON, if the table has a column for them.
    pub headers: String,
}

/// Creates the table with daily partitions of an earlier release. `walpost setup` adds a default partition.
pub const DAILY_TABLE: &str = include_str!("../fixtures/daily_table.sql");

impl TablePreset {
    /// Returns walpost's name for this preset.
    pub fn preset(self) -> &'static str {
        match self {
            TablePreset::Walpost => "walpost",
            TablePreset::Laravel => "laravel",
            TablePreset::LaravelTopic => "laravel-topic",
            TablePreset::Debezium => "debezium",
        }
    }

    /// Creates the table from the statement that users are given.
    pub fn create(self, sql: &Sql, name: &str) {
        let file = match self {
            TablePreset::Walpost => "001_outbox_table.sql",
            TablePreset::Laravel => "001_outbox_table_laravel.sql",
            TablePreset::LaravelTopic => "001_outbox_table_laravel_topic.sql",
            TablePreset::Debezium => "001_outbox_table_debezium.sql",
        };
        let statement = fs::read_to_string(repository().join("sql").join(file)).expect("the statement in sql/");
        sql.execute(&statement.replace("outbox_messages", name));
    }

    /// Returns a statement that inserts several rows in order. Its parameters are the arrays from [`parameters`].
    pub fn insert(self, name: &str) -> String {
        let (columns, values) = match self {
            TablePreset::Walpost => (
                "message_id, aggregate_type, aggregate_id, event_type, topic, payload, headers",
                "i::uuid, t, k, e, nullif(o, ''), p::jsonb, h::jsonb",
            ),
            TablePreset::Laravel => {
                ("message_id, aggregate_type, aggregate_id, event_type, payload", "i::uuid, t, k, e, p::jsonb")
            }
            TablePreset::LaravelTopic => {
                ("message_id, topic, aggregate_type, aggregate_id, payload", "i::uuid, o, t, k, p::json")
            }
            TablePreset::Debezium => ("id, aggregatetype, aggregateid, type, payload", "i::uuid, t, k, e, p::jsonb"),
        };
        format!(
            "insert into {name} ({columns}) select {values} from unnest($1::text[], $2::text[], $3::text[], $4::text[], \
             $5::text[], $6::text[], $7::text[]) with ordinality as rows(i, t, k, e, o, p, h, place) order by place"
        )
    }

    /// Returns the column that holds [`OutboxRow::id`].
    pub fn id_column(self) -> &'static str {
        if self == TablePreset::Debezium { "id" } else { "message_id" }
    }

    pub fn has_event_type(self) -> bool {
        self != TablePreset::LaravelTopic
    }

    pub fn has_headers(self) -> bool {
        self == TablePreset::Walpost
    }

    /// Returns whether the payload column preserves the application's text, as `json` does and `jsonb` does not.
    pub fn keeps_payload_text(self) -> bool {
        self == TablePreset::LaravelTopic
    }
}

/// Returns the parameter arrays for [`TablePreset::insert`].
pub fn parameters(messages: &[OutboxRow]) -> [Vec<&str>; 7] {
    let column = |field: fn(&OutboxRow) -> &str| messages.iter().map(field).collect();
    [
        column(|m| &m.id),
        column(|m| &m.aggregate_type),
        column(|m| &m.key),
        column(|m| &m.event_type),
        column(|m| &m.topic),
        column(|m| &m.payload),
        column(|m| &m.headers),
    ]
}

/// Inserts the rows in a single transaction.
#[track_caller]
pub fn insert(sql: &Sql, table: TablePreset, name: &str, messages: &[OutboxRow]) {
    let arrays = parameters(messages);
    let [a, b, c, d, e, f, g] = &arrays;
    sql.try_execute_with(&table.insert(name), &[a, b, c, d, e, f, g])
        .unwrap_or_else(|error| panic!("inserting into {name}: {}", super::sql::explain(&error)));
}
