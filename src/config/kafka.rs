//! Decides which librdkafka properties are passed through. A property is rejected with a reason if walpost sets it
//! itself, or if its value would break a guarantee.

use std::collections::BTreeMap;

use super::problem::nearest;
use super::suggestions::fold;
use super::{Secret, WindowLimits, redact, settings};

pub(crate) mod direct;
mod java;
mod names;
mod values;

pub(crate) use values::{is_path, is_probe, plain};

/// The section of the configuration file that contains the properties.
pub(crate) const PROPERTIES: &str = "kafka.properties";

/// The property that selects encryption and authentication.
pub(crate) const PROTOCOL: &str = "security.protocol";

/// The property that names the endpoint for OIDC tokens.
pub(crate) const TOKEN_ENDPOINT: &str = "sasl.oauthbearer.token.endpoint.url";

/// librdkafka's aliases, each with its canonical name. Properties are stored only under the latter, so that one of
/// walpost's defaults cannot conflict with a user's value under the alias.
const ALIASES: &[(&str, &str)] = &[
    ("metadata.broker.list", "bootstrap.servers"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("sasl.mechanisms", "sasl.mechanism"),
    ("sasl.oauthbearer.client.credentials.client.id", "sasl.oauthbearer.client.id"),
    ("sasl.oauthbearer.client.credentials.client.secret", "sasl.oauthbearer.client.secret"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("message.send.max.retries", "retries"),
    ("compression.codec", "compression.type"),
    ("request.required.acks", "acks"),
    ("delivery.timeout.ms", "message.timeout.ms"),
];

/// The secret properties, which are never printed and can be read from a file.
pub(super) const SECRETS: &[&str] = &[
    "sasl.password",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.config",
    "sasl.oauthbearer.assertion.private.key.passphrase",
    "sasl.oauthbearer.assertion.private.key.pem",
    "ssl.key.password",
    "ssl.key.pem",
    "ssl.keystore.password",
];

/// The restricted properties, each with its allowed values and the reason for the restriction.
const FIXED: &[(&str, &[&str], &str)] = &[
    (
        "acks",
        &["all", "-1"],
        "rows could be lost in a broker failure unless every in-sync replica has acknowledged them",
    ),
    ("enable.idempotence", TRUE, "without idempotence, a retry in the client can duplicate and reorder records"),
    (
        "enable.gapless.guarantee",
        TRUE,
        "without this guarantee, later records with the same key can overtake a record that failed",
    ),
    (
        "max.in.flight.requests.per.connection",
        &["1", "2", "3", "4", "5"],
        "the broker preserves the order of at most 5 requests in flight",
    ),
    (
        "message.timeout.ms",
        &["0"],
        "a record that times out in the client can still be written after later records, which would reorder them",
    ),
    (
        "retries",
        &["2147483647"],
        "a record must be retried until the broker responds, because giving up would stop the stream",
    ),
    (
        "allow.auto.create.topics",
        FALSE,
        "with `true`, the producer would recreate a deleted topic with default settings; use topics.create instead",
    ),
    ("delivery.report.only.error", FALSE, "walpost needs the reports of successful deliveries to advance its position"),
    ("queuing.strategy", &["fifo"], "any other strategy would reorder records with the same key"),
];
const TRUE: &[&str] = &["true", "t", "1"];
const FALSE: &[&str] = &["false", "f", "0"];

/// The properties that cannot be set, each with the reason.
pub(super) const OWNED: &[(&str, &str)] = &[
    (
        "bootstrap.servers",
        "walpost takes the brokers from the setting kafka.brokers, which the variable \
         WALPOST_KAFKA_BOOTSTRAP_SERVERS also sets",
    ),
    ("partitioner", "walpost chooses the partition itself, with the hash function in route.partitioner"),
    (
        "transactional.id",
        "walpost does not use Kafka transactions, and avoids duplicates by reading topics back after a crash",
    ),
    ("transaction.timeout.ms", "walpost does not use Kafka transactions"),
    ("enabled_events", "walpost decides which events librdkafka reports"),
    ("builtin.features", "this property only reports how librdkafka was built"),
];

/// The names that other clients have for properties, in folded form. They serve only for suggestions.
const SHORT: &[(&str, &str)] = &[
    ("username", "sasl.username"),
    ("user", "sasl.username"),
    ("sasluser", "sasl.username"),
    ("password", "sasl.password"),
    ("saslpass", "sasl.password"),
    ("protocol", PROTOCOL),
    ("compression", "compression.type"),
    ("sslcafile", "ssl.ca.location"),
    ("sslca", "ssl.ca.location"),
    ("sslcertfile", "ssl.certificate.location"),
    ("sslkeyfile", "ssl.key.location"),
];

/// Returns the canonical name of a property, or `None` if librdkafka has no such property.
pub(crate) fn canonical(name: &str) -> Option<&'static str> {
    let known = all_names().find(|known| *known == name)?;
    Some(ALIASES.iter().find(|(alias, _)| *alias == known).map_or(known, |(_, canonical)| canonical))
}

/// Returns the canonical name of the property that a variable such as `WALPOST_KAFKA_LINGER_MS` sets.
pub(crate) fn of_variable(name: &str) -> Option<&'static str> {
    canonical(all_names().find(|known| variable(known) == name)?)
}

