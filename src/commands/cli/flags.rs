//! Defines the flags of the global settings, which are accepted before and after the command. Their names, defaults and
//! descriptions come from [`crate::config::settings`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, value_parser};

use crate::config::{Secret, kafka, settings};

/// The key of each setting that has a flag, and the name of its value in the help.
const FLAGS: [(&str, &str); 12] = [
    ("postgres.url", "URL"),
    ("postgres.table", "TABLE"),
    ("postgres.slot", "SLOT"),
    ("postgres.publication", "NAME"),
    ("kafka.brokers", "HOST:PORT,..."),
    ("topics.create", "POLICY"),
    ("route.topic", "TEMPLATE"),
    ("http.listen", "ADDRESS"),
    ("name", "NAME"),
    ("shard", "N"),
    ("log.level", "LEVEL"),
    ("log.format", "FORMAT"),
];

/// The global settings that were given as flags. Any value may contain a password, so all values are treated as
/// secrets.
#[derive(Clone, Debug, Default)]
pub struct SettingFlags {
    /// The values, indexed by the key of their setting.
    pub values: BTreeMap<&'static str, Secret>,
    pub kafka: Vec<PropertyFlag>,
    pub config: Option<PathBuf>,
}

impl SettingFlags {
    /// Adds the flags to one level of the command line.
    pub(super) fn add_to(command: clap::Command) -> clap::Command {
        let arguments = SettingFlags::arguments_for(&command);
        command.next_help_heading("Global settings (before or after the command)").args(arguments)
    }

    /// Returns the flags whose names the command does not use for options of its own.
    pub(super) fn arguments_for(command: &clap::Command) -> Vec<Arg> {
        let is_free = |flag: &Arg| command.get_arguments().all(|own| own.get_long() != flag.get_long());
        SettingFlags::arguments().filter(is_free).collect()
    }

    /// Returns clap's description of each flag.
    pub(super) fn arguments() -> impl Iterator<Item = Arg> {
        let settings = FLAGS.map(|(key, value_name)| {
            let setting = settings::find(key).expect("every flag belongs to a setting");
            let argument = Arg::new(key).long(setting.flag).value_name(value_name).value_parser(secret);
            let is_common = ["postgres.url", "postgres.table", "kafka.brokers"].contains(&key);
            argument.help(setting.summary()).long_help(long_help(setting)).hide_short_help(!is_common)
        });
        let kafka = Arg::new("kafka").short('X').long("kafka").value_name("NAME=VALUE").value_parser(property);
        let kafka = kafka
            .action(ArgAction::Append)
            .hide_short_help(true)
            .help("A librdkafka property; can be repeated [env: WALPOST_KAFKA_<NAME>] [file: kafka.properties]");
        let config =
            Arg::new("config").short('c').long("config").value_name("FILE").value_parser(value_parser!(PathBuf));
        let config = config.help("The configuration file, in TOML [env: WALPOST_CONFIG]");
        settings.into_iter().chain([kafka, config])
    }

    /// Reads the flags of every level. A later flag overrides an earlier one, and properties accumulate.
    pub(super) fn read(matches: &ArgMatches) -> SettingFlags {
        let mut flags = SettingFlags::default();
        for level in std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1)) {
            flags.values.extend(
                FLAGS.iter().filter_map(|(key, _)| Some((*key, level.try_get_one::<Secret>(key).ok()??.clone()))),
            );
            flags.kafka.extend(level.get_many("kafka").into_iter().flatten().cloned());
            flags.config = level.get_one("config").cloned().or(flags.config);
        }
        flags
    }
}

/// One occurrence of `-X name=value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyFlag {
    pub name: String,
    pub value: Secret,
}

/// Returns the description of a flag for `walpost help`, which also names its variables, its key and its default.
fn long_help(setting: &settings::Setting) -> String {
    let mut variables = vec![setting.variable().into_owned()];
    if setting.is_secret() {
        variables.push(format!("{}_FILE", setting.variable()));
    }
    variables.extend(setting.foreign.iter().map(|name| (*name).to_owned()));
    let default = setting.default.map(|text| format!(" [default: {text}]")).unwrap_or_default();
    format!("{}.\n[env: {}] [file: {}]{default}", setting.help, variables.join(", "), setting.key)
}

fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}

fn property(text: &str) -> Result<PropertyFlag, &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected name=value, such as linger.ms=5")?;
    // A second property, such as `security.protocol`, would otherwise be lost in the value of the first.
    let mut later_names = value.split([',', ';', ' ']).skip(1).filter_map(|part| Some(part.split_once('=')?.0));
    if later_names.any(|name| name.contains('.') && kafka::meant(name).is_some()) {
        return Err("expected one property; repeat the flag for each further one");
    }
    Ok(PropertyFlag { name: name.trim().to_owned(), value: Secret::new(value) })
}
