//! Writes a value as Kafka Connect's converters do, including Java's forms of numbers and Jackson's escapes.

use std::fmt::{LowerExp, Write as _};

use bytes::Bytes;
use openssl::base64::encode_block as base64;

use super::data::{Schema, SchemaType, Value};
use crate::config::Converter;

const MILLISECONDS_PER_DAY: i64 = 86_400_000;

/// Returns the bytes of a key, value or header. `None` is Kafka's null.
pub(super) fn write(converter: Converter, schema: &Schema, value: &Value<'_>) -> Option<Bytes> {
    let mut out = String::new();
    match (converter, value) {
        (Converter::Json, _) => json(value, &mut out),
        (Converter::JsonWithSchema, _) => {
            out.push_str("{\"schema\":");
            // A consumer rejects a NULL that the schema does not allow. The column may have lost its NOT NULL since it
            // was read.
            json_schema(schema, schema.optional || *value == Value::Null, None, &mut out);
            out.push_str(",\"payload\":");
            json(value, &mut out);
            out.push('}');
        }
        (_, Value::Null) => return None,
        (Converter::Bytes, Value::Bytes(bytes)) => return Some(Bytes::copy_from_slice(bytes)),
        (Converter::Simple, _) => simple_header(value, &mut out),
        (Converter::String | Converter::Bytes, _) => java_string(value, &mut out),
    }
    Some(out.into())
}

/// Reverses the JSON converters for a string, and for an integer with its schema.
pub(super) fn json_text(bytes: &[u8]) -> Option<(Converter, String)> {
    use serde_json::Value::{Number, Object, String};
    match serde_json::from_slice(bytes).ok()? {
        String(text) => Some((Converter::Json, text)),
        Object(mut members) if members.len() == 2 && members.contains_key("schema") => {
            match members.remove("payload")? {
                String(text) => Some((Converter::JsonWithSchema, text)),
                Number(number) => Some((Converter::JsonWithSchema, number.to_string())),
                _ => None,
            }
        }
        _ => None,
    }
}

fn json(value: &Value<'_>, out: &mut String) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Text(text) => json_string(text, out),
        Value::Bytes(bytes) | Value::Decimal(_, bytes) => json_string(&base64(bytes), out),
        Value::Float(number) if !number.is_finite() => json_string(&java_float(*number), out),
        Value::Double(number) if !number.is_finite() => json_string(&java_float(*number), out),
        Value::Array(elements) => joined(("[", ",", "]"), elements, out, json),
        Value::Struct(members) => joined(("{", ",", "}"), members, out, |(name, value), out| {
            json_string(name, out);
            out.push(':');
            json(value, out);
        }),
        _ => java_string(value, out),
    }
}

/// Jackson writes a character outside the Basic Multilingual Plane as two escaped surrogates.
fn json_string(text: &str, out: &mut String) {
    out.push('"');
    let mut rest = text;
    while let Some(at) = rest.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20 | 0xf0..)) {
        out.push_str(&rest[..at]);
        let mut characters = rest[at..].chars();
        match characters.next().unwrap_or_default() {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\u{8}' => out.push_str("\\b"),
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\u{c}' => out.push_str("\\f"),
            '\r' => out.push_str("\\r"),
            other => other.encode_utf16(&mut [0; 2]).iter().for_each(|unit| _ = write!(out, "\\u{unit:04X}")),
        }
        rest = characters.as_str();
    }
    out.push_str(rest);
    out.push('"');
}

fn json_schema(schema: &Schema, optional: bool, field: Option<&str>, out: &mut String) {
    let _ = write!(out, "{{\"type\":\"{}\"", schema.schema_type.name());
    match &schema.schema_type {
        SchemaType::Array(items) => {
            out.push_str(",\"items\":");
            json_schema(items, items.optional, None, out);
        }
        SchemaType::Struct(fields) => joined((",\"fields\":[", ",", "]"), fields, out, |(name, field), out| {
            json_schema(field, field.optional, Some(name), out);
        }),
        _ => {}
    }
    let _ = write!(out, ",\"optional\":{optional}");
    let text_member = |name: &str, text: Option<&str>, out: &mut String| {
        if let Some(text) = text {
            let _ = write!(out, ",\"{name}\":");
            json_string(text, out);
        }
    };
    text_member("name", schema.name.as_deref(), out);
    if let Some(version) = schema.version {
        let _ = write!(out, ",\"version\":{version}");
    }
    text_member("doc", schema.doc, out);
    if !schema.parameters.is_empty() {
        joined((",\"parameters\":{", ",", "}"), &schema.parameters, out, |(name, value), out| {
            let _ = write!(out, "\"{name}\":");
            json_string(value, out);
        });
    }
    if let Some(default) = &schema.default {
        let _ = write!(out, ",\"default\":{}", String::from_utf8_lossy(default));
    }
    text_member("field", field, out);
    out.push('}');
}

