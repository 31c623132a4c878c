//! Formats a whole row as a JSON object, like the Postgres function `to_json`, for tables whose columns are the event.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::column_bytes;
use crate::pgoutput::Row;
use crate::pgoutput::oid::{BOOL, JSON, JSONB, NUMBERS, TIMES};

/// Formats the columns in the table's order. Arrays and other types become strings with the text that Postgres prints.
pub(super) fn whole_row(row: &Row) -> Bytes {
    let mut json = Vec::with_capacity(row.frame.len() * 2);
    json.push(b'{');
    for (index, column) in row.relation.columns.iter().enumerate() {
        if index > 0 {
            json.push(b',');
        }
        push_text(&mut json, &column.name);
        json.push(b':');
        match column_bytes(row, index) {
            None => json.extend_from_slice(b"null"),
            Some(value) => push_value(&mut json, column.type_oid, value),
        }
    }
    json.push(b'}');
    Bytes::from(json)
}

fn push_value(json: &mut Vec<u8>, type_oid: u32, value: &[u8]) {
    let text = String::from_utf8_lossy(value);
    match type_oid {
        BOOL => json.extend_from_slice(if value == b"t" { b"true" } else { b"false" }),
        // JSON has no numbers for NaN and Infinity.
        _ if NUMBERS.contains(&type_oid) && value.last().is_some_and(u8::is_ascii_digit) => {
            json.extend_from_slice(value)
        }
        JSON | JSONB if serde_json::from_str::<&RawValue>(&text).is_ok() => json.extend_from_slice(value),
        _ if TIMES.contains(&type_oid) => push_text(json, &time(&text)),
        _ => push_text(json, &text),
    }
}

/// Converts `2026-12-24 10:00:00+00` to `2026-12-24T10:00:00+00:00`.
fn time(printed: &str) -> String {
    let mut text = printed.replacen(' ', "T", 1);
    if text.get(text.len().saturating_sub(3)..).is_some_and(|zone| zone.starts_with(['+', '-'])) && text.contains('T') {
        text.push_str(":00");
    }
    text
}

fn push_text(json: &mut Vec<u8>, text: &str) {
    // A string always has a JSON form.
    json.extend_from_slice(serde_json::Value::from(text).to_string().as_bytes());
}
