//! The whole row as a JSON object, for tables whose columns are the event: as Postgres' `to_json` prints a row.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::column_bytes;
use crate::pgoutput::Row;
use crate::pgoutput::oid::{BOOL, JSON, JSONB, NUMBERS, TIMES};

/// Columns in the order of the table. Arrays and other types are the text that Postgres prints.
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
        // NaN and Infinity are no numbers in JSON.
        _ if NUMBERS.contains(&type_oid) && value.last().is_some_and(u8::is_ascii_digit) => {
            json.extend_from_slice(value)
        }
        JSON | JSONB if serde_json::from_str::<&RawValue>(&text).is_ok() => json.extend_from_slice(value),
        _ if TIMES.contains(&type_oid) => push_text(json, &time(&text)),
        _ => push_text(json, &text),
    }
}

/// `2026-12-24 10:00:00+00` becomes `2026-12-24T10:00:00+00:00`.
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
