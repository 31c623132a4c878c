//! Loads the additional tables of a relay from sections such as `[tables."billing.outbox_messages"]`, and completes the
//! settings of each table.

use std::collections::HashMap;
use std::iter::once;

use super::assignment::{Assignment, AssignmentTarget, EffectiveSetting};
use super::problem::{Problem, SettingSource};
use super::settings::{self, Setting};
use super::{Config, Environment};
use crate::names::TableName;

/// The section of the file that holds one section for each table.
pub const TABLES: &str = "tables";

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

/// The number of tables is limited, because each takes memory and is inspected at every start.
const TABLES_MAX: usize = 64;

/// The start of a reference to an environment variable in `route.topic`.
const VARIABLE: &str = "{env:";

/// The section of one additional table in the file.
pub(super) struct TableSection {
    pub name: String,
    pub source: SettingSource,
    pub entries: Vec<Assignment>,
}

pub(super) fn is_per_table(setting: &Setting) -> bool {
    // Read-back takes the message id from the headers of a record without knowing its table, so all tables share one
    // format.
    setting.key != "connect.headers"
        && PER_TABLE.iter().any(|key| setting.key == *key || key.ends_with(['.', '_']) && setting.key.starts_with(key))
}

/// Returns the key of a table's section, with the name in quotes.
fn section(name: &str) -> String {
    format!("{TABLES}.{}", toml::Value::String(name.to_owned()))
}

impl Config {
    /// Returns the settings of each table that shares the slot, starting with `postgres.table`. Dropped tables are
    /// omitted.
    pub fn tables(&self) -> impl Iterator<Item = &Config> {
        once(self).chain(self.further.iter().filter(|further| further.postgres.dropped_oid.is_none()))
    }

    /// Returns the settings of the table with this name, or those of `postgres.table` if no additional table has the
    /// name.
    pub fn of_table(&self, schema: &str, name: &str) -> &Config {
        self.further.iter().find(|config| config.is_table(schema, name)).unwrap_or(self)
    }

    /// Returns the settings of the table that the user names on the command line.
    pub fn named(&self, table: &str) -> Option<&Config> {
        let wanted = TableName::parse(table).ok()?;
        self.tables().find(|config| TableName::parse(&config.postgres.table).is_ok_and(|name| name == wanted))
    }

    /// Returns whether `postgres.table` has this name. If the setting has no schema, any schema matches.
    pub fn is_table(&self, schema: &str, name: &str) -> bool {
        TableName::parse(&self.postgres.table).is_ok_and(|table| table.is(schema, name))
    }
}

/// Adds the file's additional tables to a configuration that is otherwise complete.
pub(super) fn add(
    config: &mut Config,
    tables: Vec<TableSection>,
    sources: &mut Vec<EffectiveSetting>,
    problems: &mut Vec<Problem>,
) {
    let mut known: HashMap<TableName, String> = HashMap::new();
    if let Ok(first) = TableName::parse(&config.postgres.table) {
        known.insert(first, "postgres.table".to_owned());
    }
    if let Some(surplus) = tables.get(TABLES_MAX) {
        let text = format!("exceeds the limit of {TABLES_MAX} additional tables for one relay");
        problems.push(Problem::at(&surplus.source, section(&surplus.name), text));
        return;
    }
    let mut further: Vec<(TableName, Config)> = Vec::new();
    for TableSection { name, source, entries } in tables {
        let section = section(&name);
        let mut problem = |text: String| problems.push(Problem::at(&source, &section, text));
        let table = match TableName::parse(&name) {
            Ok(table @ TableName { schema: Some(_), .. }) => table,
            Ok(table) => {
                problem(format!("must include the table's schema, as in [{TABLES}.\"public.{table}\"]"));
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
        known.insert(table.clone(), section.clone());
        let mut own = Config { further: Vec::new(), ..config.clone() };
        own.postgres.first_table = Some(std::mem::replace(&mut own.postgres.table, name));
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
            let value = Some(toml::Value::String(own.route.topic.clone()));
            sources.push(EffectiveSetting { key: format!("{section}.{}", setting.key), value, unset: "", source });
        }
        further.push((table, own));
    }
    let names: Vec<TableName> = TableName::parse(&config.postgres.table)
        .into_iter()
        .chain(further.iter().map(|(name, _)| name.clone()))
        .collect();
    let others =
        |of: usize| names.iter().enumerate().filter(move |(index, _)| *index != of).map(|(_, name)| name.clone());
    for (index, (_, own)) in further.iter_mut().enumerate() {
        own.postgres.others = others(index + 1).collect();
    }
    config.postgres.others = others(0).collect();
    config.further = further.into_iter().map(|(_, own)| own).collect();
}

/// Applies the defaults that depend on other settings, and resolves the variables in the topic of each table.
pub(super) fn complete(config: &mut Config, environment: &Environment, problems: &mut Vec<Problem>) {
    let mut complete = |config: &mut Config| {
        config.connect.complete();
        match with_variables(&config.route.topic, environment) {
            Ok(topic) => config.route.topic = topic,
            // Several tables can share one template, whose problem is reported only once.
            Err(text) if problems.iter().any(|problem| problem.text == text) => {}
            Err(text) => problems.push(Problem { source: None, key: Some("route.topic".to_owned()), text }),
        }
    };
    complete(config);
    config.further.iter_mut().for_each(complete);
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
mod tests {
    use std::fs;

    use super::*;
    use crate::config::{AfterPublish, CommandLineSettings, RequiredServers, load};

    fn loaded(text: &str) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let given = CommandLineSettings { file: Some(file.path().to_owned()), ..CommandLineSettings::default() };
        let loaded = load(&given, &Environment::default(), RequiredServers::default());
        loaded.map(|loaded| loaded.config).map_err(|errors| errors.to_string())
    }

    #[test]
    fn a_further_table_has_what_it_sets_and_else_what_all_have() {
        let config = loaded(
            "on_null_key = \"allow\"\n[route]\ntopic = \"all\"\n[tables.\"Billing.Outbox\"]\nroute.topic = \"bills\"\n\
             after_publish = \"delete\"\n[tables.public.odd.columns]\npayload = \"body\"\n",
        )
        .unwrap();
        let [bills, odd] = config.further.as_slice() else { panic!("{:?}", config.further.len()) };
        assert_eq!((bills.route.topic.as_str(), bills.after_publish), ("bills", AfterPublish::Delete));
        assert_eq!((odd.route.topic.as_str(), odd.after_publish), ("all", AfterPublish::Keep));
        assert_eq!((odd.on_null_key, odd.columns.payload.as_slice()), (config.on_null_key, &["body".to_owned()][..]));
        assert!(config.columns.payload.is_empty());
        assert_eq!(config.of_table("billing", "outbox").route.topic, "bills");
        assert_eq!(config.of_table("public", "outbox_messages").postgres.table, "outbox_messages");
        let others: Vec<String> = odd.postgres.others.iter().map(TableName::to_string).collect();
        assert_eq!(others, ["outbox_messages", "billing.outbox"]);
        assert_eq!(odd.postgres.first_table.as_deref(), Some("outbox_messages"));
    }

    #[test]
    fn what_a_further_table_cannot_have_is_refused_with_its_line() {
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
