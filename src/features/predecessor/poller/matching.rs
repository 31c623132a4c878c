//! Finds the record that another relay has written for a row, although its encoding may differ from walpost's.

use std::collections::HashMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::Value;

use crate::diagnosis::Diagnosis;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::message::outbox::QuotedBytes;
use crate::message::router::{Record, plain_key};

/// An id of at least this length identifies a message wherever it appears. A shorter id could be any number.
pub(crate) const UNIQUE_ID_BYTES: usize = 16;
/// The maximum time by which the old relay's clock may be behind.
const CLOCK_SKEW: Duration = Duration::from_secs(10);
pub(crate) const CLOUDEVENTS_TIME: &str = "ce_time";
pub(crate) const STORE_WHOLE_VALUE: &str = "if the old relay wraps or changes the payload, make the application store \
    the whole value in a column, and name that column in columns.payload";

/// A property by which a row is matched with its record. The variants go from the most to the least reliable.
#[derive(PartialEq, Eq, Hash)]
enum MatchKey {
    /// A long message id, in any header or anywhere in the value.
    UniqueId(Vec<u8>),
    /// A short message id in any header, combined with the key or the value.
    IdWith(Vec<u8>, Vec<u8>),
    KeyAndValue(Vec<u8>, Vec<u8>),
    Value(Vec<u8>),
}

/// Returns the record of each row. Each record is matched with at most one row.
pub(crate) fn pairs<'a>(rows: &[&ExpectedRecord], records: &'a [ConsumedRecord]) -> Vec<Option<&'a ConsumedRecord>> {
    let mut by_match_key: HashMap<MatchKey, Vec<usize>> = HashMap::new();
    for (index, record) in records.iter().enumerate() {
        let key = plain(record.key.as_deref());
        let mut texts = Vec::new();
        let value = canonical(record.value.as_deref(), &mut texts);
        let mut match_keys = Vec::from_iter(texts.into_iter().map(MatchKey::UniqueId));
        for id in record.headers.iter().map(|(_, value)| plain(value.as_deref())) {
            match id.len() >= UNIQUE_ID_BYTES {
                true => match_keys.push(MatchKey::UniqueId(id)),
                false => match_keys.extend([&key, &value].map(|with| MatchKey::IdWith(id.clone(), with.clone()))),
            }
        }
        match_keys.extend([MatchKey::KeyAndValue(key, value.clone()), MatchKey::Value(value)]);
        match_keys.into_iter().for_each(|match_key| by_match_key.entry(match_key).or_default().push(index));
    }
    let mut matcher = Matcher { records, by_match_key, is_taken: vec![false; records.len()] };
    let keys_and_values = rows.iter().map(|ExpectedRecord { record, .. }| {
        (plain(record.key.as_deref()), canonical(record.value.as_deref(), &mut Vec::new()))
    });
    let (keys, values): (Vec<_>, Vec<_>) = keys_and_values.unzip();
    let mut found = Vec::from_iter(rows.iter().map(|row| matcher.take_by_unique_id(row)));
    for with in [&values, &keys] {
        matcher.take_last(&mut found, |row| MatchKey::IdWith(rows[row].message_id.to_vec(), with[row].clone()));
    }
    // If the old relay writes message ids, a row whose id is absent has no record, even if another record looks the
    // same.
    let is_id = |name: &str| {
        rows.first().is_some_and(|row| row.record.header(name).is_some_and(|id| plain(Some(id)) == row.message_id))
    };
    if found.iter().all(Option::is_none) && !records.iter().flat_map(|it| &it.headers).any(|(name, _)| is_id(name)) {
        // Equal content is weak evidence, so the record must also be recent, unless its timestamp comes from a column.
        let since = rows.first().and_then(|row| earliest_timestamp(row));
        matcher.is_taken = Vec::from_iter(records.iter().map(|record| record.timestamp < since));
        matcher.take_last(&mut found, |row| MatchKey::KeyAndValue(keys[row].clone(), values[row].clone()));
        matcher.take_last(&mut found, |row| MatchKey::Value(values[row].clone()));
    }
    found
}

