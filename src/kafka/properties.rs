//! librdkafka's settings. Those that a guarantee depends on are set explicitly, each with its reason; `config` has
//! checked that the user's properties do not contradict them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use rdkafka::producer::BaseProducer;

use crate::config::Settings;
use crate::config::kafka::{self, PROTOCOL};
use crate::files::system_ca_bundle;
use crate::kafka::context::LastErrorContext;
use crate::kafka::timeouts::{REQUEST_PROPERTY, SOCKET_PROPERTY, Timeouts};

const AUTO_CREATE: &str = "allow.auto.create.topics";
/// The batch size, unless a topic's limit is lower. A larger record is alone in its batch, so a rejection identifies
/// it.
const BATCH_SIZE: usize = 256_000;
/// The batch size with a codec. It applies before compression, so such a batch takes about as long to send.
const COMPRESSED_BATCH_SIZE: usize = 1_000_000;
/// The default `batch.num.messages`.
pub(super) const BATCH_RECORDS: usize = 10_000;
/// The default `linger.ms`, which keeps the rows of a transaction together.
const LINGER: Duration = Duration::from_millis(1);
/// The requests in flight on a connection. Five is the maximum with idempotence, and the user may lower it.
const REQUESTS_MAX: usize = 5;

/// The `message.max.bytes` for Event Hubs, which closes the connection on a larger request without an error code. Such
/// a record would be retried forever.
const EVENT_HUBS_BYTES_MAX: usize = 1_000_000;
/// The property that limits the requests in flight. Its alias `max.in.flight` is never used, because either may take
/// effect if both are set.
const IN_FLIGHT: &str = "max.in.flight.requests.per.connection";

/// The two configurations of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerFailureMode {
    /// The normal producer. A failed batch stops everything behind it, so that a retry never reorders records.
    Gapless { batch_size: usize },
    /// A producer for one record at a time, which identifies a rejected record and stays usable afterwards.
    Isolating,
}

/// librdkafka rejects the settings, or cannot start.
#[derive(Debug, thiserror::Error)]
#[error("could not create the Kafka client: {why}; see kafka.properties")]
pub struct InvalidKafkaSettings {
    /// This is `None` if the error concerns several properties, or the content of a file.
    pub property: Option<String>,
    pub why: String,
}

impl From<KafkaError> for InvalidKafkaSettings {
    fn from(error: KafkaError) -> Self {
        match error {
            KafkaError::ClientConfig(_, why, property, value) => {
                Self { property: Some(property), why: why.trim().replace(&format!("\"{value}\""), "(not shown)") }
            }
            error => Self { property: None, why: kafka::without_secrets(&error.to_string()) },
        }
    }
}

/// Validates each property on its own, without a client.
pub fn parse(settings: &Settings) -> Result<(), InvalidKafkaSettings> {
    Ok(common(settings, ClientConfig::new()).create_native_config().map(drop)?)
}

/// Validates the properties together, and the files that they name, with a client that has no broker to connect to.
pub fn check(settings: &Settings) -> Result<(), InvalidKafkaSettings> {
    let mut client = producer(settings, ProducerFailureMode::Gapless { batch_size: batch_size(settings) });
    client.remove("bootstrap.servers");
    if client.get("sasl.mechanism") == Some("OAUTHBEARER") {
        // With this mechanism, the client would request a token immediately.
        let protocol = if client.get(PROTOCOL) == Some("sasl_ssl") { "ssl" } else { "plaintext" };
        client.set(PROTOCOL, protocol).remove("sasl.mechanism");
    }
    Ok(client.create_with_context(LastErrorContext::default()).map(drop::<BaseProducer<LastErrorContext>>)?)
}

/// Returns the path that OpenSSL's variables give for the CA certificates.
fn ca_variable() -> Option<String> {
    let variable = |name| std::env::var(name).ok().filter(|path| !path.is_empty());
    variable("SSL_CERT_FILE").or_else(|| variable("SSL_CERT_DIR"))
}

/// Returns the CA certificates that librdkafka trusts for a token endpoint, given the user's `https.ca.location`.
pub(super) fn token_endpoint_authorities(configured: Option<&str>) -> Option<PathBuf> {
    match configured.map(str::to_owned).or_else(ca_variable) {
        Some(location) if location != "probe" => Some(location.into()),
        _ => system_ca_bundle().map(Path::to_owned),
    }
}

