//! Reads settings from the TOML file, each with its line number. An unknown key is an error that suggests the closest
//! setting. Syntax errors never quote the line, because it may contain a secret.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::accept::RawValue;
use super::assignment::{Assignment, AssignmentTarget};
use super::kafka::PROPERTIES;
use super::normalize::fold;
use super::problem::{Problem, SettingSource, nearest};
use super::settings::{self, Kind, SETTINGS};
use super::tables::{self, TABLES, TableSection};
use super::{aliases, kafka, normalize, redact};
use crate::files::SETTINGS_BYTES_MAX;

mod layout;

/// A file with more problems than this is probably not a configuration file, and each suggestion takes time.
const PROBLEMS_MAX: usize = 20;

/// The assignments and the table sections of a file.
#[derive(Default)]
pub(super) struct FileSettings {
    pub entries: Vec<Assignment>,
    pub tables: Vec<TableSection>,
}

/// Reads the file at `path`, which was named by the flag or variable `named_by`. Returns `None` if the file cannot be
/// read or parsed.
pub(super) fn read(path: &Path, named_by: &SettingSource, problems: &mut Vec<Problem>) -> Option<FileSettings> {
    match normalize::file(path, SETTINGS_BYTES_MAX) {
        Ok(text) => parse(&text, path, problems),
        Err(error) => {
            let text = format!("cannot read the configuration file {}: {error}", redact::path(path));
            problems.push(Problem::at(named_by, "", text));
            None
        }
    }
}

fn parse(text: &str, path: &Path, problems: &mut Vec<Problem>) -> Option<FileSettings> {
    let problem =
        |line, text| Problem { source: Some(SettingSource::File { path: path.to_owned(), line }), key: None, text };
    let tidied = layout::tidied(text);
    let is_toml = |text: &str| DeTable::parse_recoverable(text).1.is_empty();
    let text = if !is_toml(text) && is_toml(&tidied) { &tidied } else { text };
    let (table, errors) = DeTable::parse_recoverable(text);
    let line_ends = Vec::from_iter(text.match_indices('\n').map(|(at, _)| at));
    if errors.is_empty() {
        let mut walk = TomlVisitor { line_ends: &line_ends, path, entries: Vec::new(), tables: Vec::new(), problems };
        walk.table("", table.get_ref());
        if walk.has_given_up() {
            problems.push(problem(None, format!("was not checked beyond its first {PROBLEMS_MAX} problems")));
            return None;
        }
        return Some(FileSettings { entries: walk.entries, tables: walk.tables });
    }
    if let Some(format) = layout::other_format(text) {
        let text = format!(
            "is {format}, but must be TOML, such as [postgres] followed by slot = \"walpost\" (`walpost config \
             template` prints an example)"
        );
        problems.push(problem(None, text));
        return None;
    }
    for error in errors.into_iter().take(PROBLEMS_MAX) {
        let line = error.span().map(|span| line(&line_ends, span.start));
        problems.push(problem(line, format!("not valid TOML: {}", error.message())));
    }
    None
}

fn line(line_ends: &[usize], offset: usize) -> usize {
    line_ends.partition_point(|end| *end < offset) + 1
}

fn in_file_order<'a, 'i>(table: &'a DeTable<'i>) -> Vec<(&'a Spanned<DeString<'i>>, &'a Spanned<DeValue<'i>>)> {
    let mut members: Vec<_> = table.iter().collect();
    members.sort_by_key(|(name, _)| name.span().start);
    members
}

/// Walks a parsed TOML document, and collects its assignments and problems.
struct TomlVisitor<'a> {
    line_ends: &'a [usize],
    path: &'a Path,
    entries: Vec<Assignment>,
    tables: Vec<TableSection>,
    problems: &'a mut Vec<Problem>,
}

