//! Defines configuration errors. Each one states where the value came from, what is wrong, and what is expected. It
//! never includes a secret.

use std::fmt;
use std::path::PathBuf;

/// The source of a value. Later variants take precedence over earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingSource {
    Default,
    /// A variable that other programs read as well, such as `DATABASE_URL`.
    Foreign(String),
    File {
        path: PathBuf,
        line: Option<usize>,
    },
    /// A `WALPOST_` variable.
    Variable(String),
    /// A flag, with its dashes.
    Flag(String),
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::Default => f.write_str("default"),
            SettingSource::Foreign(name) | SettingSource::Variable(name) | SettingSource::Flag(name) => {
                f.write_str(name)
            }
            SettingSource::File { path, line: Some(line) } => write!(f, "{}:{line}", path.display()),
            SettingSource::File { path, line: None } => write!(f, "{}", path.display()),
        }
    }
}

impl SettingSource {
    /// Returns the precedence of the source. Two values conflict only if they have the same precedence.
    pub(super) fn layer(&self) -> u8 {
        match self {
            SettingSource::Default => 0,
            SettingSource::Foreign(_) => 1,
            SettingSource::File { .. } => 2,
            SettingSource::Variable(_) => 3,
            SettingSource::Flag(_) => 4,
        }
    }
}

/// One error in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The source of the invalid value, or `None` if a required setting is missing.
    pub source: Option<SettingSource>,
    /// The key of the setting, as in the file.
    pub key: Option<String>,
    /// The description of what is wrong and what is expected.
    pub text: String,
}

impl Problem {
    pub(super) fn at(source: &SettingSource, key: impl Into<String>, text: impl Into<String>) -> Self {
        Problem { source: Some(source.clone()), key: Some(key.into()), text: text.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(source) = &self.source {
            write!(f, "{source}: ")?;
        }
        // A flag or a variable already identifies its setting, but a line number does not.
        let key = self.key.as_deref().filter(|key| !key.is_empty());
        if let (Some(key), None | Some(SettingSource::File { .. } | SettingSource::Default)) = (key, &self.source) {
            write!(f, "{key}: ")?;
        }
        f.write_str(&self.text)
    }
}

/// All errors in a configuration. The `Display` implementation prints one line for each.
#[derive(Debug, PartialEq, Eq)]
pub struct ConfigErrors {
    pub problems: Vec<Problem>,
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problems.as_slice() {
            [one] => write!(f, "the configuration has a problem:\n  {one}"),
            all => {
                write!(f, "the configuration has {} problems:", all.len())?;
                all.iter().try_for_each(|problem| write!(f, "\n  {problem}"))
            }
        }
    }
}

impl std::error::Error for ConfigErrors {}

/// Returns the name in `known` that is closest to `wrong`, if the difference could be a typo.
pub(super) fn nearest<'a>(wrong: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = (wrong.chars().count() / 3).clamp(1, 4);
    known
        .into_iter()
        .map(|name| (strsim::damerau_levenshtein(wrong, name), name))
        .filter(|(distance, _)| *distance <= allowed)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

/// Joins names in the form `a, b or c`.
pub(super) fn alternatives<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    match names.as_slice() {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_gets_a_suggestion_and_a_different_word_does_not() {
        let known = ["window.bytes", "window.messages", "http.listen"];
        assert_eq!(nearest("windw.bytes", known), Some("window.bytes"));
        assert_eq!(nearest("http.lisetn", known), Some("http.listen"));
        assert_eq!(nearest("frobnicate", known), None);
        assert_eq!(nearest("", known), None);
    }

    #[test]
    fn alternatives_read_as_a_sentence() {
        assert_eq!(alternatives(["a"]), "a");
        assert_eq!(alternatives(["a", "b", "c"]), "a, b or c");
    }
}
