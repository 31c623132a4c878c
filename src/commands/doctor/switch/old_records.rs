//! Finds the records that a polling relay has written for the marked rows. The settings may not name its topics yet, so
//! other topics are sampled too, for a bounded time. A record is shown only if it belongs to a row, or has a row's
//! topic and key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::commands::doctor::rows::{SampledRow, TableSample};
use crate::diagnosis::Diagnosis;
use crate::features::predecessor::continuity::compare::is_own;
use crate::features::predecessor::poller::matching::{self, ExpectedRecord};
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::sample::{self, SampleSize, TopicSampler};
use crate::message::outbox::{OutboxMessage, last_part};
use crate::message::router::Record;

const SEARCH_TIME: Duration = Duration::from_secs(15);
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// A topic is read this far if the rows go to it, or if its last records belong to them.
const FULL: SampleSize = SampleSize {
    partitions: 256,
    records_per_partition: 1_000,
    value_bytes: usize::MAX,
    total_bytes: 64 << 20,
    time: Duration::from_secs(5),
};
const GLANCE: SampleSize = SampleSize { value_bytes: usize::MAX, time: Duration::from_secs(2), ..SampleSize::SMALL };

/// A row, with walpost's record and the polling relay's.
#[derive(Clone)]
pub(super) struct Pair<'a> {
    pub row: &'a SampledRow,
    pub message: &'a OutboxMessage,
    /// If the row has no record, this has only its key and its payload.
    pub ours: Record,
    pub theirs: ConsumedRecord,
    pub partitions: u32,
}

/// A marked row whose record is sought.
struct Sought<'a> {
    row: &'a SampledRow,
    message: &'a OutboxMessage,
    expected: ExpectedRecord,
}

/// Returns at least one pair, or the reason why there is none.
pub(super) fn find(sample: &TableSample) -> Result<Vec<Pair<'_>>, Diagnosis> {
    let table = &sample.table;
    let unknown =
        |why: String, remedy| Diagnosis::new(format!("the records could not be compared, because {why}"), remedy);
    let existing = sample::partition_counts(table, LIST_TIMEOUT)
        .map_err(|error| unknown(format!("the topics cannot be listed ({error})"), "see the Kafka checks"))?;
    let mut sought = Vec::from_iter(sample.rows.iter().filter(|row| row.is_marked).filter_map(Sought::of));
    let own_topics = BTreeSet::from_iter(sought.iter().map(|it| it.expected.record.topic.to_string()));
    let words = BTreeSet::from_iter(sought.iter().flat_map(Sought::words));
    let mut topics = Vec::from_iter(existing.into_keys().filter(|topic| !topic.starts_with('_')));
    topics.sort_by_cached_key(|topic| {
        let lower = topic.to_lowercase();
        let is_named_after_rows = words.iter().any(|word| lower.contains(word));
        let sounds_right = ["outbox", "event"].iter().any(|word| lower.contains(word));
        (!own_topics.contains(topic), !is_named_after_rows, !sounds_right, lower)
    });
    let (sampler, until) = (TopicSampler::default(), Instant::now() + SEARCH_TIME);
    let mut pairs: Vec<Pair<'_>> = Vec::new();
    let mut failure = None;
    let mut mismatch = None;
    for topic in topics {
        let is_configured = own_topics.contains(&topic);
        let kinds = BTreeSet::from_iter(pairs.iter().map(|pair| kind(pair.message)));
        if Instant::now() > until || !is_configured && sought.iter().all(|it| kinds.contains(&kind(it.message))) {
            break;
        }
        let mut read = |size| {
            let read = sampler.read(table, &topic, size);
            let mut read = read
                .map_err(|error| failure = is_configured.then(|| format!("{topic}: {error}")).or(failure.take()))
                .ok()?;
            read.records.retain(|record| !is_own(table, record));
            Some(read)
        };
        if !is_configured && read(GLANCE).is_none_or(|it| matches(&sought, &it.records).iter().all(Option::is_none)) {
            continue;
        }
        let Some(read) = read(FULL) else { continue };
        let found = matches(&sought, &read.records);
        if is_configured && mismatch.is_none() {
            mismatch = describe_mismatch(&topic, &sought, &read.records);
        }
        for (row, theirs) in std::mem::take(&mut sought).into_iter().zip(found) {
            match theirs.cloned() {
                Some(theirs) => pairs.push(row.paired(theirs, read.partitions)),
                None => sought.push(row),
            }
        }
    }
    if !pairs.is_empty() {
        return Ok(pairs);
    }
    Err(match (mismatch, failure) {
        (Some(mismatch), _) => mismatch,
        (None, Some(failure)) => unknown(format!("a topic cannot be read ({failure})"), "see the Kafka checks"),
        (None, None) => unknown(
            "none was found for the marked rows".to_owned(),
            "set route.topic to the polling relay's topics, and make sure that walpost may read them",
        ),
    })
}

