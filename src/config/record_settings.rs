//! Defines the settings that decide a row's record and its destination, in the form in which the relay stores them.
//!
//! A command takes from the stored settings each one that it was not given, so that it produces the relay's records in
//! any shell. The relay itself never does, because a setting could then not be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::accept::RawValue;
use super::settings::{self, SETTINGS, Setting};
use super::{EffectiveSetting, SettingSource, Settings, TableSettings, defaults, tables};
use crate::names::TablePattern;

const MESSAGES_PREFIX: &str = "messages.prefix";
/// The settings that decide a record or its destination, as keys or prefixes of keys.
const DECIDING: [&str; 7] =
    ["preset", "topics.prefix", "route.topic", "route.partitioner", "columns.", "headers.", "connect."];
/// These are stored too, but a command that is given another value still produces the relay's records.
const ACCOMPANYING: [&str; 7] =
    [MESSAGES_PREFIX, "name", "skip_marked_rows", "postgres.publication", "on_null_", "after_publish", "topics."];

/// The prefixes of the settings that a shell may have without having the relay's configuration.
const ADDRESSES: [&str; 4] = ["postgres.", "kafka.", "http.", "log."];

fn is_among(keys: &[&str], key: &str) -> bool {
    keys.iter().any(|own| key == *own || own.ends_with(['.', '_']) && key.starts_with(own))
}

/// An empty value has no effect, except that it turns off the detection of a column. Neither has the converter `none`.
fn equals_unset(key: &str, value: &Value) -> bool {
    let is_no_converter = ["connect.key", "connect.value", "connect.headers"].contains(&key) && value == "none";
    let is_empty = [serde_json::json!(""), serde_json::json!([]), serde_json::json!({})].contains(value);
    is_no_converter || (is_empty && !key.starts_with("columns."))
}

type ValuesByKey = BTreeMap<String, Value>;

/// The values that were given for the stored settings. A setting that has its default is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSettings {
    values: ValuesByKey,
    /// The entries of `[tables]`, each with the values in its own section.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<(String, ValuesByKey)>,
}

/// How a process treats the stored settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoredSettingsUse {
    /// The relay uses only its own settings, and stores them.
    #[default]
    Replace,
    /// `setup`, `doctor` and `tail` complete their settings with those of a relay, but not with those of an earlier
    /// `setup`, which the user may be correcting.
    Prepare,
    /// The other commands complete their settings with whatever is stored.
    Follow,
}

/// A process's own settings for records, and their relation to the stored ones.
#[derive(Clone, Debug, Default)]
pub struct RecordSettingsState {
    pub own: RecordSettings,
    pub stored_use: StoredSettingsUse,
    /// Whether `postgres.table` was given.
    pub names_table: bool,
    /// Whether `postgres.slot` was given.
    pub names_slot: bool,
    /// Whether the process was given a configuration file, or more than the addresses of the servers.
    pub is_configured: bool,
    /// `None` until the stored settings have been read.
    pub comparison: Option<SettingsComparison>,
}

/// How the given settings differ from the stored ones.
#[derive(Clone, Debug, Default)]
pub struct SettingsComparison {
    /// The keys whose values were taken from the stored settings.
    pub taken: Vec<String>,
    pub differences: Vec<SettingDifference>,
    /// The keys that an earlier release was given but did not store, and that this process lacks.
    pub unknown: Vec<String>,
    /// The names and patterns whose tables the relay prunes. Its ages apply to no command.
    pub pruned: Vec<String>,
}

/// A given value with which the relay's records would be different.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingDifference {
    /// The entry of `[tables]` to which the value applies.
    pub table: Option<String>,
    pub key: String,
    pub given: Value,
    /// `None` if the setting is not set for the relay.
    pub stored: Option<Value>,
}

impl fmt::Display for SettingDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SettingDifference { table, key, given, stored } = self;
        let stored = stored.as_ref().map_or_else(|| "not set".to_owned(), Value::to_string);
        write!(f, "{} is {given} here, but {stored} for the relay", full_key(table.as_deref(), key))
    }
}

