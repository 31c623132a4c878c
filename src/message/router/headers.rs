//! Converts a row's `headers` column to Kafka headers. The column contains a JSON object, whose top-level fields become
//! headers in their order and including repeated names, or an array of names and values. Values are never reformatted:
//! strings lose their quotes, `null` becomes a null value, and everything else keeps its exact text.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::Header;
use super::intern::InternedNames;
use crate::message::outbox::json::{for_each_member, value_bytes};
use crate::message::outbox::{PoisonError, PoisonReason, QuotedBytes, base64};

/// The name of the headers column, and how its contents are interpreted.
#[derive(Clone, Copy)]
pub(super) struct HeadersColumn<'a> {
    pub name: &'a str,
    /// Whether each value is encoded in base64.
    pub is_base64: bool,
    /// Whether the column was inferred, so that it may contain other data. A field that cannot be a header is then
    /// omitted.
    pub is_guessed: bool,
}

/// Adds a header for each field of `json`, which is the text of the headers column.
pub(super) fn append(
    json: &Bytes,
    column: HeadersColumn<'_>,
    reserved: &[Arc<str>],
    names: &mut InternedNames,
    headers: &mut Vec<Header>,
) -> Result<(), PoisonError> {
    // These common cases need no parser. PHP encodes an empty array as [].
    if matches!(json.as_ref(), b"{}" | b"[]") || json.trim_ascii() == b"null" {
        return Ok(());
    }
    let first = json.iter().find(|byte| !byte.is_ascii_whitespace());
    let kind = match first {
        Some(b'{' | b'[') => None,
        Some(b'"') => Some("a string"),
        Some(b't' | b'f') => Some("a boolean"),
        Some(b'-' | b'0'..=b'9') => Some("a number"),
        Some(_) => Some("not JSON"),
        None => Some("empty"),
    };
    let poison = |problem: String| {
        PoisonError::invalid_value(PoisonReason::BadHeaders, |fix| {
            format!("column \"{}\" {problem}; {fix}", column.name)
        })
    };
    if let Some(kind) = kind {
        return Err(poison(format!(
            "must be a JSON object of headers, or an array of names and values, but is {kind}"
        )));
    }
    // Parsing continues after a rejected field, because invalid JSON is reported first.
    let mut refused = None;
    let mut push = |name: &str, value: &RawValue| match header_value(json, column, reserved, name, value) {
        Ok(value) => headers.push(Header { name: names.intern(name), value }),
        Err(poison) => _ = refused.get_or_insert(poison),
    };
    let parsed = match first {
        Some(b'[') => for_each_pair(json, push),
        _ => for_each_member(json, |name, value| push(&name, value)),
    };
    // The parser's message quotes a value of the wrong type.
    parsed.map_err(|error| match error.is_data() {
        true => poison("cannot be read as a JSON object of headers: an element is not a name with a value".to_owned()),
        false => poison(format!("cannot be read as a JSON object of headers: {error}")),
    })?;
    refused.filter(|_| !column.is_guessed).map_or(Ok(()), Err)
}

/// Reads an array of the form `[{"key": "a", "value": "b"}]`, `[["a", "b"]]` or `[{"a": "b"}]`.
fn for_each_pair(json: &Bytes, mut each: impl FnMut(&str, &RawValue)) -> serde_json::Result<()> {
    for element in serde_json::from_slice::<Vec<&RawValue>>(json)? {
        let mut pairs: Vec<(Cow<'_, str>, &RawValue)> = Vec::new();
        if element.get().starts_with('[') {
            pairs.push(serde_json::from_str(element.get())?);
        } else {
            for_each_member(element.get().as_bytes(), |name, value| pairs.push((name, value)))?;
        }
        let find = |names: &[&str]| pairs.iter().find(|(name, _)| names.contains(&name.to_lowercase().as_str()));
        match (find(&["key", "name", "header"]), find(&["value"])) {
            (Some((_, name)), Some((_, value))) => each(&serde_json::from_str::<String>(name.get())?, value),
            _ => pairs.iter().for_each(|(name, value)| each(name, value)),
        }
    }
    Ok(())
}

fn header_value(
    json: &Bytes,
    column: HeadersColumn<'_>,
    reserved: &[Arc<str>],
    name: &str,
    value: &RawValue,
) -> Result<Option<Bytes>, PoisonError> {
    let describe = |problem: &str| format!("column \"{}\" has a field {problem}", column.name);
    let bad = |problem: &str| {
        PoisonError::invalid_value(PoisonReason::BadHeaders, |fix| format!("{}; {fix}", describe(problem)))
    };
    if reserved.iter().any(|reserved| **reserved == *name) {
        let problem = format!(
            "{}, which is the name of a header that walpost writes itself; rename walpost's header with headers.*",
            QuotedBytes(name.as_bytes())
        );
        return Err(PoisonError::new(PoisonReason::ReservedHeader, describe(&problem)));
    }
    // librdkafka takes header names as C strings.
    if name.contains('\0') {
        return Err(bad("whose name contains U+0000, which a header name cannot"));
    }
    // Half of a surrogate pair (\ud800) is valid JSON, but has no encoding.
    match value_bytes(json, value, false).map_err(|error| bad(&format!("whose text is not UTF-8 ({error})")))? {
        Some(text) if column.is_base64 => base64(&text).map(Some).ok_or_else(|| bad("whose value is not base64")),
        value => Ok(value),
    }
}
