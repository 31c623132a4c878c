//! Reads the tails of several topics with one consumer. One at a time, a thousand topics would take half a minute.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;

use super::backwards::{BackwardScan, ChunkStatus};
use super::events::{ConsumerEvent, EventQueue};
use super::{
    IdentityHeaders, PartitionTailHashes, TailError, TailLimits, TailRequest, TailResult, TailTruncation, offsets,
};
use crate::kafka::reading::consumer::{Consumer, positions};
use crate::kafka::refusal::{TopicProblem, is_missing};

/// Each record counts for at least this many bytes, which is librdkafka's overhead.
const RECORD_BYTES: u64 = 256;
/// The maximum numbers of offsets and of partitions in one assignment of the consumer.
const OFFSETS_AT_ONCE: i64 = 32_768;
const PARTITIONS_AT_ONCE: usize = 1_000;
/// A partition with a chunk this long goes first. If there is too much to read, some tails are then complete; an
/// incomplete one is of little use.
const LONG_CHUNK: i64 = 256;
const CANCELLATION_CHECK_EVERY: Duration = Duration::from_millis(100);
const RETRY_EVERY: Duration = Duration::from_millis(50);
/// If the brokers send nothing for this long, the unfinished topics of a batch are retried individually.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the reason of a failed connection, which arrives separately and slightly later.
const CONNECTION_ERROR_TIMEOUT: Duration = Duration::from_millis(300);
const DENIED: Code = Code::TopicAuthorizationFailed;

/// The index of the topic's request, and the partition number.
type PartitionKey = (usize, i32);

/// Reads the ends of the requested partitions with one consumer.
struct TailScan<'a> {
    consumer: &'a Consumer,
    requests: &'a [TailRequest],
    headers: &'a IdentityHeaders,
    cancelled: &'a dyn Fn() -> bool,
    limits: TailLimits,
    /// How long the brokers may be silent. Each event moves `until` forward.
    timeout: Duration,
    until: Instant,
    bytes: u64,
    /// The number of records and partition ends that have been received.
    events: u64,
    indexes: HashMap<&'a [u8], usize>,
    partitions: BTreeMap<PartitionKey, BackwardScan>,
    /// The partitions whose current chunk is incomplete.
    open: HashSet<PartitionKey>,
    without_leader: HashSet<PartitionKey>,
    problems: HashMap<usize, TopicProblem>,
}

/// Returns one result for each request. The topics of the requests must differ. `None` means that the topic must be
/// retried individually, and is never returned for a single request. This blocks until the read is complete or has
/// reached a limit.
pub(super) fn read_tails(
    consumer: &Consumer,
    requests: &[TailRequest],
    headers: &IdentityHeaders,
    limits: TailLimits,
    cancelled: &dyn Fn() -> bool,
) -> Vec<Option<TailResult>> {
    let timeout = if requests.len() == 1 { limits.within } else { limits.within.min(BATCH_TIMEOUT) };
    let mut scan = TailScan {
        consumer,
        requests,
        headers,
        cancelled,
        limits,
        timeout,
        until: Instant::now() + timeout,
        bytes: 0,
        events: 0,
        indexes: requests.iter().enumerate().map(|(index, request)| (request.topic.as_bytes(), index)).collect(),
        partitions: BTreeMap::new(),
        open: HashSet::new(),
        without_leader: HashSet::new(),
        problems: HashMap::new(),
    };
    if scan.plan() > 0 {
        // In a batch, the topics that were complete before an error still count.
        if let (Err(problem), [_]) = (scan.read(), requests) {
            scan.problems.entry(0).or_insert(problem);
        }
        // This stops the fetching.
        let _ = consumer.unassign();
    }
    (0..requests.len()).map(|index| scan.result(index)).collect()
}

