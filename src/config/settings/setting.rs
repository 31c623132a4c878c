//! Defines the types that describe a setting.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::{SecretSource, Settings};

/// The definition of one setting.
pub struct Setting {
    /// The key in the configuration file, including its section, such as `postgres.table`.
    pub key: &'static str,
    /// The long flag, without its dashes.
    pub flag: Option<&'static str>,
    /// The `WALPOST_` variable, if its name is not derived from the key.
    pub(super) exceptional_variable: Option<&'static str>,
    /// The variables of other programs that also supply this setting. They have the lowest precedence, and the first
    /// one that is set applies.
    pub foreign: &'static [&'static str],
    pub kind: Kind,
    /// The default, written as in an environment variable. `None` means that the setting is unset by default.
    pub default: Option<&'static str>,
    /// A clause that completes "If it is not set, ...". It is empty for a setting with a default.
    pub unset: &'static str,
    /// An example value in TOML, for a setting without a default.
    pub example: &'static str,
    /// A clause that completes "If it is empty, ...". `None` means that an empty value is an error.
    pub empty: Option<&'static str>,
    /// The description, without its final period. The first sentence serves as a summary in `-h` and in errors.
    pub help: &'static str,
}

/// The type of a setting's value, with the function that stores the value in the configuration.
pub enum Kind {
    /// A string with its own syntax. The function returns the normalized form.
    Text(fn(&mut Settings, &str) -> Result<String, String>),
    /// A string in SQL syntax, in which double quotes are significant.
    Sql(fn(&mut Settings, &str) -> Result<String, String>),
    /// A string such as `a,b` or `a=1,b=2`, which the file can also give as an array or a table.
    Joined(fn(&mut Settings, &str) -> Result<String, String>),
    Integer {
        min: u64,
        max: u64,
        set: fn(&mut Settings, u64),
    },
    Size {
        min: u64,
        max: u64,
        set: fn(&mut Settings, u64),
    },
    Duration {
        min: Duration,
        max: Duration,
        set: fn(&mut Settings, Duration),
    },
    Choice(&'static [Choice]),
    Switch(fn(&mut Settings, bool)),
    List(fn(&mut Settings, Vec<String>)),
    Map(fn(&mut Settings, BTreeMap<String, String>)),
    Secret(fn(&mut Settings, SecretSource)),
    /// The path of a file. A relative path in the configuration file is relative to that file's directory.
    Path(fn(&mut Settings, PathBuf)),
}

/// One allowed value of a setting, with the function that applies it.
pub type Choice = (&'static str, fn(&mut Settings));

impl Setting {
    pub(super) const fn new(key: &'static str, kind: Kind, help: &'static str) -> Self {
        Setting {
            key,
            flag: None,
            exceptional_variable: None,
            foreign: &[],
            kind,
            default: None,
            unset: "",
            example: "",
            empty: None,
            help,
        }
    }
    pub(super) const fn flag(self, flag: &'static str) -> Self {
        Setting { flag: Some(flag), ..self }
    }
    pub(super) const fn variable_is(self, name: &'static str) -> Self {
        Setting { exceptional_variable: Some(name), ..self }
    }
    pub(super) const fn foreign(self, names: &'static [&'static str]) -> Self {
        Setting { foreign: names, ..self }
    }
    pub(super) const fn default(self, text: &'static str) -> Self {
        Setting { default: Some(text), ..self }
    }
    pub(super) const fn unset(self, meaning: &'static str, example: &'static str) -> Self {
        Setting { unset: meaning, example, ..self }
    }
    pub(super) const fn empty(self, meaning: &'static str) -> Self {
        Setting { empty: Some(meaning), ..self }
    }

    /// Returns the setting's variable, which is usually `WALPOST_` followed by the key with underscores for dots.
    pub fn variable(&self) -> Cow<'static, str> {
        match self.exceptional_variable {
            Some(name) => Cow::Borrowed(name),
            None => Cow::Owned(format!("WALPOST_{}", self.key.to_ascii_uppercase().replace('.', "_"))),
        }
    }

    /// Returns the first sentence of the description, without its period.
    pub(crate) fn summary(&self) -> &'static str {
        self.help.split_once(". ").map_or(self.help, |(first, _)| first)
    }

    pub fn is_secret(&self) -> bool {
        matches!(self.kind, Kind::Secret(_))
    }
}
