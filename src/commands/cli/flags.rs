//! The flags of settings, which may stand before or after the command. Their names, defaults and help come from the table in
//! [`crate::config::settings`].

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Args;

use crate::config::{Secret, kafka, settings};

/// The settings that have a flag. Addresses and properties may hold a password, so they are secrets here.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Settings (before or after the command)")]
pub struct SettingFlags {
    #[arg(long, value_name = "URL", value_parser = secret, help = help("postgres.url"))]
    pub database_url: Option<Secret>,
    #[arg(long, value_name = "TABLE", help = help("postgres.table"))]
    pub table: Option<String>,
    #[arg(long, value_name = "SLOT", help = help("postgres.slot"))]
    pub slot: Option<String>,
    #[arg(long, value_name = "NAME", help = help("postgres.publication"))]
    pub publication: Option<String>,
    #[arg(long, value_name = "HOST:PORT,...", help = help("kafka.brokers"))]
    pub brokers: Option<String>,
    #[arg(
        short = 'X',
        long = "kafka",
        value_name = "NAME=VALUE",
        value_parser = property,
        help = "A librdkafka property; may be given several times [env: WALPOST_KAFKA_<NAME>] [file: kafka.properties]"
    )]
    pub kafka: Vec<PropertyFlag>,
    #[arg(long, value_name = "HOW", help = help("topics.create"))]
    pub topics_create: Option<String>,
    #[arg(long, value_name = "TEMPLATE", help = help("route.topic"))]
    pub topic: Option<String>,
    #[arg(long, value_name = "ADDRESS", help = help("http.listen"))]
    pub http: Option<String>,
    #[arg(long, value_name = "NAME", help = help("name"))]
    pub name: Option<String>,
    #[arg(long, value_name = "N", help = help("shard"))]
    pub shard: Option<String>,
    #[arg(
        short,
        long,
        value_name = "FILE",
        help = "The configuration file, TOML [env: WALPOST_CONFIG] [default: none]"
    )]
    pub config: Option<PathBuf>,
    #[arg(long, value_name = "LEVEL", help = help("log.level"))]
    pub log_level: Option<String>,
    #[arg(long, value_name = "FORMAT", help = help("log.format"))]
    pub log_format: Option<String>,
}

/// `-X name=value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyFlag {
    pub name: String,
    pub value: Secret,
}

impl SettingFlags {
    /// A flag nearer to the command's end wins; properties add up.
    pub(super) fn merge(&mut self, later: SettingFlags) {
        let SettingFlags {
            database_url,
            table,
            slot,
            publication,
            brokers,
            kafka,
            topics_create,
            topic,
            http,
            name,
            shard,
            config,
            log_level,
            log_format,
        } = later;
        fn replace<T>(earlier: &mut Option<T>, later: Option<T>) {
            *earlier = later.or(earlier.take());
        }
        replace(&mut self.database_url, database_url);
        replace(&mut self.table, table);
        replace(&mut self.slot, slot);
        replace(&mut self.publication, publication);
        replace(&mut self.brokers, brokers);
        self.kafka.extend(kafka);
        replace(&mut self.topics_create, topics_create);
        replace(&mut self.topic, topic);
        replace(&mut self.http, http);
        replace(&mut self.name, name);
        replace(&mut self.shard, shard);
        replace(&mut self.config, config);
        replace(&mut self.log_level, log_level);
        replace(&mut self.log_format, log_format);
    }

    /// Key and value of each flag that was given.
    pub(super) fn values(&self) -> Vec<(&'static str, Secret)> {
        let texts = [
            ("postgres.table", &self.table),
            ("postgres.slot", &self.slot),
            ("postgres.publication", &self.publication),
            ("kafka.brokers", &self.brokers),
            ("topics.create", &self.topics_create),
            ("route.topic", &self.topic),
            ("http.listen", &self.http),
            ("name", &self.name),
            ("shard", &self.shard),
            ("log.level", &self.log_level),
            ("log.format", &self.log_format),
        ];
        let texts = texts.into_iter().filter_map(|(key, text)| Some((key, Secret::new(text.as_ref()?))));
        self.database_url.iter().map(|url| ("postgres.url", url.clone())).chain(texts).collect()
    }
}

/// The help of a flag, from the table.
fn help(key: &str) -> String {
    let Some(setting) = settings::find(key) else {
        return String::new();
    };
    let mut variables = vec![setting.variable().into_owned()];
    if setting.is_secret() {
        variables.push(format!("{}_FILE", setting.variable()));
    }
    variables.extend(setting.foreign.iter().map(|name| (*name).to_owned()));
    let default = setting.default.map(|text| format!(" [default: {text}]")).unwrap_or_default();
    format!("{} [env: {}] [file: {}]{default}", setting.help, variables.join(", "), setting.key)
}

fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}

fn property(text: &str) -> Result<PropertyFlag, &'static str> {
    let (name, value) = text.split_at(text.find(['=', ':']).unwrap_or(0));
    let name = name.trim().trim_start_matches(['"', '\'']);
    // `linger.ms:5` is a property of a YAML file; any other colon may belong to an address.
    if name.is_empty() || value.starts_with(':') && kafka::canonical(name).is_none() {
        return Err("write name=value, such as linger.ms=5");
    }
    Ok(PropertyFlag { name: name.to_owned(), value: Secret::new(&value[1..]) })
}

impl PropertyFlag {
    /// Each property in it: `linger.ms=5,batch.size=1000` are two.
    pub(super) fn each(&self) -> Vec<(String, Secret)> {
        let mut properties = Vec::new();
        let (mut name, mut value) = (self.name.as_str(), self.value.expose());
        let next = |value: &str| {
            value.match_indices([',', ';', ' ']).find_map(|(at, _)| {
                let (name, _) = value[at + 1..].split_once('=')?;
                (name.contains('.') && kafka::canonical(name.trim()).is_some()).then_some((at, name.len()))
            })
        };
        while let Some((at, length)) = next(value) {
            properties.push((name.to_owned(), Secret::new(&value[..at])));
            name = value[at + 1..][..length].trim();
            value = &value[at + 1 + length + 1..];
        }
        properties.push((name.to_owned(), Secret::new(value)));
        properties
    }
}
