//! Resolves the routing settings for one relation, and determines the topic of a row.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::connect::ConnectBinding;
use super::intern::InternedNames;
use super::template::Template;
use super::topic;
use crate::message::outbox::{
    Field, FieldReader, Mapping, OutboxMessage, PoisonError, PoisonReason, QuotedBytes, UndecidedColumn, column_bytes,
    last_part, table_name,
};
use crate::pgoutput::Row;

/// The routing settings, resolved against the columns of one relation.
#[derive(Debug)]
pub(super) struct RelationRouting {
    /// The text that precedes both the template and a row's own topic.
    pub(super) prefix: String,
    pub(super) topic: Vec<ResolvedTemplatePart>,
    /// Whether a row's own topic overrides the template. It does not if the template contains it, or if it is only
    /// guessed from a JSON field's name.
    pub(super) uses_row_topic: bool,
    /// A reader for each of [`super::own_headers::OwnHeaders::columns`], or `None` if these rows predate the column.
    pub(super) columns: Vec<Option<FieldReader>>,
    pub(super) key_column: Arc<str>,
    pub(super) payload_column: Arc<str>,
    pub(super) headers_column: Arc<str>,
    /// Whether the headers column was inferred from its name. Values that cannot be headers are then omitted.
    pub(super) headers_are_by_name: bool,
    /// Whether the header values are encoded in base64.
    pub(super) headers_are_base64: bool,
    /// Whether the payload column is of type `json` or `jsonb`.
    pub(super) payload_is_json: bool,
    /// `None` unless the settings convert a part of the record.
    pub(super) connect: Option<Box<ConnectBinding>>,
    pub(super) undecided: Vec<UndecidedColumn>,
}

/// The source of one part of a topic name.
#[derive(Debug)]
pub(super) enum ResolvedTemplatePart {
    Literal(String),
    Field(FieldReader),
    /// A name for which the relation has no column. This is allowed only if a topic column may supply the topic
    /// instead, if the rows predate the column, or if they are logical messages.
    Absent(String),
}

/// Returns whether a template contains the row's own topic, as `staging.{topic}` does.
pub(super) fn names_row_topic(template: &[ResolvedTemplatePart], mapping: &Mapping) -> bool {
    let topic = mapping.found(Field::Topic).map(FieldReader::name);
    template.iter().any(|part| matches!(part, ResolvedTemplatePart::Field(reader) if Some(reader.name()) == topic))
}

pub(super) fn bound<'a>(bindings: &'a BTreeMap<u32, RelationRouting>, row: &Row) -> &'a RelationRouting {
    let binding = bindings.get(&row.relation.oid);
    binding.unwrap_or_else(|| panic!("relation {} has rows to route but was never bound", table_name(&row.relation)))
}

pub(super) fn topic_name(
    binding: &RelationRouting,
    template: &Template,
    topics: &mut InternedNames,
    scratch: &mut Vec<u8>,
    message: &OutboxMessage,
    row: &Row,
) -> Result<Arc<str>, PoisonError> {
    scratch.clear();
    scratch.extend_from_slice(binding.prefix.as_bytes());
    match &message.topic {
        Some(topic) if binding.uses_row_topic => scratch.extend_from_slice(topic),
        _ => {
            for source in &binding.topic {
                match source {
                    ResolvedTemplatePart::Literal(text) => scratch.extend_from_slice(text.as_bytes()),
                    ResolvedTemplatePart::Field(reader) => {
                        let owned;
                        // A plain column is borrowed, which saves a reference count.
                        let value = match reader.plain().and_then(|index| column_bytes(row, index)) {
                            value @ Some(_) => value,
                            None => {
                                owned =
                                    reader.text(row).map_err(|text| PoisonError::new(PoisonReason::BadTopic, text))?;
                                owned.as_deref()
                            }
                        };
                        match value {
                            Some(value) if !value.is_empty() => scratch.extend_from_slice(value),
                            _ => return Err(no_topic_part(template, reader.name(), value.is_some())),
                        }
                    }
                    ResolvedTemplatePart::Absent(field) => return Err(absent_topic_part(template, field)),
                }
            }
        }
    }
    let name: &[u8] = scratch;
    // A known name was validated when it first occurred.
    let text = std::str::from_utf8(name).ok();
    if let Some(known) = text.and_then(|text| topics.known(text)) {
        return Ok(known);
    }
    match topic::check(name) {
        Ok(text) => Ok(topics.intern(text)),
        Err(why) => {
            let is_from_row = message.topic.is_some() && binding.uses_row_topic;
            let problem = if is_from_row || is_named_by_types(binding, message, row) {
                format!("{} is not a valid topic name: {why}", QuotedBytes(name))
            } else {
                format!("the result of {template} is not a valid topic name: {why}")
            };
            if !is_from_row && let Some(column) = qualified_part(binding, row) {
                let remedy = format!("write {{{column}|last}} in route.topic to use only the last part of that name");
                return Err(PoisonError::new(PoisonReason::BadTopic, format!("{problem}; {remedy}")));
            }
            let setting = if is_from_row { "columns.topic" } else { "route.topic" };
            Err(PoisonError::invalid_value(PoisonReason::BadTopic, |fix| {
                format!("{problem}; {fix}, or change {setting}")
            }))
        }
    }
}

/// Returns whether the template uses only the row's topic and types. Any other part, such as the key, must not be quoted.
fn is_named_by_types(binding: &RelationRouting, message: &OutboxMessage, row: &Row) -> bool {
    let types = [&message.topic, &message.aggregate_type, &message.event_type];
    binding.topic.iter().all(|part| match part {
        ResolvedTemplatePart::Field(reader) => reader.text(row).is_ok_and(|value| types.contains(&&value)),
        ResolvedTemplatePart::Literal(_) | ResolvedTemplatePart::Absent(_) => true,
    })
}

/// Returns a column of the template whose value is a qualified name, such as `App\Models\Order`, with a valid last part.
fn qualified_part<'a>(binding: &'a RelationRouting, row: &Row) -> Option<&'a str> {
    binding.topic.iter().find_map(|part| {
        let ResolvedTemplatePart::Field(reader) = part else { return None };
        let value = reader.text(row).ok()??;
        let last = last_part(str::from_utf8(&value).ok()?);
        (topic::first_bad_byte(&value).is_some() && topic::check(last.as_bytes()).is_ok()).then(|| &**reader.name())
    })
}

fn no_topic_part(template: &Template, column: &str, empty: bool) -> PoisonError {
    let what = if empty { "empty" } else { "NULL" };
    PoisonError::invalid_value(PoisonReason::BadTopic, |fix| {
        format!(
            "column \"{column}\" is {what}, but the topic template {template} needs it; {fix}, or change \
             route.topic"
        )
    })
}

fn absent_topic_part(template: &Template, field: &str) -> PoisonError {
    PoisonError::invalid_value(PoisonReason::BadTopic, |fix| {
        format!(
            "the row names no topic, and the topic template {template} needs {field}, for which it has no column; \
             {fix}, or change route.topic"
        )
    })
}
