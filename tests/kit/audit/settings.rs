//! Remembers the settings of every walpost command, so that the audit knows where the rows of a database belong.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Mutex;

use super::row::{CleanedRow, squashed};
use crate::{Kafka, listening};

const DEFAULT_TEMPLATE: &str = "outbox.event.{aggregate_type}";
const TOPIC_BYTES_MAX: usize = 249;
/// A command whose settings have one of these words may publish something other than the column `payload`.
const CONVERTING: [&str; 3] = ["payload", "connect", "preset"];

static COMMANDS: Mutex<BTreeSet<CommandSettings>> = Mutex::new(BTreeSet::new());
/// The plaintext port of the cluster behind each bootstrap address that the kit has handed out.
static CLUSTERS: Mutex<BTreeMap<String, u16>> = Mutex::new(BTreeMap::new());

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CommandSettings {
    /// The arguments, the environment and the settings file.
    text: String,
    is_relay: bool,
    templates: Vec<String>,
}

pub fn note_cluster(address: &str, port: u16) {
    CLUSTERS.lock().expect("no panic under this lock").insert(address.to_owned(), port);
}

pub fn note_command(arguments: &[String], environment: &[(String, String)]) {
    let setting = |flag: &str, variable: &str| {
        let argument = arguments.windows(2).find(|pair| pair[0] == flag).map(|pair| &pair[1]);
        argument.or(environment.iter().rfind(|(name, _)| name == variable).map(|(_, value)| value))
    };
    // Some tests name a pipe, a device or a huge file.
    let path = setting("-c", "").or(setting("--config", "WALPOST_CONFIG"));
    let path = path.filter(|path| fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() < 1 << 20));
    let file = path.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let toml = toml::Value::Table(file.parse().unwrap_or_default());
    let template = |section: &toml::Value| Some(section.get("route")?.get("topic")?.as_str()?.to_owned());
    let own = setting("--topic", "WALPOST_TOPIC").cloned().or_else(|| template(&toml));
    let mut templates = vec![own.unwrap_or_else(|| DEFAULT_TEMPLATE.to_owned())];
    let tables = toml.get("tables").and_then(toml::Value::as_table);
    templates.extend(tables.into_iter().flat_map(toml::Table::values).filter_map(template));
    for (name, value) in environment {
        templates.iter_mut().for_each(|template| *template = template.replace(&format!("{{env:{name}}}"), value));
    }
    let variables: Vec<String> = environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let text = format!("{} {} {file}", arguments.join(" "), variables.join(" "));
    let is_relay = arguments.first().is_some_and(|first| first == "run");
    COMMANDS.lock().expect("no panic under this lock").insert(CommandSettings { text, is_relay, templates });
}

/// The combined settings of the relays of one database, or of its other commands if no relay has run.
pub struct DatabaseSettings {
    templates: BTreeSet<String>,
    ports: BTreeSet<u16>,
    pub converts_payloads: bool,
}

impl DatabaseSettings {
    pub fn of(database: &str) -> DatabaseSettings {
        let all = COMMANDS.lock().expect("no panic under this lock");
        let mut commands: Vec<_> = all.iter().filter(|command| mentions(&command.text, database)).collect();
        if commands.iter().any(|command| command.is_relay) {
            commands.retain(|command| command.is_relay);
        }
        let clusters = CLUSTERS.lock().expect("no panic under this lock");
        let used = clusters.iter().filter(|(address, _)| commands.iter().any(|it| mentions(&it.text, address)));
        let converts = |text: String| CONVERTING.iter().any(|word| text.contains(word));
        let templates = commands.iter().flat_map(|command| command.templates.iter().map(String::as_str));
        let fallback = commands.is_empty().then_some(DEFAULT_TEMPLATE);
        DatabaseSettings {
            // A column of the row can also name the topic.
            templates: templates.chain(fallback).chain(["{topic}"]).map(str::to_owned).collect(),
            ports: used.map(|(_, port)| *port).collect(),
            converts_payloads: commands.iter().any(|command| converts(command.text.to_lowercase())),
        }
    }

    /// Returns the clusters that are still running, or else the shared one.
    pub fn clusters(&self) -> Vec<Kafka> {
        let running: Vec<Kafka> = self.ports.iter().copied().filter(|port| listening(*port)).map(Kafka::at).collect();
        assert!(
            self.ports.is_empty() || !running.is_empty(),
            "the audit cannot read Kafka; keep it running until Postgres is dropped, or call `postgres.waive_audit`"
        );
        if running.is_empty() { vec![Kafka::at(Kafka::shared().brokers()[0].port)] } else { running }
    }

    /// Returns the [`squashed`] names that a template gives if each placeholder stands for any value of the row.
    pub fn topics(&self, row: &CleanedRow) -> BTreeSet<String> {
        let short = row.values.iter().filter(|value| (1..=TOPIC_BYTES_MAX).contains(&value.len()));
        let values: BTreeSet<String> = short.map(|value| squashed(value)).collect();
        let mut topics = BTreeSet::new();
        for template in &self.templates {
            let mut names = vec![String::new()];
            for (at, part) in template.split(['{', '}']).enumerate() {
                let literal = BTreeSet::from([squashed(part.as_bytes())]);
                let parts = if at % 2 == 0 { &literal } else { &values };
                names = names.iter().flat_map(|name| parts.iter().map(move |part| format!("{name}{part}"))).collect();
            }
            topics.extend(names);
        }
        topics
    }
}

/// Returns whether `text` has `name`, and not only a longer name that begins with it.
fn mentions(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| !text[at + name.len()..].starts_with(char::is_alphanumeric))
}
