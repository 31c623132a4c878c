//! Decides how long the relay lets rows accumulate at a high rate. librdkafka sends a request for each partition, so
//! nearly every row would otherwise cost a request. This module does no I/O. See decision 11.

use std::time::Duration;

use tokio::time::Instant;

/// The number of records per second above which the rate is high.
const HIGH_RATE: f64 = 4000.0;
/// The pause begins at this rate, and grows by this time for each further record per second.
const PAUSED_RATE: f64 = 6000.0;
const PAUSE_PER_RECORD: Duration = Duration::from_micros(3);
const PAUSE_MAX: Duration = Duration::from_millis(12);

/// The recent rate of records.
#[derive(Default)]
pub(crate) struct Pacing {
    /// A count of records that decays with a time constant of one second, and thus approaches their rate.
    rate: f64,
    latest_at: Option<Instant>,
    /// The records of a replicated topic accumulate while they wait for their turn, so a pause would only delay them.
    pub has_replicated_topic: bool,
}

impl Pacing {
    pub(crate) fn on_record(&mut self, now: Instant) {
        self.rate = self.rate(now) + 1.0;
        self.latest_at = Some(now);
    }

    pub(crate) fn is_rate_high(&self, now: Instant) -> bool {
        self.rate(now) > HIGH_RATE
    }

    /// Returns the time for which rows should accumulate.
    pub(crate) fn pause(&self, now: Instant) -> Option<Duration> {
        let excess = self.rate(now) - PAUSED_RATE;
        (excess > 0.0 && !self.has_replicated_topic).then(|| PAUSE_PER_RECORD.mul_f64(excess).min(PAUSE_MAX))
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
    fn the_pause_grows_with_a_high_rate_unless_a_topic_is_replicated() {
        let (mut pacing, mut now) = (Pacing::default(), Instant::now());
        for (rate, is_replicated, pause_ms) in [
            (5000, false, None),
            (8000, false, Some(6.0)),
            (20_000, false, Some(12.0)),
            (20_000, true, None),
            (500, false, None),
        ] {
            pacing.has_replicated_topic = is_replicated;
            for _ in 0..5 * rate {
                now += Duration::from_secs(1) / rate;
                pacing.on_record(now);
            }
            assert_eq!(pacing.pause(now).map(|pause| (pause.as_secs_f64() * 1e3).round()), pause_ms, "{rate}");
            assert_eq!(pacing.pause(now + Duration::from_secs(2)), None);
        }
    }
}
