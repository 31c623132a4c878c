//! What the user asked for, read once and typed: flag over environment over file over foreign variables over default.
//!
//! ```text
//!  settings     the one table: key, flag, variables, default, help, and how a text becomes a value of [`Config`]
//!  defaults     what a setting is where nobody set it                              (pure)
//!  written      what editors, shells and containers leave around a text, taken away
//!  aliases      which setting a name means                                         (pure)
//!  accept       what was written → a value, by the kind of its setting             (pure)
//!  amounts      times, sizes and counts    brokers    values    the other spellings  (pure)
//!  kafka        which librdkafka properties are passed on, and why others are not   (pure)
//!  file         TOML → what was given, with lines          environment   variables → what was given
//!  login        token settings, and the defaults and conflicts of a login          (pure)
//!  load         layers → Config, its warnings and its sources, or every problem at once
//!  redact       what may be printed of a text that was written: the one place that decides it
//!  show         the effective settings, without secrets    template      the example file    reference   its page
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::files::SECRET_BYTES_MAX;
use crate::names::TableName;

mod accept;
pub mod aliases;
mod amounts;
mod brokers;
mod connect;
mod defaults;
pub mod environment;
mod file;
mod further;
pub mod import;
mod inferred;
pub mod kafka;
pub mod load;
pub mod login;
pub mod problem;
pub mod redact;
pub mod reference;
pub mod schema;
pub mod settings;
pub mod show;
mod tables;
pub mod template;
#[cfg(test)]
mod tests;
mod values;
mod written;

pub use connect::{BinaryMode, ColumnDescription, ConnectFormat, Converter, DecimalMode, TableDescription, TimeMode};
pub use environment::Environment;
pub use inferred::{InferredColumn, InferredMapping};
pub use load::{CommandLineSettings, LoadedConfig, RequiredServers, load};
pub use login::{TokenMethod, TokenSettings};
pub use problem::{ConfigErrors, Problem, SettingSource};

/// A duration of the command line, as the settings write it: `100ms`, `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    amounts::duration(written::clean(text), Duration::ZERO, Duration::from_secs(3650 * 86_400))
}

/// Everything a command needs to know. Built by [`crate::commands::cli`]; every value in it is already valid by itself.
#[derive(Clone, Debug)]
pub struct Config {
    /// `name`: the relay's name, the same for all replicas.
    pub name: String,
    /// `shard`: of a divided outbox, the one to serve; None: all.
    pub shard: Option<u32>,
    pub postgres: Postgres,
    pub kafka: Kafka,
    pub topics: Topics,
    pub route: Route,
    pub columns: Columns,
    pub headers: Headers,
    pub connect: ConnectFormat,
    /// `preset`; found from the table's columns if unset.
    pub preset: Option<Preset>,
    /// `read_back`, default true: in a new session, what a topic holds already is not published again.
    pub read_back: bool,
    pub on_poison: OnPoison,
    pub on_route_error: OnRouteError,
    pub parked: Parked,
    pub dead_letter: DeadLetter,
    pub on_null_payload: OnNullPayload,
    pub on_null_key: OnNullKey,
    pub after_publish: AfterPublish,
    pub prune: Prune,
    pub messages: Messages,
    pub window: Window,
    pub feedback: Feedback,
    pub shutdown: Shutdown,
    pub http: Http,
    pub traces: Traces,
    pub log: Log,
    /// `[tables.<name>]`: further outboxes whose rows come through the same slot, each with all settings as they are for it.
    pub further: Vec<Config>,
}

