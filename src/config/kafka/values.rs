//! Normalizes the values of librdkafka's properties to the spelling that it accepts, such as `lz4`, `true` or a number
//! of milliseconds.

use std::path::Path;

use super::{PROTOCOL, is_secret};
use crate::config::amounts::AmountKind;
use crate::config::{normalize, redact, values};

const SWITCHES: &str = "
    allow.auto.create.topics api.version.request delivery.report.only.error enable.gapless.guarantee enable.idempotence
    enable.metrics.push enable.random.seed enable.sasl.oauthbearer.unsecure.jwt enable.ssl.certificate.verification
    log.connection.close log.queue log.thread.name produce.offset.report sasl.oauthbearer.assertion.claim.jti.include
    socket.keepalive.enable socket.nagle.disable topic.metadata.refresh.sparse
";

const COUNTS: &str = "
    batch.num.messages compression.level max.in.flight.requests.per.connection queue.buffering.backpressure.threshold
    queue.buffering.max.messages retries socket.max.fails topic.metadata.refresh.fast.cnt
";

const PATHS: &str = "
    https.ca.location sasl.kerberos.keytab sasl.oauthbearer.assertion.file sasl.oauthbearer.assertion.jwt.template.file
    sasl.oauthbearer.assertion.private.key.file ssl.ca.location ssl.certificate.location ssl.crl.location
    ssl.key.location ssl.keystore.location
";

const CHOICES: &[(&str, &[&str])] = &[
    (PROTOCOL, &["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"]),
    ("sasl.mechanism", MECHANISMS),
    ("compression.type", &["none", "gzip", "snappy", "lz4", "zstd"]),
    ("acks", &["all", "-1", "0", "1"]),
    ("ssl.endpoint.identification.algorithm", &["none", "https"]),
    ("broker.address.family", &["any", "v4", "v6"]),
    ("client.dns.lookup", &["use_all_dns_ips", "resolve_canonical_bootstrap_servers_only"]),
    ("metadata.recovery.strategy", &["none", "rebootstrap"]),
    ("queuing.strategy", &["fifo", "lifo"]),
    ("sasl.oauthbearer.method", &["default", "oidc"]),
    ("sasl.oauthbearer.grant.type", &["client_credentials", "urn:ietf:params:oauth:grant-type:jwt-bearer"]),
    ("sasl.oauthbearer.assertion.algorithm", &["RS256", "ES256"]),
    ("sasl.oauthbearer.metadata.authentication.type", &["none", "azure_imds"]),
];
pub(super) const MECHANISMS: &[&str] = &["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"];

/// Returns the normalized value, or the reason why it is invalid. `name` must be canonical.
pub(crate) fn plain(name: &str, text: &str) -> Result<String, String> {
    if is_secret(name) {
        let secret = not_empty(normalize::secret(text)?)?;
        return if name.ends_with(".pem") { pem(name, &secret) } else { Ok(secret) };
    }
    let text = normalize::clean(text);
    if name.ends_with(".pem") {
        return pem(name, text);
    }
    if text.is_empty() && name == "ssl.endpoint.identification.algorithm" {
        // The Java client uses an empty value to disable the check.
        return Ok("none".to_owned());
    }
    let text = not_empty(text)?;
    if let Some((_, names)) = CHOICES.iter().find(|(choice, _)| *choice == name) {
        if let Some(advice) = unsupported_mechanism(&text).filter(|_| name == "sasl.mechanism") {
            return Err(advice.to_owned());
        }
        return values::choice(&text, names.iter().copied()).map(str::to_owned);
    }
    if is_in(SWITCHES, name) {
        return values::switch(&text).map(|on| on.to_string());
    }
    if is_path(name) {
        return path(&text);
    }
    let (amount, unit) = match name.rsplit('.').next() {
        _ if is_in(COUNTS, name) => (AmountKind::Count, 1),
        _ if name == "batch.size" => (AmountKind::Size, 1),
        _ if name == "broker.address.ttl" => (AmountKind::Time, 1),
        Some("ms") => (AmountKind::Time, 1),
        Some("seconds") => (AmountKind::Time, 1_000),
        Some("bytes") => (AmountKind::Size, 1),
        Some("kbytes") => (AmountKind::Size, 1_024),
        _ => return Ok(text),
    };
    // A plain number is already in the property's own unit, and some properties accept -1.
    if text.parse::<i64>().is_ok() {
        return Ok(text);
    }
    match amount.read(&text)? {
        (number, false) => Ok(number.to_string()),
        (number, true) => Ok((number / unit).to_string()),
    }
}

fn unsupported_mechanism(mechanism: &str) -> Option<&'static str> {
    match normalize::fold(mechanism).as_str() {
        "awsmskiam" => Some(
            "walpost does not use the mechanism AWS_MSK_IAM; remove this property, and set kafka.aws_iam = true \
             (WALPOST_KAFKA_AWS_IAM)",
        ),
        "gssapi" | "kerberos" => Some(
            "walpost does not support Kerberos (GSSAPI); use a listener with SCRAM-SHA-512, OAUTHBEARER or client \
             certificates",
        ),
        _ => None,
    }
}