impl TomlVisitor<'_> {
    fn has_given_up(&self) -> bool {
        self.problems.len() >= PROBLEMS_MAX
    }

    fn table(&mut self, prefix: &str, table: &DeTable<'_>) {
        for (name, value) in in_file_order(table) {
            let key = join(prefix, name.get_ref());
            let source = self.source(name.span().start);
            self.member(key, value, source);
        }
    }

    fn member(&mut self, key: String, value: &Spanned<DeValue<'_>>, source: SettingSource) {
        if self.has_given_up() {
            return;
        }
        let section = section(&key);
        let exact = settings::find(&key);
        match (value.get_ref(), section) {
            _ if exact.is_some() => {}
            (DeValue::Table(table), Some(PROPERTIES)) => return self.properties("", table),
            (DeValue::Table(tables), Some(TABLES)) => return self.additional_tables(tables),
            (DeValue::Table(table), Some(section)) => return self.table(section, table),
            // All settings may be nested in a section named `walpost`.
            (DeValue::Table(table), None) if key == "walpost" => return self.table("", table),
            (DeValue::String(text), Some(PROPERTIES)) => return self.properties_in_a_text(&key, text, &source),
            _ => {}
        }
        if let Some(setting) = exact.or_else(|| aliases::setting(&key)) {
            let raw = match (&setting.kind, value.get_ref()) {
                (Kind::Path(_), DeValue::String(path)) if !path.is_empty() => RawValue::Text(self.beside_this(path)),
                (_, value) => raw(value),
            };
            self.entries.push(Assignment { target: AssignmentTarget::Setting(setting), raw, source });
            return;
        }
        if let Some(setting) = aliases::of_secret_file(&key) {
            self.secret_file(AssignmentTarget::SettingFile(setting), &key, value.get_ref(), source);
        } else if let Some(name) = key.strip_prefix("kafka.") {
            self.property(name, &key, value.get_ref(), source);
        } else if section.is_some() {
            self.problems.push(Problem::at(&source, &key, format!("is a section; write [{key}]")));
        } else {
            self.problems.push(unknown(&key, &source));
        }
    }

    /// Reads the sections of additional tables, such as `[tables."billing.outbox_messages"]`.
    fn additional_tables(&mut self, tables: &DeTable<'_>) {
        for (name, value) in in_file_order(tables) {
            if self.has_given_up() {
                return;
            }
            let source = self.source(name.span().start);
            let name = name.get_ref();
            match value.get_ref() {
                // Without quotes, TOML reads [tables.billing.outbox] as nested tables.
                DeValue::Table(own)
                    if !name.contains('.')
                        && own.iter().all(|(part, own)| is_additional_table(part.get_ref(), own)) =>
                {
                    for (part, value) in own.iter() {
                        let source = self.source(part.span().start);
                        if let DeValue::Table(own) = value.get_ref() {
                            self.additional_table(format!("{name}.{}", part.get_ref()), own, source);
                        }
                    }
                    if own.is_empty() {
                        self.additional_table(name.to_string(), own, source);
                    }
                }
                DeValue::Table(own) => self.additional_table(name.to_string(), own, source),
                _ => {
                    let text = format!("is a section; write [{TABLES}.\"schema.table\"]");
                    self.problems.push(Problem::at(&source, format!("{TABLES}.{name}"), text));
                }
            }
        }
    }

    fn additional_table(&mut self, name: String, own: &DeTable<'_>, source: SettingSource) {
        let before = std::mem::take(&mut self.entries);
        self.table("", own);
        let entries = std::mem::replace(&mut self.entries, before);
        for entry in &entries {
            if !matches!(entry.target, AssignmentTarget::Setting(setting) if tables::is_per_table(setting)) {
                let text = "cannot differ between tables; set it outside of [tables]".to_owned();
                let key = format!("{TABLES}.{name}.{}", entry.target.key());
                self.problems.push(Problem::at(&entry.source, key, text));
            }
        }
        self.tables.push(TableSection { name, source, entries });
    }

    /// Reads librdkafka properties. `"linger.ms" = 5` and `linger.ms = 5` are equivalent, although TOML nests the
    /// second.
    fn properties(&mut self, prefix: &str, table: &DeTable<'_>) {
        for (name, value) in in_file_order(table) {
            let source = self.source(name.span().start);
            let name = join(prefix, name.get_ref());
            self.property(&name, &format!("{PROPERTIES}.{name}"), value.get_ref(), source);
        }
    }

    fn property(&mut self, name: &str, key: &str, value: &DeValue<'_>, source: SettingSource) {
        if self.has_given_up() {
            return;
        }
        if let DeValue::Table(table) = value {
            self.properties(name, table);
        } else if let Some(property) = kafka::canonical(name) {
            let raw = match value {
                DeValue::String(path) if kafka::is_path(property) && !kafka::is_probe(property, path) => {
                    // Earlier releases resolved these paths against the working directory, which remains a fallback.
                    let beside = self.beside_this(path);
                    let is_elsewhere = !Path::new(&beside).exists() && Path::new(path.as_ref()).exists();
                    RawValue::Text(if is_elsewhere || path.is_empty() { path.to_string() } else { beside })
                }
                value => raw(value),
            };
            self.entries.push(Assignment { target: AssignmentTarget::Property(property), raw, source });
        } else if let Some(property) = kafka::of_secret_file(name) {
            self.secret_file(AssignmentTarget::PropertyFile(property), key, value, source);
        } else {
            self.problems.push(match key.starts_with(PROPERTIES) {
                true if kafka::is_like_one(name) => Problem::at(&source, key, kafka::unknown(name)),
                true => Problem::at(&source, PROPERTIES, kafka::unknown(name)),
                false => unknown(key, &source),
            });
        }
    }

    /// Reads properties from one string, as in `properties = "linger.ms=5,batch.size=1000"`.
    fn properties_in_a_text(&mut self, key: &str, text: &str, source: &SettingSource) {
        match normalize::members(text) {
            Err(wrong) => self.problems.push(Problem::at(source, key, wrong)),
            Ok(members) => members.into_iter().for_each(|(name, value)| {
                self.property(&name, &format!("{PROPERTIES}.{name}"), &DeValue::String(value.into()), source.clone());
            }),
        }
    }

    /// Resolves a relative path against the directory of the configuration file.
    fn beside_this(&self, path: &str) -> String {
        normalize::path(path, self.path.parent().unwrap_or(Path::new(""))).to_string_lossy().into_owned()
    }

    fn secret_file(&mut self, target: AssignmentTarget, key: &str, value: &DeValue<'_>, source: SettingSource) {
        match value {
            DeValue::String(path) if !path.is_empty() => {
                let raw = RawValue::Text(self.beside_this(path));
                self.entries.push(Assignment { target, raw, source });
            }
            _ => self.problems.push(Problem::at(&source, key, "must be the path of a file, in quotes")),
        }
    }

    fn source(&self, offset: usize) -> SettingSource {
        SettingSource::File { path: self.path.to_owned(), line: Some(line(self.line_ends, offset)) }
    }
}