/// With a static OpenSSL, librdkafka uses the system's bundle and ignores the variables. The bundle stays trusted,
/// because a variable may have been set only for Postgres.
fn trust_variables(client: &mut ClientConfig) {
    let Some(location) = ca_variable() else { return };
    let (path, bundle) = (Path::new(&location), system_ca_bundle());
    if bundle == Some(path) || !path.exists() {
        return;
    }
    client.set("ssl.ca.location", location);
    if let Some(Ok(pem)) = bundle.map(std::fs::read_to_string) {
        client.set("ssl.ca.pem", pem);
    }
}

/// Adds the defaults of all clients to those in `client`, and then the user's properties.
fn common(settings: &Settings, mut client: ClientConfig) -> ClientConfig {
    client
        .set("bootstrap.servers", settings.kafka.brokers.as_deref().unwrap_or_default())
        .set("client.id", "walpost")
        .set("socket.keepalive.enable", "true")
        .set("reconnect.backoff.max.ms", "5000")
        // Load balancers drop idle connections silently, Azure's after four minutes. The next request would wait for a
        // timeout.
        .set("connections.max.idle.ms", "180000")
        // librdkafka regularly asks about every topic that it knows, and the broker would recreate a deleted one.
        .set(AUTO_CREATE, "false")
        .set("enable.metrics.push", "false");
    let properties = &settings.kafka.properties;
    let has_own_authorities = ["ssl.ca.location", "ssl.ca.pem"].iter().any(|name| properties.contains_key(*name));
    if cfg!(feature = "vendored") && !has_own_authorities {
        trust_variables(&mut client);
    }
    if !properties.contains_key("https.ca.pem") {
        // This applies to OIDC token endpoints, for which OpenSSL's default directory may not exist. "probe" searches
        // the usual locations, but ignores OpenSSL's variables.
        client.set("https.ca.location", ca_variable().as_deref().unwrap_or("probe"));
    }
    // Fixed properties are set below, and only for the client that they apply to.
    for (name, value) in properties.iter().filter(|(name, _)| kafka::fixed().all(|(fixed, _, _)| *name != fixed)) {
        client.set(name, value.expose());
    }
    client.set_log_level(RDKafkaLogLevel::Info);
    client
}

pub(super) fn producer(settings: &Settings, kind: ProducerFailureMode) -> ClientConfig {
    // The window limits what is in flight. The queue must be larger, or part of the window would be unusable.
    let queue_kbytes = (settings.window.bytes / 1024).saturating_mul(2).clamp(262_144, 2_097_151);
    let queue_messages = settings.window.messages.saturating_mul(2).clamp(100_000, 10_000_000);
    let timeouts = Timeouts::new(settings);
    let mut defaults = ClientConfig::new();
    defaults
        .set(REQUEST_PROPERTY, timeouts.replication.as_millis().to_string())
        .set(SOCKET_PROPERTY, timeouts.response.as_millis().to_string())
        .set("linger.ms", linger(settings).as_millis().to_string())
        .set(IN_FLIGHT, requests_in_flight(settings).to_string())
        .set("batch.num.messages", BATCH_RECORDS.to_string())
        .set("message.max.bytes", request_bytes(settings).to_string())
        .set("queue.buffering.max.messages", queue_messages.to_string())
        .set("queue.buffering.max.kbytes", queue_kbytes.to_string());
    let lookup = settings.kafka.properties.get("client.dns.lookup").map(|value| value.expose());
    if lookup == Some("resolve_canonical_bootstrap_servers_only") {
        // A new bootstrap would resolve the names while it holds the client's lock, which the relay's loop needs. The
        // sink replaces a producer that hangs, and the new one bootstraps in the background.
        defaults.set("metadata.recovery.strategy", "none");
    }
    let mut client = common(settings, defaults);
    client
        // An acknowledgement must mean that all in-sync replicas have stored the record.
        .set("acks", "all")
        // librdkafka's own retries neither duplicate nor reorder.
        .set("enable.idempotence", "true")
        // A timeout would fail a record that may have been stored, and let the next one overtake it. The sink detects
        // stalls.
        .set("message.timeout.ms", "0");
    match kind {
        ProducerFailureMode::Gapless { batch_size } => {
            client.set("enable.gapless.guarantee", "true").set("batch.size", batch_size.to_string())
        }
        ProducerFailureMode::Isolating => client.set("enable.gapless.guarantee", "false").set("linger.ms", "0"),
    };
    client
}

