//! Simulates the relay's control connection, the SQL session that accompanies the replication stream. It commits
//! checkpoints with a delay, can be lost before or after a statement, and is the first to learn of a server shutdown.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use walpost::catalog::DatabaseIdentity;
use walpost::catalog::history;
use walpost::catalog::slot::SlotFacts;
use walpost::config::AutoRecover;
use walpost::relay::control::{ControlConnection, ControlConnectionEvent, ControlConnectionRequest};
use walpost::store::checkpoint::CheckpointOutcome;
use walpost::store::parked::RetryBatchResults;
use walpost::store::parked_queues::ParkedMessage;
use walpost::units::Lsn;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::visibility;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

/// These values match those of the real control connection.
const STATEMENT_WITHIN: Duration = Duration::from_secs(10);
const RECONNECT_AFTER: Duration = Duration::from_millis(500);

/// Starts the control connection for a session in `epoch` that streams the WAL of the database `streamed`.
pub fn start(world: &SharedWorld, holder: String, streamed: DatabaseIdentity, epoch: i64) -> ControlConnection {
    let server = world.server.subscribe();
    let world = world.clone();
    ControlConnection::over(move |all_requests, events| async move {
        let (others, requests) = unbounded_channel();
        let snapshots = serve_questions(world.clone(), streamed.timeline, all_requests, others, events.clone());
        let owes_note = world.lock().plan.failover.auto_recover != AutoRecover::Never;
        let worker = ControlWorker {
            world,
            holder,
            streamed,
            received_lsn: Lsn::INVALID,
            recorded: Lsn::INVALID,
            epoch,
            server,
            requests,
            events,
            wanted: None,
            todo: VecDeque::new(),
            uncertain: false,
            owes_note,
        };
        tokio::select! {
            biased;
            () = snapshots => {}
            () = worker.run() => {}
        }
    })
}

/// Answers the requests for snapshots, which have their own connection, and passes the others on.
async fn serve_questions(
    world: SharedWorld,
    timeline: Option<u32>,
    mut requests: UnboundedReceiver<ControlConnectionRequest>,
    others: UnboundedSender<ControlConnectionRequest>,
    events: UnboundedSender<ControlConnectionEvent>,
) {
    while let Some(request) = requests.recv().await {
        if let ControlConnectionRequest::Ask(question) = request {
            let (world, events) = (world.clone(), events.clone());
            tokio::spawn(async move {
                let _ = events.send(visibility::answer(&world, timeline, question).await);
            });
        } else {
            let _ = others.send(request);
        }
    }
}

/// The task behind a simulated control connection. It executes the session's requests, such as writing the checkpoint
/// or parking messages, against the simulated Postgres, and reconnects after a failure.
struct ControlWorker {
    world: SharedWorld,
    holder: String,
    streamed: DatabaseIdentity,
    received_lsn: Lsn,
    recorded: Lsn,
    epoch: i64,
    server: watch::Receiver<PostgresStatus>,
    requests: UnboundedReceiver<ControlConnectionRequest>,
    events: UnboundedSender<ControlConnectionEvent>,
    /// The checkpoint position that was requested but is not committed yet.
    wanted: Option<Lsn>,
    /// All other pending requests. They are retried after a reconnect.
    todo: VecDeque<PendingControlRequest>,
    /// Whether the response to a change of the parked table may have been lost.
    uncertain: bool,
    /// Whether the note for automatic recoveries is still to be written.
    owes_note: bool,
}

/// A pending request on the control connection. Unlike a `ControlConnectionRequest` it can be cloned, so it can be
/// retried.
#[derive(Clone)]
enum PendingControlRequest {
    CheckPublication,
    Park(Vec<Arc<ParkedMessage>>),
    FindResolved(Vec<String>),
    Settle(Arc<RetryBatchResults>),
    SignOff,
    ReserveSlot,
}

/// Why the control connection ended: its work is finished, or it was lost and must be reopened.
enum ControlConnectionEnd {
    Finished,
    Lost,
}

