//! Assigns columns to the fields of a message. The mapping is resolved once per Relation message, so reading a row
//! needs no lookup by name.

use std::sync::Arc;

use bytes::Bytes;

use super::due::DueColumn;
use super::expression::{Expression, ExpressionError, ValueSource};
use super::mapping_error::{MappingError, UnresolvedField, VanishedColumn, column_names, nearest_name, table_name};
use super::reader::FieldReader;
use super::{Field, PublishedMark};
use crate::config::{ColumnDescription, Columns, Preset, Table, TableDescription};
use crate::names::TableName;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::oid::{JSON, JSONB, LARGE_OBJECT, TIMES};
use crate::pgoutput::{Column, Relation, Row};

mod absent;
mod doubts;
mod inference;
mod names;
mod reading;
mod undecided;

use inference::{detect_preset, stored_for, topic_column};
use names::ColumnNames;
pub use undecided::UndecidedColumn;
pub(crate) use undecided::known_sibling;

/// The assignment of one relation's columns to the fields of a message.
#[derive(Clone, Debug)]
pub struct Mapping {
    preset: Preset,
    found: [Option<FieldReader>; Field::ALL.len()],
    /// Fields that were found by a common name rather than through a setting or a preset.
    by_name: Vec<Field>,
    /// Configured or previously detected columns that these rows lack.
    lacking: Vec<String>,
    /// Those of them without which the records are different.
    absent: Vec<VanishedColumn>,
    /// Fields that stay unmapped because several columns could hold them.
    ambiguous: Vec<(Field, Vec<String>)>,
    rows: RelationSource,
    preset_is_set: bool,
    /// See [`Mapping::topic_column`].
    topic_column: Option<FieldReader>,
    mark: Option<PublishedMark>,
    due: Option<DueColumn>,
    /// Whether each header value is base64, rather than the JSON as a whole.
    headers_are_base64: bool,
    described: TableDescription,
    validates_json: bool,
    table: Option<TableName>,
    names: ColumnNames,
    undecided: Vec<UndecidedColumn>,
}

/// The origin of a relation's description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelationSource {
    /// The table's current definition, which must contain every configured column.
    Catalog,
    /// The WAL, which may contain rows that are older than a configured column.
    Wal,
}

impl Mapping {
    /// Resolves the columns of `relation`. For each field, it tries the setting in `columns`, then the configured or
    /// detected preset, and finally other common names, of which only one may exist.
    ///
    /// Whether `aggregate_type` may be absent depends on the topic template, so
    /// [`crate::message::router::Router::bind`] checks that.
    pub fn resolve(relation: &Relation, columns: &Columns, preset: Option<Preset>) -> Result<Mapping, MappingError> {
        Mapping::resolve_rows(relation, columns, preset, RelationSource::Catalog, None)
    }

    /// Like [`Mapping::resolve`], but also fails if the table has a column about which only the user can decide.
    pub fn of_table(relation: &Relation, table: &Table) -> Result<Mapping, MappingError> {
        Mapping::resolve_rows(relation, &table.own.columns, table.own.preset, RelationSource::Catalog, Some(table))
    }