/// Returns `message.max.bytes`. librdkafka requires a limit, but by default the topic's should decide.
pub(super) fn request_bytes(settings: &Settings) -> usize {
    let configured =
        settings.kafka.properties.get("message.max.bytes").and_then(|value| value.expose().trim().parse().ok());
    let is_event_hubs = settings.kafka.brokers.as_deref().is_some_and(kafka::is_event_hubs);
    configured.unwrap_or(if is_event_hubs { EVENT_HUBS_BYTES_MAX } else { 100_000_000 })
}

pub(super) fn batch_size(settings: &Settings) -> usize {
    let properties = &settings.kafka.properties;
    let configured = properties.get("batch.size").and_then(|value| value.expose().trim().parse().ok());
    let has_codec = properties.get("compression.type").is_some_and(|codec| codec.expose() != "none");
    configured.unwrap_or(if has_codec { COMPRESSED_BATCH_SIZE } else { BATCH_SIZE })
}

/// Returns how long a producer waits for more records before it sends a batch.
pub(super) fn linger(settings: &Settings) -> Duration {
    let millis = settings.kafka.properties.get("linger.ms").and_then(|value| value.expose().trim().parse::<f64>().ok());
    millis.and_then(|millis| Duration::try_from_secs_f64(millis / 1000.0).ok()).unwrap_or(LINGER)
}

/// Returns how many requests a producer has in flight on one connection at most.
pub(super) fn requests_in_flight(settings: &Settings) -> usize {
    let configured = settings.kafka.properties.get(IN_FLIGHT).and_then(|value| value.expose().trim().parse().ok());
    configured.unwrap_or(REQUESTS_MAX)
}

/// Returns the settings of the admin client.
pub(super) fn admin(settings: &Settings) -> ClientConfig {
    let mut client = common(settings, ClientConfig::new());
    // Nothing reads this client's log, so its lines would pile up.
    client.set("log.connection.close", "false");
    client
}

/// Returns the settings of a short-lived admin client whose metadata requests make the broker create missing topics.
pub(super) fn topic_creator(settings: &Settings) -> ClientConfig {
    let mut client = admin(settings);
    client.set(AUTO_CREATE, "true");
    client
}

/// Returns the settings of a client that only requests the cluster's metadata.
pub(super) fn contact(settings: &Settings) -> ClientConfig {
    common(settings, ClientConfig::new())
}

/// Returns the settings of a consumer that joins no group and leaves no trace in the cluster.
pub(super) fn consumer(settings: &Settings) -> ClientConfig {
    let mut client = common(settings, ClientConfig::new());
    // The nearest replica may lag behind the leader, which would look like the end of the partition.
    client.remove("client.rack").remove("statistics.interval.ms");
    client
        // librdkafka requires a name. It looks up the group's coordinator, but works without any ACL on the group.
        .set("group.id", "walpost-tail")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        // walpost uses no transactions, and an open one of another producer must not hide later records.
        .set("isolation.level", "read_uncommitted")
        // The start of the partition may have moved past the requested offset.
        .set("auto.offset.reset", "earliest")
        .set("fetch.error.backoff.ms", "50");
    client
}

