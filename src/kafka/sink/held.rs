//! The records that wait to be produced, each in one queue and in ticket order. This module does no I/O.
//!
//! The [`HoldQueueId`] of a record determines which later records wait for it. A narrow queue preserves the order of
//! each key while other partitions and topics continue.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::ticket_map::TicketMap;
use crate::kafka::TopicIndex;
use crate::message::router::{PartitionCounts, Record};

/// A queue that no event has woken is retried at this interval.
const RETRY_EVERY: Duration = Duration::from_millis(20);
/// The size of the largest record that [`detached`] copies. A larger record keeps little other memory alive, and
/// copying it would cost more than that saves.
const DETACHED_BYTES_MAX: usize = 128 * 1024;

/// The queue in which a held record waits. The variants are in the order in which the sink serves them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HoldQueueId {
    /// The record has failed, or the producer cannot accept it. All later records wait.
    Main,
    /// The record waits until its partition has a leader, is opened, has moved to another producer, has gathered a batch, or has its
    /// turn on the connection.
    Partition(TopicIndex, u32),
    /// The record waits for its topic: for metadata, for a retry, for the read-back or for a larger batch.
    Topic(TopicIndex),
}

#[derive(Default)]
pub(crate) struct HeldRecords {
    records: TicketMap<HeldRecord>,
    /// The tickets of each queue that is not empty.
    queues: BTreeMap<HoldQueueId, BTreeSet<usize>>,
    /// The number of partitions that each topic had when its records were put into partition queues.
    partition_counts: BTreeMap<TopicIndex, PartitionCounts>,
    woken: BTreeSet<HoldQueueId>,
    retry_at: Option<Instant>,
}

struct HeldRecord {
    topic: TopicIndex,
    queue: HoldQueueId,
    record: Record,
}

impl HeldRecords {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(crate) fn get(&self, ticket: usize) -> Option<&Record> {
        self.records.get(ticket).map(|held| &held.record)
    }

    pub(crate) fn queue_of(&self, ticket: usize) -> Option<HoldQueueId> {
        self.records.get(ticket).map(|held| held.queue)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &Record)> {
        self.records.iter().map(|(ticket, held)| (ticket, &held.record))
    }

    pub(crate) fn push(&mut self, queue: HoldQueueId, ticket: usize, topic: TopicIndex, record: Record) {
        self.remove(ticket);
        self.queues.entry(queue).or_default().insert(ticket);
        self.records.insert(ticket, HeldRecord { topic, queue, record });
    }

    pub(crate) fn remove(&mut self, ticket: usize) -> Option<(TopicIndex, Record)> {
        let held = self.records.remove(ticket)?;
        if let Entry::Occupied(mut queue) = self.queues.entry(held.queue) {
            queue.get_mut().remove(&ticket);
            if queue.get().is_empty() {
                queue.remove();
            }
        }
        Some((held.topic, held.record))
    }

    /// Returns the oldest ticket in the queue.
    pub(crate) fn first(&self, queue: HoldQueueId) -> Option<usize> {
        self.queues.get(&queue)?.first().copied()
    }

    pub(crate) fn has(&self, queue: HoldQueueId) -> bool {
        self.queues.contains_key(&queue)
    }

    /// Notes that the queue's first record may have become ready.
    pub(crate) fn wake(&mut self, queue: HoldQueueId) {
        if self.has(queue) {
            self.woken.insert(queue);
        }
    }

    /// Returns the queues that should be retried now. The partition queues come first, and the oldest of them first.
    pub(crate) fn take_woken(&mut self, now: Instant) -> Vec<HoldQueueId> {
        let is_retry_due = self.retry_at.is_none_or(|at| now >= at);
        if is_retry_due && !self.is_empty() {
            self.retry_at = Some(now + RETRY_EVERY);
            self.woken.extend(self.queues.keys().filter(|queue| **queue != HoldQueueId::Main));
        }
        let mut woken: Vec<HoldQueueId> = std::mem::take(&mut self.woken).into_iter().collect();
        let partitions = woken.partition_point(|queue| !matches!(queue, HoldQueueId::Topic(_)));
        woken[..partitions].sort_by_cached_key(|queue| self.first(*queue));
        woken
    }

