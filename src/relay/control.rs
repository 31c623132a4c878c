//! The control connection: an SQL session that stays open beside the stream, on a task of its own.
//!
//! It commits confirmed positions to `walpost.checkpoint`, watches the slot, and is the first to hear that the server
//! shuts down. Its death never disturbs the stream: it connects again by itself. Orders go in and events come out
//! through channels, so the relay's loop never waits for SQL.

use std::collections::VecDeque;
use std::error::Error;
use std::future::Future;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::catalog::Identity;
use crate::catalog::fingerprint::difference;
use crate::catalog::synchronous::{self, SynchronousStandbys};
use crate::catalog::{self, history, slot};
use crate::diagnosis::{Diagnosis, ErrorText as _};
use crate::postgres::error::ErrorKind;
use crate::postgres::statement::{Trouble, kind_in, within};
use crate::postgres::{Connector, QueryError, Session};
use crate::store::checkpoint::{self, Recorded, Recorder};
use crate::store::division;
use crate::store::parked::{self, ParkedSize, ParkedStore, ResolvedMessage, RetryOutcome};
use crate::store::parking::{OrderingScope, ParkedMessage};
use crate::units::Lsn;

/// Shows up in `pg_stat_activity`.
pub const APPLICATION_NAME: &str = "walpost control";
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// A connection that lasted for so long was a good one.
const STEADY_AFTER: Duration = Duration::from_secs(5);
const RECONNECT: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The last words at a shutdown.
const SIGN_OFF_WITHIN: Duration = Duration::from_secs(3);

/// What the loop wants of the control connection.
pub enum Request {
    /// Commit the position; a later one overtakes one that waits.
    Checkpoint(Lsn),
    /// The stream has led so far: a server that has less is not the one that is streamed from.
    Received(Lsn),
    /// Set these messages aside, in this order. Only where parking was agreed on at the start.
    Park(Vec<ParkedMessage>),
    /// Check whether what is published is still what is on record.
    CheckPublication,
    /// Check for parked messages that may be worked on.
    FindResolved,
    /// Write down what has become of parked messages.
    Settle(RetryOutcome),
    /// Nothing is under way any more; then the task ends.
    SignOff,
}

/// What the control connection has to say.
#[derive(Debug)]
pub enum Event {
    /// This position is committed and may be confirmed.
    Checkpointed(Lsn),
    /// Nothing may be confirmed any more: rows may be missing from the stream.
    PublicationChanged(Diagnosis),
    /// The answer to [`Request::CheckPublication`] where nothing has changed.
    PublicationUnchanged,
    /// The record is gone, or belongs to somebody else now.
    CheckpointLost(String),
    /// The server is shutting down: it must not be made to wait.
    ServerStopping(String),
    /// The messages of the oldest [`Request::Park`] are committed, below `flushed`. What the table grew by: less where some
    /// were there already.
    Parked {
        added: ParkedSize,
        flushed: Lsn,
    },
    /// How much is parked, where an answer was lost: a statement that is carried out twice tells of less than it did.
    ParkedSize(ParkedSize),
    /// The answer to [`Request::FindResolved`].
    Resolved(Vec<ResolvedMessage>),
    /// The oldest [`Request::Settle`] is committed: what is gone, and which of its queues are empty.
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
    Record(Recorder),
    /// Nowhere, because there is no such table: only the publication is looked at.
    Nowhere { publication: String, schema: String, table: String, fingerprint: String, version: u32 },
}

/// The loop's end of the task. The task ends when this is dropped.
pub struct Control {
    orders: mpsc::UnboundedSender<Request>,
    events: mpsc::UnboundedReceiver<Event>,
    task: JoinHandle<()>,
}

impl Control {
    /// Goes on with a session that is open already.
    pub fn start(
        connector: Connector,
        session: Session,
        slot: String,
        server: Identity,
        table_oid: u32,
        keeping: Checkpointing,
        lot: Option<ParkedStore>,
    ) -> Control {
        let (orders, inbox) = mpsc::unbounded_channel();
        let (outbox, events) = mpsc::unbounded_channel();
        let worker = Worker {
            connector,
            slot,
            server,
            told: Lsn::INVALID,
            recorded: Lsn::INVALID,
            table_oid,
            keeping,
            lot,
            inbox,
            outbox,
            wanted: None,
            todo: VecDeque::new(),
            uncertain: false,
        };
        Control { orders, events, task: tokio::spawn(worker.run(session)) }
    }

