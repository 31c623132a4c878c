//! Adds the right spelling of a flag to clap's errors, and removes possible secrets from them.

use std::collections::BTreeSet;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::config::{kafka, redact, suggestions};

/// The dashes that editors and chat programs substitute for hyphens.
const DASHES: [char; 4] = ['\u{2010}', '\u{2013}', '\u{2014}', '\u{2212}'];

/// Returns the long flags of all commands.
fn flags(command: &clap::Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|argument| argument.get_long()).map(str::to_owned);
    own.chain(command.get_subcommands().flat_map(flags)).collect()
}

fn commands(command: &clap::Command) -> Vec<&str> {
    command.get_subcommands().flat_map(|below| [vec![below.get_name()], commands(below)].concat()).collect()
}

/// Returns the advice for an unknown flag that stands for a setting or a property.
fn setting_tip(name: &str) -> Option<String> {
    let setting = suggestions::likely(name);
    if let Some(property) = name.strip_prefix("kafka.").and_then(kafka::canonical)
        && setting.is_none_or(|setting| setting.key != "kafka.brokers")
    {
        return Some(format!("did you mean '--kafka {property}=VALUE'?"));
    }
    let setting = setting?;
    Some(match setting.flag {
        Some(flag) => format!("did you mean '--{flag}'? {}", setting.summary()),
        None => {
            format!(
                "{} has no flag; set the variable {}, or use the configuration file",
                setting.key,
                setting.variable()
            )
        }
    })
}

/// Returns whether an argument consists of two dashes and a few lowercase words, which is no likely password.
fn looks_like_flag(argument: &str) -> bool {
    let is_word = |word: &str| (1..=12).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_lowercase());
    argument.strip_prefix("--").is_some_and(|name| name.len() <= 24 && name.split('-').all(is_word))
}

/// Returns an example if the error belongs to a command that selects rows.
fn example_for(error: &clap::Error) -> Option<&'static str> {
    let usage = error.get(ContextKind::Usage)?.to_string();
    let command = usage.split_whitespace().find(|word| ["find", "replay", "prune"].contains(word))?;
    super::help::EXAMPLES.into_iter().find(|example| example.starts_with(command))
}

/// Hides the arguments that clap quotes in its error, because an unexpected argument may be a password.
pub(crate) fn without_secrets(mut error: clap::Error, command: &clap::Command) -> clap::Error {
    let flags = flags(command);
    let commands = commands(command);
    let text = |error: &clap::Error, kind| match error.get(kind) {
        Some(ContextValue::String(text)) if !text.is_empty() => Some(text.clone()),
        _ => None,
    };
    let hidden = |text: &str| ContextValue::String(format!("({}, not shown)", redact::length(text)));
    let unexpected = text(&error, ContextKind::InvalidArg).or_else(|| text(&error, ContextKind::InvalidSubcommand));
    if unexpected.is_some_and(|argument| argument.starts_with(DASHES)) {
        let text = "an argument begins with a typographic dash; replace it with two hyphens, as in '--slot'\n";
        return clap::Error::raw(ErrorKind::UnknownArgument, text);
    }
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(argument) = text(&error, ContextKind::InvalidArg)
    {
        let name = argument.trim_start_matches('-');
        let is_flag = name != argument && !name.contains(['=', ' ']);
        if is_flag && let Some(tip) = setting_tip(name) {
            error.remove(ContextKind::SuggestedArg);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
        } else if argument.chars().count() > 2
            && !looks_like_flag(&argument)
            && (!is_flag || redact::name(name, flags.iter().map(String::as_str)) != format!("{name:?}"))
        {
            error.insert(ContextKind::InvalidArg, hidden(&argument));
            if name.ends_with(".toml") {
                error.insert(
                    ContextKind::Suggested,
                    ContextValue::StyledStrs(vec!["pass a configuration file with '--config'".into()]),
                );
            } else if is_flag {
                let tip = "settings without a flag are set with a variable, such as WALPOST_WINDOW_BYTES; `walpost \
                    config template` lists them";
                error.remove(ContextKind::SuggestedArg);
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
            }
        }
        if !is_flag
            && !name.ends_with(".toml")
            && let Some(example) = example_for(&error)
        {
            let text = format!("each value needs an option that says what it is, such as 'walpost {example}'\n");
            return clap::Error::raw(ErrorKind::UnknownArgument, text);
        }
    }
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        if let Some(value) = text(&error, kind) {
            let known: Vec<&str> = match error.get(ContextKind::ValidValue) {
                Some(ContextValue::Strings(values)) => values.iter().map(String::as_str).collect(),
                _ => commands.clone(),
            };
            if kafka::canonical(&value).is_none() && redact::name(&value, known) != format!("{value:?}") {
                error.insert(kind, hidden(&value));
            }
        }
    }
    error
}
