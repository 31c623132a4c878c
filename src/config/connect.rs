//! The settings `connect.*`, with which a record has the bytes that Debezium's event router and Kafka Connect's converters give it.

use serde::{Deserialize, Serialize};

/// `connect.*`. With the defaults, no part of a record is converted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectFormat {
    pub key: Option<Converter>,
    pub value: Option<Converter>,
    /// Applies to the header of the message id and to `headers.columns`.
    pub headers: Option<Converter>,
    /// A `bytea` payload bypasses the value's converter.
    pub keep_bytea: bool,
    pub expand_json: bool,
    pub keep_json_nulls: bool,
    /// The members that stand beside the payload, in order: name and column.
    pub envelope: Vec<(String, String)>,
    /// The first part of the name of the envelope's schema.
    pub schema_prefix: String,
    /// The column of the record's timestamp.
    pub timestamp: Option<String>,
    pub times: TimeMode,
    pub decimals: DecimalMode,
    pub binary: BinaryMode,
}

impl ConnectFormat {
    /// Whether any part of a record is converted.
    pub fn is_used(&self) -> bool {
        self.key.or(self.value).or(self.headers).is_some() || self.timestamp.is_some()
    }

    /// An expanded payload and an envelope are written as JSON unless `connect.value` names another converter.
    pub(super) fn complete(&mut self) {
        self.value = self.value.or((self.expand_json || !self.envelope.is_empty()).then_some(Converter::Json));
    }
}

/// A converter of Kafka Connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Converter {
    /// `StringConverter`.
    String,
    /// `ByteArrayConverter`.
    Bytes,
    /// `JsonConverter` with `schemas.enable=false`.
    Json,
    /// `JsonConverter` with its defaults.
    JsonWithSchema,
    /// `SimpleHeaderConverter`.
    Simple,
}

impl Converter {
    /// The name in the settings.
    pub fn as_str(self) -> &'static str {
        match self {
            Converter::String => "string",
            Converter::Bytes => "bytes",
            Converter::Json => "json",
            Converter::JsonWithSchema => "json_with_schema",
            Converter::Simple => "simple",
        }
    }
}

/// Debezium's `time.precision.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeMode {
    /// Milliseconds for a column with at most three fractional digits, and microseconds for the others.
    #[default]
    Adaptive,
    Connect,
    Microseconds,
    Nanoseconds,
    IsoString,
}

/// Debezium's `decimal.handling.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DecimalMode {
    #[default]
    Precise,
    Double,
    String,
}

/// Debezium's `binary.handling.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BinaryMode {
    #[default]
    Bytes,
    Base64,
    Base64UrlSafe,
    Hex,
}

/// What a converter needs to know about a table, and neither the WAL nor a parked row tells. It comes from the catalog, not from
/// the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableDescription {
    /// The schema and the name, joined by a dot and without quotes.
    pub name: String,
    pub columns: Vec<ColumnDescription>,
}

/// The same for one column.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnDescription {
    pub name: String,
    pub type_oid: u32,
    /// The type behind a domain, or else the column's own type.
    pub base_type_oid: u32,
    /// The name of that type in `pg_type`.
    pub base_type: String,
    /// `atttypmod`, which holds the precision and the scale, or -1.
    pub type_modifier: i32,
    pub not_null: bool,
    /// The expression of the default, as Postgres prints it.
    pub default: Option<String>,
    /// The labels of an enum type, in order.
    pub labels: Option<Vec<String>>,
}
