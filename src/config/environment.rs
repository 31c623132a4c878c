//! Reads settings from environment variables. An unknown variable that begins with `WALPOST_` is an error, because it
//! is probably a misspelled setting.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use super::accept::RawValue;
use super::assignment::{Assignment, AssignmentTarget};
use super::normalize::fold;
use super::problem::{Problem, SettingSource, nearest};
use super::settings::SETTINGS;
use super::{aliases, kafka, normalize};

/// The variable that names the configuration file. It is not a setting, because the file cannot name itself.
pub(crate) const FILE_VARIABLE: &str = "WALPOST_CONFIG";
const PREFIX: &str = "WALPOST_";

/// These variables belong to walpost's scripts and tests, and are ignored.
const OF_SCRIPTS: [&str; 2] = ["WALPOST_BIN", "WALPOST_CACHE"];
const OF_TESTS: [&str; 2] = ["WALPOST_TEST_", "WALPOST_SIM_"];

/// A snapshot of environment variables, which tests can construct. Its `Debug` implementation shows only the names.
#[derive(Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    /// The variables whose values are not valid Unicode.
    unreadable: BTreeSet<String>,
}

impl Environment {
    /// Returns the variables of this process.
    pub fn from_process() -> Self {
        let mut environment = Environment::default();
        for (name, value) in std::env::vars_os() {
            let Ok(name) = name.into_string() else { continue };
            match value.into_string() {
                Ok(value) => {
                    environment.variables.insert(name, value);
                }
                Err(_) => {
                    environment.unreadable.insert(name);
                }
            }
        }
        environment
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Returns a variable of another program. An empty value is treated as unset, as those programs do.
    pub fn get_foreign(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(variables: I) -> Self {
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Environment { variables, unreadable: BTreeSet::new() }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.variables.keys()).finish()
    }
}

/// Returns the assignments from walpost's own variables and from those of other programs.
pub(super) fn read(environment: &Environment, problems: &mut Vec<Problem>) -> Vec<Assignment> {
    let mut entries = Vec::new();
    for setting in SETTINGS {
        let found = setting.foreign.iter().find_map(|name| Some((name, environment.get_foreign(name)?)));
        if let Some((name, value)) = found {
            let target = AssignmentTarget::Setting(setting);
            entries.push(Assignment {
                raw: raw(&target, value),
                target,
                source: SettingSource::Foreign((*name).to_owned()),
            });
        }
    }
    for name in environment.unreadable.iter().filter(|name| name.starts_with(PREFIX)) {
        problems.push(Problem::at(&SettingSource::Variable(name.clone()), "", "the value is not valid UTF-8"));
    }
    for (name, value) in &environment.variables {
        if name == FILE_VARIABLE || is_service_link(name, value) || is_of_scripts(name) {
            continue;
        }
        let source = SettingSource::Variable(name.clone());
        match target(name) {
            Some(target) if target.is_file() && normalize::clean(value).is_empty() => {
                problems.push(Problem::at(
                    &source,
                    target.key(),
                    "is empty; set it to the path of a file, or unset it",
                ));
            }
            Some(target) => entries.push(Assignment { raw: raw(&target, value), target, source }),
            None if name.starts_with(PREFIX) => problems.push(Problem::at(&source, "", unknown(name))),
            None => {}
        }
    }
    entries
}

/// Removes a trailing comment, which `docker --env-file` keeps. A secret is left intact, because it may contain a `#`.
fn raw(target: &AssignmentTarget, value: &str) -> RawValue {
    RawValue::Text(if target.is_secret() { value.to_owned() } else { normalize::without_comment(value).to_owned() })
}

/// Returns what a variable sets. `WALPOST_SLOT` can also be spelled `Walpost_Slot` or `WALPOST.SLOT`.
fn target(name: &str) -> Option<AssignmentTarget> {
    let (start, rest) = name.split_at_checked(PREFIX.len())?;
    if fold(start) != "walpost" || !start.ends_with(['_', '.', '-']) {
        return None;
    }
    if let Some(setting) = aliases::setting(rest) {
        return Some(AssignmentTarget::Setting(setting));
    }
    if let Some(setting) = aliases::of_secret_file(rest) {
        return Some(AssignmentTarget::SettingFile(setting));
    }
    let property = Some(rest).filter(|rest| fold(rest).starts_with("kafka"))?;
    let of_file = || kafka::of_secret_file(property).map(AssignmentTarget::PropertyFile);
    kafka::canonical(property).map(AssignmentTarget::Property).or_else(of_file)
}

fn is_of_scripts(name: &str) -> bool {
    OF_SCRIPTS.contains(&name) || OF_TESTS.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns whether Kubernetes generated this variable. For a service named `walpost`, it sets `WALPOST_SERVICE_HOST`,
/// `WALPOST_PORT_9464_TCP_ADDR` and others in every container of the namespace.
fn is_service_link(name: &str, value: &str) -> bool {
    let parts: Vec<&str> = name.split('_').collect();
    let protocol = |part: &&str| matches!(*part, "TCP" | "UDP" | "SCTP");
    let number = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    match parts.as_slice() {
        [.., "SERVICE", "HOST"] | [.., "SERVICE", "PORT"] => true,
        [.., "PORT", port, proto, "ADDR" | "PORT" | "PROTO"] if number(port) && protocol(proto) => true,
        [.., "PORT", port, proto] if number(port) && protocol(proto) => true,
        // Kubernetes sets a value such as `tcp://10.0.0.7:9464`. A plain number is a user's attempt to set a port.
        [.., "PORT"] => value.contains("://"),
        // The name of the port can follow, as in WALPOST_SERVICE_PORT_HTTP_METRICS.
        _ => parts.windows(2).any(|pair| pair == ["SERVICE", "PORT"]),
    }
}

fn unknown(name: &str) -> String {
    let wrong = "is not a walpost variable";
    if let Some(base) = name.strip_suffix("_FILE").filter(|base| target(base).is_some()) {
        return format!("{wrong}, because only secrets can be read from a file; set {base}");
    }
    let rest = name.strip_prefix(PREFIX).unwrap_or(name);
    if let Some(property) = rest.strip_prefix("KAFKA_") {
        let property = property.strip_prefix("PROPERTIES_").unwrap_or(property).to_ascii_lowercase().replace('_', ".");
        // The settings of the section `kafka` share this prefix with the properties.
        let variables =
            Vec::from_iter(SETTINGS.iter().map(|setting| setting.variable().to_ascii_lowercase().replace('_', ".")));
        let settings = variables.iter().filter_map(|variable| variable.strip_prefix("walpost.kafka."));
        let mut known: Vec<&str> = kafka::passed_on().collect();
        known.extend(settings);
        return match nearest(&property, known) {
            Some(name) => format!("{wrong}; did you mean {}?", kafka::variable(name)),
            None => kafka::unknown(&property),
        };
    }
    match aliases::suggestion(rest) {
        Some(setting) => format!("{wrong}; did you mean {}? {}", setting.variable(), setting.summary()),
        None => format!("{wrong}; unset it (`walpost config template` lists all variables)"),
    }
}

/// Returns whether libpq's variables specify a database.
pub(crate) fn names_a_database(environment: &Environment) -> bool {
    const LIBPQ: [&str; 6] = ["PGHOST", "PGHOSTADDR", "PGPORT", "PGDATABASE", "PGUSER", "PGSERVICE"];
    LIBPQ.iter().any(|name| environment.get_foreign(name).is_some())
}

/// Returns the file that `WALPOST_CONFIG` names.
pub(super) fn file_variable(environment: &Environment, problems: &mut Vec<Problem>) -> Option<PathBuf> {
    let value = normalize::clean(normalize::without_comment(environment.get(FILE_VARIABLE)?));
    if value.is_empty() {
        let source = SettingSource::Variable(FILE_VARIABLE.to_owned());
        problems.push(Problem::at(&source, "", "is empty; set it to the path of a file, or unset it"));
        return None;
    }
    Some(normalize::path(value, Path::new("")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_wrapper_scripts_are_ignored() {
        let environment: Environment =
            [("WALPOST_BIN", "target/release/walpost"), ("WALPOST_CACHE", "/var/cache/x"), ("WALPOST_TEST_ROWS", "7")]
                .into_iter()
                .collect();
        let mut problems = Vec::new();
        assert!(read(&environment, &mut problems).is_empty() && problems.is_empty());
        let environment: Environment = [("WALPOST_BINARY", "x")].into_iter().collect();
        read(&environment, &mut problems);
        assert_eq!(problems.len(), 1);
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let links_or_not = [
            ("WALPOST_SERVICE_HOST", "10.0.0.7", true),
            ("WALPOST_SERVICE_PORT", "9464", true),
            ("WALPOST_SERVICE_PORT_HTTP_METRICS", "9464", true),
            ("WALPOST_PORT", "tcp://10.0.0.7:9464", true),
            ("WALPOST_PORT_9464_TCP", "tcp://10.0.0.7:9464", true),
            ("WALPOST_PORT_9464_TCP_ADDR", "10.0.0.7", true),
            ("WALPOST_PORT_9464_TCP_PROTO", "tcp", true),
            ("WALPOST_METRICS_SERVICE_HOST", "10.0.0.7", true),
            ("WALPOST_KAFKA_PORT_9092_TCP_PORT", "9092", true),
            ("WALPOST_HTTP_PORT", "9464", false),
            ("WALPOST_SLOTT", "x", false),
            ("WALPOST_PORT_X_TCP", "x", false),
        ];
        for (name, value, link) in links_or_not {
            assert_eq!(is_service_link(name, value), link, "{name}");
        }
    }

    #[test]
    fn variables_accept_any_letter_case_and_aliases() {
        for (name, key) in [
            ("WALPOST_SLOT", "postgres.slot"),
            ("Walpost_Slot", "postgres.slot"),
            ("WALPOST.SLOT", "postgres.slot"),
            ("WALPOST_POSTGRES_URL", "postgres.url"),
            ("WALPOST_DB_URL_FILE", "postgres.url_file"),
            ("WALPOST_KAFKA_BROKERS", "kafka.brokers"),
            ("WALPOST_KAFKA_PROPERTIES_LINGER_MS", "kafka.properties.linger.ms"),
            ("WALPOST_KAFKA_PASSWORD_FILE", "kafka.properties.sasl.password_file"),
        ] {
            assert_eq!(target(name).map(|target| target.key()).as_deref(), Some(key), "{name}");
        }
        assert!(
            ["SLOT", "MY_WALPOST_SLOT", "walpost_home", "WALPOSTSLOT"].into_iter().all(|name| target(name).is_none())
        );
    }

    #[test]
    fn an_unknown_variable_gets_a_suggestion() {
        assert!(unknown("WALPOST_SLOTT").contains("did you mean WALPOST_SLOT?"));
        assert!(unknown("WALPOST_PORT").contains("WALPOST_HTTP"));
        assert!(unknown("WALPOST_KAFKA_SASL_JAAS_CONFIG").contains("sasl.username"));
        assert!(unknown("WALPOST_SLOT_FILE").contains("only secrets"));
        assert!(unknown("WALPOST_KAFKA_LINGER_MSS").contains("WALPOST_KAFKA_LINGER_MS"));
        assert!(unknown("WALPOST_ENTIRELY_DIFFERENT_THING").contains("config template"));
    }

    #[test]
    fn debug_output_contains_no_value() {
        let environment: Environment = [("WALPOST_DATABASE_URL", "hunter2")].into_iter().collect();
        assert!(!format!("{environment:?}").contains("hunter2"));
    }
}
