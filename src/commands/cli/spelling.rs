//! Corrects arguments that are misspelled but unambiguous, and removes possible secrets from clap's errors.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::config::{aliases, kafka, redact};

/// The hyphen, and the dashes that editors and chat programs substitute for it.
const DASHES: [char; 5] = ['-', '\u{2010}', '\u{2013}', '\u{2014}', '\u{2212}'];

/// Replaces spellings such as `--database_url`, `–slot`, `-slot` and `--bootstrap-server` with the actual flags.
pub(crate) fn corrected(arguments: Vec<OsString>, command: &clap::Command) -> Vec<OsString> {
    let flags = flags(command);
    let mut is_option = true;
    let mut corrected: Vec<OsString> = Vec::with_capacity(arguments.len());
    for argument in arguments {
        is_option &= argument != "--";
        let text = argument.to_str().filter(|_| is_option);
        if let Some(correction) = text.and_then(|text| correction(text, &flags)) {
            corrected.extend(correction.into_iter().map(OsString::from));
        } else if let (Some(text), [.., flag, name]) = (text, corrected.as_mut_slice())
            && (flag == "-X" || flag == "--kafka")
            && name.to_str().is_some_and(|name| kafka::canonical(name).is_some())
            && !text.starts_with('-')
        {
            // The user wrote `-X linger.ms 5`.
            name.push(format!("={text}"));
        } else {
            corrected.push(argument);
        }
    }
    corrected
}

/// Returns the long flags of all commands.
fn flags(command: &clap::Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|argument| argument.get_long()).map(str::to_owned);
    own.chain(command.get_subcommands().flat_map(flags)).collect()
}

fn commands(command: &clap::Command) -> Vec<&str> {
    command.get_subcommands().flat_map(|below| [vec![below.get_name()], commands(below)].concat()).collect()
}

/// Returns the corrected form of one argument, or `None` if it needs no correction.
fn correction(text: &str, flags: &BTreeSet<String>) -> Option<Vec<String>> {
    let bare = text.trim_start_matches(DASHES);
    let dashes = &text[..text.len() - bare.len()];
    // The flag and its value are one argument if they were quoted together.
    let end = bare.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(bare.len());
    let (name, rest) = bare.split_at(end);
    let value = rest.strip_prefix('=').unwrap_or(rest.trim_start());
    let with_value = |flag: &str| match rest.is_empty() {
        true => vec![format!("--{flag}")],
        false => vec![format!("--{flag}={value}")],
    };
    if dashes.is_empty() || name.chars().count() < 2 {
        // `-x` can only mean `-X`.
        return (dashes == "-" && name == "x").then(|| vec!["-X".to_owned()]);
    }
    if flags.contains(name) {
        return (dashes != "--" || rest.starts_with(char::is_whitespace)).then(|| with_value(name));
    }
    if dashes == "-" {
        return None;
    }
    if let Some(property) = name.strip_prefix("kafka.").and_then(kafka::canonical) {
        return Some(vec!["--kafka".to_owned(), format!("{property}={value}")]);
    }
    let same = flags.iter().find(|flag| flag.replace('-', "") == name.to_lowercase().replace(['-', '_', '.'], ""));
    let flag = same.map(String::as_str).or_else(|| aliases::setting(name)?.flag)?;
    Some(with_value(flag))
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
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(argument) = text(&error, ContextKind::InvalidArg)
    {
        let name = argument.trim_start_matches('-');
        let is_flag = name != argument && !name.contains(['=', ' ']);
        if let Some(setting) = aliases::suggestion(name).filter(|_| is_flag) {
            let tip = match setting.flag {
                Some(flag) => format!("did you mean '--{flag}'? {}", setting.summary()),
                None => format!(
                    "{} has no flag; set the variable {}, or use the configuration file",
                    setting.key,
                    setting.variable()
                ),
            };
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
