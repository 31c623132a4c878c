//! Explains the properties that only the Java client and its related programs have.

use crate::config::suggestions::fold;

/// The properties for which there is specific advice.
const INSTEAD: &[(&str, &str)] = &[
    ("max.request.size", "use message.max.bytes instead"),
    ("buffer.memory", "set window.bytes instead"),
    ("max.block.ms", "the relay waits for as long as necessary, so remove it"),
    ("key.serializer", "walpost sends the bytes of the key column, so remove it"),
    ("value.serializer", "walpost sends the bytes of the payload column, so remove it"),
    ("partitioner.class", "set route.partitioner instead"),
    ("partitioner.ignore.keys", "set route.partitioner instead"),
    ("send.buffer.bytes", "use socket.send.buffer.bytes instead"),
    ("receive.buffer.bytes", "use socket.receive.buffer.bytes instead"),
    ("compression.gzip.level", "use compression.level instead"),
    ("compression.lz4.level", "use compression.level instead"),
    ("compression.zstd.level", "use compression.level instead"),
    ("sasl.jaas.config", "set sasl.username and sasl.password instead"),
    ("sasl.client.callback.handler.class", "set sasl.oauthbearer.method and the related properties instead"),
    ("sasl.login.callback.handler.class", "set sasl.oauthbearer.method and the related properties instead"),
    ("ssl.truststore.location", "set ssl.ca.location to a PEM file instead"),
    ("ssl.truststore.certificates", "use ssl.ca.pem instead"),
    ("ssl.truststore.password", "set ssl.ca.location to a PEM file, which needs no password"),
    ("ssl.truststore.type", "set ssl.ca.location to a PEM file instead"),
    ("ssl.keystore.type", "the key store must be in PKCS#12 format, so remove it"),
    ("ssl.keystore.key", "use ssl.key.pem instead"),
    ("ssl.keystore.certificate.chain", "use ssl.certificate.pem instead"),
    ("ssl.protocol", "walpost uses the newest TLS version that both sides support, so remove it"),
    ("ssl.enabled.protocols", "walpost uses the newest TLS version that both sides support, so remove it"),
    ("basic.auth.credentials.source", "walpost does not contact a schema registry, so remove it"),
    ("basic.auth.user.info", "walpost does not contact a schema registry, so remove it"),
    (
        "schema.registry.url",
        "walpost does not contact a schema registry, so remove it; see docs/formats.md#schema-registries",
    ),
];

/// The properties that have no equivalent in librdkafka.
const ALONE: &str = "
    auto.register.schemas interceptor.classes metadata.max.idle.ms metric.reporters metrics.num.samples
    metrics.recording.level metrics.sample.window.ms partitioner.adaptive.partitioning.enable
    partitioner.availability.timeout.ms sasl.kerberos.ticket.renew.jitter sasl.kerberos.ticket.renew.window.factor
    sasl.login.class sasl.login.connect.timeout.ms sasl.login.read.timeout.ms sasl.login.refresh.buffer.seconds
    sasl.login.refresh.min.period.seconds sasl.login.refresh.window.factor sasl.login.refresh.window.jitter
    sasl.login.retry.backoff.max.ms sasl.login.retry.backoff.ms sasl.oauthbearer.jwks.endpoint.url security.providers
    socket.connection.setup.timeout.max.ms ssl.engine.factory.class ssl.keymanager.algorithm ssl.provider
    ssl.secure.random.implementation ssl.trustmanager.algorithm transaction.two.phase.commit.enable
";

/// Returns the names of all these properties.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    INSTEAD.iter().map(|(name, _)| *name).chain(ALONE.split_ascii_whitespace())
}

/// Returns the advice for a Java property, or `None` if the Java client has no such property either.
pub(crate) fn instead(name: &str) -> Option<&'static str> {
    let name = fold(name);
    let listed = INSTEAD.iter().find(|(java, _)| fold(java) == name).map(|(_, instead)| *instead);
    let alone = || ALONE.split_ascii_whitespace().any(|java| fold(java) == name);
    listed.or_else(|| alone().then_some("only the Java client has this property, so remove it"))
}
