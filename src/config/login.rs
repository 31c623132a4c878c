//! Validates the settings for token logins, adds the properties that they imply, and reads Heroku's credentials.

use std::path::PathBuf;

use super::accept::{HIDDEN, RawValue};
use super::assignment::{Assignment, AssignmentTarget, EffectiveSetting};
use super::environment::Environment;
use super::kafka::{self, PROTOCOL};
use super::problem::{Problem, SettingSource};
use super::{Secret, Settings};

/// The settings `token_file`, `token_command` and `aws_iam` of one server. In a valid configuration, at most one is
/// set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenSettings {
    pub file: Option<PathBuf>,
    /// The program and its arguments, which may contain a secret.
    pub command: Option<Vec<Secret>>,
    pub aws_iam: bool,
}

/// The source of the tokens for one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenMethod {
    File(PathBuf),
    Command(Vec<Secret>),
    AwsIam,
    /// Only the direct producer uses this method, because librdkafka's clients ask the endpoint themselves.
    Oidc(Box<OidcClient>),
}

/// The properties with which `sasl.oauthbearer.method = oidc` requests a token for client credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OidcClient {
    pub endpoint: Secret,
    pub id: String,
    pub secret: Secret,
    pub scope: Option<String>,
    /// A file or a directory with the CA certificates of the endpoint.
    pub ca_location: Option<PathBuf>,
    pub ca_pem: Option<String>,
}

impl TokenMethod {
    /// Returns the setting's key, without its section.
    pub fn key(&self) -> &'static str {
        match self {
            TokenMethod::File(_) => "token_file",
            TokenMethod::Command(_) => "token_command",
            TokenMethod::AwsIam => "aws_iam",
            TokenMethod::Oidc(_) => "properties.sasl.oauthbearer.token.endpoint.url",
        }
    }
}

impl TokenSettings {
    /// Returns the source of the tokens, or `None` if the login uses no token.
    pub fn method(&self) -> Option<TokenMethod> {
        self.methods().next()
    }

    fn methods(&self) -> impl Iterator<Item = TokenMethod> + use<> {
        let file = self.file.clone().map(TokenMethod::File);
        let command = self.command.clone().map(TokenMethod::Command);
        [file, command, self.aws_iam.then_some(TokenMethod::AwsIam)].into_iter().flatten()
    }

    /// Splits a command line with the quoting rules of a shell, and stores it. Returns the placeholder that is printed
    /// instead of it.
    pub(super) fn set_command(&mut self, text: &str) -> Result<String, String> {
        let words = shlex::split(text).ok_or("has an unterminated quote, or ends with a backslash")?;
        if words.is_empty() {
            return Err("does not name a program".to_owned());
        }
        if words.iter().any(|word| ["|", "||", "&&", ";", ">"].contains(&word.as_str())) {
            return Err("contains a shell operator, but is run without a shell; use sh -c '...'".to_owned());
        }
        self.command = Some(words.into_iter().map(Secret::new).collect());
        Ok(HIDDEN.to_owned())
    }
}

/// Reports token settings that conflict, and adds the Kafka properties that a token implies.
pub(super) fn apply_tokens(settings: &mut Settings, sources: &[EffectiveSetting], problems: &mut Vec<Problem>) {
    let mut refuse = |section: &str, method: &TokenMethod, text: String| {
        let key = format!("{section}.{}", method.key());
        let source = sources.iter().find(|setting| setting.key == key).map(|setting| setting.source.clone());
        problems.push(Problem { source, key: Some(key), text });
    };
    for (section, token) in [("postgres", &settings.postgres.token), ("kafka", &settings.kafka.token)] {
        match Vec::from_iter(token.methods()).as_slice() {
            [first, second, ..] => {
                refuse(
                    section,
                    second,
                    format!("cannot be combined with {section}.{}; remove one of them", first.key()),
                );
            }
            [method @ TokenMethod::AwsIam] if !cfg!(feature = "aws") => {
                let text = "is not available, because this binary was built without the Cargo feature `aws`; build \
                    walpost with its default features";
                refuse(section, method, text.to_owned());
            }
            _ => {}
        }
    }
    if let (Some(method), Some(_)) = (settings.postgres.token.method(), &settings.postgres.password) {
        refuse("postgres", &method, "cannot be combined with postgres.password; remove one of them".to_owned());
    }
    let Some(method) = settings.kafka.token.method() else { return };
    let properties = &mut settings.kafka.properties;
    properties.entry(PROTOCOL.to_owned()).or_insert_with(|| Secret::new("sasl_ssl"));
    properties.entry("sasl.mechanism".to_owned()).or_insert_with(|| Secret::new("OAUTHBEARER"));
    let allowed: [(&str, &[&str]); 4] = [
        (PROTOCOL, &["sasl_ssl", "sasl_plaintext"]),
        ("sasl.mechanism", &["OAUTHBEARER"]),
        ("sasl.oauthbearer.method", &["default"]),
        ("enable.sasl.oauthbearer.unsecure.jwt", &["false"]),
    ];
    for (name, allowed) in allowed {
        if let Some(value) = properties.get(name).map(Secret::expose).filter(|value| !allowed.contains(value)) {
            refuse("kafka", &method, format!("cannot be combined with {name} = {value}; remove that property"));
        }
    }
}