/// Returns the secret property to which a name such as `sasl.password_file` refers.
pub(crate) fn of_secret_file(name: &str) -> Option<&'static str> {
    canonical(name.strip_suffix("_file")?).filter(|property| is_secret(property))
}

/// Returns the right spelling of a name such as `LINGER_MS`, `kafka.linger.ms` or `password.file`, for an error.
pub(crate) fn meant(name: &str) -> Option<String> {
    let folded = fold(name);
    let folded = ["kafka", "properties", "producer"]
        .into_iter()
        .fold(folded.as_str(), |rest, section| rest.strip_prefix(section).unwrap_or(rest));
    let property = |folded: &str| {
        let short = SHORT.iter().find(|(short, _)| *short == folded).map(|(_, name)| *name);
        canonical(short.or_else(|| all_names().find(|known| fold(known) == folded))?)
    };
    if let Some(property) = property(folded) {
        return Some(property.to_owned());
    }
    let secret = property(folded.strip_suffix("file")?).filter(|property| is_secret(property))?;
    Some(format!("{secret}_file"))
}

/// Returns whether the property with this canonical name is a secret.
pub(crate) fn is_secret(canonical: &str) -> bool {
    SECRETS.contains(&canonical)
}

/// Returns the environment variable for a property.
pub(crate) fn variable(name: &str) -> String {
    format!("WALPOST_KAFKA_{}", name.to_ascii_uppercase().replace('.', "_"))
}

/// Returns the reason why a property cannot have this value, or `None` if it can. The reason never includes a secret.
pub(crate) fn refusal(canonical: &str, value: &str) -> Option<String> {
    if let Some((_, reason)) = OWNED.iter().find(|(name, _)| *name == canonical) {
        return Some(format!("{canonical} cannot be set: {reason}"));
    }
    if let Some((_, kept, reason)) = FIXED.iter().find(|(name, _, _)| *name == canonical) {
        let value = value.trim();
        if kept.iter().any(|kept| kept.eq_ignore_ascii_case(value)) {
            return None;
        }
        let best = kept.first().copied().unwrap_or_default();
        let best = if canonical.starts_with("max.in.flight") { "1 to 5".to_owned() } else { format!("{best:?}") };
        return Some(format!(
            "{canonical} = {value:?} is not allowed: {reason}; remove the property, or set it to {best}"
        ));
    }
    if words(names::CONSUMER).any(|name| name == canonical) {
        return Some(format!("{canonical} is a consumer property, but walpost is a producer; remove it"));
    }
    if words(names::PROGRAM).any(|name| name == canonical) {
        return Some(format!("{canonical} can be set only through librdkafka's API; remove it"));
    }
    None
}

/// Reports queue limits that are smaller than the window. With such a limit, the relay would wait for the queue
/// forever.
pub(crate) fn queue_below_window(
    properties: &BTreeMap<String, Secret>,
    window: &WindowLimits,
) -> Vec<(&'static str, String)> {
    let number = |name: &str| properties.get(name).and_then(|value| value.expose().trim().parse::<u64>().ok());
    let mut problems = Vec::new();
    // The value 0 means that the number of messages is unlimited.
    if let Some(messages @ 1..) = number("queue.buffering.max.messages")
        && messages < window.messages as u64
    {
        let reason = format!(
            "{messages} is below window.messages = {}, but the queue must be able to hold a full window",
            window.messages
        );
        problems.push(("queue.buffering.max.messages", reason));
    }
    if let Some(kbytes) = number("queue.buffering.max.kbytes")
        && kbytes.saturating_mul(1024) < window.bytes as u64
    {
        let needed = (window.bytes as u64).div_ceil(1024);
        let reason = format!(
            "{kbytes} is below window.bytes ({needed} kbytes), but the queue must be able to hold a full window"
        );
        problems.push(("queue.buffering.max.kbytes", reason));
    }
    problems
}

