//! Decides how long the relay lets rows accumulate at a high rate. librdkafka sends a request for each partition, so
//! nearly every row would otherwise cost a request. This module does no I/O. See decision 11.

use std::time::Duration;

use tokio::time::Instant;

/// The number of records per second above which the rate is high.
const HIGH_RATE: f64 = 4000.0;
/// The pause grows by this time for each further record per second.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(2);
const PAUSE_MAX: Duration = Duration::from_millis(12);
/// The number of acknowledgements over which the latency is averaged.
const LATENCY_RECORDS: u32 = 1024;

/// The recent rate of records, and the time that Kafka takes to acknowledge them.
#[derive(Default)]
pub(crate) struct Pacing {
    /// A count of records that decays with a time constant of one second, and thus approaches their rate.
    rate: f64,
    latest_at: Option<Instant>,
    latency: Duration,
}

impl Pacing {
    pub(crate) fn on_record(&mut self, now: Instant) {
        self.rate = self.rate(now) + 1.0;
        self.latest_at = Some(now);
    }

    pub(crate) fn on_acknowledgement(&mut self, latency: Duration) {
        self.latency = self.latency - self.latency / LATENCY_RECORDS + latency / LATENCY_RECORDS;
    }

    pub(crate) fn is_rate_high(&self, now: Instant) -> bool {
        self.rate(now) > HIGH_RATE
    }

    /// Returns the time for which rows should accumulate. It grows with the latency too, because a busy partition waits
    /// for its previous request anyway.
    pub(crate) fn pause(&self, now: Instant) -> Option<Duration> {
        let excess = self.rate(now) - HIGH_RATE;
        (excess > 0.0).then(|| PAUSE_PER_RECORD.mul_f64(excess).max(self.latency / 2).min(PAUSE_MAX))
    }

    fn rate(&self, now: Instant) -> f64 {
        match self.latest_at {
            Some(at) if at < now => self.rate * (-(now - at).as_secs_f64()).exp(),
            _ => self.rate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_high_rate_is_paused_and_the_pause_follows_the_rate_and_the_latency() {
        let (mut pacing, mut now) = (Pacing::default(), Instant::now());
        for (rate, latency_ms, pause_ms) in [
            (3500, 100, None),
            (5000, 1, Some(2.0)),
            (5000, 14, Some(7.0)),
            (5000, 100, Some(12.0)),
            (20_000, 1, Some(12.0)),
            (500, 1, None),
        ] {
            for _ in 0..5 * rate {
                now += Duration::from_secs(1) / rate;
                pacing.on_record(now);
                pacing.on_acknowledgement(Duration::from_millis(latency_ms));
            }
            assert_eq!(pacing.pause(now).map(|pause| (pause.as_secs_f64() * 1e3).round()), pause_ms, "{rate}");
            assert_eq!(pacing.pause(now + Duration::from_secs(2)), None);
        }
    }
}
