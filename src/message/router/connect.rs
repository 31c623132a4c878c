//! Converts a record to the bytes that Debezium's event router and Kafka Connect's converters write for the same row.
//! The router uses this module only if a `connect.*` setting is set. It does no I/O, and no input makes it panic.
//!
//! ```text
//!  column   a column's text becomes a value with a schema, as in Debezium's Postgres connector
//!  expand   a JSON payload becomes a value with a schema, as with table.expand.json.payload
//!  data     values and schemas
//!  write    the converters
//! ```

use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;

use super::Record;
use super::own_headers::OwnHeaders;
use crate::config::{ConnectFormat, Converter};
use crate::message::outbox::{
    Field, FieldReader, Mapping, MappingError, OutboxMessage, PoisonError, PoisonReason, column_names, table_name,
};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row, oid};

mod column;
mod data;
mod expand;
#[cfg(test)]
mod tests;
mod write;

use column::{ColumnType, TypedColumn};
use data::{Schema, SchemaType, Value};
use expand::ExpandedPayload;

/// The name of the payload in an envelope.
const PAYLOAD: &str = "payload";

/// The conversions for the rows of one relation.
#[derive(Debug)]
pub(super) struct ConnectBinding {
    key: Option<(Converter, TypedColumn)>,
    value: Option<RecordValueSettings>,
    /// The converted headers, in the order in which the record has them.
    headers: Vec<(Arc<str>, Converter, TypedColumn)>,
    timestamp: Option<FieldReader>,
}

/// The settings and columns from which a record's value is converted.
#[derive(Debug)]
struct RecordValueSettings {
    converter: Converter,
    payload: TypedColumn,
    expand_json: bool,
    keep_json_nulls: bool,
    envelope: Vec<(String, TypedColumn)>,
    /// The name of the envelope's schema, up to the row's aggregate type.
    schema_name: String,
    /// Whether a NULL or blank payload produces a record without a value.
    tombstones: bool,
}

impl ConnectBinding {
    /// Fails if a setting names a missing column, or if walpost cannot convert a column's type as Debezium does.
    pub(super) fn new(
        format: &ConnectFormat,
        relation: &Relation,
        mapping: &Mapping,
        own: &OwnHeaders,
        tombstones: bool,
    ) -> Result<ConnectBinding, MappingError> {
        let columns = ColumnResolver { format, relation, mapping };
        let mut binding = ConnectBinding { key: None, value: None, headers: Vec::new(), timestamp: None };
        if let Some(converter) = format.key {
            let key = mapping.found(Field::AggregateId).cloned();
            binding.key = Some((converter, columns.typed("connect.key", converter, key)?));
        }
        let payload = mapping.found(Field::Payload);
        let is_bytea = payload.is_some_and(|payload| columns.type_of(payload) == Some(ColumnType::Bytes));
        let is_kept = format.keep_bytea && is_bytea && format.envelope.is_empty();
        if let Some(converter) = format.value.map(|converter| if is_kept { Converter::Bytes } else { converter }) {
            if converter == Converter::Bytes && !format.envelope.is_empty() {
                return Err(columns.error("connect.envelope", "connect.value = \"bytes\" cannot write it".to_owned()));
            }
            let member = |(name, column): &(String, String)| {
                let reader = columns.named("connect.envelope", column)?;
                Ok((name.clone(), columns.typed("connect.envelope", converter, reader)?))
            };
            let name = [&format.schema_prefix, mapping.described_table()].into_iter();
            binding.value = Some(RecordValueSettings {
                converter,
                payload: columns.typed("connect.value", converter, payload.cloned())?,
                expand_json: format.expand_json,
                keep_json_nulls: format.keep_json_nulls,
                envelope: format.envelope.iter().map(member).collect::<Result<_, _>>()?,
                schema_name: name.filter(|part| !part.is_empty()).map(|part| format!("{part}.")).collect(),
                tombstones,
            });
        }
        if let Some(converter) = format.headers {
            if let Some(name) = &own.id {
                binding.headers.push((name.clone(), converter, columns.message_id(converter)?));
            }
            for (name, column) in &own.columns {
                let reader = columns.named("headers.columns", column)?;
                binding.headers.push((name.clone(), converter, columns.typed("connect.headers", converter, reader)?));
            }
        }
        if let Some(column) = &format.timestamp {
            binding.timestamp = columns.named("connect.timestamp", column)?;
            if let Some(reader) = &binding.timestamp
                && !mapping.is_from_wal()
                && !columns.type_of(reader).is_some_and(|it| it.is_point_in_time())
            {
                let problem = format!("column \"{column}\" is not of type timestamp or timestamptz");
                return Err(columns.error("connect.timestamp", problem));
            }
        }
        Ok(binding)
    }

