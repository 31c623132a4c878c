//! Translates the options of Debezium's `EventRouter`.

use std::sync::LazyLock;

use regex_lite::Regex;
use toml::{Table, Value};

use super::ConnectorTranslator;
use super::chain::literal_around_group;
use super::converters::ValueAndHeaderConverters;
use super::output::word;
use super::references::{self, ValuePart};
use crate::config::Converter;

/// The template for the value of `route.by.field`.
const ROUTED_BY: &str = "{aggregate_type}";
const PLACEMENT: &str = "table.fields.additional.placement";

/// Matches a group reference in a Java replacement string: `$1` or `${name}`.
static GROUP: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\$(\d)|\$\{([a-z][A-Za-z0-9]*)\}").expect("the pattern is valid"));

/// Describes how the transformations turn a table's rows into records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RowToRecordMapping {
    /// The prefix of the router's options, `transforms.NAME.`.
    prefix: String,
    id: String,
    key: String,
    pub payload: String,
    pub routed_by: String,
    timestamp: Option<String>,
    partition: Option<String>,
    /// A template for `route.topic`.
    pub topic: String,
    pub has_id: bool,
    /// The names and columns of the additional headers.
    pub headers: Vec<(String, String)>,
    pub envelope: Vec<(String, String)>,
    /// The names and values of the constant headers.
    pub fixed_headers: Vec<(String, String)>,
    expands_json: bool,
    keeps_json_nulls: bool,
    has_tombstones: bool,
    pub ignores_missing_columns: bool,
    /// The options that determined the topic.
    pub topic_origins: Vec<String>,
    pub header_origins: Vec<String>,
}

impl RowToRecordMapping {
    /// Returns the columns that the router requires.
    pub(crate) fn required_columns(&self) -> impl Iterator<Item = &String> {
        [&self.id, &self.key, &self.payload, &self.routed_by].into_iter().chain(&self.timestamp).chain(&self.partition)
    }
}

