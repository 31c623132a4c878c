//! Decides which topics hold their records back during a backlog, so that batches fill. This module does no I/O.
//!
//! librdkafka sends one request for each partition, so a backlog over many topics makes many small requests. Its own
//! `linger.ms` cannot change while it runs, and makes all partitions due at once. Here each *round* releases the topics
//! one after the other: Kafka gets an even load, and only half of a round's records are held at any time.
//! This applies only to unreplicated topics. The batches of the others fill while their partitions wait for a turn.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;
use crate::kafka::TopicIndex;

/// With fewer topics in use, batches fill well enough by themselves.
const TOPICS_MIN: usize = 250;
/// A lag of this length counts as a backlog.
const BEHIND: Duration = Duration::from_secs(2);
/// A round ends after this time, or when this share of the window has been read.
const ROUND_TIME: Duration = Duration::from_secs(1);
const ROUND_SHARE: f64 = 0.75;
/// The backlog ends if nothing is in flight and no row has arrived for this long. The time is longer than a normal
/// pause between reads.
const QUIET: Duration = Duration::from_millis(50);
/// A topic is released early with this many bytes for each partition, or with this part of `window.bytes`.
const FULL_BATCH: usize = 16 * 1024;
const WINDOW_PARTS: usize = 32;
/// While the window is full, one in this many topics is released at a time.
const EARLY_PARTS: usize = 8;

/// Holds back the records of each topic during a backlog, and releases the topics in turn.
pub struct BacklogBatching {
    pub topics_min: usize,
    window_messages: usize,
    window_bytes: usize,
    behind: bool,
    last_row: Instant,
    /// The topics that hold records, with the number of bytes that each may still add.
    holding: BTreeMap<TopicIndex, usize>,
    round: RoundOverAllTopics,
}

/// One pass over all topics, and the rows that were read during it.
struct RoundOverAllTopics {
    started: Instant,
    rows: usize,
    bytes: usize,
    /// Topics before this one have had their turn.
    next: TopicIndex,
}

impl RoundOverAllTopics {
    fn new(now: Instant) -> RoundOverAllTopics {
        RoundOverAllTopics { started: now, rows: 0, bytes: 0, next: TopicIndex(0) }
    }
}

impl BacklogBatching {
    pub fn new(config: &Config, now: Instant) -> BacklogBatching {
        // A user who sets it has decided how long records wait.
        let enabled = !config.kafka.properties.contains_key("linger.ms");
        BacklogBatching {
            topics_min: if enabled { TOPICS_MIN } else { usize::MAX },
            window_messages: config.window.messages,
            window_bytes: config.window.bytes,
            behind: false,
            last_row: now,
            holding: BTreeMap::new(),
            round: RoundOverAllTopics::new(now),
        }
    }

    pub fn on_lag(&mut self, lag: Duration) {
        self.behind = lag >= BEHIND;
    }

    /// Notes that a row occupies this many bytes of the window.
    pub fn on_row(&mut self, bytes: usize, now: Instant) {
        self.round.rows += 1;
        self.round.bytes += bytes;
        self.last_row = now;
    }

    pub fn is_active(&self, topics: usize) -> bool {
        self.behind && topics >= self.topics_min
    }

    pub fn holds(&self, topic: TopicIndex) -> bool {
        self.holding.contains_key(&topic)
    }

    pub fn start(&mut self, topic: TopicIndex, partitions: u32) {
        if self.holding.is_empty() {
            tracing::debug!("a backlog over many topics is sent in larger batches");
        }
        self.holding.insert(topic, (partitions as usize * FULL_BATCH).min(self.window_bytes / WINDOW_PARTS));
    }

    /// Counts a record, and returns whether it fills the topic's batches.
    pub fn add(&mut self, topic: TopicIndex, bytes: usize) -> bool {
        let Some(room) = self.holding.get_mut(&topic) else { return false };
        *room = room.saturating_sub(bytes);
        *room == 0
    }

    pub fn release(&mut self, topic: TopicIndex) {
        self.holding.remove(&topic);
    }

    /// Makes all topics due, and holds none until the next late row.
    pub fn suspend(&mut self) {
        self.behind = false;
    }

    /// Releases the next topics ahead of their turn if Kafka has few of the records that fill the window. That happens
    /// when the busy topics are close together in the round.
    pub fn on_window_full(&mut self, held: usize, in_flight: usize) -> Vec<TopicIndex> {
        let count = if in_flight * EARLY_PARTS < held { self.holding.len().div_ceil(EARLY_PARTS) } else { 0 };
        let in_order = self.holding.range(self.round.next..).chain(self.holding.range(..self.round.next));
        let early: Vec<TopicIndex> = in_order.take(count).map(|(topic, _)| *topic).collect();
        early.iter().for_each(|topic| self.release(*topic));
        early
    }

