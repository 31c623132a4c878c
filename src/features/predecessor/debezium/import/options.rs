//! Holds a connector's options under their Kafka Connect names, and tracks which of them have been translated.

use std::collections::BTreeMap;

use super::file::Properties;

/// The prefixes of Debezium Server, and their equivalents in Kafka Connect.
const SERVER_PREFIXES: [(&str, &str); 4] = [
    ("debezium.source.", ""),
    ("debezium.transforms", "transforms"),
    ("debezium.predicates", "predicates"),
    ("debezium.sink.kafka.producer.", "producer.override."),
];
/// The profile of Quarkus under which Debezium Server runs.
const SERVER_PROFILE: &str = "%prod.";

/// The options of a connector or a worker.
#[derive(Clone)]
pub(super) struct ConnectorOptions {
    entries: BTreeMap<String, OptionEntry>,
    pub is_server: bool,
}

/// The value of one option, and whether the translation has handled it.
#[derive(Clone)]
struct OptionEntry {
    /// The name in the file.
    name: String,
    value: String,
    is_taken: bool,
    is_of_worker: bool,
}

impl ConnectorOptions {
    pub(crate) fn of_connector(properties: Properties) -> ConnectorOptions {
        let is_server = !properties.contains_key("connector.class");
        let (of_profile, others): (Vec<_>, Vec<_>) =
            properties.into_iter().partition(|(name, _)| name.starts_with(SERVER_PROFILE));
        let entry = |(name, value): (String, String)| {
            let plain = name.strip_prefix(SERVER_PROFILE).unwrap_or(&name);
            let renamed =
                SERVER_PREFIXES.iter().find_map(|(old, new)| Some(format!("{new}{}", plain.strip_prefix(old)?)));
            let key = if is_server { renamed.unwrap_or_else(|| plain.to_owned()) } else { name.clone() };
            // The server's file doubles a dollar sign that does not begin a reference.
            let value = if is_server { value.replace("$$", "$").replace("\\$", "$") } else { value };
            (key, OptionEntry { name, value: value.trim().to_owned(), is_taken: false, is_of_worker: false })
        };
        ConnectorOptions { entries: others.into_iter().chain(of_profile).map(entry).collect(), is_server }
    }

    pub(crate) fn of_worker(properties: Properties) -> ConnectorOptions {
        let entry = |(key, value): (String, String)| {
            let name = format!("the worker's {key}");
            (key, OptionEntry { name, value: value.trim().to_owned(), is_taken: false, is_of_worker: true })
        };
        ConnectorOptions { entries: properties.into_iter().map(entry).collect(), is_server: false }
    }

    /// Copies the options with this prefix from `other`, under a new prefix, unless they are set already.
    pub(crate) fn inherit(&mut self, other: &ConnectorOptions, prefix: &str, new_prefix: &str) {
        for (key, entry) in &other.entries {
            if let Some(rest) = key.strip_prefix(prefix) {
                self.entries.entry(format!("{new_prefix}{rest}")).or_insert_with(|| entry.clone());
            }
        }
    }

    /// Removes an option that was reported, so that another can take its name.
    pub(crate) fn remove(&mut self, key: &str) {
        self.entries.remove(key);
    }

    /// Returns an option's value, and marks the option as handled. An empty value is treated as unset.
    pub(crate) fn take(&mut self, key: &str) -> Option<String> {
        let entry = self.entries.get_mut(key)?;
        entry.is_taken |= !entry.value.is_empty();
        self.peek(key).map(str::to_owned)
    }

    pub(crate) fn peek(&self, key: &str) -> Option<&str> {
        self.entries.get(key).map(|entry| entry.value.as_str()).filter(|value| !value.is_empty())
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.peek(key).is_some()
    }

    pub(crate) fn is_of_worker(&self, key: &str) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_of_worker)
    }

    /// Returns the name that an option has in the file, in a form that is safe to print.
    pub(crate) fn name(&self, key: &str) -> String {
        let name = self.entries.get(key).map_or(key, |entry| &entry.name);
        name.chars().map(|character| if character.is_control() { ' ' } else { character }).collect()
    }

    /// Returns the options with this prefix that have not been handled.
    pub(crate) fn remaining(&self, prefix: &str) -> Vec<String> {
        let remaining = self.entries.iter().filter(|(key, entry)| !entry.is_taken && key.starts_with(prefix));
        remaining.map(|(key, _)| key.clone()).collect()
    }
}
