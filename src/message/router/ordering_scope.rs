//! Expresses a row's topic and key in SQL, so that a query can find the rows whose records are ordered among each
//! other.

use std::collections::BTreeSet;

use super::Router;
use super::binding::{RelationRouting, ResolvedTemplatePart};
use crate::message::outbox::{Field, FieldReader, Mapping, MappingError};
use crate::names::quote_literal;
use crate::pgoutput::Relation;

impl Router {
    /// Returns an SQL expression that is equal for all rows with the same topic and key. If SQL cannot compute the
    /// topic or the key, the expression omits that part, and is therefore equal for more rows.
    pub fn ordering_scope_sql(&mut self, relation: &Relation, mapping: &Mapping) -> Result<String, MappingError> {
        self.bind(relation, mapping)?;
        let topic = self.of(relation).bindings.get(&relation.oid).and_then(|binding| topic_sql(binding, mapping));
        let key = mapping.found(Field::AggregateId).and_then(text_sql);
        Ok(format!("ROW({})::text", Vec::from_iter(topic.into_iter().chain(key)).join(", ")))
    }

    /// Like [`Router::ordering_scope_sql`], but the expression is empty for a row without a key, which is ordered with
    /// no other row.
    pub fn keyed_scope_sql(&mut self, relation: &Relation, mapping: &Mapping) -> Result<String, MappingError> {
        let scope = self.ordering_scope_sql(relation, mapping)?;
        Ok(match mapping.found(Field::AggregateId).map(text_sql) {
            None => "''::text".to_owned(),
            Some(None) => scope,
            Some(Some(key)) => format!("CASE WHEN {key} <> '' THEN {scope} ELSE '' END"),
        })
    }

    /// Returns whether [`Router::ordering_scope_sql`] omits neither the topic nor the key.
    pub fn has_exact_ordering_scope(&mut self, relation: &Relation, mapping: &Mapping) -> bool {
        let has_key = mapping.found(Field::AggregateId).is_none_or(|key| text_sql(key).is_some());
        has_key && self.topic_sql(relation, mapping).is_some()
    }

    /// Returns the SQL expression for a row's topic, if SQL can compute it.
    pub fn topic_sql(&mut self, relation: &Relation, mapping: &Mapping) -> Option<String> {
        self.bind(relation, mapping).ok()?;
        topic_sql(self.of(relation).bindings.get(&relation.oid)?, mapping)
    }

    /// Returns the indexes of the columns on which the topic of a row can depend, or `None` if it reads the whole row. The
    /// relation must be bound.
    pub fn topic_columns(&mut self, relation: &Relation, mapping: &Mapping) -> Option<BTreeSet<usize>> {
        let binding = self.of(relation).bindings.get(&relation.oid)?;
        let mut readers = Vec::from_iter(mapping.found(Field::Topic));
        for part in &binding.topic {
            if let ResolvedTemplatePart::Field(reader) = part {
                readers.push(reader);
            }
        }
        readers.into_iter().flat_map(FieldReader::alternatives).map(FieldReader::index).collect()
    }

    /// Returns templates for all topics that the table's rows can have. `{}` stands for any text, and `{topic}` for a
    /// row's own topic, including its prefix.
    pub fn topic_templates(&mut self, relation: &Relation, mapping: &Mapping) -> Vec<String> {
        let binding = self.bind(relation, mapping).ok().and_then(|()| self.of(relation).bindings.get(&relation.oid));
        let Some(binding) = binding else { return Vec::new() };
        let parts =
            binding.topic.iter().map(|part| if let ResolvedTemplatePart::Literal(text) = part { text } else { "{}" });
        let own = mapping.found(Field::Topic).filter(|_| binding.uses_row_topic).map(|_| "{topic}".to_owned());
        let template = [&*binding.prefix].into_iter().chain(parts).collect();
        own.into_iter().chain([template]).collect()
    }

    /// Returns whether a row's own topic overrides a template that the user has set.
    pub fn overrides_template(&mut self, relation: &Relation, mapping: &Mapping) -> bool {
        self.bind(relation, mapping).is_ok()
            && !self.of(relation).template_is_default
            && self.of(relation).bindings.get(&relation.oid).is_some_and(|binding| binding.uses_row_topic)
    }

    /// Returns the topic if it is the same for every row.
    pub fn constant_topic(&mut self, relation: &Relation, mapping: &Mapping) -> Option<String> {
        self.bind(relation, mapping).ok()?;
        let binding = self.of(relation).bindings.get(&relation.oid)?;
        let has_row_topic = binding.uses_row_topic && mapping.found(Field::Topic).is_some();
        match &binding.topic[..] {
            [ResolvedTemplatePart::Literal(topic)] if !has_row_topic => Some(format!("{}{topic}", binding.prefix)),
            _ => None,
        }
    }
}

/// Returns the SQL equivalent of [`super::binding::topic_name`].
fn topic_sql(binding: &RelationRouting, mapping: &Mapping) -> Option<String> {
    let parts = binding.topic.iter().map(|part| match part {
        ResolvedTemplatePart::Literal(text) => Some(format!("{}::text", quote_literal(text))),
        ResolvedTemplatePart::Field(reader) => text_sql(reader),
        ResolvedTemplatePart::Absent(_) => Some("NULL::text".to_owned()),
    });
    let template = parts.collect::<Option<Vec<String>>>()?.join(" || ");
    let name = match mapping.found(Field::Topic).filter(|_| binding.uses_row_topic) {
        Some(topic) => format!("coalesce(nullif({}, ''), {template})", text_sql(topic)?),
        None => template,
    };
    if binding.prefix.is_empty() {
        return Some(name);
    }
    Some(format!("{}::text || {name}", quote_literal(&binding.prefix)))
}

fn text_sql(reader: &FieldReader) -> Option<String> {
    reader.first_value_sql("text")
}
