//! Keeps the unsettled batches of each partition in order, and numbers their records.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use super::brokers::BrokerId;
use crate::kafka::direct::batch::{HEADER_BYTES, RecordBatch};
use crate::kafka::direct::protocol::PartitionBatch;
use crate::message::router::Record;

/// The position of a topic in [`Queues`], and a partition of that topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionKey {
    pub topic: usize,
    pub partition: u32,
}

/// The queues of all partitions that the producer knows.
#[derive(Default)]
pub(super) struct Queues {
    topics: Vec<Topic>,
    positions: BTreeMap<Arc<str>, usize>,
    /// The partitions whose first batch is not in flight, by the number of that batch.
    waiting: BTreeMap<u64, PartitionKey>,
    next_number: u64,
}

struct Topic {
    name: Arc<str>,
    partitions: Vec<Queue>,
}

/// The state of one partition.
#[derive(Default)]
pub(super) struct Queue {
    pub leader: Option<BrokerId>,
    /// The time since which the cluster has denied that the partition exists.
    pub missing_since: Option<Instant>,
    pub next_sequence: i32,
    /// Only the first batch is ever sent.
    batches: VecDeque<Batch>,
    is_in_flight: bool,
}

/// A batch, with the history of its attempts.
pub(super) struct Batch {
    pub records: RecordBatch,
    pub tickets: Vec<usize>,
    /// Batches are numbered in the order of their creation.
    pub number: u64,
    pub created_at: Instant,
    /// An upper bound of the size, including the header.
    bytes: usize,
    /// Whether it takes no further record, because it is full or has been sent.
    pub is_closed: bool,
    pub attempts: u32,
    pub retry_at: Option<Instant>,
    /// Whether a broker may have stored one of the attempts that have ended.
    pub may_be_stored: bool,
}

impl Queue {
    pub(super) fn first_batch_bytes(&self) -> usize {
        self.batches.front().map_or(0, |batch| batch.bytes)
    }

    /// Returns when the oldest unsettled batch was created.
    pub(super) fn unsettled_since(&self) -> Option<Instant> {
        self.batches.front().map(|batch| batch.created_at)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Whether the partition has records, and no batch in flight.
    pub(super) fn is_waiting(&self) -> bool {
        !self.is_empty() && !self.is_in_flight
    }
}

impl Queues {
    /// Returns the key of a partition, and whether the partition was unknown.
    pub(super) fn key(&mut self, topic: &Arc<str>, partition: u32) -> (PartitionKey, bool) {
        let position = self.position(topic).unwrap_or_else(|| {
            self.positions.insert(topic.clone(), self.topics.len());
            self.topics.push(Topic { name: topic.clone(), partitions: Vec::new() });
            self.topics.len() - 1
        });
        let is_new = partition as usize >= self.topics[position].partitions.len();
        if is_new {
            self.partitions_mut(position, partition as usize + 1);
        }
        (PartitionKey { topic: position, partition }, is_new)
    }

    pub(super) fn position(&self, topic: &str) -> Option<usize> {
        self.positions.get(topic).copied()
    }

    /// Returns the queues of a topic that has at least `count` partitions.
    pub(super) fn partitions_mut(&mut self, topic: usize, count: usize) -> &mut [Queue] {
        let partitions = &mut self.topics[topic].partitions;
        partitions.resize_with(partitions.len().max(count), Queue::default);
        partitions
    }

    pub(super) fn get(&self, key: PartitionKey) -> &Queue {
        &self.topics[key.topic].partitions[key.partition as usize]
    }

    pub(super) fn get_mut(&mut self, key: PartitionKey) -> &mut Queue {
        &mut self.topics[key.topic].partitions[key.partition as usize]
    }

