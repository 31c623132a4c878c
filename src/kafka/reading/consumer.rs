//! Consumers for commands that show or check what topics contain.

use std::collections::BTreeMap;
use std::ptr;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::Message as _;
use rdkafka::{ClientConfig, Offset, TopicPartitionList, bindings as native};
use tokio::sync::mpsc;

use crate::config::Settings;
use crate::kafka::context::LastErrorContext;
use crate::kafka::metadata::TopicInfo;
use crate::kafka::refusal::{code_of, is_missing, is_unreachable};
use crate::kafka::{ffi, properties, worker};

const QUEUE_RECORDS: usize = 1_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// A librdkafka consumer that is polled by its owner.
pub(super) type Consumer = BaseConsumer<LastErrorContext>;

/// Creates a consumer that connects at once. librdkafka may otherwise wait a second before it connects a consumer that
/// has a `group.id`, unless a request is waiting. Reading the cluster's id does not count as a request.
pub(super) fn connecting_consumer(settings: &ClientConfig) -> KafkaResult<Consumer> {
    let consumer: Consumer = LastErrorContext::create(settings)?;
    let _ = consumer.fetch_metadata(None, Duration::ZERO);
    Ok(consumer)
}

/// The reasons why a [`TopicReader`] could not read all records.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("could not read from Kafka")]
    Kafka(#[from] KafkaError),
    #[error("the mock broker keeps only 5 MiB or 100,000 records per partition, and has discarded the oldest records")]
    Trimmed,
    #[error("reading from Kafka ended early")]
    Ended,
}

/// A consumed record.
#[derive(Clone, Debug)]
pub(crate) struct ConsumedRecord {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// Milliseconds since 1970.
    pub timestamp: Option<i64>,
    /// When the record was consumed.
    pub at: Instant,
}

impl ConsumedRecord {
    /// Copies a message.
    ///
    /// # Safety
    ///
    /// `message` must come from librdkafka, and must not have been destroyed.
    pub(super) unsafe fn copy(topic: String, message: &native::rd_kafka_message_t) -> ConsumedRecord {
        // SAFETY: the message is alive, and all its parts are copied.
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

    /// Returns the first header with this name, if its value is text.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(header, _)| header == name)?;
        std::str::from_utf8(value.as_deref()?).ok()
    }
}

/// Follows topics from their beginning, on its own thread. Dropping it waits for the thread, which takes two seconds if
/// no broker responds.
pub(crate) struct TopicReader {
    records: mpsc::Receiver<KafkaResult<ConsumedRecord>>,
    thread: Option<JoinHandle<()>>,
}

impl TopicReader {
    /// Neither the brokers nor the topics need to exist yet.
    pub(crate) fn start(brokers: &str, topics: &[&str]) -> Result<TopicReader, ReadError> {
        let consumer = consumer(brokers)?;
        let (sender, records) = mpsc::channel(QUEUE_RECORDS);
        let mut missing = Vec::from_iter(topics.iter().map(|topic| (*topic).to_owned()));
        let thread = worker::spawn("kafka-reader", move || {
            let mut retry_at = Instant::now();
            while !sender.is_closed() {
                if Instant::now() >= retry_at {
                    missing.retain(|topic| assign_if_available(&consumer, topic).is_none());
                    retry_at = Instant::now() + POLL_EVERY;
                }
                let Some(record) = poll(&consumer, POLL_EVERY) else { continue };
                let failed = record.is_err();
                if sender.blocking_send(record).is_err() || failed {
                    return;
                }
            }
        })?;
        Ok(TopicReader { records, thread: Some(thread) })
    }

    /// Returns the next record. This is cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<ConsumedRecord, ReadError> {
        Ok(self.records.recv().await.ok_or(ReadError::Ended)??)
    }
}

