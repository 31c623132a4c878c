//! Defines the table of settings. One entry holds a setting's names, default, description and limits, and the function
//! that stores its value in `Settings`.
//!
//! The loaders, `--help`, `config show` and `config template` all use this table. librdkafka's properties are passed
//! through by name, and are handled in `config::kafka`.

use std::time::Duration;

use super::brokers::{Brokers, brokers};
use super::defaults::set_header_names;
use super::{AfterPublish, OnMovedKeys, OnNullKey, OnNullPayload, OnPoison, OnRouteError, Partitioner, Preset};
use super::{ProducerKind, Secret, kafka, values};

mod setting;

pub use setting::{Choice, Kind, Setting};

/// The limits of `feedback.interval`. Postgres closes a connection that is silent for `wal_sender_timeout`, 60 s by
/// default, so the loader warns about an interval above [`FEEDBACK_INTERVAL_WARN`].
const FEEDBACK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const FEEDBACK_INTERVAL_MAX: Duration = Duration::from_secs(3600);
pub(super) const FEEDBACK_INTERVAL_WARN: Duration = Duration::from_secs(20);

/// The limits of `window.bytes`. In a smaller window, one large row would fill the window. For a larger one,
/// librdkafka's queue, which must be larger than the window, would approach its own limit of 2 GiB.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = 1 << 30;

/// Defines a string that is validated by the function `$check` in [`values`] and stored in the given field.
macro_rules! text {
    ($check:ident, $($field:ident).+) => {
        Kind::Text(|c, text| {
            values::$check(text)?;
            c.$($field).+ = text.to_owned().into();
            Ok(text.to_owned())
        })
    };
}

/// Defines a choice in which each name selects a variant for the given field.
macro_rules! choice {
    ($c:ident => $field:expr, $type:ident { $($name:literal => $variant:ident),+ }) => {
        Kind::Choice(&[$(($name, |$c| $field = $type::$variant.into())),+])
    };
}

/// Defines a string that is unset by an empty value.
macro_rules! optional_text {
    ($($field:ident).+) => {
        Kind::Text(|c, text| {
            c.$($field).+ = Default::default();
            if !text.is_empty() {
                values::printable(text)?;
                c.$($field).+ = text.to_owned().into();
            }
            Ok(text.to_owned())
        })
    };
}

/// Defines the setting `headers.<field>`.
macro_rules! header {
    ($field:ident, $help:literal) => {
        Setting::new(concat!("headers.", stringify!($field)), text!(header_name, headers.$field), $help)
            .unset("headers.profile applies", "")
            .empty("the header is omitted")
    };
}

// These modules use the macros above, so they must be declared after them.
pub(super) mod columns;
mod connect;
mod failover;
mod messages;
mod monitoring;
mod tokens;
mod topics;

/// Converts a size. Within the limits of the settings, the result never saturates on a platform that librdkafka
/// supports.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

