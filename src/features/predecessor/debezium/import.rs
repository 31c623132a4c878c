//! Translates the configuration of a Debezium outbox connector into walpost's settings. Every option is translated,
//! reported as unnecessary or as a difference, or rejected. No secret and no reference to a secret is copied into the
//! result.
//!
//! - `file` parses the input, `references` recognizes placeholders, and `options` tracks the untranslated options.
//! - `tables` finds the outbox tables, `chain` follows their rows through the transformations, and `router` translates
//!   the event router.
//! - `converters` translates the record formats, `servers` the connections, and `remaining` all other options.
//! - `strimzi` reads a worker from a `KafkaConnect`, and translates its TLS and login.
//! - `output` collects and prints the result.

use std::path::Path;

use crate::config::Environment;

mod chain;
mod converters;
mod file;
mod options;
mod output;
mod references;
mod remaining;
mod router;
mod servers;
mod strimzi;
mod tables;
#[cfg(test)]
mod tests;

use options::ConnectorOptions;
use output::ImportOutput;

pub(crate) use file::FileError;
pub(crate) use tables::TableNameSource;

/// Debezium's connector, and the two abbreviations that Kafka Connect accepts for it.
const CONNECTOR_CLASSES: [&str; 3] =
    ["io.debezium.connector.postgresql.PostgresConnector", "PostgresConnector", "Postgres"];

/// The configuration of a connector, and that of its worker if it is known.
pub(crate) struct ConnectorAndWorkerOptions {
    connector: ConnectorOptions,
    worker: Option<ConnectorOptions>,
}

/// Why a connector cannot be imported.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ImportError {
    /// The connector selects its tables with a pattern, so the import needs the list of tables in the database.
    NeedsCatalog,
    /// Each entry names an option and says why walpost cannot do the same.
    Refused(Vec<String>),
}

impl ConnectorAndWorkerOptions {
    /// Reads the files, and detects their formats from their contents.
    pub(crate) fn read(connector: &Path, worker: Option<&Path>) -> Result<ConnectorAndWorkerOptions, FileError> {
        let worker = worker.map(|path| file::read(path, file::worker).map(ConnectorOptions::of_worker)).transpose()?;
        Ok(ConnectorAndWorkerOptions {
            connector: ConnectorOptions::of_connector(file::read(connector, file::connector)?),
            worker,
        })
    }

    /// Returns the text of a `walpost.toml`.
    pub(crate) fn translate(
        &self,
        tables: TableNameSource<'_>,
        environment: &Environment,
    ) -> Result<String, ImportError> {
        let options = self.connector.clone();
        let worker = self.worker.clone();
        let mut import = ConnectorTranslator { options, worker, environment, out: ImportOutput::default() };
        import.check_class();
        import.connect_to_postgres();
        let routing = import.outbox_tables(tables)?;
        let formats = import.converters(routing.as_ref().is_some_and(|routing| !routing.envelope.is_empty()));
        if let Some(routing) = routing {
            import.write_routing(routing, &formats);
        }
        import.connect_to_kafka();
        import.topic_creation();
        import.remaining_options();
        import.out.finish().map_err(ImportError::Refused)
    }
}

/// A translation in progress. The submodules implement its steps as methods.
struct ConnectorTranslator<'a> {
    options: ConnectorOptions,
    worker: Option<ConnectorOptions>,
    environment: &'a Environment,
    out: ImportOutput,
}

impl ConnectorTranslator<'_> {
    /// Returns an option that affects the records. Variables in it are replaced with their current values, because the
    /// translation depends on them.
    fn value(&mut self, key: &str) -> Option<String> {
        let text = self.options.take(key)?;
        let name = self.options.name(key);
        self.resolve(&name, &text)
    }

    fn resolve(&mut self, name: &str, text: &str) -> Option<String> {
        match references::resolve(text, self.environment) {
            Ok(value) if value == text => Some(value),
            Ok(value) => {
                self.out.assume(format!("{name} refers to a variable, whose current value was used."));
                Some(value)
            }
            Err(reference) => {
                let remedy = if reference.variable.is_some() { "set it" } else { "write the value into the file" };
                self.out.refuse(name, format!("the translation depends on {reference}; {remedy}, and import again"));
                None
            }
        }
    }

    /// Returns a boolean option, which is false by default.
    fn flag(&mut self, key: &str) -> bool {
        self.choice(key, &["false", "true"]) == "true"
    }

    /// Returns the entry of `names` that an option selects. The first entry is the default.
    fn choice(&mut self, key: &str, names: &[&'static str]) -> &'static str {
        let Some(value) = self.value(key) else { return names[0] };
        names.iter().copied().find(|name| name.eq_ignore_ascii_case(&value)).unwrap_or_else(|| {
            self.refuse(key, format!("its value must be one of {}", names.join(", ")));
            names[0]
        })
    }

    fn refuse(&mut self, key: &str, why: impl Into<String>) {
        self.options.take(key);
        self.out.refuse(&self.options.name(key), why.into());
    }

    /// Reports an option as unnecessary, if it is set.
    fn not_needed(&mut self, key: &str, why: &'static str) {
        if self.options.take(key).is_some() {
            self.out.not_needed(self.options.name(key), why);
        }
    }

    /// Reports an option that walpost neither translates nor knows to be harmless.
    fn unknown(&mut self, key: &str) {
        if self.options.take(key).is_some() {
            self.out.unknown(&self.options.name(key));
        }
    }

    /// Writes a setting, with those of `keys` that are set as its origin.
    fn set(&mut self, setting: &str, value: impl Into<toml::Value>, keys: &[&str]) {
        let keys = keys.iter().filter(|key| self.options.has(key));
        self.out.set(setting, value.into(), keys.map(|key| self.options.name(key)).collect());
    }

    fn check_class(&mut self) {
        let key = "connector.class";
        match self.value(key) {
            Some(class) if !CONNECTOR_CLASSES.contains(&class.as_str()) => {
                let why = format!(
                    "{} is not Debezium's connector for Postgres, so walpost cannot tell which records it writes. If \
                     it is based on Debezium, import a copy that has the class {} and the equivalent converters",
                    output::word(&class),
                    CONNECTOR_CLASSES[0]
                );
                self.refuse(key, why);
            }
            _ => self.not_needed(key, remaining::OF_THE_PLATFORM),
        }
        for (key, converter) in [("output.key.format", "key.converter"), ("output.data.format", "value.converter")] {
            if self.options.has(key) {
                self.refuse(key, format!("only a managed service reads this option; replace it with {converter}"));
            }
        }
    }
}
