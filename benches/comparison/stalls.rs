//! What the machine itself takes away. A virtual core that its host gives to somebody else stands still, and with it
//! everything that a row passes through: no relay can be quicker than that, so each latency is shown beside it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const NAP: Duration = Duration::from_millis(1);

/// A thread on each core that naps and notes how much too late it wakes, ahead of every other process where it may be.
pub struct Stalls {
    since: Instant,
    ended: Arc<AtomicBool>,
    watches: Vec<JoinHandle<Vec<f64>>>,
}

impl Stalls {
    pub fn watch() -> Stalls {
        let ended = Arc::new(AtomicBool::new(false));
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let watch = |core| {
            let ended = ended.clone();
            thread::spawn(move || {
                stay_ahead_on(core);
                let mut late_ms = Vec::new();
                while !ended.load(Ordering::Relaxed) {
                    let from = Instant::now();
                    thread::sleep(NAP);
                    late_ms.push(from.elapsed().saturating_sub(NAP).as_secs_f64() * 1000.0);
                }
                late_ms
            })
        };
        Stalls { since: Instant::now(), watches: (0..cores).map(watch).collect(), ended }
    }

    /// How long, in milliseconds, the unluckiest hundredth of all moments waits at least for its core to go on.
    pub fn p99_ms(self) -> f64 {
        self.ended.store(true, Ordering::Relaxed);
        let cores = self.watches.len();
        let total_ms = self.since.elapsed().as_secs_f64() * 1000.0 * cores as f64;
        let late_ms: Vec<f64> =
            self.watches.into_iter().flat_map(|watch| watch.join().expect("a watch that ended well")).collect();
        // A moment within a stall of s waits longer than x with a chance of (s - x) / s.
        let waits_longer = |x: f64| late_ms.iter().map(|late| (late - x).max(0.0)).sum::<f64>() / total_ms;
        let (mut low, mut high) = (0.0, late_ms.iter().copied().fold(0.0, f64::max));
        while high - low > 0.01 {
            let middle = (low + high) / 2.0;
            if waits_longer(middle) > 0.01 { low = middle } else { high = middle }
        }
        high
    }
}

fn stay_ahead_on(core: usize) {
    // SAFETY: The call only reads `cores`, and affects only this thread.
    unsafe {
        let mut cores: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(core, &mut cores);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &cores);
    }
    take_priority();
}

/// Lets the calling thread run ahead of all ordinary ones. Without the privilege to do so, this has no effect.
pub fn take_priority() {
    // SAFETY: The call only reads its parameter, and affects only this thread.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &libc::sched_param { sched_priority: 1 }) };
}
