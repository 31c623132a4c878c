//! Inspects topics for samples and for searches, by reading ranges of offsets from many partitions at once. A partition
//! that does not respond must never appear to be empty. Every function blocks.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Offset};

use crate::config::Settings;
use crate::kafka::context::LastErrorContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::properties;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer, connecting_consumer, positions};
use crate::kafka::reading::read_back::events::{ConsumerEvent, EventQueue};
use crate::kafka::refusal::{code_of, is_denied, is_unreachable};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// A search waits this long for a response or for the next record.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// A topic and the number of a partition.
pub(crate) type Partition = (String, i32);

/// Why a topic could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScanFailure {
    #[error("walpost's principal lacks the Read privilege on it")]
    Denied,
    #[error("{0}")]
    Failed(Code),
}

/// An error that the consumer has reported, or [`Code::OperationTimedOut`] if the scan is overdue.
pub(super) struct RangeError {
    pub code: Code,
    pub partition: Option<Partition>,
}

impl From<Code> for ScanFailure {
    fn from(code: Code) -> ScanFailure {
        if is_denied(code) { ScanFailure::Denied } else { ScanFailure::Failed(code) }
    }
}

impl From<KafkaError> for ScanFailure {
    fn from(error: KafkaError) -> ScanFailure {
        code_of(&error).into()
    }
}

/// Opens a consumer with the usual properties, after `adjust` has changed them.
pub(super) fn open(settings: &Settings, adjust: fn(&mut ClientConfig)) -> KafkaResult<AuthenticatedClient<Consumer>> {
    let mut client_config = properties::tail(settings);
    adjust(&mut client_config);
    let create = if client_config.get("group.id").is_some() { connecting_consumer } else { LastErrorContext::create };
    Credentials::of(settings)?.open(client_config, create)
}

/// Returns the number of partitions of each topic that the principal can see.
pub(super) fn partition_counts(consumer: &Consumer, timeout: Duration) -> KafkaResult<HashMap<String, u32>> {
    let metadata = consumer.fetch_metadata(None, timeout)?;
    Ok(metadata.topics().iter().map(|topic| (topic.name().to_owned(), topic.partitions().len() as u32)).collect())
}

/// Reads each partition in order, up to the end of its range or of the partition.
pub(super) struct Scanner<'c> {
    events: EventQueue<'c>,
    unread: HashMap<Partition, Range<i64>>,
    progress_at: Instant,
    /// The size of the keys, values and headers that were read.
    pub bytes: u64,
}

impl<'c> Scanner<'c> {
    /// Replaces the consumer's assignment with these ranges.
    pub(super) fn new(consumer: &'c Consumer, unread: HashMap<Partition, Range<i64>>) -> KafkaResult<Scanner<'c>> {
        let events = EventQueue::of(consumer).ok_or(KafkaError::Global(Code::State))?;
        let starts =
            unread.iter().map(|((topic, number), range)| (topic.as_str(), *number, Offset::Offset(range.start)));
        consumer.assign(&positions(starts)?)?;
        Ok(Scanner { events, unread, progress_at: Instant::now(), bytes: 0 })
    }

    /// Waits for the next record until `is_overdue`. Returns `None` when all ranges have been read.
    pub(super) fn next(&mut self, is_overdue: impl Fn(&Self) -> bool) -> Result<Option<ConsumedRecord>, RangeError> {
        while let Some(partition) = self.unread.keys().next() {
            if is_overdue(self) {
                return Err(RangeError { code: Code::OperationTimedOut, partition: Some(partition.clone()) });
            }
            match self.events.poll(POLL_EVERY, None) {
                Some(ConsumerEvent::Record { topic, partition, offset, bytes, message, .. }) => {
                    let key = (String::from_utf8_lossy(topic).into_owned(), partition);
                    let Some(range) = self.unread.get_mut(&key).filter(|it| offset >= it.start) else { continue };
                    self.progress_at = Instant::now();
                    self.bytes += bytes as u64;
                    range.start = offset + 1;
                    let is_inside = offset < range.end;
                    if range.is_empty() {
                        self.unread.remove(&key);
                    }
                    if is_inside {
                        // SAFETY: the event keeps the message alive until the next poll.
                        return Ok(Some(unsafe { ConsumedRecord::copy(key.0, message) }));
                    }
                }
                Some(ConsumerEvent::Error { code: Code::PartitionEOF, partition: Some(key) }) => {
                    self.unread.remove(&key);
                }
                // librdkafka reconnects by itself, and the consumer does not use its group.
                Some(ConsumerEvent::Error { code, .. }) if is_unreachable(code) => {}
                Some(ConsumerEvent::Error { code: Code::GroupAuthorizationFailed, .. }) | None => {}
                Some(ConsumerEvent::Error { code, partition }) => return Err(RangeError { code, partition }),
            }
        }
        Ok(None)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unread.is_empty()
    }

    /// Returns whether no record has arrived for [`TIMEOUT`].
    pub(super) fn is_silent(&self) -> bool {
        self.progress_at.elapsed() > TIMEOUT
    }

    /// Stops waiting for some partitions.
    pub(super) fn skip(&mut self, is_skipped: impl Fn(&Partition) -> bool) {
        self.unread.retain(|partition, _| !is_skipped(partition));
    }
}
