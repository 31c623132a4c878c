//! The example file: every setting with its help, its other names and its default, all commented out. It is made from
//! the table, so it cannot go stale; the copy in the repository is compared with it by a test.

use std::fmt::Write as _;

use super::amounts::{duration_text, size_text};
use super::defaults::default_text;
use super::kafka::PROPERTIES;
use super::problem::alternatives;
use super::settings::{Kind, SETTINGS, Setting};
use super::{Config, kafka};

const HEAD: &str = "\
walpost's settings. Every line is optional: a value here replaces the default, a WALPOST_ variable replaces a value \
here, and a flag replaces both. A line that begins with `#` and a name is a setting at its default (or an example, where \
there is none): take the `#` away to set it. Every secret can be given as a file instead, by the same name with `_file` \
behind; such a path counts from the directory of this file. Name this file with --config or WALPOST_CONFIG, and test it \
with `walpost config check`. A setting under [columns] may list several names: the first that exists is used.";

const PROPERTIES_HELP: &str = "\
Any property of librdkafka that contradicts no promise of walpost, by its own name; in the environment \
WALPOST_KAFKA_LINGER_MS and so on, on the command line --kafka linger.ms=5 (-X).";

const TABLES_HELP: &str = "\
A further outbox of the same database, whose rows come through the same slot: a section for each, by its name with its schema, and below \
it what differs. A table can have its own preset, route.topic, route.row_filter, columns.*, headers.columns, headers.fixed, on_null_payload, \
on_null_key, after_publish and prune.older_than; all else is as above.";

/// The whole file.
pub fn template() -> String {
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
        }
        text.push('\n');
        comment(&mut text, &facts(setting));
        comment(&mut text, &names(setting));
        let _ = writeln!(text, "#{leaf} = {}", value(setting));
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
    let secrets = format!("{PROPERTIES_HELP} Secrets, which are never shown: {}.", kafka::SECRETS.join(", "));
    comment(text, &secrets);
    text.push_str("#\"compression.type\" = \"lz4\"\n#\"sasl.password_file\" = \"/run/secrets/kafka\"\n");
}

/// What the setting does, its bounds, and what happens without a value.
pub(super) fn facts(setting: &Setting) -> String {
    let mut facts = format!("{}.", setting.help);
    match &setting.kind {
        Kind::Integer { min, max, .. } => facts.push_str(&format!(" From {min} to {max}.")),
        Kind::Size { min, max, .. } => facts.push_str(&format!(" From {} to {}.", size_text(*min), size_text(*max))),
        Kind::Duration { min, max, .. } => {
            facts.push_str(&format!(" From {} to {}.", duration_text(*min), duration_text(*max)));
        }
        Kind::Choice(choices) if !choices.iter().any(|(name, _)| setting.help.contains(name)) => {
            facts.push_str(&format!(" One of {}.", alternatives(choices.iter().map(|(name, _)| *name))));
        }
        Kind::Path(_) => facts.push_str(" A path counts from the directory of this file."),
        _ => {}
    }
    if !setting.unset.is_empty() {
        facts.push_str(&format!(" Not set: {}.", setting.unset));
    }
    if let Some(empty) = setting.empty.filter(|empty| *empty != setting.unset) {
        facts.push_str(&format!(" Empty: {empty}."));
    }
    facts
}

/// Its variables, in the order in which they count, and its flag.
pub(super) fn names(setting: &Setting) -> String {
    let mut names = vec![setting.variable().into_owned()];
    names.extend(setting.foreign.iter().map(|name| (*name).to_owned()));
    let mut names = names.join(", then ");
    if let Some(flag) = setting.flag {
        names.push_str(&format!("; --{flag}"));
    }
    names
}

fn value(setting: &Setting) -> String {
    let defaults = Config::default();
    let Some(text) = default_text(setting, &defaults) else { return setting.example.to_owned() };
    match setting.kind {
        Kind::Integer { .. } | Kind::Switch(_) => text.to_owned(),
        _ => format!("\"{text}\""),
    }
}

/// Wraps at 100 columns.
fn comment(text: &mut String, sentence: &str) {
    let mut line = String::from("#");
    for word in sentence.split_ascii_whitespace() {
        if line.chars().count() + 1 + word.chars().count() > 100 {
            text.push_str(&line);
            text.push('\n');
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    text.push_str(&line);
    text.push('\n');
}
