//! Defines the settings of the section `[connect]`.

use super::{Kind, Setting};
use crate::config::{BinaryMode, Converter, DecimalMode, TimeMode, values};

/// Defines a choice among converters, or of none.
macro_rules! converter {
    ($field:ident { $($name:literal => $variant:ident),+ }) => {
        Kind::Choice(&[
            ("none", |c| c.main.connect.$field = None),
            $(($name, |c| c.main.connect.$field = Some(Converter::$variant))),+
        ])
    };
}

pub(super) const KEY: Setting = Setting::new(
    "connect.key",
    converter!(key {
        "string" => String, "bytes" => Bytes, "json" => Json, "json_with_schema" => JsonWithSchema
    }),
    "The Kafka Connect converter that walpost emulates for the record's key",
)
.unset("the key is the column's value, without conversion", "\"json\"");

pub(super) const VALUE: Setting = Setting::new(
    "connect.value",
    converter!(value {
        "string" => String, "bytes" => Bytes, "json" => Json, "json_with_schema" => JsonWithSchema
    }),
    "The Kafka Connect converter that walpost emulates for the record's value",
)
.unset(
    "the converter is `json` if you use connect.expand_json or connect.envelope. Otherwise, the payload is not \
     converted",
    "\"json\"",
);

pub(super) const HEADERS: Setting = Setting::new(
    "connect.headers",
    converter!(headers {
        "simple" => Simple, "string" => String, "json" => Json, "json_with_schema" => JsonWithSchema
    }),
    "The Kafka Connect converter that walpost emulates for the message id header and for headers.columns",
)
.unset("the headers are not converted", "\"simple\"");

pub(super) const KEEP_BYTEA: Setting = Setting::new(
    "connect.keep_bytea",
    Kind::Switch(|c, on| c.main.connect.keep_bytea = on),
    "Whether a bytea payload bypasses the converter of connect.value, as with Debezium's BinaryDataConverter. This \
     setting has no effect if connect.envelope is set",
)
.default("false");

pub(super) const EXPAND_JSON: Setting = Setting::new(
    "connect.expand_json",
    Kind::Switch(|c, on| c.main.connect.expand_json = on),
    "Whether a JSON payload is converted as a structure instead of a string, as with Debezium's \
     table.expand.json.payload",
)
.default("false");

pub(super) const KEEP_JSON_NULLS: Setting = Setting::new(
    "connect.keep_json_nulls",
    Kind::Switch(|c, on| c.main.connect.keep_json_nulls = on),
    "Whether connect.expand_json keeps the payload's null fields, as with Debezium's \
     table.json.payload.null.behavior=optional_bytes",
)
.default("false");

pub(super) const ENVELOPE: Setting = Setting::new(
    "connect.envelope",
    Kind::List(|c, members| c.main.connect.envelope = members.iter().map(|member| name_and_column(member)).collect()),
    "The columns that are written next to the payload in the record's value, in the order listed. To write a column \
     under another name, use the form `name=column`, as in `event_id=id`",
)
.unset("the value contains only the payload", "[\"event_id=id\", \"created_at\"]")
.empty("the value contains only the payload");

pub(super) const SCHEMA_PREFIX: Setting = Setting::new(
    "connect.schema_prefix",
    optional_text!(main.connect.schema_prefix),
    "The prefix of the envelope's schema name, as with Debezium's topic.prefix. With `json_with_schema`, the prefix \
     `shop`, the table `public.outbox` and the aggregate type `order` give the name `shop.public.outbox.order.Value`",
)
.unset("the schema name has no prefix", "\"shop\"")
.empty("the schema name has no prefix");

pub(super) const TIMESTAMP: Setting = Setting::new(
    "connect.timestamp",
    optional_text!(main.connect.timestamp),
    "The column that contains the record's timestamp. Its type must be timestamp or timestamptz",
)
.unset("the timestamp is the time at which the record is sent", "\"created_at\"")
.empty("the timestamp is the time at which the record is sent");

pub(super) const TIMES: Setting = Setting::new(
    "connect.times",
    choice!(c => c.main.connect.times, TimeMode {
        "adaptive" => Adaptive, "connect" => Connect, "microseconds" => Microseconds,
        "nanoseconds" => Nanoseconds, "isostring" => IsoString
    }),
    "How date and timestamp columns are converted, as with Debezium's time.precision.mode",
)
.default("adaptive");

pub(super) const DECIMALS: Setting = Setting::new(
    "connect.decimals",
    choice!(c => c.main.connect.decimals, DecimalMode { "precise" => Precise, "double" => Double, "string" => String }),
    "How numeric columns are converted, as with Debezium's decimal.handling.mode",
)
.default("precise");

pub(super) const BINARY: Setting = Setting::new(
    "connect.binary",
    choice!(c => c.main.connect.binary, BinaryMode {
        "bytes" => Bytes, "base64" => Base64, "base64-url-safe" => Base64UrlSafe, "hex" => Hex
    }),
    "How bytea columns are converted, as with Debezium's binary.handling.mode",
)
.default("bytes");

fn name_and_column(member: &str) -> (String, String) {
    let (name, column) = member.split_once('=').unwrap_or((member, member));
    (name.trim().to_owned(), column.trim().to_owned())
}
