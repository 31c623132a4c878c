//! Measures how long records wait for earlier requests on their connection. This module does no I/O. See decision 17.
//!
//! A broker serves the requests of a connection one at a time. A record has therefore *queued* until the broker sent the
//! response that precedes its own. The rest of its latency is the broker's, and is the same with either producer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::turns::PartitionId;

/// A sample ends with the first acknowledgement after this time.
const PERIOD: Duration = Duration::from_millis(50);
/// A sample shows queueing if this many records were waiting on average.
const WAITING_RECORDS_MIN: f64 = 0.2;
/// This many consecutive samples must show queueing, so that a single burst does not count.
const QUEUEING_SAMPLES: u32 = 3;
/// The queue must also affect this many records, because the first few requests to a cold broker are always slow.
const QUEUED_RECORDS_MIN: usize = 30;
/// Acknowledgements of one partition that are further apart belong to different responses.
const ONE_RESPONSE_WITHIN: Duration = Duration::from_micros(500);
/// From this mean wait, queueing delays events noticeably. An interruption that is shorter than the gap does not count.
const NOTICEABLE_WAIT: Duration = Duration::from_millis(25);
const NOTICEABLE_GAP: Duration = Duration::from_secs(3);

/// Follows the acknowledgements of one librdkafka producer.
#[derive(Default)]
pub(super) struct QueueWatch {
    /// The latest response of each broker.
    responses: BTreeMap<Option<i32>, Response>,
    sample: Option<Sample>,
    /// The number of consecutive samples that have shown queueing.
    queueing_samples: u32,
    /// The number of records in those samples.
    queued_records: usize,
    /// The first and the latest time of a period in which the wait was noticeable.
    noticeable: Option<(Instant, Instant)>,
}

struct Response {
    partition: PartitionId,
    at: Instant,
    /// The time of the response before this one.
    previous_at: Option<Instant>,
}

struct Sample {
    start: Instant,
    records: u32,
    waited: Duration,
}

impl QueueWatch {
    /// Notes that a record that was ready to be sent at `ready_at` was acknowledged at `at`.
    pub(super) fn on_delivery(&mut self, partition: PartitionId, broker: Option<i32>, ready_at: Instant, at: Instant) {
        let response = self.responses.entry(broker).or_insert(Response { partition, at, previous_at: None });
        if response.partition != partition || at > response.at + ONE_RESPONSE_WITHIN {
            response.previous_at = Some(response.at);
        }
        response.partition = partition;
        response.at = at;
        let waited = response.previous_at.map_or(Duration::ZERO, |previous| previous - ready_at);
        let sample = self.sample.get_or_insert(Sample { start: at, records: 0, waited: Duration::ZERO });
        sample.records = sample.records.saturating_add(1);
        sample.waited += waited;
        if at >= sample.start + PERIOD {
            self.end_sample(at);
        }
    }

    fn end_sample(&mut self, now: Instant) {
        let next = Sample { start: now, records: 0, waited: Duration::ZERO };
        let Some(Sample { start, records, waited }) = self.sample.replace(next) else { return };
        let shows_queueing = waited.div_duration_f64(now - start) >= WAITING_RECORDS_MIN;
        if shows_queueing {
            self.queueing_samples = self.queueing_samples.saturating_add(1);
            self.queued_records = self.queued_records.saturating_add(records as usize);
        } else {
            (self.queueing_samples, self.queued_records) = (0, 0);
        }
        if waited / records >= NOTICEABLE_WAIT {
            let ongoing = self.noticeable.filter(|(_, latest)| now < *latest + NOTICEABLE_GAP);
            self.noticeable = Some((ongoing.map_or(now, |(first, _)| first), now));
        }
    }

    /// Whether records keep queueing, so that the direct producer would deliver them sooner.
    pub(super) fn is_queueing(&self, unsettled_records: usize) -> bool {
        let affected_records = self.queued_records.saturating_add(unsettled_records);
        self.queueing_samples >= QUEUEING_SAMPLES && affected_records >= QUEUED_RECORDS_MIN
    }

    /// Whether queueing has delayed events noticeably for `duration`, and still does.
    pub(super) fn has_delayed_events_for(&self, duration: Duration, now: Instant) -> bool {
        self.noticeable.is_some_and(|(first, latest)| latest >= first + duration && now < latest + NOTICEABLE_GAP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::TopicIndex;

    /// Sends transactions of one record for each of `partitions` to a broker that serves one request at a time. Returns
    /// the milliseconds after which that counts as queueing.
    fn queues_after(every_ms: u64, partitions: u32, response_ms: u64) -> Option<u128> {
        let (start, mut watch) = (Instant::now(), QueueWatch::default());
        let mut at = start;
        for transaction in 0..1_000 {
            let ready_at = start + Duration::from_millis(transaction * every_ms);
            for partition in 0..partitions {
                at = at.max(ready_at) + Duration::from_millis(response_ms);
                watch.on_delivery((TopicIndex(0), partition), Some(1), ready_at, at);
                if watch.is_queueing(QUEUED_RECORDS_MIN) {
                    return Some((at - start).as_millis());
                }
            }
        }
        None
    }

    #[test]
    fn neither_a_slow_broker_nor_an_occasional_burst_is_queueing() {
        assert_eq!(queues_after(10, 1, 3), None);
        assert_eq!(queues_after(1_000, 1, 400), None);
        assert_eq!(queues_after(5_000, 10, 3), None);
    }

    #[test]
    fn a_few_records_on_a_cold_broker_are_not_queueing() {
        let (start, mut watch) = (Instant::now(), QueueWatch::default());
        for partition in 0..10 {
            let at = start + Duration::from_millis(200) * (partition + 1);
            watch.on_delivery((TopicIndex(0), partition), Some(1), start, at);
        }
        assert!(!watch.is_queueing(0));
        assert!(watch.is_queueing(100));
    }

    #[test]
    fn a_busy_connection_is_noticed_within_a_few_responses() {
        assert!(queues_after(1, 1, 3).is_some_and(|millis| millis < 200));
        assert!(queues_after(20, 4, 3).is_some_and(|millis| millis < 200));
        assert_eq!(queues_after(100, 10, 400), Some(1_600));
    }
}