/// A value that is never printed: its `Debug` and `Display` show `***`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(value: impl Into<String>) -> Self {
        Secret(value.into())
    }
    /// The value itself, for the one place that hands it to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Default for Config {
    /// Every setting at its default in the table of [`settings`].
    fn default() -> Self {
        defaults::defaults()
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// A secret given as it is, or as a file that is read again whenever it is needed (rotated secrets).
#[derive(Clone, Debug)]
pub enum SecretSource {
    Value(Secret),
    File(PathBuf),
}

impl SecretSource {
    /// The secret as it is now, without what is no part of it: quotes around it, the line's end.
    pub fn read(&self) -> Result<Secret, SecretFileError> {
        let path = match self {
            SecretSource::Value(secret) => return Ok(secret.clone()),
            SecretSource::File(path) => path,
        };
        let text = written::file(path, SECRET_BYTES_MAX)
            .map_err(|source| SecretFileError::Unreadable { path: path.clone(), source })?;
        match written::secret(&text) {
            Ok("") => Err(SecretFileError::Empty { path: path.clone() }),
            Ok(secret) => Ok(Secret::new(secret)),
            Err(why) => Err(SecretFileError::Unclear { path: path.clone(), why }),
        }
    }
}

/// A file that should hold a secret does not. No variant shows what the file holds.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error("cannot read the secret file {}", redact::path(path))]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("the secret file {} is empty", path.display())]
    Empty { path: PathBuf },
    #[error("the secret in the file {} {why}", path.display())]
    Unclear { path: PathBuf, why: &'static str },
}

#[derive(Clone, Debug, Default)]
pub struct Postgres {
    /// `postgres.url`: a libpq URL or key=value string. None: libpq's `PG*` variables decide.
    pub url: Option<SecretSource>,
    /// `postgres.password`, `postgres.password_file`: wins over a password in the address.
    pub password: Option<SecretSource>,
    /// A token takes the place of the password.
    pub token: TokenSettings,
    /// `postgres.table`: as in SQL, with or without a schema (`outbox_messages`, `app.outbox`, `"Odd Name"`).
    pub table: String,
    /// Of a further table, the first one, whose slot it shares: `postgres.table`.
    pub first_table: Option<String>,
    /// Every other table whose rows come through the slot.
    pub others: Vec<TableName>,
    /// `postgres.slot`: 1 to 63 of `a-z`, `0-9`, `_`.
    pub slot: String,
    /// `postgres.publication`: the bare name, unquoted.
    pub publication: String,
    /// If `slot` is that of a shard, the slot that the settings name.
    pub sharded_slot: Option<String>,
    /// If this is a further table that has been dropped, the oid that it had. The WAL may still hold rows of it.
    pub dropped_oid: Option<u32>,
}

impl Postgres {
    /// The name of the whole outbox in schema `walpost`: `postgres.slot` as the settings have it.
    pub fn outbox(&self) -> &str {
        self.sharded_slot.as_deref().unwrap_or(&self.slot)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kafka {
    /// `kafka.brokers`: comma-separated. None where the command does not need Kafka.
    pub brokers: Option<String>,
    /// `kafka.properties`: any librdkafka property that contradicts no promise, under one name each (of two names that
    /// librdkafka has for one property, the one that [`kafka::canonical`] gives: `linger.ms`, `compression.type`,
    /// `sasl.mechanism`). Secrets are among them (`sasl.password`, `ssl.key.password`, ...), as they were at startup.
    pub properties: BTreeMap<String, Secret>,
    /// The files that secret properties were read from, by property.
    pub secret_files: BTreeMap<String, PathBuf>,
    /// The source of OAUTHBEARER tokens.
    pub token: TokenSettings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicsCreate {
    /// The broker's own `auto.create.topics.enable` decides.
    Broker,
    Never,
    /// walpost creates a missing topic with this shape; written `partitions=6,replication=3` on the command line and in
    /// the environment, `{ partitions = 6, replication = 3 }` in the file.
    Create {
        partitions: u16,
        /// -1 stands for the default of the brokers, as in Kafka's own request.
        replication: i16,
    },
}

impl fmt::Display for TopicsCreate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopicsCreate::Broker => f.write_str("broker"),
            TopicsCreate::Never => f.write_str("never"),
            TopicsCreate::Create { partitions, replication } => {
                write!(f, "partitions={partitions},replication={replication}")
            }
        }
    }
}

#[derive(Clone, Debug)]
pub struct Topics {
    pub create: TopicsCreate,
    /// `topics.config`: the configuration of the topics that walpost creates.
    pub config: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Route {
    /// `route.topic`: a template over columns, `outbox.event.{aggregate_type}`.
    pub topic: String,
    /// `route.partitioner`.
    pub partitioner: Partitioner,
    /// `route.row_filter`: the condition under which `setup` has the publication pass a row; empty: every one.
    pub row_filter: String,
    pub on_moved_keys: OnMovedKeys,
}

/// What happens before the first record if a topic proves that walpost would send its keys to other partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMovedKeys {
    Stop,
    Continue,
}

/// Which hash of the key chooses the partition, so that a key stays where an earlier producer put it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitioner {
    /// Java's default, and librdkafka's `murmur2`.
    Murmur2,
    /// librdkafka's default, `consistent`: CRC32.
    Crc32,
    /// librdkafka's and Sarama's `fnv1a`.
    Fnv1a,
}

/// `columns.<field>`: the names that a field's column may have, or paths into the JSON of one; a row's value comes from the first that
/// exists and is not NULL. If the list is empty, the preset decides.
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
    pub schema_id: Vec<String>,
    pub partition: Vec<String>,
    /// The mark of a polling relay: a column, or a condition such as `status = 'SENT'`.
    pub published_at: Vec<String>,
    /// `on_null_key = "allow"`: then there need not be a column of the key either.
    pub key_may_lack: bool,
    /// What walpost chose earlier for the fields that no setting names. It comes from the database, not from the settings.
    pub inferred: Option<InferredMapping>,
    /// Empty unless `connect.*` needs it.
    pub described: TableDescription,
}