/// Returns whether a name is so close to a property's name that it cannot be a secret.
pub(crate) fn is_like_one(name: &str) -> bool {
    meant(name).is_some() || nearest(name, passed_on().chain(java::names())).is_some()
}

/// Returns the error message for an unknown property.
pub(crate) fn unknown(name: &str) -> String {
    if let Some(setting) = settings::find(&format!("kafka.{name}")) {
        return format!("{name} is not a librdkafka property; set {} or {}", setting.key, setting.variable());
    }
    if let Some(meant) = meant(name) {
        return format!("{name:?} is not a librdkafka property; did you mean {meant}?");
    }
    let wrong = format!("{} is not a librdkafka property", redact::name(name, passed_on().chain(java::names())));
    if let Some(instead) = java::instead(name) {
        return format!("{wrong}: {instead}");
    }
    match nearest(name, passed_on()) {
        Some(name) => format!("{wrong}; did you mean {name}?"),
        None => format!("{wrong}; librdkafka's CONFIGURATION.md lists all properties"),
    }
}

/// Returns a warning if credentials are set, but the protocol only encrypts. This is not an error, because the broker may
/// not require them.
pub(crate) fn unused_login(properties: &BTreeMap<String, Secret>) -> Option<String> {
    let set =
        ["sasl.mechanism", "sasl.username", "sasl.password"].into_iter().find(|name| properties.contains_key(*name))?;
    let only_encrypts = properties.get(PROTOCOL)?.expose() == "ssl";
    only_encrypts.then(|| format!("{set} is ignored, because {PROTOCOL} is ssl. Set it to sasl_ssl to log in"))
}

/// Without a protocol, librdkafka would ignore the properties for a login and for TLS, and send events unencrypted.
pub(crate) fn missing_protocol(properties: &BTreeMap<String, Secret>) -> Option<String> {
    if properties.contains_key(PROTOCOL) {
        return None;
    }
    let first_with = |prefix: &str| properties.keys().find(|name| name.starts_with(prefix));
    let (set, choices) = match (first_with("sasl."), first_with("ssl.")) {
        (Some(name), _) => (name, "sasl_ssl, or sasl_plaintext for a login without encryption"),
        (None, Some(name)) => (name, "ssl"),
        (None, None) => return None,
    };
    Some(format!(
        "is not set, so {set} would be ignored, and events would travel to Kafka without encryption or a login; choose \
         {choices}, or plaintext if the brokers need neither"
    ))
}

/// Returns the missing property and its error message if librdkafka would accept the properties, but could never log in
/// with them.
pub(crate) fn login(properties: &BTreeMap<String, Secret>) -> Option<(&'static str, String)> {
    let get = |name: &str| properties.get(name).map(Secret::expose);
    let mechanisms = "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER";
    let Some(protocol) = get(PROTOCOL) else { return Some((PROTOCOL, missing_protocol(properties)?)) };
    if !protocol.starts_with("sasl") {
        return None;
    }
    match get("sasl.mechanism") {
        None => Some(("sasl.mechanism", format!("is not set, but {protocol} requires it; choose {mechanisms}"))),
        Some("OAUTHBEARER") => {
            if get("enable.sasl.oauthbearer.unsecure.jwt") == Some("true")
                || get("sasl.oauthbearer.metadata.authentication.type").is_some_and(|kind| kind != "none")
            {
                return None;
            }
            if get("sasl.oauthbearer.method") != Some("oidc") {
                let text = "is not set, and OAUTHBEARER has no other source of tokens; set kafka.token_file, \
                    kafka.token_command or kafka.aws_iam, or set this property to oidc together with \
                    sasl.oauthbearer.token.endpoint.url, sasl.oauthbearer.client.id and sasl.oauthbearer.client.secret";
                return Some(("sasl.oauthbearer.method", text.to_owned()));
            }
            let mut needed = vec![TOKEN_ENDPOINT];
            if get("sasl.oauthbearer.grant.type").is_none_or(|grant| grant == "client_credentials") {
                needed.extend(["sasl.oauthbearer.client.id", "sasl.oauthbearer.client.secret"]);
            }
            let missing = needed.into_iter().find(|name| get(name).is_none())?;
            Some((missing, "is not set, but sasl.oauthbearer.method = oidc requires it".to_owned()))
        }
        Some(mechanism) => {
            let missing = ["sasl.username", "sasl.password"].into_iter().find(|name| get(name).is_none())?;
            Some((missing, format!("is not set, but {mechanism} requires it")))
        }
    }
}

