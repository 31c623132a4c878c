//! Chooses columns for the fields that no setting names. A choice that was stored earlier takes precedence over column
//! names.

use super::Mapping;
use super::absent::shapes_records;
use super::names::ColumnNames;
use crate::config::{Columns, InferredColumn, InferredMapping, Preset, Settings, Table};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::field::{TOPIC_NAMES, plain};
use crate::message::outbox::{Field, FieldReader, table_name};
use crate::pgoutput::Relation;
use crate::pgoutput::oid::TEXT_ARRAYS;

/// Detects the preset from a table's columns. The preset `walpost` reads every column that the Laravel presets have, so
/// a Laravel table with additional columns is still read completely.
pub(super) fn detect_preset(relation: &Relation) -> Preset {
    let has = |name: &str| relation.columns.iter().any(|column| column.name == name);
    if has("aggregateid") || has("aggregatetype") {
        Preset::Debezium
    } else if has("topic") && has("available_at") && !has("event_type") && !has("headers") {
        Preset::LaravelTopic
    } else if has("attempts") && !has("topic") && !has("headers") && !has("available_at") {
        Preset::Laravel
    } else {
        Preset::Walpost
    }
}

/// Returns the stored choices, unless they were made with another `preset` setting.
pub(super) fn stored_for(columns: &Columns, preset: Option<Preset>) -> Option<&InferredMapping> {
    columns.inferred.as_ref().filter(|stored| stored.preset_is_set.then_some(stored.preset) == preset)
}

/// Returns the only column that is named like a topic.
pub(super) fn topic_column(
    relation: &Relation,
    names: &ColumnNames,
    stored: Option<&InferredMapping>,
) -> Option<FieldReader> {
    if let Some(stored) = stored {
        return names.column(relation, stored.topic_column.as_ref()?);
    }
    let mut columns = relation.columns.iter().filter(|column| TOPIC_NAMES.contains(&plain(&column.name).as_str()));
    FieldReader::column(relation, &columns.next()?.name).filter(|_| columns.next().is_none())
}

