//! Defines the typed configuration, and loads it from flags, environment variables and the configuration file.
//!
//! - `settings` is the table of all settings, `defaults` derives the default configuration from it, and `suggestions`
//!   finds the setting that a wrong name stands for.
//! - `file` and `environment` turn their sources into assignments (`assignment`), and `load` combines the assignments
//!   into [`Settings`], or reports all problems at once.
//! - `normalize` removes stray quotes and whitespace, and `accept` parses a value with `amounts`, `brokers` and
//!   `values`.
//! - `kafka` validates librdkafka's properties, `login` the token settings, and `tables` the sections of tables.
//! - `outbox` combines the settings with their tables (`table_list`), each of which has its own `table_settings`.
//! - `record_settings` holds the settings that the relay stores for the other commands.
//! - `secret` holds secrets, and `redact` decides which parts of the user's input may be printed.
//! - `show`, `template`, `reference` and `schema` print the settings, and `import` translates a Debezium connector.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

mod accept;
mod amounts;
mod assignment;
mod brokers;
mod connect;
mod defaults;
pub(crate) mod environment;
mod file;
mod inferred;
pub(crate) mod known_columns;
pub(crate) mod kafka;
pub(crate) mod load;
pub(crate) mod login;
pub(crate) mod normalize;
mod outbox;
pub(crate) mod problem;
mod record_settings;
pub(crate) mod redact;
pub(crate) mod reference;
pub(crate) mod schema;
mod secret;
pub mod settings;
pub(crate) mod show;
pub(crate) mod suggestions;
mod table_settings;
mod table_list;
mod tables;
pub(crate) mod template;
#[cfg(test)]
mod tests;
mod topics;
mod values;

pub use assignment::EffectiveSetting;
pub use connect::{BinaryMode, ColumnDescription, ConnectFormat, Converter, DecimalMode, TableDescription, TimeMode};
pub use environment::Environment;
pub use inferred::{InferredColumn, InferredMapping, NO_COLUMN, StoredColumnFacts};
pub use known_columns::{KnownColumn, KnownColumns};
pub use load::{CommandLineSettings, LoadedConfig, RequiredServers, load};
pub use login::{OidcClient, TokenMethod, TokenSettings};
pub use outbox::{Outbox, Table};
pub use problem::{ConfigErrors, Problem, SettingSource};
pub use record_settings::{
    RecordSettings, RecordSettingsState, SettingDifference, SettingsComparison, StoredSettingsUse,
};
pub use secret::{Secret, SecretFileError, SecretSource};
pub use table_list::{ListedTable, TABLES_MAX, TableEntry, TableList, TableOrigin, TableState};
pub use table_settings::TableSettings;
pub(crate) use tables::is_per_table;
pub(crate) use tables::section as table_section;
pub use topics::{Topics, TopicsCreate};

/// Parses a duration on the command line, in the same syntax as the settings, such as `100ms` or `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    amounts::duration(normalize::clean(text), Duration::ZERO, Duration::from_secs(3650 * 86_400))
}

/// The user's settings. [`load::load`] builds them, and has validated each value individually.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name of the relay, which is the same for all its replicas.
    pub name: String,
    /// The shard that this process relays, or `None` for all shards.
    pub shard: Option<u32>,
    pub postgres: Postgres,
    pub kafka: Kafka,
    pub topics: Topics,
    pub route: Route,
    pub headers: Headers,
    /// Whether a new session skips the records that a topic already contains.
    pub read_back: bool,
    pub auto_recover: AutoRecover,
    pub skip_marked_rows: bool,
    /// Set by `run --dev`.
    pub is_development: bool,
    pub on_poison: OnPoison,
    pub on_route_error: OnRouteError,
    pub parked: ParkedLimits,
    pub dead_letter: DeadLetter,
    pub messages: Messages,
    pub window: WindowLimits,
    pub feedback: Feedback,
    pub shutdown: Shutdown,
    pub http: Http,
    pub traces: Traces,
    pub log: Log,
    /// The settings of `postgres.table`. Code that works on a table must use [`Table::own`] instead.
    pub main: TableSettings,
    /// The settings of each section under `[tables]`.
    pub sections: Arc<[TableSettings]>,
    pub record_settings: Arc<RecordSettingsState>,
}

impl Default for Settings {
    /// Returns the defaults from the table in [`settings`].
    fn default() -> Self {
        defaults::defaults()
    }
}

/// The section `[postgres]`, which identifies the database and the outbox in it.
#[derive(Clone, Debug, Default)]
pub struct Postgres {
    /// The connection string. If it is `None`, libpq's `PG*` variables apply.
    pub url: Option<SecretSource>,
    /// The password, which takes precedence over a password in the connection string.
    pub password: Option<SecretSource>,
    /// The source of a token that replaces the password.
    pub token: TokenSettings,
    /// The name of the replication slot.
    pub slot: String,
    /// The name of the publication, without quotes.
    pub publication: String,
    /// Whether the server sends large transactions before they commit.
    pub streaming: bool,
    pub update_trigger: bool,
    pub wait_until_visible: WaitUntilVisible,
    /// If `slot` belongs to a shard, this is the configured slot name.
    pub sharded_slot: Option<String>,
}

