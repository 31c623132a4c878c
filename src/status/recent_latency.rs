//! The latency of the last minute, computed from the buckets of a histogram. It adds no work for each row.

use std::collections::VecDeque;
use std::time::Duration;

use prometheus::proto::MetricFamily;

use super::metrics::LATENCY_BUCKETS;
use super::recent::SAMPLE_EVERY;

const SAMPLES_KEPT: usize = (60 / SAMPLE_EVERY.as_secs()) as usize + 1;

/// The number of latencies up to each bound in [`LATENCY_BUCKETS`], and their total number.
#[derive(Clone, Copy, Default)]
pub(super) struct LatencyCounts {
    at_most: [u64; LATENCY_BUCKETS.len()],
    total: u64,
}

impl LatencyCounts {
    /// Sums all histograms in `families`.
    pub(super) fn of(families: impl Iterator<Item = MetricFamily>) -> LatencyCounts {
        let mut counts = LatencyCounts::default();
        for metric in families.flat_map(|mut family| family.take_metric()) {
            let histogram = metric.get_histogram();
            counts.total += histogram.get_sample_count();
            for (count, bucket) in counts.at_most.iter_mut().zip(histogram.get_bucket()) {
                *count += bucket.cumulative_count();
            }
        }
        counts
    }

    /// Returns the upper bound, in seconds, of the bucket that contains the quantile. Beyond the last bucket, the bound
    /// is the `worst` latency.
    pub(super) fn quantile(&self, share: f64, worst: Duration) -> Option<f64> {
        let rank = (self.total as f64 * share).ceil() as u64;
        let bucket = self.at_most.iter().position(|count| *count >= rank);
        let beyond_last = worst.as_secs_f64().ceil().max(LATENCY_BUCKETS[LATENCY_BUCKETS.len() - 1]);
        (self.total > 0).then(|| bucket.map_or(beyond_last, |bucket| LATENCY_BUCKETS[bucket]))
    }
}

/// The counts at each sample of the last minute.
#[derive(Default)]
pub(super) struct RecentLatencies(VecDeque<LatencyCounts>);

impl RecentLatencies {
    pub(super) fn add(&mut self, counts: LatencyCounts) {
        self.0.push_back(counts);
        if self.0.len() > SAMPLES_KEPT {
            self.0.pop_front();
        }
    }

    /// Returns the increase from the oldest sample to `now`. The counts fall when the relay of a shard ends.
    pub(super) fn of_last_minute(&self, now: LatencyCounts) -> LatencyCounts {
        let before = self.0.front().copied().unwrap_or_default();
        LatencyCounts {
            at_most: std::array::from_fn(|bucket| now.at_most[bucket].saturating_sub(before.at_most[bucket])),
            total: now.total.saturating_sub(before.total),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{ProcessStatus, Telemetry};

    #[test]
    fn the_percentiles_cover_all_topics_and_only_the_last_minute() {
        let relay = Telemetry::new("1.2.3", &[]);
        let process = ProcessStatus::of(relay.clone(), "");
        let percentiles = || {
            let recent = process.status().recent.unwrap();
            (recent.latency_p50_seconds, recent.latency_p99_seconds)
        };
        assert_eq!(percentiles(), (None, None));
        relay.metrics.topic("fast").observe_end_to_end(Duration::from_millis(4), 98);
        relay.metrics.topic("slow").observe_end_to_end(Duration::from_millis(700), 2);
        assert_eq!(percentiles(), (Some(0.005), Some(1.0)));
        (0..SAMPLES_KEPT).for_each(|_| process.sample());
        assert_eq!(percentiles(), (None, None));
        relay.metrics.topic("slow").observe_end_to_end(Duration::from_secs(900), 1);
        assert_eq!(percentiles(), (Some(900.0), Some(900.0)));
    }
}
