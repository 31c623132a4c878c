//! Reads the settings by which a topic rejects or deletes records. It creates no topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{ConfigResource, ResourceSpecifier};

use super::client::{AdminClient, setting};
use crate::config::Settings;
use crate::kafka::InvalidKafkaSettings;

/// The limits of a topic. Each is `None` if it does not apply, or if Kafka does not report it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TopicLimits {
    /// The size of the largest record. It is unknown if records are compressed.
    pub record_bytes: Option<usize>,
    /// The age of its own timestamp at which a record can be deleted.
    pub retention: Option<Duration>,
}

/// Returns the limits of each topic. A missing topic has those that it would be created with. This blocks.
pub(crate) fn of_topics(
    settings: &Settings,
    topics: &BTreeSet<Arc<str>>,
) -> Result<BTreeMap<Arc<str>, TopicLimits>, InvalidKafkaSettings> {
    let admin = AdminClient::alone(settings)?;
    let Ok(metadata) = admin.metadata(None) else {
        return Ok(topics.iter().map(|topic| (topic.clone(), TopicLimits::default())).collect());
    };
    let existing = BTreeSet::from_iter(metadata.topics().iter().map(|topic| topic.name()));
    let described = admin.settings(topics.iter().map(|topic| &**topic).filter(|topic| existing.contains(topic)));
    let mut defaults = None;
    if topics.iter().any(|topic| !existing.contains(&**topic)) {
        let broker = metadata.brokers().first().map(|broker| ResourceSpecifier::Broker(broker.id()));
        defaults = admin.describe_settings(broker.as_slice()).pop();
    }
    let compresses = settings.kafka.properties.get("compression.type").is_some_and(|codec| codec.expose() != "none");
    let of_topic = |topic: &str| match existing.contains(topic) {
        true => limits(compresses, |name| setting(described.get(topic)?, name)),
        false => limits(compresses, |name| {
            settings.topics.config.get(name).map(|it| it.to_lowercase()).or_else(|| default(defaults.as_ref()?, name))
        }),
    };
    Ok(topics.iter().map(|topic| (topic.clone(), of_topic(topic))).collect())
}

fn limits(compresses: bool, value: impl Fn(&str) -> Option<String>) -> TopicLimits {
    let deletes = value("cleanup.policy").is_none_or(|policy| policy.contains("delete"));
    let keeps_timestamps = value("message.timestamp.type").is_none_or(|kind| kind == "createtime");
    let mut limits = TopicLimits::default();
    if deletes && keeps_timestamps {
        // An unlimited retention is negative.
        limits.retention = value("retention.ms").and_then(|ms| ms.parse().ok()).map(Duration::from_millis);
    }
    if !compresses {
        limits.record_bytes = value("max.message.bytes").and_then(|bytes| bytes.parse().ok());
    }
    limits
}

/// Returns the broker's default for a setting of topics.
fn default(broker: &ConfigResource, name: &str) -> Option<String> {
    match name {
        "retention.ms" => [("ms", 1), ("minutes", 60_000), ("hours", 3_600_000)].into_iter().find_map(|(unit, ms)| {
            Some(setting::<i64>(broker, &format!("log.retention.{unit}"))?.saturating_mul(ms).to_string())
        }),
        "max.message.bytes" => setting(broker, "message.max.bytes"),
        _ => setting(broker, &format!("log.{name}")),
    }
}