/// Returns whether two values of a header are the same. Producers write the time of a CloudEvent with different
/// precisions and offsets.
pub(crate) fn is_same_header(name: &str, one: Option<&[u8]>, other: Option<&[u8]>) -> bool {
    let time = |value: Option<&[u8]>| str::from_utf8(value?).ok()?.parse::<jiff::Timestamp>().ok();
    if name == CLOUDEVENTS_TIME
        && let (Some(one), Some(other)) = (time(one), time(other))
    {
        return one.duration_since(other).unsigned_abs() < Duration::from_secs(1);
    }
    one == other
}

/// Returns the earliest timestamp that the row's record can have, if that is known.
fn earliest_timestamp(row: &ExpectedRecord) -> Option<i64> {
    if row.record.timestamp.is_some() {
        return None;
    }
    let age = row.seen_at?.elapsed() + CLOCK_SKEW;
    UNIX_EPOCH.elapsed().ok()?.checked_sub(age)?.as_millis().try_into().ok()
}

/// Explains why no record of a topic matches its rows, if one of the records has a row's key but another value.
pub(crate) fn other_value(rows: &[&ExpectedRecord], records: &[ConsumedRecord]) -> Option<Diagnosis> {
    let keyed = records.iter().filter(|record| record.key.is_some());
    let newest_by_key: HashMap<Vec<u8>, &ConsumedRecord> =
        keyed.map(|record| (plain(record.key.as_deref()), record)).collect();
    let value_of = |value: Option<&[u8]>| canonical(value, &mut Vec::new());
    rows.iter().find_map(|row| {
        let ours = &row.record;
        let key = ours.key.as_deref()?;
        let theirs = newest_by_key.get(&plain(Some(key)))?;
        let is_of_earlier_event = theirs.timestamp < earliest_timestamp(row);
        let is_same = value_of(theirs.value.as_deref()) == value_of(ours.value.as_deref());
        if *ours.topic != theirs.topic || is_of_earlier_event || is_same {
            return None;
        }
        let reason = format!(
            "the topic {} has records, but none matches a row. For the key {}, walpost would write the value {}, and \
             the old relay has written {}",
            theirs.topic,
            QuotedBytes(key),
            QuotedBytes(ours.value.as_deref().unwrap_or_default()),
            QuotedBytes(theirs.value.as_deref().unwrap_or_default())
        );
        Some(Diagnosis::new(reason, STORE_WHOLE_VALUE))
    })
}

/// Tracks which records have already been matched with a row.
struct Matcher<'a> {
    records: &'a [ConsumedRecord],
    by_match_key: HashMap<MatchKey, Vec<usize>>,
    is_taken: Vec<bool>,
}

impl<'a> Matcher<'a> {
    /// Takes the record that contains the row's id. Later events may also mention the id as their cause, so a record
    /// that has it in walpost's own header is preferred.
    fn take_by_unique_id(&mut self, row: &ExpectedRecord) -> Option<&'a ConsumedRecord> {
        let is_id = |(name, value): &(String, Option<Vec<u8>>)| {
            row.record.header(name).is_some() && plain(value.as_deref()) == row.message_id
        };
        let candidates = self.by_match_key.get(&MatchKey::UniqueId(row.message_id.to_vec()))?.iter().copied();
        let mut free = candidates.filter(|index| !self.is_taken[*index]);
        let index =
            free.clone().find(|index| self.records[*index].headers.iter().any(is_id)).or_else(|| free.next())?;
        self.is_taken[index] = true;
        Some(&self.records[index])
    }

    /// Matches each remaining row with a record. It works backwards, so that older records with equal content are
    /// ignored.
    fn take_last(&mut self, found: &mut [Option<&'a ConsumedRecord>], match_key_of: impl Fn(usize) -> MatchKey) {
        for (row, found) in found.iter_mut().enumerate().rev().filter(|(_, found)| found.is_none()) {
            let Some(candidates) = self.by_match_key.get_mut(&match_key_of(row)) else { continue };
            if let Some(index) = std::iter::from_fn(|| candidates.pop()).find(|index| !self.is_taken[*index]) {
                (*found, self.is_taken[index]) = (Some(&self.records[index]), true);
            }
        }
    }
}

