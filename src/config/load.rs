//! Combines all sources into one [`Settings`], or reports every problem at once.
//!
//! A value is validated even if another source overrides it, so that an error in the file does not stay hidden until a
//! variable is removed. Variables of other programs are validated only if they take effect.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use super::accept::{HIDDEN, RawValue};
use super::assignment::{Assignment, AssignmentTarget, EffectiveSetting};
use super::defaults;
use super::environment::{self, Environment};
use super::problem::{ConfigErrors, Problem, SettingSource};
use super::settings::{self, FEEDBACK_INTERVAL_WARN, Kind, SETTINGS, Setting};
use super::{
    ProducerKind, RecordSettingsState, Secret, SecretSource, Settings, amounts, file, kafka, login, normalize, redact,
    tables, values,
};
use crate::diagnosis::ErrorChainText as _;
use crate::files::{TLS_BYTES_MAX, read_limited};

/// The settings from the command line.
#[derive(Default)]
pub struct CommandLineSettings {
    /// The key, the flag with its dashes, and the value of each setting.
    pub settings: Vec<(&'static str, String, Secret)>,
    /// The name and the value of each `-X name=value`.
    pub properties: Vec<(String, Secret)>,
    pub file: Option<PathBuf>,
    /// The contents of `file`, if it has not been written yet.
    pub unwritten: Option<String>,
}

/// The servers that must be configured for a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredServers {
    pub postgres: bool,
    pub kafka: bool,
}

/// A configuration, with its warnings and the source of each value.
#[derive(Debug)]
pub struct LoadedConfig {
    pub settings: Settings,
    /// The warnings, which the command logs at startup.
    pub warnings: Vec<String>,
    /// Every setting in the order of the table, then the properties that were given.
    pub sources: Vec<EffectiveSetting>,
}

/// Reads and validates all sources. `needs` specifies the servers that must be configured.
pub fn load(
    given: &CommandLineSettings,
    environment: &Environment,
    needs: RequiredServers,
) -> Result<LoadedConfig, ConfigErrors> {
    let mut problems = Vec::new();
    let (mut entries, tables, file_is_known) = gather(given, environment, &mut problems);
    entries.sort_by_key(|entry| entry.source.layer());
    entries.splice(..0, login::heroku_certificates(&entries, environment));
    given_twice(&entries, &mut problems);

    let mut settings = Settings::default();
    let mut sources = Vec::new();
    for setting in SETTINGS {
        sources.push(apply_setting(setting, &entries, &mut settings, &mut problems));
    }
    sources.extend(apply_properties(&entries, &mut settings, &mut problems));
    login::apply_tokens(&mut settings, &sources, &mut problems);
    let sections = tables::load(&settings, tables, &mut sources, &mut problems);
    tables::complete(&mut settings, sections, environment, &mut problems);
    if file_is_known {
        missing(&settings, environment, needs, &mut problems);
    }
    if needs.kafka
        && settings.kafka.token.method().is_none()
        && !problems.iter().any(|problem| problem.key.as_ref().is_some_and(|key| key.starts_with(kafka::PROPERTIES)))
        && let Some((name, text)) = kafka::login(&settings.kafka.properties)
    {
        problems.push(Problem { source: None, key: Some(AssignmentTarget::Property(name).key()), text });
    }
    if !problems.is_empty() {
        return Err(ConfigErrors { problems });
    }
    settings.record_settings = RecordSettingsState::of(&settings, &sources).into();
    let warnings = warnings(given, &settings);
    Ok(LoadedConfig { settings, warnings, sources })
}

/// Returns the assignments of all sources, the file's table sections, and false if the file could not be read.
fn gather(
    given: &CommandLineSettings,
    environment: &Environment,
    problems: &mut Vec<Problem>,
) -> (Vec<Assignment>, Vec<tables::TableSection>, bool) {
    let path = match &given.file {
        Some(path) => {
            let path = path.to_str().map_or_else(|| path.clone(), |path| normalize::path(path, Path::new("")));
            Some((path, SettingSource::Flag("--config".to_owned())))
        }
        None => environment::file_variable(environment, problems)
            .map(|path| (path, SettingSource::Variable(environment::FILE_VARIABLE.to_owned()))),
    };
    let from_file = path.as_ref().map(|(path, named_by)| match &given.unwritten {
        Some(text) => file::parse(text, path, problems),
        None => file::read(path, named_by, problems),
    });
    let file_is_known = !matches!(from_file, Some(None));
    let file::FileSettings { mut entries, tables } = from_file.flatten().unwrap_or_default();
    entries.extend(environment::read(environment, problems));
    for (key, flag, value) in &given.settings {
        if let Some(setting) = settings::find(key) {
            let source = SettingSource::Flag(flag.clone());
            entries.push(Assignment {
                target: AssignmentTarget::Setting(setting),
                raw: RawValue::Text(value.expose().to_owned()),
                source,
            });
        }
    }
    for (name, value) in &given.properties {
        let target = kafka::canonical(name).map(AssignmentTarget::Property);
        match target.or_else(|| kafka::of_secret_file(name).map(AssignmentTarget::PropertyFile)) {
            Some(target) => {
                let source = SettingSource::Flag(format!("--kafka {}", target.subject()));
                entries.push(Assignment { target, raw: RawValue::Text(value.expose().to_owned()), source });
            }
            None => problems.push(Problem::at(&SettingSource::Flag("--kafka".to_owned()), "", kafka::unknown(name))),
        }
    }
    (entries, tables, file_is_known)
}

