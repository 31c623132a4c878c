//! The control connection: an SQL session that stays open beside the stream, on a task of its own.
//!
//! It commits confirmed positions to `walpost.checkpoint`, watches the slot, and is the first to hear that the server
//! shuts down. Losing it never disturbs the stream: it reconnects automatically. Requests go in and events come out
//! through channels, so the relay's loop never waits for SQL.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::catalog::DatabaseIdentity;
use crate::catalog::fingerprint::difference;
use crate::catalog::synchronous::{self, SynchronousStandbys};
use crate::catalog::{self, history, slot};
use crate::diagnosis::{Diagnosis, ErrorText as _};
use crate::postgres::error::ErrorKind;
use crate::postgres::query::within;
use crate::postgres::{Connector, QueryError, Session};
use crate::store::checkpoint::{self, CheckpointOutcome, CheckpointWriter};
use crate::store::parked::{self, ParkedSize, ParkedStore, ResolvedMessage, RetryOutcome};
use crate::store::parking::{OrderingScope, ParkedMessage};
use crate::store::shard_layout;
use crate::units::Lsn;

/// Shows up in `pg_stat_activity`.
pub const APPLICATION_NAME: &str = "walpost control";
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// A connection that lasted for so long was a good one.
const STEADY_AFTER: Duration = Duration::from_secs(5);
const RECONNECT: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// A graceful stop waits no longer.
const SIGN_OFF_WITHIN: Duration = Duration::from_secs(3);

/// What the loop asks of the control connection.
pub enum ControlRequest {
    /// Commit the position; a later one overtakes one that waits.
    Checkpoint(Lsn),
    /// The stream has reached this position: a server that has less is not the one that is streamed from.
    Received(Lsn),
    /// Park these messages, in this order.
    Park(Vec<ParkedMessage>),
    /// Check whether the publication still matches the checkpoint.
    CheckPublication,
    /// Check for parked messages to retry or discard.
    FindResolved,
    /// Write down what has become of parked messages.
    Settle(RetryOutcome),
    /// Nothing is in flight any more; then the task ends.
    SignOff,
}

/// What the control connection reports.
#[derive(Debug)]
pub enum ControlEvent {
    /// This position is committed and may be confirmed.
    Checkpointed(Lsn),
    /// Nothing may be confirmed any more: rows may be missing from the stream.
    PublicationChanged(Diagnosis),
    /// The answer to [`ControlRequest::CheckPublication`] where nothing has changed.
    PublicationUnchanged,
    /// The checkpoint is gone, or belongs to another process now.
    CheckpointLost(String),
    /// The server is shutting down: it must not be made to wait.
    ServerStopping(String),
    /// The messages of the oldest [`ControlRequest::Park`] are committed, below `flushed`. What the table grew by: less where some
    /// were there already.
    Parked {
        added: ParkedSize,
        flushed: Lsn,
    },
    /// How much is parked, where an answer was lost: a statement that is carried out twice tells of less than it did.
    ParkedSize(ParkedSize),
    /// The answer to [`ControlRequest::FindResolved`].
    Resolved(Vec<ResolvedMessage>),
    /// The oldest [`ControlRequest::Settle`] is committed: what is gone, and which of its queues are empty.
    Settled {
        gone: ParkedSize,
        empty: Vec<OrderingScope>,
    },
    /// The slot as it is now; None: it is gone.
    Slot(Option<Box<slot::SlotFacts>>),
    /// Another division of the outbox has taken over: the slot has nothing to send that committed later.
    Closes(Lsn),
    /// Whom commits on this server wait for.
    Synchronous(SynchronousStandbys),
    /// The planner's estimate of the table's rows; None: never analysed.
    Rows(Option<f64>),
    Connected,
    Disconnected(String),
}

/// How positions are kept.
pub enum Checkpointing {
    /// In `walpost.checkpoint`.
    Enabled(CheckpointWriter),
    /// There is no such table: only the publication is checked.
    Disabled { publication: String, schema: String, table: String, fingerprint: String, version: u32 },
}

/// The loop's end of the task. The task ends when this is dropped.
pub struct ControlConnection {
    requests: mpsc::UnboundedSender<ControlRequest>,
    events: mpsc::UnboundedReceiver<ControlEvent>,
    task: JoinHandle<()>,
}