impl Drop for TopicReader {
    fn drop(&mut self) {
        self.records.close();
        // A panic of the thread has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Reads every topic of a small cluster, such as the mock broker, and returns each record once.
pub(crate) struct ClusterReader {
    consumer: Consumer,
    /// The offset of the first unread record of each partition.
    next: BTreeMap<(String, i32), i64>,
}

impl ClusterReader {
    pub(crate) fn new(brokers: &str) -> Result<ClusterReader, ReadError> {
        Ok(ClusterReader { consumer: consumer(brokers)?, next: BTreeMap::new() })
    }

    /// Returns the records that have been written since the last successful call. This blocks. After
    /// [`ReadError::Trimmed`], the next call returns those that remain.
    pub(crate) fn new_records(&mut self) -> Result<Vec<ConsumedRecord>, ReadError> {
        let ends = self.ends_of_unread_partitions()?;
        if ends.is_empty() {
            return Ok(Vec::new());
        }
        let starts = ends.keys().map(|place| (place.0.as_str(), place.1, Offset::Offset(self.next[place])));
        self.consumer.assign(&positions(starts)?)?;
        let records = self.read_up_to(ends.clone());
        // A waiting fetch would delay the requests of the next call.
        self.consumer.unassign()?;
        let records = records?;
        self.next.extend(ends);
        Ok(records)
    }

    fn ends_of_unread_partitions(&mut self) -> Result<BTreeMap<(String, i32), i64>, ReadError> {
        let mut ends = BTreeMap::new();
        for topic in self.consumer.fetch_metadata(None, REQUEST_TIMEOUT)?.topics() {
            for partition in topic.partitions() {
                let (first, end) = self.consumer.fetch_watermarks(topic.name(), partition.id(), REQUEST_TIMEOUT)?;
                let place = (topic.name().to_owned(), partition.id());
                let next = self.next.entry(place.clone()).or_default();
                if *next < first {
                    *next = first;
                    return Err(ReadError::Trimmed);
                }
                if *next < end {
                    ends.insert(place, end);
                }
            }
        }
        Ok(ends)
    }

    fn read_up_to(&self, mut ends: BTreeMap<(String, i32), i64>) -> Result<Vec<ConsumedRecord>, ReadError> {
        let mut records = Vec::new();
        while !ends.is_empty() {
            let record = poll(&self.consumer, REQUEST_TIMEOUT).ok_or(ReadError::Ended)??;
            let place = (record.topic.clone(), record.partition);
            // The next call reads a later record again.
            let Some(&end) = ends.get(&place) else { continue };
            if record.offset + 1 >= end {
                ends.remove(&place);
            }
            if record.offset < end {
                records.push(record);
            }
        }
        Ok(records)
    }
}

/// Returns whether a cluster responds at `brokers`. This blocks for a few seconds if none does.
pub(crate) fn answers(brokers: &str) -> bool {
    let metadata = consumer(brokers).and_then(|consumer| consumer.fetch_metadata(None, REQUEST_TIMEOUT));
    metadata.is_ok_and(|metadata| !metadata.brokers().is_empty())
}

pub(super) fn positions<'a>(all: impl IntoIterator<Item = (&'a str, i32, Offset)>) -> KafkaResult<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    all.into_iter().try_for_each(|(topic, partition, offset)| list.add_partition_offset(topic, partition, offset))?;
    Ok(list)
}

/// Creates a consumer with short waits, which notices a new broker or topic quickly.
fn consumer(brokers: &str) -> KafkaResult<Consumer> {
    properties::consumer(&Settings::default())
        .set("bootstrap.servers", brokers)
        .set("reconnect.backoff.ms", "50")
        .set("reconnect.backoff.max.ms", "500")
        .set("fetch.wait.max.ms", "100")
        .set("topic.metadata.refresh.fast.interval.ms", "50")
        .create_with_context(LastErrorContext::default())
}

fn assign_if_available(consumer: &Consumer, topic: &str) -> Option<()> {
    let metadata = consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT).ok()?;
    let count = TopicInfo::of(metadata.topics().first()?).ok()?.partitions.cast_signed();
    consumer.incremental_assign(&positions((0..count).map(|number| (topic, number, Offset::Beginning))).ok()?).ok()
}

/// Skips the errors that librdkafka retries, and returns `None` after the timeout.
fn poll(consumer: &Consumer, timeout: Duration) -> Option<KafkaResult<ConsumedRecord>> {
    let until = Instant::now() + timeout;
    loop {
        let polled = consumer.poll(until - Instant::now())?;
        match polled.as_ref().map_err(code_of) {
            Err(Code::LeaderNotAvailable | Code::NotLeaderForPartition) => {}
            Err(code) if is_unreachable(code) || is_missing(code) => {}
            // SAFETY: the message is borrowed from the consumer.
            _ => return Some(polled.map(|it| unsafe { ConsumedRecord::copy(it.topic().to_owned(), &*it.ptr()) })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_found_by_its_name_and_only_as_text() {
        let arrival = ConsumedRecord {
            topic: "t".into(),
            partition: 0,
            offset: 0,
            key: None,
            value: None,
            headers: vec![("id".into(), Some(b"1".to_vec())), ("none".into(), None), ("raw".into(), Some(vec![0xff]))],
            timestamp: None,
            at: Instant::now(),
        };
        assert_eq!(arrival.header("id"), Some("1"));
        assert_eq!(arrival.header("none"), None);
        assert_eq!(arrival.header("raw"), None);
        assert_eq!(arrival.header("missing"), None);
    }
}