/// Returns the settings of the consumer that reads the ends of partitions with little memory.
pub(super) fn tail(settings: &Settings) -> ClientConfig {
    let mut client = consumer(settings);
    client
        // The last offsets may hold no record: transaction markers, or compacted records.
        .set("enable.partition.eof", "true")
        // These four limit the queue for all partitions, and what one response adds to it.
        .set("queued.min.messages", "1000")
        .set("queued.max.messages.kbytes", "1024")
        .set("fetch.message.max.bytes", "262144")
        .set("fetch.max.bytes", "2097152")
        // This must not exceed fetch.max.bytes. A larger record is still fetched, alone.
        .set("message.max.bytes", "1000000")
        .set("receive.message.max.bytes", "2147483647")
        // A full queue is emptied within milliseconds; the default would wait a second each time.
        .set("fetch.queue.backoff.ms", "5")
        // A fetch that waits for new records would delay the next chunk.
        .set("fetch.wait.max.ms", "2");
    client
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    fn settings_with(properties: &[(&str, &str)]) -> Settings {
        let mut settings = Settings::default();
        let named = |(name, value): &(&str, &str)| (kafka::canonical(name).unwrap().to_owned(), Secret::new(*value));
        settings.kafka.properties = properties.iter().map(named).collect();
        settings
    }

    #[test]
    fn each_property_is_set_under_its_one_name() {
        let clients = [
            producer(&settings_with(&[]), ProducerFailureMode::Isolating),
            admin(&settings_with(&[])),
            tail(&settings_with(&[])),
        ];
        for client in &clients {
            assert!(client.config_map().into_keys().all(|name| kafka::canonical(name) == Some(name)));
        }
        let one = producer(&settings_with(&[("max.in.flight", "1")]), ProducerFailureMode::Isolating);
        assert_eq!(one.get(IN_FLIGHT), Some("1"));
    }

    #[test]
    fn no_lasting_client_makes_the_broker_create_a_topic() {
        let settings = settings_with(&[]);
        let producer = producer(&settings, ProducerFailureMode::Isolating);
        for client in [producer, admin(&settings), contact(&settings), consumer(&settings), tail(&settings)] {
            assert_eq!(client.get(AUTO_CREATE), Some("false"));
        }
    }

    #[test]
    fn the_defaults_suit_hosted_brokers() {
        let at = |brokers: &str, properties: &[(&str, &str)]| {
            let mut settings = settings_with(properties);
            settings.kafka.brokers = Some(brokers.to_owned());
            producer(&settings, ProducerFailureMode::Isolating)
        };
        let event_hubs = "Shop.ServiceBus.Windows.Net:9093";
        assert_eq!(at(event_hubs, &[]).get("message.max.bytes"), Some("1000000"));
        assert_eq!(at(event_hubs, &[("message.max.bytes", "5000000")]).get("message.max.bytes"), Some("5000000"));
        assert_eq!(at("a.servicebus.windows.net.example:9092", &[]).get("message.max.bytes"), Some("100000000"));
        for client in [at("kafka:9092", &[]), admin(&settings_with(&[])), tail(&settings_with(&[]))] {
            assert_eq!(client.get("connections.max.idle.ms"), Some("180000"));
        }
    }

    #[test]
    fn the_sink_knows_the_limits_that_its_producers_use() {
        let configured = settings_with(&[("queue.buffering.max.ms", "0.5"), ("max.in.flight", "4")]);
        for (settings, linger_ms, requests) in [(settings_with(&[]), "1", 5), (configured, "0.5", 4)] {
            assert_eq!((linger(&settings).as_secs_f64() * 1000.0).to_string(), linger_ms);
            let client = producer(&settings, ProducerFailureMode::Gapless { batch_size: 1 });
            assert_eq!(requests_in_flight(&settings), requests);
            assert_eq!(client.get(IN_FLIGHT), Some(&*requests.to_string()));
            assert_eq!(client.get("linger.ms"), Some(linger_ms));
        }
    }

    #[test]
    fn a_codec_raises_only_the_default_batch_size() {
        assert_eq!(batch_size(&settings_with(&[("compression.type", "none")])), 256_000);
        assert_eq!(batch_size(&settings_with(&[("compression.codec", "lz4")])), 1_000_000);
        assert_eq!(batch_size(&settings_with(&[("compression.type", "lz4"), ("batch.size", "16384")])), 16_384);
    }

    #[test]
    fn only_the_producer_gets_the_fixed_properties() {
        let settings =
            settings_with(&[("enable.gapless.guarantee", "true"), ("enable.idempotence", "true"), ("acks", "all")]);
        check(&settings).unwrap();
        for client in [admin(&settings), tail(&settings)] {
            let _: BaseProducer<LastErrorContext> = client.create_with_context(LastErrorContext::default()).unwrap();
        }
    }

    #[test]
    fn invalid_properties_are_found_without_a_broker() {
        for wrong in [("linger.ms", "99999999"), ("ssl.cipher.suites", "no-such-cipher"), ("debug", "no-such-context")]
        {
            assert!(check(&settings_with(&[("security.protocol", "ssl"), wrong])).is_err(), "{wrong:?}");
        }
        assert_eq!(
            parse(&settings_with(&[("linger.ms", "99999999")])).unwrap_err().property.as_deref(),
            Some("linger.ms")
        );
        let oidc =
            [("security.protocol", "sasl_ssl"), ("sasl.mechanism", "OAUTHBEARER"), ("sasl.oauthbearer.method", "oidc")];
        check(&settings_with(&oidc)).unwrap();
    }
}