impl SettingDifference {
    /// Describes the difference as a change from the stored value. A `given` null means that the setting was removed.
    pub fn as_change(&self) -> String {
        let text =
            |value: Option<&Value>| value.filter(|it| !it.is_null()).map_or("unset".to_owned(), Value::to_string);
        let key = full_key(self.table.as_deref(), &self.key);
        format!("{key} was {} and is now {}", text(self.stored.as_ref()), text(Some(&self.given)))
    }
}

fn full_key(table: Option<&str>, key: &str) -> String {
    table.map_or_else(|| key.to_owned(), |table| format!("{}.{key}", tables::section(table)))
}

fn is_same_table(one: &str, other: &str) -> bool {
    one == other || TablePattern::parse(one).ok() == TablePattern::parse(other).ok()
}

impl RecordSettingsState {
    /// Collects the values that `settings` was loaded from.
    pub(super) fn of(settings: &Settings, sources: &[EffectiveSetting]) -> RecordSettingsState {
        let is_given = |setting: &&EffectiveSetting| {
            !matches!(setting.source, SettingSource::Default) && setting.unset != tables::INHERITED
        };
        let given = || sources.iter().filter(is_given);
        let values = |prefix: &str, topic: &str| {
            let value = |setting: &EffectiveSetting| {
                let key = setting.key.strip_prefix(prefix)?;
                // The variables in the topic are resolved.
                let value =
                    if key == "route.topic" { topic.into() } else { serde_json::json!(setting.value.as_ref()?) };
                (is_among(&DECIDING, key) || is_among(&ACCOMPANYING, key)).then(|| (key.to_owned(), value))
            };
            given().filter_map(value).collect::<ValuesByKey>()
        };
        let of_table =
            |table: &TableSettings| (table.name.clone(), values(&full_key(Some(&table.name), ""), &table.topic));
        let tables = settings.sections.iter().map(of_table).collect();
        RecordSettingsState {
            own: RecordSettings { values: values("", &settings.main.topic), tables },
            names_table: given().any(|setting| setting.key == "postgres.table"),
            names_slot: given().any(|setting| setting.key == "postgres.slot"),
            is_configured: given().any(|setting| !ADDRESSES.iter().any(|prefix| setting.key.starts_with(prefix))),
            ..RecordSettingsState::default()
        }
    }
}

impl RecordSettings {
    /// Returns whether no value decides a record.
    pub fn is_default(&self) -> bool {
        self.tables.is_empty() && !self.values.keys().any(|key| is_among(&DECIDING, key))
    }

    /// Returns whether a setting was given outside of `[tables]`.
    pub fn is_given(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Returns the values that were given outside of `[tables]`.
    pub fn values(&self) -> &BTreeMap<String, Value> {
        &self.values
    }

    /// Returns the value that was given for a table, or that it inherits.
    pub fn given(&self, table: Option<&str>, key: &str) -> Option<&Value> {
        table.and_then(|table| self.of_table(table)?.get(key)).or_else(|| self.values.get(key))
    }

    /// Returns the value that applies to a table, which may be inherited or a default.
    fn effective(&self, table: Option<&str>, key: &str) -> Option<Value> {
        let given = self.given(table, key);
        let default = || {
            let mut settings = Settings::default();
            apply(&self.values, &mut settings).ok()?;
            Some(serde_json::json!(defaults::default_value(settings::find(key)?, &settings)?))
        };
        given.cloned().or_else(default).filter(|value| !equals_unset(key, value))
    }

    /// Returns the prefix of the logical messages that these settings relay.
    pub fn messages_prefix(&self) -> Option<Value> {
        self.effective(None, MESSAGES_PREFIX)
    }

    /// Leaves a setting out.
    pub fn remove(&mut self, key: &str) {
        self.values.remove(key);
    }

    pub fn of_table(&self, name: &str) -> Option<&ValuesByKey> {
        self.tables.iter().find(|(own, _)| is_same_table(own, name)).map(|(_, values)| values)
    }
}

/// Applies values in the order of the table of settings, in which a profile precedes the names that it sets.
fn apply(values: &ValuesByKey, settings: &mut Settings) -> Result<(), String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    for (setting, value) in SETTINGS.iter().filter_map(|setting| Some((setting, values.get(setting.key)?))) {
        let raw = match value {
            Value::Array(items) => RawValue::List(items.iter().map(text).collect()),
            Value::Object(map) => RawValue::Map(map.iter().map(|(name, value)| (name.clone(), text(value))).collect()),
            value => RawValue::Text(text(value)),
        };
        setting.accept(settings, &raw).map_err(|problem| format!("{} {problem}", setting.key))?;
    }
    Ok(())
}

