//! The topics for which parked messages are waiting. The polls skip such a topic until Kafka lists it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::kafka::{BlockedTopic, KafkaSink};

/// A poll skips nothing at this interval, and so notices messages that were deleted by hand.
const SKIP_FOR_AT_MOST: Duration = Duration::from_secs(300);

/// Each topic appears under the name that its messages have in the table. The two differ for the queue of a table.
#[derive(Default)]
pub(super) struct AwaitedTopics {
    /// The topics, by the name under which their messages are parked.
    topics: BTreeMap<Arc<str>, Arc<str>>,
    /// Those keys of `topics` that the next poll skips.
    skipped: BTreeSet<Arc<str>>,
    skipped_since: Option<Instant>,
}

impl AwaitedTopics {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub(super) fn skip(&mut self, parked_as: Arc<str>, topic: Arc<str>) {
        self.skipped_since.get_or_insert_with(Instant::now);
        self.skipped.insert(parked_as.clone());
        self.topics.insert(parked_as, topic);
    }

    pub(super) fn skips(&self, parked_as: &str) -> bool {
        self.skipped.contains(parked_as)
    }

    pub(super) fn skips_any(&self) -> bool {
        !self.skipped.is_empty()
    }

    pub(super) fn skip_nothing(&mut self) {
        self.skipped.clear();
        self.skipped_since = None;
    }

    /// Stops skipping the topics that Kafka lists, and returns the sorted names that the next poll must still skip.
    pub(super) fn look_up(&mut self, sink: &mut KafkaSink, now: Instant) -> Vec<String> {
        if injected_bug!(SkipsATopicForever) {
            return self.skipped.iter().map(ToString::to_string).collect();
        }
        if self.skipped_since.is_some_and(|since| now >= since + SKIP_FOR_AT_MOST) {
            self.skip_nothing();
        }
        for (parked_as, topic) in &self.topics {
            if sink.look_up_topic(topic, now) {
                self.skipped.remove(parked_as);
            }
        }
        self.skipped.iter().map(ToString::to_string).collect()
    }

    /// Forgets the topics that a poll has included, because it has found nothing.
    pub(super) fn on_empty_poll(&mut self) {
        self.topics.retain(|parked_as, _| self.skipped.contains(parked_as));
    }

    /// Returns the topic that has been failing longest.
    pub(super) fn oldest(&self, sink: &KafkaSink) -> Option<BlockedTopic> {
        self.topics.values().filter_map(|topic| sink.blocked_topic(topic)).min_by_key(|topic| topic.since)
    }
}
