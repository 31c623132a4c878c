//! Defines the section `[connect]`, with which walpost writes the same bytes as Debezium's event router and the
//! converters of Kafka Connect.

use serde::{Deserialize, Serialize};

/// The section `[connect]`. With the defaults, no part of a record is converted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectFormat {
    pub key: Option<Converter>,
    pub value: Option<Converter>,
    /// The converter for the message id header and for `headers.columns`.
    pub headers: Option<Converter>,
    /// Whether a `bytea` payload bypasses the value's converter.
    pub keep_bytea: bool,
    pub expand_json: bool,
    pub keep_json_nulls: bool,
    /// The names and columns of the fields that are written next to the payload, in order.
    pub envelope: Vec<(String, String)>,
    /// The first part of the name of the envelope's schema.
    pub schema_prefix: String,
    /// The column that contains the record's timestamp.
    pub timestamp: Option<String>,
    pub times: TimeMode,
    pub decimals: DecimalMode,
    pub binary: BinaryMode,
}

impl ConnectFormat {
    /// Returns whether any part of a record is converted.
    pub fn is_used(&self) -> bool {
        self.key.or(self.value).or(self.headers).is_some() || self.timestamp.is_some()
    }

    /// Selects the JSON converter for an expanded payload or an envelope, unless `connect.value` names a converter.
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
    /// Returns the name that the configuration uses.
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

/// The facts about a table that a converter needs, and that neither the WAL nor a parked row contains. They are read
/// from the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableDescription {
    /// The schema and the name, joined by a dot and without quotes.
    pub name: String,
    pub columns: Vec<ColumnDescription>,
}

/// The facts about one column that a converter needs.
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
