//! librdkafka's settings. What a promise rests on is set explicitly, with the reason beside it; what the user passes
//! through has been checked by `config` not to contradict it.

use rdkafka::config::{FromClientConfigAndContext as _, RDKafkaLogLevel};
use rdkafka::error::KafkaError;
use rdkafka::producer::{BaseProducer, DeliveryResult, ProducerContext};
use rdkafka::{ClientConfig, ClientContext};

use crate::config::kafka::{self, PROTOCOL};
use crate::config::{Config, Secret, TopicsCreate};

/// A batch of this size at most, unless a topic takes less. A record that is larger travels alone, so that a refusal names
/// its culprit.
pub const BATCH_SIZE: usize = 64_000;

/// librdkafka has a second name for it, `max.in.flight`. Of two names for one property either may win.
const IN_FLIGHT: &str = "max.in.flight.requests.per.connection";

/// How a producer is to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The usual one: a failed batch stops everything behind it, so that a retry never swaps.
    Gapless { batch_size: usize },
    /// One record at a time, to find out which one of a batch was refused. Survives a refusal.
    Isolating,
}

/// Whether librdkafka takes each property by itself. No client is made.
pub fn parse(config: &Config) -> Result<(), Refused> {
    common(config).create_native_config().map(drop).map_err(Refused::from)
}

/// Whether librdkafka takes them together, with the files that they name. A client is made for that, which knows no broker and so
/// connects to nothing.
pub fn check(config: &Config) -> Result<(), Refused> {
    let mut client = producer(config, Kind::Gapless { batch_size: wanted_batch_size(config) });
    client.remove("bootstrap.servers");
    if client.get("sasl.mechanism").is_some_and(|mechanism| mechanism == "OAUTHBEARER") {
        // It would ask for a token at once.
        let protocol = if client.get(PROTOCOL) == Some("sasl_ssl") { "ssl" } else { "plaintext" };
        client.set(PROTOCOL, protocol).remove("sasl.mechanism");
    }
    let made: Result<BaseProducer<Silent>, KafkaError> = BaseProducer::from_config_and_context(&client, Silent);
    made.map(drop).map_err(Refused::from)
}

/// librdkafka does not take the configuration.
#[derive(Debug)]
pub struct Refused {
    /// None: it is about several, or what is in a file.
    pub property: Option<String>,
    pub why: String,
}

impl From<KafkaError> for Refused {
    fn from(error: KafkaError) -> Refused {
        match error {
            KafkaError::ClientConfig(_, why, property, value) => {
                let why = why.trim().replace(&format!("\"{value}\""), "(not shown)");
                Refused { property: Some(property), why }
            }
            error => Refused { property: None, why: kafka::without_secrets(&error.to_string()) },
        }
    }
}

/// Of a client whose log nobody needs.
struct Silent;

impl ClientContext for Silent {
    fn log(&self, _: RDKafkaLogLevel, _: &str, _: &str) {}
}

impl ProducerContext for Silent {
    type DeliveryOpaque = ();
    fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
}

/// What producer and metadata_worker share: the address, the user's properties.
fn common(config: &Config) -> ClientConfig {
    let mut client = ClientConfig::new();
    client
        .set("bootstrap.servers", config.kafka.brokers.as_deref().unwrap_or_default())
        .set("client.id", "walpost")
        .set("socket.keepalive.enable", "true")
        .set("reconnect.backoff.max.ms", "5000")
        // An idle connection that the broker closes is no news.
        .set("log.connection.close", "false")
        .set("enable.metrics.push", "false");
    let properties = &config.kafka.properties;
    if !["https.ca.location", "https.ca.pem"].iter().any(|name| properties.contains_key(*name)) {
        // Where a token comes from over HTTPS, OpenSSL's own folder may not exist.
        client.set("https.ca.location", "probe");
    }
    // What a promise rests on is set below, and only for the client that it belongs to.
    for (name, value) in properties.iter().filter(|(name, _)| kafka::fixed().all(|(fixed, _, _)| *name != fixed)) {
        client.set(name, value.expose());
    }
    client.set_log_level(RDKafkaLogLevel::Info);
    client
}

/// The settings of a producer of `kind`.
pub fn producer(config: &Config, kind: Kind) -> ClientConfig {
    let mut defaults = ClientConfig::new();
    let in_flight = config.kafka.properties.get(IN_FLIGHT).map_or("5", Secret::expose);
    // The window decides how much is in flight; the queue only has to be larger, or a full queue would hide a slot of it.
    let queue_kbytes = (config.window.bytes / 1024).saturating_mul(2).clamp(262_144, 2_097_151);
    let queue_messages = config.window.messages.saturating_mul(2).clamp(100_000, 10_000_000);
    defaults
        .set("linger.ms", "1")
        // The most that idempotence allows; a user may ask for less.
        .set(IN_FLIGHT, in_flight)
        .set("batch.num.messages", "10000")
        // The topic's own limit decides; ours is only there because librdkafka must have one.
        .set("message.max.bytes", "100000000")
        .set("queue.buffering.max.messages", queue_messages.to_string())
        .set("queue.buffering.max.kbytes", queue_kbytes.to_string());
    let mut client = common(config);
    for (name, value) in defaults.config_map() {
        if client.get(name).is_none() {
            client.set(name, value);
        }
    }
    client
        // Nothing is lost: confirmed means stored by all in-sync replicas.
        .set("acks", "all")
        // Retries inside librdkafka neither repeat nor swap.
        .set("enable.idempotence", "true")
        // A timeout would fail a record that may have been stored, and let the one behind it pass. Stalls are ours to see.
        .set("message.timeout.ms", "0")
        // Else a producer re-creates a topic that somebody deleted, with the broker's defaults.
        .set("allow.auto.create.topics", "false");
    match kind {
        Kind::Gapless { batch_size } => {
            client.set("enable.gapless.guarantee", "true").set("batch.size", batch_size.to_string());
        }
        Kind::Isolating => {
            client.set("enable.gapless.guarantee", "false").set("linger.ms", "0");
        }
    }
    client
}