/// Writes the value of a column as `SimpleHeaderConverter` does.
fn simple_header(value: &Value<'_>, out: &mut String) {
    match value {
        Value::Bytes(bytes) => out.push_str(&base64(bytes)),
        // The only structure is that of a numeric without a scale.
        Value::Struct(_) => json(value, out),
        // The converter chooses the format by the value, not by the type.
        Value::Time(_, time) => {
            let format = match time.as_millisecond() {
                ..MILLISECONDS_PER_DAY => "%H:%M:%S%.3fZ",
                time if time % MILLISECONDS_PER_DAY == 0 => "%Y-%m-%d",
                _ => "%Y-%m-%dT%H:%M:%S%.3fZ",
            };
            let _ = write!(out, "{}", time.strftime(format));
        }
        _ => java_string(value, out),
    }
}

/// Writes a value as Java's `toString` does.
fn java_string(value: &Value<'_>, out: &mut String) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(value) => _ = write!(out, "{value}"),
        Value::Integer(number) | Value::Time(number, _) => _ = write!(out, "{number}"),
        Value::Float(number) => out.push_str(&java_float(*number)),
        Value::Double(number) => out.push_str(&java_float(*number)),
        Value::Text(text) => out.push_str(text),
        Value::Json(json) => out.push_str(json),
        Value::Bytes(bytes) => out.push_str(&base64(bytes)),
        Value::Decimal(text, _) => out.push_str(&java_decimal(text)),
        Value::Array(elements) => joined(("[", ", ", "]"), elements, out, java_string),
        Value::Struct(members) => {
            let members = members.iter().filter(|(_, value)| *value != Value::Null);
            joined(("Struct{", ",", "}"), members, out, |(name, value), out| {
                let _ = write!(out, "{name}=");
                java_string(value, out);
            });
        }
    }
}

fn joined<T>(
    (open, separator, close): (&str, &str, &str),
    items: impl IntoIterator<Item = T>,
    out: &mut String,
    mut write: impl FnMut(T, &mut String),
) {
    out.push_str(open);
    for (index, item) in items.into_iter().enumerate() {
        out.push_str(if index == 0 { "" } else { separator });
        write(item, out);
    }
    out.push_str(close);
}

/// Java writes the shortest digits that identify the number, with an exponent outside the range from 0.001 to
/// 10,000,000.
fn java_float(number: impl LowerExp + std::fmt::Display) -> String {
    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific.replace("inf", "Infinity") };
    let with_point = |digits: &str| if digits.contains('.') { digits.to_owned() } else { format!("{digits}.0") };
    match exponent.parse() {
        Ok(-3..7) => with_point(&number.to_string()),
        _ => format!("{}E{exponent}", with_point(digits)),
    }
}

/// `BigDecimal` uses an exponent if the first significant digit is more than six places behind the point.
fn java_decimal(text: &str) -> String {
    let (sign, unsigned) = text.strip_prefix('-').map_or(("", text), |unsigned| ("-", unsigned));
    let Some(fraction) = unsigned.strip_prefix("0.") else { return text.to_owned() };
    let zeros = fraction.bytes().take_while(|digit| *digit == b'0').count().min(fraction.len().saturating_sub(1));
    match fraction.split_at_checked(zeros + 1) {
        Some((first, rest)) if zeros >= 6 => {
            format!("{sign}{}{}{rest}E-{}", &first[zeros..], if rest.is_empty() { "" } else { "." }, zeros + 1)
        }
        _ => text.to_owned(),
    }
}
