//! Serves the requests of a test on a Unix socket. Each connection carries one request, and closing it withdraws the
//! request. A process that does not listen, such as the simulation, keeps no state here.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::Work;

/// The variable with the path of the socket. It lacks walpost's prefix, so that every other build ignores it.
const PATH_VARIABLE: &str = "RELAY_TEST_SOCKET";
/// The watches read the end of the WAL, which the following checkpoint must reach. The first checkpoint proposes a
/// horizon, and the second one stores it.
const HORIZON: [Work; 4] = [Work::Watches, Work::Checkpoint, Work::Watches, Work::Checkpoint];
const NUDGE_EVERY: Duration = Duration::from_millis(10);

static STATE: OnceLock<watch::Sender<State>> = OnceLock::new();

#[derive(Default)]
struct State {
    jobs: BTreeMap<u64, (Work, Progress)>,
    held_points: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Progress {
    Idle,
    Requested,
    Working,
}

impl State {
    fn is_settling(&self, work: Work) -> bool {
        self.jobs.values().any(|job| job.0 == work && job.1 != Progress::Idle)
    }
}

fn change(edit: impl FnOnce(&mut State)) {
    if let Some(state) = STATE.get() {
        state.send_modify(edit);
    }
}

async fn until(condition: impl FnMut(&State) -> bool) {
    let Some(state) = STATE.get() else { return pending().await };
    let _ = state.subscribe().wait_for(condition).await;
}

/// Opens the socket, if the environment names one.
pub(crate) fn listen() {
    let Some(path) = std::env::var_os(PATH_VARIABLE) else { return };
    let Ok(listener) = UnixListener::bind(path) else { return tracing::warn!("the test channel cannot be opened") };
    STATE.get_or_init(watch::Sender::default);
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(serve(connection));
        }
    });
}

async fn serve(connection: UnixStream) -> io::Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let (requests, mut answers) = connection.into_split();
    let mut requests = BufReader::new(requests).lines();
    let request = requests.next_line().await?.unwrap_or_default();
    if let Some(point) = request.strip_prefix("hold ") {
        change(|state| state.held_points.push(point.to_owned()));
        let _ = answers.write_all(b"done\n").await;
        let _ = requests.next_line().await;
        change(|state| state.held_points.retain(|held| held != point));
        return Ok(());
    }
    let stages = match request.as_str() {
        "settle" => [&[Work::Watches, Work::Scheduler, Work::Retries], &HORIZON[..], &[Work::Cleanup]].concat(),
        "settle horizon" => HORIZON.to_vec(),
        _ => return answers.write_all(b"unknown request\n").await,
    };
    let _turn = ONE_AT_A_TIME.lock().await;
    tokio::select! {
        _ = requests.next_line() => {}
        _ = settle(stages, answers) => {}
    }
    change(|state| state.jobs.values_mut().for_each(|job| job.1 = Progress::Idle));
    Ok(())
}

async fn settle(stages: Vec<Work>, mut answers: OwnedWriteHalf) -> io::Result<()> {
    for work in stages {
        change(|state| {
            let jobs = state.jobs.values_mut().filter(|job| job.0 == work);
            jobs.for_each(|job| job.1 = Progress::Requested);
        });
        until(|state| !state.is_settling(work)).await;
    }
    answers.write_all(b"done\n").await
}

/// Returns whether a test is waiting for this work, so that its timers count as expired.
pub(crate) fn is_settling(work: Work) -> bool {
    STATE.get().is_some_and(|state| state.borrow().is_settling(work))
}

/// Wakes the session's loop while a test is waiting for its work. This is cancel-safe.
pub(crate) async fn nudged() {
    until(|state| state.is_settling(Work::Retries) || state.is_settling(Work::Checkpoint)).await;
    sleep(NUDGE_EVERY).await;
}

/// Waits for as long as a test holds the relay at this point.
pub(crate) async fn hold_point(name: &str) {
    if STATE.get().is_some() {
        until(|state| state.held_points.iter().all(|held| held != name)).await;
    }
}

/// A job that runs on a timer. A request is answered when every job of its kind has finished it or has ended.
pub(crate) struct TimedJob(u64);

impl TimedJob {
    pub(crate) fn new(work: Work) -> TimedJob {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        change(|state| _ = state.jobs.insert(id, (work, Progress::Idle)));
        TimedJob(id)
    }

    /// Finishes the request that was taken before, and returns whether there is a new one. Call it between two rounds.
    pub(crate) fn take_request(&self) -> bool {
        self.advance(Progress::Working, Progress::Idle);
        self.advance(Progress::Requested, Progress::Working)
    }

    /// Like [`TimedJob::take_request`], but waits for the new request. This is cancel-safe.
    pub(crate) async fn requested(&self) {
        while !self.take_request() {
            until(|state| state.jobs.get(&self.0).is_some_and(|job| job.1 == Progress::Requested)).await;
        }
    }

    /// Finishes a request without taking it first.
    pub(crate) fn finish(&self) {
        self.advance(Progress::Requested, Progress::Idle);
    }

    /// Exempts the job from all further requests.
    pub(crate) fn end(&self) {
        change(|state| _ = state.jobs.remove(&self.0));
    }

    fn advance(&self, from: Progress, to: Progress) -> bool {
        let Some(state) = STATE.get() else { return false };
        state.send_if_modified(|state| {
            let Some(job) = state.jobs.get_mut(&self.0).filter(|job| job.1 == from) else { return false };
            job.1 = to;
            true
        })
    }
}

impl Drop for TimedJob {
    fn drop(&mut self) {
        self.end();
    }
}
