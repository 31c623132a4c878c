//! Follows the rows of one table through the connector's chain of transformations.

use super::output::word;
use super::router::RowToRecordMapping;
use super::tables::dotted;
use super::{ConnectorTranslator, references};
use crate::names::TableName;

const UNUSED: &str = "the transformation or predicate does not apply to the rows of the outbox";

/// One transformation in the chain.
pub(super) struct Transform {
    /// The prefix of its options, `transforms.NAME.`.
    prefix: String,
    /// The [`known_name`] of its class.
    class: String,
}

/// Removes the package from a class that Kafka Connect or Debezium's outbox support provides. Any other class keeps its
/// package, because it may do something else under the same name, as Debezium's own `Filter` does.
fn known_name(class: &str) -> &str {
    const PACKAGES: [&str; 4] = [
        "org.apache.kafka.connect.transforms",
        "org.apache.kafka.connect.transforms.predicates",
        "io.debezium.transforms.outbox",
        "io.debezium.transforms.tracing",
    ];
    match class.rsplit_once('.') {
        Some((package, name)) if PACKAGES.contains(&package) => name,
        _ => class,
    }
}

impl ConnectorTranslator<'_> {
    pub(super) fn transforms(&mut self) -> Vec<Transform> {
        let transform = |import: &mut Self, name: String| {
            let prefix = format!("transforms.{name}.");
            let class = import.value(&format!("{prefix}type")).unwrap_or_default();
            let (package, name) = class.rsplit_once('.').unwrap_or(("", &class));
            if name == "EventRouter" && !["", "io.debezium.transforms.outbox"].contains(&package) {
                import.out.differs(format!(
                    "{} is not Debezium's router. These settings are right only if it behaves like it.",
                    word(&class)
                ));
            }
            let class = if name == "EventRouter" { name } else { known_name(&class) };
            Transform { prefix, class: class.to_owned() }
        };
        let transforms: Vec<Transform> =
            self.list("transforms").into_iter().map(|name| transform(self, name)).collect();
        if !transforms.iter().any(|transform| transform.class == "EventRouter") {
            let why = "the connector has no EventRouter, so it publishes change events; walpost relays only an outbox";
            self.refuse("transforms", why);
            return Vec::new();
        }
        transforms
    }

    /// Returns how a table's rows are routed, or `None` if they are dropped or cannot be translated.
    pub(super) fn follow_chain(&mut self, transforms: &[Transform], table: &TableName) -> Option<RowToRecordMapping> {
        let mut routing: Option<RowToRecordMapping> = None;
        let mut inserted_headers = Vec::new();
        for Transform { prefix, class } in transforms {
            let type_key = format!("{prefix}type");
            if !self.applies(prefix, table, routing.as_ref())? {
                continue;
            }
            match (class.as_str(), &mut routing) {
                ("Filter", None) => {
                    self.out
                        .differs(format!("The connector drops the changes of {table}, so walpost does not read them."));
                    return None;
                }
                ("EventRouter", None) => routing = Some(self.event_router(prefix)),
                // A second router passes through the records that the first one has routed.
                ("EventRouter", Some(_)) => {}
                ("InsertHeader", _) => inserted_headers.extend(self.inserted_header(prefix)),
                ("DropHeaders", Some(routing)) => {
                    let names = self.list(&format!("{prefix}headers"));
                    routing.has_id &= !names.iter().any(|name| name == "id");
                    routing.headers.retain(|(name, _)| !names.contains(name));
                    inserted_headers.retain(|(name, _)| !names.contains(name));
                    routing.header_origins.push(format!("{prefix}headers"));
                }
                ("RegexRouter", Some(routing)) => {
                    let keys = ["regex", "replacement"].map(|name| format!("{prefix}{name}"));
                    routing.topic = self.renamed_topic(&routing.topic, &keys, None);
                    routing.topic_origins.extend(keys);
                }
                ("ActivateTracingSpan", _) => self.note_tracing(&type_key),
                (class, _) => {
                    let why = format!(
                        "walpost cannot reproduce how the transformation {} changes or drops records",
                        word(class)
                    );
                    self.refuse(&type_key, why);
                }
            }
            if ["InsertHeader", "DropHeaders", "RegexRouter"].contains(&class.as_str()) {
                self.options.remaining(prefix).iter().for_each(|option| self.unknown(option));
            }
            if class == "InsertHeader" {
                let keys = ["header", "value.literal"].map(|name| format!("{prefix}{name}"));
                routing.iter_mut().for_each(|routing| routing.header_origins.extend(keys.clone()));
            }
        }
        if routing.is_none() && !transforms.is_empty() {
            let why = format!(
                "no EventRouter applies to the rows of {table}, so they are published as change events; name the \
                 outbox table with --table"
            );
            self.refuse("transforms", why);
        }
        routing.as_mut()?.fixed_headers = inserted_headers;
        routing
    }

    /// Evaluates the predicate of a transformation for an inserted row. Returns None if that is impossible.
    fn applies(&mut self, prefix: &str, table: &TableName, routing: Option<&RowToRecordMapping>) -> Option<bool> {
        let key = format!("{prefix}predicate");
        let Some(name) = self.value(&key) else { return Some(true) };
        let is_negated = self.flag(&format!("{prefix}negate"));
        let class = self.value(&format!("predicates.{name}.type")).unwrap_or_default();
        let pattern_key = format!("predicates.{name}.pattern");
        let holds = match known_name(&class) {
            "RecordIsTombstone" if routing.is_none() => Some(false),
            "TopicNameMatches" => {
                let text = self.value(&pattern_key).unwrap_or_default();
                let pattern = self.pattern(&pattern_key, &text, false)?;
                match routing.map(|routing| &routing.topic) {
                    None => Some(pattern.is_match(&self.change_topic(table))),
                    Some(topic) if !topic.contains('{') => Some(pattern.is_match(topic)),
                    // The topic depends on the row. Only a pattern for all topics, or for Debezium's own, has a certain
                    // result.
                    Some(topic)
                        if literal_around_group(&text)
                            .is_some_and(|it| topic.starts_with(&it.0) && topic.ends_with(&it.2)) =>
                    {
                        Some(true)
                    }
                    Some(topic) => (text.contains("heartbeat") && !pattern.is_match(topic)).then_some(false),
                }
            }
            _ => None,
        };
        if holds.is_none() {
            self.refuse(&key, "its result depends on the row, but walpost treats all rows of a table in the same way");
        }
        holds.map(|holds| holds != is_negated)
    }

    /// Returns the topic that a change event has before the router.
    fn change_topic(&mut self, table: &TableName) -> String {
        let delimiter = self.options.peek("topic.delimiter").unwrap_or(".").to_owned();
        format!("{}{delimiter}{}", self.topic_prefix().unwrap_or_default(), dotted(table).replacen('.', &delimiter, 1))
    }

    pub(super) fn topic_prefix(&mut self) -> Option<String> {
        let key = ["topic.prefix", "database.server.name"].into_iter().find(|key| self.options.has(key))?;
        let text = self.options.peek(key)?.to_owned();
        self.resolve(&self.options.name(key), &text)
    }

    fn inserted_header(&mut self, prefix: &str) -> Option<(String, String)> {
        let key = format!("{prefix}value.literal");
        // A header may carry a credential, so its variable is not resolved.
        if let Some(reference) = self.options.peek(&key).and_then(references::first) {
            self.refuse(
                &key,
                format!("it comes from {reference}; remove the transformation, and set WALPOST_HEADERS_FIXED"),
            );
            return None;
        }
        let header = self.value(&format!("{prefix}header")).zip(self.value(&key));
        let is_credential = |name: &str| {
            ["auth", "secret", "password", "token", "key"].iter().any(|it| name.to_lowercase().contains(it))
        };
        if let Some((name, _)) = header.as_ref().filter(|(name, _)| is_credential(name)) {
            let name = word(name);
            let origin = self.options.name(&key);
            self.out.step(format!(
                "Set WALPOST_HEADERS_FIXED to all fixed headers, including {name}=VALUE ({origin}), which may be a \
                 secret."
            ));
            return None;
        }
        // Kafka Connect parses the literal, and reformats fractions, times and JSON.
        let is_kept = |text: &str| {
            let is_integer = text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
            is_integer
                || text.starts_with(|first: char| first.is_alphabetic() || "/_".contains(first)) && text != "null"
        };
        if !header.as_ref().is_some_and(|(_, value)| is_kept(value)) {
            self.refuse(
                &key,
                "Kafka Connect rewrites such a value; remove the transformation, and set headers.fixed to the value \
                 that the records actually have",
            );
        }
        header
    }

    pub(super) fn note_tracing(&mut self, key: &str) {
        self.options.take(key);
        self.out.differs(format!(
            "{}: walpost does not add a tracing header. Publish a traceparent column with headers.columns, and set \
             traces.endpoint to export spans.",
            self.options.name(key)
        ));
    }

    /// Reports the options of transformations and predicates that no table has used.
    pub(super) fn unused_transforms(&mut self) {
        for key in
            ["transforms.", "predicates."].iter().flat_map(|prefix| self.options.remaining(prefix)).collect::<Vec<_>>()
        {
            self.not_needed(&key, UNUSED);
        }
    }
}

/// Splits a regular expression of the form `before(.*)after` into its literal texts and the group's name.
pub(super) fn literal_around_group(pattern: &str) -> Option<(String, Option<&str>, String)> {
    let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
    let (before, after) = pattern.split_once(".*").or_else(|| pattern.split_once(".+"))?;
    let (before, name, after) = match (before.rsplit_once('('), after.strip_prefix(')')) {
        (Some((before, "")), Some(after)) => (before, Some("1"), after),
        (Some((before, name)), Some(after)) => (before, Some(name.strip_prefix("?<")?.strip_suffix('>')?), after),
        _ => (before, None, after),
    };
    let literal = |text: &str| {
        let text = text.replace("\\.", ".").replace("\\-", "-");
        text.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it)).then_some(text)
    };
    Some((literal(before)?, name, literal(after)?))
}
