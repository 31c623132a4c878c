//! Reads the most recent records of a topic, to compare them with what walpost would write. Every function blocks.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::{ClientConfig, Offset};

use crate::config::Settings;
use crate::kafka::credentials::AuthenticatedClient;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer};
use crate::kafka::reading::read_back::offsets;
use crate::kafka::reading::scanner::{self, ScanFailure, Scanner};
use crate::kafka::refusal::{is_denied, is_missing};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(1);

/// How much of a topic is read.
#[derive(Clone, Copy)]
pub(crate) struct SampleSize {
    pub partitions: u32,
    pub records_per_partition: i64,
    /// Each value is cut to this length.
    pub value_bytes: usize,
    pub total_bytes: usize,
    pub time: Duration,
}

impl SampleSize {
    /// A sample that is large enough to recognize how another producer writes keys and chooses partitions.
    pub(crate) const SMALL: SampleSize = SampleSize {
        partitions: 32,
        records_per_partition: 20,
        value_bytes: 64,
        total_bytes: 8 << 20,
        time: REQUEST_TIMEOUT,
    };
}

/// The last records of a topic.
#[derive(Debug, Default)]
pub(crate) struct TopicSample {
    /// This is zero if the topic does not exist.
    pub partitions: u32,
    /// The records of each partition are in order.
    pub records: Vec<ConsumedRecord>,
}

/// Without a group, the broker neither creates its offsets topic nor checks a group's ACLs.
fn without_group(client_config: &mut ClientConfig) {
    client_config.remove("group.id");
}

/// Returns the number of partitions of each topic that the principal can see.
pub(crate) fn partition_counts(settings: &Settings, timeout: Duration) -> Result<HashMap<String, u32>, ScanFailure> {
    Ok(scanner::partition_counts(&*scanner::open(settings, without_group)?, timeout)?)
}

/// The number of a partition, and the offsets of its records.
type PartitionRange = (i32, Range<i64>);

/// Returns the partitions that have records. A silent leader is skipped, but only if another one answers, because a topic
/// on slow brokers must not appear to be empty.
fn filled_partitions(
    client: &Consumer,
    partitions: &[(&str, i32)],
    within: Duration,
) -> Result<Vec<PartitionRange>, ScanFailure> {
    let mut ranges = offset_ranges(client, partitions, OFFSETS_TIMEOUT, within);
    if ranges.is_empty() {
        let began = Instant::now();
        ranges = offset_ranges(client, partitions, REQUEST_TIMEOUT, Duration::ZERO);
        // The leaders of a new topic refuse at once.
        if ranges.is_empty() && began.elapsed() >= REQUEST_TIMEOUT {
            return Err(ScanFailure::Failed(Code::OperationTimedOut));
        }
    }
    ranges.retain(|(_, range)| !range.is_empty());
    Ok(ranges)
}

/// Returns the offsets of the partitions whose leaders answer, normally in two round trips of at most `timeout` each. If
/// those fail, the partitions are queried separately for up to `within`.
fn offset_ranges(
    client: &Consumer,
    partitions: &[(&str, i32)],
    timeout: Duration,
    within: Duration,
) -> Vec<PartitionRange> {
    let fetch = |which| offsets::fetch(client, partitions, which, Instant::now() + timeout);
    let ends = fetch(Offset::End);
    let has_never_had_records = ends.values().all(|end| matches!(end, Ok(0)));
    let starts = if has_never_had_records { ends.clone() } else { fetch(Offset::Beginning) };
    let until = Instant::now() + within;
    let range = |partition @ &(topic, number): &(&str, i32)| {
        let (start, end) = match (&starts[partition], &ends[partition]) {
            (Ok(start), Ok(end)) => (*start, *end),
            // One silent leader fails the request for all partitions.
            _ => {
                let timeout = until.saturating_duration_since(Instant::now()).min(OFFSETS_TIMEOUT);
                client.fetch_watermarks(topic, number, timeout).ok()?
            }
        };
        Some((number, start..end))
    };
    partitions.iter().filter_map(range).collect()
}

