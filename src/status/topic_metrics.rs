//! The metrics that the main loop updates for each batch of acknowledged records.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{Histogram, IntCounter};

use super::lateness::LateCounter;
use super::metrics::observe;

/// The counters of one topic. Callers should look them up once and keep them. Cloning is cheap.
#[derive(Clone)]
pub struct TopicMetrics {
    /// The count for this topic only. It is not exported, because the latency histogram has the same count.
    pub(super) own: IntCounter,
    pub(super) messages: IntCounter,
    pub(super) bytes: IntCounter,
    pub(super) end_to_end: Histogram,
    pub(super) late: Arc<LateCounter>,
}

impl TopicMetrics {
    /// Counts acknowledged records. `bytes` is the total size of their keys, values and headers.
    pub fn published(&self, messages: u64, bytes: u64) {
        self.own.inc_by(messages);
        self.messages.inc_by(messages);
        self.bytes.inc_by(bytes);
    }

    /// Records the latency from commit to acknowledgement for `messages` rows that were committed together.
    pub fn observe_end_to_end(&self, latency: Duration, messages: u64) {
        observe(&self.end_to_end, latency, messages);
        self.late.observe(latency, messages);
    }

    /// Returns the number of end-to-end latencies and their sum in seconds.
    #[cfg(test)]
    pub(crate) fn observed(&self) -> (u64, f64) {
        (self.end_to_end.get_sample_count(), self.end_to_end.get_sample_sum())
    }
}
