//! Finds the columns whose name does not reveal whether they belong in the records. The user must decide about them
//! before a table's mapping is first stored. A stored choice is never questioned.

use super::inference::stored_for;
use super::{Mapping, RelationSource};
use crate::config::{InferredColumn, Settings, Table};
use crate::message::outbox::field::{TOPIC_NAMES, plain};
use crate::message::outbox::{Field, FieldReader};
use crate::pgoutput::Relation;
use crate::pgoutput::oid::INTEGERS;

impl Mapping {
    /// Returns the fields that need a setting, with their candidates, and leaves them unmapped.
    pub(super) fn take_doubts(&mut self, relation: &Relation, table: &Table) -> Vec<(Field, Vec<String>)> {
        let columns = &table.own.columns;
        let stored = stored_for(columns, None);
        let mut doubts = Vec::new();
        for field in Field::ALL {
            let mut candidates = self.doubtful_columns(field, relation, table);
            let is_stored = stored.is_some_and(|stored| stored.fields.contains_key(field.name()));
            if candidates.is_empty() || is_stored || !field.is_detected(columns) {
                continue;
            }
            let sibling = choice_of_sibling(table, field);
            if sibling.flatten().is_some_and(|chosen| candidates.contains(&chosen.column)) {
                continue;
            }
            self.found[field as usize] = None;
            if self.rows == RelationSource::Wal {
                // A column that is added while the relay runs stops nothing.
                candidates.retain(|name| columns.stored.in_catalog.contains(name));
            }
            if sibling.is_none() && !candidates.is_empty() {
                doubts.push((field, candidates));
            }
        }
        doubts
    }

    fn doubtful_columns(&self, field: Field, relation: &Relation, table: &Table) -> Vec<String> {
        if let Some((_, names)) = self.ambiguous.iter().find(|(of, _)| *of == field) {
            return names.clone();
        }
        match field {
            Field::Topic => self.ignored_topic_columns(relation, table),
            Field::Headers if self.found(field).is_some() => self.metadata_column(),
            Field::Headers => ignored_header_columns(relation),
            _ => Vec::new(),
        }
    }

    /// Applications also keep private details of a request in such a column.
    fn metadata_column(&self) -> Vec<String> {
        let name = self.column_name(Field::Headers).map(ToString::to_string);
        Vec::from_iter(name.filter(|name| plain(name).contains("meta")))
    }

    /// Returns the columns that are named like a topic, but do not determine it.
    pub(super) fn ignored_topic_columns(&self, relation: &Relation, table: &Table) -> Vec<String> {
        let has_default_template = table.own.topic == Settings::default().main.topic;
        let uses_topic_column =
            has_default_template && self.found(Field::AggregateType).is_none() && self.topic_column.is_some();
        if self.found(Field::Topic).is_some() || uses_topic_column {
            return Vec::new();
        }
        let used = Vec::from_iter(self.found.iter().flatten().filter_map(FieldReader::plain));
        let placeholders = Vec::from_iter(table.own.topic.split(['{', '}', '|', '"']).map(plain));
        let mut names = Vec::new();
        for (index, column) in relation.columns.iter().enumerate() {
            let name = plain(&column.name);
            // A template overrules a name such as `queue`, which may belong to another broker.
            let suggests_topic = TOPIC_NAMES.contains(&&*name) && (has_default_template || name.contains("topic"));
            let is_used = used.contains(&index) || placeholders.contains(&name);
            if suggests_topic && !is_used && !INTEGERS.contains(&column.type_oid) {
                names.push(column.name.clone());
            }
        }
        names
    }
}

/// Returns the columns with a name such as `headers_json`. They are not read unasked, because their values may be
/// encoded.
fn ignored_header_columns(relation: &Relation) -> Vec<String> {
    let suggests_headers = |name: String| name.contains("headers") && !Field::Headers.other_names().contains(&&*name);
    let columns = relation.columns.iter().filter(|column| suggests_headers(plain(&column.name)));
    columns.filter(|column| !INTEGERS.contains(&column.type_oid)).map(|column| column.name.clone()).collect()
}

/// Returns the stored choice of another match of the table's pattern, which a new match follows.
fn choice_of_sibling(table: &Table, field: Field) -> Option<Option<&InferredColumn>> {
    if !table.is_pattern_match() {
        return None;
    }
    let mut siblings = table.outbox.list.tables().iter().filter(|sibling| sibling.entry == table.listed.entry);
    siblings.find_map(|sibling| sibling.columns.inferred.as_ref()?.fields.get(field.name())).map(Option::as_ref)
}
