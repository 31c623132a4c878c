//! Converts a column's text to the value and the schema that Debezium's Postgres connector produces.

use bytes::Bytes;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use openssl::base64::encode_block as base64;
use openssl::bn::BigNum;

use super::data::{Schema, SchemaType, Value};
use super::write;
use crate::config::{BinaryMode, ColumnDescription, ConnectFormat, Converter, DecimalMode, TimeMode};
use crate::message::outbox::FieldReader;
use crate::pgoutput::decoder::BYTEA_OID;
use crate::pgoutput::{Row, oid};

/// `name`, `text`, `cidr`, `macaddr8`, `macaddr`, `inet`, `char(n)` and `varchar`.
const TEXTS: [u32; 8] = [19, oid::TEXT, 650, 774, 829, 869, 1042, 1043];
const XML: u32 = 142;
/// The offset that Postgres adds to the type modifier of `numeric`.
const NUMERIC_MODIFIER_BASE: i32 = 4;

/// How a column's values are converted.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ColumnType {
    Boolean,
    Integer(SchemaType),
    Float,
    Double,
    Text,
    /// A string with the name of a logical type.
    Logical(&'static str),
    Enum(String),
    Bytes,
    /// A `bytea` that is encoded as a string.
    Encoded(BinaryMode),
    /// A `numeric` with its precision and scale, if the column has them.
    Decimal(Option<(i32, i32)>),
    Date(TimeMode),
    /// A `timestamp`. The mode is `Adaptive` only for millisecond precision.
    Timestamp(TimeMode),
    /// A `timestamptz` with its number of fractional digits.
    ZonedTimestamp(usize),
}

impl ColumnType {
    /// Returns `None` for a type that walpost does not convert.
    pub(crate) fn of(
        type_oid: u32,
        description: Option<&ColumnDescription>,
        format: &ConnectFormat,
    ) -> Option<ColumnType> {
        if let Some(labels) = description.and_then(|it| it.labels.as_ref()) {
            return Some(ColumnType::Enum(labels.join(",")));
        }
        let modifier = description.map(|it| it.type_modifier).filter(|modifier| *modifier >= 0);
        Some(match description.map_or(type_oid, |it| it.base_type_oid) {
            oid::BOOL => ColumnType::Boolean,
            21 => ColumnType::Integer(SchemaType::Int16),
            23 => ColumnType::Integer(SchemaType::Int32),
            20 => ColumnType::Integer(SchemaType::Int64),
            700 => ColumnType::Float,
            701 => ColumnType::Double,
            1700 => match format.decimals {
                DecimalMode::Precise => match description.and_then(precision_and_scale) {
                    // This range represents a negative scale.
                    Some((_, 1024..)) => return None,
                    size => ColumnType::Decimal(size),
                },
                DecimalMode::Double => ColumnType::Double,
                DecimalMode::String => ColumnType::Text,
            },
            oid::UUID => ColumnType::Logical("io.debezium.data.Uuid"),
            oid::JSON | oid::JSONB => ColumnType::Logical("io.debezium.data.Json"),
            XML => ColumnType::Logical("io.debezium.data.Xml"),
            BYTEA_OID if format.binary == BinaryMode::Bytes => ColumnType::Bytes,
            BYTEA_OID => ColumnType::Encoded(format.binary),
            oid::DATE => ColumnType::Date(format.times),
            oid::TIMESTAMP if format.times == TimeMode::Adaptive && modifier.is_none_or(|digits| digits > 3) => {
                ColumnType::Timestamp(TimeMode::Microseconds)
            }
            oid::TIMESTAMP => ColumnType::Timestamp(format.times),
            oid::TIMESTAMPTZ => ColumnType::ZonedTimestamp(modifier.map_or(6, |digits| digits.unsigned_abs() as usize)),
            other if TEXTS.contains(&other) || description.is_some_and(|it| it.base_type == "citext") => {
                ColumnType::Text
            }
            _ => return None,
        })
    }