impl Mapping {
    /// Returns the stored choice for a field, which may be that it has no column. The outer `None` means that a new
    /// choice is needed, which is also the case if the relation lacks the stored column and no record depends on it.
    pub(super) fn stored_column<'a>(
        &self,
        columns: &'a Columns,
        preset: Option<Preset>,
        field: Field,
        relation: &Relation,
    ) -> Option<Option<&'a InferredColumn>> {
        let chosen = stored_for(columns, preset)?.fields.get(field.name())?.as_ref();
        let is_gone = chosen.is_some_and(|chosen| self.names.column(relation, &chosen.column).is_none());
        (!is_gone || shapes_records(field, columns)).then_some(chosen)
    }

    /// If the payload is a field of a larger JSON object, looks for the message's id, topic and headers next to it.
    /// Settings and the preset take precedence over these JSON fields, and the fields over columns with common names.
    /// A topic that is found here applies only if `route.topic` has its default and there is no aggregate type.
    pub(super) fn look_into_envelope(&mut self, columns: &Columns) {
        let Some(payload) = self.found(Field::Payload).cloned() else { return };
        for (field, names) in [
            (Field::MessageId, Field::MessageId.other_names()),
            (Field::Topic, &TOPIC_NAMES),
            (Field::Headers, Field::Headers.other_names()),
        ] {
            if field.is_detected(columns)
                && self.found(field).is_none()
                && let Some(found) = payload.sibling(names)
            {
                self.found[field as usize] = Some(found);
                self.by_name.push(field);
            }
        }
    }

    /// Looks for the remaining fields under their other common names. Returns the fields that have several candidates.
    pub(super) fn find_by_name(&mut self, relation: &Relation, columns: &Columns) -> Vec<(Field, Vec<String>)> {
        let is_mapped = |mapping: &Mapping, field| mapping.found(field).is_some();
        // An older release could read any table with a key and a payload, and must be upgradable without new settings.
        let was_readable = is_mapped(self, Field::AggregateId) && is_mapped(self, Field::Payload);
        let has_topic = is_mapped(self, Field::Topic);
        let mut unclear = Vec::new();
        for field in Field::ALL {
            let is_skipped = match field {
                // The row's own id is unique, which another column named like an id may not be.
                Field::MessageId => is_mapped(self, Field::Id),
                // Without a topic column, the number may refer to a Postgres partition. If an older release could read
                // the table, inferring the partition would move its keys, so a setting is required.
                Field::Partition => !has_topic || was_readable,
                _ => false,
            };
            let is_stored = matches!(self.stored_column(columns, None, field, relation), Some(Some(_)));
            if is_skipped && !is_stored || is_mapped(self, field) || !field.is_detected(columns) {
                continue;
            }
            let used: Vec<usize> = self.found.iter().flatten().filter_map(FieldReader::plain).collect();
            if let Some(chosen) = self.stored_column(columns, None, field, relation) {
                let reader = chosen.and_then(|chosen| self.names.column(relation, &chosen.column));
                let reader = reader.filter(|reader| reader.plain().is_some_and(|index| !used.contains(&index)));
                self.by_name.extend(reader.is_some().then_some(field));
                self.found[field as usize] = reader;
                continue;
            }
            let names = field.other_names().iter();
            let of_name = |name: &&str| {
                let mut columns = relation.columns.iter().enumerate();
                columns.find(|(at, column)| plain(&column.name) == **name && field.fits(column) && !used.contains(at))
            };
            let names: Vec<String> = names.filter_map(of_name).map(|(_, column)| column.name.clone()).collect();
            match names.as_slice() {
                [] => {}
                [first, others @ ..] if others.is_empty() || field == Field::CreatedAt => {
                    self.found[field as usize] = FieldReader::column(relation, first);
                    self.by_name.push(field);
                }
                _ if was_readable => self.ambiguous.push((field, names)),
                _ => unclear.push((field, names)),
            }
        }
        unclear
    }

    /// Returns the choices to store. `relation` and `columns` are those that this mapping was resolved with.
    pub fn inferred(&self, relation: &Relation, columns: &Columns) -> InferredMapping {
        let stored = stored_for(columns, self.preset_is_set.then_some(self.preset));
        let mut fields = stored.map(|stored| stored.fields.clone()).unwrap_or_default();
        for field in Field::ALL.into_iter().filter(|field| field.configured(columns).is_empty()) {
            // A renamed or dropped column keeps its entry, because older rows have that name, and a rollback restores it.
            if let Some(Some(InferredColumn { column: name, .. })) = fields.get(field.name()) {
                let is_same = self.column(field).is_some_and(|index| self.names.index(name) == Some(index));
                let is_dropped =
                    field.is_detected(columns) && self.were_dropped_empty(field, std::slice::from_ref(name));
                if is_same || is_dropped {
                    continue;
                }
            }
            let column = self.column(field).and_then(|index| relation.columns.get(index));
            let chosen = column.map(|it| InferredColumn { column: it.name.clone(), by_name: self.is_by_name(field) });
            fields.insert(field.name().to_owned(), chosen);
        }
        let detected = self.topic_column.as_ref().map(|column| column.name().to_string());
        let topic_column = stored.map_or(detected, |stored| stored.topic_column.clone());
        InferredMapping { preset: self.preset, preset_is_set: self.preset_is_set, fields, topic_column }
    }

    /// Describes each column that would be chosen for a field today, but that the stored mapping does not use for it.
    pub fn unused_columns(relation: &Relation, table: &Table) -> Vec<String> {
        let unstored = Columns { inferred: None, ..table.own.columns.clone() };
        let [Ok(mapping), Ok(new)] =
            [&table.own.columns, &unstored].map(|it| Mapping::resolve(relation, it, table.own.preset))
        else {
            return Vec::new();
        };
        let unused = |field: Field| {
            let column = new.column_name(field).filter(|column| mapping.column_name(field) != Some(column))?;
            let table_name = table_name(relation);
            let field = field.name();
            Some(format!(
                "column {column:?} of {table_name} is not used as {field}, because the stored mapping is older; to use it, \
                 set columns.{field} = {column:?}"
            ))
        };
        // An undecided column has its own warning.
        let undecided = mapping.find_undecided(relation, table);
        let is_decided = |field: &Field| !undecided.iter().any(|column| column.field == *field);
        Field::ALL.into_iter().filter(is_decided).filter_map(unused).collect()
    }

    /// Returns warnings about what the mapping of `relation` omits or can only guess. They are not errors, because an
    /// upgrade must not stop a relay that already reads the table.
    pub fn warnings(relation: &Relation, table: &Table) -> Vec<Diagnosis> {
        let Ok(mapping) = Mapping::resolve(relation, &table.own.columns, table.own.preset) else { return Vec::new() };
        // The stored mapping hides the candidates.
        let unstored = Columns { inferred: None, ..table.own.columns.clone() };
        let mut ambiguous =
            Mapping::resolve(relation, &unstored, table.own.preset).map_or(Vec::new(), |new| new.ambiguous);
        ambiguous.retain(|(field, _)| mapping.found(*field).is_none());
        let warning = |(field, columns): &(Field, Vec<String>)| {
            let table_name = table_name(relation);
            let field = field.name();
            let columns = columns.join("\" and \"");
            Diagnosis::new(
                format!(
                    "table {table_name} has several columns that could be {field}, \"{columns}\", so its records get no \
                     {field}"
                ),
                format!("set columns.{field} to the correct column and run `walpost setup`"),
            )
        };
        let name = table_name(relation);
        let mut warnings = ambiguous.iter().map(warning).collect::<Vec<_>>();
        if mapping.is_by_name(Field::Topic)
            && mapping.found(Field::AggregateType).is_none()
            && table.own.topic == Settings::default().main.topic
        {
            let reason = format!("a row of {name} cannot be sent unless its JSON has a topic next to the payload");
            warnings.push(Diagnosis::new(reason, "set route.topic, or set columns.topic to that field"));
        }
        if mapping.column(Field::Headers).is_some_and(|index| TEXT_ARRAYS.contains(&relation.columns[index].type_oid)) {
            let reason = format!("the headers of {name} are a Postgres array, and walpost reads only JSON");
            warnings.push(Diagnosis::new(reason, "set columns.headers to a JSON column, which a trigger can fill"));
        }
        warnings
    }
}
