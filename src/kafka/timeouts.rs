//! Derives the time limits of a producer's requests from the settings. A value that the user has set always applies.

use std::time::Duration;

use crate::config::Settings;
use crate::config::kafka::is_event_hubs;

pub(super) const REQUEST_PROPERTY: &str = "request.timeout.ms";
pub(super) const SOCKET_PROPERTY: &str = "socket.timeout.ms";

/// Kafka needs up to ten seconds to remove a silent broker from the in-sync replicas.
const REPLICATION: Duration = Duration::from_secs(12);
const RESPONSE: Duration = Duration::from_secs(15);
const EXTENDED_RESPONSE: Duration = Duration::from_secs(60);
/// Event Hubs advises at least this time, because it delays requests to throttle them.
const EVENT_HUBS_REPLICATION: Duration = Duration::from_secs(30);
/// The distance between a limit and the one that must exceed it.
const MARGIN: Duration = Duration::from_secs(5);
/// The highest `socket.timeout.ms` that librdkafka accepts.
const RESPONSE_MAX: Duration = Duration::from_secs(300);

/// The time limits that both producers use.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a broker waits for its replicas (`request.timeout.ms`).
    pub replication: Duration,
    /// How long a producer waits for a response (`socket.timeout.ms`).
    pub response: Duration,
    /// Replaces `response` while records are late, so that a quota or a slow link cannot fail every attempt.
    pub extended_response: Duration,
}

impl Timeouts {
    pub fn new(settings: &Settings) -> Timeouts {
        let is_event_hubs = settings.kafka.brokers.as_deref().is_some_and(is_event_hubs);
        let (mut replication, mut response) =
            if is_event_hubs { (EVENT_HUBS_REPLICATION, EXTENDED_RESPONSE) } else { (REPLICATION, RESPONSE) };
        if let Some(configured) = configured(settings, REQUEST_PROPERTY) {
            replication = configured;
            response = (configured + MARGIN).clamp(response, RESPONSE_MAX);
        }
        match configured(settings, SOCKET_PROPERTY) {
            Some(response) => Timeouts { replication, response, extended_response: response },
            None => Timeouts { replication, response, extended_response: response.max(EXTENDED_RESPONSE) },
        }
    }

    /// Returns how long the sink waits before it replaces a producer. The producer's own retry comes first, because it
    /// keeps its id and sequence numbers, by which the broker recognizes a duplicate.
    pub(super) fn stall(self) -> Duration {
        self.response + MARGIN
    }
}

fn configured(settings: &Settings, name: &str) -> Option<Duration> {
    let millis = settings.kafka.properties.get(name)?.expose().trim().parse().ok()?;
    Some(Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    #[test]
    fn configured_values_apply_and_each_default_exceeds_the_limit_before_it() {
        for (brokers, property, expected) in [
            ("kafka:9092", None, [12, 15, 60, 20]),
            ("shop.servicebus.windows.net:9093", None, [30, 60, 60, 65]),
            ("kafka:9092", Some((REQUEST_PROPERTY, "3000")), [3, 15, 60, 20]),
            ("kafka:9092", Some((REQUEST_PROPERTY, "90000")), [90, 95, 95, 100]),
            ("kafka:9092", Some((REQUEST_PROPERTY, "900000")), [900, 300, 300, 305]),
            ("kafka:9092", Some((SOCKET_PROPERTY, "25000")), [12, 25, 25, 30]),
        ] {
            let mut settings = Settings::default();
            settings.kafka.brokers = Some(brokers.to_owned());
            settings.kafka.properties.extend(property.map(|(name, value)| (name.to_owned(), Secret::new(value))));
            let timeouts = Timeouts::new(&settings);
            let limits = [timeouts.replication, timeouts.response, timeouts.extended_response, timeouts.stall()];
            assert_eq!(limits.map(|limit| limit.as_secs()), expected, "{brokers} {property:?}");
        }
    }
}
