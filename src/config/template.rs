//! Generates the output of `walpost config template`, which lists every setting as a comment.

use std::fmt::Write as _;

use super::amounts::{duration_text, size_text};
use super::defaults::default_text;
use super::kafka::PROPERTIES;
use super::problem::alternatives;
use super::settings::columns::{DETECTED, NONE};
use super::settings::{Kind, SETTINGS, Setting};
use super::{Settings, kafka};
use crate::printable;

const HEAD: &str = "This file lists every setting of walpost. All settings are optional. A value in this file \
    overrides the default, a WALPOST_ variable overrides this file, and a flag overrides both.\n\
    Each setting is shown with its default, or with an example if it has none. Remove the `#` in front of a setting to \
    use it. Pass this file with --config or WALPOST_CONFIG, and validate it with `walpost config check`.\n\
    To read a secret from a file, append `_file` to its key. Relative paths are relative to the directory of this \
    file.";

const COLUMNS_HELP: &str = "Unless a description says otherwise, walpost detects each column that is not named here. A \
    setting can list several columns. For each row, walpost then uses the first one that exists and is not NULL. \
    An empty setting uses no column.";

const PROPERTIES_HELP: &str = "This section accepts any librdkafka property that does not break walpost's guarantees. \
    You can also set a property with a variable such as WALPOST_KAFKA_LINGER_MS, or with a flag such as --kafka \
    linger.ms=5.";

const TABLES_HELP: &str = "To relay additional outbox tables of the same database through the same slot, add a section \
    for each table, named after its schema and its name. The section can override preset, route.topic, \
    route.row_filter, columns.*, headers.columns, headers.fixed, connect.* (except connect.headers), on_null_payload, \
    on_null_key, after_publish and prune.older_than. All other settings apply to every table.";

/// Returns the whole file.
pub(crate) fn template() -> String {
    let mut text = String::new();
    comment(&mut text, HEAD);
    let mut section = "";
    for setting in SETTINGS {
        let (own_section, leaf) = setting.key.rsplit_once('.').unwrap_or(("", setting.key));
        if own_section != section {
            if section == "kafka" {
                properties(&mut text);
            }
            section = own_section;
            let _ = write!(text, "\n[{section}]\n");
            if section == "columns" {
                text.push('\n');
                comment(&mut text, COLUMNS_HELP);
            }
        }
        text.push('\n');
        comment(&mut text, &description(setting, DETECTED));
        comment(&mut text, &names(setting));
        let value = default_toml(setting).unwrap_or_else(|| setting.example.to_owned());
        let _ = writeln!(text, "#{leaf} = {value}");
        if setting.is_secret() {
            let _ = writeln!(text, "#{leaf}_file = \"/run/secrets/{leaf}\"");
        }
    }
    text.push('\n');
    comment(&mut text, TABLES_HELP);
    text.push_str("#[tables.\"billing.outbox_messages\"]\n#route.topic = \"billing.{aggregate_type}\"\n");
    text
}

fn properties(text: &mut String) {
    let _ = write!(text, "\n[{PROPERTIES}]\n\n");
    let secrets = format!(
        "{PROPERTIES_HELP} The following properties are secrets, and are never printed: {}.",
        kafka::SECRETS.join(", ")
    );
    comment(text, &secrets);
    text.push_str("#\"compression.type\" = \"lz4\"\n#\"sasl.password_file\" = \"/run/secrets/kafka\"\n");
}

/// Returns the full description of a setting, including its allowed values and the meaning of an unset or empty value.
/// It omits the meaning of an unset value if that is `implied` by the context.
pub(super) fn description(setting: &Setting, implied: &str) -> String {
    let mut text = format!("{}.", setting.help);
    match &setting.kind {
        Kind::Integer { min, max, .. } => text.push_str(&format!(" The range is {min} to {max}.")),
        Kind::Size { min, max, .. } => {
            text.push_str(&format!(" The range is {} to {}.", size_text(*min), size_text(*max)))
        }
        Kind::Duration { min, max, .. } => {
            text.push_str(&format!(" The range is {} to {}.", duration_text(*min), duration_text(*max)));
        }
        Kind::Choice(choices) if !choices.iter().all(|(name, _)| setting.help.contains(name)) => {
            let names = Vec::from_iter(choices.iter().map(|(name, _)| format!("`{name}`")));
            text.push_str(&format!(" This setting accepts {}.", alternatives(names.iter().map(String::as_str))));
        }
        Kind::Path(_) => {
            text.push_str(" A relative path in the configuration file starts at its directory.");
        }
        _ => {}
    }
    if !setting.unset.is_empty() && setting.unset != implied {
        text.push_str(&format!(" By default, {}.", setting.unset));
    }
    if let Some(empty) = setting.empty.filter(|empty| *empty != setting.unset && *empty != NONE) {
        text.push_str(&format!(" If this setting is empty, {empty}."));
    }
    text
}

/// Returns the variables of a setting in order of precedence, and its flag.
pub(super) fn names(setting: &Setting) -> String {
    let mut names = vec![setting.variable().into_owned()];
    names.extend(setting.foreign.iter().map(|name| (*name).to_owned()));
    let mut names = format!("Variable: {}", names.join(", or else "));
    if let Some(flag) = setting.flag {
        names.push_str(&format!(". Flag: --{flag}"));
    }
    names
}

/// Returns the default of a setting as a TOML value.
pub(super) fn default_toml(setting: &Setting) -> Option<String> {
    let defaults = Settings::default();
    let text = default_text(setting, &defaults)?;
    Some(match setting.kind {
        Kind::Integer { .. } | Kind::Switch(_) => text.to_owned(),
        _ => format!("\"{text}\""),
    })
}

/// Appends a comment in which each line of `paragraphs` is one paragraph.
fn comment(text: &mut String, paragraphs: &str) {
    let paragraphs = Vec::from_iter(paragraphs.lines().map(|paragraph| wrapped(paragraph, "# ", 100)));
    text.push_str(&paragraphs.join("#\n"));
}

/// Breaks a paragraph into lines of at most `width` characters, each of which begins with `prefix`.
pub(super) fn wrapped(paragraph: &str, prefix: &str, width: usize) -> String {
    textwrap::fill(paragraph, printable::wrapping(width).initial_indent(prefix).subsequent_indent(prefix)) + "\n"
}