impl ControlConnection {
    /// Takes over an open session.
    pub fn start(
        connector: Connector,
        session: Session,
        slot: String,
        server: DatabaseIdentity,
        table_oid: u32,
        checkpointing: Checkpointing,
        store: Option<ParkedStore>,
    ) -> ControlConnection {
        ControlConnection::over(|requests, events| {
            let worker = ControlWorker {
                connector,
                slot,
                server,
                received: Lsn::INVALID,
                recorded: Lsn::INVALID,
                table_oid,
                checkpointing,
                store,
                requests,
                events,
                wanted: None,
                todo: VecDeque::new(),
                uncertain: false,
            };
            worker.run(session)
        })
    }

    /// With any worker at the other end; the simulation has its own.
    pub fn over<F>(
        worker: impl FnOnce(mpsc::UnboundedReceiver<ControlRequest>, mpsc::UnboundedSender<ControlEvent>) -> F,
    ) -> ControlConnection
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (requests, received) = mpsc::unbounded_channel();
        let (sender, events) = mpsc::unbounded_channel();
        ControlConnection { requests, events, task: tokio::spawn(worker(received, sender)) }
    }

    /// Sends a request; an [`ControlEvent`] answers.
    pub fn request(&self, request: ControlRequest) {
        // Without a task there is no session either.
        let _ = self.requests.send(request);
    }

    /// The next event. Cancel-safe. Waits for ever once the task is gone.
    pub async fn event(&mut self) -> ControlEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Notes in the checkpoint that this relay has nothing in flight any more, and ends.
    pub async fn sign_off(&mut self) {
        self.request(ControlRequest::SignOff);
        if timeout(SIGN_OFF_WITHIN, &mut self.task).await.is_err() {
            tracing::info!(
                "the checkpoint was not signed off in time; the next relay waits a few seconds before it produces"
            );
        }
    }
}

impl Drop for ControlConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct ControlWorker {
    connector: Connector,
    slot: String,
    /// Whose log is streamed.
    server: DatabaseIdentity,
    /// The furthest position that the stream has led to, and the last that was recorded.
    received: Lsn,
    recorded: Lsn,
    table_oid: u32,
    checkpointing: Checkpointing,
    /// None: nothing is parked.
    store: Option<ParkedStore>,
    requests: mpsc::UnboundedReceiver<ControlRequest>,
    events: mpsc::UnboundedSender<ControlEvent>,
    /// Requested and not committed.
    wanted: Option<Lsn>,
    /// The other requests, until they are carried out: they survive the connection.
    todo: VecDeque<ControlRequest>,
    /// A change of the table was requested, and its answer may have been lost.
    uncertain: bool,
}

/// Why a session is over.
enum ConnectionEnd {
    /// The task has nothing more to do.
    Finished,
    Lost {
        kind: ErrorKind,
        text: String,
    },
}

impl From<QueryError> for ConnectionEnd {
    fn from(error: QueryError) -> ConnectionEnd {
        // If the connection ended during a statement, the statement received the server's error.
        ConnectionEnd::Lost { kind: error.kind().unwrap_or(ErrorKind::Other), text: error.text() }
    }
}