/// All settings. Those without a section come first, because a TOML file must begin with them.
pub static SETTINGS: &[Setting] = &[
    Setting::new(
        "name",
        text!(printable, name),
        "The name of the service whose outbox is relayed, as it appears in alerts, on the dashboard and in traces. All \
         processes that share a slot must use the same name. The checkpoint stores it, so run `walpost setup --adopt` \
         when you change it",
    )
    .flag("name")
    .default("walpost"),
    Setting::new(
        "shard",
        Kind::Integer { min: 0, max: 63, set: |c, value| c.shard = u32::try_from(value).ok() },
        "The number of the shard that this process relays (see `walpost setup --shards`)",
    )
    .flag("shard")
    .unset("the process relays all shards", "0"),
    Setting::new(
        "preset",
        choice!(c => c.main.preset, Preset {
            "walpost" => Walpost, "laravel" => Laravel, "laravel-topic" => LaravelTopic, "debezium" => Debezium,
            "event-router" => EventRouter
        }),
        "The layout of the outbox table",
    )
    .unset("walpost detects the layout from the table's columns", "\"laravel\""),
    Setting::new(
        "read_back",
        Kind::Switch(|c, on| c.read_back = on),
        "Whether the relay avoids duplicates after a crash by skipping the rows that Kafka already has. It reads a \
         topic's newest records before it first sends to that topic, and again after it reconnects to Postgres. \
         Read-back requires that headers.token names a header",
    )
    .default("true"),
    failover::AUTO_RECOVER,
    Setting::new(
        "skip_marked_rows",
        Kind::Switch(|c, on| c.skip_marked_rows = on),
        "Whether rows that are inserted with the published mark already set, as by a data-only restore, are skipped",
    )
    .default("false"),
    Setting::new(
        "on_poison",
        choice!(c => c.on_poison, OnPoison {
            "park" => Park, "stop" => Stop, "dead_letter" => DeadLetter, "skip" => Skip
        }),
        "What the relay does with a message that can never be sent. `park` stores the message, and later ones with the \
         same topic and key, until you retry or discard it. `stop` stops publishing until you fix the cause and \
         restart the relay. `dead_letter` sends the message to dead_letter.topic. `skip` logs its id and \
         continues",
    )
    .default("park"),
    Setting::new(
        "on_route_error",
        choice!(c => c.on_route_error, OnRouteError { "wait" => Wait, "stop" => Stop, "park" => Park }),
        "What the relay does if a topic does not exist or rejects every record. `wait` retries until the topic accepts \
         records. `stop` stops publishing to all topics until you restart the relay. `park` parks the topic's messages",
    )
    .default("wait"),
    Setting::new(
        "on_null_payload",
        choice!(c => c.main.on_null_payload, OnNullPayload {
            "error" => Error, "tombstone" => Tombstone, "skip" => Skip, "convert" => Convert
        }),
        "What the relay does with a row whose payload is NULL. `error` treats the row as unsendable (see on_poison). \
         `tombstone` publishes a record without a value. `skip` counts the row in a metric without publishing it. \
         `convert` passes the NULL to the converter that connect.value names, and publishes the result",
    )
    .default("error"),
    Setting::new(
        "on_null_key",
        Kind::Choice(&[
            ("error", |c| (c.main.on_null_key, c.main.columns.key_optional) = (OnNullKey::Error, false)),
            ("allow", |c| (c.main.on_null_key, c.main.columns.key_optional) = (OnNullKey::Allow, true)),
        ]),
        "What the relay does with a row whose key is NULL or empty. `error` treats the row as unsendable (see \
         on_poison). `allow` publishes the row, and derives the partition from the row's message id. With `allow`, the \
         table does not need a key column",
    )
    .default("error"),
    Setting::new(
        "after_publish",
        choice!(c => c.main.after_publish, AfterPublish { "keep" => Keep, "mark" => Mark, "delete" => Delete }),
        "What the relay does with a row after publishing it. `keep` leaves the row unchanged, `mark` marks it as \
         published (see columns.published_at), and `delete` deletes it",
    )
    .default("keep"),
    Setting::new(
        "postgres.url",
        Kind::Secret(|c, secret| c.postgres.url = Some(secret)),
        "The Postgres connection string, as a URL or in libpq's key=value format",
    )
    .flag("database-url")
    .variable_is("WALPOST_DATABASE_URL")
    .foreign(&["DATABASE_URL"])
    .unset(
        "libpq's variables, such as PGHOST and PGUSER, apply",
        "\"postgres://walpost@db.example:5432/app?sslmode=verify-full\"",
    ),
    Setting::new(
        "postgres.password",
        Kind::Secret(|c, secret| c.postgres.password = Some(secret)),
        "The password of the database role. It takes precedence over a password in the connection string",
    )
    .unset("walpost uses the connection string, PGPASSWORD or ~/.pgpass", "\"...\""),
    tokens::POSTGRES_TOKEN_FILE,
    tokens::POSTGRES_TOKEN_COMMAND,
    tokens::POSTGRES_AWS_IAM,
    Setting::new(
        "postgres.table",
        Kind::Sql(|c, text| {
            c.main.name = values::table_name(text)?;
            Ok(c.main.name.clone())
        }),
        "The name of the outbox table, optionally with its schema. Write it as in SQL, with double quotes around a \
         mixed-case name. An unquoted `*` matches any text, so `tenant_*.outbox` serves a schema per tenant",
    )
    .flag("table")
    .variable_is("WALPOST_TABLE")
    .default("outbox_messages"),
    Setting::new(
        "postgres.slot",
        text!(slot_name, postgres.slot),
        "The name of the logical replication slot. It consists of up to 63 lowercase letters, digits and underscores",
    )
    .flag("slot")
    .variable_is("WALPOST_SLOT")
    .default("walpost"),
    Setting::new(
        "postgres.publication",
        text!(sql_name, postgres.publication),
        "The name of the publication, without quotes",
    )
    .flag("publication")
    .variable_is("WALPOST_PUBLICATION")
    .default("walpost"),
    Setting::new(
        "postgres.streaming",
        Kind::Switch(|c, on| c.postgres.streaming = on),
        "Whether Postgres sends large transactions while they are still in progress. Later events are then delayed \
         less. Rows are still published only after their transaction has committed",
    )
    .default("true"),
    Setting::new(
        "postgres.update_trigger",
        Kind::Switch(|c, on| c.postgres.update_trigger = on),
        "Whether `walpost setup` gives each outbox the trigger by which a row is published as its transaction committed \
         it. Without the trigger, a row is published as it was inserted",
    )
    .default("true"),
    failover::WAIT_UNTIL_VISIBLE,
    Setting::new(
        "kafka.brokers",
        Kind::Joined(|c, text| {
            let Brokers { list, protocol } = brokers(text)?;
            match protocol {
                Some(protocol) => {
                    c.kafka.properties.insert(kafka::PROTOCOL.to_owned(), Secret::new(protocol));
                }
                None => drop(c.kafka.properties.remove(kafka::PROTOCOL)),
            }
            c.kafka.brokers = Some(list.clone());
            Ok(list)
        }),
        "The Kafka bootstrap brokers, as a comma-separated list of host:port",
    )
    .flag("brokers")
    .variable_is("WALPOST_BROKERS")
    .foreign(&["KAFKA_BOOTSTRAP_SERVERS", "KAFKA_BROKERS", "KAFKA_URL"])
    .unset("the commands that need Kafka fail", "\"kafka-1:9092,kafka-2:9092\""),
    tokens::KAFKA_TOKEN_FILE,
    tokens::KAFKA_TOKEN_COMMAND,
    tokens::KAFKA_AWS_IAM,
    Setting::new(
        "kafka.producer",
        choice!(c => c.kafka.producer, ProducerKind { "auto" => Auto, "librdkafka" => Librdkafka, "direct" => Direct }),
        "The client that publishes the records. `librdkafka` sends a request for each partition. `direct` sends all \
         ready partitions of a broker in one request, but it supports fewer Kafka properties. `auto` begins with \
         librdkafka, and switches as soon as records queue on its connections",
    )
    .default("auto"),
    topics::PREFIX,
    topics::CREATE,
    topics::CONFIG,
    topics::ALLOW_SINGLE_REPLICA,
    Setting::new(
        "route.topic",
        text!(printable, main.topic),
        "The template for the topic of a row. A name in braces stands for a field such as `{aggregate_type}`, a column \
         such as `{region}`, or an environment variable, as in `{env:NAME}`. If a row names its own topic (see \
         columns.topic), walpost uses that topic instead, unless the template contains `{topic}`",
    )
    .flag("topic")
    .variable_is("WALPOST_TOPIC")
    .default("outbox.event.{aggregate_type}"),
    Setting::new(
        "route.partitioner",
        choice!(c => c.route.partitioner, Partitioner { "murmur2" => Murmur2, "crc32" => Crc32, "fnv1a" => Fnv1a }),
        "The hash function that maps a key to a partition. `murmur2` matches the default of the Java client, `crc32` \
         that of librdkafka, and `fnv1a` that of the Go client Sarama",
    )
    .default("murmur2"),
    Setting::new(
        "route.on_moved_keys",
        choice!(c => c.route.on_moved_keys, OnMovedKeys { "stop" => Stop, "continue" => Continue }),
        "What walpost does if it would send a key to a different partition than the topic's previous producer did. \
         `stop` refuses to publish, and `continue` publishes anyway. walpost checks a sample of the existing records \
         when you switch to it. With `continue`, keys also move as soon as a topic gets more partitions",
    )
    .default("stop"),
    Setting::new(
        "route.row_filter",
        Kind::Sql(|c, text| {
            c.main.row_filter = values::condition(text)?;
            Ok(c.main.row_filter.clone())
        }),
        "A SQL condition that selects the rows to publish. `walpost setup` adds it to the publication, which requires \
         Postgres 15 or later",
    )
    .unset("every row is published", "\"destination = 'kafka'\""),
    columns::ID,
    columns::MESSAGE_ID,
    columns::AGGREGATE_TYPE,
    columns::AGGREGATE_ID,
    columns::EVENT_TYPE,
    columns::TOPIC,
    columns::PAYLOAD,
    columns::HEADERS,
    columns::CREATED_AT,
    columns::AVAILABLE_AT,
    columns::TIME_ZONE,
    columns::SCHEMA_ID,
    columns::PARTITION,
    columns::PUBLISHED_AT,
    Setting::new(
        "headers.profile",
        Kind::Choice(&[
            ("debezium", |c| set_header_names(c, ["id", "eventType", "token", "", "origin"], false)),
            ("plain", |c| set_header_names(c, ["message_id", "event_type", "token", "", "origin"], false)),
            // These are the names of the binary content mode in version 1.0.2 of the CloudEvents binding for Kafka.
            ("cloudevents", |c| set_header_names(c, ["ce_id", "ce_type", "ce_token", "ce_time", "ce_origin"], true)),
        ]),
        "The set of default header names. The headers for the message id and the event type are id and eventType with \
         `debezium`, message_id and event_type with `plain`, and ce_id and ce_type with `cloudevents`. The next five \
         settings each name one header. The defaults that are shown are those of the profile `debezium`",
    )
    .default("debezium"),
    header!(
        id,
        "The name of the header that contains the message id. walpost needs this header to mark or delete \
         published rows, and for `walpost replay`"
    ),
    header!(event_type, "The name of the header that contains the event type"),
    header!(
        token,
        "The name of the header that contains the row's position in the replication stream. walpost needs this header \
         to avoid duplicates (see read_back)"
    ),
    header!(created_at, "The name of the header that contains the row's creation time"),
    header!(origin, "The name of the header that marks recovered, backfilled, replayed and retried records"),
    Setting::new(
        "headers.columns",
        Kind::Map(|c, map| c.main.header_columns = map),
        "Additional headers whose values come from the row, as pairs of a header name and a column",
    )
    .unset("no columns are added as headers", "{ tenant = \"tenant_id\" }")
    .empty("no columns are added as headers"),
    Setting::new(
        "headers.fixed",
        Kind::Map(|c, map| c.main.fixed_headers = map),
        "Additional headers with constant values, as pairs of a name and a value",
    )
    .unset("only the profile `cloudevents` adds constant headers", "{ ce_source = \"/shop/orders\" }")
    .empty("only the profile `cloudevents` adds constant headers"),
    connect::KEY,
    connect::VALUE,
    connect::HEADERS,
    connect::KEEP_BYTEA,
    connect::EXPAND_JSON,
    connect::KEEP_JSON_NULLS,
    connect::ENVELOPE,
    connect::SCHEMA_PREFIX,
    connect::TIMESTAMP,
    connect::TIMES,
    connect::DECIMALS,
    connect::BINARY,
    Setting::new(
        "window.messages",
        Kind::Integer { min: 1, max: 10_000_000, set: |c, value| c.window.messages = to_usize(value) },
        "The maximum number of rows in the window. The window extends from the oldest row that Kafka has not \
         acknowledged to the newest row that walpost has read. At this limit, walpost pauses reading from Postgres",
    )
    .default("50000"),
    Setting::new(
        "window.bytes",
        Kind::Size { min: WINDOW_BYTES_MIN, max: WINDOW_BYTES_MAX, set: |c, value| c.window.bytes = to_usize(value) },
        "The maximum total size of the rows in the window (see window.messages). Each row counts as its size plus 768 \
         bytes. walpost pauses reading at this limit, or when the unacknowledged rows alone reach half of it. If a \
         process relays several shards, this limit and window.messages are divided among them, but each shard gets at \
         least 1MiB",
    )
    .default("32MiB"),
    Setting::new(
        "parked.max_rows",
        Kind::Integer { min: 1, max: 100_000_000, set: |c, value| c.parked.max_rows = value },
        "The maximum number of parked messages. If parking another message would exceed this limit, the relay stops \
         publishing until messages are retried or discarded",
    )
    .default("100000"),
    Setting::new(
        "parked.max_bytes",
        Kind::Size { min: 1 << 20, max: 1 << 40, set: |c, value| c.parked.max_bytes = value },
        "The maximum total size of the parked messages. It counts the stored payloads or rows, and has the same effect \
         as parked.max_rows",
    )
    .default("1GiB"),
    Setting::new(
        "dead_letter.topic",
        text!(printable, dead_letter.topic),
        "The topic that receives unsendable messages if on_poison is `dead_letter`",
    )
    .default("walpost.dead_letter"),
    Setting::new(
        "feedback.interval",
        Kind::Duration {
            min: FEEDBACK_INTERVAL_MIN,
            max: FEEDBACK_INTERVAL_MAX,
            set: |c, value| c.feedback.interval = value,
        },
        "How often walpost sends Postgres a status update with its confirmed position. Keep it well below the server's \
         wal_sender_timeout",
    )
    .default("1s"),
    Setting::new(
        "shutdown.timeout",
        Kind::Duration {
            min: Duration::ZERO,
            max: Duration::from_secs(3600),
            set: |c, value| c.shutdown.timeout = value,
        },
        "The time that the relay has to deliver the rows in flight and exit after SIGTERM or SIGINT. Up to three \
         seconds of it are reserved for closing the connections, and exiting can always take one second. Keep it below \
         the time after which systemd or Kubernetes kills the process",
    )
    .default("25s"),
    Setting::new(
        "prune.older_than",
        Kind::Duration {
            min: Duration::from_secs(60),
            max: Duration::from_secs(3650 * 86_400),
            set: |c, value| c.main.prune.older_than = Some(value),
        },
        "The age at which a published row is deleted, measured from the row's creation time. Both the relay and \
         `walpost prune` use it",
    )
    .unset("the relay does not prune", "\"7d\""),
    messages::PREFIX,
    monitoring::HTTP_LISTEN,
    monitoring::HTTP_HOSTS,
    monitoring::HTTP_TOKEN,
    monitoring::HTTP_TLS_CERTIFICATE,
    monitoring::HTTP_TLS_KEY,
    monitoring::TRACES_ENDPOINT,
    monitoring::LOG_LEVEL,
    monitoring::LOG_FORMAT,
];

pub fn find(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key == key)
}
