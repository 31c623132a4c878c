//! Decides which properties can be used with the direct producer. It never ignores one that could concern it.

use std::collections::BTreeMap;

use crate::config::Secret;

/// The properties that the direct producer honors. The last ones describe what it always does.
const HONORED: &str = "
    batch.num.messages batch.size broker.address.family client.id compression.level compression.type
    connections.max.idle.ms enable.ssl.certificate.verification linger.ms message.max.bytes receive.message.max.bytes
    reconnect.backoff.max.ms reconnect.backoff.ms request.timeout.ms retry.backoff.max.ms retry.backoff.ms
    sasl.mechanism sasl.oauthbearer.extensions sasl.password sasl.username security.protocol
    socket.connection.setup.timeout.ms socket.keepalive.enable socket.timeout.ms ssl.ca.location ssl.ca.pem
    ssl.certificate.location ssl.certificate.pem ssl.endpoint.identification.algorithm ssl.key.location
    ssl.key.password ssl.key.pem ssl.keystore.location ssl.keystore.password sasl.oauthbearer.method
    sasl.oauthbearer.client.id sasl.oauthbearer.client.secret sasl.oauthbearer.scope sasl.oauthbearer.token.endpoint.url
    https.ca.location https.ca.pem metadata.max.age.ms topic.metadata.refresh.interval.ms

    acks allow.auto.create.topics delivery.report.only.error enable.gapless.guarantee enable.idempotence
    max.in.flight.requests.per.connection message.timeout.ms queue.buffering.max.kbytes queue.buffering.max.messages
    queuing.strategy retries
";

/// The properties that concern only librdkafka's clients, which walpost still uses for administration and reading.
const ONLY_LIBRDKAFKA: &str = "
    api.version.fallback.ms api.version.request api.version.request.timeout.ms broker.version.fallback client.rack
    debug enable.metrics.push enable.random.seed internal.termination.signal log.connection.close log.queue
    log.thread.name log_level statistics.interval.ms topic.metadata.refresh.fast.cnt
    topic.metadata.refresh.fast.interval.ms topic.metadata.refresh.sparse
";

/// The properties that the direct producer honors with only one value.
const WITH_VALUE: &[(&str, &str)] = &[
    ("client.dns.lookup", "use_all_dns_ips"),
    ("enable.sasl.oauthbearer.unsecure.jwt", "false"),
    ("metadata.recovery.strategy", "rebootstrap"),
    ("sasl.oauthbearer.grant.type", "client_credentials"),
    ("socket.nagle.disable", "true"),
];

/// Returns the properties with which the direct producer cannot be used, each with a reason that includes no secret.
pub(crate) fn refusals(properties: &BTreeMap<String, Secret>) -> impl Iterator<Item = (&str, String)> {
    let codec = properties.get("compression.type").map(Secret::expose);
    properties.iter().filter_map(move |(name, value)| Some((name.as_str(), refusal(name, value.expose(), codec)?)))
}

fn refusal(name: &str, value: &str, codec: Option<&str>) -> Option<String> {
    let is_listed = |list: &str| list.split_ascii_whitespace().any(|listed| listed == name);
    let remedy = match WITH_VALUE.iter().find(|(restricted, _)| *restricted == name) {
        Some((_, honored)) if value == *honored => return None,
        _ if name.contains("sasl.oauthbearer.") && !is_listed(HONORED) => {
            "remove the property and let kafka.token_command or kafka.token_file provide the tokens".to_owned()
        }
        Some((_, honored)) => format!("set the property to {honored}"),
        None if name == "compression.level" && codec == Some("lz4") && value != "-1" => {
            "remove the property, because its lz4 has only one level".to_owned()
        }
        None if is_listed(HONORED) || is_listed(ONLY_LIBRDKAFKA) => return None,
        None => "remove the property".to_owned(),
    };
    Some(format!("is not supported by kafka.producer = \"direct\"; {remedy}, or set kafka.producer to \"librdkafka\""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::kafka::canonical;

    #[test]
    fn every_listed_property_has_its_canonical_name() {
        let listed = HONORED.split_ascii_whitespace().chain(ONLY_LIBRDKAFKA.split_ascii_whitespace());
        for name in listed.chain(WITH_VALUE.iter().map(|(name, _)| *name)) {
            assert_eq!(canonical(name), Some(name));
        }
    }

    #[test]
    fn a_property_that_is_not_honored_is_refused_with_an_alternative() {
        for (name, value, remedy) in [
            ("sasl.oauthbearer.grant.type", "urn:ietf:params:oauth:grant-type:jwt-bearer", Some("kafka.token_command")),
            ("sasl.oauthbearer.assertion.private.key.passphrase", "hunter2", Some("kafka.token_command")),
            ("sasl.oauthbearer.method", "oidc", None),
            ("ssl.keystore.password", "hunter2", None),
            ("ssl.crl.location", "revoked.pem", Some("remove the property")),
            ("client.dns.lookup", "resolve_canonical_bootstrap_servers_only", Some("use_all_dns_ips")),
            ("compression.level", "9", Some("one level")),
            ("client.dns.lookup", "use_all_dns_ips", None),
            ("sasl.oauthbearer.extensions", "cluster=1", None),
            ("debug", "broker", None),
        ] {
            let refusal = refusal(name, value, Some("lz4"));
            assert_eq!(refusal.is_some(), remedy.is_some(), "{name}: {refusal:?}");
            let refusal = refusal.unwrap_or_default();
            assert!(refusal.contains(remedy.unwrap_or_default()) && !refusal.contains("hunter2"), "{refusal}");
        }
    }
}
