//! Measures the recent rate of records. This module does no I/O.

use tokio::time::Instant;

/// The number of records per second above which the rate is high.
const HIGH_RATE: f64 = 4000.0;

/// A count of records that decays with a time constant of one second, and thus approaches their rate.
#[derive(Default)]
pub(crate) struct RecordRate {
    count: f64,
    latest_at: Option<Instant>,
}

impl RecordRate {
    pub(crate) fn on_record(&mut self, now: Instant) {
        self.count = self.per_second(now) + 1.0;
        self.latest_at = Some(now);
    }

    pub(crate) fn is_high(&self, now: Instant) -> bool {
        self.per_second(now) > HIGH_RATE
    }

    fn per_second(&self, now: Instant) -> f64 {
        match self.latest_at {
            Some(at) if at < now => self.count * (-(now - at).as_secs_f64()).exp(),
            _ => self.count,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_rate_follows_the_load() {
        let (mut rate, mut now) = (RecordRate::default(), Instant::now());
        for (per_second, is_high) in [(3000, false), (5000, true), (500, false)] {
            for _ in 0..5 * per_second {
                now += Duration::from_secs(1) / per_second;
                rate.on_record(now);
            }
            assert_eq!(rate.is_high(now), is_high, "{per_second} records per second");
        }
    }
}