    /// Releases the topics whose turn has come. `topics` is the number of all topics, and `idle` means that no record
    /// is in flight.
    pub fn take_due(&mut self, topics: usize, idle: bool, now: Instant) -> Vec<TopicIndex> {
        self.behind &= !idle || now - self.last_row < QUIET;
        if !self.behind {
            self.round = RoundOverAllTopics::new(now);
            return std::mem::take(&mut self.holding).into_keys().collect();
        }
        let RoundOverAllTopics { started, rows, bytes, next } = self.round;
        let read = (rows as f64 / self.window_messages as f64).max(bytes as f64 / self.window_bytes as f64);
        let progress = (read / ROUND_SHARE).max((now - started).div_duration_f64(ROUND_TIME));
        self.round.next = TopicIndex((progress * topics as f64) as u32).max(next);
        let due: Vec<TopicIndex> = self.holding.range(next..self.round.next).map(|(topic, _)| *topic).collect();
        due.iter().for_each(|topic| self.release(*topic));
        if progress >= 1.0 {
            self.round = RoundOverAllTopics::new(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    /// Four topics hold records.
    fn backlog() -> (BacklogBatching, Instant) {
        let now = Instant::now();
        let mut batching = BacklogBatching::new(&Config::default(), now);
        batching.on_lag(BEHIND);
        (0..4).for_each(|topic| batching.start(TopicIndex(topic), 2));
        (batching, now)
    }

    #[test]
    fn it_needs_lag_and_many_topics_and_yields_to_the_users_linger() {
        let (mut batching, now) = backlog();
        assert!(batching.is_active(TOPICS_MIN) && !batching.is_active(TOPICS_MIN - 1));
        batching.on_lag(BEHIND / 2);
        assert!(!batching.is_active(TOPICS_MIN));
        assert_eq!(batching.take_due(4, false, now).len(), 4);

        let mut config = Config::default();
        config.kafka.properties.insert("linger.ms".into(), Secret::new("1"));
        let mut batching = BacklogBatching::new(&config, now);
        batching.on_lag(BEHIND);
        assert!(!batching.is_active(TOPICS_MIN));
    }

    #[test]
    fn each_topic_is_due_once_in_a_round() {
        let (mut batching, now) = backlog();
        for step in 0..8 {
            assert_eq!(batching.take_due(4, false, now + ROUND_TIME / 4 * (step + 1)), [TopicIndex(step % 4)]);
            assert!(!batching.holds(TopicIndex(step % 4)));
            batching.start(TopicIndex(step % 4), 1);
        }
    }

    #[test]
    fn rows_and_bytes_advance_the_round() {
        for (rows, bytes) in [(20_000, 1), (13, 1 << 20)] {
            let (mut batching, now) = backlog();
            for due in [[0, 1], [2, 3]] {
                (0..rows).for_each(|_| batching.on_row(bytes, now));
                assert_eq!(batching.take_due(4, false, now), due.map(TopicIndex));
            }
        }
    }

    #[test]
    fn a_full_window_releases_topics_unless_kafka_is_busy() {
        let (mut batching, _) = backlog();
        assert_eq!(batching.on_window_full(3_000, 1_000), []);
        assert_eq!(batching.on_window_full(4_000, 0), [TopicIndex(0)]);
        assert_eq!(batching.on_window_full(3_900, 100), [TopicIndex(1)]);
    }

    #[test]
    fn full_batches_do_not_wait() {
        let (mut batching, _) = backlog();
        assert!(!batching.add(TopicIndex(3), FULL_BATCH));
        assert!(batching.add(TopicIndex(3), FULL_BATCH));
        batching.start(TopicIndex(3), 10_000);
        assert!(batching.add(TopicIndex(3), 1 << 20));
    }

    #[test]
    fn all_topics_are_due_when_no_rows_come_and_kafka_has_no_work() {
        let (mut batching, now) = backlog();
        assert_eq!(batching.take_due(4, true, now + QUIET / 2), []);
        assert_eq!(batching.take_due(4, false, now + QUIET), []);
        assert_eq!(batching.take_due(4, true, now + QUIET).len(), 4);
        assert!(!batching.is_active(TOPICS_MIN));
    }
}