    /// Notes the topic's current numbers of partitions. If one has changed, keys have moved, so the records in the
    /// topic's partition queues return to its topic queue. Returns whether any record did.
    pub(crate) fn update_partition_count(&mut self, topic: TopicIndex, count: PartitionCounts) -> bool {
        let before = self.partition_counts.insert(topic, count);
        let has_changed = before.is_some_and(|before| before != count);
        if !has_changed {
            return false;
        }
        self.move_partitions(topic, HoldQueueId::Topic(topic)) > 0
    }

    /// Moves all records of the topic's partition queues, and returns their number.
    pub(crate) fn move_partitions(&mut self, topic: TopicIndex, to: HoldQueueId) -> usize {
        self.move_queues(HoldQueueId::Partition(topic, 0), HoldQueueId::Partition(topic, u32::MAX), to)
    }

    pub(crate) fn move_to_main(&mut self, topic: TopicIndex) {
        self.move_partitions(topic, HoldQueueId::Main);
        self.move_queues(HoldQueueId::Topic(topic), HoldQueueId::Topic(topic), HoldQueueId::Main);
    }

    pub(crate) fn move_all_to_main(&mut self) {
        self.move_queues(
            HoldQueueId::Partition(TopicIndex(0), 0),
            HoldQueueId::Topic(TopicIndex(u32::MAX)),
            HoldQueueId::Main,
        );
        self.woken.clear();
    }

    fn move_queues(&mut self, first: HoldQueueId, last: HoldQueueId, to: HoldQueueId) -> usize {
        let sources: Vec<HoldQueueId> = self.queues.range(first..=last).map(|(queue, _)| *queue).collect();
        let moved: Vec<usize> = sources.iter().filter_map(|queue| self.queues.remove(queue)).flatten().collect();
        for &ticket in &moved {
            self.queues.entry(to).or_default().insert(ticket);
            if let Some(held) = self.records.get_mut(ticket) {
                held.queue = to;
            }
        }
        moved.len()
    }
}

