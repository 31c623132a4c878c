//! What can be wrong with a configuration, and where it was written. Every problem reads alone: where it came from,
//! what is wrong, what would be right. A secret is never part of one.

use std::fmt;
use std::path::PathBuf;

/// Where a value came from, in the order of precedence: a later one wins.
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
    /// The layer alone: two values of one layer contradict each other, two of different layers do not.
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

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// None where nothing was written: a setting that is missing.
    pub source: Option<SettingSource>,
    /// The setting in question, as in the file.
    pub key: Option<String>,
    /// What is wrong, and what would be right.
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
        // A flag or a variable names its setting already; a place in a file does not.
        let key = self.key.as_deref().filter(|key| !key.is_empty());
        if let (Some(key), None | Some(SettingSource::File { .. } | SettingSource::Default)) = (key, &self.source) {
            write!(f, "{key}: ")?;
        }
        f.write_str(&self.text)
    }
}

/// All that is wrong with a configuration, in the order of the layers. Its `Display` is one line for each.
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

/// The name among `known` that was probably meant by `wrong`, if any is near enough to be a slip of the pen.
pub(super) fn nearest<'a>(wrong: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = (wrong.chars().count() / 3).clamp(1, 4);
    known
        .into_iter()
        .map(|name| (strsim::damerau_levenshtein(wrong, name), name))
        .filter(|(distance, _)| *distance <= allowed)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

/// `a, b or c`.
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
    fn a_slip_of_the_pen_is_named_and_a_different_word_is_not() {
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