/// The batch size that the user asks for, or ours.
pub fn wanted_batch_size(config: &Config) -> usize {
    let asked = config.kafka.properties.get("batch.size").and_then(|value| value.expose().trim().parse().ok());
    asked.unwrap_or(BATCH_SIZE)
}

/// The settings of the client that asks the cluster about topics. It never produces, so it may be the one whose metadata
/// request lets the broker create a topic.
pub fn metadata_worker(config: &Config) -> ClientConfig {
    let mut client = common(config);
    let creates = config.topics.create == TopicsCreate::Broker;
    client.set("allow.auto.create.topics", if creates { "true" } else { "false" });
    client
}

/// The settings of the consumer that reads back the ends of partitions: it holds little, joins no group and leaves no trace.
pub fn tail(config: &Config) -> ClientConfig {
    let mut client = common(config);
    // The nearest replica may lag behind the leader, and what it lacks would look like the end.
    client.remove("client.rack").remove("statistics.interval.ms");
    client
        // librdkafka insists on a name. It asks for the group's coordinator, and whether it may know that does not matter.
        .set("group.id", "walpost-tail")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        // A look at a topic must not make it.
        .set("allow.auto.create.topics", "false")
        // Ours are not in transactions, and an open one of another writer must not hide what is behind it.
        .set("isolation.level", "read_uncommitted")
        // Where the log's start has moved past the place that was asked for.
        .set("auto.offset.reset", "earliest")
        // The last offsets may hold no record: markers of transactions, or what was compacted.
        .set("enable.partition.eof", "true")
        // What waits in memory, over all partitions, and what one answer of a broker adds to it.
        .set("queued.min.messages", "1000")
        .set("queued.max.messages.kbytes", "1024")
        .set("fetch.message.max.bytes", "262144")
        .set("fetch.max.bytes", "2097152")
        // librdkafka wants it no larger than the former; a larger record comes all the same, alone.
        .set("message.max.bytes", "1000000")
        .set("receive.message.max.bytes", "2147483647")
        // A full queue is emptied within milliseconds; with the default, small limits cost a second each time.
        .set("fetch.queue.backoff.ms", "5")
        .set("fetch.error.backoff.ms", "50")
        // A broker that has something answers at once. One that has not would hold up the next chunk.
        .set("fetch.wait.max.ms", "2");
    client
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(properties: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        let named = |(name, value): &(&str, &str)| (kafka::canonical(name).unwrap().to_owned(), Secret::new(*value));
        config.kafka.properties = properties.iter().map(named).collect();
        config
    }

    #[test]
    fn each_property_is_set_under_its_one_name() {
        let clients = [producer(&config(&[]), Kind::Isolating), metadata_worker(&config(&[])), tail(&config(&[]))];
        for client in &clients {
            assert!(client.config_map().into_keys().all(|name| kafka::canonical(name) == Some(name)));
        }
        let one = producer(&config(&[("max.in.flight", "1")]), Kind::Isolating);
        assert_eq!(one.get(IN_FLIGHT), Some("1"));
    }

    #[test]
    fn only_the_producer_of_records_gets_what_its_promises_rest_on() {
        let config = config(&[("enable.gapless.guarantee", "true"), ("enable.idempotence", "true"), ("acks", "all")]);
        check(&config).unwrap();
        for client in [metadata_worker(&config), tail(&config)] {
            let _: BaseProducer<Silent> = BaseProducer::from_config_and_context(&client, Silent).unwrap();
        }
    }

    #[test]
    fn what_librdkafka_does_not_take_is_found_without_a_broker() {
        for wrong in [("linger.ms", "99999999"), ("ssl.cipher.suites", "no-such-cipher"), ("debug", "no-such-context")]
        {
            assert!(check(&config(&[("security.protocol", "ssl"), wrong])).is_err(), "{wrong:?}");
        }
        assert_eq!(parse(&config(&[("linger.ms", "99999999")])).unwrap_err().property.as_deref(), Some("linger.ms"));
        let oidc =
            [("security.protocol", "sasl_ssl"), ("sasl.mechanism", "OAUTHBEARER"), ("sasl.oauthbearer.method", "oidc")];
        check(&config(&oidc)).unwrap();
    }
}