/// Reports a setting that one source assigns twice, for example as a value and as a file, or under two names.
fn given_twice(entries: &[Assignment], problems: &mut Vec<Problem>) {
    let mut seen: BTreeMap<(u8, &str), &Assignment> = BTreeMap::new();
    for entry in entries {
        if let Some(first) = seen.insert((entry.source.layer(), entry.target.subject()), entry) {
            let other = match &first.source {
                SettingSource::File { line: Some(line), .. } => format!("{} on line {line}", first.target.key()),
                source => source.to_string(),
            };
            let text =
                format!("{} is specified twice, here and by {other}; remove one of them", entry.target.subject());
            problems.push(Problem::at(&entry.source, entry.target.key(), text));
        }
    }
}

fn apply_setting(
    setting: &'static Setting,
    entries: &[Assignment],
    settings: &mut Settings,
    problems: &mut Vec<Problem>,
) -> EffectiveSetting {
    let own = |entry: &&Assignment| match entry.target {
        AssignmentTarget::Setting(target) | AssignmentTarget::SettingFile(target) => target.key == setting.key,
        AssignmentTarget::Property(_) | AssignmentTarget::PropertyFile(_) => false,
    };
    let given: Vec<&Assignment> = entries.iter().filter(own).collect();
    let last = given.len().saturating_sub(1);
    let mut shown = None;
    for (position, entry) in given.iter().enumerate() {
        let counts = position == last;
        if matches!(entry.source, SettingSource::Foreign(_)) && !counts {
            continue;
        }
        let result = match (&entry.target, &setting.kind, &entry.raw) {
            (AssignmentTarget::SettingFile(_), Kind::Secret(set), RawValue::Text(path)) => {
                let secret = SecretSource::File(normalize::path(path, Path::new("")));
                let readable = if counts { secret.read().map(|_| ()).map_err(|error| error.text()) } else { Ok(()) };
                set(settings, secret);
                readable.map(|()| toml::Value::String(path.clone()))
            }
            _ => setting.accept(settings, &entry.raw),
        };
        match result {
            Ok(value) => shown = Some(value),
            Err(text) => problems.push(Problem::at(&entry.source, entry.target.key(), text)),
        }
    }
    match given.last() {
        Some(entry) => {
            EffectiveSetting { key: entry.target.key(), value: shown, unset: "", source: entry.source.clone() }
        }
        None => EffectiveSetting {
            key: setting.key.to_owned(),
            value: defaults::default_value(setting, settings),
            unset: setting.unset,
            source: SettingSource::Default,
        },
    }
}

