//! The task behind the control connection. It decides the order of the session's requests, repeats them after a lost
//! connection, and turns their results into events. It runs no SQL itself: see [`ControlDatabase`].

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::database::{CheckpointLost, ConnectionFailure, ControlDatabase, FingerprintChange, TableCheck};
use super::{ControlConnectionEvent as Event, ControlConnectionRequest as Request};
use crate::database::catalog::fingerprint::StoredFingerprint;
use crate::database::catalog::{DatabaseIdentity, history};
use crate::database::state::checkpoint::CheckpointOutcome;
use crate::parking::messages::{ActionableMessage, RetryBatchResults};
use crate::parking::queues::ParkedMessage;
use crate::parking::requests::{ParkingAnswer, ParkingRequest};
use crate::postgres::ErrorKind;
use crate::test_channel::{self, TimedJob, Work};
use crate::units::Lsn;

const WATCH_EVERY: Duration = Duration::from_secs(2);
/// The reconnect delay is reset if a connection has lasted this long.
const STEADY_AFTER: Duration = Duration::from_secs(5);
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(500);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);
/// The time to wait for a connection's own error after one of its statements has failed.
const CLOSES_WITHIN: Duration = Duration::from_millis(100);

/// Executes the requests of one session over an SQL connection, which it reopens whenever it is lost.
pub struct ControlWorker<D> {
    database: D,
    /// The server whose WAL is streamed.
    server: DatabaseIdentity,
    /// The furthest position that the stream has reached, and the last one that was recorded.
    received: Lsn,
    recorded: Lsn,
    requests: mpsc::UnboundedReceiver<Request>,
    events: mpsc::UnboundedSender<Event>,
    /// A checkpoint that was requested but is not committed yet.
    wanted: Option<Lsn>,
    /// The other requests. They remain queued across reconnects until they have been executed.
    todo: VecDeque<Request>,
    /// Whether the session's count of the parked messages may be wrong, for example because a response was lost.
    needs_recount: bool,
    watches: TimedJob,
}

/// The reason why the worker has stopped using a connection.
enum ConnectionEnd {
    /// The task has nothing more to do.
    Finished,
    CheckpointLost(String),
    Failed(ConnectionFailure),
}

impl From<ConnectionFailure> for ConnectionEnd {
    fn from(failure: ConnectionFailure) -> ConnectionEnd {
        ConnectionEnd::Failed(failure)
    }
}

impl From<CheckpointLost> for ConnectionEnd {
    fn from(CheckpointLost(reason): CheckpointLost) -> ConnectionEnd {
        ConnectionEnd::CheckpointLost(reason)
    }
}

impl<D: ControlDatabase> ControlWorker<D> {
    pub fn new(
        database: D,
        server: DatabaseIdentity,
        requests: mpsc::UnboundedReceiver<Request>,
        events: mpsc::UnboundedSender<Event>,
    ) -> ControlWorker<D> {
        ControlWorker {
            database,
            server,
            received: Lsn::INVALID,
            recorded: Lsn::INVALID,
            requests,
            events,
            wanted: None,
            todo: VecDeque::new(),
            needs_recount: false,
            watches: TimedJob::new(Work::Watches),
        }
    }

    /// Runs until the session has signed off, has ended, or has lost its checkpoint.
    pub async fn run(mut self, mut connection: D::Connection) {
        let mut delays = reconnect_delays();
        loop {
            let began = Instant::now();
            let Err(end) = self.serve(connection).await;
            let ConnectionFailure { kind, text } = match end {
                ConnectionEnd::Finished => return,
                ConnectionEnd::CheckpointLost(reason) => return self.emit(Event::CheckpointLost(reason)),
                ConnectionEnd::Failed(failure) => failure,
            };
            let was_terminated = kind == ErrorKind::ShuttingDown;
            if !was_terminated {
                self.emit(Event::Disconnected(text));
                self.check_without_connection().await;
            }
            if began.elapsed() > STEADY_AFTER {
                delays = reconnect_delays();
            } else if kind == ErrorKind::Other {
                // A failed statement is likely to fail again, so the worker waits before it reconnects.
                sleep(delays.next().unwrap_or(RECONNECT_DELAY_MAX)).await;
            }
            // Reconnecting at once distinguishes a server that shuts down from one that only ended this connection.
            connection = self.reconnect(was_terminated, &mut delays).await;
        }
    }