impl Settings {
    /// Returns these settings, completed with the stored ones. The error describes an invalid stored value.
    pub fn completed_with(&self, stored: &RecordSettings) -> Result<Settings, String> {
        let own = &self.record_settings.own;
        let mut relay = Settings::default();
        apply(&stored.values, &mut relay)?;
        let mut comparison = SettingsComparison::default();
        let mut merge = |table: Option<&str>, given: Option<&ValuesByKey>, kept: Option<&ValuesByKey>| {
            let [given, mut merged] = [given, kept].map(|values| values.cloned().unwrap_or_default());
            comparison
                .taken
                .extend(merged.keys().filter(|key| !given.contains_key(*key)).map(|key| full_key(table, key)));
            for (key, given) in given {
                let default = |setting: &Setting| Some(serde_json::json!(defaults::default_value(setting, &relay)?));
                let value = merged.insert(key.clone(), given.clone()).or_else(|| stored.values.get(&key).cloned());
                let stored = value.or_else(|| settings::find(&key).and_then(default));
                let is_unset = stored.is_none() && equals_unset(&key, &given);
                // A table that the relay does not know has no records to differ from.
                if is_among(&DECIDING, &key) && kept.is_some() && !is_unset && stored.as_ref() != Some(&given) {
                    comparison.differences.push(SettingDifference {
                        table: table.map(str::to_owned),
                        key,
                        given,
                        stored,
                    });
                }
            }
            merged
        };
        let mut merged =
            RecordSettings { values: merge(None, Some(&own.values), Some(&stored.values)), tables: Vec::new() };
        let mut settings = self.clone();
        let Settings { headers, main, .. } = Settings::default();
        let TableSettings { columns, header_columns, fixed_headers, connect, .. } = main;
        settings.headers = headers;
        settings.main = TableSettings { columns, header_columns, fixed_headers, connect, ..settings.main };
        apply(&merged.values, &mut settings)?;

        let mut tables = Vec::new();
        let only_stored = stored.tables.iter().filter(|(name, _)| own.of_table(name).is_none());
        for (name, _) in own.tables.iter().chain(only_stored.clone()) {
            let values = merge(Some(name), own.of_table(name), stored.of_table(name));
            let mut table = settings.clone();
            table.main.name.clone_from(name);
            apply(&values, &mut table)?;
            table.main.connect.complete();
            // These two settings are not stored, and those of `postgres.table` must not spread to another one.
            let given = self.sections.iter().find(|table| table.name == *name);
            table.main.row_filter = given.map(|table| table.row_filter.clone()).unwrap_or_default();
            table.main.prune.older_than = given.and_then(|table| table.prune.older_than);
            tables.push(table.main);
            merged.tables.push((name.clone(), values));
        }
        comparison.taken.extend(only_stored.map(|(name, _)| tables::section(name)));
        settings.main.connect.complete();
        settings.sections = tables.into();
        let state = Arc::make_mut(&mut settings.record_settings);
        (state.own, state.comparison) = (merged, Some(comparison));
        Ok(settings)
    }

