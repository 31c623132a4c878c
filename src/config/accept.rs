//! Parses a raw value according to the kind of its setting, and stores it in the [`Settings`].

use std::collections::BTreeMap;
use std::path::Path;

use toml::Value;

use super::settings::{Kind, Setting};
use super::{Secret, SecretSource, Settings, amounts, normalize, redact, values};

/// A value before it is parsed. Variables and flags provide only strings, whereas the file also has other types. The
/// value may be a secret, so this type does not implement `Debug`.
#[derive(Clone)]
pub enum RawValue {
    Text(String),
    /// A number from the file, as it was written.
    Number(String),
    Bool(bool),
    List(Vec<String>),
    Map(BTreeMap<String, String>),
    /// The description of a TOML type that no setting accepts.
    Other(&'static str),
}

impl RawValue {
    fn what(&self) -> &'static str {
        match self {
            RawValue::Text(_) => "a string",
            RawValue::Number(_) => "a number",
            RawValue::Bool(_) => "a boolean",
            RawValue::List(_) => "an array",
            RawValue::Map(_) => "a table",
            RawValue::Other(what) => what,
        }
    }

    fn or_not(&self, expected: &str) -> String {
        format!("is {}, but must be {expected}", self.what())
    }

    /// Returns the value as one string, in the syntax of an environment variable.
    pub fn joined(&self) -> Result<String, String> {
        match self {
            RawValue::Text(text) | RawValue::Number(text) => Ok(text.clone()),
            RawValue::Bool(on) => Ok(on.to_string()),
            RawValue::List(items) => Ok(items.join(",")),
            RawValue::Map(map) => {
                Ok(map.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(","))
            }
            RawValue::Other(_) => Err(self.or_not("a string, a number or a boolean")),
        }
    }
}

impl Setting {
    /// Stores the value in the configuration, and returns its normalized form without secrets. The error describes why
    /// the value is invalid.
    pub fn accept(&self, settings: &mut Settings, raw: &RawValue) -> Result<Value, String> {
        if self.empty.is_none() && matches!(raw, RawValue::Text(text) if normalize::clean(text).is_empty()) {
            return Err(format!("is empty; remove it or give it a value. {}", self.summary()));
        }
        if let RawValue::Text(text) = raw
            && !self.is_secret()
        {
            normalize::check_quotes(text)?;
        }
        Ok(match &self.kind {
            Kind::Text(set) => {
                Value::String(redact::addresses(&set(settings, normalize::clean(text(raw, "a string")?))?))
            }
            // Double quotes are significant in SQL, so they are kept.
            Kind::Sql(set) => Value::String(set(settings, normalize::trim(text(raw, "a string")?))?),
            Kind::Joined(set) => Value::String(redact::addresses(&set(settings, normalize::clean(&raw.joined()?))?)),
            Kind::Integer { min, max, set } => {
                let number = amounts::integer(normalize::clean(text_or_number(raw, "an integer")?), *min, *max)?;
                set(settings, number);
                integer(number)
            }
            Kind::Size { min, max, set } => {
                let text = normalize::clean(text_or_number(raw, "a size such as \"32MiB\" or a number of bytes")?);
                let size = amounts::size(text, *min, *max)?;
                set(settings, size);
                if text.parse::<u64>().is_ok() { integer(size) } else { Value::String(amounts::size_text(size)) }
            }
            Kind::Duration { min, max, set } => {
                let text = normalize::clean(text_or_number(raw, "a duration such as \"25s\"")?);
                let duration = amounts::duration(text, *min, *max)?;
                set(settings, duration);
                Value::String(amounts::duration_text(duration))
            }
            Kind::Choice(choices) => {
                let text = match raw {
                    RawValue::Bool(on) => &on.to_string(),
                    _ => normalize::clean(text(raw, "a string")?),
                };
                let wanted = values::choice(text, choices.iter().map(|(name, _)| *name))?;
                if let Some((_, set)) = choices.iter().find(|(name, _)| *name == wanted) {
                    set(settings);
                }
                Value::String(wanted.to_owned())
            }
            Kind::Switch(set) => {
                let on = values::switch(normalize::clean(&raw.joined()?))?;
                set(settings, on);
                Value::Boolean(on)
            }
            Kind::List(set) => {
                let names = list(raw)?;
                set(settings, names.clone());
                Value::Array(names.into_iter().map(Value::String).collect())
            }
            Kind::Map(set) => {
                let members = map(raw)?;
                set(settings, members.clone());
                Value::Table(members.into_iter().map(|(name, value)| (name, Value::String(value))).collect())
            }
            Kind::Secret(set) => {
                set(settings, SecretSource::Value(Secret::new(normalize::secret(text(raw, "a string")?)?)));
                Value::String(HIDDEN.to_owned())
            }
            Kind::Path(set) => {
                let path = normalize::path(text(raw, "the path of a file")?, Path::new(""));
                let shown = Value::String(path.to_string_lossy().into_owned());
                set(settings, path);
                shown
            }
        })
    }
}

pub(super) const HIDDEN: &str = "***";

fn integer(number: u64) -> Value {
    i64::try_from(number).map_or_else(|_| Value::String(number.to_string()), Value::Integer)
}

fn text<'a>(raw: &'a RawValue, expected: &str) -> Result<&'a str, String> {
    match raw {
        RawValue::Text(text) => Ok(text),
        RawValue::Number(_) | RawValue::Bool(_) => Err(format!("{}; put it in quotes", raw.or_not(expected))),
        other => Err(other.or_not(expected)),
    }
}

fn text_or_number<'a>(raw: &'a RawValue, expected: &str) -> Result<&'a str, String> {
    match raw {
        RawValue::Text(text) | RawValue::Number(text) => Ok(text),
        other => Err(other.or_not(expected)),
    }
}

/// Parses an array, or a string with comma-separated names. An empty string is an empty list.
fn list(raw: &RawValue) -> Result<Vec<String>, String> {
    match raw {
        RawValue::List(items) if items.iter().any(|item| item.trim().is_empty()) => {
            Err("contains an empty name".to_owned())
        }
        RawValue::List(items) => items.iter().map(|item| name(item)).collect(),
        RawValue::Text(text) => normalize::list(normalize::clean(text))?.into_iter().map(name).collect(),
        other => Err(other.or_not("an array of strings")),
    }
}

/// Parses one name of a list. It keeps the double quotes of a name such as `"a.b"`, which would otherwise be a column
/// expression.
fn name(item: &str) -> Result<String, String> {
    normalize::check_quotes(item).map_err(|wrong| format!("has an item that {wrong}"))?;
    let item = normalize::trim(item);
    let needs_quotes = item.starts_with('"') && item.contains(['.', '|', '*', '>']);
    Ok(if needs_quotes { item } else { normalize::clean(item) }.to_owned())
}

/// Parses a table, or a string with `name=value` pairs. An empty string is an empty map.
fn map(raw: &RawValue) -> Result<BTreeMap<String, String>, String> {
    let mut map = BTreeMap::new();
    match raw {
        RawValue::Map(table) => map.clone_from(table),
        RawValue::Text(text) => {
            for (name, value) in normalize::members(normalize::clean(text))? {
                if map.insert(name.clone(), value).is_some() {
                    return Err(format!("{name} is specified twice"));
                }
            }
        }
        other => return Err(other.or_not("a table of strings")),
    }
    if map.iter().any(|(name, value)| name.is_empty() || value.is_empty()) {
        return Err("contains an empty name or value".to_owned());
    }
    Ok(map)
}
