//! What the settings mean for the rows of one relation, and the topic of a row.

use std::collections::HashMap;
use std::sync::Arc;

use super::intern::Names;
use super::template::Template;
use super::topic;
use crate::message::outbox::{Found, OutboxMessage, Poison, PoisonReason, Shown, column_bytes, table_name};
use crate::pgoutput::Row;

/// What the settings mean for one relation.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) topic: Vec<Source>,
    /// False if the row's topic is only guessed from a member's name, which must not override a usable template.
    pub(super) uses_row_topic: bool,
    /// One for each of [`super::own_headers::OwnHeaders::columns`]; None: these rows are older than the column.
    pub(super) columns: Vec<Option<Found>>,
    pub(super) key_column: Arc<str>,
    pub(super) payload_column: Arc<str>,
    pub(super) headers_column: Arc<str>,
    /// Only the name of the column says that it holds headers: what cannot be one is left out.
    pub(super) headers_are_by_name: bool,
    /// Their values are texts in base64.
    pub(super) headers_are_base64: bool,
    /// `json` or `jsonb`.
    pub(super) payload_is_json: bool,
}

/// Where a part of the topic's name comes from.
#[derive(Debug)]
pub(super) enum Source {
    Literal(String),
    Column(usize, Arc<str>),
    /// A member of a column's JSON, or a text that filters change.
    Part(Found),
    /// Something for which the table has no column. Only where a topic column may name the topic instead, or where the rows are older than
    /// the column.
    Absent(String),
}

pub(super) fn bound<'a>(bindings: &'a HashMap<u32, Binding>, row: &Row) -> &'a Binding {
    let binding = bindings.get(&row.relation.oid);
    binding.unwrap_or_else(|| panic!("relation {} has rows to route but was never bound", table_name(&row.relation)))
}

pub(super) fn topic_name(
    binding: &Binding,
    template: &Template,
    topics: &mut Names,
    scratch: &mut Vec<u8>,
    message: &OutboxMessage,
    row: &Row,
) -> Result<Arc<str>, Poison> {
    let name: &[u8] = match &message.topic {
        Some(topic) if binding.uses_row_topic => topic,
        _ => {
            scratch.clear();
            for source in &binding.topic {
                match source {
                    Source::Literal(text) => scratch.extend_from_slice(text.as_bytes()),
                    Source::Column(index, column) => match column_bytes(row, *index) {
                        Some(value) if !value.is_empty() => scratch.extend_from_slice(value),
                        value => return Err(no_topic_part(template, column, value.is_some())),
                    },
                    Source::Part(found) => match found.text(row) {
                        Ok(Some(value)) if !value.is_empty() => scratch.extend_from_slice(&value),
                        Ok(value) => return Err(no_topic_part(template, found.name(), value.is_some())),
                        Err(sentence) => return Err(Poison::new(PoisonReason::BadTopic, sentence)),
                    },
                    Source::Absent(field) => return Err(absent_topic_part(template, field)),
                }
            }
            scratch
        }
    };
    // What is known was checked when it came first.
    let text = std::str::from_utf8(name).ok();
    if let Some(known) = text.and_then(|text| topics.known(text)) {
        return Ok(known);
    }
    match topic::check(name) {
        Ok(text) => Ok(topics.intern(text)),
        Err(why) => Err(Poison::new(
            PoisonReason::BadTopic,
            format!("Kafka allows no topic {}: {why}; mend the row's topic or route.topic", Shown(name)),
        )),
    }
}

fn no_topic_part(template: &Template, column: &str, empty: bool) -> Poison {
    let what = if empty { "empty" } else { "NULL" };
    Poison::new(
        PoisonReason::BadTopic,
        format!(
            "column \"{column}\" is {what}, but the topic template {template} needs it; write a value, or change \
             route.topic"
        ),
    )
}

fn absent_topic_part(template: &Template, field: &str) -> Poison {
    Poison::new(
        PoisonReason::BadTopic,
        format!(
            "the row names no topic, and the topic template {template} needs {field}, for which it has no column; write a topic, or \
             change route.topic"
        ),
    )
}