impl Postgres {
    /// Returns the configured slot name, which identifies the whole outbox in the schema `walpost`.
    pub fn outbox_name(&self) -> &str {
        self.sharded_slot.as_deref().unwrap_or(&self.slot)
    }
}

/// The section `[kafka]`, which configures the connection to the brokers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kafka {
    /// The comma-separated bootstrap brokers. They can be `None` if the command does not need Kafka.
    pub brokers: Option<String>,
    /// The librdkafka properties, by the names that `kafka::canonical` returns. Secrets such as `sasl.password` have
    /// the values that they had at startup.
    pub properties: BTreeMap<String, Secret>,
    /// The files that secret properties were read from, by property.
    pub secret_files: BTreeMap<String, PathBuf>,
    /// The source of OAUTHBEARER tokens.
    pub token: TokenSettings,
    pub producer: ProducerKind,
}

impl Default for Kafka {
    fn default() -> Kafka {
        Kafka {
            brokers: None,
            properties: BTreeMap::new(),
            secret_files: BTreeMap::new(),
            token: TokenSettings::default(),
            producer: ProducerKind::Auto,
        }
    }
}

/// The client that publishes the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerKind {
    /// librdkafka until its records queue, and then the direct producer.
    Auto,
    Librdkafka,
    /// walpost's own producer, which sends all ready partitions of a broker in one request.
    Direct,
}

/// The section `[route]`, which selects the rows to publish and their topics and partitions.
#[derive(Clone, Debug)]
pub struct Route {
    pub partitioner: Partitioner,
    pub on_moved_keys: OnMovedKeys,
}

/// What walpost does if an existing topic shows that walpost would send its keys to other partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMovedKeys {
    Stop,
    Continue,
}

/// The hash function that maps a key to a partition. It must match the previous producer's, so that keys keep their
/// partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitioner {
    /// The default of the Java client.
    Murmur2,
    /// The default of librdkafka, which calls it `consistent`.
    Crc32,
    /// The default of Sarama.
    Fnv1a,
}

/// The section `[columns]`. Each field has a list of columns or expressions, and a row's value comes from the first
/// entry that exists and is not NULL. If a list is empty, walpost detects the column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Columns {
    pub id: Vec<String>,
    pub message_id: Vec<String>,
    pub aggregate_type: Vec<String>,
    pub aggregate_id: Vec<String>,
    pub event_type: Vec<String>,
    pub topic: Vec<String>,
    pub payload: Vec<String>,
    pub headers: Vec<String>,
    pub created_at: Vec<String>,
    pub available_at: Vec<String>,
    /// The zone of a due time that has none, by its IANA name.
    pub time_zone: Option<String>,
    pub schema_id: Vec<String>,
    pub partition: Vec<String>,
    /// The published mark, which is a column or a condition such as `status = 'SENT'`.
    pub published_at: Vec<String>,
    /// The fields whose setting is empty or lists [`NO_COLUMN`]. They are not detected, and need not have a column.
    pub optional: std::collections::BTreeSet<&'static str>,
    /// Whether the table may lack a key column, which `on_null_key = "allow"` permits.
    pub key_optional: bool,
    /// The columns that walpost detected earlier for the fields without a setting. They are loaded from the database.
    pub inferred: Option<InferredMapping>,
    /// The columns that the table has and has had. They are loaded from the database too.
    pub known: KnownColumns,
    /// The catalog's description of the table. It is empty unless the `connect.*` settings need it.
    pub described: TableDescription,
    pub stored: StoredColumnFacts,
}

/// The section `[headers]`, with the names of the headers that walpost writes. An empty name disables a header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    /// The header that contains the message id.
    pub id: String,
    /// The header that contains the event type.
    pub event_type: String,
    /// The header that contains the row's position in the stream.
    pub token: String,
    /// The header that contains the row's creation time.
    pub created_at: String,
    /// The header that marks recovered, backfilled, replayed and retried records.
    pub origin: String,
    /// Whether to write the additional headers that CloudEvents requires.
    pub cloudevents: bool,
}

impl Preset {
    /// Returns the name that the configuration uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Preset::Walpost => "walpost",
            Preset::Laravel => "laravel",
            Preset::LaravelTopic => "laravel-topic",
            Preset::Debezium => "debezium",
            Preset::EventRouter => "event-router",
        }
    }
}

/// A known layout of an outbox table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    Walpost,
    Laravel,
    LaravelTopic,
    Debezium,
    /// Debezium's table as its event router reads it, which ignores columns named `topic` and `headers`.
    EventRouter,
}

