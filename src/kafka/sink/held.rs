//! Records that wait to be produced, in ticket order. Pure.
//!
//! A record in the *main queue* has failed: all later records wait for it. A record in a *topic queue* waits for metadata, a
//! topic that has failed, a tail, a larger batch or the first delivery to its partition: only later records of that topic wait,
//! which keeps the order of each key while other topics continue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use crate::kafka::TopicId;
use crate::message::router::Record;

/// For topic queues that nothing has woken.
const RETRY_EVERY: Duration = Duration::from_millis(20);
/// A larger record keeps little else alive, and its copy would cost more.
const DETACHED_BYTES_MAX: usize = 128 * 1024;

#[derive(Default)]
pub struct HeldRecords {
    /// Boxed: after an outage the whole window is here, and the nodes of a tree are half empty.
    records: BTreeMap<usize, (TopicId, Box<Record>)>,
    main: BTreeSet<usize>,
    by_topic: HashMap<TopicId, BTreeSet<usize>>,
    woken: BTreeSet<TopicId>,
    retry_at: Option<Instant>,
}

impl HeldRecords {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn get(&self, ticket: usize) -> Option<&Record> {
        self.records.get(&ticket).map(|(_, record)| &**record)
    }

    pub fn iter(&self) -> impl Iterator<Item = (usize, &Record)> {
        self.records.iter().map(|(ticket, (_, record))| (*ticket, &**record))
    }

    pub fn push_main(&mut self, ticket: usize, topic: TopicId, record: Record) {
        self.remove(ticket);
        self.main.insert(ticket);
        self.records.insert(ticket, (topic, Box::new(record)));
    }

    pub fn push_for_topic(&mut self, ticket: usize, topic: TopicId, record: Record) {
        self.remove(ticket);
        self.by_topic.entry(topic).or_default().insert(ticket);
        self.records.insert(ticket, (topic, Box::new(record)));
    }

    pub fn remove(&mut self, ticket: usize) -> Option<(TopicId, Record)> {
        let (topic, record) = self.records.remove(&ticket)?;
        self.main.remove(&ticket);
        if self.by_topic.get_mut(&topic).is_some_and(|queue| queue.remove(&ticket) && queue.is_empty()) {
            self.by_topic.remove(&topic);
        }
        Some((topic, *record))
    }

    pub fn first_in_main(&self) -> Option<usize> {
        self.main.first().copied()
    }

    pub fn has_topic_queue(&self, topic: TopicId) -> bool {
        self.by_topic.contains_key(&topic)
    }

    pub fn first_for_topic(&self, topic: TopicId) -> Option<usize> {
        self.by_topic.get(&topic)?.first().copied()
    }

    /// The topic may have become ready.
    pub fn wake(&mut self, topic: TopicId) {
        if self.has_topic_queue(topic) {
            self.woken.insert(topic);
        }
    }

    /// The topics whose queues should be retried.
    pub fn take_woken(&mut self, now: Instant) -> BTreeSet<TopicId> {
        if !self.by_topic.is_empty() && self.retry_at.is_none_or(|at| now >= at) {
            self.retry_at = Some(now + RETRY_EVERY);
            self.woken.extend(self.by_topic.keys());
        }
        std::mem::take(&mut self.woken)
    }

    pub fn move_to_main(&mut self, topic: TopicId) {
        self.main.extend(self.by_topic.remove(&topic).unwrap_or_default());
    }

    pub fn move_all_to_main(&mut self) {
        self.main.extend(self.by_topic.drain().flat_map(|(_, queue)| queue));
        self.woken.clear();
    }
}

/// Moves a record into one buffer of its own. It points into the stream's buffer, and would keep all of that alive.
pub fn detached(mut record: Record) -> Record {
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
    use proptest::prelude::*;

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
    fn a_topic_queue_is_retried_when_woken_and_periodically() {
        let (mut held, mut now) = (HeldRecords::default(), Instant::now());
        held.push_for_topic(1, TopicId(1), record(1));
        held.push_for_topic(2, TopicId(2), record(2));
        assert_eq!(held.take_woken(now), BTreeSet::from([TopicId(1), TopicId(2)]));
        assert_eq!(held.take_woken(now), BTreeSet::new());
        held.wake(TopicId(2));
        held.wake(TopicId(3));
        assert_eq!(held.take_woken(now), BTreeSet::from([TopicId(2)]));
        now += RETRY_EVERY;
        assert_eq!(held.take_woken(now).len(), 2);
    }

    #[test]
    fn records_moved_to_the_main_queue_keep_their_order() {
        let mut held = HeldRecords::default();
        for ticket in [4, 6, 9] {
            held.push_for_topic(ticket, TopicId(1), record(ticket));
        }
        held.push_main(5, TopicId(2), record(5));
        assert!(held.has_topic_queue(TopicId(1)) && !held.has_topic_queue(TopicId(2)));
        held.move_to_main(TopicId(1));
        assert!(!held.has_topic_queue(TopicId(1)));
        let order: Vec<usize> =
            std::iter::from_fn(|| held.first_in_main().and_then(|first| held.remove(first).map(|_| first))).collect();
        assert_eq!(order, [4, 5, 6, 9]);
        assert!(held.is_empty());
    }

    proptest! {
        /// Whatever is put, moved and taken: each record is in one place, and comes out once.
        #[test]
        fn every_record_is_in_exactly_one_queue(
            steps in proptest::collection::vec((0..6u8, 0..12usize, 0..3u32), 0..80)
        ) {
            let (mut held, mut expected) = (HeldRecords::default(), BTreeSet::new());
            for (step, ticket, topic) in steps {
                // A ticket has one topic.
                let of = TopicId(ticket as u32 % 3);
                match step {
                    0 => { held.push_main(ticket, of, record(ticket)); expected.insert(ticket); }
                    1 | 2 => { held.push_for_topic(ticket, of, record(ticket)); expected.insert(ticket); }
                    3 => prop_assert_eq!(held.remove(ticket).is_some(), expected.remove(&ticket)),
                    4 => held.move_to_main(TopicId(topic)),
                    _ => held.move_all_to_main(),
                }
                prop_assert_eq!(held.iter().map(|(ticket, _)| ticket).collect::<Vec<_>>(), Vec::from_iter(expected.iter().copied()));
                let mut placed: Vec<usize> = held.main.iter().copied().collect();
                placed.extend(held.by_topic.values().flatten());
                placed.sort_unstable();
                prop_assert_eq!(placed, Vec::from_iter(expected.iter().copied()));
                prop_assert!(held.by_topic.values().all(|queue| !queue.is_empty()));
            }
        }
    }
}
