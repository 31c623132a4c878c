//! Validates the values of librdkafka's properties, which librdkafka itself would often read only in part.

use std::path::Path;

use super::{PROTOCOL, is_secret};
use crate::config::suggestions::fold;
use crate::config::{normalize, redact, values};

const SWITCHES: &str = "
    allow.auto.create.topics api.version.request delivery.report.only.error enable.gapless.guarantee enable.idempotence
    enable.metrics.push enable.random.seed enable.sasl.oauthbearer.unsecure.jwt enable.ssl.certificate.verification
    log.connection.close log.queue log.thread.name produce.offset.report sasl.oauthbearer.assertion.claim.jti.include
    socket.keepalive.enable socket.nagle.disable topic.metadata.refresh.sparse
";

/// The integer properties whose names do not end with one of [`UNITS`].
const INTEGERS: &str = "
    batch.num.messages batch.size broker.address.ttl compression.level internal.termination.signal log_level
    max.in.flight.requests.per.connection queue.buffering.backpressure.threshold queue.buffering.max.messages retries
    sasl.kerberos.min.time.before.relogin socket.max.fails topic.metadata.refresh.fast.cnt
";
const UNITS: [&str; 4] = [".ms", ".seconds", ".bytes", ".kbytes"];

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
    normalize::check_quotes(text)?;
    let text = normalize::clean(text);
    if name.ends_with(".pem") {
        return pem(name, text);
    }
    let text = not_empty(text)?;
    if let Some((_, names)) = CHOICES.iter().find(|(choice, _)| *choice == name) {
        if let Some(advice) = unsupported_mechanism(&text).filter(|_| name == "sasl.mechanism") {
            return Err(advice.to_owned());
        }
        return values::choice(&text, names.iter().copied()).map(str::to_owned);
    }
    if is_in(SWITCHES, name) {
        // These are librdkafka's own spellings.
        return match text.to_ascii_lowercase().as_str() {
            "t" | "1" => Ok(true.to_string()),
            "f" | "0" => Ok(false.to_string()),
            _ => values::switch(&text).map(|on| on.to_string()),
        };
    }
    if is_path(name) {
        return path(&text);
    }
    if is_in(INTEGERS, name) || UNITS.iter().any(|unit| name.ends_with(unit)) {
        // librdkafka would read `10s` as 10, and `010` as 8.
        let wrong =
            |_| format!("{} is not an integer; write only digits, in the property's unit", redact::value(&text));
        return text.parse::<i64>().map(|number| number.to_string()).map_err(wrong);
    }
    Ok(text)
}

fn unsupported_mechanism(mechanism: &str) -> Option<&'static str> {
    match fold(mechanism).as_str() {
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
    fn a_property_takes_plain_values_only() {
        for (name, written, plain_form) in [
            ("queue.buffering.max.kbytes", "2048", "2048"),
            ("linger.ms", "010", "10"),
            ("linger.ms", "\"5\"", "5"),
            ("topic.metadata.refresh.interval.ms", "-1", "-1"),
            ("security.protocol", "SASL_SSL\r", "sasl_ssl"),
            ("sasl.mechanism", "plain", "PLAIN"),
            ("compression.type", "lz4 ", "lz4"),
            ("enable.idempotence", "t", "true"),
            ("allow.auto.create.topics", "0", "false"),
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
            ("sasl.mechanism", "SCRAM_SHA_512", "did you mean SCRAM-SHA-512?"),
            ("linger.ms", "hunter2", "not an integer"),
            ("batch.size", "1MB", "not an integer"),
            ("batch.num.messages", "10.000", "not an integer"),
            ("sasl.oauthbearer.assertion.claim.exp.seconds", "1500ms", "not an integer"),
            ("enable.ssl.certificate.verification", "no", "true or false"),
            ("ssl.endpoint.identification.algorithm", "", "is empty"),
            ("sasl.username", "“relay”", "typographic quotes"),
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
        let names = [SWITCHES, INTEGERS, PATHS].into_iter().flat_map(str::split_ascii_whitespace);
        for name in names.chain(CHOICES.iter().map(|(name, _)| *name)) {
            assert_eq!(canonical(name), Some(name));
        }
    }
}