impl ControlWorker {
    async fn run(mut self, mut session: Session) {
        let mut pause = RECONNECT.0;
        loop {
            let began = Instant::now();
            let Err(ConnectionEnd::Lost { kind, text }) = self.serve(session).await else { return };
            let terminated = kind == ErrorKind::ShuttingDown;
            if !terminated {
                self.emit(ControlEvent::Disconnected(text));
            }
            if began.elapsed() > STEADY_AFTER {
                pause = RECONNECT.0;
            } else if kind == ErrorKind::Other {
                // A statement that fails will fail again.
                back_off(&mut pause).await;
            }
            // Reconnecting at once distinguishes a server that shuts down from one that only ended this session.
            session = loop {
                let error = match self.connector.sql(APPLICATION_NAME).await {
                    Ok(session) => break session,
                    Err(error) => error,
                };
                // Of several hosts, the standbys still answer.
                let no_primary = matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::ReadOnly);
                let stopping = error.kind() == ErrorKind::ShuttingDown || terminated && no_primary;
                let event = if stopping { ControlEvent::ServerStopping } else { ControlEvent::Disconnected };
                self.emit(event(error.text()));
                back_off(&mut pause).await;
            };
            self.emit(ControlEvent::Connected);
        }
    }

    fn emit(&self, event: ControlEvent) {
        let _ = self.events.send(event);
    }

    async fn serve(&mut self, mut session: Session) -> Result<(), ConnectionEnd> {
        let mut watch = interval(WATCH_EVERY);
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let Checkpointing::Enabled(_) = &self.checkpointing {
            within(checkpoint::make_durable(&session)).await?;
        }
        self.enqueue(None);
        self.is_same_server(&session).await?;
        self.run_pending(&session).await?;
        loop {
            let outcome = tokio::select! {
                biased;
                closed = session.closed() => Err(ConnectionEnd::Lost { kind: closed.kind(), text: closed.to_string() }),
                request = self.requests.recv() => {
                    self.enqueue(Some(request.ok_or(ConnectionEnd::Finished)?));
                    self.run_pending(&session).await
                }
                _ = watch.tick() => self.poll(&session).await,
            };
            // A statement may fail because the connection did; then the connection's error says why.
            if matches!(outcome, Err(ConnectionEnd::Lost { kind, .. }) if kind != ErrorKind::ShuttingDown)
                && let Ok(closed) = timeout(Duration::from_millis(100), session.closed()).await
            {
                return Err(ConnectionEnd::Lost { kind: closed.kind(), text: closed.to_string() });
            }
            outcome?;
        }
    }

    /// See [`history::is_streamed_log`].
    async fn is_same_server(&self, session: &Session) -> Result<(), ConnectionEnd> {
        let now = within(catalog::identity(session)).await?;
        let record = match self.checkpointing {
            Checkpointing::Enabled(_) => within(checkpoint::read(session, &self.slot)).await?,
            Checkpointing::Disabled { .. } => None,
        };
        let found = record.map(|record| record.confirmed_lsn);
        if history::is_streamed_log(&self.server, &now, self.received, self.recorded, found) {
            return Ok(());
        }
        self.emit(ControlEvent::CheckpointLost(
            "the address leads to another server than the one that is streamed from, or to one that has lost some of its log"
                .to_owned(),
        ));
        Err(ConnectionEnd::Finished)
    }

    /// Takes `first` and all requests that wait in the channel.
    fn enqueue(&mut self, mut first: Option<ControlRequest>) {
        while let Some(request) = first.take().or_else(|| self.requests.try_recv().ok()) {
            match request {
                // The newest position covers all earlier ones.
                ControlRequest::Checkpoint(lsn) => self.wanted = Some(lsn),
                ControlRequest::Received(lsn) => self.received = self.received.max(lsn),
                request => self.todo.push_back(request),
            }
        }
    }

    /// Before anything is committed: where the relay counts as a standby, the commit would wait for a confirmation that waits for it.
    async fn poll_standbys(&self, session: &Session) -> Result<(), ConnectionEnd> {
        self.emit(ControlEvent::Synchronous(within(synchronous::standbys(session)).await?));
        Ok(())
    }

    async fn run_pending(&mut self, session: &Session) -> Result<(), ConnectionEnd> {
        self.poll_standbys(session).await?;
        if let Some(lsn) = self.wanted {
            self.write_checkpoint(session, lsn).await?;
        }
        while let Some(request) = self.todo.front() {
            let event = match (request, &self.store) {
                (ControlRequest::SignOff, _) => {
                    if let Checkpointing::Enabled(recorder) = &self.checkpointing
                        && let Err(error) = within(recorder.sign_off(session)).await
                    {
                        tracing::info!(error = error.text(), "the checkpoint could not be signed off");
                    }
                    return Err(ConnectionEnd::Finished);
                }
                (ControlRequest::Park(messages), Some(store)) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (added, flushed) = match within(store.park(session, messages)).await {
                        Err(error @ QueryError::Superseded(_)) => {
                            self.emit(ControlEvent::CheckpointLost(error.text()));
                            return Err(ConnectionEnd::Finished);
                        }
                        parked => parked?,
                    };
                    // A late statement of the previous session may have parked the others after this one counted.
                    self.uncertain = before || added.messages < messages.len() as u64;
                    ControlEvent::Parked { added, flushed }
                }
                (ControlRequest::CheckPublication, _) => {
                    self.changed(session).await?.unwrap_or(ControlEvent::PublicationUnchanged)
                }
                (ControlRequest::FindResolved, Some(store)) => {
                    ControlEvent::Resolved(within(store.resolved(session)).await?)
                }
                (ControlRequest::Settle(outcome), Some(store)) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (gone, empty) = within(store.settle(session, outcome)).await?;
                    self.uncertain = before;
                    ControlEvent::Settled { gone, empty }
                }
                // Without a store, nothing about parking is requested.
                _ => {
                    self.todo.pop_front();
                    continue;
                }
            };
            self.todo.pop_front();
            self.emit(event);
        }
        // Also where the requests are all carried out, and the connection was lost before this.
        if let (true, Some(store)) = (self.uncertain, &self.store) {
            let size = within(parked::size(session, &store.slot)).await?;
            self.uncertain = false;
            self.emit(ControlEvent::ParkedSize(size));
        }
        Ok(())
    }

    async fn write_checkpoint(&mut self, session: &Session, lsn: Lsn) -> Result<(), ConnectionEnd> {
        let event = match &self.checkpointing {
            Checkpointing::Enabled(recorder) => {
                let answer = within(recorder.record(session, lsn)).await?;
                if matches!(answer, CheckpointOutcome::Done) {
                    self.recorded = lsn;
                }
                self.event_for(session, answer, lsn).await
            }
            Checkpointing::Disabled { .. } => self.changed(session).await?.unwrap_or(ControlEvent::Checkpointed(lsn)),
        };
        self.wanted = None;
        self.emit(event);
        Ok(())
    }

    /// What an answer means to the loop.
    async fn event_for(&self, session: &Session, answer: CheckpointOutcome, lsn: Lsn) -> ControlEvent {
        match answer {
            CheckpointOutcome::Done => ControlEvent::Checkpointed(lsn),
            CheckpointOutcome::FingerprintChanged { recorded, now } => {
                if let Err(error) = within(checkpoint::mark_changed(session, &self.slot, &recorded)).await {
                    tracing::warn!(error = error.text(), "could not save that the publication was changed");
                }
                publication_changed(&recorded, &now)
            }
            CheckpointOutcome::Behind { recorded } => {
                ControlEvent::CheckpointLost(format!("another relay has recorded {recorded}, which is past {lsn}"))
            }
            CheckpointOutcome::Superseded { epoch, state } => {
                ControlEvent::CheckpointLost(format!("it has epoch {epoch} and state {state:?} now"))
            }
            CheckpointOutcome::Gone => ControlEvent::CheckpointLost("this slot has no checkpoint".to_owned()),
        }
    }

    /// Whether the checkpoint belongs to another process now, or the publication no longer matches it. None: neither.
    async fn changed(&self, session: &Session) -> Result<Option<ControlEvent>, ConnectionEnd> {
        match &self.checkpointing {
            Checkpointing::Enabled(recorder) => match within(recorder.look(session)).await? {
                CheckpointOutcome::Done => Ok(None),
                answer => Ok(Some(self.event_for(session, answer, self.recorded).await)),
            },
            Checkpointing::Disabled { publication, schema, table, fingerprint, version } => {
                let now = within(catalog::fingerprint(session, *version, publication, schema, table)).await?;
                Ok((now != *fingerprint).then(|| publication_changed(fingerprint, &now)))
            }
        }
    }

    async fn poll(&self, session: &Session) -> Result<(), ConnectionEnd> {
        self.poll_standbys(session).await?;
        // An idle relay writes no checkpoint for a minute, too long for a command that waits for it to notice a change.
        if let Some(event) = self.changed(session).await? {
            self.emit(event);
        }
        let facts = within(slot::facts(session, &self.slot)).await?;
        if facts.as_ref().is_some_and(|slot| slot.divisions)
            && let Some(at) = within(shard_layout::closes_at(session, &self.slot)).await?
        {
            self.emit(ControlEvent::Closes(at));
        }
        self.emit(ControlEvent::Slot(facts.map(Box::new)));
        let rows = within(catalog::estimated_rows(session, self.table_oid)).await?;
        self.emit(ControlEvent::Rows(rows));
        Ok(())
    }
}

async fn back_off(pause: &mut Duration) {
    sleep(*pause).await;
    *pause = (*pause * 2).min(RECONNECT.1);
}

fn publication_changed(recorded: &str, now: &str) -> ControlEvent {
    ControlEvent::PublicationChanged(Diagnosis {
        reason: format!("what is published was changed while rows were read: {}", difference(recorded, now)),
        remedy: PUBLICATION_CHANGED_REMEDY.to_owned(),
    })
}

/// What to do in the state `publication_changed`.
const PUBLICATION_CHANGED_REMEDY: &str = "see with `walpost doctor` whether the publication carries the table as it should; rows committed while it did not \
     are not in the stream; then `walpost recover` publishes them again from the table, or `walpost setup --accept-gap` \
     prints what may be missing and continues without them";