    async fn reconnect(&mut self, was_terminated: bool, delays: &mut ExponentialBackoff) -> D::Connection {
        loop {
            let ConnectionFailure { kind, text } = match self.database.connect().await {
                Ok(connection) => return connection,
                Err(failure) => failure,
            };
            // If the connection string lists several hosts, the standbys still respond while the primary is down.
            let primary_has_left = was_terminated && matches!(kind, ErrorKind::Unreachable | ErrorKind::ReadOnly);
            if kind == ErrorKind::ShuttingDown || primary_has_left {
                self.emit(Event::ServerStopping(text));
            } else {
                self.emit(Event::Disconnected(text));
            }
            self.check_without_connection().await;
            sleep(delays.next().unwrap_or(RECONNECT_DELAY_MAX)).await;
        }
    }

    /// Answers a waiting check of the publication if nothing has changed. Otherwise, the check waits for a connection.
    async fn check_without_connection(&mut self) {
        self.enqueue_waiting();
        let is_check = |request: &Request| matches!(request, Request::CheckPublication);
        if !self.todo.iter().any(is_check) {
            return;
        }
        let is_unchanged = self.database.check_without_connection(&self.server, self.received).await;
        if is_unchanged || injected_bug!(PassesAFailedCheck) {
            self.todo.retain(|request| !is_check(request));
            self.emit(Event::PublicationUnchanged);
        }
    }

    fn emit(&self, event: Event) {
        let _ = self.events.send(event);
    }

    async fn serve(&mut self, mut connection: D::Connection) -> Result<Infallible, ConnectionEnd> {
        let mut watch = interval(WATCH_EVERY);
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.database.make_durable(&connection).await?;
        self.enqueue_waiting();
        if !injected_bug!(TrustsAnyServer) {
            self.require_same_server(&connection).await?;
        }
        self.run_pending(&connection).await?;
        loop {
            let outcome = tokio::select! {
                biased;
                closed = D::closed(&mut connection) => Err(closed.into()),
                request = self.requests.recv() => {
                    self.enqueue(request.ok_or(ConnectionEnd::Finished)?);
                    self.enqueue_waiting();
                    self.run_pending(&connection).await
                }
                _ = watch.tick() => self.poll(&connection).await,
                () = self.watches.requested() => self.poll(&connection).await,
                () = self.database.receipts_filled() => self.database.write_settled(&connection).await.map_err(Into::into),
            };
            // A statement may fail because the connection did; then the connection's error says why.
            if let Err(ConnectionEnd::Failed(failure)) = &outcome
                && failure.kind != ErrorKind::ShuttingDown
                && let Ok(closed) = timeout(CLOSES_WITHIN, D::closed(&mut connection)).await
            {
                return Err(closed.into());
            }
            outcome?;
        }
    }

    /// Checks that the connection leads to the server whose WAL is streamed. See [`history::is_streamed_wal`].
    async fn require_same_server(&self, connection: &D::Connection) -> Result<(), ConnectionEnd> {
        let now = self.database.identity(connection).await?;
        let found = self.database.position(connection).await??;
        if history::is_streamed_wal(&self.server, &now, self.received, self.recorded, found) {
            return Ok(());
        }
        let reason = "the connection string now leads to a different server, or the server has lost part of its WAL";
        Err(ConnectionEnd::CheckpointLost(reason.to_owned()))
    }

    fn enqueue_waiting(&mut self) {
        while let Ok(request) = self.requests.try_recv() {
            self.enqueue(request);
        }
    }

    fn enqueue(&mut self, request: Request) {
        match request {
            // The newest position covers all earlier ones.
            Request::Checkpoint(lsn) => self.wanted = Some(lsn),
            Request::Received(lsn) => self.received = self.received.max(lsn),
            Request::Parking(ParkingRequest::Count) => self.needs_recount = true,
            request => self.todo.push_back(request),
        }
    }

    /// Reads the synchronous standbys. This must precede any commit, because if the relay counts as a synchronous
    /// standby, the commit and its confirmation would wait for each other.
    async fn poll_standbys(&self, connection: &D::Connection) -> Result<(), ConnectionEnd> {
        self.emit(Event::Synchronous(self.database.standbys(connection).await?));
        Ok(())
    }