/// Returns the section that matches `name`, in any spelling.
fn section(name: &str) -> Option<&'static str> {
    let of_settings = SETTINGS.iter().filter_map(|setting| Some(setting.key.rsplit_once('.')?.0));
    of_settings.chain([PROPERTIES, TABLES]).find(|section| fold(section) == fold(name))
}

/// Returns whether an entry below a schema's name is an additional table rather than a setting.
fn is_additional_table(name: &str, value: &Spanned<DeValue<'_>>) -> bool {
    matches!(value.get_ref(), DeValue::Table(_)) && section(name).is_none() && aliases::setting(name).is_none()
}

fn join(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

fn raw(value: &DeValue<'_>) -> RawValue {
    match value {
        DeValue::String(text) => RawValue::Text(text.to_string()),
        DeValue::Integer(integer) if integer.radix() == 10 => RawValue::Number(integer.as_str().to_owned()),
        DeValue::Integer(_) => RawValue::Other("a number that is not decimal"),
        DeValue::Float(float) => RawValue::Number(float.as_str().to_owned()),
        DeValue::Boolean(bool) => RawValue::Bool(*bool),
        DeValue::Datetime(_) => RawValue::Other("a date or time"),
        DeValue::Array(items) => {
            let texts: Option<Vec<String>> = items.iter().map(|item| scalar(item.get_ref())).collect();
            texts.map_or(RawValue::Other("an array that contains values other than strings"), RawValue::List)
        }
        DeValue::Table(table) => {
            let texts: Option<BTreeMap<String, String>> = table
                .iter()
                .map(|(name, value)| Some((name.get_ref().to_string(), scalar(value.get_ref())?)))
                .collect();
            texts.map_or(RawValue::Other("a table that contains values other than strings"), RawValue::Map)
        }
    }
}

fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(integer) if integer.radix() == 10 => Some(integer.as_str().to_owned()),
        _ => None,
    }
}