/// Validates PEM text, and restores line breaks that an environment variable has as `\n`.
fn pem(name: &str, text: &str) -> Result<String, String> {
    match text.contains("-----BEGIN") {
        true => Ok(text.replace("\\n", "\n")),
        false => Err(format!(
            "must be the contents of a PEM file, which begin with -----BEGIN; to specify a path, use {}location",
            &name[..name.len() - 3]
        )),
    }
}

fn not_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("is empty; remove it or give it a value".to_owned()) } else { Ok(text.to_owned()) }
}

/// Returns whether the property's value is the path of a file or a directory.
pub(crate) fn is_path(name: &str) -> bool {
    is_in(PATHS, name)
}

/// Returns whether the value is `probe`, which makes librdkafka search for the system's CA certificates.
pub(crate) fn is_probe(name: &str, text: &str) -> bool {
    name.ends_with(".ca.location") && text == "probe"
}

fn path(text: &str) -> Result<String, String> {
    if text.contains("-----BEGIN") {
        return Err(
            "must be a path, but is the contents of a PEM file; specify the path, or use the property that ends with \
             .pem"
                .to_owned(),
        );
    }
    let path = normalize::path(text, Path::new(""));
    let extension = path.extension().map(|extension| extension.to_string_lossy().to_ascii_lowercase());
    if matches!(extension.as_deref(), Some("jks" | "truststore")) {
        let shown = redact::path(&path);
        return Err(format!(
            "{shown} is a Java key store, but librdkafka accepts only PEM files, or a PKCS#12 file in \
             ssl.keystore.location"
        ));
    }
    Ok(path.to_string_lossy().into_owned())
}

fn is_in(list: &str, name: &str) -> bool {
    list.split_ascii_whitespace().any(|own| own == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::kafka::canonical;

    #[test]
    fn property_values_accept_the_same_spellings_as_settings() {
        for (name, written, plain_form) in [
            ("batch.size", "1MB", "1000000"),
            ("queue.buffering.max.kbytes", "1GiB", "1048576"),
            ("message.max.bytes", "5 MB", "5000000"),
            ("queue.buffering.max.kbytes", "2048", "2048"),
            ("reconnect.backoff.max.ms", "10s", "10000"),
            ("linger.ms", "5", "5"),
            ("linger.ms", "\"5\"", "5"),
            ("topic.metadata.refresh.interval.ms", "-1", "-1"),
            ("linger.ms", "PT0.5S", "500"),
            ("sasl.oauthbearer.assertion.claim.exp.seconds", "5m", "300"),
            ("batch.num.messages", "10_000", "10000"),
            ("security.protocol", "SASL_SSL", "sasl_ssl"),
            ("security.protocol", "sasl-ssl\r", "sasl_ssl"),
            ("sasl.mechanism", "plain", "PLAIN"),
            ("sasl.mechanism", "SCRAM_SHA_512", "SCRAM-SHA-512"),
            ("compression.type", "lz4 ", "lz4"),
            ("enable.ssl.certificate.verification", "no", "false"),
            ("ssl.endpoint.identification.algorithm", "", "none"),
            ("sasl.password", "'hunter2'\n", "hunter2"),
            ("sasl.username", "\"relay\"", "relay"),
            ("ssl.ca.location", "probe", "probe"),
            ("ssl.ca.pem", "-----BEGIN X-----\\nA", "-----BEGIN X-----\nA"),
        ] {
            assert_eq!(plain(name, written).as_deref(), Ok(plain_form), "{name} = {written:?}");
        }
        for (name, wrong, cause) in [
            ("security.protocol", "TLS", "plaintext, ssl"),
            ("sasl.mechanism", "AWS_MSK_IAM", "kafka.aws_iam"),
            ("sasl.mechanism", "GSSAPI", "Kerberos"),
            ("linger.ms", "hunter2", "a duration"),
            ("sasl.password", "", "is empty"),
            ("ssl.ca.pem", "hunter2", "ssl.ca.location"),
            ("ssl.key.pem", "hunter2", "ssl.key.location"),
            ("ssl.ca.location", "-----BEGIN hunter2", "the path"),
            ("security.protocol", "", "is empty"),
            ("ssl.keystore.location", "/nowhere/client.jks", "PKCS#12"),
        ] {
            let error = plain(name, wrong).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{name} = {wrong}: {error}");
        }
    }

    #[test]
    fn the_property_lists_use_canonical_names() {
        let names = [SWITCHES, COUNTS, PATHS].into_iter().flat_map(str::split_ascii_whitespace);
        for name in names.chain(CHOICES.iter().map(|(name, _)| *name)) {
            assert_eq!(canonical(name), Some(name));
        }
    }
}
