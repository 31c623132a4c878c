//! The control session beside the stream, scripted: commits positions late, loses its connection before or after, and
//! hears first that the server goes.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use walpost::catalog::DatabaseIdentity;
use walpost::catalog::history;
use walpost::catalog::slot::SlotFacts;
use walpost::relay::control::{ControlConnection, ControlEvent, ControlRequest};
use walpost::store::checkpoint::CheckpointOutcome;
use walpost::store::parked::RetryOutcome;
use walpost::store::parked_queues::ParkedMessage;
use walpost::units::Lsn;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::world::{ServerState, Shared, State};

/// As in the real one.
const STATEMENT_WITHIN: Duration = Duration::from_secs(10);
const RECONNECT_AFTER: Duration = Duration::from_millis(500);

/// Starts one for a session in `epoch` that streams the log of `streamed`.
pub fn start(world: &Shared, holder: String, streamed: DatabaseIdentity, epoch: i64) -> ControlConnection {
    let server = world.server.subscribe();
    let world = world.clone();
    ControlConnection::over(move |orders, events| {
        let worker = ControlWorker {
            world,
            holder,
            streamed,
            told: Lsn::INVALID,
            recorded: Lsn::INVALID,
            epoch,
            server,
            orders,
            events,
            wanted: None,
            todo: VecDeque::new(),
            uncertain: false,
        };
        worker.run()
    })
}

struct ControlWorker {
    world: Shared,
    holder: String,
    streamed: DatabaseIdentity,
    told: Lsn,
    recorded: Lsn,
    epoch: i64,
    server: watch::Receiver<ServerState>,
    orders: UnboundedReceiver<ControlRequest>,
    events: UnboundedSender<ControlEvent>,
    /// Ordered and not committed.
    wanted: Option<Lsn>,
    /// The other orders, until they are carried out: they survive the connection.
    todo: VecDeque<ControlTask>,
    /// The answer to a change of the table may have been lost.
    uncertain: bool,
}

/// An order that a statement can own.
#[derive(Clone)]
enum ControlTask {
    CheckPublication,
    Park(Vec<Arc<ParkedMessage>>),
    FindResolved,
    Settle(Arc<RetryOutcome>),
    SignOff,
    ReserveSlot,
}

enum ConnectionEnd {
    Finished,
    Lost,
}

impl ControlWorker {
    async fn run(mut self) {
        while let ConnectionEnd::Lost = self.serve().await {
            if self.events.is_closed() {
                return;
            }
            if *self.server.borrow() == ServerState::Stopping {
                self.tell(ControlEvent::ServerStopping("terminating connection".to_owned()));
            }
            self.tell(ControlEvent::Disconnected("the connection was lost".to_owned()));
            self.world.pass(RECONNECT_AFTER).await;
            // Who is refused hears why.
            loop {
                let server = *self.server.borrow_and_update();
                match server {
                    ServerState::Up => break,
                    ServerState::Stopping => {
                        self.tell(ControlEvent::ServerStopping("the database system is shutting down".to_owned()));
                    }
                    ServerState::Down => self.tell(ControlEvent::Disconnected("connection refused".to_owned())),
                }
                if self.server.changed().await.is_err() {
                    return;
                }
            }
            self.tell(ControlEvent::Connected);
        }
    }

    fn tell(&self, event: ControlEvent) {
        let _ = self.events.send(event);
    }

    async fn serve(&mut self) -> ConnectionEnd {
        while let Ok(order) = self.orders.try_recv() {
            self.take(order);
        }
        match self.is_same_server().await {
            Ok(true) => {}
            Ok(false) => {
                self.tell(ControlEvent::CheckpointLost("another server".to_owned()));
                return ConnectionEnd::Finished;
            }
            Err(over) => return over,
        }
        if let Err(over) = self.run_pending().await {
            return over;
        }
        loop {
            let order = tokio::select! {
                biased;
                _ = self.server.wait_for(|server| *server != ServerState::Up) => return ConnectionEnd::Lost,
                order = self.orders.recv() => order,
            };
            let Some(order) = order else { return ConnectionEnd::Finished };
            self.take(order);
            while let Ok(order) = self.orders.try_recv() {
                self.take(order);
            }
            if let Err(over) = self.run_pending().await {
                return over;
            }
        }
    }

    async fn is_same_server(&self) -> Result<bool, ConnectionEnd> {
        let look =
            |state: &mut State| (state.identity(), state.postgres.record.as_ref().map(|record| record.confirmed_lsn));
        let (now, found) = self.commit(look).await?;
        Ok(history::is_streamed_wal(&self.streamed, &now, self.told, self.recorded, found))
    }

    fn take(&mut self, order: ControlRequest) {
        self.todo.push_back(match order {
            ControlRequest::Checkpoint(lsn) => {
                self.world.lock().postgres.asked_at.get_or_insert_with(Instant::now);
                self.wanted = Some(lsn);
                return;
            }
            ControlRequest::Received(lsn) => {
                self.told = self.told.max(lsn);
                let state = self.world.lock();
                if state.streaming.is_some() {
                    self.tell(ControlEvent::Slot(Some(Box::new(SlotFacts { active: true, ..state.slot() }))));
                }
                return;
            }
            ControlRequest::Park(asides) => ControlTask::Park(asides.into_iter().map(Arc::new).collect()),
            ControlRequest::CheckPublication => ControlTask::CheckPublication,
            ControlRequest::FindResolved => ControlTask::FindResolved,
            ControlRequest::CountParked => {
                self.uncertain = true;
                return;
            }
            ControlRequest::Settle(outcome) => ControlTask::Settle(Arc::new(outcome)),
            ControlRequest::SignOff => ControlTask::SignOff,
            ControlRequest::ReserveSlot => ControlTask::ReserveSlot,
        });
    }

