//! Loads the tables of a relay from sections such as `[tables."billing.outbox_messages"]`, and completes the
//! settings of each table.

use std::collections::HashMap;

use super::assignment::{Assignment, AssignmentTarget, EffectiveSetting};
use super::problem::{Problem, SettingSource};
use super::settings::{self, Setting};
use super::{ConnectFormat, Environment, Settings, TABLES_MAX, TableSettings};
use crate::names::TablePattern;

/// The section of the file that holds one section for each table.
pub(crate) const TABLES: &str = "tables";

/// What it means that the section of a table has no `route.topic`.
pub(super) const INHERITED: &str = "the topic is inherited";

/// The settings that can differ between tables, as keys or prefixes of keys.
const PER_TABLE: [&str; 10] = [
    "preset",
    "route.topic",
    "route.row_filter",
    "columns.",
    "headers.columns",
    "headers.fixed",
    "connect.",
    "on_null_",
    "after_publish",
    "prune.older_than",
];

/// The start of a reference to an environment variable in `route.topic`.
const VARIABLE: &str = "{env:";

/// The section of one table or pattern in the file.
pub(super) struct TableSection {
    pub name: String,
    pub source: SettingSource,
    pub entries: Vec<Assignment>,
}

pub(crate) fn is_per_table(setting: &Setting) -> bool {
    // The message id is taken from the headers of a record without knowing its table, so all tables share one format.
    setting.key != "connect.headers"
        && PER_TABLE.iter().any(|key| setting.key == *key || key.ends_with(['.', '_']) && setting.key.starts_with(key))
}

/// Returns the key of a table's section, with the name in quotes.
pub(crate) fn section(name: &str) -> String {
    format!("{TABLES}.{}", toml::Value::String(name.to_owned()))
}

/// Returns the settings of each section. `settings` must otherwise be complete.
pub(super) fn load(
    settings: &Settings,
    tables: Vec<TableSection>,
    sources: &mut Vec<EffectiveSetting>,
    problems: &mut Vec<Problem>,
) -> Vec<TableSettings> {
    let mut known: HashMap<TablePattern, String> = HashMap::new();
    if let Ok(first) = TablePattern::parse(&settings.main.name) {
        known.insert(first, "postgres.table".to_owned());
    }
    if let Some(surplus) = tables.get(TABLES_MAX - 1) {
        let text = format!("exceeds the limit of {TABLES_MAX} tables for one relay");
        problems.push(Problem::at(&surplus.source, section(&surplus.name), text));
        return Vec::new();
    }
    let mut sections: Vec<TableSettings> = Vec::new();
    for TableSection { name, source, entries } in tables {
        let section = section(&name);
        let mut problem = |text: String| problems.push(Problem::at(&source, &section, text));
        let table = match TablePattern::parse(&name) {
            Ok(table) if table.literal().schema.is_some() => table,
            Ok(_) => {
                problem(format!("must include the table's schema, as in [{TABLES}.\"public.{name}\"]"));
                continue;
            }
            Err(error) => {
                problem(error.to_string());
                continue;
            }
        };
        if let Some(other) = known.get(&table) {
            problem(format!("is the same table as {other}; list each table only once"));
            continue;
        }
        known.insert(table, section.clone());
        let mut own = settings.clone();
        own.main.name = name;
        let mut has_topic = false;
        for entry in &entries {
            let AssignmentTarget::Setting(setting) = entry.target else { continue };
            has_topic |= setting.key == "route.topic";
            let key = format!("{section}.{}", setting.key);
            let source = entry.source.clone();
            match setting.accept(&mut own, &entry.raw) {
                Ok(value) => sources.push(EffectiveSetting { key, value: Some(value), unset: "", source }),
                Err(text) => problems.push(Problem::at(&source, key, text)),
            }
        }
        if let Some(setting) = settings::find("route.topic").filter(|_| !has_topic) {
            // This entry makes `config show` list a table that has no settings of its own.
            let value = Some(toml::Value::String(own.main.topic.clone()));
            sources.push(EffectiveSetting {
                key: format!("{section}.{}", setting.key),
                value,
                unset: INHERITED,
                source,
            });
        }
        sections.push(own.main);
    }
    sections
}

/// Applies the defaults that depend on other settings, and resolves the variables in the topic of each table.
pub(super) fn complete(
    settings: &mut Settings,
    mut sections: Vec<TableSettings>,
    environment: &Environment,
    problems: &mut Vec<Problem>,
) {
    let mut complete = |connect: &mut ConnectFormat, template: &mut String| {
        connect.complete();
        match with_variables(template, environment) {
            Ok(topic) => *template = topic,
            // Several tables can share one template, whose problem is reported only once.
            Err(text) if problems.iter().any(|problem| problem.text == text) => {}
            Err(text) => problems.push(Problem { source: None, key: Some("route.topic".to_owned()), text }),
        }
    };
    complete(&mut settings.main.connect, &mut settings.main.topic);
    for table in &mut sections {
        complete(&mut table.connect, &mut table.topic);
    }
    settings.sections = sections.into();
}

