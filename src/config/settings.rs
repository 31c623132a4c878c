//! The one table of settings. Names, defaults, help, bounds and the way into `Config` of a setting stand in one entry;
//! the file, the variables, the flags' help, `config show`, `config template` and the tests all go through the table.
//! librdkafka's own properties are not here but in [`super::kafka`]: they are passed on by name.

use std::time::Duration;

use super::brokers::{Brokers, brokers};
use super::defaults::set_header_names;
use super::{
    AfterPublish, LogFormat, OnMovedKeys, OnNullKey, OnNullPayload, OnPoison, OnRouteError, Partitioner, Preset,
};
use super::{Secret, kafka, values};

mod setting;

pub use setting::{Choice, Kind, Setting};

/// Bounds of `feedback.interval`. Postgres ends a connection that was silent for `wal_sender_timeout` (60 s unless the
/// server says otherwise), so an interval must lie well inside it; above [`FEEDBACK_INTERVAL_WARN`] the loader warns.
const FEEDBACK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const FEEDBACK_INTERVAL_MAX: Duration = Duration::from_secs(3600);
pub(super) const FEEDBACK_INTERVAL_WARN: Duration = Duration::from_secs(20);

/// Memory is bounded by it. Below, one large row would be a window of its own; above, librdkafka's queue, which must be
/// larger than the window, comes near its own limit of 2 GiB.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = 1 << 30;

/// A text that passes `$check` of [`values`] goes into this field of the configuration.
macro_rules! text {
    ($check:ident, $($field:ident).+) => {
        Kind::Text(|c, text| {
            values::$check(text)?;
            c.$($field).+ = text.to_owned().into();
            Ok(text.to_owned())
        })
    };
}

/// Each name selects a variant for this field of the configuration.
macro_rules! choice {
    ($c:ident => $field:expr, $type:ident { $($name:literal => $variant:ident),+ }) => {
        Kind::Choice(&[$(($name, |$c| $field = $type::$variant.into())),+])
    };
}

/// `columns.<field>`.
macro_rules! column {
    ($field:ident, $help:literal) => {
        Setting::new(concat!("columns.", stringify!($field)), Kind::List(|c, names| c.columns.$field = names), $help)
            .unset("the preset decides", concat!("[\"", stringify!($field), "\"]"))
            .empty("the preset decides")
    };
}

/// `headers.<field>`.
macro_rules! header {
    ($field:ident, $help:literal) => {
        Setting::new(concat!("headers.", stringify!($field)), text!(header_name, headers.$field), $help)
            .unset("headers.profile decides", "")
            .empty("the header is not written")
    };
}

// Declared after the macros, which it uses.
mod connect;

/// Sizes are bounded far below what a usize holds on every machine that librdkafka supports, so this never saturates
/// within the bounds of the table.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

