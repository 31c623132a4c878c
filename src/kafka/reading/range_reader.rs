//! Reads ranges of offsets from many partitions at once, for samples of topics and for searches. Every function blocks.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};

use crate::kafka::reading::consumer::{ConsumedRecord, Consumer, positions};
use crate::kafka::reading::read_back::events::{ConsumerEvent, EventQueue};
use crate::kafka::refusal::is_unreachable;

const POLL_EVERY: Duration = Duration::from_millis(100);

/// A topic and the number of a partition.
pub(crate) type Partition = (String, i32);

/// An error that the consumer has reported. The caller decides whether reading continues.
pub(crate) struct RangeError {
    pub code: Code,
    pub partition: Option<Partition>,
}

/// Reads each partition in order, up to the end of its range or of the partition.
pub(crate) struct RangeReader<'c> {
    events: EventQueue<'c>,
    unread: HashMap<Partition, Range<i64>>,
    progress_at: Instant,
    /// The size of the keys, values and headers that were read.
    pub bytes: u64,
}

impl<'c> RangeReader<'c> {
    /// Replaces the consumer's assignment with these ranges.
    pub(crate) fn new(consumer: &'c Consumer, unread: HashMap<Partition, Range<i64>>) -> KafkaResult<RangeReader<'c>> {
        let events = EventQueue::of(consumer).ok_or(KafkaError::Global(Code::State))?;
        let starts =
            unread.iter().map(|((topic, number), range)| (topic.as_str(), *number, Offset::Offset(range.start)));
        consumer.assign(&positions(starts)?)?;
        Ok(RangeReader { events, unread, progress_at: Instant::now(), bytes: 0 })
    }

    /// Returns one of the partitions that have not been read to their ends.
    pub(crate) fn unfinished(&self) -> Option<&Partition> {
        self.unread.keys().next()
    }

    /// Returns the time since the last record.
    pub(crate) fn silence(&self) -> Duration {
        self.progress_at.elapsed()
    }

    /// Stops waiting for some partitions.
    pub(crate) fn skip(&mut self, is_skipped: impl Fn(&Partition) -> bool) {
        self.unread.retain(|partition, _| !is_skipped(partition));
    }

    /// Waits briefly for the next record.
    pub(crate) fn poll(&mut self) -> Result<Option<ConsumedRecord>, RangeError> {
        match self.events.poll(POLL_EVERY, None) {
            Some(ConsumerEvent::Record { topic, partition, offset, bytes, message, .. }) => {
                let key = (String::from_utf8_lossy(topic).into_owned(), partition);
                let Some(range) = self.unread.get_mut(&key).filter(|range| offset >= range.start) else {
                    return Ok(None);
                };
                self.progress_at = Instant::now();
                self.bytes += bytes as u64;
                range.start = offset + 1;
                let is_inside = offset < range.end;
                if range.is_empty() {
                    self.unread.remove(&key);
                }
                // SAFETY: the event keeps the message alive until the next poll.
                Ok(is_inside.then(|| unsafe { ConsumedRecord::copy(key.0, message) }))
            }
            Some(ConsumerEvent::Error { code: Code::PartitionEOF, partition: Some(key) }) => {
                self.unread.remove(&key);
                Ok(None)
            }
            // librdkafka reconnects by itself, and the consumer does not use its group.
            Some(ConsumerEvent::Error { code, .. })
                if is_unreachable(code) || code == Code::GroupAuthorizationFailed =>
            {
                Ok(None)
            }
            Some(ConsumerEvent::Error { code, partition }) => Err(RangeError { code, partition }),
            None => Ok(None),
        }
    }
}
