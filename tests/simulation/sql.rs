//! Simulates SQL connections, whose statements take time and can outlive their client.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::world::{PostgresStatus, SharedWorld, WorldState};

/// This matches the time limit of the real statements.
const STATEMENT_WITHIN: Duration = Duration::from_secs(10);

/// An SQL connection. It does not survive a restart of the server.
pub struct SqlConnection {
    world: SharedWorld,
    /// The number of the server's restarts so far. A running statement keeps the backend, and thus its lock, alive.
    backend: Arc<u32>,
}

impl SqlConnection {
    pub fn open(world: &SharedWorld) -> SqlConnection {
        SqlConnection { world: world.clone(), backend: Arc::new(world.lock().postgres.restarts) }
    }

    pub fn is_open(&self) -> bool {
        *self.world.server.borrow() == PostgresStatus::Up && self.world.lock().postgres.restarts == *self.backend
    }

    /// Waits until the server has ended the connection, and returns the server's status at that time.
    pub async fn closed(&self) -> PostgresStatus {
        let mut server = self.world.server.subscribe();
        while self.is_open() {
            server.changed().await.expect("the world outlives its connections");
        }
        *server.borrow()
    }

    /// Takes the advisory lock of recoveries, unless another backend has it.
    pub fn lock_recovery(&self) -> bool {
        let lock = &mut self.world.lock().postgres.recovery_lock;
        let is_free = lock.strong_count() == 0;
        if is_free {
            *lock = Arc::downgrade(&self.backend);
        }
        is_free
    }

    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce(&mut WorldState) -> T + Send + 'static) -> Option<T> {
        let backend = self.backend.clone();
        statement(&self.world, move |state| (state.postgres.restarts == *backend).then(|| work(state))).await?
    }
}

/// Runs a statement on the server, which executes it even if the client has stopped waiting. Returns `None` if no
/// response arrives in time.
async fn statement<T: Send + 'static>(
    world: &SharedWorld,
    work: impl FnOnce(&mut WorldState) -> T + Send + 'static,
) -> Option<T> {
    let (done, answer) = oneshot::channel();
    let mut server = world.server.subscribe();
    let there = world.clone();
    let (takes, blocked_until) = {
        let mut state = world.lock();
        let range = if state.faults_stopped { 0..=5 } else { state.plan.sql_delay.clone() };
        (state.rng.delay(range), state.postgres.blocked_until)
    };
    tokio::spawn(async move {
        let at = (Instant::now() + takes).max(blocked_until);
        tokio::select! {
            biased;
            // A shutdown or crash aborts the running statements.
            _ = server.wait_for(|server| *server != PostgresStatus::Up) => {}
            () = tokio::time::sleep_until(at) => {
                let result = work(&mut there.lock());
                there.log_grown.notify_waiters();
                let _ = done.send(result);
            }
        }
    });
    timeout(STATEMENT_WITHIN, answer).await.ok()?.ok()
}