/// Returns whether the brokers are Azure Event Hubs, in the public cloud or in a national one.
pub(crate) fn is_event_hubs(brokers: &str) -> bool {
    const DOMAINS: [&str; 3] =
        [".servicebus.windows.net", ".servicebus.usgovcloudapi.net", ".servicebus.chinacloudapi.cn"];
    let brokers = brokers.to_ascii_lowercase();
    let mut hosts = brokers.split(',').filter_map(|broker| broker.split(':').next());
    hosts.any(|host| DOMAINS.iter().any(|domain| host.trim_end_matches('.').ends_with(domain)))
}

/// Returns the properties that can be set.
pub(crate) fn passed_on() -> impl Iterator<Item = &'static str> {
    words(names::PRODUCER).filter(|name| !OWNED.iter().any(|(owned, _)| owned == name))
}

/// Removes the secrets that librdkafka quotes in its messages.
pub(crate) fn without_secrets(text: &str) -> String {
    const REPEATS: &str = "sasl.oauthbearer.config beginning at: ";
    match text.split_once(REPEATS) {
        Some((before, _)) => format!("{before}{REPEATS}***"),
        None => redact::addresses(text),
    }
}

/// Returns each restricted property with its allowed values and the reason for the restriction.
pub(crate) fn fixed() -> impl Iterator<Item = (&'static str, &'static [&'static str], &'static str)> {
    FIXED.iter().copied()
}

fn all_names() -> impl Iterator<Item = &'static str> {
    words(names::PRODUCER).chain(words(names::CONSUMER)).chain(words(names::PROGRAM))
}

