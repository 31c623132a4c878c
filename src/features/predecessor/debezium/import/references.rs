//! Recognizes the parts of a value that a config provider or a deployment script replaces.

use std::fmt;
use std::sync::LazyLock;

use regex_lite::Regex;

use super::output::word;
use crate::config::Environment;

/// Matches `${...}`, `{{...}}` and `__NAME__` anywhere, and `$NAME`, `%NAME%` and `<name>` as a whole value.
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = concat!(
        r"\$\{([^}]*)\}|\{\{[^}]*\}\}|__([A-Z][A-Z0-9_]*[A-Z0-9])__",
        r"|^\$([A-Z][A-Z0-9_]*)$|^%([A-Z][A-Z0-9_]*)%$|^<[^<>]*>$",
    );
    Regex::new(pattern).expect("the pattern is valid")
});

/// A part of a value, which is either literal text or a reference.
pub(super) enum ValuePart<'a> {
    Text(&'a str),
    Reference(Reference),
}

/// A reference to a value that is stored elsewhere.
#[derive(Debug, Default)]
pub(super) struct Reference {
    /// The environment variable that contains the value.
    pub variable: Option<String>,
    /// The file that contains only the value.
    pub file: Option<String>,
    provider: Option<String>,
    default: Option<String>,
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.variable, &self.provider) {
            (Some(variable), _) => write!(f, "the variable {variable}"),
            (None, Some(provider)) => write!(f, "the config provider {}", word(provider)),
            (None, None) => f.write_str("a placeholder"),
        }
    }
}

impl Reference {
    /// Parses the text between `${` and `}`.
    fn of(inside: &str) -> Reference {
        let (first, rest) = inside.split_once(':').map_or((inside, None), |(first, rest)| (first, Some(rest)));
        let variable = |name: &str| is_variable(name).then(|| name.to_owned());
        match (first, rest) {
            ("env", Some(name)) => {
                Reference { variable: variable(name.trim_start_matches(':')), ..Reference::default() }
            }
            (provider, Some(rest)) if provider.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') => {
                let file = rest.rsplit_once(':').filter(|_| ["dir", "directory"].contains(&provider));
                let file = file.map(|(directory, name)| format!("{}/{name}", directory.trim_end_matches('/')));
                Reference { provider: Some(provider.to_owned()), file, ..Reference::default() }
            }
            (name, default) => {
                let default = default.map(|text| text.strip_prefix('-').unwrap_or(text).to_owned());
                Reference { variable: variable(name), default, ..Reference::default() }
            }
        }
    }
}

fn is_variable(name: &str) -> bool {
    (1..=100).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

pub(super) fn parts(text: &str) -> Vec<ValuePart<'_>> {
    let mut parts = Vec::new();
    let mut end = 0;
    for captures in PLACEHOLDER.captures_iter(text) {
        let Some(whole) = captures.get(0) else { continue };
        parts.extend((whole.start() > end).then(|| ValuePart::Text(&text[end..whole.start()])));
        let inside = captures.iter().skip(1).flatten().next();
        parts.push(ValuePart::Reference(inside.map(|inside| Reference::of(inside.as_str())).unwrap_or_default()));
        end = whole.end();
    }
    parts.extend((end < text.len()).then(|| ValuePart::Text(&text[end..])));
    parts
}

/// Returns the first reference in `text`.
pub(super) fn first(text: &str) -> Option<Reference> {
    parts(text).into_iter().find_map(|part| if let ValuePart::Reference(it) = part { Some(it) } else { None })
}

/// Replaces each variable with its value or its default. The error is a reference that has neither.
pub(super) fn resolve(text: &str, environment: &Environment) -> Result<String, Reference> {
    let value = |part| match part {
        ValuePart::Text(text) => Ok(text.to_owned()),
        ValuePart::Reference(reference) => {
            let set = reference.variable.as_ref().and_then(|name| environment.get_foreign(name));
            set.map(str::to_owned).or_else(|| reference.default.clone()).ok_or(reference)
        }
    };
    parts(text).into_iter().map(value).collect()
}
