//! Lets the tables share one SQL session. They take turns after each batch, so a large table does not delay the others.

use std::cell::Cell;

use tokio::sync::{Mutex, MutexGuard, Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::postgres::SqlSession;

/// At most this many tables keep their inspection in memory between passes.
const KEPT_INSPECTIONS: usize = 200;

/// At most this many tables are in the middle of a pass, during which each needs its inspection.
const CONCURRENT_PASSES: usize = 20;

/// The cleanup session. Only the holder of the [`Turn`] may run statements.
pub(super) struct SharedSession {
    pub session: SqlSession,
    /// The time at which the last turn began.
    pub progress: Cell<Instant>,
    pub kept_inspections: Semaphore,
    passes: Semaphore,
    queue: Mutex<()>,
}

impl SharedSession {
    pub(super) fn new(session: SqlSession) -> SharedSession {
        SharedSession {
            session,
            progress: Cell::new(Instant::now()),
            kept_inspections: Semaphore::new(KEPT_INSPECTIONS),
            passes: Semaphore::new(CONCURRENT_PASSES),
            queue: Mutex::new(()),
        }
    }

    pub(super) async fn turn(&self) -> Turn<'_> {
        let guard = Cell::new(Some(self.queue.lock().await));
        self.progress.set(Instant::now());
        Turn { shared: self, guard }
    }
}

/// The exclusive use of a [`SharedSession`].
pub(super) struct Turn<'a> {
    pub shared: &'a SharedSession,
    guard: Cell<Option<MutexGuard<'a, ()>>>,
}

impl Turn<'_> {
    pub(super) fn session(&self) -> &SqlSession {
        &self.shared.session
    }

    /// Waits until the table may begin a pass, which lasts until the result is dropped.
    pub(super) async fn begin_pass(&self) -> Option<SemaphorePermit<'_>> {
        let mut permit = self.shared.passes.try_acquire().ok();
        if permit.is_none() {
            self.pause(async { permit = self.shared.passes.acquire().await.ok() }).await;
        }
        permit
    }

    /// Leaves the session to the other tables, at least until `wait` has ended. No transaction may be open.
    pub(super) async fn pause(&self, wait: impl Future) {
        self.guard.set(None);
        wait.await;
        self.guard.set(self.shared.turn().await.guard.take());
    }
}

/// What the scheduler and the worker of one table tell each other.
#[derive(Default)]
pub(super) struct TableCall {
    /// Asks the worker for a pass.
    pub bell: Notify,
    /// Whether the worker needs the connection.
    pub is_working: Cell<bool>,
    /// Whether the table was dropped or renamed.
    pub is_gone: Cell<bool>,
}