    fn resolve_rows(
        relation: &Relation,
        columns: &Columns,
        preset: Option<Preset>,
        rows: RelationSource,
        table: Option<&Table>,
    ) -> Result<Mapping, MappingError> {
        let stored = stored_for(columns, preset);
        let infers_topic = preset.is_none() && !Field::Topic.is_optional(columns);
        let is_older = rows == RelationSource::Wal && !columns.known.may_be_outdated;
        let names = ColumnNames::new(relation, &columns.known, is_older);
        let mut mapping = Mapping {
            preset: preset.or(stored.map(|stored| stored.preset)).unwrap_or_else(|| detect_preset(relation)),
            topic_column: if infers_topic { topic_column(relation, &names, stored) } else { None },
            found: [const { None }; Field::ALL.len()],
            by_name: Vec::new(),
            lacking: Vec::new(),
            absent: Vec::new(),
            ambiguous: Vec::new(),
            rows,
            preset_is_set: preset.is_some(),
            mark: None,
            due: None,
            headers_are_base64: false,
            described: columns.described.clone(),
            validates_json: columns.stored.validates_json,
            table: columns.stored.table.clone(),
            names,
            undecided: Vec::new(),
        };
        for field in Field::ALL {
            let names = field.preset_names(mapping.preset);
            let mut found = None;
            for name in field.configured(columns) {
                let named = mapping.names.named(relation, name).map_err(|error| MappingError::Expression {
                    setting: format!("columns.{}", field.name()),
                    text: name.clone(),
                    error,
                })?;
                found = FieldReader::or(found, named);
            }
            if field.is_detected(columns) {
                found = match mapping.stored_column(columns, preset, field, relation) {
                    Some(chosen) => {
                        chosen.filter(|it| !it.by_name).and_then(|it| mapping.names.column(relation, &it.column))
                    }
                    None => names.iter().find_map(|name| FieldReader::column(relation, name)),
                };
            }
            mapping.found[field as usize] = found.map(|found| mapping.with_server(found));
        }
        if let Some(headers) = &mut mapping.found[Field::Headers as usize] {
            mapping.headers_are_base64 = headers.take_base64();
        }
        mapping.look_into_envelope(columns);
        if rows == RelationSource::Catalog {
            let wrong = |problem| MappingError::Mark { table: table_name(relation), problem };
            mapping.mark = PublishedMark::of_settings(relation, columns).map_err(wrong)?;
        }
        let mut unclear = if preset.is_none() { mapping.find_by_name(relation, columns) } else { Vec::new() };
        let payload = mapping.column(Field::Payload).and_then(|index| relation.columns.get(index));
        if payload.is_some_and(|column| column.type_oid == LARGE_OBJECT) {
            // A large object cannot be relayed at all, and that error takes precedence.
            unclear.clear();
        }
        let mut missing = match table {
            Some(table) if preset.is_none() => mapping.take_doubts(relation, table),
            _ => Vec::new(),
        };
        for field in Field::ALL {
            mapping.note_lost_column(relation, columns, preset, field);
        }
        if let Some(table) = table {
            mapping.note_lost_topic_column(relation, table);
        }
        mapping.check_absent(relation, columns)?;
        for field in Field::ALL {
            let configured = field.configured(columns);
            if mapping.found(field).is_some() || mapping.were_dropped_empty(field, configured) {
                continue;
            }
            let is_named = !configured.is_empty() && !field.is_optional(columns);
            let required = match field {
                Field::AggregateId => !columns.key_optional,
                Field::Payload => true,
                Field::MessageId => !is_named && mapping.found(Field::Id).is_none() && columns.id.is_empty(),
                _ => false,
            };
            let candidates = unclear.iter().find(|(of, _)| *of == field).map(|(_, names)| names.clone());
            if rows == RelationSource::Wal && is_named {
                mapping.lacking.extend_from_slice(configured);
                // A row without its payload is unsendable, and never published.
                if field != Field::Payload && absent::shapes_records(field, columns) {
                    mapping.absent.push(VanishedColumn { field, names: configured.to_vec() });
                }
            } else if required || is_named || candidates.is_some() {
                missing.push((field, candidates.unwrap_or_default()));
            }
        }
        if !missing.is_empty() {
            return Err(mapping.error(relation, columns, missing));
        }
        mapping.check_absent(relation, columns)?;
        let created = mapping.column(Field::CreatedAt);
        mapping.due = mapping.column(Field::AvailableAt).map(|due| DueColumn::new(due, created, columns));
        mapping.undecided = table.map_or(Vec::new(), |table| mapping.find_undecided(relation, table));
        Ok(mapping)
    }

