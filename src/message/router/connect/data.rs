//! The values and schemas of Kafka Connect's data model, as far as an outbox row needs them.

use std::borrow::Cow;

/// A value in Kafka Connect's data model, which may borrow from the row.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value<'a> {
    Null,
    Bool(bool),
    Integer(i64),
    Float(f32),
    Double(f64),
    Text(Cow<'a, str>),
    Bytes(Vec<u8>),
    /// A decimal number as Postgres prints it, and its unscaled value in two's complement.
    Decimal(Cow<'a, str>, Vec<u8>),
    /// Connect's own date or timestamp, as its number in JSON and as a point in time.
    Time(i64, jiff::Timestamp),
    Array(Vec<Value<'a>>),
    Struct(Vec<(Cow<'a, str>, Value<'a>)>),
    /// Valid JSON that is written unchanged.
    Json(&'a str),
}

impl Value<'_> {
    pub(crate) fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }
}

/// The description of a value that `JsonConverter` writes before it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Schema {
    pub schema_type: SchemaType,
    pub optional: bool,
    pub name: Option<String>,
    pub version: Option<u8>,
    pub doc: Option<&'static str>,
    pub parameters: Vec<(&'static str, String)>,
    /// The default, as JSON.
    pub default: Option<Vec<u8>>,
}

/// The type that a [`Schema`] describes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SchemaType {
    Boolean,
    Int16,
    Int32,
    Int64,
    Float,
    Double,
    String,
    Bytes,
    Array(Box<Schema>),
    Struct(Vec<(String, Schema)>),
}

impl Schema {
    /// Creates an optional schema without a name.
    pub(crate) fn of(schema_type: SchemaType) -> Schema {
        Schema {
            schema_type,
            optional: true,
            name: None,
            version: None,
            doc: None,
            parameters: Vec::new(),
            default: None,
        }
    }

    /// Creates the schema of one of Debezium's or Connect's logical types.
    pub(crate) fn logical(schema_type: SchemaType, name: &str) -> Schema {
        Schema { name: Some(name.to_owned()), version: Some(1), ..Schema::of(schema_type) }
    }
}

impl SchemaType {
    /// Returns the name that `JsonConverter` writes.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            SchemaType::Boolean => "boolean",
            SchemaType::Int16 => "int16",
            SchemaType::Int32 => "int32",
            SchemaType::Int64 => "int64",
            SchemaType::Float => "float",
            SchemaType::Double => "double",
            SchemaType::String => "string",
            SchemaType::Bytes => "bytes",
            SchemaType::Array(_) => "array",
            SchemaType::Struct(_) => "struct",
        }
    }
}