impl ControlWorker {
    async fn run(mut self) {
        while let ControlConnectionEnd::Lost = self.serve().await {
            if self.events.is_closed() {
                return;
            }
            if *self.server.borrow() == PostgresStatus::Stopping {
                self.send_event(ControlConnectionEvent::ServerStopping("terminating connection".to_owned()));
            }
            self.send_event(ControlConnectionEvent::Disconnected("the connection was lost".to_owned()));
            self.world.pass(RECONNECT_AFTER).await;
            // Each failed connection attempt reports its cause.
            loop {
                let server = *self.server.borrow_and_update();
                match server {
                    PostgresStatus::Up => break,
                    PostgresStatus::Stopping => {
                        self.send_event(ControlConnectionEvent::ServerStopping(
                            "the database system is shutting down".to_owned(),
                        ));
                    }
                    PostgresStatus::Down => {
                        self.send_event(ControlConnectionEvent::Disconnected("connection refused".to_owned()))
                    }
                }
                if self.server.changed().await.is_err() {
                    return;
                }
            }
            self.send_event(ControlConnectionEvent::Connected);
        }
    }

    fn send_event(&self, event: ControlConnectionEvent) {
        let _ = self.events.send(event);
    }

    async fn serve(&mut self) -> ControlConnectionEnd {
        while let Ok(request) = self.requests.try_recv() {
            self.take(request);
        }
        match self.is_same_server().await {
            Ok(true) => {}
            Ok(false) => {
                self.send_event(ControlConnectionEvent::CheckpointLost("another server".to_owned()));
                return ControlConnectionEnd::Finished;
            }
            Err(over) => return over,
        }
        if let Err(over) = self.run_pending().await {
            return over;
        }
        loop {
            let request = tokio::select! {
                biased;
                _ = self.server.wait_for(|server| *server != PostgresStatus::Up) => return ControlConnectionEnd::Lost,
                request = self.requests.recv() => request,
            };
            let Some(request) = request else { return ControlConnectionEnd::Finished };
            self.take(request);
            while let Ok(request) = self.requests.try_recv() {
                self.take(request);
            }
            if let Err(over) = self.run_pending().await {
                return over;
            }
        }
    }

    async fn is_same_server(&self) -> Result<bool, ControlConnectionEnd> {
        let look = |state: &mut WorldState| {
            (state.identity(), state.postgres.checkpoint.as_ref().map(|checkpoint| checkpoint.confirmed_lsn))
        };
        let (now, found) = self.commit(look).await?;
        Ok(history::is_streamed_wal(&self.streamed, &now, self.received_lsn, self.recorded, found))
    }

    fn take(&mut self, request: ControlConnectionRequest) {
        self.todo.push_back(match request {
            ControlConnectionRequest::Checkpoint(lsn) => {
                self.world.lock().postgres.asked_at.get_or_insert_with(Instant::now);
                self.wanted = Some(lsn);
                return;
            }
            ControlConnectionRequest::Received(lsn) => {
                self.received_lsn = self.received_lsn.max(lsn);
                let state = self.world.lock();
                if state.streaming.is_some() {
                    self.send_event(ControlConnectionEvent::Slot(Some(Box::new(SlotFacts {
                        active: true,
                        // With so little space, an overdue checkpoint is soon bypassed.
                        safe_wal_size: Some(2_000),
                        ..state.slot()
                    }))));
                }
                return;
            }
            ControlConnectionRequest::Park(new_messages) => {
                PendingControlRequest::Park(new_messages.into_iter().map(Arc::new).collect())
            }
            ControlConnectionRequest::CheckPublication => PendingControlRequest::CheckPublication,
            ControlConnectionRequest::FindResolved { skipped_topics } => {
                PendingControlRequest::FindResolved(skipped_topics)
            }
            ControlConnectionRequest::CountParked => {
                self.uncertain = true;
                return;
            }
            ControlConnectionRequest::Settle(outcome) => PendingControlRequest::Settle(Arc::new(outcome)),
            ControlConnectionRequest::Ask(_) => unreachable!("questions have their own connection"),
            ControlConnectionRequest::Identify(_) | ControlConnectionRequest::RecordAncestor(_) => {
                unreachable!("the simulated publication has only the outbox")
            }
            ControlConnectionRequest::SignOff => PendingControlRequest::SignOff,
            ControlConnectionRequest::ReserveSlot => PendingControlRequest::ReserveSlot,
        });
    }