    async fn run_pending(&mut self, connection: &D::Connection) -> Result<(), ConnectionEnd> {
        self.poll_standbys(connection).await?;
        if let Some(lsn) = self.wanted {
            self.checkpoint(connection, lsn).await?;
        }
        while let Some(request) = self.todo.pop_front() {
            match self.execute(connection, &request).await {
                Ok(event) => self.emit(event),
                Err(end) => {
                    // The next connection repeats the request.
                    if !injected_bug!(DropsAFailedRequest) {
                        self.todo.push_front(request);
                    }
                    return Err(end);
                }
            }
        }
        // This is also needed if the connection was lost after the last request had been executed.
        if self.needs_recount {
            let size = self.database.parked_size(connection).await?;
            self.needs_recount = false;
            self.emit(Event::Parking(ParkingAnswer::Counted(size)));
        }
        Ok(())
    }

    async fn checkpoint(&mut self, connection: &D::Connection, lsn: Lsn) -> Result<(), ConnectionEnd> {
        if injected_bug!(ReportsAnUnwrittenCheckpoint) {
            self.emit(Event::Checkpointed(lsn));
        }
        // Cleanup takes a row behind the checkpoint for published, unless something else is stored about it.
        if !injected_bug!(CheckpointsWithoutReceipts) {
            self.database.write_settled(connection).await?;
        }
        test_channel::hold_point("checkpoint").await;
        let outcome = self.database.write_checkpoint(connection, lsn).await?;
        self.wanted = None;
        if let Some(objection) = self.objection(connection, outcome, lsn).await {
            self.emit(objection);
        } else {
            self.recorded = lsn;
            self.emit(Event::Checkpointed(lsn));
        }
        Ok(())
    }

    async fn execute(&mut self, connection: &D::Connection, request: &Request) -> Result<Event, ConnectionEnd> {
        match request {
            Request::SignOff => {
                if let Err(failure) = self.database.sign_off(connection).await {
                    tracing::info!(error = failure.text, "the graceful stop could not be recorded in the checkpoint");
                }
                Err(ConnectionEnd::Finished)
            }
            Request::ReserveSlot => {
                self.database.reserve_slot(connection).await?;
                self.emit(Event::SlotReserved);
                // The connection must stay open and idle until the relay drops its end, which aborts this task.
                std::future::pending().await
            }
            Request::Parking(request) => self.execute_parking(connection, request).await.map(Event::Parking),
            Request::CheckPublication => Ok(self.check(connection).await?.unwrap_or(Event::PublicationUnchanged)),
            Request::Identify(oid) => Ok(Event::Identified(*oid, self.database.identify(connection, *oid).await?)),
            Request::RecordAncestor(name) => {
                Ok(Event::PublicationChanged(self.database.record_ancestor(connection, name).await?))
            }
            Request::Checkpoint(_) | Request::Received(_) | Request::Ask(_) => {
                unreachable!("these requests are never queued")
            }
        }
    }

    async fn execute_parking(
        &mut self,
        connection: &D::Connection,
        request: &ParkingRequest,
    ) -> Result<ParkingAnswer, ConnectionEnd> {
        match request {
            ParkingRequest::Park(messages) => self.park(connection, messages).await,
            ParkingRequest::List(rows) => match self.database.list(connection, rows).await? {
                Ok(flushed) => Ok(ParkingAnswer::Listed { flushed }),
                Err(objection) => Ok(ParkingAnswer::Refused(objection)),
            },
            ParkingRequest::Find { skipped_topics } => {
                let messages = self.database.resolved(connection, skipped_topics).await?;
                if messages.iter().any(ActionableMessage::precedes_uncounted_messages) {
                    self.needs_recount = true;
                }
                Ok(ParkingAnswer::Found(messages))
            }
            ParkingRequest::Settle(outcome) => self.settle(connection, outcome).await,
            ParkingRequest::Count => unreachable!("a count follows the queued requests"),
        }
    }

