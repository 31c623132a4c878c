//! What one setting consists of.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::{Config, SecretSource};

/// One setting.
pub struct Setting {
    /// As in the file, with its section: `postgres.table`.
    pub key: &'static str,
    /// The long flag without dashes.
    pub flag: Option<&'static str>,
    /// The `WALPOST_` variable where it is an exception from the rule.
    pub(super) exceptional_variable: Option<&'static str>,
    /// Variables of other programs that are read last, the first that is set wins.
    pub foreign: &'static [&'static str],
    pub kind: Kind,
    /// As one would write it in the environment; None: unset means what `unset` says.
    pub default: Option<&'static str>,
    /// What happens without a value.
    pub unset: &'static str,
    /// A value for the template where there is no default, in TOML.
    pub example: &'static str,
    /// What an empty value means; None: an empty value is a problem.
    pub empty: Option<&'static str>,
    /// One sentence.
    pub help: &'static str,
}

/// How a value is spelled, and where it goes.
pub enum Kind {
    /// A text with a syntax of its own; gives back its plain form.
    Text(fn(&mut Config, &str) -> Result<String, String>),
    /// The same, in the syntax of SQL.
    Sql(fn(&mut Config, &str) -> Result<String, String>),
    /// The same, which the file may also write as an array or a table; `a,b` and `a=1,b=2` in one line.
    Joined(fn(&mut Config, &str) -> Result<String, String>),
    Integer {
        min: u64,
        max: u64,
        set: fn(&mut Config, u64),
    },
    Size {
        min: u64,
        max: u64,
        set: fn(&mut Config, u64),
    },
    Duration {
        min: Duration,
        max: Duration,
        set: fn(&mut Config, Duration),
    },
    Choice(&'static [Choice]),
    Switch(fn(&mut Config, bool)),
    List(fn(&mut Config, Vec<String>)),
    Map(fn(&mut Config, BTreeMap<String, String>)),
    Secret(fn(&mut Config, SecretSource)),
    /// A file; in the configuration file its path counts from there.
    Path(fn(&mut Config, PathBuf)),
}

/// The name of a choice, and what choosing it does.
pub type Choice = (&'static str, fn(&mut Config));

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

    /// The variable of this setting: `WALPOST_` and the key with underscores, but for the exceptions.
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
