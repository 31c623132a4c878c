//! A clock that does not depend on the speed of the machine.
//!
//! It advances only while the test and all processes that it started are idle: none of their threads is running,
//! waiting for a processor or waiting for the disk. Timers and deadlocks therefore count in full, and work does not
//! count at all. A slow or busy machine makes a test take longer, but does not make it fail.

use std::fs;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, Once};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::wait::pace;

const SAMPLE_EVERY: Duration = Duration::from_millis(400);

/// librdkafka's connection threads poll without sleeping while a broker does not respond. They do not count as working,
/// because they would stop the clock exactly when nothing progresses.
const SPINNING_THREAD: &str = "(rdk:broker";

/// The times of the samples that found nothing working.
static IDLE_SAMPLES: Mutex<Vec<SystemTime>> = Mutex::new(Vec::new());

/// Servers that this test uses, but that another test's process may have started.
static SHARED_SERVERS: Mutex<Vec<i32>> = Mutex::new(Vec::new());

/// A timer for the timeouts of waits. It advances only while the test and all of its processes are idle, so a slow
/// machine does not make a wait fail.
#[derive(Clone, Copy)]
pub struct IdleOnlyStopwatch {
    started_at: usize,
}

impl IdleOnlyStopwatch {
    pub fn start() -> IdleOnlyStopwatch {
        static SAMPLER: Once = Once::new();
        SAMPLER.call_once(|| drop(thread::Builder::new().name("idle clock".into()).spawn(sample).expect("a thread")));
        IdleOnlyStopwatch { started_at: idle_samples().len() }
    }

    pub fn elapsed(&self) -> Duration {
        SAMPLE_EVERY * (idle_samples().len() - self.started_at) as u32
    }
}

/// Returns how much of a past period the test and all of its processes were idle.
pub fn idle_time(period: Range<SystemTime>) -> Duration {
    SAMPLE_EVERY * idle_samples().iter().filter(|at| period.contains(*at)).count() as u32
}

fn idle_samples() -> MutexGuard<'static, Vec<SystemTime>> {
    IDLE_SAMPLES.lock().expect("no panic under this lock")
}

/// Counts the work of this process as the test's own from now on.
pub fn watch_shared_server(pid: i32) {
    SHARED_SERVERS.lock().expect("no panic under this lock").push(pid);
}

fn sample() {
    // SAFETY: gettid cannot fail.
    let sampler = unsafe { libc::gettid() };
    loop {
        pace(Instant::now() + SAMPLE_EVERY);
        let mut roots = SHARED_SERVERS.lock().expect("no panic under this lock").clone();
        roots.insert(0, std::process::id() as i32);
        if !roots.into_iter().any(|pid| is_working(pid, sampler)) {
            idle_samples().push(SystemTime::now());
        }
    }
}

/// Whether a thread of this process or of one of its descendants is working, other than the thread `except`.
fn is_working(pid: i32, except: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut threads = threads.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    threads.any(|thread| {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/task/{thread}/{file}")).unwrap_or_default();
        // The state follows the name, which is in parentheses and may contain any character.
        let is_busy = read("stat")
            .rsplit_once(") ")
            .is_some_and(|(name, rest)| rest.starts_with(['R', 'D']) && !name.contains(SPINNING_THREAD));
        // Of the programs that tests start, only the main thread has children.
        let has_children = thread == pid || pid == std::process::id() as i32;
        let child_works = |child: &str| child.parse().is_ok_and(|child| is_working(child, except));
        thread != except && is_busy || has_children && read("children").split_whitespace().any(child_works)
    })
}