/// Replaces each `{env:NAME}` of a topic template with the value of the variable.
fn with_variables(template: &str, environment: &Environment) -> Result<String, String> {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once(VARIABLE)
        && let Some((name, after)) = after.split_once('}')
    {
        let value =
            environment.get_foreign(name).ok_or_else(|| format!("uses the variable {name}, which is not set"))?;
        if value.contains(['{', '}']) {
            return Err(format!(
                "uses the variable {name}, whose value contains a brace, which is not allowed in a topic name"
            ));
        }
        text.extend([before, value.trim()]);
        rest = after;
    }
    Ok(text + rest)
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use super::*;
    use crate::config::Outbox;
    use crate::config::{AfterPublish, CommandLineSettings, RequiredServers, load};

    pub(crate) fn loaded(text: &str) -> Result<Settings, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let given = CommandLineSettings { file: Some(file.path().to_owned()), ..CommandLineSettings::default() };
        let loaded = load(&given, &Environment::default(), RequiredServers::default());
        loaded.map(|loaded| loaded.settings).map_err(|errors| errors.to_string())
    }

    #[test]
    fn a_section_inherits_the_settings_that_it_does_not_override() {
        let settings = loaded(
            "on_null_key = \"allow\"\n[route]\ntopic = \"all\"\n[tables.\"Billing.Outbox\"]\nroute.topic = \"bills\"\n\
             after_publish = \"delete\"\n[tables.public.odd.columns]\npayload = \"body\"\n",
        )
        .unwrap();
        let outbox = Outbox::declared(&settings);
        let tables = Vec::from_iter(outbox.tables().into_iter().map(|table| table.own));
        let [_, bills, odd] = tables.as_slice() else { panic!("{} tables", tables.len()) };
        assert_eq!((bills.topic.as_str(), bills.after_publish), ("bills", AfterPublish::Delete));
        assert_eq!((odd.topic.as_str(), odd.after_publish), ("all", AfterPublish::Keep));
        assert_eq!(
            (odd.on_null_key, odd.columns.payload.as_slice()),
            (outbox.main.on_null_key, &["body".to_owned()][..])
        );
        assert!(outbox.main.columns.payload.is_empty());
        assert_eq!(outbox.of_table("billing", "outbox").own.topic, "bills");
        assert_eq!(outbox.of_table("public", "outbox_messages").own.name, "outbox_messages");
    }

    /// A setting that `PER_TABLE` allows but `TableSettings` does not store would be silently ignored.
    #[test]
    fn every_per_table_setting_reaches_the_configuration_of_its_table() {
        let unchanged = format!("{:?}", Outbox::declared(&loaded("[tables.\"a.b\"]\n").unwrap()).tables()[1].own);
        for setting in settings::SETTINGS.iter().filter(|setting| is_per_table(setting)) {
            let value = match &setting.kind {
                settings::Kind::Choice(choices) => format!("{:?}", choices[choices.len() - 1].0),
                settings::Kind::Switch(_) => "true".to_owned(),
                _ if setting.example.is_empty() => "\"other\"".to_owned(),
                _ => setting.example.to_owned(),
            };
            let settings = loaded(&format!("[tables.\"a.b\"]\n{} = {value}\n", setting.key)).unwrap();
            assert_ne!(format!("{:?}", Outbox::declared(&settings).tables()[1].own), unchanged, "{}", setting.key);
        }
    }

    #[test]
    fn invalid_table_sections_are_rejected_with_their_line() {
        for (text, line, expected) in [
            ("[tables.outbox]\n", 1, "must include the table's schema"),
            ("[tables.\"a.b.c\"]\n", 1, "more than two parts"),
            ("[tables.\"a.b\"]\npostgres.slot = \"x\"\n", 2, "cannot differ between tables"),
            ("[tables.\"a.b\"]\ntpoic = \"x\"\n", 2, "did you mean route.topic"),
            ("[tables.\"a.b\"]\nafter_publish = \"burn\"\n", 2, "keep"),
            ("[tables.\"a.b\"]\n[tables.\"A.B\"]\n", 2, "list each table only once"),
            ("[postgres]\ntable = \"a.b\"\n[tables.\"a.b\"]\n", 3, "is the same table as postgres.table"),
            ("[tables]\na = 1\n", 2, "is a section"),
        ] {
            let error = loaded(text).unwrap_err();
            assert!(error.contains(&format!(":{line}: ")) && error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_variable_in_the_topic_is_replaced_and_must_be_set() {
        let environment: Environment = [("STAGE", "dev"), ("ODD", "{id}")].into_iter().collect();
        let topic = |template| with_variables(template, &environment);
        assert_eq!(topic("{env:STAGE}.{aggregate_type}.{env:STAGE}").unwrap(), "dev.{aggregate_type}.dev");
        assert!(topic("{env:OTHER}").unwrap_err().contains("OTHER, which is not set"));
        assert!(topic("{env:ODD}").unwrap_err().contains("contains a brace"));
    }
}
