//! Compares a record of walpost's with the records that another producer has left in its topic. It does no I/O.

use std::collections::{BTreeSet, HashSet};

use super::{MismatchSeverity, TopicFinding};
use crate::config::{Converter, Partitioner, Settings};
use crate::diagnosis::Diagnosis;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::sample::TopicSample;
use crate::message::outbox::EscapedText;
use crate::message::router::partition::hash;
use crate::message::router::{PositionToken, Record, plain_key};
use crate::units::counted;

/// The minimum number of keys for a conclusion. Fewer keys could be test messages, or match a partitioner by chance.
const KEYS_MIN: usize = 5;
pub(crate) const PARTITIONERS: [(Partitioner, &str); 3] =
    [(Partitioner::Murmur2, "murmur2"), (Partitioner::Crc32, "crc32"), (Partitioner::Fnv1a, "fnv1a")];
const SCHEMA: &[u8] = br#"{"schema":"#;
const OVERTAKES: &str =
    "a key's new records would go to another partition, and could be consumed before its earlier ones";

/// Whether walpost has written the record, as far as its headers tell.
pub(crate) fn is_own(settings: &Settings, record: &ConsumedRecord) -> bool {
    record.header(&settings.headers.token).is_some_and(|token| token.parse::<PositionToken>().is_ok())
        || record
            .header(&settings.headers.origin)
            .is_some_and(|it| ["recover", "backfill", "replay", "parked"].contains(&it))
}

/// Whether a header only describes the connector that wrote it.
pub(crate) fn is_of_debezium(header: &str) -> bool {
    header.starts_with("__debezium.")
}

/// The distinct keys that other producers have written, each with its partition.
fn placed_keys(settings: &Settings, sample: &TopicSample) -> Vec<(u32, Vec<u8>)> {
    let foreign = sample.records.iter().filter(|record| !is_own(settings, record));
    let keys =
        foreign.filter_map(|it| Some((it.partition.cast_unsigned(), it.key.clone().filter(|key| !key.is_empty())?)));
    keys.collect::<BTreeSet<_>>().into_iter().collect()
}

pub(super) fn findings(settings: &Settings, sample: &TopicSample, own: &Record) -> Vec<TopicFinding> {
    let theirs = Vec::from_iter(sample.records.iter().filter(|record| !is_own(settings, record)));
    let topic = &*own.topic;
    let keys = placed_keys(settings, sample);
    let key = own.key.as_deref().filter(|key| !key.is_empty());
    let follows_key = key.is_some_and(|key| hash(settings.route.partitioner, key) == own.partition_hash);
    let mut findings = Vec::new();
    if !theirs.is_empty() {
        findings.extend(key.and_then(|key| key_encoding(topic, &keys, key, proof(settings, sample))));
        // A matching partitioner is not reported if the key encoding differs, because the keys can still move.
        let is_relevant = |placement: &TopicFinding| {
            follows_key && (findings.is_empty() || placement.severity != MismatchSeverity::Match)
        };
        let placement = placement(settings, topic, sample).filter(is_relevant);
        findings.extend(placement);
        findings.extend(value_encoding(topic, &theirs, own));
        findings.extend(header_names(topic, &theirs, own));
    }
    findings
}

/// Returns the severity of a proven difference in keys. Keys cannot move in a topic with one partition, and they have
/// already moved in a topic that walpost has written to.
fn proof(settings: &Settings, sample: &TopicSample) -> MismatchSeverity {
    let can_move = sample.partitions > 1 && !sample.records.iter().any(|record| is_own(settings, record));
    if can_move { MismatchSeverity::KeysMove } else { MismatchSeverity::Differs }
}

