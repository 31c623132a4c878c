//! The task behind the control connection: it carries out requests, watches the slot, and reconnects.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::publication_change::{follow, harmless_reason, publication_changed, record_ancestor};
use super::shutdown_watch::ShutdownWatch;
use super::{
    APPLICATION_NAME, ConnectorWatch, ControlConnectionEvent, ControlConnectionRequest, ControlContext, FallbackCheck,
    ListWatch, OptionalCheckpointWriter, RecoveryNoteWriter, StatusWriter, TableNews, TableWatch,
};
use crate::catalog::{self, DatabaseIdentity, TableFacts, history, lineage, slot, synchronous};
use crate::config::Outbox;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::error::ErrorKind;
use crate::postgres::query::within;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::store::checkpoint::{self, CheckpointOutcome};
use crate::store::parked::{self, ParkedStore, RequestWatch};
use crate::store::receipts::{ReceiptQueue, ReceiptStore, SettledRows};
use crate::store::{gaps, leader, shard_layout};
use crate::units::Lsn;

const WATCH_EVERY: Duration = Duration::from_secs(2);
/// The reconnect delay is reset if a connection has lasted this long.
const STEADY_AFTER: Duration = Duration::from_secs(5);
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(500);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);

/// Executes the requests of one session over an SQL connection, which it reopens whenever it is lost.
pub(super) struct ControlWorker {
    connector: Connector,
    outbox: Arc<Outbox>,
    slot: String,
    /// The server whose WAL is streamed.
    server: DatabaseIdentity,
    /// The furthest position that the stream has reached, and the last one that was checkpointed.
    received: Lsn,
    recorded: Lsn,
    recorded_table: TableFacts,
    checkpointing: OptionalCheckpointWriter,
    fallback: FallbackCheck,
    /// The table of parked messages, or None if parking is unavailable.
    store: Option<ParkedStore>,
    parked_requests: RequestWatch,
    receipts: Option<ReceiptStore>,
    tables: TableWatch,
    list: Option<ListWatch>,
    connectors: ConnectorWatch,
    shutdown: ShutdownWatch,
    status: StatusWriter,
    notes: RecoveryNoteWriter,
    requests: mpsc::UnboundedReceiver<ControlConnectionRequest>,
    events: mpsc::UnboundedSender<ControlConnectionEvent>,
    /// A checkpoint that was requested but is not committed yet.
    wanted: Option<Lsn>,
    /// The other requests. They remain queued across reconnects until they have been executed.
    todo: VecDeque<ControlConnectionRequest>,
    /// Whether the response to a change of the parked table may have been lost.
    uncertain: bool,
}