    async fn run_pending(&mut self) -> Result<(), ConnectionEnd> {
        if let Some(lsn) = self.wanted {
            self.record(lsn).await?;
        }
        while let Some(task) = self.todo.front().cloned() {
            let epoch = self.epoch;
            let event = match task {
                ControlTask::SignOff => {
                    let holder = self.holder.clone();
                    let _ = statement(&self.world, move |state| state.sign(epoch, &holder, false)).await;
                    return Err(ConnectionEnd::Finished);
                }
                ControlTask::ReserveSlot => {
                    self.commit(|_| ()).await?;
                    self.tell(ControlEvent::SlotReserved);
                    return Err(ConnectionEnd::Finished);
                }
                ControlTask::Park(asides) => {
                    let count = asides.len() as u64;
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let holder = self.holder.clone();
                    let parked = self.commit(move |state| state.park(&asides, epoch, &holder)).await?;
                    let Some((added, flushed)) = parked else {
                        self.tell(ControlEvent::CheckpointLost("too late".to_owned()));
                        return Err(ConnectionEnd::Finished);
                    };
                    self.uncertain = before || added.messages < count;
                    ControlEvent::Parked { added, flushed }
                }
                ControlTask::CheckPublication => {
                    self.commit(|_| ()).await?;
                    ControlEvent::PublicationUnchanged
                }
                ControlTask::FindResolved => {
                    let found = self.commit(|state| state.parked.work()).await?;
                    if !found.is_empty() {
                        let what: Vec<_> =
                            found.iter().map(|work| (work.message_id.clone(), work.resolution)).collect();
                        self.world.lock().note(|| format!("work is found: {what:?}"));
                    }
                    ControlEvent::Resolved(found)
                }
                ControlTask::Settle(outcome) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (gone, empty) = self.commit(move |state| state.settle(&outcome)).await?;
                    self.uncertain = before;
                    ControlEvent::Settled { gone, empty }
                }
            };
            self.todo.pop_front();
            self.tell(event);
        }
        if self.uncertain {
            let size = self.commit(|state| state.parked.size()).await?;
            self.uncertain = false;
            self.tell(ControlEvent::ParkedSize(size));
        }
        Ok(())
    }

    async fn record(&mut self, lsn: Lsn) -> Result<(), ConnectionEnd> {
        let epoch = self.epoch;
        let recorded = self.commit(move |state| state.record(lsn, epoch)).await?;
        self.wanted = None;
        if matches!(recorded, CheckpointOutcome::Done) {
            self.recorded = lsn;
        }
        self.tell(match recorded {
            CheckpointOutcome::Done => ControlEvent::Checkpointed(lsn),
            CheckpointOutcome::FingerprintChanged { .. } => {
                ControlEvent::PublicationChanged(walpost::diagnosis::Diagnosis {
                    reason: "what is published was changed while rows were read".to_owned(),
                    remedy: "see what may be missing".to_owned(),
                })
            }
            CheckpointOutcome::Behind { recorded } => {
                ControlEvent::CheckpointLost(format!("another relay has recorded {recorded}"))
            }
            CheckpointOutcome::Superseded { epoch, .. } => {
                ControlEvent::CheckpointLost(format!("it is of epoch {epoch}"))
            }
            CheckpointOutcome::Gone => ControlEvent::CheckpointLost("there is no record of this slot".to_owned()),
        });
        Ok(())
    }

    /// A statement whose connection may be lost before it, or after it with its answer.
    async fn commit<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> Result<T, ConnectionEnd> {
        let (lost, before) = {
            let mut state = self.world.lock();
            let odds = state.plan.odds.record_lost;
            (state.happens(odds), state.rng.percent(50))
        };
        if lost && before {
            return Err(ConnectionEnd::Lost);
        }
        let answer = statement(&self.world, work).await.ok_or(ConnectionEnd::Lost)?;
        if lost { Err(ConnectionEnd::Lost) } else { Ok(answer) }
    }
}

/// Runs a statement on the server, where it goes on although nobody may wait for it any more. None: no answer in time.
pub async fn statement<T: Send + 'static>(
    world: &Shared,
    work: impl FnOnce(&mut State) -> T + Send + 'static,
) -> Option<T> {
    let (done, answer) = oneshot::channel();
    let mut server = world.server.subscribe();
    let there = world.clone();
    let (takes, blocked_until) = {
        let mut state = world.lock();
        let range = if state.calm { 0..=5 } else { state.plan.sql_delay.clone() };
        (state.rng.delay(range), state.postgres.blocked_until)
    };
    tokio::spawn(async move {
        let at = (Instant::now() + takes).max(blocked_until);
        tokio::select! {
            biased;
            // A server that goes takes its statements with it.
            _ = server.wait_for(|server| *server != ServerState::Up) => {}
            () = tokio::time::sleep_until(at) => {
                let result = work(&mut there.lock());
                there.log_grown.notify_waiters();
                let _ = done.send(result);
            }
        }
    });
    timeout(STATEMENT_WITHIN, answer).await.ok()?.ok()
}