/// Returns a key or a header without the quotes and the schema that a JSON converter adds.
fn plain(bytes: Option<&[u8]>) -> Vec<u8> {
    let bytes = bytes.unwrap_or_default();
    plain_key(bytes).map_or_else(|| bytes.to_vec(), |(_, text)| text.into_bytes())
}

/// Returns a digest that is equal for all encodings of one payload, and adds the payload's long strings to `texts`.
fn canonical(value: Option<&[u8]>, texts: &mut Vec<Vec<u8>>) -> Vec<u8> {
    let value = plain(value);
    let Ok(mut json) = serde_json::from_slice::<Value>(&value) else { return openssl::sha::sha256(&value).to_vec() };
    if json.get("schema").is_some_and(Value::is_object) {
        json = json["payload"].take();
    }
    normalize(&mut json, texts);
    openssl::sha::sha256(json.to_string().as_bytes()).to_vec()
}

/// Removes the differences that Debezium's expansion causes: the order of fields, null and empty fields, and the format
/// of numbers.
fn normalize(json: &mut Value, texts: &mut Vec<Vec<u8>>) {
    match json {
        Value::Object(members) => {
            members.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|elements| !elements.is_empty()));
            members.sort_keys();
            members.values_mut().for_each(|value| normalize(value, texts));
        }
        Value::Array(elements) => elements.iter_mut().for_each(|value| normalize(value, texts)),
        Value::String(text) if (UNIQUE_ID_BYTES..=64).contains(&text.len()) => texts.push(text.clone().into_bytes()),
        Value::Number(number) => *json = number.as_f64().into(),
        _ => {}
    }
}

/// The record that walpost would write for a row.
pub(crate) struct ExpectedRecord {
    pub message_id: Bytes,
    pub record: Record,
    /// When the row was read from the WAL, or `None` if it was read from the table.
    pub seen_at: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::message::router::{Header, Record};

    fn row(id: &'static str, value: &'static str) -> ExpectedRecord {
        let key = Some("k".into());
        let headers = vec![Header { name: "id".into(), value: Some(id.into()) }];
        let record =
            Record { topic: "t".into(), key, value: Some(value.into()), headers, partition_hash: 0, timestamp: None };
        ExpectedRecord { message_id: id.into(), record, seen_at: Some(Instant::now()) }
    }

    fn record(id: Option<&str>, value: &str, age_seconds: i64) -> ConsumedRecord {
        let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
        let headers = Vec::from_iter(id.map(|id| ("id".to_owned(), Some(id.into()))));
        let key = Some(b"\"k\"".to_vec());
        let value = Some(value.into());
        let timestamp = Some(now - age_seconds * 1_000);
        ConsumedRecord {
            topic: "t".into(),
            partition: 0,
            offset: 0,
            key,
            value,
            headers,
            timestamp,
            at: Instant::now(),
        }
    }

    #[test]
    fn a_record_of_another_row_is_not_matched_by_equal_content() {
        let is_found = |record| pairs(&[&row("7", r#"{"a": 1.50, "b": null}"#)], &[record])[0].is_some();
        assert!(is_found(record(Some("7"), "other", 600)));
        assert!(is_found(record(None, r#"{"schema":{},"payload":{"a":1.5}}"#, 0)));
        assert!(!is_found(record(Some("8"), r#"{"a":1.5}"#, 0)));
        assert!(!is_found(record(None, r#"{"a":1.5}"#, 600)));
    }

    #[test]
    fn only_a_recent_record_of_the_same_key_is_shown_as_a_wrapped_value() {
        let is_shown = |record| other_value(&[&row("7", "{}")], &[record]).is_some();
        let wrapped = r#"{"payload":{}}"#;
        assert!(is_shown(record(None, wrapped, 0)));
        assert!(!is_shown(record(None, wrapped, 600)));
        assert!(!is_shown(ConsumedRecord { key: Some("other".into()), ..record(None, wrapped, 0) }));
    }
}
