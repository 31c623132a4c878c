//! Reads settings from the TOML file, each with its line number. An unknown key is an error that suggests the closest
//! setting. Syntax errors never quote the line, because it may contain a secret.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::accept::RawValue;
use super::assignment::{Assignment, AssignmentTarget};
use super::kafka::PROPERTIES;
use super::problem::{Problem, SettingSource, nearest};
use super::settings::{self, Kind, SETTINGS};
use super::suggestions::{self, fold};
use super::tables::{self, TABLES, TableSection};
use super::{kafka, normalize, redact};
use crate::files::{SETTINGS_BYTES_MAX, read_text};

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
    match read_text(path, SETTINGS_BYTES_MAX) {
        Ok(text) => parse(&text, path, problems),
        Err(error) => {
            let text = format!("cannot read the configuration file {}: {error}", redact::path(path));
            problems.push(Problem::at(named_by, "", text));
            None
        }
    }
}

pub(super) fn parse(text: &str, path: &Path, problems: &mut Vec<Problem>) -> Option<FileSettings> {
    let problem =
        |line, text| Problem { source: Some(SettingSource::File { path: path.to_owned(), line }), key: None, text };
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
    if let Some(format) = other_format(text) {
        let text = format!(
            "is {format}, but must be TOML, such as [postgres] followed by slot = \"walpost\" (`walpost config \
             template` prints an example)"
        );
        problems.push(problem(None, text));
        return None;
    }
    for error in errors.into_iter().take(PROBLEMS_MAX) {
        let line = error.span().map(|span| line(&line_ends, span.start));
        let odd = line.map(|line| redact::odd_character(text, line)).unwrap_or_default();
        problems.push(problem(line, format!("not valid TOML: {}{odd}", error.message())));
    }
    None
}

/// Returns the name of the format if the text looks like JSON, YAML or Markdown.
fn other_format(text: &str) -> Option<&'static str> {
    let line = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with(['#', ';']))?;
    let name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_-.\"'".contains(c));
    match line.split_once(':') {
        _ if line.starts_with('{') => Some("JSON"),
        _ if line.starts_with("```") => Some("a Markdown code block"),
        _ if line == "---" => Some("YAML"),
        Some((key, value)) if name(key) && (value.is_empty() || value.starts_with(' ')) => Some("YAML"),
        _ => None,
    }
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
        let is_section = sections().any(|section| section == key);
        match (value.get_ref(), key.as_str()) {
            (DeValue::Table(table), PROPERTIES) => return self.properties("", table),
            (DeValue::Table(tables), TABLES) => return self.additional_tables(tables),
            (DeValue::Table(table), _) if is_section => return self.table(&key, table),
            _ => {}
        }
        if let Some(setting) = settings::find(&key) {
            let raw = match (&setting.kind, value.get_ref()) {
                (Kind::Path(_), DeValue::String(path)) if !path.is_empty() => RawValue::Text(self.beside_this(path)),
                (_, value) => raw(value),
            };
            self.entries.push(Assignment { target: AssignmentTarget::Setting(setting), raw, source });
            return;
        }
        if let Some(setting) = key.strip_suffix("_file").and_then(settings::find).filter(|setting| setting.is_secret())
        {
            self.secret_file(AssignmentTarget::SettingFile(setting), &key, value.get_ref(), source);
        } else if is_section {
            self.problems.push(Problem::at(&source, &key, format!("is a section; write [{key}]")));
        } else if let DeValue::Table(table) = value.get_ref()
            && key.starts_with("kafka.")
            && !table.is_empty()
            && fold(&key) != fold(PROPERTIES)
        {
            // The error needs the whole name of a misplaced property, such as `linger.ms`.
            self.table(&key, table);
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
                    RawValue::Text(if path.is_empty() { String::new() } else { self.beside_this(path) })
                }
                value => raw(value),
            };
            self.entries.push(Assignment { target: AssignmentTarget::Property(property), raw, source });
        } else if let Some(property) = kafka::of_secret_file(name) {
            self.secret_file(AssignmentTarget::PropertyFile(property), key, value, source);
        } else {
            let shown = if kafka::is_like_one(name) { key } else { PROPERTIES };
            self.problems.push(Problem::at(&source, shown, kafka::unknown(name)));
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

fn sections() -> impl Iterator<Item = &'static str> {
    let of_settings = SETTINGS.iter().filter_map(|setting| Some(setting.key.rsplit_once('.')?.0));
    of_settings.chain([PROPERTIES, TABLES])
}

