//! Tracks the time up to which the stream has listed the due rows, without I/O. A release beyond that time would overtake
//! the rows that are still in the WAL.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::units::Lsn;

/// A row waits only if it is due more than this long after its commit.
const SHORTEST_WAIT: Duration = Duration::from_secs(2);
const SAMPLES_MAX: usize = 600;
/// The lag of a stream that has reached no known time. It exceeds every delay that a table's queue reports.
const UNKNOWN: Duration = Duration::from_secs(200_000_000);

/// Relates the stream's position to the time.
#[derive(Debug, Default)]
pub(super) struct StreamTime {
    /// The ends of the WAL that the stream has yet to reach, each with a moment before it was read.
    samples: VecDeque<(Instant, Lsn)>,
    reached: Option<Instant>,
}

impl StreamTime {
    /// Returns the time of a stream that has listed all rows which had committed at a moment.
    pub(super) fn at(reached: Instant) -> StreamTime {
        StreamTime { samples: VecDeque::new(), reached: Some(reached) }
    }

    /// Notes that every commit before `moment` precedes `end_of_wal`, and that the rows before `position` are settled.
    pub(super) fn update(&mut self, moment: Instant, end_of_wal: Lsn, position: Lsn) {
        // The oldest samples are kept, because a stream with a steady lag reaches only them.
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_back((moment, end_of_wal));
        while let Some((moment, _)) = self.samples.pop_front_if(|(_, end)| *end <= position) {
            self.reached = Some(moment);
        }
    }

    /// Returns whether the stream has not even reached the previous sample.
    pub(super) fn is_behind(&self) -> bool {
        self.samples.len() > 1
    }

    /// Returns for how long a row must have been due before it may be released.
    pub(super) fn lag(&self, now: Instant) -> Duration {
        self.reached.map_or(UNKNOWN, |reached| now.saturating_duration_since(reached + SHORTEST_WAIT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_last_sample_that_the_stream_has_reached() {
        let start = Instant::now();
        let mut time = StreamTime::default();
        let mut lag_at = |second, end_of_wal, position| {
            let now = start + Duration::from_secs(second);
            time.update(now, Lsn(end_of_wal), Lsn(position));
            time.lag(now).as_secs()
        };
        assert_eq!(lag_at(0, 10, 5), UNKNOWN.as_secs());
        assert_eq!([lag_at(1, 20, 10), lag_at(9, 30, 15), lag_at(10, 40, 25), lag_at(11, 40, 40)], [0, 7, 7, 0]);
    }
}
