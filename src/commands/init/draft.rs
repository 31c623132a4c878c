//! Holds the settings that `walpost init` will write. They are loaded as the later commands will load the file, together
//! with the flags and the environment. Only settings that cannot contain a secret get into the draft.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::files::SETTINGS_FILE;
use crate::commands::cli::{self, ParsedArguments};
use crate::commands::doctor::switch::insert;
use crate::commands::import::ImportArgs;
use crate::config::{self, Environment, RequiredServers, SettingSource, Settings, settings};
use crate::database::slot_admin::refuse;
use crate::failure::{Failure, FailureKind, Fallible};

/// The keys, or their prefixes, that describe the outbox and its records.
const WRITTEN: [&str; 14] = [
    "name",
    "preset",
    "after_publish",
    "skip_marked_rows",
    "on_",
    "postgres.table",
    "postgres.slot",
    "postgres.publication",
    "postgres.update_trigger",
    "topics.",
    "route.",
    "columns.",
    "headers.",
    "connect.",
];
const BROKERS: &str = "kafka.brokers";
const AGE: &str = "prune.older_than";
const HEADING: &str = "\
# The settings of walpost, which reads this file only if -c or WALPOST_CONFIG names it.
# Pass the connection string in WALPOST_DATABASE_URL. `walpost config template` lists all settings.

";

fn is_written(key: &str) -> bool {
    key == AGE || WRITTEN.iter().any(|start| key.starts_with(start))
}

/// Parses the value of `--set`.
pub(super) fn assignment(text: &str) -> Result<(&'static str, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as columns.time_zone=UTC")?;
    let setting = settings::find(key.trim()).ok_or("there is no such setting; `walpost config template` lists them")?;
    if !is_written(setting.key) {
        return Err("this command writes only the settings of the table and its records; pass others as variables");
    }
    Ok((setting.key, value.to_owned()))
}

/// The settings that have been chosen so far.
#[derive(Clone)]
pub(super) struct Draft<'a> {
    cli: &'a ParsedArguments,
    environment: &'a Environment,
    values: BTreeMap<String, Value>,
    /// The keys whose values the user has chosen. No inference changes them.
    chosen: BTreeSet<String>,
    /// The settings that the later commands will find neither in the file nor in the environment.
    pub omitted: Vec<String>,
    /// The translation of a connector, which replaces `values`.
    imported: Option<toml::Table>,
}

impl<'a> Draft<'a> {
    /// Begins with the settings that the command was given.
    pub(super) fn new(
        cli: &'a ParsedArguments,
        environment: &'a Environment,
        assignments: &[(&'static str, String)],
    ) -> Fallible<Draft<'a>> {
        let given = cli::load(cli, environment).map_err(invalid)?;
        if !given.settings.sections.is_empty() {
            return refuse(
                "this command configures one table, but the settings have several",
                "print their migration with `walpost setup --print --without-slot`",
            );
        }
        let (values, chosen) = (BTreeMap::new(), BTreeSet::new());
        let mut draft = Draft { cli, environment, values, chosen, omitted: Vec::new(), imported: None };
        for setting in given.sources.into_iter().filter(|setting| setting.source != SettingSource::Default) {
            if is_written(&setting.key) {
                draft.values.extend(setting.value.map(|value| (setting.key.clone(), serde_json::json!(value))));
                draft.chosen.insert(setting.key);
            } else if matches!(setting.source, SettingSource::Flag(_) | SettingSource::File { .. }) {
                draft.omitted.push(setting.key);
            }
        }
        // The brokers of a variable belong to this environment, and the file would override those of the next one.
        if let Some(brokers) = cli.settings.values.get(BROKERS)
            && !brokers.expose().contains('@')
        {
            draft.values.insert(BROKERS.to_owned(), brokers.expose().into());
            draft.omitted.retain(|key| key != BROKERS);
        }
        if given.settings.kafka.brokers.is_none() {
            draft.omitted.push(BROKERS.to_owned());
        }
        for (key, value) in assignments {
            draft.choose(key, value).or_else(|problem| refuse(format!("--set {key} is invalid: {problem}"), ""))?;
        }
        Ok(draft)
    }

    pub(super) fn is_chosen(&self, key: &str) -> bool {
        self.chosen.contains(key)
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(key)
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Takes the user's answer, which is a string, or else a TOML array or table. An invalid one changes nothing.
    pub(super) fn choose(&mut self, key: &str, answer: &str) -> Result<(), String> {
        let mut changed = self.clone();
        let value = match answer.parse::<toml::Value>() {
            Ok(value) if value.is_array() || value.is_table() => serde_json::json!(value),
            _ => answer.into(),
        };
        if key == "columns.aggregate_id" && answer.is_empty() {
            changed.choose("on_null_key", "allow")?;
        }
        changed.values.insert(key.to_owned(), value);
        changed.chosen.insert(key.to_owned());
        changed.load().map_err(|errors| {
            let problems: Vec<String> = errors.problems.into_iter().map(|problem| problem.text).collect();
            problems.join("; ")
        })?;
        *self = changed;
        Ok(())
    }

    /// Sets a value unless the user has chosen one. Returns whether that has changed the draft.
    pub(super) fn propose(&mut self, key: &str, value: Value) -> bool {
        if self.is_chosen(key) {
            return false;
        }
        self.values.insert(key.to_owned(), value.clone()) != Some(value)
    }

    /// Removes a proposed value.
    pub(super) fn withdraw(&mut self, key: &str) {
        if !self.is_chosen(key) {
            self.values.remove(key);
        }
    }

    /// Translates a connector's configuration, and returns the text of the file.
    pub(super) async fn import(&mut self, import: &ImportArgs) -> Fallible<String> {
        let mut text = Vec::new();
        import.run(self.cli, self.environment, &mut text).await?;
        let text = String::from_utf8_lossy(&text).into_owned();
        let mut file: toml::Table = text.parse().map_err(|error| Failure::caused_by(FailureKind::Bug, error))?;
        // This command connects only to the servers that it was given.
        file.remove("kafka");
        if let Some(toml::Value::Table(postgres)) = file.get_mut("postgres") {
            postgres.retain(|key, _| is_written(&format!("postgres.{key}")));
        }
        self.imported = Some(file);
        self.omitted.extend(self.values.keys().filter(|key| *key != "postgres.table").cloned());
        Ok(text)
    }

    /// Returns the text of the file.
    pub(super) fn file(&self) -> String {
        if let Some(imported) = &self.imported {
            return imported.to_string();
        }
        let mut file = toml::Table::new();
        for (key, value) in &self.values {
            insert(&mut file, key.split('.'), value);
        }
        format!("{HEADING}{file}")
    }

    pub(super) fn settings(&self) -> Fallible<Settings> {
        self.load().map_err(invalid)
    }

    fn load(&self) -> Result<Settings, config::ConfigErrors> {
        let mut flags = cli::given_settings(self.cli);
        let given = config::load(&flags, self.environment, RequiredServers::default())?.settings;
        flags.file = Some(SETTINGS_FILE.into());
        flags.unwritten = Some(self.file());
        let mut settings = config::load(&flags, self.environment, RequiredServers::default())?.settings;
        // The draft replaces any given file, which may have the addresses and the logins.
        settings.kafka = given.kafka;
        let config::Postgres { slot, publication, update_trigger, .. } = settings.postgres;
        settings.postgres = config::Postgres { slot, publication, update_trigger, ..given.postgres };
        Ok(settings)
    }
}

fn invalid(errors: config::ConfigErrors) -> Failure {
    Failure::new(FailureKind::Configuration, errors.to_string(), "")
}
