//! Deletes old rows beside a relay that cannot prune, with the same batches and pauses as walpost.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::spec::{Peer, Spec};
use kit::{Sql, pace};

const BATCH_ROWS: i64 = 5_000;
const BATCH_PAUSE: Duration = Duration::from_millis(100);
const PASS_EVERY: Duration = Duration::from_secs(60);

pub struct PruningJob {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl PruningJob {
    /// Starts the job, if the measurement needs one.
    pub fn start(url: &str, spec: &Spec) -> Option<PruningJob> {
        let age = spec.prune_after.filter(|_| !spec.peer.is_walpost())?;
        let (url, peer) = (url.to_owned(), spec.peer);
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let sql = Sql::connect(&url);
            let (mut last_id, mut pause) = (0, PASS_EVERY);
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let end = last_id + BATCH_ROWS;
                last_id = delete_batch(&sql, peer, last_id, age);
                pause = if last_id == end { BATCH_PAUSE } else { PASS_EVERY };
            }
        });
        Some(PruningJob { stop, thread })
    }

    pub fn finish(self) {
        drop(self.stop);
        self.thread.join().expect("a pruning job without errors");
    }
}

/// Deletes all published rows in one pass.
pub fn delete_all(sql: &Sql, peer: Peer) {
    let mut last_id = 0;
    while delete_batch(sql, peer, last_id, 0) == last_id + BATCH_ROWS {
        last_id += BATCH_ROWS;
        pace(Instant::now() + BATCH_PAUSE);
    }
}

/// Deletes the published rows among the next ids that are old enough. Returns the last deleted id, or else `last_id`.
fn delete_batch(sql: &Sql, peer: Peer, last_id: i64, age_s: u64) -> i64 {
    let is_published = if peer.polls() { "published_at is not null" } else { "true" };
    sql.number(&format!(
        "with deleted as (delete from {} where id > {last_id} and id <= {} and {is_published} \
         and created_at < now() - interval '{age_s} s' returning id) \
         select coalesce(max(id), {last_id}) from deleted",
        peer.table(),
        last_id + BATCH_ROWS
    ))
}
