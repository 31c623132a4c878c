//! Each read of the socket wakes the walsender, so during a backlog short pauses between reads pay off. Pure.

use std::time::Duration;

use tokio::time::Instant;

const PAUSE: Duration = Duration::from_millis(2);
/// A read of this size needs no pause after it: the walsender is ahead.
const LARGE_READ: usize = 64 * 1024;
/// This many bytes within [`BACKLOG_WITHIN`] are a backlog.
const BACKLOG_BYTES: usize = 64 * 1024;
const BACKLOG_WITHIN: Duration = Duration::from_millis(5);
/// So is what the server sends this long after its commit, however slowly it arrives: an overloaded server would lose even
/// more time to our reads.
const BEHIND: Duration = Duration::from_millis(20);
/// Latency is already lost then, and larger batches help to catch up.
const LATE_PAUSE: Duration = Duration::from_millis(5);

/// Decides when the socket is read next.
pub(super) struct ReadCoalescer {
    since: Instant,
    bytes: usize,
    /// The last read was small, and is not decoded yet.
    small: bool,
    pub(super) paused_until: Option<Instant>,
}

impl ReadCoalescer {
    pub(super) fn new(now: Instant) -> ReadCoalescer {
        ReadCoalescer { since: now, bytes: 0, small: false, paused_until: None }
    }

    pub(super) fn on_read(&mut self, bytes: usize, now: Instant) {
        if now - self.since > BACKLOG_WITHIN {
            self.since = now;
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.small = bytes < LARGE_READ;
        if self.bytes > BACKLOG_BYTES && self.small {
            self.paused_until = Some(now + PAUSE);
            self.bytes = 0;
            self.since = now;
        }
    }

    /// Everything that was read is decoded. The last frame was sent `lag` after its commit.
    pub(super) fn on_decoded(&mut self, lag: Option<Duration>, now: Instant) {
        if std::mem::take(&mut self.small) && lag.is_some_and(|lag| lag > BEHIND) {
            self.paused_until = Some(now + LATE_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_rows_are_coalesced_however_slowly_they_arrive() {
        let now = Instant::now();
        let pauses = |bytes: usize, lag: Duration| {
            let mut coalescer = ReadCoalescer::new(now);
            coalescer.on_read(bytes, now);
            coalescer.on_decoded(Some(lag), now);
            coalescer.paused_until.is_some()
        };
        assert!(pauses(400, BEHIND * 2));
        assert!(!pauses(400, BEHIND / 2) && !pauses(LARGE_READ, BEHIND * 2));
        // Nothing was read since: an idle stream is read at once.
        let mut coalescer = ReadCoalescer::new(now);
        coalescer.on_decoded(Some(BEHIND * 2), now);
        assert_eq!(coalescer.paused_until, None);
    }
}