/// Returns whether an entry below a schema's name is an additional table rather than a setting.
fn is_additional_table(name: &str, value: &Spanned<DeValue<'_>>) -> bool {
    matches!(value.get_ref(), DeValue::Table(_)) && !sections().any(|section| section == name)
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
    let right = if let Some(section) = sections().find(|section| fold(section) == fold(key)) {
        format!("did you mean {section}?")
    } else if key == "walpost" {
        "write the settings without this section, as in [postgres]".to_owned()
    } else if let Some(setting) = suggestions::meant_secret_file(key) {
        format!("did you mean {}_file?", setting.key)
    } else if let Some(property) = kafka::meant(key)
        && suggestions::meant(key).is_none()
        && key.contains('.')
    {
        format!("did you mean \"{property}\" in [{PROPERTIES}]?")
    } else if let Some(setting) = suggestions::likely(key) {
        let place = match setting.key.contains('.') || !key.contains('.') {
            true => "",
            false => " That setting has no section, so write it above the first [section] line",
        };
        format!("did you mean {}?{place}", setting.key)
    } else if let Some(section) = nearest(key, sections()) {
        format!("did you mean {section}?")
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
            ("{\"name\": \"x\"}", "walpost.toml: ", "is JSON, but must be TOML"),
            ("on-poison = \"stop\"", "walpost.toml:1: on-poison: ", "did you mean on_poison?"),
            ("dead_letter_topic = \"x\"", "walpost.toml:1: dead_letter_topic: ", "did you mean dead_letter.topic?"),
            ("[Dead-Letter]\ntopic = \"x\"", "walpost.toml:1: Dead-Letter: ", "did you mean dead_letter?"),
            ("[postgres]\ndsn = \"x\"", "walpost.toml:2: postgres.dsn: ", "did you mean postgres.url?"),
            ("[postgres]\nurl-file = \"x\"", "walpost.toml:2: ", "did you mean postgres.url_file?"),
            ("[walpost]\nname = \"x\"", "walpost.toml:1: walpost: ", "without this section"),
            ("[kafka]\nlinger.ms = 5", "walpost.toml:2: kafka.linger.ms: ", "\"linger.ms\" in [kafka.properties]?"),
            ("[kafka]\nbootstrap.servers = \"h\"", "walpost.toml:2: ", "did you mean kafka.brokers?"),
            ("[kafka]\nproperties = \"linger.ms=5\"", "walpost.toml:2: ", "write [kafka.properties]"),
            ("[kafka.properties]\nusername = \"u\"", "walpost.toml:2: ", "did you mean sasl.username?"),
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
    fn invalid_toml_is_not_repaired_and_the_error_names_an_odd_character() {
        for (line, cause) in
            [("name = “a”", "a typographic quote"), ("name\u{a0}= \"a\"", "a non-breaking space"), ("; a", "TOML")]
        {
            let problems = problems_of(&format!("shard = 1\n{line}\n"));
            assert!(problems[0].starts_with("walpost.toml:2: ") && problems[0].contains(cause), "{problems:?}");
        }
    }

    #[test]
    fn a_relative_path_of_a_property_starts_at_the_directory_of_the_file() {
        // The working directory has this file, and the other directory does not.
        let text = "[kafka.properties]\nssl.ca.location = \"Cargo.toml\"";
        let file = parse(text, Path::new("/etc/walpost/walpost.toml"), &mut Vec::new()).unwrap();
        assert_eq!(file.entries[0].raw.joined().unwrap(), "/etc/walpost/Cargo.toml");
    }

    #[test]
    fn invalid_toml_is_reported_with_line_numbers_but_without_contents() {
        let problems = problems_of("[postgres]\npassword = \"hunter2\n[kafka\nbrokers = hunter2");
        assert!(problems.iter().any(|problem| problem.starts_with("walpost.toml:2: ")), "{problems:?}");
        assert!(problems.iter().all(|problem| !problem.contains("hunter2")), "{problems:?}");
    }
}