/// What the relay does with a message that can never be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnPoison {
    /// The message is stored in `walpost.parked_messages`, and later messages with the same topic and key are queued
    /// behind it. Without that table, the relay behaves as with [`OnPoison::Stop`].
    Park,
    /// The relay keeps running, but is not ready and does not advance.
    Stop,
    /// The message is sent to `dead_letter.topic` with the reason in its headers, and later messages continue.
    DeadLetter,
    /// The message is counted and logged, its row stays in the table, and the relay continues.
    Skip,
}

/// What the relay does if a topic does not exist or rejects every record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnRouteError {
    /// The relay logs the error and retries with a backoff.
    Wait,
    Stop,
    /// The topic's messages are parked.
    Park,
}

/// The limits for parked messages, at which the relay stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParkedLimits {
    /// The maximum number of messages.
    pub max_rows: u64,
    /// The maximum total size of their payloads.
    pub max_bytes: u64,
}

/// The section `[dead_letter]`, which applies with [`OnPoison::DeadLetter`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The topic that receives dead letters, without `topics.prefix`.
    pub topic: String,
}

/// What the relay does with a row whose payload is NULL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNullPayload {
    /// The row is unsendable.
    Error,
    /// The record has a null value.
    Tombstone,
    /// The row is counted but not published.
    Skip,
    /// The converter in `connect.value` writes the NULL. Without a converter, the record has a null value.
    Convert,
}

/// What the relay does with a row whose key is NULL or empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNullKey {
    /// A row with a NULL or empty key is unsendable.
    Error,
    /// The row is published, and the hash of its message id determines the partition.
    Allow,
}

/// The limits for the rows in flight.
#[derive(Clone, Copy, Debug)]
pub struct WindowLimits {
    /// The maximum number of rows.
    pub messages: usize,
    /// The maximum total size of the rows.
    pub bytes: usize,
}

/// The section `[feedback]`, which controls the status updates to Postgres.
#[derive(Clone, Copy, Debug)]
pub struct Feedback {
    /// The interval at which the confirmed position is sent to Postgres again. Only a checkpoint advances it.
    pub interval: Duration,
}

/// The section `[shutdown]`, which limits how long the relay takes to stop.
#[derive(Clone, Copy, Debug)]
pub struct Shutdown {
    /// The maximum duration of a graceful shutdown.
    pub timeout: Duration,
}

/// What the relay does with a row after publishing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPublish {
    Keep,
    /// The row's published mark is set.
    Mark,
    Delete,
}

/// The losses of the slot from which the relay recovers without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoRecover {
    Never,
    /// A failover, and a slot that Postgres has invalidated.
    Safe,
    /// Also a slot that was dropped or advanced.
    Always,
}

/// Whether the rows of a transaction are published only after other sessions can see them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitUntilVisible {
    /// The relay waits while the server has synchronous standbys.
    #[default]
    Auto,
    Always,
    Never,
}

/// The section `[messages]`, which enables events without a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Messages {
    /// The prefix of the logical messages that are published. If it is `None`, logical messages are ignored.
    pub prefix: Option<String>,
}

/// The section `[prune]`, which enables the deletion of old rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prune {
    /// The age after which published rows are deleted. If it is `None`, the relay does not prune.
    pub older_than: Option<Duration>,
}

/// The section `[http]`, which configures the admin server.
#[derive(Clone, Debug, Default)]
pub struct Http {
    /// The address to listen on, or `None` if the admin server is disabled.
    pub listen: Option<SocketAddr>,
    /// The names that are accepted in the `Host` header.
    pub hosts: Vec<String>,
    /// The token that clients must send, or `None` if the server requires no authentication.
    pub token: Option<SecretSource>,
    /// The server's certificate, or `None` for plain HTTP.
    pub tls_certificate: Option<PathBuf>,
    /// The certificate's private key, or `None` if it is in the certificate's file.
    pub tls_key: Option<PathBuf>,
}

impl Http {
    /// Returns the URL scheme of the admin server.
    pub fn scheme(&self) -> &'static str {
        if self.tls_certificate.is_some() { "https" } else { "http" }
    }
}

/// The section `[traces]`, which enables the export of spans.
#[derive(Clone, Debug, Default)]
pub struct Traces {
    /// The URL of an OpenTelemetry collector, or `None` if no spans are exported.
    pub endpoint: Option<String>,
}

/// The section `[log]`, which configures walpost's own log.
#[derive(Clone, Debug)]
pub struct Log {
    /// A tracing filter, such as `info` or `walpost=debug,info`.
    pub level: String,
    /// The format. If it is `None`, logs are pretty on a terminal and JSON otherwise.
    pub format: Option<LogFormat>,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Pretty,
    Json,
}