/// Describes the records of a topic that the rows go to, for the case that none of them matches a row.
fn describe_mismatch(topic: &str, sought: &[Sought<'_>], records: &[ConsumedRecord]) -> Option<Diagnosis> {
    if records.is_empty() {
        return None;
    }
    let rows = Vec::from_iter(sought.iter().map(|it| &it.expected));
    let unrelated = Diagnosis::new(
        format!("the topic {topic} has records, but none matches a marked row"),
        "compare one of them with the output of `walpost tail`, and check columns.aggregate_id, columns.payload and \
         route.topic",
    );
    Some(matching::other_value(&rows, records).unwrap_or(unrelated))
}

/// Rows of different kinds may go to different topics.
pub(super) fn kind(message: &OutboxMessage) -> [Option<&[u8]>; 3] {
    [&message.topic, &message.aggregate_type, &message.event_type].map(Option::as_deref)
}

/// Returns the record of each row. An equal value alone is too common to count.
fn matches<'a>(sought: &[Sought<'_>], records: &'a [ConsumedRecord]) -> Vec<Option<&'a ConsumedRecord>> {
    let rows = Vec::from_iter(sought.iter().map(|it| &it.expected));
    let is_convincing = |row: &ExpectedRecord, record: &ConsumedRecord| {
        let id = &*row.message_id;
        let mut parts = record.headers.iter().map(|(_, value)| value).chain([&record.key, &record.value]).flatten();
        *row.record.topic == record.topic
            || record.key.is_some() && record.key.as_deref() == row.record.key.as_deref()
            || parts.any(|part| {
                part == id || id.len() >= matching::UNIQUE_ID_BYTES && part.windows(id.len()).any(|it| it == id)
            })
    };
    let found = matching::pairs(&rows, records).into_iter().zip(rows);
    found.map(|(record, row)| record.filter(|record| is_convincing(row, record))).collect()
}

impl<'a> Sought<'a> {
    fn of(row: &'a SampledRow) -> Option<Sought<'a>> {
        let message = row.message.as_ref()?;
        let without_topic = || Record {
            topic: "".into(),
            key: message.aggregate_id.clone(),
            value: message.payload.clone(),
            headers: Vec::new(),
            partition_hash: 0,
            timestamp: None,
        };
        let record = row.record().cloned().unwrap_or_else(without_topic);
        let expected = ExpectedRecord { message_id: message.message_id.clone(), record, seen_at: None };
        Some(Sought { row, message, expected })
    }

    /// Returns the words that the name of the row's topic may contain.
    fn words(&self) -> impl Iterator<Item = String> {
        let texts = kind(self.message).into_iter().flatten().map(String::from_utf8_lossy);
        texts.map(|text| last_part(&text).to_lowercase()).filter(|word| !word.is_empty())
    }

    fn paired(self, theirs: ConsumedRecord, partitions: u32) -> Pair<'a> {
        Pair { row: self.row, message: self.message, ours: self.expected.record, theirs, partitions }
    }
}