/// Compares the partitions of existing keys with those that walpost chooses. Returns None if that tells nothing.
pub(crate) fn placement(settings: &Settings, topic: &str, sample: &TopicSample) -> Option<TopicFinding> {
    let keys = placed_keys(settings, sample);
    let partitions = sample.partitions;
    let own = settings.route.partitioner;
    let finding = |severity, reason, remedy: &str| {
        Some(TopicFinding {
            check: "kafka.partitioner",
            topic: topic.to_owned(),
            severity,
            diagnosis: Diagnosis::new(reason, remedy),
        })
    };
    let fitting =
        |partitioner| keys.iter().filter(|(at, key)| hash(partitioner, key) % partitions.max(1) == *at).count();
    let name = PARTITIONERS.iter().find(|(known, _)| *known == own).map_or("", |(_, name)| name);
    let right = fitting(own);
    let all = counted(keys.len() as u64, "key");
    if partitions < 2 || right == keys.len() && right < KEYS_MIN {
        return None;
    }
    if right == keys.len() {
        return finding(
            MismatchSeverity::Match,
            format!("{topic}: {all} are in the partitions that {name} selects"),
            "",
        );
    }
    let seen = format!("{topic}: only {right} of {all} are in the partitions that {name} selects");
    let proven = if keys.len() < KEYS_MIN { MismatchSeverity::Differs } else { proof(settings, sample) };
    if let Some((_, other)) = PARTITIONERS.iter().find(|(partitioner, _)| fitting(*partitioner) == keys.len()) {
        let remedy = format!("set route.partitioner = \"{other}\"");
        return finding(proven, format!("{seen}, but all of them match {other}, so {OVERTAKES}"), &remedy);
    }
    let fits_with =
        |count: u32| keys.iter().all(|(at, key)| [count, partitions].map(|it| hash(own, key) % it).contains(at));
    // If all keys are in the first partition, the producer may always choose that one.
    let is_spread = keys.iter().any(|(at, _)| *at > 0);
    if let Some(count) = (1..partitions).rev().find(|count| is_spread && fits_with(*count)) {
        let reason = format!(
            "{seen}; the other keys are in the partitions that it selected when the topic had {}",
            counted(count.into(), "partition")
        );
        return finding(
            MismatchSeverity::Differs,
            reason,
            "no action is needed if the consumers have read those records",
        );
    }
    // A producer that spreads one key over several partitions has kept no order that could be lost.
    let is_stable = keys.iter().map(|(_, key)| key).collect::<HashSet<_>>().len() == keys.len();
    let remedy = "walpost supports murmur2, crc32 and fnv1a, but none of them matches; make the application write the \
                  partition into a column, and name that column in columns.partition";
    finding(
        if is_stable && right * 4 < keys.len() * 3 { proven } else { MismatchSeverity::Differs },
        format!("{seen}, so {OVERTAKES}"),
        remedy,
    )
}

/// The form of a key, as far as it can be told from the bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyForm<'a> {
    Text,
    Binary,
    Json,
    /// The key is JSON with an embedded schema. The field holds the text of the schema.
    JsonWithSchema(&'a [u8]),
}

impl KeyForm<'_> {
    fn of(key: &[u8]) -> KeyForm<'_> {
        match plain_key(key) {
            Some((Converter::JsonWithSchema, _)) => {
                let end = key.windows(10).rposition(|window| window == br#""payload":"#);
                KeyForm::JsonWithSchema(&key[..end.unwrap_or_default()])
            }
            Some(_) => KeyForm::Json,
            None if str::from_utf8(key).is_ok_and(|text| !text.contains(char::is_control)) => KeyForm::Text,
            None => KeyForm::Binary,
        }
    }
}

fn is_uuid(key: &[u8]) -> bool {
    let plain = plain_key(key);
    let text = plain.as_ref().map_or(key, |(_, text)| text.as_bytes());
    text.split(|byte| *byte == b'-').map(<[u8]>::len).eq([8, 4, 4, 4, 12])
}

/// Describes a key without quoting it, because the finding reaches the log and the status.
fn key_description(key: &[u8]) -> String {
    let form = match KeyForm::of(key) {
        KeyForm::Text => "text",
        KeyForm::Binary => "binary data",
        KeyForm::Json => "JSON",
        KeyForm::JsonWithSchema(_) => "JSON with a schema",
    };
    if is_uuid(key) { format!("a UUID as {form}") } else { format!("{form} of {}", counted(key.len() as u64, "byte")) }
}

fn key_encoding(topic: &str, keys: &[(u32, Vec<u8>)], own: &[u8], proven: MismatchSeverity) -> Option<TopicFinding> {
    let finding = |severity, reason, remedy: &str| {
        Some(TopicFinding {
            check: "kafka.key",
            topic: topic.to_owned(),
            severity,
            diagnosis: Diagnosis::new(reason, remedy),
        })
    };
    let Some((_, example)) = keys.first() else {
        let reason = format!("{topic}: the existing records have no key, but walpost's records have one");
        return finding(
            MismatchSeverity::Differs,
            reason,
            "no action is needed unless a consumer depends on the missing key",
        );
    };
    let seen = format!(
        "{topic}: an existing key is {}, but a key of walpost is {}",
        key_description(example),
        key_description(own)
    );
    let theirs = KeyForm::of(example);
    let ours = KeyForm::of(own);
    if keys.iter().any(|(_, key)| KeyForm::of(key) == ours) {
        let remedy = "check that columns.aggregate_id names the column that the earlier producer used";
        return if keys.iter().all(|(_, key)| is_uuid(key) != is_uuid(own)) {
            finding(MismatchSeverity::Differs, seen, remedy)
        } else {
            None
        };
    }
    let remedy = match (theirs, ours) {
        (KeyForm::JsonWithSchema(_), KeyForm::JsonWithSchema(_)) => {
            "the schemas differ; check that columns.aggregate_id names the same column, with the same type, NOT NULL \
             and default"
        }
        (KeyForm::JsonWithSchema(_), _) => "set connect.key = \"json_with_schema\"",
        (KeyForm::Json, _) => "set connect.key = \"json\"",
        (KeyForm::Text, KeyForm::Json | KeyForm::JsonWithSchema(_)) => "set connect.key = \"string\"",
        (KeyForm::Text, _) => "set columns.aggregate_id to a column that has the key as text",
        (KeyForm::Binary, _) => {
            "make the application write the key's bytes into a bytea column, and name that column in \
             columns.aggregate_id"
        }
    };
    // A few plain keys may be test messages, but nobody writes JSON with a schema by hand.
    let is_proof = keys.len() >= KEYS_MIN || matches!(theirs, KeyForm::Json | KeyForm::JsonWithSchema(_));
    finding(
        if is_proof { proven } else { MismatchSeverity::Differs },
        format!("{seen}, which is a different encoding, so {OVERTAKES}"),
        remedy,
    )
}