    /// Returns the readers of all additional columns that the conversions use.
    pub(super) fn readers(&self) -> impl Iterator<Item = &FieldReader> {
        let envelope = self.value.iter().flat_map(|value| &value.envelope).map(|(_, column)| column);
        let headers = self.headers.iter().map(|(_, _, column)| column);
        envelope.chain(headers).filter_map(|column| column.reader.as_ref()).chain(&self.timestamp)
    }

    pub(super) fn converts_key(&self) -> bool {
        self.key.is_some()
    }

    pub(super) fn key(&self, message: &OutboxMessage, row: &Row) -> Result<Option<Bytes>, PoisonError> {
        let Some((converter, column)) = &self.key else { return Ok(message.aggregate_id.clone()) };
        convert(*converter, column, row).map_err(|problem| poison(PoisonReason::BadKey, &problem))
    }

    /// Replaces the parts of `record` that the settings convert.
    pub(super) fn convert(&self, record: &mut Record, message: &OutboxMessage, row: &Row) -> Result<(), PoisonError> {
        record.key = self.key(message, row)?;
        if let Some(value) = &self.value {
            record.value = value.convert(message, row).map_err(|problem| poison(PoisonReason::BadPayload, &problem))?;
        }
        let bad_header = |problem: String| poison(PoisonReason::BadHeaders, &problem);
        let mut headers = record.headers.iter_mut();
        for (name, converter, column) in &self.headers {
            if let Some(header) = headers.find(|header| header.name == *name) {
                header.value = convert(*converter, column, row).map_err(bad_header)?;
            }
        }
        if let Some(reader) = &self.timestamp
            && let Some(text) = reader.text(row).map_err(bad_header)?
        {
            let time = str::from_utf8(&text).ok().and_then(column::point_in_time).map(|time| time.as_millisecond());
            let problem = || bad_header(format!("column \"{}\" is not a time since 1970", reader.name()));
            record.timestamp = NonZeroI64::new(time.filter(|time| *time >= 0).ok_or_else(problem)?);
        }
        Ok(())
    }
}

impl RecordValueSettings {
    fn convert(&self, message: &OutboxMessage, row: &Row) -> Result<Option<Bytes>, String> {
        let text = self.payload.text(row)?;
        let mut value = self.payload.value(text.as_deref())?;
        let is_blank = |text: &str| text.bytes().all(|byte| byte <= b' ');
        if self.tombstones && (value == Value::Null || value.as_text().is_some_and(is_blank)) {
            return Ok(None);
        }
        let mut expanded_schema = None;
        let json = text.as_deref().and_then(|text| str::from_utf8(text).ok());
        if let Some(json) = json.filter(|_| self.expand_json && value.as_text().is_some()) {
            match expand::expand(self.payload.name(), json, self.keep_json_nulls) {
                ExpandedPayload::Structure(schema, structure) => (expanded_schema, value) = (Some(schema), structure),
                ExpandedPayload::Unchanged => {}
                // Debezium's task fails here, so there are no bytes to match. The JSON is passed on if no schema is
                // needed.
                ExpandedPayload::Impossible(json, why) => match self.converter {
                    Converter::Json => value = Value::Json(json),
                    Converter::JsonWithSchema => {
                        return Err(format!("no schema describes column \"{}\", because {why}", self.payload.name()));
                    }
                    Converter::String | Converter::Bytes | Converter::Simple => {}
                },
            }
        }
        let schema = expanded_schema.as_ref().unwrap_or(&self.payload.schema);
        if self.envelope.is_empty() {
            return Ok(write::write(self.converter, schema, &value));
        }
        let texts: Vec<_> = self.envelope.iter().map(|(_, column)| column.text(row)).collect::<Result<_, _>>()?;
        let mut fields = vec![(PAYLOAD.to_owned(), schema.clone())];
        let mut members = vec![(PAYLOAD.into(), value)];
        for ((name, column), text) in self.envelope.iter().zip(&texts) {
            fields.push((name.clone(), column.schema.clone()));
            members.push((name.into(), column.value(text.as_deref())?));
        }
        let routed_by = String::from_utf8_lossy(message.aggregate_type.as_deref().unwrap_or_default());
        let name = Some(format!("{}{routed_by}.Value", self.schema_name));
        let schema = Schema { name, optional: false, ..Schema::of(SchemaType::Struct(fields)) };
        Ok(write::write(self.converter, &schema, &Value::Struct(members)))
    }
}

