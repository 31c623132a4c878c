//! Predicts which records of a partition librdkafka will send in one request. This module does no I/O.
//!
//! librdkafka sends no request for a partition that has five records in flight. If it has further records of that
//! partition, its thread polls for them without sleeping until the broker responds. Such records therefore wait in the
//! sink, which passes them on together after the acknowledgement. See decision 12.

use std::time::Duration;

use tokio::time::Instant;

/// The sink needs time to pass on the held records of a partition. With `linger.ms = 0`, each turn would otherwise end
/// after the first records.
const SHORTEST_BURST: Duration = Duration::from_millis(1);

/// The settings by which a producer forms its batches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LingerAndBatchSize {
    pub linger: Duration,
    pub bytes: usize,
}

/// The latest records of a partition, which librdkafka is expected to send in one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenBatchEstimate {
    started: Instant,
    bytes: usize,
}

impl OpenBatchEstimate {
    pub(crate) fn starting_at(started: Instant) -> OpenBatchEstimate {
        OpenBatchEstimate { started, bytes: 0 }
    }

    /// Whether a record of this size would join the request.
    pub(crate) fn accepts(self, bytes: usize, limits: LingerAndBatchSize, now: Instant) -> bool {
        self.is_lingering(limits, now) && self.bytes + bytes <= limits.bytes
    }

    fn is_lingering(self, limits: LingerAndBatchSize, now: Instant) -> bool {
        now <= self.started + limits.linger.max(SHORTEST_BURST)
    }

    /// Counts a record, which starts a new burst if it does not join this one.
    pub(crate) fn add(&mut self, bytes: usize, limits: LingerAndBatchSize, now: Instant) {
        if !self.accepts(bytes, limits, now) {
            *self = OpenBatchEstimate::starting_at(now);
        }
        self.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_passed_on_together_even_if_the_producer_does_not_linger() {
        let (start, limits) = (Instant::now(), LingerAndBatchSize { linger: Duration::ZERO, bytes: 1000 });
        let batch = OpenBatchEstimate::starting_at(start);
        assert!(batch.accepts(100, limits, start + Duration::from_micros(500)));
        assert!(!batch.accepts(100, limits, start + Duration::from_millis(2)));
    }
}