/// The form of a value, as far as its first bytes tell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueForm {
    JsonWithSchema,
    QuotedJson,
    Object,
    RegistryPrefix,
    Other,
}

impl ValueForm {
    fn of(value: &[u8]) -> ValueForm {
        match value {
            _ if value.starts_with(SCHEMA) => ValueForm::JsonWithSchema,
            [b'"', b'{', ..] => ValueForm::QuotedJson,
            [b'{', ..] => ValueForm::Object,
            [0, 0, _, _, _, ..] => ValueForm::RegistryPrefix,
            _ => ValueForm::Other,
        }
    }

    fn description(self) -> &'static str {
        match self {
            ValueForm::JsonWithSchema => "JSON with a schema",
            ValueForm::QuotedJson => "JSON inside a string",
            ValueForm::Object => "JSON objects",
            ValueForm::RegistryPrefix => "in the format of a schema registry",
            ValueForm::Other => "of another form",
        }
    }

    /// Says how walpost can write this form instead of `ours`.
    fn remedy(self, ours: ValueForm) -> &'static str {
        match (self, ours) {
            (ValueForm::JsonWithSchema, _) => "set connect.value = \"json_with_schema\"",
            (ValueForm::QuotedJson, _) => "set connect.value = \"json\" and connect.expand_json = false",
            (ValueForm::Object, ValueForm::JsonWithSchema) => {
                "set connect.value = \"string\", and check columns.payload"
            }
            (ValueForm::Object, ValueForm::QuotedJson) => {
                "if the column holds a JSON string, set columns.payload = \"payload#>>'{}'\" with that column's name; \
                 otherwise, change connect.value to \"string\""
            }
            (ValueForm::RegistryPrefix, _) => "choose one of the ways in docs/formats.md#schema-registries",
            (_, ValueForm::RegistryPrefix) => "check columns.schema_id and columns.payload",
            (ValueForm::Object | ValueForm::Other, _) => "check columns.payload and connect.value",
        }
    }
}

fn value_encoding(topic: &str, theirs: &[&ConsumedRecord], own: &Record) -> Option<TopicFinding> {
    let ours = ValueForm::of(own.value.as_deref()?);
    let mut forms = theirs.iter().filter_map(|record| record.value.as_deref().map(ValueForm::of));
    let existing = forms.next()?;
    if existing == ours || forms.any(|other| other != existing) {
        return None;
    }
    let reason = format!(
        "{topic}: the existing values are {}, but walpost's values are {}",
        existing.description(),
        ours.description()
    );
    let remedy = existing.remedy(ours);
    Some(TopicFinding {
        check: "kafka.value",
        topic: topic.to_owned(),
        severity: MismatchSeverity::Differs,
        diagnosis: Diagnosis::new(reason, remedy),
    })
}