    async fn run_pending(&mut self) -> Result<(), ControlConnectionEnd> {
        let epoch = self.epoch;
        if self.owes_note {
            self.commit(move |state| state.write_streaming_note(epoch)).await?;
            self.owes_note = false;
        }
        if let Some(lsn) = self.wanted {
            self.record(lsn).await?;
        }
        while let Some(task) = self.todo.front().cloned() {
            let event = match task {
                PendingControlRequest::SignOff => {
                    let holder = self.holder.clone();
                    let _ = statement(&self.world, move |state| state.sign(epoch, &holder, false)).await;
                    return Err(ControlConnectionEnd::Finished);
                }
                PendingControlRequest::ReserveSlot => {
                    self.commit(|_| ()).await?;
                    self.send_event(ControlConnectionEvent::SlotReserved);
                    return Err(ControlConnectionEnd::Finished);
                }
                PendingControlRequest::Park(new_messages) => {
                    let count = new_messages.len() as u64;
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let holder = self.holder.clone();
                    let parked = self.commit(move |state| state.park(&new_messages, epoch, &holder)).await?;
                    let Some((added, flushed)) = parked else {
                        self.send_event(ControlConnectionEvent::CheckpointLost("too late".to_owned()));
                        return Err(ControlConnectionEnd::Finished);
                    };
                    self.uncertain = before || added.messages < count;
                    ControlConnectionEvent::Parked { added, flushed }
                }
                PendingControlRequest::CheckPublication => {
                    self.commit(|_| ()).await?;
                    ControlConnectionEvent::PublicationUnchanged
                }
                PendingControlRequest::FindResolved(skipped) => {
                    let found = self.commit(move |state| state.parked.work(&skipped)).await?;
                    if !found.is_empty() {
                        let what: Vec<_> =
                            found.iter().map(|work| (work.message_id.clone(), work.resolution)).collect();
                        self.world.lock().note(|| format!("resolved parked messages: {what:?}"));
                    }
                    ControlConnectionEvent::Resolved(found)
                }
                PendingControlRequest::Settle(outcome) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (gone, empty) = self.commit(move |state| state.settle(&outcome)).await?;
                    self.uncertain = before;
                    ControlConnectionEvent::Settled { gone, empty }
                }
            };
            self.todo.pop_front();
            self.send_event(event);
        }
        if self.uncertain {
            let size = self.commit(|state| state.parked.size()).await?;
            self.uncertain = false;
            self.send_event(ControlConnectionEvent::ParkedSize(size));
        }
        Ok(())
    }

    async fn record(&mut self, lsn: Lsn) -> Result<(), ControlConnectionEnd> {
        let epoch = self.epoch;
        let recorded = self.commit(move |state| state.record(lsn, epoch)).await?;
        self.wanted = None;
        if matches!(recorded, CheckpointOutcome::Done) {
            self.recorded = lsn;
        }
        self.send_event(match recorded {
            CheckpointOutcome::Done => ControlConnectionEvent::Checkpointed(lsn),
            CheckpointOutcome::FingerprintChanged { .. } => {
                ControlConnectionEvent::PublicationChanged(walpost::diagnosis::Diagnosis {
                    reason: "the publication changed while rows were streamed".to_owned(),
                    remedy: "check for missing rows".to_owned(),
                })
            }
            CheckpointOutcome::Behind { recorded } => {
                ControlConnectionEvent::CheckpointLost(format!("another relay has recorded {recorded}"))
            }
            CheckpointOutcome::Superseded { epoch, .. } => {
                ControlConnectionEvent::CheckpointLost(format!("the checkpoint has epoch {epoch}"))
            }
            CheckpointOutcome::Gone => ControlConnectionEvent::CheckpointLost("the slot has no checkpoint".to_owned()),
        });
        Ok(())
    }

    /// Runs a statement. The connection may be lost before the statement runs, or after it commits but before the
    /// response arrives.
    async fn commit<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut WorldState) -> T + Send + 'static,
    ) -> Result<T, ControlConnectionEnd> {
        let (lost, before) = {
            let mut state = self.world.lock();
            let rate = state.plan.rates.control_connection_lost;
            (state.happens(rate), state.rng.percent(50))
        };
        if lost && before {
            return Err(ControlConnectionEnd::Lost);
        }
        let answer = statement(&self.world, work).await.ok_or(ControlConnectionEnd::Lost)?;
        if lost { Err(ControlConnectionEnd::Lost) } else { Ok(answer) }
    }
}

/// An SQL connection outside a session. It does not survive a restart of the server.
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