    /// Returns the settings with which this process produces other records than `earlier` did, including removed ones.
    pub fn changes_since(&self, earlier: &RecordSettings) -> Vec<SettingDifference> {
        let own = &self.record_settings.own;
        let tables = own.tables.iter().filter_map(|(name, now)| Some((Some(&**name), now, earlier.of_table(name)?)));
        let mut changes = Vec::new();
        for (table, now, before) in [(None, &own.values, &earlier.values)].into_iter().chain(tables) {
            let keys = BTreeSet::from_iter(now.keys().chain(before.keys()).filter(|key| is_among(&DECIDING, key)));
            for key in keys {
                let (given, stored) = (own.effective(table, key), earlier.effective(table, key));
                if given != stored {
                    let (table, key) = (table.map(str::to_owned), key.clone());
                    changes.push(SettingDifference { table, key, given: given.unwrap_or_default(), stored });
                }
            }
        }
        changes
    }

    /// Returns the given values with which this process produces other records than the relay.
    pub fn differences_from_relay(&self) -> &[SettingDifference] {
        self.record_settings.comparison.as_ref().map_or(&[], |comparison| &comparison.differences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Outbox;
    use crate::config::tables::tests::loaded;

    const RELAY: &str = "after_publish = \"delete\"\non_null_key = \"allow\"\n[route]\ntopic = \"orders\"\n\
        partitioner = \"crc32\"\n[columns]\naggregate_id = [\"customer\", \"body->>'c'\"]\n[headers]\n\
        profile = \"plain\"\ntoken = \"\"\nfixed = { source = \"a,b=c\" }\n[connect]\nexpand_json = true\n\
        [tables.\"billing.outbox\"]\nroute.topic = \"bills\"\ncolumns.payload = \"body\"\n[tables.\"audit.outbox\"]\n";

    fn completed(given: &str) -> Settings {
        let stored = serde_json::to_string(&loaded(RELAY).unwrap().record_settings.own).unwrap();
        loaded(given).unwrap().completed_with(&serde_json::from_str(&stored).unwrap()).unwrap()
    }

    #[test]
    fn a_command_without_settings_or_with_the_same_ones_gets_the_configuration_of_the_relay() {
        let text = |settings: Settings| format!("{:?}", Settings { record_settings: Default::default(), ..settings });
        for given in ["", RELAY] {
            assert_eq!(text(completed(given)), text(loaded(RELAY).unwrap()));
            assert_eq!(completed(given).differences_from_relay(), []);
        }
    }

    #[test]
    fn a_removed_setting_is_a_change_and_a_default_that_is_spelled_out_is_none() {
        let changes = |before: &str, now: &str| {
            let changes = loaded(now).unwrap().changes_since(&loaded(before).unwrap().record_settings.own);
            Vec::from_iter(changes.iter().map(SettingDifference::as_change))
        };
        assert_eq!(changes(RELAY, RELAY), [""; 0]);
        assert_eq!(
            changes("after_publish = \"mark\"", "route.partitioner = \"murmur2\"\nheaders.id = \"id\""),
            [""; 0]
        );
        assert_eq!(
            changes("route.topic = \"orders\"", ""),
            [r#"route.topic was "orders" and is now "outbox.event.{aggregate_type}""#]
        );
        let moved = changes(RELAY, &RELAY.replace("bills", "invoices"));
        assert_eq!(moved, [r#"tables."billing.outbox".route.topic was "bills" and is now "invoices""#]);
    }

    #[test]
    fn a_given_value_takes_precedence_and_is_a_difference_only_if_it_changes_records() {
        let settings = completed(
            "after_publish = \"keep\"\n[route]\ntopic = \"other\"\n[headers]\nid = \"message_id\"\n[columns]\n\
             event_type = \"\"\n[tables.\"billing.outbox\"]\ncolumns.payload = \"text\"\n",
        );
        let topics: Vec<String> =
            Outbox::declared(&settings).tables().into_iter().map(|table| table.own.topic).collect();
        assert_eq!(topics, ["other", "bills", "other"]);
        let differences: Vec<String> = settings.differences_from_relay().iter().map(ToString::to_string).collect();
        let expected = [
            "columns.event_type is [] here, but not set for the relay",
            r#"route.topic is "other" here, but "orders" for the relay"#,
            r#"tables."billing.outbox".columns.payload is ["text"] here, but ["body"] for the relay"#,
        ];
        assert_eq!(differences, expected);
    }
}