    pub(crate) fn is_point_in_time(&self) -> bool {
        matches!(self, ColumnType::Timestamp(_) | ColumnType::ZonedTimestamp(_))
    }

    /// Returns whether the value is the text that Postgres prints.
    pub(crate) fn keeps_text(&self) -> bool {
        matches!(self, ColumnType::Integer(_) | ColumnType::Text | ColumnType::Logical(_) | ColumnType::Enum(_))
    }

    /// For some types, `StringConverter` writes the address of a Java object or a time in the worker's time zone.
    pub(crate) fn can_be_written_by(&self, converter: Converter) -> bool {
        use ColumnType::{Bytes, Date, Decimal, Timestamp};
        match converter {
            Converter::Bytes => *self == Bytes,
            Converter::String => {
                !matches!(self, Bytes | Decimal(None) | Date(TimeMode::Connect) | Timestamp(TimeMode::Connect))
            }
            Converter::Json | Converter::JsonWithSchema | Converter::Simple => true,
        }
    }

    fn schema(&self) -> Schema {
        use SchemaType::{Int32, Int64, String};
        let time = |schema_type, name: &str| Schema::logical(schema_type, &format!("io.debezium.time.{name}"));
        match self {
            ColumnType::Boolean => Schema::of(SchemaType::Boolean),
            ColumnType::Integer(schema_type) => Schema::of(schema_type.clone()),
            ColumnType::Float => Schema::of(SchemaType::Float),
            ColumnType::Double => Schema::of(SchemaType::Double),
            ColumnType::Text | ColumnType::Encoded(_) => Schema::of(String),
            ColumnType::Logical(name) => Schema::logical(String, name),
            ColumnType::Enum(labels) => Schema {
                parameters: vec![("allowed", labels.clone())],
                ..Schema::logical(String, "io.debezium.data.Enum")
            },
            ColumnType::Bytes => Schema::of(SchemaType::Bytes),
            ColumnType::Decimal(Some((precision, scale))) => Schema {
                parameters: vec![("scale", scale.to_string()), ("connect.decimal.precision", precision.to_string())],
                ..Schema::logical(SchemaType::Bytes, "org.apache.kafka.connect.data.Decimal")
            },
            ColumnType::Decimal(None) => {
                let field = |name: &str, of| (name.to_owned(), Schema { optional: false, ..Schema::of(of) });
                let fields = SchemaType::Struct(vec![field("scale", Int32), field("value", SchemaType::Bytes)]);
                let schema = Schema::logical(fields, "io.debezium.data.VariableScaleDecimal");
                Schema { doc: Some("Variable scaled decimal"), ..schema }
            }
            ColumnType::Date(TimeMode::Connect) => Schema::logical(Int32, "org.apache.kafka.connect.data.Date"),
            ColumnType::Date(TimeMode::IsoString) => time(String, "IsoDate"),
            ColumnType::Date(_) => time(Int32, "Date"),
            ColumnType::Timestamp(TimeMode::Connect) => {
                Schema::logical(Int64, "org.apache.kafka.connect.data.Timestamp")
            }
            ColumnType::Timestamp(TimeMode::Adaptive) => time(Int64, "Timestamp"),
            ColumnType::Timestamp(TimeMode::Microseconds) => time(Int64, "MicroTimestamp"),
            ColumnType::Timestamp(TimeMode::Nanoseconds) => time(Int64, "NanoTimestamp"),
            ColumnType::Timestamp(TimeMode::IsoString) => time(String, "IsoTimestamp"),
            ColumnType::ZonedTimestamp(_) => time(String, "ZonedTimestamp"),
        }
    }

