//! Decides for how long the sink *isolates*, which means that it sends one record at a time. This module does no I/O.
//!
//! A rejected batch costs a new producer, with its connections and an id that the brokers keep for a day. An isolating
//! producer survives a rejection, but needs a round trip for each record. If the broker names the poison records, the
//! sink therefore isolates only while they are frequent.

use std::time::Duration;

/// The number of deliveries after which isolation ends and batching resumes.
const ISOLATED_DELIVERIES: usize = 1_000;
/// Poison records are frequent after this many rejections, with at most [`SERIES_GAP`] deliveries between two of them.
const SERIES_LENGTH: u32 = 3;
const SERIES_GAP: usize = 200;
/// From this lag on, single records may be too slow for the load, and batches get another chance.
const BEHIND: Duration = Duration::from_secs(5);
/// A restart that identifies this many poison records clears a backlog faster than isolation does.
const MANY_AT_ONCE: usize = 50;

/// The state of isolation, and the recent rejections.
#[derive(Default)]
pub(super) struct Isolation {
    deliveries_left: usize,
    deliveries_since_poison: usize,
    series: u32,
}

impl Isolation {
    pub(super) fn is_on(&self) -> bool {
        self.deliveries_left > 0
    }

    /// This takes full effect with the next restart of the producer, and so does [`Isolation::end`].
    pub(super) fn begin(&mut self) {
        self.deliveries_left = ISOLATED_DELIVERIES;
    }

    pub(super) fn end(&mut self) {
        *self = Isolation::default();
    }

    /// Notes a drain that has identified `count` poison records.
    pub(super) fn on_poison(&mut self, count: usize, lag: Duration) {
        let continues_series = self.deliveries_since_poison <= SERIES_GAP;
        self.series = if continues_series { self.series.saturating_add(1) } else { 1 };
        self.deliveries_since_poison = 0;
        let needs_batches = lag >= BEHIND && (self.is_on() || count >= MANY_AT_ONCE);
        if self.series >= SERIES_LENGTH && !needs_batches {
            self.begin();
        }
    }

    /// Counts a delivery, and returns whether it was the last one in isolation.
    pub(super) fn ends_with_delivery(&mut self) -> bool {
        let is_last = self.deliveries_left == 1;
        self.deliveries_left = self.deliveries_left.saturating_sub(1);
        self.deliveries_since_poison = self.deliveries_since_poison.saturating_add(1);
        is_last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 200 rejections happen outside isolation, so that each costs a producer.
    fn rejected_batches(gap: usize, at_once: usize, lag: Duration) -> usize {
        let mut isolation = Isolation::default();
        let mut rejected = 0;
        for _ in 0..200 {
            rejected += usize::from(!isolation.is_on());
            isolation.on_poison(at_once, lag);
            for _ in 0..gap {
                isolation.ends_with_delivery();
            }
        }
        rejected
    }

    #[test]
    fn only_frequent_poison_is_isolated_and_a_backlog_tries_batches_again() {
        assert_eq!(rejected_batches(9, 1, Duration::ZERO), 3);
        assert_eq!(rejected_batches(5_000, 1, Duration::ZERO), 200);
        assert_eq!(rejected_batches(9, 1, BEHIND), 4);
        assert_eq!(rejected_batches(9, MANY_AT_ONCE, BEHIND), 200);
    }
}