/// Copies a record into one buffer of its own. Otherwise it would keep the whole buffer of the stream alive.
pub(crate) fn detached(mut record: Record) -> Record {
    let headers = record.headers.iter().map(|header| &header.value);
    let size = [&record.key, &record.value].into_iter().chain(headers).flatten().map(Bytes::len).sum();
    if size <= DETACHED_BYTES_MAX {
        let mut buffer = BytesMut::with_capacity(size);
        let headers = record.headers.iter_mut().map(|header| &mut header.value);
        for bytes in [&mut record.key, &mut record.value].into_iter().chain(headers).flatten() {
            buffer.extend_from_slice(bytes);
            *bytes = buffer.split().freeze();
        }
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(all: u32) -> PartitionCounts {
        PartitionCounts { all, for_keys: all }
    }
    use proptest::prelude::*;

    const A: TopicIndex = TopicIndex(1);
    const B: TopicIndex = TopicIndex(2);

    fn record(number: usize) -> Record {
        let text = |text: String| Some(Bytes::from(text.into_bytes()));
        Record {
            topic: "t".into(),
            key: text(format!("k{number}")),
            partition_hash: 0,
            timestamp: None,
            value: text(number.to_string()),
            headers: Vec::new(),
        }
    }

    fn take_all(held: &mut HeldRecords, queue: HoldQueueId) -> Vec<usize> {
        std::iter::from_fn(|| held.first(queue).inspect(|first| drop(held.remove(*first)))).collect()
    }

    #[test]
    fn a_detached_record_is_equal_and_releases_the_buffer() {
        let buffer = Bytes::from(b"key, id".to_vec());
        let header = |value| crate::message::router::Header { name: "h".into(), value };
        let headers = vec![header(None), header(Some(buffer.slice(5..))), header(Some(buffer.slice(0..0)))];
        let original = Record { key: Some(buffer.slice(..3)), value: None, headers, ..record(0) };
        let copy = detached(original.clone());
        assert_eq!(copy, original);
        drop(original);
        assert!(buffer.is_unique());
    }

    #[test]
    fn a_queue_is_retried_when_woken_and_periodically() {
        let mut held = HeldRecords::default();
        let now = Instant::now();
        held.push(HoldQueueId::Main, 0, A, record(0));
        held.push(HoldQueueId::Topic(A), 1, A, record(1));
        held.push(HoldQueueId::Partition(B, 3), 2, B, record(2));
        assert_eq!(held.take_woken(now), [HoldQueueId::Partition(B, 3), HoldQueueId::Topic(A)]);
        assert_eq!(held.take_woken(now), []);
        held.wake(HoldQueueId::Partition(B, 3));
        held.wake(HoldQueueId::Topic(B));
        assert_eq!(held.take_woken(now), [HoldQueueId::Partition(B, 3)]);
        assert_eq!(held.take_woken(now + RETRY_EVERY).len(), 2);
    }

    #[test]
    fn the_partition_with_the_oldest_record_is_retried_first() {
        let mut held = HeldRecords::default();
        let queues = [
            HoldQueueId::Topic(A),
            HoldQueueId::Partition(B, 7),
            HoldQueueId::Partition(A, 2),
            HoldQueueId::Partition(B, 0),
        ];
        (0..4).for_each(|ticket| held.push(queues[ticket], ticket, A, record(ticket)));
        assert_eq!(held.take_woken(Instant::now()), [queues[1], queues[2], queues[3], queues[0]]);
    }

    #[test]
    fn records_moved_to_the_main_queue_keep_their_order() {
        let mut held = HeldRecords::default();
        held.push(HoldQueueId::Partition(A, 1), 4, A, record(4));
        held.push(HoldQueueId::Main, 5, B, record(5));
        held.push(HoldQueueId::Partition(A, 0), 6, A, record(6));
        held.push(HoldQueueId::Topic(B), 7, B, record(7));
        held.push(HoldQueueId::Topic(A), 9, A, record(9));
        held.move_to_main(A);
        assert_eq!(take_all(&mut held, HoldQueueId::Main), [4, 5, 6, 9]);
        assert_eq!(take_all(&mut held, HoldQueueId::Topic(B)), [7]);
    }

    #[test]
    fn a_new_partition_count_returns_the_records_to_the_topic_queue() {
        let mut held = HeldRecords::default();
        assert!(!held.update_partition_count(A, counts(2)));
        held.push(HoldQueueId::Partition(A, 1), 1, A, record(1));
        held.push(HoldQueueId::Partition(A, 0), 2, A, record(2));
        assert!(!held.update_partition_count(A, counts(2)));
        assert!(held.update_partition_count(A, counts(3)));
        assert_eq!(take_all(&mut held, HoldQueueId::Topic(A)), [1, 2]);
    }

    proptest! {
        #[test]
        fn every_record_is_in_exactly_one_queue(
            steps in proptest::collection::vec((0..7u8, 0..12usize, 0..3u32), 0..80)
        ) {
            let mut held = HeldRecords::default();
            let mut expected = BTreeSet::new();
            for (step, ticket, number) in steps {
                let topic = TopicIndex(ticket as u32 % 3);
                match step {
                    0..3 => {
                        let queues =
                            [HoldQueueId::Main, HoldQueueId::Topic(topic), HoldQueueId::Partition(topic, number)];
                        held.push(queues[usize::from(step)], ticket, topic, record(ticket));
                        expected.insert(ticket);
                    }
                    3 => prop_assert_eq!(held.remove(ticket).is_some(), expected.remove(&ticket)),
                    4 => held.move_to_main(topic),
                    5 => _ = held.update_partition_count(topic, counts(number)),
                    _ => held.move_all_to_main(),
                }
                prop_assert!(held.iter().map(|(ticket, _)| ticket).eq(expected.iter().copied()));
                let places = held.records.iter().map(|(ticket, record)| (record.queue, ticket));
                let queued = held.queues.iter().flat_map(|(queue, tickets)| tickets.iter().map(|it| (*queue, *it)));
                prop_assert_eq!(BTreeSet::from_iter(places), BTreeSet::from_iter(queued));
                prop_assert!(!held.queues.values().any(BTreeSet::is_empty));
            }
        }
    }
}
