//! Reads the Kafka properties that the direct producer honors. Their defaults are the ones that librdkafka's producer
//! has in walpost. `config` has refused every other property, and librdkafka has checked the ranges.

use std::str::FromStr;
use std::time::Duration;

use super::codec::Codec;
use crate::config::Settings;
use crate::config::kafka::is_event_hubs;
use crate::kafka::properties::{self, ProducerFailureMode};
use crate::kafka::timeouts::Timeouts;

/// The time limit of the requests that a broker answers from its memory.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that the engine applies.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The size of a batch before compression, unless it has a single record.
    pub batch_bytes: usize,
    pub batch_records: usize,
    /// `message.max.bytes`, which only a request with a single record may exceed, as it may in librdkafka.
    pub request_bytes: usize,
    /// The bytes of a request that belong to no batch.
    pub request_overhead: usize,
    pub linger: Duration,
    /// Whether the user has left `linger.ms` to walpost, so that a response may end the wait.
    pub has_default_linger: bool,
    pub retry_backoff: (Duration, Duration),
    pub reconnect_backoff: (Duration, Duration),
    /// How long the producer waits for the response to a Produce request.
    pub response_timeout: Duration,
    /// The age at which the brokers and the leaders are looked up again.
    pub metadata_max_age: Duration,
    /// See [`ProducerFailureMode::Isolating`].
    pub is_isolating: bool,
    pub is_event_hubs: bool,
}

/// The settings of connections and requests.
pub(super) struct ConnectionOptions {
    pub client_id: String,
    pub codec: Codec,
    /// How long a broker waits for its replicas.
    pub replication_timeout: Duration,
    /// The time limit of all requests but Produce.
    pub lookup_timeout: Duration,
    /// The time limit for connecting and logging in.
    pub setup_timeout: Duration,
    /// An unused connection is closed after this time.
    pub idle_timeout: Option<Duration>,
    pub response_bytes_max: usize,
    pub uses_keepalive: bool,
    pub allows_ipv4: bool,
    pub allows_ipv6: bool,
}

impl Limits {
    pub fn new(settings: &Settings, kind: ProducerFailureMode) -> Limits {
        let (batch_bytes, batch_records) = match kind {
            ProducerFailureMode::Gapless { batch_size } => {
                (batch_size, value(settings, "batch.num.messages").unwrap_or(properties::BATCH_RECORDS))
            }
            ProducerFailureMode::Isolating => (properties::batch_size(settings), 1),
        };
        let backoff = |first, longest, longest_ms| {
            let first = millis(settings, first, 100);
            (first, millis(settings, longest, longest_ms).max(first))
        };
        Limits {
            batch_bytes,
            batch_records,
            request_bytes: properties::request_bytes(settings),
            request_overhead: super::protocol::PRODUCE_OVERHEAD + client_id(settings).len(),
            linger: properties::linger(settings),
            has_default_linger: !settings.kafka.properties.contains_key("linger.ms"),
            retry_backoff: backoff("retry.backoff.ms", "retry.backoff.max.ms", 1_000),
            reconnect_backoff: backoff("reconnect.backoff.ms", "reconnect.backoff.max.ms", 5_000),
            response_timeout: Timeouts::new(settings).response,
            metadata_max_age: metadata_max_age(settings),
            is_isolating: kind == ProducerFailureMode::Isolating,
            is_event_hubs: settings.kafka.brokers.as_deref().is_some_and(is_event_hubs),
        }
    }
}

impl ConnectionOptions {
    pub(super) fn new(settings: &Settings) -> ConnectionOptions {
        let timeouts = Timeouts::new(settings);
        let family = text(settings, "broker.address.family");
        ConnectionOptions {
            client_id: client_id(settings).to_owned(),
            codec: Codec::new(
                text(settings, "compression.type").unwrap_or("none"),
                value(settings, "compression.level"),
            ),
            replication_timeout: timeouts.replication,
            lookup_timeout: timeouts.response.min(LOOKUP_TIMEOUT),
            setup_timeout: millis(settings, "socket.connection.setup.timeout.ms", 30_000),
            idle_timeout: Some(millis(settings, "connections.max.idle.ms", 180_000)).filter(|idle| !idle.is_zero()),
            response_bytes_max: value(settings, "receive.message.max.bytes").unwrap_or(100_000_000),
            uses_keepalive: value(settings, "socket.keepalive.enable").unwrap_or(true),
            allows_ipv4: family != Some("v6"),
            allows_ipv6: family != Some("v4"),
        }
    }
}

/// The lower of the two properties applies. An interval that is not positive is disabled.
fn metadata_max_age(settings: &Settings) -> Duration {
    let max_age = millis(settings, "metadata.max.age.ms", 900_000);
    let interval: i64 = value(settings, "topic.metadata.refresh.interval.ms").unwrap_or(300_000);
    if interval > 0 { max_age.min(Duration::from_millis(interval.cast_unsigned())) } else { max_age }
}

fn client_id(settings: &Settings) -> &str {
    text(settings, "client.id").unwrap_or("walpost")
}

fn text<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.kafka.properties.get(name).map(|value| value.expose())
}

fn value<T: FromStr>(settings: &Settings, name: &str) -> Option<T> {
    text(settings, name)?.trim().parse().ok()
}

fn millis(settings: &Settings, name: &str, default: u64) -> Duration {
    Duration::from_millis(value(settings, name).unwrap_or(default))
}