/// The reason why the worker has stopped using a connection.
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
    pub(super) fn new(
        connector: Connector,
        context: ControlContext,
        requests: mpsc::UnboundedReceiver<ControlConnectionRequest>,
        events: mpsc::UnboundedSender<ControlConnectionEvent>,
    ) -> ControlWorker {
        ControlWorker {
            connector,
            slot: context.outbox.postgres.slot.clone(),
            outbox: context.outbox,
            server: context.server,
            received: Lsn::INVALID,
            recorded: Lsn::INVALID,
            recorded_table: context.recorded_table,
            checkpointing: context.checkpointing,
            fallback: context.fallback,
            store: context.parked,
            parked_requests: RequestWatch::default(),
            receipts: context.receipts,
            tables: context.tables,
            list: context.list,
            connectors: context.connectors,
            status: context.status,
            notes: context.notes,
            requests,
            events,
            shutdown: ShutdownWatch::new(),
            wanted: None,
            todo: VecDeque::new(),
            uncertain: false,
        }
    }

    pub(super) async fn run(mut self, mut session: SqlSession) {
        let mut delays = reconnect_delays();
        loop {
            let began = Instant::now();
            let Err(ConnectionEnd::Lost { kind, text }) = self.serve(session).await else { return };
            let terminated = kind == ErrorKind::ShuttingDown;
            if !terminated {
                self.emit(ControlConnectionEvent::Disconnected(text));
                self.check_without_session().await;
            }
            if began.elapsed() > STEADY_AFTER {
                delays = reconnect_delays();
            } else if kind == ErrorKind::Other {
                // A failed statement is likely to fail again, so the worker waits before it reconnects.
                sleep(delays.next().unwrap_or(RECONNECT_DELAY_MAX)).await;
            }
            // Reconnecting at once distinguishes a server that shuts down from one that only ended this session.
            session = loop {
                let error = match self.connector.sql(APPLICATION_NAME).await {
                    Ok(session) => break session,
                    Err(error) => error,
                };
                // If the connection string lists several hosts, the standbys still respond while the primary is down.
                let no_primary = matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::ReadOnly);
                let stopping = error.kind() == ErrorKind::ShuttingDown || terminated && no_primary;
                let event = if stopping {
                    ControlConnectionEvent::ServerStopping
                } else {
                    ControlConnectionEvent::Disconnected
                };
                self.emit(event(error.text()));
                self.check_without_session().await;
                sleep(delays.next().unwrap_or(RECONNECT_DELAY_MAX)).await;
            };
            self.emit(ControlConnectionEvent::Connected);
        }
    }

    /// Answers a waiting check of the publication if nothing has changed. Otherwise, the check waits for a session.
    async fn check_without_session(&mut self) {
        self.enqueue(None);
        let is_check =
            |request: &ControlConnectionRequest| matches!(request, ControlConnectionRequest::CheckPublication);
        if self.todo.iter().any(is_check) && self.fallback.passes(&self.connector, &self.server, self.received).await {
            self.todo.retain(|request| !is_check(request));
            self.emit(ControlConnectionEvent::PublicationUnchanged);
        }
    }

    fn emit(&self, event: ControlConnectionEvent) {
        let _ = self.events.send(event);
    }

    async fn serve(&mut self, mut session: SqlSession) -> Result<(), ConnectionEnd> {
        let mut watch = interval(WATCH_EVERY);
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let OptionalCheckpointWriter::Enabled(_) = &self.checkpointing {
            within(checkpoint::make_durable(&session, self.outbox.postgres.wait_until_visible)).await?;
        }
        self.enqueue(None);
        self.is_same_server(&session).await?;
        self.run_pending(&session).await?;
        let queue = self.receipts.as_ref().map_or_else(ReceiptQueue::default, |receipts| receipts.queue.clone());
        loop {
            let outcome = tokio::select! {
                biased;
                closed = session.closed() => Err(ConnectionEnd::Lost { kind: closed.kind(), text: closed.to_string() }),
                request = self.requests.recv() => {
                    self.enqueue(Some(request.ok_or(ConnectionEnd::Finished)?));
                    self.run_pending(&session).await
                }
                _ = watch.tick() => self.poll(&session).await,
                () = queue.filled() => self.write_settled(&session).await,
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

    /// Checks that the session is connected to the server whose WAL is streamed. See [`history::is_streamed_wal`].
    async fn is_same_server(&self, session: &SqlSession) -> Result<(), ConnectionEnd> {
        let now = within(catalog::identity(session)).await?;
        let checkpoint = match self.checkpointing {
            OptionalCheckpointWriter::Enabled(_) => match within(checkpoint::read(session, &self.slot)).await {
                Err(error @ QueryError::NotSetUp { .. }) if self.outbox.is_development => {
                    self.emit(ControlConnectionEvent::CheckpointLost(error.text()));
                    return Err(ConnectionEnd::Finished);
                }
                checkpoint => checkpoint?,
            },
            OptionalCheckpointWriter::Disabled { .. } => None,
        };
        let found = checkpoint.map(|checkpoint| checkpoint.confirmed_lsn);
        if history::is_streamed_wal(&self.server, &now, self.received, self.recorded, found) {
            return Ok(());
        }
        self.emit(ControlConnectionEvent::CheckpointLost(
            "the connection string now leads to a different server, or the server has lost part of its WAL".to_owned(),
        ));
        Err(ConnectionEnd::Finished)
    }

    /// Takes `first` and all requests that wait in the channel.
    fn enqueue(&mut self, mut first: Option<ControlConnectionRequest>) {
        while let Some(request) = first.take().or_else(|| self.requests.try_recv().ok()) {
            match request {
                // The newest position covers all earlier ones.
                ControlConnectionRequest::Checkpoint(lsn) => self.wanted = Some(lsn),
                ControlConnectionRequest::Received(lsn) => self.received = self.received.max(lsn),
                ControlConnectionRequest::CountParked => self.uncertain = true,
                request => self.todo.push_back(request),
            }
        }
    }

    /// Reads the synchronous standbys. This must precede any commit, because if the relay counts as a synchronous
    /// standby, the commit and its confirmation would wait for each other.
    async fn poll_standbys(&self, session: &SqlSession) -> Result<(), ConnectionEnd> {
        self.emit(ControlConnectionEvent::Synchronous(within(synchronous::standbys(session)).await?));
        Ok(())
    }

    async fn run_pending(&mut self, session: &SqlSession) -> Result<(), ConnectionEnd> {
        self.poll_standbys(session).await?;
        if let Some(lsn) = self.wanted {
            self.write_settled(session).await?;
            self.write_checkpoint(session, lsn).await?;
        }
        while let Some(request) = self.todo.front() {
            let event = match (request, &self.store) {
                (ControlConnectionRequest::SignOff, _) => {
                    if let OptionalCheckpointWriter::Enabled(writer) = &self.checkpointing
                        && let Err(error) = within(writer.sign_off(session)).await
                    {
                        tracing::info!(
                            error = error.text(),
                            "the graceful stop could not be recorded in the checkpoint"
                        );
                    }
                    return Err(ConnectionEnd::Finished);
                }
                (ControlConnectionRequest::ReserveSlot, _) => {
                    within(leader::reserve_slot(session, &self.slot)).await?;
                    self.emit(ControlConnectionEvent::SlotReserved);
                    // The session must stay open and idle until the relay drops its end, which aborts this task.
                    std::future::pending().await
                }
                (ControlConnectionRequest::Park(messages), Some(store)) => {
                    self.parked_requests.on_parking(messages);
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (added, flushed) = match within(store.park(session, messages)).await {
                        Err(error @ QueryError::Superseded(_)) => {
                            self.emit(ControlConnectionEvent::CheckpointLost(error.text()));
                            return Err(ConnectionEnd::Finished);
                        }
                        parked => parked?,
                    };
                    // A late statement of the previous session may have parked the others after this one counted.
                    self.uncertain = before || added.messages < messages.len() as u64;
                    ControlConnectionEvent::Parked { added, flushed }
                }
                (ControlConnectionRequest::CheckPublication, _) => {
                    self.check(session).await?.unwrap_or(ControlConnectionEvent::PublicationUnchanged)
                }
                (ControlConnectionRequest::Identify(oid), _) => {
                    let publications = std::slice::from_ref(&self.outbox.postgres.publication);
                    ControlConnectionEvent::Identified(*oid, within(lineage::read(session, *oid, publications)).await?)
                }
                (ControlConnectionRequest::RecordAncestor(name), _) => {
                    within(record_ancestor(session, &self.slot, name)).await?
                }
                (ControlConnectionRequest::FindResolved { skipped_topics }, Some(store)) => {
                    self.parked_requests.skip(skipped_topics);
                    let messages = within(self.parked_requests.resolved(session, store)).await?;
                    // Another session has parked the rows of the gap.
                    self.uncertain |= messages.iter().any(|message| message.is_gap(gaps::CLOSED));
                    ControlConnectionEvent::Resolved(messages)
                }
                (ControlConnectionRequest::Settle(outcome), Some(store)) => {
                    // The receipts of these messages may still be queued.
                    self.notes.write_with_receipts(session, self.receipts.as_ref()).await?;
                    let before = std::mem::replace(&mut self.uncertain, true);
                    let (gone, empty) = within(store.settle(session, outcome, self.receipts.as_ref())).await?;
                    self.uncertain = before;
                    self.parked_requests.on_settled(outcome, &empty);
                    ControlConnectionEvent::Settled { gone, empty }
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
        // This is also needed if the connection was lost after the last request had been executed.
        if let (true, Some(store)) = (self.uncertain, &self.store) {
            let size = within(parked::size(session, &store.slot)).await?;
            self.uncertain = false;
            self.emit(ControlConnectionEvent::ParkedSize(size));
        }
        Ok(())
    }

    /// Writes what must be stored about the settled rows before a checkpoint passes them.
    async fn write_settled(&mut self, session: &SqlSession) -> Result<(), ConnectionEnd> {
        Ok(self.notes.write_with_receipts(session, self.receipts.as_ref()).await?)
    }

    /// Runs a statement that compares the publication with the checkpoint, and runs it again if only dropped or
    /// added tables differ.
    async fn following_tables<F, T>(
        &self,
        session: &SqlSession,
        compare: impl Fn() -> F,
    ) -> Result<(CheckpointOutcome, T), QueryError>
    where
        F: Future<Output = Result<(CheckpointOutcome, T), QueryError>>,
    {
        loop {
            let outcome = within(compare()).await?;
            let outbox = self.list.as_ref().map_or(&*self.outbox, ListWatch::outbox);
            match &outcome.0 {
                CheckpointOutcome::FingerprintChanged { .. }
                    if within(follow(session, outbox, &self.recorded_table)).await? => {}
                // The statement has waited for a transaction that changed both the publication and the checkpoint.
                CheckpointOutcome::Behind { recorded } if self.wanted.is_some_and(|wanted| *recorded <= wanted) => {}
                _ => return Ok(outcome),
            }
        }
    }

    /// Does what [`ControlWorker::compare`] does, and otherwise reports the list of tables.
    async fn check(&mut self, session: &SqlSession) -> Result<Option<ControlConnectionEvent>, ConnectionEnd> {
        let checked_to = within(catalog::identity(session)).await?.flush_lsn;
        let fingerprint = match self.compare(session).await? {
            Ok(fingerprint) => fingerprint,
            Err(event) => return Ok(Some(event)),
        };
        if let Some(reason) = within(self.tables.outdated_receipts(session)).await? {
            return Ok(Some(ControlConnectionEvent::Outdated(reason)));
        }
        let Some(list) = &mut self.list else {
            self.emit(ControlConnectionEvent::Tables(TableNews { checked_to, change: None, problem: None }));
            self.fallback.accepted = fingerprint;
            return Ok(None);
        };
        let change = within(list.poll(session)).await?.map(|(change, tables)| {
            self.tables.update(&change.outbox, &tables, &change.policies);
            self.notes.update(&change.outbox, &tables);
            change
        });
        let reason = match within(list.has_new_gap(session)).await {
            Ok(has_new) => {
                has_new.then(|| "a table was added to the publication, and its earlier rows come first".into())
            }
            // The session would otherwise never learn of the change.
            Err(error) => Some(error.text()),
        };
        if let Some(reason) = reason {
            return Ok(Some(ControlConnectionEvent::Outdated(reason)));
        }
        let news = TableNews { checked_to, change, problem: list.problem() };
        self.emit(ControlConnectionEvent::Tables(news));
        self.fallback.accepted = fingerprint;
        Ok(None)
    }

    async fn write_checkpoint(&mut self, session: &SqlSession, lsn: Lsn) -> Result<(), ConnectionEnd> {
        let event = match &self.checkpointing {
            OptionalCheckpointWriter::Enabled(writer) => {
                let record = || async move { Ok((writer.record(session, lsn).await?, ())) };
                let (answer, ()) = self.following_tables(session, record).await?;
                if matches!(answer, CheckpointOutcome::Done) {
                    self.recorded = lsn;
                }
                self.event_for(session, answer, lsn).await
            }
            OptionalCheckpointWriter::Disabled { .. } => {
                self.compare(session).await?.err().unwrap_or(ControlConnectionEvent::Checkpointed(lsn))
            }
        };
        self.wanted = None;
        self.emit(event);
        Ok(())
    }

    /// Converts the result of a checkpoint statement to an event for the main loop.
    async fn event_for(&self, session: &SqlSession, answer: CheckpointOutcome, lsn: Lsn) -> ControlConnectionEvent {
        match answer {
            CheckpointOutcome::Done => ControlConnectionEvent::Checkpointed(lsn),
            CheckpointOutcome::FingerprintChanged { recorded, now } => {
                if let Some(reason) =
                    harmless_reason(session, &self.outbox, self.recorded_table.oid, &recorded, &now).await
                {
                    return ControlConnectionEvent::Outdated(reason);
                }
                if let Err(error) = within(checkpoint::mark_changed(session, &self.slot, &recorded, None)).await {
                    tracing::warn!(
                        error = error.text(),
                        "the change of the publication could not be recorded in the checkpoint"
                    );
                }
                publication_changed(&recorded, &now)
            }
            CheckpointOutcome::Behind { recorded } => ControlConnectionEvent::CheckpointLost(format!(
                "another relay has recorded {recorded}, which is past {lsn}"
            )),
            CheckpointOutcome::Superseded { epoch, state } => ControlConnectionEvent::CheckpointLost(format!(
                "the checkpoint now has epoch {epoch} and state {state:?}"
            )),
            CheckpointOutcome::Gone => ControlConnectionEvent::CheckpointLost("this slot has no checkpoint".to_owned()),
        }
    }

    /// Returns the fingerprint, or an event if the checkpoint belongs to another process or no longer matches it.
    async fn compare(&self, session: &SqlSession) -> Result<Result<String, ControlConnectionEvent>, ConnectionEnd> {
        match &self.checkpointing {
            OptionalCheckpointWriter::Enabled(writer) => {
                match self.following_tables(session, || writer.look(session)).await? {
                    (CheckpointOutcome::Done, now) => Ok(Ok(now)),
                    (answer, _) => Ok(Err(self.event_for(session, answer, self.recorded).await)),
                }
            }
            OptionalCheckpointWriter::Disabled { publication, schema, table, fingerprint, version } => {
                let now = within(catalog::fingerprint(session, *version, publication, schema, table)).await?;
                Ok(if now == *fingerprint {
                    Ok(now)
                } else {
                    Err(publication_changed(&fingerprint.as_str().into(), &now))
                })
            }
        }
    }

    async fn poll(&mut self, session: &SqlSession) -> Result<(), ConnectionEnd> {
        self.poll_standbys(session).await?;
        // An idle relay writes no checkpoint for a minute, too long for a command that waits for it to notice a change.
        if let Some(event) = self.check(session).await? {
            self.emit(event);
        }
        let may_have_new_events = within(self.tables.may_have_new_events(session, &self.outbox)).await?;
        let facts = within(slot::facts(session, &self.slot)).await?;
        if may_have_new_events && let Some(end) = facts.as_ref().and_then(|slot| slot.current_lsn) {
            self.emit(ControlConnectionEvent::EventsWritten(end));
        }
        if facts.as_ref().is_some_and(|slot| slot.has_shards_table)
            && let Some(at) = within(shard_layout::closes_at(session, &self.slot)).await?
        {
            self.emit(ControlConnectionEvent::Closes(at));
        }
        self.emit(ControlConnectionEvent::Slot(facts.map(Box::new)));
        let rows = within(catalog::estimated_rows(session, self.recorded_table.oid)).await?;
        self.emit(ControlConnectionEvent::Rows(rows));
        if let OptionalCheckpointWriter::Enabled(_) = &self.checkpointing {
            within(self.notes.write(session, &SettledRows::default())).await?;
            within(self.status.poll(session, &self.slot)).await?;
        }
        if let Some(refusal) = within(self.shutdown.poll(session, &self.connector)).await? {
            self.emit(ControlConnectionEvent::ServerStopping(refusal));
        }
        within(self.connectors.poll(session)).await?;
        Ok(within(self.tables.poll(session, &self.outbox)).await?)
    }
}

fn reconnect_delays() -> ExponentialBackoff {
    let builder = ExponentialBuilder::default().with_min_delay(RECONNECT_DELAY_MIN).with_max_delay(RECONNECT_DELAY_MAX);
    builder.without_max_times().build()
}