    /// With another worker at the other end, for trying the loop without a server.
    pub fn over<F>(worker: impl FnOnce(mpsc::UnboundedReceiver<Request>, mpsc::UnboundedSender<Event>) -> F) -> Control
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (orders, inbox) = mpsc::unbounded_channel();
        let (outbox, events) = mpsc::unbounded_channel();
        Control { orders, events, task: tokio::spawn(worker(inbox, outbox)) }
    }

    /// Gives an order; an [`Event`] answers.
    pub fn request(&self, order: Request) {
        // Without a task there is no session either.
        let _ = self.orders.send(order);
    }

    /// The next event. Cancel-safe. Waits for ever once the task is gone.
    pub async fn event(&mut self) -> Event {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Says in the record that this relay has nothing under way any more, and ends.
    pub async fn sign_off(&mut self) {
        self.request(Request::SignOff);
        if timeout(SIGN_OFF_WITHIN, &mut self.task).await.is_err() {
            tracing::info!(
                "the record was not signed off in time; the next relay waits a few seconds before it produces"
            );
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Worker {
    connector: Connector,
    slot: String,
    /// Whose log is streamed.
    server: Identity,
    /// The furthest position that the stream has led to, and the last that was recorded.
    told: Lsn,
    recorded: Lsn,
    table_oid: u32,
    keeping: Checkpointing,
    /// None: nothing is parked.
    lot: Option<ParkedStore>,
    inbox: mpsc::UnboundedReceiver<Request>,
    outbox: mpsc::UnboundedSender<Event>,
    /// Ordered and not committed.
    wanted: Option<Lsn>,
    /// The other orders, until they are carried out: they survive the connection.
    todo: VecDeque<Request>,
    /// A change of the table was ordered, and its answer may have been lost.
    uncertain: bool,
}

/// Why a session is over.
enum Over {
    /// Nobody listens any more, or all is said.
    Finished,
    Lost {
        kind: ErrorKind,
        text: String,
    },
}

impl Worker {
    async fn run(mut self, session: Session) {
        let mut session = Some(session);
        let mut pause = RECONNECT.0;
        // How the last connection ended, until the next one stands.
        let mut ended: Option<ErrorKind> = None;
        loop {
            let open = match session.take() {
                Some(session) => session,
                None => match self.connector.sql(APPLICATION_NAME).await {
                    Ok(session) => {
                        self.tell(Event::Connected);
                        session
                    }
                    Err(error) => {
                        // Of several hosts, the standbys still answer.
                        let no_primary = matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::ReadOnly);
                        let stopping = error.kind() == ErrorKind::ShuttingDown
                            || ended == Some(ErrorKind::ShuttingDown) && no_primary;
                        if stopping {
                            self.tell(Event::ServerStopping(error.text()));
                        } else {
                            self.tell(Event::Disconnected(error.text()));
                        }
                        if self.outbox.is_closed() {
                            return;
                        }
                        sleep(pause).await;
                        pause = (pause * 2).min(RECONNECT.1);
                        continue;
                    }
                },
            };
            let began = Instant::now();
            match self.serve(open).await {
                Over::Finished => return,
                // Connecting again at once tells a server that shuts down from one that only lost this session.
                Over::Lost { kind, text } => {
                    ended = Some(kind);
                    if kind != ErrorKind::ShuttingDown {
                        self.tell(Event::Disconnected(text));
                    }
                    if began.elapsed() > STEADY_AFTER {
                        pause = RECONNECT.0;
                    } else if kind == ErrorKind::Other {
                        // A statement that fails will fail again.
                        sleep(pause).await;
                        pause = (pause * 2).min(RECONNECT.1);
                    }
                }
            }
        }
    }

    fn tell(&self, event: Event) {
        let _ = self.outbox.send(event);
    }

    async fn serve(&mut self, mut session: Session) -> Over {
        let mut watch = interval(WATCH_EVERY);
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let Checkpointing::Record(_) = &self.keeping
            && let Err(trouble) = within(checkpoint::make_durable(&session)).await
        {
            return lost(trouble);
        }
        while let Ok(order) = self.inbox.try_recv() {
            self.take(order);
        }
        if let Err(over) = self.is_same_server(&session).await {
            return over;
        }
        if let Err(over) = self.run_pending(&session).await {
            return over;
        }
        loop {
            let outcome = tokio::select! {
                biased;
                closed = session.closed() => Err(Over::Lost { kind: closed.kind(), text: closed.to_string() }),
                order = self.inbox.recv() => self.obey(&session, order).await,
                _ = watch.tick() => self.look(&session).await,
            };
            if let Err(over) = outcome {
                // A statement may fail because the connection did; then its own end says why.
                return match (over, timeout(Duration::from_millis(100), session.closed()).await) {
                    (Over::Lost { kind, .. }, Ok(closed)) if kind != ErrorKind::ShuttingDown => {
                        Over::Lost { kind: closed.kind(), text: closed.to_string() }
                    }
                    (over, _) => over,
                };
            }
        }
    }

    /// See [`history::is_streamed_log`].
    async fn is_same_server(&self, session: &Session) -> Result<(), Over> {
        let now = within(catalog::identity(session)).await.map_err(lost)?;
        let record = match self.keeping {
            Checkpointing::Record(_) => within(checkpoint::read(session, &self.slot)).await.map_err(lost)?,
            Checkpointing::Nowhere { .. } => None,
        };
        let found = record.map(|record| record.confirmed_lsn);
        if history::is_streamed_log(&self.server, &now, self.told, self.recorded, found) {
            return Ok(());
        }
        self.tell(Event::CheckpointLost(
            "the address leads to another server than the one that is streamed from, or to one that has lost some of its log"
                .to_owned(),
        ));
        Err(Over::Finished)
    }

    async fn obey(&mut self, session: &Session, order: Option<Request>) -> Result<(), Over> {
        let Some(order) = order else { return Err(Over::Finished) };
        self.take(order);
        while let Ok(order) = self.inbox.try_recv() {
            self.take(order);
        }
        self.run_pending(session).await
    }

    fn take(&mut self, order: Request) {
        match order {
            // The newest position stands for all before it.
            Request::Checkpoint(lsn) => self.wanted = Some(lsn),
            Request::Received(lsn) => self.told = self.told.max(lsn),
            order => self.todo.push_back(order),
        }
    }

    /// Before anything is committed: where the relay counts as a standby, the commit would wait for a confirmation that waits for it.
    async fn look_at_standbys(&self, session: &Session) -> Result<(), Over> {
        self.tell(Event::Synchronous(within(synchronous::standbys(session)).await.map_err(lost)?));
        Ok(())
    }

    async fn run_pending(&mut self, session: &Session) -> Result<(), Over> {
        self.look_at_standbys(session).await?;
        if let Some(lsn) = self.wanted {
            self.record(session, lsn).await?;
        }
        while let Some(order) = self.todo.front() {
            let event = match (order, &self.lot) {
                (Request::SignOff, _) => {
                    if let Checkpointing::Record(recorder) = &self.keeping
                        && let Err(error) = within(recorder.sign_off(session)).await
                    {
                        tracing::info!(error = error.text(), "the record could not be signed off");
                    }
                    return Err(Over::Finished);
                }
                (Request::Park(asides), Some(lot)) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (added, flushed) = match within(lot.park(session, asides)).await {
                        Err(Trouble::Failed(error @ QueryError::Superseded(_))) => {
                            self.tell(Event::CheckpointLost(error.text()));
                            return Err(Over::Finished);
                        }
                        parked => parked.map_err(lost)?,
                    };
                    self.uncertain = before;
                    Event::Parked { added, flushed }
                }
                (Request::CheckPublication, _) => self.changed(session).await?.unwrap_or(Event::PublicationUnchanged),
                (Request::FindResolved, Some(lot)) => {
                    Event::Resolved(within(lot.resolved(session)).await.map_err(lost)?)
                }
                (Request::Settle(outcome), Some(lot)) => {
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (gone, empty) = within(lot.settle(session, outcome)).await.map_err(lost)?;
                    self.uncertain = before;
                    Event::Settled { gone, empty }
                }
                (
                    Request::Checkpoint(_)
                    | Request::Received(_)
                    | Request::Park(_)
                    | Request::FindResolved
                    | Request::Settle(_),
                    _,
                ) => {
                    self.todo.pop_front();
                    continue;
                }
            };
            self.todo.pop_front();
            self.tell(event);
        }
        // Also where the orders are all carried out, and the connection was lost before this.
        if let (true, Some(lot)) = (self.uncertain, &self.lot) {
            let size = within(parked::size(session, &lot.slot)).await.map_err(lost)?;
            self.uncertain = false;
            self.tell(Event::ParkedSize(size));
        }
        Ok(())
    }

    async fn record(&mut self, session: &Session, lsn: Lsn) -> Result<(), Over> {
        self.wanted = Some(lsn);
        let event = match &self.keeping {
            Checkpointing::Record(recorder) => {
                let answer = within(recorder.record(session, lsn)).await.map_err(lost)?;
                if matches!(answer, Recorded::Done) {
                    self.recorded = lsn;
                }
                self.recorded(session, answer, lsn).await
            }
            Checkpointing::Nowhere { .. } => self.changed(session).await?.unwrap_or(Event::Checkpointed(lsn)),
        };
        self.wanted = None;
        self.tell(event);
        Ok(())
    }

    /// What an answer means to the loop.
    async fn recorded(&self, session: &Session, answer: Recorded, lsn: Lsn) -> Event {
        match answer {
            Recorded::Done => Event::Checkpointed(lsn),
            Recorded::FingerprintChanged { recorded, now } => {
                if let Err(error) = within(checkpoint::mark_changed(session, &self.slot, &recorded)).await {
                    tracing::warn!(error = error.text(), "that the publication was changed could not be noted");
                }
                publication_changed(&recorded, &now)
            }
            Recorded::Behind { recorded } => {
                Event::CheckpointLost(format!("another relay has recorded {recorded}, which is past {lsn}"))
            }
            Recorded::Superseded { epoch, state } => {
                Event::CheckpointLost(format!("it is of epoch {epoch} and {state:?} now"))
            }
            Recorded::Gone => Event::CheckpointLost("there is no record of this slot".to_owned()),
        }
    }

    /// Whether the record is another's now, or what is published is not what it says. None: neither.
    async fn changed(&self, session: &Session) -> Result<Option<Event>, Over> {
        match &self.keeping {
            Checkpointing::Record(recorder) => match within(recorder.look(session)).await.map_err(lost)? {
                Recorded::Done => Ok(None),
                answer => Ok(Some(self.recorded(session, answer, self.recorded).await)),
            },
            Checkpointing::Nowhere { publication, schema, table, fingerprint, version } => {
                let now = within(catalog::fingerprint(session, *version, publication, schema, table)).await;
                let now = now.map_err(lost)?;
                Ok((now != *fingerprint).then(|| publication_changed(fingerprint, &now)))
            }
        }
    }

    async fn look(&self, session: &Session) -> Result<(), Over> {
        self.look_at_standbys(session).await?;
        // An idle relay records nothing for a minute, and who changes the publication or heals the slot waits for it.
        if let Some(event) = self.changed(session).await? {
            self.tell(event);
        }
        let facts = within(slot::facts(session, &self.slot)).await.map_err(lost)?;
        if facts.as_ref().is_some_and(|slot| slot.divisions)
            && let Some(at) = within(division::closes_at(session, &self.slot)).await.map_err(lost)?
        {
            self.tell(Event::Closes(at));
        }
        self.tell(Event::Slot(facts.map(Box::new)));
        let rows = within(catalog::estimated_rows(session, self.table_oid)).await.map_err(lost)?;
        self.tell(Event::Rows(rows));
        if self.outbox.is_closed() { Err(Over::Finished) } else { Ok(()) }
    }
}

fn publication_changed(recorded: &str, now: &str) -> Event {
    Event::PublicationChanged(Diagnosis {
        reason: format!("what is published was changed while rows were read: {}", difference(recorded, now)),
        remedy: PUBLICATION_CHANGED_REMEDY.to_owned(),
    })
}

/// What to do in the state `publication_changed`.
pub const PUBLICATION_CHANGED_REMEDY: &str = "see with `walpost doctor` whether the publication carries the table as it should; rows committed while it did not \
     are not in the stream; then `walpost recover` publishes them again from the table, or `walpost setup --accept-gap` \
     prints what may be missing and goes on without them";

fn lost<E: Error + 'static>(trouble: Trouble<E>) -> Over {
    // Where the connection ended under a statement, the server's word went to the statement.
    let kind = match &trouble {
        Trouble::Failed(error) => kind_in(error),
        Trouble::Slow => None,
    };
    Over::Lost { kind: kind.unwrap_or(ErrorKind::Other), text: trouble.text() }
}