fn words(names: &'static str) -> impl Iterator<Item = &'static str> {
    names.split_ascii_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_property_that_breaks_a_guarantee_is_rejected_with_the_reason() {
        let refused = [
            ("acks", "1", "in-sync"),
            ("request.required.acks", "0", "in-sync"),
            ("enable.idempotence", "false", "reorder records"),
            ("enable.gapless.guarantee", "false", "overtake"),
            ("max.in.flight", "6", "at most 5"),
            ("max.in.flight.requests.per.connection", "1000", "at most 5"),
            ("message.timeout.ms", "300000", "times out"),
            ("delivery.timeout.ms", "1", "times out"),
            ("retries", "3", "until the broker responds"),
            ("message.send.max.retries", "0", "until the broker responds"),
            ("allow.auto.create.topics", "true", "topics.create"),
            ("delivery.report.only.error", "true", "successful"),
            ("queuing.strategy", "lifo", "order"),
            ("partitioner", "murmur2_random", "route.partitioner"),
            ("transactional.id", "x", "transactions"),
            ("bootstrap.servers", "h:9092", "kafka.brokers"),
            ("metadata.broker.list", "h:9092", "kafka.brokers"),
            ("group.id", "x", "consumer property"),
            ("isolation.level", "read_committed", "consumer property"),
            ("enable.auto.commit", "false", "consumer property"),
            ("dr_msg_cb", "x", "API"),
            ("opaque", "x", "API"),
        ];
        for (name, value, reason) in refused {
            let canonical = canonical(name).unwrap();
            let refusal = refusal(canonical, value).unwrap_or_else(|| panic!("{name}={value} was passed on"));
            assert!(refusal.contains(reason), "{name}: {refusal}");
        }
    }

    #[test]
    fn a_property_with_the_required_value_is_accepted() {
        let kept = [
            ("acks", "all"),
            ("acks", "-1"),
            ("request.required.acks", "all"),
            ("enable.idempotence", "TRUE"),
            ("max.in.flight", "1"),
            ("max.in.flight", "5"),
            ("delivery.timeout.ms", "0"),
            ("retries", "2147483647"),
            ("allow.auto.create.topics", "false"),
            ("linger.ms", "5"),
            ("security.protocol", "sasl_ssl"),
            ("message.max.bytes", "2000000"),
        ];
        for (name, value) in kept {
            assert_eq!(refusal(canonical(name).unwrap(), value), None, "{name}={value}");
        }
    }

    #[test]
    fn aliases_of_a_property_are_merged() {
        for (alias, name) in ALIASES {
            assert_eq!(canonical(alias), Some(*name));
            assert_eq!(canonical(name), Some(*name));
        }
    }

    #[test]
    fn every_listed_property_exists_in_librdkafka() {
        let tables = FIXED.iter().map(|(name, _, _)| *name).chain(OWNED.iter().map(|(name, _)| *name));
        for name in tables.chain(SECRETS.iter().copied()) {
            assert_eq!(canonical(name), Some(name));
        }
        assert!(java::names().all(|name| canonical(name).is_none()));
        assert!(SHORT.iter().all(|(_, name)| canonical(name) == Some(name)));
    }

    #[test]
    fn a_property_has_one_spelling_and_one_variable() {
        for name in all_names() {
            assert_eq!(of_variable(&variable(name)), canonical(name), "{name}");
        }
        assert_eq!(of_secret_file("sasl.password_file"), Some("sasl.password"));
        for (wrong, right) in [
            ("lingerMs", "linger.ms"),
            ("kafka.LINGER_MS", "linger.ms"),
            ("password", "sasl.password"),
            ("sasl.password.file", "sasl.password_file"),
        ] {
            assert_eq!(canonical(wrong).or(of_secret_file(wrong)), None);
            assert!(unknown(wrong).ends_with(&format!("did you mean {right}?")), "{wrong}");
        }
    }

    #[test]
    fn an_incomplete_login_is_refused_with_the_missing_property() {
        let problem = |text: &str| {
            let pairs = text.split_ascii_whitespace().map(|pair| pair.split_once('=').unwrap());
            let name = |name: &str| meant(name).unwrap();
            login(&pairs.map(|(key, value)| (name(key), Secret::new(value))).collect()).map(|(name, _)| name)
        };
        let login = "username=u password=p";
        for (text, missing) in [
            (login.to_owned(), Some(PROTOCOL)),
            ("sasl.oauthbearer.method=oidc".to_owned(), Some(PROTOCOL)),
            ("ssl.certificate.location=client.pem".to_owned(), Some(PROTOCOL)),
            ("ssl.ca.location=ca.pem".to_owned(), Some(PROTOCOL)),
            (format!("protocol=sasl_ssl {login}"), Some("sasl.mechanism")),
            ("protocol=sasl_ssl sasl.mechanism=PLAIN username=u".to_owned(), Some("sasl.password")),
            ("protocol=sasl_ssl sasl.mechanism=OAUTHBEARER".to_owned(), Some("sasl.oauthbearer.method")),
            (
                "protocol=sasl_ssl sasl.mechanism=OAUTHBEARER sasl.oauthbearer.method=oidc".to_owned(),
                Some(TOKEN_ENDPOINT),
            ),
            (format!("protocol=sasl_ssl sasl.mechanism=PLAIN {login}"), None),
            (format!("protocol=plaintext {login}"), None),
            ("linger.ms=5".to_owned(), None),
        ] {
            assert_eq!(problem(&text), missing, "{text}");
        }
        let mut properties = BTreeMap::from([("sasl.username".to_owned(), Secret::new("u"))]);
        properties.insert(PROTOCOL.to_owned(), Secret::new("ssl"));
        assert!(unused_login(&properties).is_some_and(|text| text.contains("sasl_ssl")));
        properties.insert(PROTOCOL.to_owned(), Secret::new("plaintext"));
        assert_eq!(unused_login(&properties), None);
    }

    #[test]
    fn an_unknown_or_java_property_gets_a_suggestion() {
        assert!(unknown("linger.msx").contains("did you mean linger.ms?"));
        assert!(unknown("sasl.pasword").contains("did you mean sasl.password?"));
        assert!(unknown("sasl.jaas.config").contains("sasl.username"));
        assert!(unknown("ssl.truststore.certificates").contains("ssl.ca.pem"));
        assert!(unknown("security.providers").contains("Java"));
        assert!(!unknown("hunter2").contains("hunter2"));
        assert!(unknown("entirely.different.thing").contains("CONFIGURATION.md"));
    }

    #[test]
    fn a_queue_below_the_window_is_a_problem() {
        let window = WindowLimits { messages: 1000, bytes: 1 << 20 };
        let below = |name: &str, value: &str| {
            !queue_below_window(&BTreeMap::from([(name.to_owned(), Secret::new(value))]), &window).is_empty()
        };
        assert!(below("queue.buffering.max.messages", "999"));
        assert!(!below("queue.buffering.max.messages", "1000"));
        assert!(!below("queue.buffering.max.messages", "0"));
        assert!(below("queue.buffering.max.kbytes", "1023"));
        assert!(!below("queue.buffering.max.kbytes", "1024"));
    }
}