    async fn park(
        &mut self,
        connection: &D::Connection,
        messages: &[ParkedMessage],
    ) -> Result<ParkingAnswer, ConnectionEnd> {
        if let Some(objection) = self.database.objection_to_parking(connection, messages).await? {
            return Ok(ParkingAnswer::Refused(objection));
        }
        let answer = self.database.park(connection, messages).await;
        // A statement whose response was lost, in this session or in the previous one, may have parked the others.
        let has_added_all = matches!(&answer, Ok(Ok((added, _))) if added.messages >= messages.len() as u64);
        if !has_added_all && !injected_bug!(SkipsTheRecount) {
            self.needs_recount = true;
        }
        let (added, flushed) = answer??;
        Ok(ParkingAnswer::Parked { added, flushed })
    }

    async fn settle(
        &mut self,
        connection: &D::Connection,
        outcome: &RetryBatchResults,
    ) -> Result<ParkingAnswer, ConnectionEnd> {
        // The receipts of these messages may still be queued.
        self.database.write_settled(connection).await?;
        let answer = self.database.settle(connection, outcome).await;
        if answer.is_err() {
            self.needs_recount = true;
        }
        let (gone, empty) = answer?;
        Ok(ParkingAnswer::Settled { gone, empty })
    }

    /// Checks the checkpoint, the publication and the tables. Returns the event that ends the session, if it must end.
    async fn check(&mut self, connection: &D::Connection) -> Result<Option<Event>, ConnectionEnd> {
        // The position is read first, so that the comparison sees every change before it.
        let checked_to = self.database.identity(connection).await?.flush_lsn;
        let (outcome, fingerprint) = self.database.compare(connection).await?;
        if let Some(objection) = self.objection(connection, outcome, self.recorded).await {
            return Ok(Some(objection));
        }
        match self.database.check_tables(connection, fingerprint, checked_to).await? {
            TableCheck::Outdated(reason) => Ok(Some(Event::Outdated(reason))),
            TableCheck::Current(news) => {
                self.emit(Event::Tables(news));
                Ok(None)
            }
        }
    }

    /// Returns the event that ends the session, unless the outcome allows `lsn` to be confirmed.
    async fn objection(&self, connection: &D::Connection, outcome: CheckpointOutcome, lsn: Lsn) -> Option<Event> {
        let reason = match outcome {
            CheckpointOutcome::Done => return None,
            CheckpointOutcome::FingerprintChanged { recorded, now } => {
                return Some(self.on_other_fingerprint(connection, &recorded, &now).await);
            }
            CheckpointOutcome::Behind { recorded } => {
                format!("another relay has recorded {recorded}, which is past {lsn}")
            }
            CheckpointOutcome::Superseded { epoch, state } => {
                format!("the checkpoint now has epoch {epoch} and state {state:?}")
            }
            CheckpointOutcome::Gone => "this slot has no checkpoint".to_owned(),
        };
        Some(Event::CheckpointLost(reason))
    }

    async fn on_other_fingerprint(&self, connection: &D::Connection, stored: &StoredFingerprint, now: &str) -> Event {
        match self.database.explain_change(connection, stored, now).await {
            FingerprintChange::Routine(reason) => Event::Outdated(reason),
            FingerprintChange::MayOmitRows(diagnosis) => {
                if let Err(failure) = self.database.mark_changed(connection, stored).await {
                    tracing::warn!(
                        error = failure.text,
                        "the change of the publication could not be recorded in the checkpoint"
                    );
                }
                Event::PublicationChanged(diagnosis)
            }
        }
    }

    async fn poll(&mut self, connection: &D::Connection) -> Result<(), ConnectionEnd> {
        self.poll_standbys(connection).await?;
        // An idle relay writes no checkpoint for a minute, too long for a command that waits for it to notice a change.
        if let Some(event) = self.check(connection).await? {
            self.emit(event);
        }
        let observed = self.database.observe(connection).await?;
        self.emit(Event::Observed(Box::new(observed)));
        self.database.write_status(connection).await?;
        if let Some(refusal) = self.database.shutdown_refusal(connection).await? {
            self.emit(Event::ServerStopping(refusal));
        }
        Ok(self.database.poll_watches(connection).await?)
    }
}

fn reconnect_delays() -> ExponentialBackoff {
    let builder = ExponentialBuilder::default().with_min_delay(RECONNECT_DELAY_MIN).with_max_delay(RECONNECT_DELAY_MAX);
    builder.without_max_times().build()
}

#[cfg(all(test, feature = "simulation"))]
mod tests;
