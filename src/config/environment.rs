//! Reads settings from environment variables. An unknown variable that begins with `WALPOST_` is an error, because it
//! is probably a misspelled setting.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use super::accept::RawValue;
use super::assignment::{Assignment, AssignmentTarget};
use super::problem::{Problem, SettingSource, nearest};
use super::settings::SETTINGS;
use super::{kafka, normalize, settings, suggestions};

/// The variable that names the configuration file. It is not a setting, because the file cannot name itself.
pub(crate) const FILE_VARIABLE: &str = "WALPOST_CONFIG";
const PREFIX: &str = "WALPOST_";
/// The variable of the property `bootstrap.servers`, which sets `kafka.brokers`.
const BOOTSTRAP_SERVERS: &str = "WALPOST_KAFKA_BOOTSTRAP_SERVERS";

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
            entries.push(Assignment {
                target: AssignmentTarget::Setting(setting),
                raw: RawValue::Text(value.to_owned()),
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
        let Some(target) = target(name) else {
            if name.starts_with(PREFIX) || meant(name).is_some() {
                problems.push(Problem::at(&source, "", unknown(name)));
            }
            continue;
        };
        let checked = match target {
            _ if target.is_file() => check_path(value),
            // A secret has its own rule for `#`.
            _ if target.is_secret() => Ok(()),
            _ => normalize::check_comment(value),
        };
        match checked {
            Ok(()) => entries.push(Assignment { raw: RawValue::Text(value.clone()), target, source }),
            Err(text) => problems.push(Problem::at(&source, target.key(), text)),
        }
    }
    entries
}

fn check_path(value: &str) -> Result<(), &'static str> {
    if normalize::clean(value).is_empty() {
        return Err("is empty; set it to the path of a file, or unset it");
    }
    normalize::check_comment(value)
}

/// Returns what a variable sets.
fn target(name: &str) -> Option<AssignmentTarget> {
    if let Some(target) = of_value(name) {
        return Some(target);
    }
    match of_value(name.strip_suffix("_FILE")?)? {
        AssignmentTarget::Setting(setting) if setting.is_secret() => Some(AssignmentTarget::SettingFile(setting)),
        AssignmentTarget::Property(name) if kafka::is_secret(name) => Some(AssignmentTarget::PropertyFile(name)),
        _ => None,
    }
}

/// Returns the setting or property whose value a variable holds.
fn of_value(name: &str) -> Option<AssignmentTarget> {
    if !name.starts_with(PREFIX) {
        return None;
    }
    let setting = match name {
        BOOTSTRAP_SERVERS => settings::find("kafka.brokers"),
        _ => SETTINGS.iter().find(|setting| setting.variable() == name),
    };
    setting.map(AssignmentTarget::Setting).or_else(|| kafka::of_variable(name).map(AssignmentTarget::Property))
}

/// Returns the variable for which a name such as `Walpost_Slot`, `WALPOST.SLOT` or `WALPOST_DB_URL` clearly stands.
fn meant(name: &str) -> Option<String> {
    let (program, rest) = name.split_once(['_', '.', '-'])?;
    if !program.eq_ignore_ascii_case("walpost") {
        return None;
    }
    if let Some(setting) = suggestions::meant(rest) {
        return Some(setting.variable().into_owned());
    }
    if let Some(setting) = suggestions::meant_secret_file(rest) {
        return Some(format!("{}_FILE", setting.variable()));
    }
    let property = kafka::meant(suggestions::fold(rest).strip_prefix("kafka")?)?;
    Some(kafka::variable(&property))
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
    if let Some(variable) = meant(name) {
        return format!("{wrong}; did you mean {variable}?");
    }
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
    match suggestions::likely(rest) {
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
    let value = environment.get(FILE_VARIABLE)?;
    if let Err(text) = check_path(value) {
        problems.push(Problem::at(&SettingSource::Variable(FILE_VARIABLE.to_owned()), "", text));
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
    fn another_spelling_of_a_variable_is_an_error_that_names_the_right_one() {
        let read = |name: &str| {
            let mut problems = Vec::new();
            let entries = read(&[(name, "x")].into_iter().collect(), &mut problems);
            (entries.len(), Vec::from_iter(problems.iter().map(Problem::to_string)))
        };
        for (wrong, right) in [
            ("Walpost_Slot", "WALPOST_SLOT"),
            ("walpost_slot", "WALPOST_SLOT"),
            ("WALPOST.SLOT", "WALPOST_SLOT"),
            ("WALPOST_POSTGRES_SLOT", "WALPOST_SLOT"),
            ("WALPOST_POSTGRES_URL", "WALPOST_DATABASE_URL"),
            ("WALPOST_DB_URL_FILE", "WALPOST_DATABASE_URL_FILE"),
            ("WALPOST_KAFKA_BROKERS", "WALPOST_BROKERS"),
            ("WALPOST_KAFKA_PROPERTIES_LINGER_MS", "WALPOST_KAFKA_LINGER_MS"),
            ("walpost_kafka_username", "WALPOST_KAFKA_SASL_USERNAME"),
            ("WALPOST_KAFKA_PASSWORD_FILE", "WALPOST_KAFKA_SASL_PASSWORD_FILE"),
        ] {
            assert_eq!(read(wrong), (0, vec![format!("{wrong}: is not a walpost variable; did you mean {right}?")]));
            assert_eq!(read(right), (1, Vec::new()), "{right}");
        }
        assert_eq!(target(BOOTSTRAP_SERVERS).unwrap().key(), "kafka.brokers");
        for foreign in ["SLOT", "MY_WALPOST_SLOT", "walpost_home", "WALPOSTSLOT"] {
            assert_eq!(read(foreign), (0, Vec::new()), "{foreign}");
        }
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
