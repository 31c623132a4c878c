//! Reads ranges of offsets from many partitions at once, within limits. Every function blocks.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::ptr;
use std::sync::Weak;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::bindings as native;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;

use super::SearchProblem;
use crate::kafka::ffi;
use crate::kafka::read_back::IdentityHeaders;
use crate::kafka::read_back::events::{ConsumerEvent, EventQueue};
use crate::kafka::reader::{ConsumedRecord, Consumer, positions};
use crate::kafka::refusal::is_missing;

pub(super) const BYTES_MAX: u64 = 4 << 30;
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const PARTITIONS_AT_ONCE: usize = 500;
const POLL_EVERY: Duration = Duration::from_millis(100);

/// A topic and the number of a partition.
pub type Partition = (String, i32);
pub type PartitionRanges = BTreeMap<Partition, Range<i64>>;

pub(super) struct RangeReader<'a> {
    pub consumer: &'a Consumer,
    pub headers: &'a IdentityHeaders,
    /// Reading ends when this is dropped.
    pub caller: &'a Weak<()>,
    pub bytes: u64,
    /// The topics that were skipped because they may not be read.
    pub denied: Vec<String>,
}

impl RangeReader<'_> {
    /// Passes each record in `ranges` to `visit`. The records of a partition are in order.
    pub fn read(
        &mut self,
        ranges: &PartitionRanges,
        mut visit: impl FnMut(ConsumedRecord),
    ) -> Result<(), SearchProblem> {
        let mut events = EventQueue::of(self.consumer).ok_or_else(|| SearchProblem::failed(Code::State))?;
        let ranges = Vec::from_iter(ranges.iter().filter(|((topic, _), _)| !self.denied.contains(topic)));
        for group in ranges.chunks(PARTITIONS_AT_ONCE) {
            let starts = group.iter().map(|((topic, number), range)| (&**topic, *number, Offset::Offset(range.start)));
            positions(starts).and_then(|list| self.consumer.assign(&list)).map_err(SearchProblem::failed)?;
            let mut open: HashMap<&Partition, Range<i64>> = group.iter().map(|&(key, it)| (key, it.clone())).collect();
            let mut progress_at = Instant::now();
            while !open.is_empty() {
                if self.bytes > BYTES_MAX {
                    return Err(SearchProblem::Limit);
                }
                if (progress_at.elapsed() > TIMEOUT || self.caller.strong_count() == 0)
                    && let Some((topic, number)) = open.keys().next()
                {
                    return Err(SearchProblem::failed(format!("partition {number} of {topic:?} does not respond")));
                }
                match events.poll(POLL_EVERY, self.headers) {
                    Some(ConsumerEvent::Record { topic, partition, offset, bytes, message, .. }) => {
                        let key = (String::from_utf8_lossy(topic).into_owned(), partition);
                        let Some(range) = open.get_mut(&key).filter(|range| offset >= range.start) else { continue };
                        progress_at = Instant::now();
                        self.bytes += bytes as u64;
                        range.start = offset + 1;
                        let is_inside = offset < range.end;
                        if range.is_empty() {
                            open.remove(&key);
                        }
                        if is_inside {
                            visit(copy(key.0, message));
                        }
                    }
                    Some(ConsumerEvent::Error {
                        code: Code::TopicAuthorizationFailed,
                        partition: Some((topic, _)),
                    }) => {
                        open.retain(|key, _| key.0 != topic);
                        self.denied.push(topic);
                    }
                    Some(ConsumerEvent::Error { code, partition: Some(key) })
                        if code == Code::PartitionEOF || is_missing(code) =>
                    {
                        open.remove(&key);
                    }
                    // librdkafka retries after other errors.
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

fn copy(topic: String, message: &native::rd_kafka_message_t) -> ConsumedRecord {
    // SAFETY: the message comes from an event that is still alive, and all its parts are copied.
    unsafe {
        let headers = ffi::headers(message);
        ConsumedRecord {
            topic,
            partition: message.partition,
            offset: message.offset,
            key: ffi::bytes(message.key, message.key_len).map(Vec::from),
            value: ffi::bytes(message.payload, message.len).map(Vec::from),
            headers: headers.map(|(name, it)| (String::from_utf8_lossy(name).into(), it.map(Vec::from))).collect(),
            timestamp: Some(native::rd_kafka_message_timestamp(message, ptr::null_mut())).filter(|at| *at >= 0),
            at: Instant::now(),
        }
    }
}
