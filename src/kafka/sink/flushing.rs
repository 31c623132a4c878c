//! Decides whether records are sent without waiting for `linger.ms`. At a low rate, that wait rarely adds a record to a
//! batch. This module does no I/O. See decision 11.

use std::time::Duration;

use tokio::time::Instant;

/// Records are flushed while their mean interval is longer than this, which corresponds to 800 records per second.
const INTERVAL_MIN: Duration = Duration::from_micros(1250);
/// A flush wakes a thread for each connected broker. Beyond this number of brokers, the interval grows in proportion.
const BROKERS: u32 = 3;
/// How far a burst may run ahead of the permitted rate. Flushing resumes at most this long after a busy period.
const BURST: Duration = Duration::from_millis(50);

/// Compares the rate of records with the highest rate at which they are flushed.
#[derive(Default)]
pub(crate) struct FlushLimiter {
    /// The time by which the records so far would have arrived at the permitted rate.
    caught_up_at: Option<Instant>,
}

impl FlushLimiter {
    /// Counts the new records of a producer that uses this many brokers, and returns whether to flush them.
    pub(crate) fn admits(&mut self, records: u32, brokers: u32, now: Instant) -> bool {
        let cost = (INTERVAL_MIN * brokers.max(BROKERS) / BROKERS).saturating_mul(records);
        let lead = self.caught_up_at.map_or(Duration::ZERO, |at| at - now).saturating_add(cost);
        self.caught_up_at = Some(now + lead.min(2 * BURST));
        lead <= BURST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_rate_is_flushed() {
        let (mut limiter, mut now) = (FlushLimiter::default(), Instant::now());
        for (commits_per_second, records, brokers, is_flushed) in [
            (500, 1, 1, true),
            (1000, 1, 1, false),
            (500, 1, 3, true),
            (500, 1, 12, false),
            (100, 1, 12, true),
            (500, 10, 3, false),
            (1, u32::MAX, 3, false),
            (50, 10, 3, true),
        ] {
            for commit in 0..2 * commits_per_second {
                now += Duration::from_secs(1) / commits_per_second;
                let is_admitted = limiter.admits(records, brokers, now);
                // The first second is for adapting to the new load.
                if commit >= commits_per_second {
                    assert_eq!(is_admitted, is_flushed, "{commits_per_second} × {records} records, {brokers} brokers");
                }
            }
        }
    }
}