/// All settings: those without a section first, because a TOML file has to begin with them.
pub static SETTINGS: &[Setting] = &[
    Setting::new(
        "name",
        text!(printable, name),
        "The relay's name, the same for all replicas of one relay",
    )
    .flag("name")
    .default("walpost"),
    Setting::new(
        "shard",
        Kind::Integer { min: 0, max: 63, set: |c, value| c.shard = u32::try_from(value).ok() },
        "The shard that this relay serves, counted from 0",
    )
    .flag("shard")
    .unset("all of them", "0"),
    Setting::new(
        "preset",
        choice!(c => c.preset, Preset { "walpost" => Walpost, "laravel" => Laravel, "laravel-topic" => LaravelTopic, "debezium" => Debezium, "event-router" => EventRouter }),
        "Which known table layout the outbox has",
    )
    .unset("found from the table's columns", "\"laravel\""),
    Setting::new(
        "read_back",
        Kind::Switch(|c, on| c.read_back = on),
        "Whether topics are read back after a crash, to avoid duplicates: true or false",
    )
    .default("true"),
    Setting::new(
        "on_poison",
        choice!(c => c.on_poison, OnPoison { "park" => Park, "stop" => Stop, "dead_letter" => DeadLetter, "skip" => Skip }),
        "A message that can never be sent as it is: park (later messages of its key wait), stop (stay up, \
         not ready, the position frozen), dead_letter (to dead_letter.topic) or skip (counted and logged)",
    )
    .default("park"),
    Setting::new(
        "on_route_error",
        choice!(c => c.on_route_error, OnRouteError { "wait" => Wait, "stop" => Stop, "park" => Park }),
        "A topic that is missing or refuses: wait (log and retry), stop or park",
    )
    .default("wait"),
    Setting::new(
        "on_null_payload",
        choice!(c => c.on_null_payload, OnNullPayload { "error" => Error, "tombstone" => Tombstone, "skip" => Skip, "convert" => Convert }),
        "A row whose payload is NULL: error (it is poison), tombstone (a record without a value), skip (counted) or convert (connect.value writes it)",
    )
    .default("error"),
    Setting::new(
        "on_null_key",
        Kind::Choice(&[
            ("error", |c| (c.on_null_key, c.columns.key_may_lack) = (OnNullKey::Error, false)),
            ("allow", |c| (c.on_null_key, c.columns.key_may_lack) = (OnNullKey::Allow, true)),
        ]),
        "A row whose key is NULL or empty, or a table without a key: error (it is poison) or allow (the message_id chooses the partition)",
    )
    .default("error"),
    Setting::new(
        "after_publish",
        choice!(c => c.after_publish, AfterPublish { "keep" => Keep, "mark" => Mark, "delete" => Delete }),
        "What happens to a published row: keep (nothing), mark (published_at is set, as a polling relay does) or delete",
    )
    .default("keep"),
    Setting::new(
        "postgres.url",
        Kind::Secret(|c, secret| c.postgres.url = Some(secret)),
        "Address of the database, a libpq URL or key=value text",
    )
    .flag("database-url")
    .variable_is("WALPOST_DATABASE_URL")
    .foreign(&["DATABASE_URL"])
    .unset("libpq's PGHOST, PGUSER and so on decide", "\"postgres://walpost@db.example:5432/app?sslmode=verify-full\""),
    Setting::new(
        "postgres.password",
        Kind::Secret(|c, secret| c.postgres.password = Some(secret)),
        "Password of the database role; wins over one in the address",
    )
    .unset("the address, PGPASSWORD or the password file decide", "\"...\""),
    Setting::new(
        "postgres.token_file",
        Kind::Path(|c, path| c.postgres.token.file = Some(path)),
        "File with an access token that is sent as the password, over TLS only; another program renews it",
    )
    .unset("no token file", "\"/run/tokens/postgres\""),
    Setting::new(
        "postgres.token_command",
        Kind::Text(|c, text| c.postgres.token.set_command(text)),
        "Command that prints such a token; it is run without a shell, and again before the token expires",
    )
    .unset("no token command", "\"gcloud sql generate-login-token\""),
    Setting::new(
        "postgres.aws_iam",
        Kind::Switch(|c, on| c.postgres.token.aws_iam = on),
        "Whether walpost logs in to Amazon RDS or Aurora with AWS IAM credentials: true or false",
    )
    .default("false"),
    Setting::new(
        "postgres.table",
        Kind::Sql(|c, text| {
            c.postgres.table = values::table_name(text)?;
            Ok(c.postgres.table.clone())
        }),
        "The outbox table, as in SQL, with or without its schema",
    )
    .flag("table")
    .variable_is("WALPOST_TABLE")
    .default("outbox_messages"),
    Setting::new(
        "postgres.slot",
        text!(slot_name, postgres.slot),
        "The logical replication slot: 1 to 63 of a-z, 0-9 and _",
    )
    .flag("slot")
    .variable_is("WALPOST_SLOT")
    .default("walpost"),
    Setting::new(
        "postgres.publication",
        text!(sql_name, postgres.publication),
        "The publication, its bare name without quotes",
    )
    .flag("publication")
    .variable_is("WALPOST_PUBLICATION")
    .default("walpost"),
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
        "Bootstrap brokers: host:port,host:port",
    )
    .flag("brokers")
    .variable_is("WALPOST_BROKERS")
    .foreign(&["KAFKA_BOOTSTRAP_SERVERS", "KAFKA_BROKERS", "KAFKA_URL"])
    .unset("needed by run and doctor", "\"kafka-1:9092,kafka-2:9092\""),
    Setting::new(
        "kafka.token_file",
        Kind::Path(|c, path| c.kafka.token.file = Some(path)),
        "File with an access token for SASL/OAUTHBEARER; another program renews it",
    )
    .unset("no token file", "\"/run/tokens/kafka\""),
    Setting::new(
        "kafka.token_command",
        Kind::Text(|c, text| c.kafka.token.set_command(text)),
        "Command that prints such a token; it is run without a shell, and again before the token expires",
    )
    .unset("no token command", "\"/usr/local/bin/kafka-token\""),
    Setting::new(
        "kafka.aws_iam",
        Kind::Switch(|c, on| c.kafka.token.aws_iam = on),
        "Whether walpost logs in to Amazon MSK with AWS IAM credentials: true or false",
    )
    .default("false"),
    Setting::new(
        "topics.create",
        Kind::Joined(|c, text| {
            c.topics.create = values::topics_create(text)?;
            Ok(c.topics.create.to_string())
        }),
        "Missing topics: broker (its own setting decides), never, or a shape, partitions=6,replication=3; replication=-1 is the broker's default",
    )
    .flag("topics-create")
    .default("broker"),
    Setting::new(
        "topics.config",
        Kind::Map(|c, map| c.topics.config = map),
        "Configuration of the topics that walpost creates: name = value",
    )
    .unset("the broker's defaults", "{ \"retention.ms\" = \"604800000\" }")
    .empty("the broker's defaults"),
    Setting::new(
        "route.topic",
        text!(printable, route.topic),
        "The topic of a row, a template over its columns; a topic column wins",
    )
    .flag("topic")
    .variable_is("WALPOST_TOPIC")
    .default("outbox.event.{aggregate_type}"),
    Setting::new(
        "route.partitioner",
        choice!(c => c.route.partitioner, Partitioner { "murmur2" => Murmur2, "crc32" => Crc32, "fnv1a" => Fnv1a }),
        "Which hash of the key chooses the partition: murmur2 (Java), crc32 (librdkafka) or fnv1a (Sarama)",
    )
    .default("murmur2"),
    Setting::new(
        "route.on_moved_keys",
        choice!(c => c.route.on_moved_keys, OnMovedKeys { "stop" => Stop, "continue" => Continue }),
        "What a first run or a backfill does if existing records prove that keys would move to other partitions: stop or continue",
    )
    .default("stop"),
    Setting::new(
        "route.row_filter",
        text!(printable, route.row_filter),
        "Condition in SQL under which a row is for Kafka; setup puts it into the publication (Postgres 15 or newer)",
    )
    .unset("every row", "\"destination = 'kafka'\""),
    column!(id, "Column of the row's number"),
    column!(message_id, "Column of the message's id, by which consumers drop repeats"),
    column!(aggregate_type, "Column that names the topic"),
    column!(aggregate_id, "Column of the record's key"),
    column!(event_type, "Column of the event's type"),
    column!(topic, "Column of a topic that overrides the template"),
    column!(payload, "Column of the record's value"),
    column!(headers, "Column of the record's headers, a JSON object"),
    column!(created_at, "Column of the row's creation time"),
    column!(available_at, "Column of the earliest time of delivery; future rows are counted, not delayed"),
    column!(schema_id, "Column of a schema's number in a schema registry: the value gets the registry's frame, a zero byte and that number")
    .unset("values go as they are", "[\"schema_id\"]")
    .empty("values go as they are"),
    column!(partition, "Column of the record's partition; NULL: the key decides"),
    column!(published_at, "How a row says that it is published, for after_publish, backfill, hand-back and tail --compare: a column or a condition")
    .unset("published_at", "\"status = 'SENT'\"")
    .empty("published_at"),
    Setting::new(
        "headers.profile",
        Kind::Choice(&[
            ("debezium", |c| set_header_names(c, ["id", "eventType", "token", "", "origin"], false)),
            ("plain", |c| set_header_names(c, ["message_id", "event_type", "token", "", "origin"], false)),
            // The binary mode of the CloudEvents binding for Kafka, version 1.0.2.
            ("cloudevents", |c| set_header_names(c, ["ce_id", "ce_type", "ce_token", "ce_time", "ce_origin"], true)),
        ]),
        "Default names of the headers: debezium (id, eventType), plain (message_id, event_type) or cloudevents (binary mode, ce_id, \
         ce_type)",
    )
    .default("debezium"),
    header!(id, "Header of the message's id"),
    header!(event_type, "Header of the event's type"),
    header!(token, "Header of the record's position in the stream"),
    header!(created_at, "Header of the row's creation time"),
    header!(origin, "Header that marks recovered, replayed and retried records"),
    Setting::new(
        "headers.columns",
        Kind::Map(|c, map| c.headers.columns = map),
        "Further columns as headers: header name = column name",
    )
    .unset("none", "{ tenant = \"tenant_id\" }")
    .empty("none"),
    Setting::new(
        "headers.fixed",
        Kind::Map(|c, map| c.headers.fixed = map),
        "Headers that are the same on every record: name = value",
    )
    .unset("none, or what headers.profile requires", "{ ce_source = \"/shop/orders\" }")
    .empty("none"),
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
        "How many rows may be read and not yet confirmed by the broker",
    )
    .default("50000"),
    Setting::new(
        "window.bytes",
        Kind::Size { min: WINDOW_BYTES_MIN, max: WINDOW_BYTES_MAX, set: |c, value| c.window.bytes = to_usize(value) },
        "How many bytes may be read and not yet confirmed (32MiB, 64MB, or a number); half of them may wait for the broker",
    )
    .default("32MiB"),
    Setting::new(
        "parked.max_rows",
        Kind::Integer { min: 1, max: 100_000_000, set: |c, value| c.parked.max_rows = value },
        "How many messages may be parked; beyond that the relay stops",
    )
    .default("100000"),
    Setting::new(
        "parked.max_bytes",
        Kind::Size { min: 1 << 20, max: 1 << 40, set: |c, value| c.parked.max_bytes = value },
        "How many bytes of payloads may be parked; beyond that the relay stops",
    )
    .default("1GiB"),
    Setting::new(
        "dead_letter.topic",
        text!(printable, dead_letter.topic),
        "The topic that dead letters go to",
    )
    .default("walpost.dead_letter"),
    Setting::new(
        "feedback.interval",
        Kind::Duration {
            min: FEEDBACK_INTERVAL_MIN,
            max: FEEDBACK_INTERVAL_MAX,
            set: |c, value| c.feedback.interval = value,
        },
        "How often the position is confirmed to Postgres; keep it well inside the server's wal_sender_timeout",
    )
    .default("1s"),
    Setting::new(
        "shutdown.timeout",
        Kind::Duration {
            min: Duration::ZERO,
            max: Duration::from_secs(3600),
            set: |c, value| c.shutdown.timeout = value,
        },
        "How long SIGTERM may take to finish what is being sent; keep it below the supervisor's own limit",
    )
    .default("25s"),
    Setting::new(
        "prune.older_than",
        Kind::Duration {
            min: Duration::from_secs(60),
            max: Duration::from_secs(3650 * 86_400),
            set: |c, value| c.prune.older_than = Some(value),
        },
        "Rows that are in Kafka and older than this are deleted, by `run` once a minute and by `prune`",
    )
    .unset("`run` deletes none", "\"7d\""),
    Setting::new(
        "messages.prefix",
        text!(printable, messages.prefix),
        "Logical messages with this prefix are published, too: pg_logical_emit_message(true, prefix, json), without a table",
    )
    .unset("none are", "\"outbox\""),
    Setting::new(
        "http.listen",
        Kind::Text(|c, text| {
            c.http.listen = values::listen(text)?;
            Ok(c.http.listen.map_or_else(|| "off".to_owned(), |address| address.to_string()))
        }),
        "Address of the admin server (probes, metrics, status), or off; :9464 is every IPv4 interface",
    )
    .flag("http")
    .variable_is("WALPOST_HTTP")
    .default("127.0.0.1:9464"),
    Setting::new(
        "http.hosts",
        Kind::List(|c, names| c.http.hosts = names),
        "Host names that the admin server accepts, besides IP addresses and, on loopback, localhost",
    )
    .unset("any name; on loopback only localhost", "[\"walpost.example\"]")
    .empty("any name; on loopback only localhost"),
    Setting::new(
        "http.token",
        Kind::Secret(|c, secret| c.http.token = Some(secret)),
        "Bearer token, or password in a browser, that the admin server requires except for /livez and /readyz",
    )
    .unset("no authentication", "\"...\""),
    Setting::new(
        "http.tls_certificate",
        Kind::Path(|c, path| c.http.tls_certificate = Some(path)),
        "Certificate of the admin server with its chain, a PEM file; read again when it changes",
    )
    .unset("the admin server speaks plain HTTP", "\"/etc/walpost/tls.crt\""),
    Setting::new(
        "http.tls_key",
        Kind::Path(|c, path| c.http.tls_key = Some(path)),
        "Key of that certificate, a PEM file without a password",
    )
    .unset("it is in the file of the certificate", "\"/etc/walpost/tls.key\""),
    Setting::new(
        "traces.endpoint",
        text!(web_address, traces.endpoint),
        "OpenTelemetry collector (OTLP over HTTP) that gets a span, from commit to acknowledgement, for each row with a sampled traceparent \
         among its headers; OTEL_EXPORTER_OTLP_HEADERS and OTEL_SERVICE_NAME count, too",
    )
    .unset("no spans", "\"http://localhost:4318\""),
    Setting::new(
        "log.level",
        Kind::Text(|c, text| {
            c.log.level = values::log_filter(text)?;
            Ok(c.log.level.clone())
        }),
        "What is logged: error, warn, info, debug, trace, off, or by module (walpost=debug,info)",
    )
    .flag("log-level")
    .foreign(&["RUST_LOG"])
    .default("info"),
    Setting::new(
        "log.format",
        choice!(c => c.log.format, LogFormat { "pretty" => Pretty, "json" => Json }),
        "Form of the log lines: pretty or json",
    )
    .flag("log-format")
    .unset("pretty on a terminal, else json", "\"json\""),
];

pub fn find(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key == key)
}