fn convert(converter: Converter, column: &TypedColumn, row: &Row) -> Result<Option<Bytes>, String> {
    let text = column.text(row)?;
    Ok(write::write(converter, &column.schema, &column.value(text.as_deref())?))
}

fn poison(reason: PoisonReason, problem: &str) -> PoisonError {
    PoisonError::invalid_value(reason, |fix| format!("{problem}, so the settings connect.* cannot convert it; {fix}"))
}

/// Finds the columns that the settings name, and their types.
struct ColumnResolver<'a> {
    format: &'a ConnectFormat,
    relation: &'a Relation,
    mapping: &'a Mapping,
}

impl ColumnResolver<'_> {
    /// Resolves a name from the settings. A column's name takes precedence over a field's name, because a connector's
    /// configuration knows only columns. Returns `None` for logical messages and for rows that predate the column.
    fn named(&self, setting: &'static str, text: &str) -> Result<Option<FieldReader>, MappingError> {
        let expression = |error| MappingError::Expression { setting: setting.to_owned(), text: text.to_owned(), error };
        let reader = match FieldReader::column(self.relation, text) {
            None => self.mapping.place(self.relation, text).map_err(expression)?,
            column => column,
        };
        if reader.is_none() && self.relation.oid != MESSAGES_OID && !self.mapping.is_from_wal() {
            let existing = column_names(self.relation).join(", ");
            return Err(self.error(setting, format!("it has no column \"{text}\". Its columns are {existing}")));
        }
        Ok(reader)
    }

    /// Returns the type of a reader's values. A JSON field and the result of a filter are strings.
    fn type_of(&self, reader: &FieldReader) -> Option<ColumnType> {
        let Some(column) = reader.plain().and_then(|index| self.relation.columns.get(index)) else {
            return ColumnType::of(oid::TEXT, None, self.format);
        };
        ColumnType::of(column.type_oid, self.mapping.description(column), self.format)
    }

    fn typed(
        &self,
        setting: &'static str,
        converter: Converter,
        reader: Option<FieldReader>,
    ) -> Result<TypedColumn, MappingError> {
        let Some(reader) = reader else { return Ok(TypedColumn::new(None, ColumnType::Text, None)) };
        let column = reader.plain().and_then(|index| self.relation.columns.get(index));
        let description = column.and_then(|column| self.mapping.description(column));
        let refused = |why: String| {
            let type_name = description.map(|it| format!(", of type {},", it.base_type)).unwrap_or_default();
            self.error(setting, format!("column \"{}\"{type_name} {why}", reader.name()))
        };
        let Some(column_type) = self.type_of(&reader) else {
            return Err(refused(
                "has no conversion in walpost; use a text column with the expected content".to_owned(),
            ));
        };
        if !column_type.can_be_written_by(converter) {
            let name = converter.as_str();
            return Err(refused(format!("cannot be written by the converter {name:?}; choose another converter")));
        }
        Ok(TypedColumn::new(Some(reader), column_type, description))
    }

    /// Resolves the message id. It must be recoverable from its header, by which parking and cleanup recognize a
    /// record.
    fn message_id(&self, converter: Converter) -> Result<TypedColumn, MappingError> {
        let [message_id, id] = [Field::MessageId, Field::Id].map(|field| self.mapping.found(field).cloned());
        let column = self.typed("connect.headers", converter, FieldReader::or(message_id, id))?;
        if !column.column_type.keeps_text() {
            let problem =
                format!("the message id in column \"{}\" must be a string, a UUID or an integer", column.name());
            return Err(self.error("connect.headers", problem));
        }
        Ok(column)
    }

    fn error(&self, setting: &'static str, problem: String) -> MappingError {
        MappingError::Conversion { setting, table: table_name(self.relation), problem }
    }
}

/// Returns the message id that `converter` has written as `header`.
pub fn plain_id(converter: Option<Converter>, header: &Bytes) -> Bytes {
    let is_json = matches!(converter, Some(Converter::Json | Converter::JsonWithSchema));
    is_json.then(|| write::json_text(header)).flatten().map_or_else(|| header.clone(), |(_, text)| text.into())
}

/// Returns the JSON converter that may have written `key`, and the text that it was given. A number is not recognized,
/// because `JsonConverter` without schemas writes it as every other producer does.
pub fn plain_key(key: &[u8]) -> Option<(Converter, String)> {
    write::json_text(key)
}