impl ConnectorTranslator<'_> {
    pub(super) fn event_router(&mut self, prefix: &str) -> RowToRecordMapping {
        let key = |name: &str| format!("{prefix}{name}");
        let mut column = |name: &str, default: &str| self.value(&key(name)).unwrap_or_else(|| default.to_owned());
        let topic_keys = [key("route.topic.regex"), key("route.topic.replacement")];
        let mut routing = RowToRecordMapping {
            prefix: prefix.to_owned(),
            id: column("table.field.event.id", "id"),
            key: column("table.field.event.key", "aggregateid"),
            payload: column("table.field.event.payload", "payload"),
            routed_by: column("route.by.field", "aggregatetype"),
            timestamp: self.value(&key("table.field.event.timestamp")),
            topic: self.renamed_topic(
                ROUTED_BY,
                &topic_keys,
                Some(["(?<routedByValue>.*)", "outbox.event.${routedByValue}"]),
            ),
            has_id: true,
            ignores_missing_columns: self
                .options
                .peek(&key("table.field.additional.missing"))
                .is_some_and(|it| it.eq_ignore_ascii_case("ignore")),
            expands_json: self.flag(&key("table.expand.json.payload")),
            keeps_json_nulls: self.choice(&key("table.json.payload.null.behavior"), &["ignore", "optional_bytes"])
                != "ignore",
            has_tombstones: self.flag(&key("route.tombstone.on.empty.payload")),
            topic_origins: topic_keys.into(),
            header_origins: vec![key(PLACEMENT)],
            ..RowToRecordMapping::default()
        };
        for entry in self.list(&key(PLACEMENT)) {
            let parts: Vec<&str> = entry.split(':').map(str::trim).collect();
            let column = parts[0].to_owned();
            let name = (*parts.get(2).unwrap_or(&parts[0])).to_owned();
            match parts
                .get(1)
                .filter(|_| parts.len() <= 3 && !parts.contains(&""))
                .map(|it| it.to_lowercase())
                .as_deref()
            {
                Some("header") => routing.headers.push((name, column)),
                Some("envelope") if !name.contains('=') => routing.envelope.push((name, column)),
                Some("partition") => routing.partition = Some(column),
                _ => self.refuse(
                    &key(PLACEMENT),
                    "an entry is not column:header, column:envelope or column:partition, with an optional :name",
                ),
            }
        }
        routing
    }

    /// Applies a regular expression and its replacement to a topic template. `defaults` are the values of both options.
    pub(super) fn renamed_topic(&mut self, topic: &str, keys: &[String; 2], defaults: Option<[&str; 2]>) -> String {
        let [default_regex, default_replacement] = defaults.unwrap_or_default().map(str::to_owned);
        let regex = self.value(&keys[0]).unwrap_or(default_regex);
        let replacement = self.options.take(&keys[1]).unwrap_or(default_replacement);
        let matched = literal_around_group(&regex)
            .and_then(|(before, name, after)| Some((name, topic.strip_prefix(&before)?.strip_suffix(&after)?)));
        let Some((group_name, group)) = matched else {
            let remedy = "write the topic into a column, and name that column in columns.topic";
            self.refuse(
                &keys[0],
                format!("walpost builds a topic from whole columns, not from parts of their values; {remedy}"),
            );
            return topic.to_owned();
        };
        let mut template = String::new();
        let mut end = 0;
        for captures in GROUP.captures_iter(&replacement) {
            let (Some(whole), Some(name)) = (captures.get(0), captures.get(1).or(captures.get(2))) else { continue };
            template += &self.topic_text(&keys[1], &replacement[end..whole.start()]);
            match name.as_str() {
                "0" => template += topic,
                name if group_name.is_some_and(|own| own == name || name == "1") => template += group,
                name => self.refuse(
                    &keys[1],
                    format!("the regular expression has no group {name}, so Debezium's task fails too"),
                ),
            }
            end = whole.end();
        }
        template + &self.topic_text(&keys[1], &replacement[end..])
    }

    /// Translates a part of a replacement that has no group. A reference becomes a variable of the template.
    fn topic_text(&mut self, key: &str, text: &str) -> String {
        let mut template = String::new();
        for part in references::parts(text) {
            match part {
                ValuePart::Text(text) => {
                    let text = text.replace('\\', "");
                    if !text.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it)) {
                        self.refuse(key, "it contains a character that is not allowed in a topic name");
                    }
                    template += &text;
                }
                ValuePart::Reference(reference) => match &reference.variable {
                    Some(variable) => {
                        self.out.step(format!(
                            "Set the variable {variable} to the value that it has for the connector, because the topic \
                             name contains it."
                        ));
                        template += &format!("{{env:{variable}}}");
                    }
                    None => self
                        .refuse(key, format!("it depends on {reference}; write the value or a variable into the file")),
                },
            }
        }
        template
    }

    pub(super) fn write_routing(&mut self, routing: RowToRecordMapping, formats: &ValueAndHeaderConverters) {
        let key = |name: &str| format!("{}{name}", routing.prefix);
        self.set("preset", "event-router", &["transforms", &key("type")]);
        self.set("on_null_key", "allow", &[]);
        let on_null_payload = if routing.has_tombstones { "tombstone" } else { "convert" };
        self.set("on_null_payload", on_null_payload, &[&key("route.tombstone.on.empty.payload")]);
        self.set(
            "route.topic",
            routing.topic.as_str(),
            &Vec::from_iter(routing.topic_origins.iter().map(String::as_str)),
        );
        for (setting, column, option) in [
            ("message_id", &routing.id, "table.field.event.id"),
            ("aggregate_type", &routing.routed_by, "route.by.field"),
            ("aggregate_id", &routing.key, "table.field.event.key"),
            ("payload", &routing.payload, "table.field.event.payload"),
        ] {
            self.set(&format!("columns.{setting}"), column.as_str(), &[&key(option)]);
        }
        if let Some(column) = &routing.partition {
            self.set("columns.partition", column.as_str(), &[&key(PLACEMENT)]);
        }
        self.write_headers(&routing, formats);
        if routing.expands_json || self.options.has(&key("table.expand.json.payload")) {
            self.set("connect.expand_json", routing.expands_json, &[&key("table.expand.json.payload")]);
        }
        if self.options.has(&key("table.json.payload.null.behavior")) {
            self.set("connect.keep_json_nulls", routing.keeps_json_nulls, &[&key("table.json.payload.null.behavior")]);
        }
        if !routing.envelope.is_empty() {
            let member = |(name, column): &(String, String)| {
                if name == column { name.clone() } else { format!("{name}={column}") }
            };
            self.set("connect.envelope", Vec::from_iter(routing.envelope.iter().map(member)), &[&key(PLACEMENT)]);
        }
        if let Some(column) = &routing.timestamp {
            // The release of a scheduled event renews the creation time, so that its record is not old on arrival.
            for setting in ["connect.timestamp", "columns.created_at"] {
                self.set(setting, column.as_str(), &[&key("table.field.event.timestamp")]);
            }
        }
        self.other_router_options(&routing, formats);
    }

    fn write_headers(&mut self, routing: &RowToRecordMapping, formats: &ValueAndHeaderConverters) {
        let origins = Vec::from_iter(routing.header_origins.iter().map(String::as_str));
        let mut names: Vec<&str> = Vec::new();
        for (name, _) in routing.headers.iter().chain(&routing.fixed_headers) {
            if names.contains(&name.as_str()) {
                self.refuse(
                    origins[0],
                    format!(
                        "the header {} is written twice, but walpost writes each header name only once",
                        word(name)
                    ),
                );
            }
            names.push(name);
        }
        if !routing.has_id {
            self.set("headers.id", "", &origins);
            self.out.differs("Without the header id, walpost cannot avoid duplicates after a crash.".to_owned());
        }
        self.set("headers.event_type", "", &[]);
        let [token, _] = ["token", "origin"].map(|own| {
            let name = if names.contains(&own) { format!("walpost_{own}") } else { return own.to_owned() };
            self.set(&format!("headers.{own}"), name.as_str(), &[]);
            name
        });
        self.out.differs(format!(
            "Each record also has the header {token}, with which walpost avoids duplicates after a crash."
        ));
        if !routing.headers.is_empty() {
            let columns = routing.headers.iter().map(|(name, column)| (name.clone(), column.as_str().into()));
            self.set("headers.columns", Table::from_iter(columns), &origins[..1]);
        }
        if !routing.fixed_headers.is_empty() {
            let value = |text: &String| match formats.headers {
                Converter::Json if text.parse::<i64>().is_err() && text.parse::<bool>().is_err() => {
                    serde_json::json!(text).to_string()
                }
                _ => text.clone(),
            };
            if formats.headers == Converter::JsonWithSchema {
                self.refuse(
                    "header.converter",
                    "walpost does not write a schema for an inserted header; set headers.fixed to the value that the \
                     records actually have",
                );
            }
            let fixed = routing.fixed_headers.iter().map(|(name, text)| (name.clone(), Value::from(value(text))));
            self.set("headers.fixed", Table::from_iter(fixed), &origins[1..]);
        }
    }

    fn other_router_options(&mut self, routing: &RowToRecordMapping, formats: &ValueAndHeaderConverters) {
        let key = |name: &str| format!("{}{name}", routing.prefix);
        let names_schema = !routing.envelope.is_empty() && formats.value == Converter::JsonWithSchema;
        if names_schema && let Some(prefix) = self.topic_prefix() {
            self.options.take("topic.prefix");
            self.set("connect.schema_prefix", prefix, &["topic.prefix"]);
            let text = "The name of the envelope's schema contains each row's own aggregate type, whereas Debezium \
                reuses the name from an earlier row.";
            self.out.differs(text.to_owned());
        }
        for option in [key("table.field.event.schema.version"), "schema.name.adjustment.mode".to_owned()] {
            if names_schema && self.options.peek(&option).is_some_and(|value| value != "none") {
                self.refuse(&option, "walpost cannot reproduce how it changes the envelope's schema");
            }
            self.not_needed(&option, "this affects only the schema of an envelope, which these records do not have");
        }
        let adjustment = key("field.name.adjustment.mode");
        if routing.expands_json && self.options.peek(&adjustment).is_some_and(|value| value != "none") {
            self.refuse(&adjustment, "walpost does not rename the fields of a payload");
        }
        self.not_needed(&key("table.op.invalid.behavior"), "walpost publishes inserts and ignores updates");
        self.not_needed(&key("table.field.additional.missing"), "`walpost setup` reports a column that is missing");
        for option in self.options.remaining(&routing.prefix) {
            if option.starts_with(&key("tracing.")) {
                self.note_tracing(&option);
            } else if option == key("table.field.event.payload.id") && routing.key == "aggregateid" {
                self.refuse(
                    &option,
                    "Debezium 1 took the key from this column, and later releases do not; set table.field.event.key",
                );
            } else {
                self.unknown(&option);
            }
        }
    }
}