    /// Converts a column's text. Returns `None` if the type has no such value, as for an infinite date.
    fn value<'a>(&self, text: &'a str) -> Option<Value<'a>> {
        let formatted = |time: Timestamp, format: &str| Value::Text(time.strftime(format).to_string().into());
        let bytes = || hex::decode(text.strip_prefix("\\x")?).ok();
        Some(match self {
            ColumnType::Boolean => Value::Bool(text.starts_with('t')),
            ColumnType::Integer(_) => Value::Integer(text.parse().ok()?),
            ColumnType::Float => Value::Float(text.parse().ok()?),
            ColumnType::Double => Value::Double(text.parse().ok()?),
            ColumnType::Text | ColumnType::Logical(_) | ColumnType::Enum(_) => Value::Text(text.into()),
            ColumnType::Bytes => Value::Bytes(bytes()?),
            ColumnType::Encoded(BinaryMode::Hex) => Value::Text(text.strip_prefix("\\x")?.into()),
            ColumnType::Encoded(BinaryMode::Base64UrlSafe) => {
                Value::Text(base64(&bytes()?).replace('+', "-").replace('/', "_").into())
            }
            ColumnType::Encoded(_) => Value::Text(base64(&bytes()?).into()),
            ColumnType::Decimal(size) => {
                let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
                let unscaled = twos_complement(&format!("{whole}{fraction}"))?;
                match size {
                    Some(_) => Value::Decimal(text.into(), unscaled),
                    None => Value::Struct(vec![
                        ("scale".into(), Value::Integer(i64::try_from(fraction.len()).ok()?)),
                        ("value".into(), Value::Bytes(unscaled)),
                    ]),
                }
            }
            ColumnType::Date(mode) => {
                let time = point_in_time(text)?;
                let days = time.as_second().div_euclid(86_400);
                match mode {
                    TimeMode::Connect => Value::Time(days, time),
                    TimeMode::IsoString => formatted(time, "%Y-%m-%dZ"),
                    _ => Value::Integer(days),
                }
            }
            ColumnType::Timestamp(mode) => {
                let time = point_in_time(text)?;
                match mode {
                    TimeMode::Adaptive => Value::Integer(time.as_microsecond().div_euclid(1_000)),
                    TimeMode::Connect => Value::Time(time.as_microsecond().div_euclid(1_000), time),
                    TimeMode::Microseconds => Value::Integer(time.as_microsecond()),
                    TimeMode::Nanoseconds => Value::Integer(time.as_nanosecond().try_into().ok()?),
                    TimeMode::IsoString => formatted(time, "%Y-%m-%dT%H:%M:%S%.fZ"),
                }
            }
            ColumnType::ZonedTimestamp(_) if text.ends_with("infinity") => Value::Text(text.into()),
            ColumnType::ZonedTimestamp(digits) => Value::Text(format!("{:.digits$}", point_in_time(text)?).into()),
        })
    }

    /// Debezium does not evaluate a default that calls a function, and puts the zero of the type into the schema
    /// instead.
    fn default_text(&self, base_type: &str, expression: &str) -> Option<String> {
        let name = expression.trim_start_matches('(').split('(').next().unwrap_or_default();
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.'));
        let is_call = is_name && expression.trim_start_matches('(').contains('(');
        let is_time = ["CURRENT_TIMESTAMP", "CURRENT_DATE", "LOCALTIMESTAMP"].contains(&expression);
        let zero = match base_type {
            "bytea" | "citext" | "name" | "inet" | "cidr" | "macaddr" | "macaddr8" => return None,
            "bool" => "false",
            "int2" | "int4" | "int8" => "0",
            "float4" | "float8" | "numeric" => "0.0",
            "json" | "jsonb" => "{}",
            "uuid" => "00000000-0000-0000-0000-000000000000",
            "date" | "timestamp" | "timestamptz" => "1970-01-01",
            _ => "",
        };
        match expression.split('\'').nth(1) {
            _ if expression.starts_with("NULL::") => None,
            _ if is_call || is_time => (!matches!(self, ColumnType::Enum(_))).then(|| zero.to_owned()),
            quoted => Some(quoted.unwrap_or(expression).to_owned()),
        }
    }
}