impl TailScan<'_> {
    /// Returns the number of partitions with records. A single topic is retried until all its leaders respond.
    fn plan(&mut self) -> usize {
        let mut ranges = offsets::ranges(self.consumer, self.requests, self.until);
        while matches!(&ranges[..], [Err(problem)] if problem.code != DENIED)
            && Instant::now() + RETRY_EVERY < self.until
            && !(self.cancelled)()
        {
            thread::sleep(RETRY_EVERY);
            ranges = offsets::ranges(self.consumer, self.requests, self.until);
        }
        let known = ranges.iter().flatten().flatten().filter_map(|(_, range)| range.as_ref());
        let filled = known.filter(|range| !range.is_empty()).count();
        for (index, ranges) in ranges.into_iter().enumerate() {
            let records = self.limits.records;
            let confirmed = self.requests[index].confirmed;
            let ranges = ranges.map_err(|problem| self.problems.insert(index, problem));
            for (partition, range) in ranges.unwrap_or_default() {
                let key = (index, partition);
                match range.map(|range| BackwardScan::new(range.start, range.end, filled, records, confirmed)) {
                    Some(scan) => _ = self.partitions.insert(key, scan),
                    None => _ = self.without_leader.insert(key),
                }
            }
        }
        self.find_old_records();
        filled
    }

    /// Tells each scan where the old records of its partition end. Without an answer, the scan only reads more.
    fn find_old_records(&mut self) {
        let requests = self.requests;
        let Some(since_ms @ 1..) = requests.iter().filter_map(|request| request.since_ms).min() else { return };
        let scans = self.partitions.iter_mut().filter(|((index, _), scan)| {
            requests[*index].since_ms.is_some() && scan.chunk().is_some_and(|chunk| chunk.from > scan.old_before)
        });
        let (names, scans): (Vec<_>, Vec<_>) =
            scans.map(|((index, partition), scan)| ((&*requests[*index].topic, *partition), scan)).unzip();
        let began = Instant::now();
        let found = offsets::fetch(self.consumer, &names, Offset::Offset(since_ms), began + BATCH_TIMEOUT);
        self.until += began.elapsed();
        for (name, scan) in names.iter().zip(scans) {
            scan.old_before = found[name].clone().unwrap_or(scan.old_before);
        }
    }

    fn read(&mut self) -> Result<(), TopicProblem> {
        let mut events = EventQueue::of(self.consumer).ok_or(Code::State)?;
        let mut waiting = VecDeque::from_iter(self.partitions.keys().copied());
        loop {
            let mut group = Vec::new();
            let mut offsets = 0;
            while let Some(&key) = waiting.front().filter(|_| group.len() < PARTITIONS_AT_ONCE) {
                if let Some(chunk) = self.partitions[&key].chunk() {
                    if offsets > 0 && offsets + chunk.len() > OFFSETS_AT_ONCE {
                        break;
                    }
                    offsets += chunk.len();
                    group.push((key, Offset::Offset(chunk.from)));
                }
                waiting.pop_front();
            }
            if group.is_empty() {
                return Ok(());
            }
            self.read_chunks(&mut events, &group)?;
            for (key, _) in group.into_iter().rev() {
                match self.partitions[&key].chunk() {
                    Some(chunk) if chunk.len() >= LONG_CHUNK => waiting.push_front(key),
                    Some(_) => waiting.push_back(key),
                    None => {}
                }
            }
        }
    }

    /// Reads one chunk of each of these partitions.
    fn read_chunks(&mut self, events: &mut EventQueue, group: &[(PartitionKey, Offset)]) -> Result<(), TopicProblem> {
        let named = group.iter().map(|&((index, partition), from)| (&*self.requests[index].topic, partition, from));
        self.consumer.assign(&positions(named)?)?;
        self.open = group.iter().map(|(key, _)| *key).collect();
        while !self.open.is_empty() {
            let left = self.until - Instant::now();
            // If no event has arrived at all, a broker is unreachable or the client hangs.
            if left.is_zero() && self.events == 0 || (self.cancelled)() {
                return Err(TopicProblem::new(Code::OperationTimedOut, "no broker answered"));
            }
            if left.is_zero() || self.bytes >= self.limits.bytes {
                let reason = if left.is_zero() { TailTruncation::Time } else { TailTruncation::Bytes };
                self.partitions.values_mut().for_each(|scan| scan.truncate(reason));
                break;
            }
            if let Some(event) = events.poll(left.min(CANCELLATION_CHECK_EVERY), Some(self.headers)) {
                self.handle(event)?;
            }
        }
        Ok(())
    }

    fn note_progress(&mut self) {
        self.events += 1;
        self.until = Instant::now() + self.timeout;
    }

    fn handle(&mut self, event: ConsumerEvent<'_>) -> Result<(), TopicProblem> {
        match event {
            ConsumerEvent::Record { topic, partition, offset, bytes, row, .. } => {
                self.note_progress();
                self.bytes = self.bytes.saturating_add((bytes as u64).max(RECORD_BYTES));
                if let Some(key) = self.indexes.get(topic).map(|index| (*index, partition))
                    && let Some(scan) = self.partitions.get_mut(&key).filter(|_| self.open.contains(&key))
                    && scan.record(offset, row) == ChunkStatus::Complete
                {
                    self.finish_chunk(key);
                }
            }
            ConsumerEvent::Error { code, partition } => {
                let key = partition.and_then(|(topic, number)| Some((*self.indexes.get(topic.as_bytes())?, number)));
                match (code, key) {
                    (Code::PartitionEOF, Some(key)) => {
                        self.note_progress();
                        self.finish_chunk(key);
                    }
                    // Other errors are ignored. An unreachable broker either recovers or causes a timeout, and the
                    // group coordinator is not needed.
                    _ if code != DENIED && !is_missing(code) => {}
                    (_, Some((index, _))) => self.abandon_topic(index, code),
                    (_, None) if self.requests.len() == 1 => self.abandon_topic(0, code),
                    (_, None) => return Err(code.into()),
                }
            }
        }
        Ok(())
    }

    /// Gives up a topic that may not be read or was deleted. librdkafka reports a topic as missing only once that is
    /// certain.
    fn abandon_topic(&mut self, index: usize, code: Code) {
        if code == DENIED {
            self.problems.insert(index, code.into());
        }
        self.partitions.range_mut((index, 0)..(index + 1, 0)).for_each(|(_, scan)| scan.replaced());
        self.open.retain(|key| key.0 != index);
    }

    fn finish_chunk(&mut self, key: PartitionKey) {
        // The next chunk is sized so that the remaining bytes last for two chunks of average records.
        let average = (self.bytes / self.events.max(1)).max(RECORD_BYTES);
        let affordable = self.limits.bytes.saturating_sub(self.bytes) / average / 2;
        if self.open.remove(&key) {
            self.partitions.entry(key).and_modify(|scan| scan.next_chunk(affordable));
        }
    }

    fn result(&mut self, index: usize) -> Option<TailResult> {
        let request = &self.requests[index];
        let alone = self.requests.len() == 1;
        if let Some(TopicProblem { code, text, .. }) = self.problems.remove(&index) {
            let topic = request.topic.clone();
            let within = self.limits.within;
            return alone.then(|| match code {
                DENIED => Err(TailError::NotAllowed { topic, code }),
                _ => Err(TailError::NoAnswer { topic, within, reason: self.connection_error().unwrap_or(text) }),
            });
        }
        let tails = Vec::from_iter(request.partitions.iter().map(|&number| {
            let key = (index, number.cast_signed());
            if self.without_leader.contains(&key) {
                return (number, PartitionTailHashes::new(Vec::new(), Some(TailTruncation::NoLeader)));
            }
            let scan = self.partitions.remove(&key);
            (number, scan.map_or_else(PartitionTailHashes::default, BackwardScan::into_tail))
        }));
        // The topics of a batch share these two limits.
        let starved = |(_, tail): &(u32, PartitionTailHashes)| {
            matches!(tail.truncation(), Some(TailTruncation::Time | TailTruncation::Bytes))
        };
        (alone || !tails.iter().any(starved)).then_some(Ok(tails))
    }

    /// Waits briefly for a connection error, because the error of a request often says only that it timed out.
    fn connection_error(&self) -> Option<String> {
        let until = Instant::now() + CONNECTION_ERROR_TIMEOUT;
        while self.consumer.context().last_error().is_none() && Instant::now() < until {
            // Records are no longer needed.
            let _ = self.consumer.poll(CONNECTION_ERROR_TIMEOUT / 10);
        }
        self.consumer.context().last_error()
    }
}
