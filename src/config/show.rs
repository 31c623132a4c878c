//! Formats the effective settings and their sources as TOML or JSON. The values come from [`LoadedConfig::sources`],
//! which contains no secrets.

use std::fmt::Write as _;

use super::kafka::PROPERTIES;
use super::{EffectiveSetting, LoadedConfig};

/// Formats the settings as TOML, with the source of each value in a comment.
pub(crate) fn toml(loaded: &LoadedConfig) -> String {
    let mut lines: Vec<(String, String)> = Vec::new();
    let mut section = "";
    for effective in &loaded.sources {
        let (own_section, leaf) = split(&effective.key);
        if own_section != section {
            section = own_section;
            lines.push((String::new(), String::new()));
            lines.push((format!("[{section}]"), String::new()));
        }
        lines.push(match &effective.value {
            Some(value) => (format!("{leaf} = {value}"), effective.source.to_string()),
            None => (format!("# {leaf} is not set"), effective.unset.to_owned()),
        });
    }
    let width = lines.iter().map(|(left, _)| left.chars().count()).filter(|width| *width <= 60).max().unwrap_or(0);
    let mut text = String::new();
    for (left, comment) in lines {
        // Writing to a `String` cannot fail.
        let _ = if comment.is_empty() {
            writeln!(text, "{left}")
        } else if left.starts_with('#') {
            writeln!(text, "{left}: {comment}")
        } else {
            writeln!(text, "{left:width$}  # {comment}")
        };
    }
    text
}

/// Formats the settings as a JSON object, as in `{"window.bytes": {"value": "32MiB", "source": "default"}}`.
pub(crate) fn json(loaded: &LoadedConfig) -> serde_json::Value {
    let member = |effective: &EffectiveSetting| {
        let value = serde_json::to_value(&effective.value).unwrap_or(serde_json::Value::Null);
        let source = effective.source.to_string();
        (effective.key.clone(), serde_json::json!({ "value": value, "source": source }))
    };
    serde_json::Value::Object(loaded.sources.iter().map(member).collect())
}

/// Splits a key into its section and its name. The name of a property contains dots, so it is quoted.
fn split(key: &str) -> (&str, String) {
    if let Some(name) = key.strip_prefix(PROPERTIES).and_then(|rest| rest.strip_prefix('.')) {
        return (PROPERTIES, format!("\"{name}\""));
    }
    match key.rsplit_once('.') {
        Some((section, leaf)) => (section, leaf.to_owned()),
        None => ("", key.to_owned()),
    }
}