fn apply_properties(
    entries: &[Assignment],
    settings: &mut Settings,
    problems: &mut Vec<Problem>,
) -> Vec<EffectiveSetting> {
    let by_brokers = settings.kafka.properties.get(kafka::PROTOCOL).cloned();
    let mut effective: BTreeMap<&str, EffectiveSetting> = BTreeMap::new();
    for entry in entries {
        let wins = |other: &Assignment| {
            other.target.subject() == entry.target.subject() && other.source.layer() > entry.source.layer()
        };
        let counts = !entries.iter().any(wins);
        let (name, value) = match (&entry.target, &entry.raw) {
            (AssignmentTarget::Property(name), raw) => (*name, raw.joined().and_then(|text| kafka::plain(name, &text))),
            (AssignmentTarget::PropertyFile(name), RawValue::Text(path)) if counts => {
                let path = normalize::path(path, Path::new(""));
                settings.kafka.secret_files.insert((*name).to_owned(), path.clone());
                let secret = SecretSource::File(path).read();
                (*name, secret.map(|secret| secret.expose().to_owned()).map_err(|error| error.text()))
            }
            _ => continue,
        };
        let is_missing = |path: &str| counts && !kafka::is_probe(name, path) && !Path::new(path).exists();
        let value = value.and_then(|value| match kafka::refusal(name, &value) {
            Some(refusal) => Err(refusal),
            None if kafka::is_path(name) && is_missing(&value) => {
                Err(format!("there is no file {}", redact::path(Path::new(&value))))
            }
            None if kafka::is_path(name) && counts => within_size_limit(Path::new(&value)).map(|()| value),
            None => Ok(value),
        });
        match value {
            Ok(value) => {
                let shown = match &entry.raw {
                    RawValue::Text(path) if entry.target.is_file() => path.clone(),
                    _ if kafka::is_secret(name) => HIDDEN.to_owned(),
                    _ => redact::addresses(&value),
                };
                let shown = Some(toml::Value::String(shown));
                let key = entry.target.key();
                let source = entry.source.clone();
                effective.insert(name, EffectiveSetting { key, value: shown, unset: "", source });
                settings.kafka.properties.insert(name.to_owned(), Secret::new(value));
            }
            Err(text) => problems.push(Problem::at(&entry.source, entry.target.key(), text)),
        }
    }
    for (name, text) in kafka::queue_below_window(&settings.kafka.properties, &settings.window) {
        let source = effective.get(name).map(|effective| effective.source.clone());
        problems.push(Problem { source, key: Some(AssignmentTarget::Property(name).key()), text });
    }
    if settings.kafka.producer == ProducerKind::Direct {
        for (name, text) in kafka::direct::refusals(&settings.kafka.properties) {
            let setting = effective.get(name);
            let key = setting.map_or_else(|| format!("{}.{name}", kafka::PROPERTIES), |setting| setting.key.clone());
            problems.push(Problem { source: setting.map(|setting| setting.source.clone()), key: Some(key), text });
        }
    }
    if let (Some(by_brokers), Some(protocol)) = (by_brokers, effective.get(kafka::PROTOCOL))
        && settings.kafka.properties.get(kafka::PROTOCOL) != Some(&by_brokers)
    {
        let by_brokers = by_brokers.expose();
        let text = format!("contradicts the prefix {by_brokers}:// in kafka.brokers; remove that prefix");
        problems.push(Problem::at(&protocol.source, protocol.key.clone(), text));
    }
    effective.into_values().collect()
}

/// Checks the size of a file that librdkafka reads without a limit. librdkafka reports every other problem with the
/// file.
fn within_size_limit(path: &Path) -> Result<(), String> {
    // A pipe can be read only once.
    if path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Ok(());
    }
    match read_limited(path, TLS_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::FileTooLarge => {
            Err(format!("cannot read {}: {error}", redact::path(path)))
        }
        _ => Ok(()),
    }
}

fn missing(settings: &Settings, environment: &Environment, needs: RequiredServers, problems: &mut Vec<Problem>) {
    let mut missing = |key: &str, text: &str| {
        if !problems.iter().any(|problem| problem.key.as_deref().is_some_and(|other| other.starts_with(key))) {
            problems.push(Problem { source: None, key: Some(key.to_owned()), text: text.to_owned() });
        }
    };
    if needs.postgres && settings.postgres.url.is_none() && !environment::names_a_database(environment) {
        let text = "no database is configured; set --database-url, WALPOST_DATABASE_URL (or _FILE), DATABASE_URL, \
            libpq's variables such as PGHOST, or postgres.url in the configuration file";
        missing("postgres.url", text);
    }
    if needs.kafka && settings.kafka.brokers.is_none() {
        let text = "no Kafka broker is configured; set --brokers, WALPOST_BROKERS, KAFKA_BOOTSTRAP_SERVERS, or \
            kafka.brokers in the configuration file, for example to localhost:9092";
        missing("kafka.brokers", text);
    }
}

fn warnings(given: &CommandLineSettings, settings: &Settings) -> Vec<String> {
    let mut warnings = Vec::new();
    let address = given.settings.iter().find(|(key, _, _)| *key == "postgres.url");
    if address.is_some_and(|(_, _, address)| values::holds_password(address.expose())) {
        let text = "--database-url contains a password, which other users of this machine can see in the process list; \
            use WALPOST_DATABASE_URL or WALPOST_POSTGRES_PASSWORD_FILE instead";
        warnings.push(text.to_owned());
    }
    let secrets = given.properties.iter().filter_map(|(name, _)| kafka::canonical(name));
    for name in secrets.filter(|name| kafka::is_secret(name)) {
        let variable = kafka::variable(name);
        warnings.push(format!(
            "--kafka {name} contains a secret, which other users of this machine can see in the process list; use \
             {variable} or {variable}_FILE instead"
        ));
    }
    warnings.extend(kafka::unused_login(&settings.kafka.properties));
    if settings.feedback.interval > FEEDBACK_INTERVAL_WARN {
        warnings.push(format!(
            "feedback.interval is {}; keep it well below wal_sender_timeout (60s by default), after which Postgres \
             closes a silent connection",
            amounts::duration_text(settings.feedback.interval)
        ));
    }
    warnings
}
