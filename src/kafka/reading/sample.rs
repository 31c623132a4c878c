//! Reads the most recent records of a topic, to compare them with what walpost would write. Every function blocks.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};

use crate::config::Settings;
use crate::kafka::context::LastErrorContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::properties;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer, connecting_consumer, positions};
use crate::kafka::reading::read_back::range_reader::RangeReader;
use crate::kafka::refusal::{code_of, is_denied, is_missing};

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

/// Why a topic could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SampleError {
    #[error("walpost's principal lacks the Read privilege on it")]
    Denied,
    #[error("{0}")]
    Failed(Code),
}

impl From<KafkaError> for SampleError {
    fn from(error: KafkaError) -> SampleError {
        code_of(&error).into()
    }
}

impl From<Code> for SampleError {
    fn from(code: Code) -> SampleError {
        if is_denied(code) { SampleError::Denied } else { SampleError::Failed(code) }
    }
}

/// Creates a consumer without a group, so that the broker neither creates its offsets topic nor checks a group's ACLs.
fn metadata_client(config: &Settings) -> KafkaResult<AuthenticatedClient<Consumer>> {
    let mut settings = properties::tail(config);
    settings.remove("group.id");
    Credentials::of(config)?.open(settings, LastErrorContext::create)
}

/// Returns the number of partitions of each topic that the principal can see.
pub(crate) fn partition_counts(config: &Settings, timeout: Duration) -> Result<HashMap<String, u32>, SampleError> {
    let metadata = metadata_client(config)?.fetch_metadata(None, timeout)?;
    let count = |partitions: usize| u32::try_from(partitions).unwrap_or(u32::MAX);
    Ok(metadata.topics().iter().map(|topic| (topic.name().to_owned(), count(topic.partitions().len()))).collect())
}

/// Checks all partitions in two round trips. Returns false if any leader does not respond.
fn are_all_empty(client: &Consumer, topic: &str, partitions: &HashSet<i32>) -> bool {
    let offsets = |end: Offset| {
        let request = positions(partitions.iter().map(|partition| (topic, *partition, end))).ok()?;
        let response = client.offsets_for_times(request, OFFSETS_TIMEOUT).ok()?;
        let offsets = response.elements().into_iter().map(|entry| match (entry.error(), entry.offset()) {
            (Ok(()), Offset::Offset(offset)) => Some(offset),
            _ => None,
        });
        offsets.collect::<Option<Vec<i64>>>()
    };
    offsets(Offset::Beginning).is_some_and(|first| offsets(Offset::End) == Some(first))
}

/// Samples topics one after another over the same connections. Dropping it blocks while they are closed.
#[derive(Default)]
pub(crate) struct TopicSampler(Mutex<Option<AuthenticatedClient<Consumer>>>);

impl TopicSampler {
    pub(crate) fn read(&self, config: &Settings, topic: &str, size: SampleSize) -> Result<TopicSample, SampleError> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let client = kept.take().filter(|client| !client.is_outdated()).map_or_else(|| metadata_client(config), Ok)?;
        // A client is not used again after an error, because it may hang.
        read(&client, config, topic, size).inspect(|_| *kept = Some(client))
    }
}

fn read(client: &Consumer, config: &Settings, topic: &str, size: SampleSize) -> Result<TopicSample, SampleError> {
    let metadata = client.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
    let Some(found) = metadata.topics().first() else { return Ok(TopicSample::default()) };
    match found.error().map(Code::from) {
        // A topic without a leader is being created. One that cannot be described cannot be written to either.
        Some(code)
            if is_missing(code) || is_denied(code) || matches!(code, Code::LeaderNotAvailable | Code::InvalidTopic) =>
        {
            return Ok(TopicSample::default());
        }
        Some(code) => return Err(SampleError::Failed(code)),
        None => {}
    }
    let partitions = u32::try_from(found.partitions().len()).unwrap_or(u32::MAX);
    let mut sample = TopicSample { partitions, records: Vec::new() };
    let open: HashSet<i32> = (0..partitions.min(size.partitions).cast_signed()).collect();
    if are_all_empty(client, topic, &open) {
        return Ok(sample);
    }
    let until = Instant::now() + size.time;
    // A partition whose leader does not answer is skipped.
    let has_records = |partition: &i32| {
        let timeout = until.saturating_duration_since(Instant::now()).min(OFFSETS_TIMEOUT);
        client.fetch_watermarks(topic, *partition, timeout).is_ok_and(|(first, end)| first < end)
    };
    if !open.iter().any(has_records) {
        return Ok(sample);
    }
    let consumer = Credentials::of(config)?.open(properties::tail(config), connecting_consumer)?;
    let tails = open.iter().map(|partition| (topic.to_owned(), *partition));
    let mut reader = RangeReader::of_tails(&consumer, tails, size.records_per_partition)?;
    let mut bytes = 0;
    let until = Instant::now() + size.time;
    while reader.unfinished().is_some() && bytes < size.total_bytes && Instant::now() < until {
        let Some(mut record) = reader.poll().map_err(|error| error.code)? else { continue };
        if let Some(value) = &mut record.value {
            value.truncate(size.value_bytes);
            value.shrink_to_fit();
        }
        let headers = record.headers.iter().map(|(_, value)| value);
        bytes += [&record.key, &record.value].into_iter().chain(headers).flatten().map(Vec::len).sum::<usize>();
        bytes += size_of::<ConsumedRecord>();
        sample.records.push(record);
    }
    if sample.records.is_empty() && reader.unfinished().is_some() {
        return Err(SampleError::Failed(Code::OperationTimedOut));
    }
    Ok(sample)
}