    pub(super) fn topic_name(&self, key: PartitionKey) -> &Arc<str> {
        &self.topics[key.topic].name
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the partitions that have records and no batch in flight, each with its first batch. The oldest is first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (PartitionKey, &Queue, &Batch)> {
        self.waiting.values().filter_map(|key| Some((*key, self.get(*key), self.get(*key).batches.front()?)))
    }

    pub(super) fn all_topics(&self) -> Vec<Arc<str>> {
        self.positions.keys().cloned().collect()
    }

    /// Returns the topics that have unsettled records.
    pub(super) fn topics_in_use(&self) -> Vec<Arc<str>> {
        let in_use = self.topics.iter().filter(|topic| !topic.partitions.iter().all(Queue::is_empty));
        in_use.map(|topic| topic.name.clone()).collect()
    }

    /// Adds a record with its ticket and timestamp. If this creates or closes the batch that the partition would send
    /// next, the result says whether that batch is closed.
    pub(super) fn push(
        &mut self,
        key: PartitionKey,
        (ticket, record, timestamp): (usize, &Record, i64),
        bytes: usize,
        (bytes_max, records_max): (usize, usize),
        now: Instant,
    ) -> Option<bool> {
        let queue = &mut self.topics[key.topic].partitions[key.partition as usize];
        let first_is_closed = |queue: &Queue| queue.batches.front().map(|batch| batch.is_closed);
        let before = first_is_closed(queue);
        if let Some(last) = queue.batches.back_mut() {
            last.is_closed |= last.bytes + bytes > bytes_max;
        }
        if queue.batches.back().is_none_or(|last| last.is_closed) {
            if queue.batches.is_empty() {
                self.waiting.insert(self.next_number, key);
            }
            queue.batches.push_back(Batch {
                records: RecordBatch::new(queue.next_sequence, timestamp),
                tickets: Vec::new(),
                number: self.next_number,
                created_at: now,
                bytes: HEADER_BYTES,
                is_closed: false,
                attempts: 0,
                retry_at: None,
                may_be_stored: false,
            });
            self.next_number += 1;
        }
        let batch = queue.batches.back_mut()?;
        batch.records.push(record, timestamp);
        batch.tickets.push(ticket);
        batch.bytes += bytes;
        // Redpanda rejects a batch within which the sequence numbers start again.
        queue.next_sequence = queue.next_sequence.checked_add(1).unwrap_or(0);
        batch.is_closed = batch.bytes >= bytes_max || batch.tickets.len() >= records_max || queue.next_sequence == 0;
        first_is_closed(queue).filter(|after| before != Some(*after))
    }

    /// Puts the first batch of a waiting partition in flight. It never changes from now on.
    pub(super) fn begin_attempt(&mut self, key: PartitionKey) -> Option<PartitionBatch> {
        let Topic { name, partitions } = &mut self.topics[key.topic];
        let queue = &mut partitions[key.partition as usize];
        let batch = queue.batches.front_mut()?;
        debug_assert!(!queue.is_in_flight, "a partition has at most one batch in flight");
        queue.is_in_flight = true;
        batch.is_closed = true;
        batch.attempts = batch.attempts.saturating_add(1);
        self.waiting.remove(&batch.number);
        Some(PartitionBatch { topic: name.clone(), partition: key.partition, batch: batch.records.clone() })
    }

    /// Removes the first batch of a partition. The next one, if any, then waits.
    pub(super) fn take_first(&mut self, key: PartitionKey) -> Option<Batch> {
        let queue = &mut self.topics[key.topic].partitions[key.partition as usize];
        let batch = queue.batches.pop_front()?;
        queue.is_in_flight = false;
        self.waiting.remove(&batch.number);
        self.waiting.extend(queue.batches.front().map(|next| (next.number, key)));
        Some(batch)
    }

    /// Undoes [`Queues::take_first`].
    pub(super) fn put_back(&mut self, key: PartitionKey, batch: Batch) {
        let queue = &mut self.topics[key.topic].partitions[key.partition as usize];
        if let Some(next) = queue.batches.front() {
            self.waiting.remove(&next.number);
        }
        self.waiting.insert(batch.number, key);
        queue.batches.push_front(batch);
    }

    /// Removes all batches that are not in flight.
    pub(super) fn take_unsent(&mut self) -> Vec<(PartitionKey, Batch)> {
        self.waiting.clear();
        let mut unsent = Vec::new();
        for (topic, Topic { partitions, .. }) in self.topics.iter_mut().enumerate() {
            for (partition, queue) in (0..).zip(partitions) {
                let batches = queue.batches.drain(usize::from(queue.is_in_flight)..);
                unsent.extend(batches.map(|batch| (PartitionKey { topic, partition }, batch)));
            }
        }
        unsent
    }
}