/// Samples topics over the same connections, because opening and closing a consumer takes far longer than a sample.
/// Dropping it blocks while they are closed.
#[derive(Default)]
pub(crate) struct TopicSampler(Mutex<Option<Arc<SamplerClients>>>);

struct SamplerClients {
    /// Several threads may use this at once.
    metadata: AuthenticatedClient<Consumer>,
    /// This is opened for the first topic that has records, and reads one topic at a time.
    records: Mutex<Option<AuthenticatedClient<Consumer>>>,
}

impl TopicSampler {
    pub(crate) fn read(&self, settings: &Settings, topic: &str, size: SampleSize) -> Result<TopicSample, ScanFailure> {
        let sample = read(&*self.clients(settings)?, settings, topic, size);
        if sample.is_err() {
            // The clients are not used again, because they may hang.
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
        sample
    }

    fn clients(&self, settings: &Settings) -> Result<Arc<SamplerClients>, ScanFailure> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(clients) = &*kept
            && !clients.metadata.is_outdated()
        {
            return Ok(clients.clone());
        }
        let clients = SamplerClients { metadata: scanner::open(settings, without_group)?, records: Mutex::default() };
        Ok(kept.insert(Arc::new(clients)).clone())
    }
}

fn read(
    clients: &SamplerClients,
    settings: &Settings,
    topic: &str,
    size: SampleSize,
) -> Result<TopicSample, ScanFailure> {
    let metadata = clients.metadata.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
    let Some(found) = metadata.topics().first() else { return Ok(TopicSample::default()) };
    match found.error().map(Code::from) {
        // A topic without a leader is being created. One that cannot be described cannot be written to either.
        Some(code)
            if is_missing(code) || is_denied(code) || matches!(code, Code::LeaderNotAvailable | Code::InvalidTopic) =>
        {
            return Ok(TopicSample::default());
        }
        Some(code) => return Err(ScanFailure::Failed(code)),
        None => {}
    }
    let partitions = u32::try_from(found.partitions().len()).unwrap_or(u32::MAX);
    let sampled = found.partitions().iter().filter(|it| it.id().cast_unsigned() < size.partitions && it.leader() >= 0);
    let sampled = Vec::from_iter(sampled.map(|partition| (topic, partition.id())));
    let filled = filled_partitions(&clients.metadata, &sampled, size.time)?;
    if filled.is_empty() {
        return Ok(TopicSample { partitions, records: Vec::new() });
    }
    let mut kept = clients.records.lock().unwrap_or_else(PoisonError::into_inner);
    // The consumer is put back only after a success, because it may otherwise still deliver this topic's records.
    let consumer = match kept.take() {
        Some(consumer) => consumer,
        None => scanner::open(settings, |_| {})?,
    };
    // A consumer that is assigned a partition without knowing its leader looks for it only after a delay.
    consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
    let tails = filled.into_iter().map(|(number, Range { start, end })| {
        ((topic.to_owned(), number), start.max(end.saturating_sub(size.records_per_partition))..end)
    });
    let records = read_records(Scanner::new(&consumer, tails.collect())?, size)?;
    // This stops the fetching.
    consumer.unassign()?;
    *kept = Some(consumer);
    Ok(TopicSample { partitions, records })
}

fn read_records(mut scanner: Scanner<'_>, size: SampleSize) -> Result<Vec<ConsumedRecord>, ScanFailure> {
    let mut records = Vec::new();
    let mut bytes = 0;
    let until = Instant::now() + size.time;
    while bytes < size.total_bytes {
        let mut record = match scanner.next(|_| Instant::now() >= until) {
            Ok(Some(record)) => record,
            Err(error) if records.is_empty() || error.code != Code::OperationTimedOut => return Err(error.code.into()),
            Ok(None) | Err(_) => break,
        };
        if let Some(value) = &mut record.value {
            value.truncate(size.value_bytes);
            value.shrink_to_fit();
        }
        let headers = record.headers.iter().map(|(_, value)| value);
        bytes += [&record.key, &record.value].into_iter().chain(headers).flatten().map(Vec::len).sum::<usize>();
        bytes += size_of::<ConsumedRecord>();
        records.push(record);
    }
    Ok(records)
}
