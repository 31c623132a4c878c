//! Deletes old rows beside a relay that cannot prune, with the same batches and pauses as walpost.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::spec::Spec;
use kit::Sql;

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
        let (url, table) = (url.to_owned(), spec.peer.table());
        let is_published = if spec.peer.polls() { "published_at is not null" } else { "true" };
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let sql = Sql::connect(&url);
            let (mut last_id, mut pause) = (0, PASS_EVERY);
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let end = last_id + BATCH_ROWS;
                last_id = sql.number(&format!(
                    "with deleted as (delete from {table} where id > {last_id} and id <= {end} and {is_published} \
                     and created_at < now() - interval '{age} s' returning id) \
                     select coalesce(max(id), {last_id}) from deleted"
                ));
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
