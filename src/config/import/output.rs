//! Collects the settings and the notes of a translation, and prints them as a commented TOML file.

use std::fmt::Write as _;

use toml::Value;

const WIDTH: usize = 110;
/// The order of the sections. The empty name is that of the settings at the top.
const SECTIONS: [&str; 9] =
    ["", "postgres", "kafka", "kafka.properties", "topics", "route", "columns", "headers", "connect"];

#[derive(Default)]
pub(super) struct Output {
    settings: Vec<TranslatedSetting>,
    /// The tables other than `postgres.table`.
    pub further_tables: Vec<String>,
    steps: Vec<String>,
    assumptions: Vec<String>,
    differences: Vec<String>,
    /// Reasons, each with its options.
    unnecessary: Vec<(&'static str, Vec<String>)>,
    refusals: Vec<String>,
}

struct TranslatedSetting {
    key: String,
    value: Value,
    /// The options that it comes from.
    origins: Vec<String>,
}

/// Returns a name from the user's file if it looks like one. Anything else may be a part of a secret.
pub(super) fn word(text: &str) -> &str {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "._-$\"%".contains(character);
    if (1..=120).contains(&text.len()) && text.chars().all(is_plain) { text } else { "(not shown)" }
}

fn add(notes: &mut Vec<String>, note: String) {
    if !notes.contains(&note) {
        notes.push(note);
    }
}

impl Output {
    pub fn set(&mut self, key: &str, value: Value, origins: Vec<String>) {
        self.settings.retain(|setting| setting.key != key);
        self.settings.push(TranslatedSetting { key: key.to_owned(), value, origins });
    }

    /// Notes something that the user must do.
    pub fn step(&mut self, text: String) {
        add(&mut self.steps, text);
    }

    pub fn assume(&mut self, text: String) {
        add(&mut self.assumptions, text);
    }

    /// Notes a behavior of the connector that walpost does not share.
    pub fn differs(&mut self, text: String) {
        add(&mut self.differences, text);
    }

    pub fn not_needed(&mut self, option: String, why: &'static str) {
        match self.unnecessary.iter_mut().find(|(reason, _)| *reason == why) {
            Some((_, options)) if options.last() == Some(&option) => {}
            Some((_, options)) => options.push(option),
            None => self.unnecessary.push((why, vec![option])),
        }
    }

    pub fn refuse(&mut self, option: &str, why: String) {
        add(&mut self.refusals, format!("{option}: {why}"));
    }

    pub fn has_refusals(&self) -> bool {
        !self.refusals.is_empty()
    }

    /// Returns the file, or the refusals if there are any.
    pub fn finish(self) -> Result<String, Vec<String>> {
        if self.has_refusals() {
            return Err(self.refusals);
        }
        let mut text =
            "# Written by `walpost config import`. A comment above a setting names the connector's options for it.\n"
                .to_owned();
        notes("Before you start walpost", &self.steps, &mut text);
        notes("Assumptions", &self.assumptions, &mut text);
        for section in SECTIONS {
            let mut settings = self.settings.iter().filter_map(|it| Some((name_in(section, &it.key)?, it))).peekable();
            if settings.peek().is_some() {
                text += &if section.is_empty() { "\n".to_owned() } else { format!("\n[{section}]\n") };
            }
            for (name, TranslatedSetting { value, origins, .. }) in settings {
                comment("# ", "# ", &origins.join(", "), &mut text);
                let name = if name.contains('.') { Value::from(name).to_string() } else { name.to_owned() };
                let _ = writeln!(text, "{name} = {value}");
            }
        }
        for table in &self.further_tables {
            let _ = writeln!(text, "\n[tables.{}]", Value::from(table.as_str()));
        }
        notes("Differences from the connector", &self.differences, &mut text);
        let unnecessary = self.unnecessary.iter().map(|(why, options)| format!("{}: {why}.", options.join(", ")));
        notes("Options that walpost does not need", &Vec::from_iter(unnecessary), &mut text);
        Ok(text)
    }
}

/// The name of a setting within `section`, if it belongs there.
fn name_in<'a>(section: &str, key: &'a str) -> Option<&'a str> {
    let own = SECTIONS.iter().rev().find(|own| key.starts_with(&format!("{own}."))).unwrap_or(&"");
    (*own == section).then(|| key[own.len()..].trim_start_matches('.'))
}

fn notes(title: &str, notes: &[String], text: &mut String) {
    if !notes.is_empty() {
        let _ = writeln!(text, "\n# {title}:");
    }
    notes.iter().for_each(|note| comment("# - ", "#   ", note, text));
}

/// Wraps `note` into comment lines. No character of it can end a comment.
fn comment(first: &str, next: &str, note: &str, text: &mut String) {
    let mut line = String::new();
    for word in
        note.split(|character: char| character.is_whitespace() || character.is_control()).filter(|it| !it.is_empty())
    {
        if line.is_empty() {
            line = format!("{first}{word}");
        } else if line.len() + word.len() >= WIDTH {
            let _ = writeln!(text, "{line}");
            line = format!("{next}{word}");
        } else {
            line = format!("{line} {word}");
        }
    }
    if !line.is_empty() {
        let _ = writeln!(text, "{line}");
    }
}
