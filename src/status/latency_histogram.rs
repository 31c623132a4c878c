//! Precise latency percentiles for benchmarks, for which the buckets of a metric are too coarse.

use std::time::Duration;

use hdrhistogram::Histogram;

/// One hour, in microseconds. A longer latency is recorded as one hour.
const LONGEST: u64 = 3_600_000_000;
/// Three significant digits give a precision of 0.1%.
const DIGITS: u8 = 3;

/// A histogram of latencies in microseconds. It uses about 200 kB, regardless of their number.
#[derive(Clone, Debug)]
pub struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        LatencyHistogram(Histogram::new_with_max(LONGEST, DIGITS).expect("the histogram's bounds are valid"))
    }
}

impl LatencyHistogram {
    /// Records a latency `count` times.
    pub fn add(&mut self, latency: Duration, count: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(LONGEST);
        self.0.saturating_record_n(micros, count);
    }

    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the quantile `share`, between 0 and 1, or zero if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Duration {
        Duration::from_micros(self.0.value_at_quantile(share))
    }

    pub fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_exact_to_a_thousandth() {
        let mut latencies = LatencyHistogram::default();
        for millis in 1..=1_000 {
            latencies.add(Duration::from_millis(millis), 10);
        }
        assert_eq!(latencies.count(), 10_000);
        for (share, millis) in [(0.5, 500.0), (0.99, 990.0), (0.999, 999.0)] {
            let found = latencies.quantile(share).as_secs_f64() * 1e3;
            assert!((found / millis - 1.0_f64).abs() < 0.002, "{share}: {found}");
        }
        latencies.add(Duration::MAX, 1);
        assert!(latencies.max() >= Duration::from_secs(3_590));
        assert_eq!(LatencyHistogram::default().quantile(0.5), Duration::ZERO);
    }
}