/// Heroku's variables, each with the property that it sets and the prefixes of the properties that override it.
const HEROKU: [(&str, &str, &[&str]); 3] = [
    ("KAFKA_TRUSTED_CERT", "ssl.ca.pem", &["ssl.ca."]),
    ("KAFKA_CLIENT_CERT", "ssl.certificate.pem", CLIENT_IDENTITY),
    ("KAFKA_CLIENT_CERT_KEY", "ssl.key.pem", CLIENT_IDENTITY),
];
const CLIENT_IDENTITY: &[&str] = &["ssl.certificate.", "ssl.key.", "ssl.keystore."];

/// Returns the assignments for Heroku's certificates. They apply only if the brokers come from `KAFKA_URL`.
pub(super) fn heroku_certificates(entries: &[Assignment], environment: &Environment) -> Vec<Assignment> {
    let brokers = entries.iter().rfind(|entry| entry.target.subject() == "kafka.brokers");
    if !brokers.is_some_and(|entry| matches!(&entry.source, SettingSource::Foreign(name) if name == "KAFKA_URL")) {
        return Vec::new();
    }
    let is_set = |prefix: &&str| entries.iter().any(|entry| entry.target.subject().starts_with(prefix));
    let assignment = |(variable, property, _): (&str, &str, _)| {
        Some(Assignment {
            target: AssignmentTarget::Property(kafka::canonical(property)?),
            raw: RawValue::Text(environment.get_foreign(variable)?.to_owned()),
            source: SettingSource::Foreign(variable.to_owned()),
        })
    };
    HEROKU.into_iter().filter(|(_, _, replaced_by)| !replaced_by.iter().any(is_set)).filter_map(assignment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{CommandLineSettings, RequiredServers, load};

    fn loaded(variables: &[(&str, &str)]) -> Result<Settings, String> {
        let environment = [("KAFKA_URL", "kafka://h:9096")].iter().chain(variables).copied().collect();
        let needs = RequiredServers { postgres: false, kafka: true };
        load(&CommandLineSettings::default(), &environment, needs).map(|it| it.settings).map_err(|it| it.to_string())
    }

    #[test]
    fn a_token_implies_oauthbearer_over_tls_and_conflicts_are_refused() {
        let command = ("WALPOST_KAFKA_TOKEN_COMMAND", "get-token --secret 'hunter2 x'");
        let settings = loaded(&[command]).unwrap();
        assert_eq!(settings.kafka.token.command, Some(["get-token", "--secret", "hunter2 x"].map(Secret::new).into()));
        assert_eq!(settings.kafka.properties[PROTOCOL].expose(), "sasl_ssl");
        assert_eq!(settings.kafka.properties["sasl.mechanism"].expose(), "OAUTHBEARER");
        for (other, cause) in [
            (("WALPOST_KAFKA_TOKEN_FILE", "/run/token"), "kafka.token_file"),
            (("WALPOST_KAFKA_SASL_MECHANISM", "PLAIN"), "sasl.mechanism = PLAIN"),
            (("WALPOST_KAFKA_SECURITY_PROTOCOL", "ssl"), "security.protocol = ssl"),
            (("WALPOST_POSTGRES_TOKEN_COMMAND", "get-token hunter2 | cut"), "sh -c"),
            (("WALPOST_POSTGRES_TOKEN_COMMAND", "get-token 'hunter2"), "quote"),
        ] {
            let error = loaded(&[command, other]).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn the_certificates_of_heroku_apply_to_its_own_brokers_unless_others_are_configured() {
        let properties = |more: &[(&str, &str)]| {
            let mut variables = Vec::from(HEROKU.map(|(variable, _, _)| (variable, "-----BEGIN X-----")));
            variables.push(("KAFKA_URL", "kafka+ssl://heroku:9096"));
            variables.extend(more);
            Vec::from_iter(loaded(&variables).unwrap().kafka.properties.into_keys())
        };
        assert_eq!(properties(&[]), [PROTOCOL, "ssl.ca.pem", "ssl.certificate.pem", "ssl.key.pem"]);
        let own_authority = properties(&[("WALPOST_KAFKA_SSL_CA_LOCATION", "probe")]);
        assert_eq!(own_authority, [PROTOCOL, "ssl.ca.location", "ssl.certificate.pem", "ssl.key.pem"]);
        assert!(properties(&[("WALPOST_BROKERS", "other:9092")]).is_empty());
    }
}