/// Returns the problem for an unknown key. A key that resembles no setting is not quoted, because it may be a misplaced
/// secret.
fn unknown(key: &str, source: &SettingSource) -> Problem {
    let sections = SETTINGS.iter().filter_map(|setting| Some(setting.key.rsplit_once('.')?.0));
    let right = if let Some(setting) = aliases::suggestion(key) {
        let place = match setting.key.contains('.') || !key.contains('.') {
            true => "",
            false => " That setting has no section, so write it above the first [section] line",
        };
        format!("did you mean {}?{place}", setting.key)
    } else if let Some(section) = nearest(key, sections.chain([PROPERTIES])) {
        format!("did you mean {section}?")
    } else if let Some(property) = kafka::canonical(key) {
        format!("librdkafka properties belong in [{PROPERTIES}]: \"{property}\"")
    } else {
        let text = format!(
            "a key ({}, not shown) is not a walpost setting; remove it (`walpost config template` lists all settings)",
            redact::length(key)
        );
        return Problem::at(source, "", text);
    };
    Problem::at(source, key, format!("is not a walpost setting; {right}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems_of(text: &str) -> Vec<String> {
        let mut problems = Vec::new();
        parse(text, Path::new("walpost.toml"), &mut problems);
        problems.iter().map(Problem::to_string).collect()
    }

    #[test]
    fn an_unknown_key_is_reported_with_its_line_and_a_suggestion() {
        let cases = [
            ("[window]\nmesages = 1", "walpost.toml:2: window.mesages: ", "did you mean window.messages?"),
            ("max_rows = \"x\"", "walpost.toml:1: max_rows: ", "did you mean parked.max_rows?"),
            ("[postgres]\nname = \"x\"", "walpost.toml:2: postgres.name: ", "above the first [section] line"),
            ("name: x", "walpost.toml: ", "is YAML, but must be TOML"),
            ("[windw]\nbytes = 1\nmessages = 2", "walpost.toml:1: windw: ", "did you mean window?"),
            ("\"linger.ms\" = 1", "walpost.toml:1: linger.ms: ", "[kafka.properties]"),
            ("[postgres]\ntable_file = \"x\"", "walpost.toml:2: ", "postgres.table"),
            ("zzzzzzzz = 1", "walpost.toml:1: ", "config template"),
            ("\nwindow = 5", "walpost.toml:2: ", "[window]"),
            ("[kafka.properties]\n\"linger.mss\" = 5", "walpost.toml:2: ", "did you mean linger.ms?"),
            ("[kafka.properties]\nlinger.mss = 5", "walpost.toml:2: ", "did you mean linger.ms?"),
        ];
        for (text, place, right) in cases {
            let problems = problems_of(text);
            let [problem] = problems.as_slice() else { panic!("{text:?}: {problems:?}") };
            assert!(problem.starts_with(place) && problem.contains(right), "{text:?}: {problem}");
        }
    }

    #[test]
    fn only_the_first_problems_are_reported() {
        for section in ["", "[kafka.properties]\n", "[tables]\n", "[tables.a]\n"] {
            let keys = (0..1_000).map(|number| format!("key{number} = 1\n"));
            let problems = problems_of(&String::from_iter([section.to_owned()].into_iter().chain(keys)));
            assert_eq!(problems.len(), PROBLEMS_MAX + 1, "{section}");
            assert!(problems[PROBLEMS_MAX].contains("was not checked"), "{problems:?}");
        }
    }

    #[test]
    fn alternative_spellings_of_keys_are_accepted() {
        for text in [
            "on_poison = \"stop\"\n[dead_letter]\ntopic = \"x\"\n[kafka.properties]\nlinger.ms = 5",
            "on-poison = \"stop\"\n[dead-letter]\ntopic = \"x\"\n[kafka]\nlinger.ms = 5",
            "ON_POISON = \"stop\"\n[Dead_Letter]\nTopic = \"x\"\n[Kafka.Properties]\nLINGER_MS = 5",
            "[walpost]\n\
             onPoison = \"stop\"\n\
             [walpost.deadLetter]\n\
             topic = \"x\"\n\
             [walpost.kafka]\n\
             properties = \"linger.ms=5\"",
            "; a comment\non_poison\u{a0}= “stop”\ndead_letter_topic = \"x\"\nkafka.linger.ms = 5\n\u{1a}",
        ] {
            let mut problems = Vec::new();
            let given = parse(text, Path::new("walpost.toml"), &mut problems).unwrap_or_default();
            let keys: Vec<String> = given.entries.iter().map(|entry| entry.target.key()).collect();
            assert_eq!(keys, ["on_poison", "dead_letter.topic", "kafka.properties.linger.ms"], "{text}: {problems:?}");
        }
    }

    #[test]
    fn invalid_toml_is_reported_with_line_numbers_but_without_contents() {
        let problems = problems_of("[postgres]\npassword = \"hunter2\n[kafka\nbrokers = hunter2");
        assert!(problems.iter().any(|problem| problem.starts_with("walpost.toml:2: ")), "{problems:?}");
        assert!(problems.iter().all(|problem| !problem.contains("hunter2")), "{problems:?}");
    }
}