/// Finds the headers that every existing record has and walpost's lacks.
fn header_names(topic: &str, theirs: &[&ConsumedRecord], own: &Record) -> Option<TopicFinding> {
    let is_common = |name: &&str| theirs.iter().all(|record| record.headers.iter().any(|(other, _)| other == name));
    let names = theirs.first()?.headers.iter().map(|(name, _)| name.as_str()).filter(is_common);
    let missing =
        names.filter(|name| !is_of_debezium(name) && !own.headers.iter().any(|header| *header.name == **name));
    let missing = Vec::from_iter(missing.take(10).map(|name| EscapedText(name).to_string())).join(", ");
    let reason = format!("{topic}: every existing record has headers that walpost does not write: {missing}");
    let remedy = "rename walpost's own headers with headers.id and headers.event_type, and add others with \
                  headers.columns or headers.fixed";
    let diagnosis = Diagnosis::new(reason, remedy);
    (!missing.is_empty()).then_some(TopicFinding {
        check: "kafka.headers",
        topic: topic.to_owned(),
        severity: MismatchSeverity::Differs,
        diagnosis,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    const SCHEMA_KEY: &str = r#"{"schema":{"type":"string","optional":false},"payload":"KEY"}"#;

    fn written(keys: u32, form: &str, partition_of: impl Fn(&[u8], u32) -> u32) -> TopicSample {
        let record = |number| {
            let key = form.replace("KEY", &format!("key-{number}")).into_bytes();
            let partition = partition_of(&key, number).cast_signed();
            let value = Some(b"{}".to_vec());
            let topic = "t".to_owned();
            let headers = Vec::new();
            ConsumedRecord {
                topic,
                partition,
                offset: 0,
                key: Some(key),
                value,
                headers,
                timestamp: None,
                at: Instant::now(),
            }
        };
        TopicSample { partitions: 6, records: (0..keys).map(record).collect() }
    }

    fn by(partitioner: Partitioner, partitions: u32) -> impl Fn(&[u8], u32) -> u32 {
        move |key, _| hash(partitioner, key) % partitions
    }

    /// The severity and the remedy of each difference from a record with this key.
    fn differences(sample: &TopicSample, key: &'static str) -> Vec<(MismatchSeverity, String)> {
        let partition_hash = hash(Partitioner::Murmur2, key.as_bytes());
        let key = Some(key.into());
        let value = Some("{}".into());
        let own = Record { topic: "t".into(), key, value, headers: Vec::new(), partition_hash, timestamp: None };
        let found = findings(&Settings::default(), sample, &own)
            .into_iter()
            .filter(|it| it.severity != MismatchSeverity::Match);
        found.map(|finding| (finding.severity, finding.diagnosis.remedy)).collect()
    }

    #[track_caller]
    fn assert_one(sample: &TopicSample, key: &'static str, severity: MismatchSeverity, remedy: &str) {
        let found = differences(sample, key);
        assert!(found.len() == 1 && found[0].0 == severity && found[0].1.contains(remedy), "{found:?}");
    }

    #[test]
    fn only_enough_stable_keys_in_other_partitions_prove_a_move() {
        assert_eq!(differences(&written(40, "KEY", by(Partitioner::Murmur2, 6)), "a"), []);
        assert_one(&written(40, "KEY", by(Partitioner::Crc32, 6)), "a", MismatchSeverity::KeysMove, "\"crc32\"");
        assert_one(&written(4, "KEY", by(Partitioner::Crc32, 6)), "a", MismatchSeverity::Differs, "\"crc32\"");
        assert_one(&written(40, "KEY", |_, number| number % 6), "a", MismatchSeverity::KeysMove, "columns.partition");
        assert_one(&written(40, "same", |_, number| number % 6), "a", MismatchSeverity::Differs, "columns.partition");
        assert_one(&written(40, "KEY", by(Partitioner::Murmur2, 4)), "a", MismatchSeverity::Differs, "no action");
        assert_one(&written(40, "KEY", |_, _| 0), "a", MismatchSeverity::KeysMove, "columns.partition");
    }

    #[test]
    fn another_encoding_of_the_key_names_its_converter() {
        let of = |form: &str| written(40, form, by(Partitioner::Murmur2, 6));
        assert_one(&of("\"KEY\""), "a", MismatchSeverity::KeysMove, "connect.key = \"json\"");
        assert_one(&of(SCHEMA_KEY), "a", MismatchSeverity::KeysMove, "connect.key = \"json_with_schema\"");
        assert_one(&of("KEY"), "\"a\"", MismatchSeverity::KeysMove, "connect.key = \"string\"");
        assert_one(&of("\0KEY"), "a", MismatchSeverity::KeysMove, "bytea");
        assert_one(&of(&SCHEMA_KEY.replace("false", "true")), SCHEMA_KEY, MismatchSeverity::KeysMove, "schemas differ");
        assert_eq!(differences(&of(SCHEMA_KEY), SCHEMA_KEY), []);
        assert_one(&TopicSample { partitions: 1, ..of("\"KEY\"") }, "a", MismatchSeverity::Differs, "\"json\"");
    }

    #[test]
    fn a_topic_that_walpost_has_written_to_gives_only_a_warning() {
        let mut sample = written(40, "KEY", by(Partitioner::Crc32, 6));
        sample.records[0].headers.push(("origin".to_owned(), Some(b"backfill".to_vec())));
        assert_one(&sample, "a", MismatchSeverity::Differs, "\"crc32\"");
    }
}