    fn error(&self, relation: &Relation, columns: &Columns, missing: Vec<(Field, Vec<String>)>) -> MappingError {
        // A column that is already in use is not suggested for another field.
        let used: Vec<usize> = self.found.iter().flatten().filter_map(FieldReader::plain).collect();
        let free = relation.columns.iter().enumerate().filter(|(at, _)| !used.contains(at)).map(|(_, column)| column);
        let free: Vec<&str> = free.map(|column| column.name.as_str()).collect();
        let missing = missing.into_iter().map(|(field, candidates)| {
            let looked_for: Vec<String> = match (field, field.configured(columns)) {
                (Field::MessageId, []) if self.found(Field::Id).is_some() => vec!["message_id".to_owned()],
                (Field::MessageId, []) => vec!["message_id".to_owned(), "id".to_owned()],
                (_, []) => field.preset_names(self.preset).iter().map(|name| (*name).to_owned()).collect(),
                (_, names) => names.to_vec(),
            };
            let nearest = looked_for.iter().find_map(|name| nearest_name(name, free.iter().copied()));
            UnresolvedField { field, nearest: nearest.map(str::to_owned), looked_for, candidates }
        });
        let missing = missing.collect();
        let payload = self.found(Field::Payload).map(|found| found.name().to_string());
        let of_type = |name: &str, types: &[u32]| {
            relation.columns.iter().any(|column| column.name == name && types.contains(&column.type_oid))
        };
        let payload = payload.or(free.iter().find(|name| of_type(name, &[JSON, JSONB])).map(|name| name.to_string()));
        let free = free.into_iter().filter(|name| !of_type(name, &TIMES)).map(str::to_owned).collect();
        MappingError::Missing { table: table_name(relation), missing, existing: column_names(relation), free, payload }
    }

    /// Resolves the columns of a relation in the stream. Logical messages have fixed field names, regardless of the
    /// table's columns.
    pub fn of_stream(relation: &Relation, table: &Table) -> Result<Mapping, MappingError> {
        match relation.oid {
            MESSAGES_OID => Mapping::resolve(relation, &Columns::default(), Some(Preset::Walpost)),
            _ => {
                let separates_tables = table.outbox.kind().separates_tables();
                let mut mapping = Mapping::resolve_rows(
                    relation,
                    &table.own.columns,
                    table.own.preset,
                    RelationSource::Wal,
                    Some(table),
                )?;
                if mapping.found(Field::AggregateId).is_none() && !table.own.columns.key_optional {
                    // These rows cannot wait in the queue of a key, so later rows of their keys would overtake them.
                    return Err(mapping.error(relation, &table.own.columns, vec![(Field::AggregateId, Vec::new())]));
                }
                if separates_tables && mapping.found(Field::Payload).is_none() {
                    // With several tables, this error parks all rows of this table in order.
                    return Err(mapping.error(relation, &table.own.columns, vec![(Field::Payload, Vec::new())]));
                }
                // If two tables fell back on their `id`, the ids would collide, and consumers would discard new events
                // as duplicates. `postgres.table` may do so for rows from before its configured column was added.
                let may_predate =
                    table.listed.entry == 0 && !table.is_pattern_match() && !table.own.columns.message_id.is_empty();
                if separates_tables && mapping.found(Field::MessageId).is_none() && !may_predate {
                    return Err(mapping.error(relation, &table.own.columns, vec![(Field::MessageId, Vec::new())]));
                }
                for column in table.own.header_columns.values() {
                    if matches!(mapping.place(relation, column), Ok(None)) && !mapping.was_dropped_empty(column) {
                        mapping.lacking.push(column.clone());
                    }
                }
                if separates_tables && mapping.found(Field::MessageId).is_some() {
                    // A NULL `message_id` must not fall back on an id that a row of another table may also have.
                    mapping.found[Field::Id as usize] = None;
                }
                Ok(mapping)
            }
        }
    }

    /// Returns the preset that was configured or detected.
    pub fn preset(&self) -> Preset {
        self.preset
    }

    /// Returns the columns of the mapping that these rows lack. Such columns are read as NULL.
    pub fn lacking(&self) -> &[String] {
        &self.lacking
    }

    /// Returns the id of a row that cannot become a message.
    pub(super) fn id_of(row: &Row, columns: &Columns) -> Option<Bytes> {
        // An absent column must not hide the id.
        let mut columns = columns.clone();
        columns.stored.in_catalog.clear();
        let mapping = Mapping::resolve_rows(&row.relation, &columns, None, RelationSource::Wal, None).ok()?;
        mapping.message_id(row).ok()?
    }