/// `headers.*`: names of the headers that walpost writes; an empty name switches that header off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    /// `headers.id`, default `id`: the message_id.
    pub id: String,
    /// `headers.event_type`, default `eventType`.
    pub event_type: String,
    /// `headers.token`, default `token`.
    pub token: String,
    /// `headers.created_at`, default off.
    pub created_at: String,
    /// `headers.origin`, default `origin`: on records that were not published as they were committed.
    pub origin: String,
    /// `headers.columns`: header name to column name, further columns as headers.
    pub columns: BTreeMap<String, String>,
    /// `headers.fixed`: headers that are the same on every record.
    pub fixed: BTreeMap<String, String>,
    /// `headers.profile = "cloudevents"`: what that wants beside the names.
    pub cloudevents: bool,
}

impl Preset {
    /// As in the configuration.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    Walpost,
    Laravel,
    LaravelTopic,
    Debezium,
    /// Debezium's table as its event router reads it: columns named `topic` and `headers` have no meaning.
    EventRouter,
}

/// What happens with a message that can never be sent as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnPoison {
    /// It is parked in `walpost.parked_messages`, and later messages of its topic and key wait behind it. Where there is
    /// no such table, as [`OnPoison::Stop`].
    Park,
    /// The relay stays up, not ready, its position frozen.
    Stop,
    /// It goes to `dead_letter.topic`, with the reason in headers, and later messages of its key go on.
    DeadLetter,
    /// The message is counted and logged, its row stays in the table, and the relay continues.
    Skip,
}

/// What happens when a topic refuses (unknown, not authorised, refused by policy).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnRouteError {
    /// Try again with back-off, loudly.
    Wait,
    Stop,
    /// The topic's messages are parked.
    Park,
}

/// Bounds of what is parked; beyond them the relay stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parked {
    /// `parked.max_rows`, default 100000.
    pub max_rows: u64,
    /// `parked.max_bytes`, default 1 GiB: of payloads.
    pub max_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// `dead_letter.topic`, default `walpost.dead_letter`.
    pub topic: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNullPayload {
    /// It is a poison message.
    Error,
    /// A record with a null value.
    Tombstone,
    /// Not published; counted.
    Skip,
    /// `connect.value` writes the NULL. Without that setting, the record has no value.
    Convert,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNullKey {
    /// A NULL or empty key is a poison message.
    Error,
    /// Published as it is; the partition is chosen by the hash of the message_id.
    Allow,
}

/// Bounds of what is read and not yet confirmed by the broker.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// `window.messages`, default 50000.
    pub messages: usize,
    /// `window.bytes`, default 32 MiB; written as a number of bytes or with a unit (`32MiB`, `64MB`).
    pub bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct Feedback {
    /// `feedback.interval`, default 1 s.
    pub interval: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct Shutdown {
    /// `shutdown.timeout`, default 25 s.
    pub timeout: Duration,
}

/// `after_publish`: what becomes of a row that is in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPublish {
    Keep,
    /// Its `published_at` is set.
    Mark,
    Delete,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Messages {
    /// `messages.prefix`: logical messages of this prefix are events, too; None: there are none.
    pub prefix: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prune {
    /// `prune.older_than`; None: `run` prunes nothing.
    pub older_than: Option<Duration>,
}

#[derive(Clone, Debug, Default)]
pub struct Http {
    /// `http.listen`, default 127.0.0.1:9464; None for `off`.
    pub listen: Option<SocketAddr>,
    /// `http.hosts`: names by which the admin server may be called.
    pub hosts: Vec<String>,
    /// `http.token`; None: anyone who reaches the admin server may look.
    pub token: Option<SecretSource>,
    /// `http.tls_certificate`; None: plain HTTP.
    pub tls_certificate: Option<PathBuf>,
    /// `http.tls_key`; None: it is in the file of the certificate.
    pub tls_key: Option<PathBuf>,
}

impl Http {
    /// Which the admin server speaks.
    pub fn scheme(&self) -> &'static str {
        if self.tls_certificate.is_some() { "https" } else { "http" }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Traces {
    /// `traces.endpoint`: of an OpenTelemetry collector; None: no spans.
    pub endpoint: Option<String>,
}

#[derive(Clone, Debug)]
pub struct Log {
    /// `log.level`: a tracing filter such as `info` or `walpost=debug,info`.
    pub level: String,
    /// `log.format`; None: pretty on a terminal, else JSON.
    pub format: Option<LogFormat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Pretty,
    Json,
}