/// A column with its type and schema.
#[derive(Debug)]
pub(super) struct TypedColumn {
    /// `None` if the rows lack the column, which is then read as NULL.
    pub reader: Option<FieldReader>,
    pub column_type: ColumnType,
    pub schema: Schema,
    /// Connect replaces a NULL with the default of the schema.
    default: Option<String>,
}

impl TypedColumn {
    pub(crate) fn new(
        reader: Option<FieldReader>,
        column_type: ColumnType,
        description: Option<&ColumnDescription>,
    ) -> Self {
        let mut schema = Schema { optional: !description.is_some_and(|it| it.not_null), ..column_type.schema() };
        let default = description.and_then(|it| column_type.default_text(&it.base_type, it.default.as_ref()?));
        let default = default.map(|text| with_scale(text, description.and_then(precision_and_scale)));
        // A structure cannot be a default.
        let value =
            default.as_ref().and_then(|text| column_type.value(text)).filter(|it| !matches!(it, Value::Struct(_)));
        schema.default = value.and_then(|value| write::write(Converter::Json, &schema, &value)).map(Vec::from);
        TypedColumn { reader, column_type, default: default.filter(|_| schema.default.is_some()), schema }
    }

    pub(crate) fn name(&self) -> &str {
        self.reader.as_ref().map_or("", |reader| reader.name())
    }

    /// Returns the column's text in `row`, or its default.
    pub(crate) fn text(&self, row: &Row) -> Result<Option<Bytes>, String> {
        let text = self.reader.as_ref().map_or(Ok(None), |reader| reader.text(row))?;
        Ok(text.or_else(|| self.default.clone().map(Bytes::from)))
    }

    pub(crate) fn value<'a>(&self, text: Option<&'a [u8]>) -> Result<Value<'a>, String> {
        let Some(text) = text else { return Ok(Value::Null) };
        let value = str::from_utf8(text).ok().and_then(|text| self.column_type.value(text));
        value.ok_or_else(|| format!("column \"{}\" has a value that Kafka Connect cannot represent", self.name()))
    }
}

/// Returns the precision and scale of a `numeric` column that declares them.
fn precision_and_scale(column: &ColumnDescription) -> Option<(i32, i32)> {
    let modifier = column.type_modifier - NUMERIC_MODIFIER_BASE;
    (column.base_type == "numeric" && modifier >= 0).then_some((modifier >> 16, modifier & 0x7ff))
}

/// Pads a default that has fewer fractional digits than its column.
fn with_scale(number: String, size: Option<(i32, i32)>) -> String {
    let Some(scale @ 1..) = size.map(|(_, scale)| scale.unsigned_abs() as usize) else { return number };
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    format!("{whole}.{fraction:0<scale$}")
}

/// Parses a date or a timestamp as Postgres prints it. One without a time zone is interpreted as UTC.
pub(super) fn point_in_time(text: &str) -> Option<Timestamp> {
    let civil = || TimeZone::UTC.to_timestamp(text.parse().ok()?).ok();
    text.parse().ok().or_else(civil)
}

/// Returns the shortest big-endian two's complement of a decimal integer.
fn twos_complement(digits: &str) -> Option<Vec<u8>> {
    let magnitude = digits.strip_prefix('-').unwrap_or(digits);
    let mut number =
        magnitude.bytes().all(|byte| byte.is_ascii_digit()).then(|| BigNum::from_dec_str(magnitude).ok())??;
    let is_negative = digits.starts_with('-') && number.num_bits() > 0;
    if is_negative {
        number.sub_word(1).ok()?;
    }
    let bytes = number.to_vec_padded(number.num_bits() / 8 + 1).ok()?;
    Some(bytes.into_iter().map(|byte| if is_negative { !byte } else { byte }).collect())
}
