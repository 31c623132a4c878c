//! Waiting for a state. This is the only file of the end-to-end tests that sleeps.
//!
//! The `patience` of a wait is measured by an [`IdleOnlyStopwatch`], so a wait fails when progress has stopped, and not
//! because the relay or a server is still working. Every duration that the kit takes for a wait has this meaning.

use std::thread;
use std::time::{Duration, Instant};

use super::clock::IdleOnlyStopwatch;

/// The pause between two polls is short at first and grows with the wait, because a poll may cost a connection.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LAST_PAUSE: Duration = Duration::from_millis(250);

/// Ends a wait during which something keeps working without ever reaching the state, such as a process that spins.
const LIVELOCK_AFTER: Duration = Duration::from_secs(15 * 60);

/// Waits until `condition` holds.
#[track_caller]
pub fn wait_for(patience: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    wait_some(patience, what, || condition().then_some(()));
}

/// Waits until `poll` returns a value.
#[track_caller]
pub fn wait_some<T>(patience: Duration, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let (began, idle) = (Instant::now(), IdleOnlyStopwatch::start());
    loop {
        // The clocks are read before the poll, so that a wait always polls once more after its patience has run out.
        let (waited, was_idle) = (began.elapsed(), idle.elapsed());
        if let Some(value) = poll() {
            return value;
        }
        assert!(
            was_idle < patience,
            "waited {waited:.0?} for {what}, and nothing was working for {was_idle:?} of that"
        );
        assert!(waited < LIVELOCK_AFTER, "waited {waited:.0?} for {what}, while something kept working");
        thread::sleep((waited / 20).clamp(FIRST_PAUSE, LAST_PAUSE));
    }
}

/// Waits until `count` reaches `target`. The patience begins again whenever the count grows.
#[track_caller]
pub fn wait_count(patience: Duration, what: &str, target: u64, mut count: impl FnMut() -> u64) {
    let mut highest = count();
    while highest < target {
        let what = format!("{target} {what}, of which there are {highest}");
        highest = wait_some(patience, &what, || {
            thread::sleep(2 * FIRST_PAUSE);
            Some(count()).filter(|now| *now > highest)
        });
    }
}

/// Checks `invariant` repeatedly for `duration` of real time. This is for a fault that must outlast one of the
/// product's timers, and for something that must not happen when such a timer expires.
#[track_caller]
pub fn hold(duration: Duration, what: &str, mut invariant: impl FnMut() -> bool) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        assert!(invariant(), "no longer true: {what}");
        thread::sleep(LAST_PAUSE.min(duration / 10));
    }
}

/// Sleeps until `moment`. This sets the rate of a load generator, and must not be used to wait for a result.
pub fn pace(moment: Instant) {
    thread::sleep(moment.saturating_duration_since(Instant::now()));
}

pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