    /// Resolves text from the settings, which may name a field, a column or a part of a column.
    pub(crate) fn place(&self, relation: &Relation, text: &str) -> Result<Option<FieldReader>, ExpressionError> {
        let of_field = |name: &str| Field::by_name(name).and_then(|field| self.found(field));
        if let Some(found) = of_field(text) {
            return Ok(Some(found.clone()));
        }
        if self.names.column(relation, text).is_none()
            && let Expression { source: ValueSource::Column { name, path, .. }, filters } = Expression::parse(text)?
            && let Some(found) = of_field(&name).filter(|_| path.is_empty())
        {
            let mut filtered = found.clone();
            filtered.add_filters(&filters);
            return Ok(Some(filtered));
        }
        Ok(self.names.named(relation, text)?.map(|found| self.with_server(found)))
    }

    /// Returns the value of `{schema}` or `{table}` in a topic template.
    pub(crate) fn name_part(&self, relation: &Relation, placeholder: &str) -> Option<String> {
        let table = self.table.clone().unwrap_or_else(|| TableName::qualified(&relation.schema, &relation.name));
        match placeholder {
            _ if relation.oid == MESSAGES_OID => None,
            "schema" => table.schema,
            "table" => Some(table.name),
            _ => None,
        }
    }

    /// Adapts the SQL of a reader to the server's version.
    pub(crate) fn with_server(&self, mut reader: FieldReader) -> FieldReader {
        reader.set_validates_json(self.validates_json);
        reader
    }

    /// Returns the catalog's description of a column, or `None` if the column had another type when these rows were
    /// written.
    pub(crate) fn description(&self, column: &Column) -> Option<&ColumnDescription> {
        let fits = |it: &&ColumnDescription| [it.type_oid, it.base_type_oid].contains(&column.type_oid);
        let name = self.names.known.new_name(&column.name).unwrap_or(&column.name);
        self.described.columns.iter().find(|it| it.name == name).filter(fits)
    }

    /// Returns the table's name according to the catalog. It is empty unless `connect.*` needs it.
    pub(crate) fn described_table(&self) -> &str {
        &self.described.name
    }

    /// Returns whether the rows come from the WAL, and may therefore be older than the settings.
    pub(crate) fn is_from_wal(&self) -> bool {
        self.rows == RelationSource::Wal
    }

    /// Returns how a polling relay marks a row as published, if the table has such a mark.
    pub fn mark(&self) -> Option<&PublishedMark> {
        self.mark.as_ref()
    }

    /// Returns whether `columns.headers` ends in `|base64`.
    pub(crate) fn headers_are_base64(&self) -> bool {
        self.headers_are_base64
    }

    /// Returns the only column that is named like a topic, unless the topic field is mapped.
    pub(crate) fn topic_column(&self) -> Option<&FieldReader> {
        self.topic_column.as_ref().filter(|_| self.found(Field::Topic).is_none())
    }

    /// Returns whether this field was inferred only from a column's name.
    pub(crate) fn is_by_name(&self, field: Field) -> bool {
        self.by_name.contains(&field)
    }

    /// Returns the index of a field's column, or `None` if the field is unmapped or is only a part of a column.
    pub fn column(&self, field: Field) -> Option<usize> {
        self.found(field).and_then(FieldReader::plain)
    }

    /// Returns the name of the column that [`Mapping::column`] finds.
    pub fn column_name(&self, field: Field) -> Option<&Arc<str>> {
        self.found(field).filter(|found| found.plain().is_some()).map(FieldReader::name)
    }

    /// Returns the reader of a field, or `None` if the field is unmapped.
    pub fn found(&self, field: Field) -> Option<&FieldReader> {
        self.found.get(field as usize)?.as_ref()
    }

    /// Returns the SQL expression of a field, for queries on the table.
    pub fn sql(&self, field: Field) -> Option<String> {
        self.found(field)?.sql()
    }

    /// Returns the SQL expression of the message id as text, or `None` if it uses a filter, which SQL lacks.
    pub fn message_id_sql(&self) -> Option<String> {
        let ids = [Field::MessageId, Field::Id].into_iter().filter_map(|field| self.found(field));
        let ids: Option<Vec<String>> =
            ids.flat_map(FieldReader::alternatives).map(|id| Some(format!("{}::text", id.sql()?))).collect();
        Some(format!("coalesce({})", ids?.join(", ")))
    }
}
