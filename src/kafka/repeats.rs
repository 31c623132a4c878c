//! Recognizes connection errors that repeat. This module does no I/O.
//!
//! librdkafka suppresses repeated errors for each broker, but it forgets its brokers whenever all of them are down.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const REMEMBERED_FOR: Duration = Duration::from_secs(30);
const REMEMBERED_MAX: usize = 100;

/// The texts that were first seen within the last 30 seconds.
#[derive(Default)]
pub(crate) struct RepeatFilter(VecDeque<(Instant, String)>);

impl RepeatFilter {
    /// Returns whether the text is new, and remembers it if so.
    pub(crate) fn admit(&mut self, text: &str, now: Instant) -> bool {
        self.0.retain(|(seen_at, _)| now < *seen_at + REMEMBERED_FOR);
        let is_new = self.0.iter().all(|(_, seen)| seen != text);
        if is_new {
            self.0.truncate(REMEMBERED_MAX - 1);
            self.0.push_front((now, text.to_owned()));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_errors_are_admitted_once_in_each_period() {
        let mut filter = RepeatFilter::default();
        let now = Instant::now();
        assert_eq!(["a", "b", "a", "b"].map(|text| filter.admit(text, now)), [true, true, false, false]);
        assert!(filter.admit("a", now + REMEMBERED_FOR));
    }
}
