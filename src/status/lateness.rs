//! Counts the events that arrive late, and notices when Kafka acknowledges nothing. A punctual event costs one
//! comparison.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// An event is late if it takes longer to reach Kafka. The recording rules for punctual events have the same limit.
pub const LATE_AFTER: Duration = Duration::from_secs(5);

/// Some events that have arrived late.
#[derive(Clone, Copy, Debug)]
pub(super) struct LateEvents {
    pub count: u64,
    pub worst_delay: Duration,
    pub first_commit: SystemTime,
}

impl LateEvents {
    pub(super) fn and(self, other: LateEvents) -> LateEvents {
        LateEvents {
            count: self.count + other.count,
            worst_delay: self.worst_delay.max(other.worst_delay),
            first_commit: self.first_commit.min(other.first_commit),
        }
    }
}

/// Collects the late events of a relay until they are taken.
#[derive(Default)]
pub(super) struct LateCounter {
    count: AtomicU64,
    worst_delay_ms: AtomicU64,
    /// The commit time of the event with the worst delay.
    commit_ms: AtomicU64,
}

impl LateCounter {
    pub(super) fn observe(&self, latency: Duration, events: u64) {
        if latency <= LATE_AFTER {
            return;
        }
        let delay_ms = latency.as_millis() as u64;
        if delay_ms > self.worst_delay_ms.load(Relaxed) {
            self.commit_ms.store(unix_ms(SystemTime::now()).saturating_sub(delay_ms), Relaxed);
            self.worst_delay_ms.store(delay_ms, Relaxed);
        }
        self.count.fetch_add(events, Relaxed);
    }

    pub(super) fn worst_delay(&self) -> Duration {
        Duration::from_millis(self.worst_delay_ms.load(Relaxed))
    }

    pub(super) fn take(&self) -> Option<LateEvents> {
        let count = self.count.swap(0, Relaxed);
        if count == 0 {
            return None;
        }
        let worst_delay = Duration::from_millis(self.worst_delay_ms.swap(0, Relaxed));
        Some(LateEvents { count, worst_delay, first_commit: from_unix_ms(self.commit_ms.load(Relaxed)) })
    }
}

/// A period in which records waited in the producer, and Kafka acknowledged none. A record gets its timestamp when the
/// producer accepts it, so only this period shows that it has arrived later. The checkpoint's notes store this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    pub from_ms: u64,
    pub until_ms: u64,
}

impl Silence {
    pub(super) fn end(self) -> SystemTime {
        from_unix_ms(self.until_ms)
    }

    pub(super) fn length(self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(self.from_ms))
    }

    /// Returns the earliest time at which a relay can have seen a record with this timestamp arrive.
    pub(crate) fn arrival_ms(silences: &[Silence], timestamp_ms: i64) -> i64 {
        let periods = silences.iter().map(|it| it.from_ms.cast_signed()..it.until_ms.cast_signed());
        periods.filter(|period| period.contains(&timestamp_ms)).map(|period| period.end).max().unwrap_or(timestamp_ms)
    }

    /// Adds this period to a list, or extends the entry that has the same end. The list keeps the latest ones.
    pub(crate) fn add_to(self, silences: &mut Vec<Silence>) {
        const SILENCES_MAX: usize = 16;
        if let Some(same) = silences.iter_mut().find(|it| it.until_ms == self.until_ms) {
            same.from_ms = same.from_ms.min(self.from_ms);
            return;
        }
        if silences.len() >= SILENCES_MAX {
            silences.remove(0);
        }
        silences.push(self);
    }
}

/// Tells a [`Silence`] from a pause in which there was nothing to send.
pub(crate) struct SilenceWatch {
    acknowledged_at: SystemTime,
    /// The latest long pause between two acknowledgements.
    pause: Option<Silence>,
}

impl SilenceWatch {
    pub(crate) fn new() -> SilenceWatch {
        SilenceWatch { acknowledged_at: SystemTime::UNIX_EPOCH, pause: None }
    }

    /// Notes some acknowledgements, of which the slowest took `longest`. Returns the part of the latest pause for which
    /// that record has waited, if it is long.
    pub(crate) fn observe(&mut self, now: SystemTime, longest: Duration) -> Option<Silence> {
        let previous = std::mem::replace(&mut self.acknowledged_at, now);
        if now > previous + LATE_AFTER {
            self.pause = Some(Silence { from_ms: unix_ms(previous), until_ms: unix_ms(now) });
        }
        if longest <= LATE_AFTER {
            return None;
        }
        // The record's timestamp can be a little older, because the two times are taken at different moments.
        let sent_ms = unix_ms(now).saturating_sub((longest + Duration::from_millis(500)).as_millis() as u64);
        let pause = self.pause?;
        let silence = Silence { from_ms: pause.from_ms.max(sent_ms), ..pause };
        if silence.length() > LATE_AFTER { Some(silence) } else { None }
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn from_unix_ms(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_a_silence_only_while_a_record_waits() {
        let (mut watch, mut silences) = (SilenceWatch::new(), Vec::new());
        // The relay is idle twice. After the outage, a young record is acknowledged before two older ones.
        for (second, latency) in [(100, 0), (200, 0), (400, 1), (401, 21), (402, 62), (403, 0)] {
            let silence = watch.observe(from_unix_ms(second * 1000), Duration::from_secs(latency));
            silence.into_iter().for_each(|silence| silence.add_to(&mut silences));
        }
        assert_eq!(silences, [Silence { from_ms: 339_500, until_ms: 400_000 }]);
        let arrivals = [300_000, 350_000, 402_000].map(|timestamp| Silence::arrival_ms(&silences, timestamp));
        assert_eq!(arrivals, [300_000, 400_000, 402_000]);
    }
}
