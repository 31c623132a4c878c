//! The control connection: an SQL session that stays open beside the stream, on a task of its own.
//!
//! It commits positions to `walpost.checkpoint` before they are confirmed, watches the slot, and is the first to hear that
//! the server shuts down. It reconnects automatically, and meanwhile the stream pauses only if it needs an answer. Requests
//! go in and events come out through channels, so the relay's loop never waits for SQL.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::config::Outbox;
use crate::database::catalog::TableFacts;
use crate::database::catalog::lineage::Lineage;
use crate::database::catalog::synchronous::SynchronousStandbys;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::parking::requests::{ParkingAnswer, ParkingRequest};
use crate::pgoutput::decoder::Subtransactions;
use crate::status::State;
use crate::stream::control::database::Observation;
use crate::stream::visibility::Snapshot;
use crate::stream::window::receipts::ReceiptPolicy;
use crate::units::Lsn;

pub mod database;
mod worker;

pub use worker::ControlWorker;

/// A graceful stop waits at most this long for the sign-off.
const SIGN_OFF_WITHIN: Duration = Duration::from_secs(3);
/// After this time, the relay switches the protocol without a reservation.
const RESERVE_WITHIN: Duration = Duration::from_secs(3);

/// A request from the main loop to the control connection.
pub enum ControlConnectionRequest {
    /// Commit this position. It replaces an earlier one that is still waiting.
    Checkpoint(Lsn),
    /// The stream has reached this position, so a server with less WAL must be a different one.
    Received(Lsn),
    /// Ask about transactions. This request does not wait for the others.
    Ask(TransactionQuestion),
    Parking(ParkingRequest),
    /// Check whether the publication still matches the checkpoint.
    CheckPublication,
    /// Look up the relation with this OID.
    Identify(u32),
    /// Record that events were streamed as rows of this table. The response is
    /// [`ControlConnectionEvent::PublicationChanged`].
    RecordAncestor(TableName),
    /// Record that nothing is in flight, and end the task.
    SignOff,
    /// Keep standbys from taking the slot until this connection closes. No later request is carried out.
    ReserveSlot,
}

/// A result or an observation that the control connection reports to the main loop.
#[derive(Debug)]
pub enum ControlConnectionEvent {
    /// This position may be confirmed. It is committed in `walpost.checkpoint`.
    Checkpointed(Lsn),
    /// Nothing may be confirmed any more: rows may be missing from the stream.
    PublicationChanged(Diagnosis),
    /// The response to [`ControlConnectionRequest::CheckPublication`] if nothing has changed.
    PublicationUnchanged,
    /// A check of the publication has passed. This precedes the response to that check.
    Tables(TableNews),
    /// The answer to [`ControlConnectionRequest::Identify`].
    Identified(u32, Lineage),
    /// The checkpoint is gone, or belongs to another process now.
    CheckpointLost(String),
    /// A routine change in the database requires a new session.
    Outdated(String),
    /// The server is shutting down, and the relay must not delay it.
    ServerStopping(String),
    Parking(ParkingAnswer),
    /// The result of a regular poll.
    Observed(Box<Observation>),
    /// The standbys for which commits on this server wait.
    Synchronous(SynchronousStandbys),
    /// The answer to [`ControlConnectionRequest::ReserveSlot`].
    SlotReserved,
    Transactions(TransactionAnswer),
    Disconnected(String),
}

/// What the relay must know before it can publish a transaction.
pub enum TransactionQuestion {
    /// Take a snapshot after this pause, for a transaction that committed at this time.
    Snapshot(Duration, SystemTime),
    /// Find out which of these subtransactions were rolled back.
    RolledBack(Subtransactions),
    /// Find out whether others have left the outbox tables unchanged since this streamed transaction began.
    StableTables(u32),
}

/// The answer to a [`TransactionQuestion`], or the reason why there is none.
#[derive(Debug)]
pub enum TransactionAnswer {
    Snapshot(Result<Snapshot, String>),
    RolledBack(Result<BTreeSet<u32>, String>),
    StableTables(Result<bool, String>),
}

/// The result of a check of the publication and of the list of tables.
#[derive(Debug)]
pub struct TableNews {
    /// The check began after the WAL had reached this position.
    pub checked_to: Lsn,
    pub change: Option<ListChange>,
    pub problem: TableProblem,
}

/// A new list, with the tables that are new or have changed.
#[derive(Debug)]
pub struct ListChange {
    pub outbox: Arc<Outbox>,
    pub tables: Vec<TableFacts>,
    pub policies: Vec<Arc<ReceiptPolicy>>,
}

/// The reason why some tables are not streamed, with the state that reports it.
pub type TableProblem = Option<(State, Diagnosis)>;

/// The main loop's handle to the task that runs the control connection. Dropping the handle ends the task.
pub struct ControlConnection {
    requests: mpsc::UnboundedSender<ControlConnectionRequest>,
    events: mpsc::UnboundedReceiver<ControlConnectionEvent>,
    /// The questions about transactions, if they have their own connection.
    questions: Option<mpsc::UnboundedSender<TransactionQuestion>>,
    task: JoinHandle<()>,
}

impl ControlConnection {
    /// Starts the task that `worker` returns. The relay gives it a real server, and the simulation a simulated one.
    pub fn over<F>(
        worker: impl FnOnce(
            mpsc::UnboundedReceiver<ControlConnectionRequest>,
            mpsc::UnboundedSender<ControlConnectionEvent>,
        ) -> F,
    ) -> ControlConnection
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (requests, received) = mpsc::unbounded_channel();
        let (sender, events) = mpsc::unbounded_channel();
        ControlConnection { requests, events, questions: None, task: tokio::spawn(worker(received, sender)) }
    }

    /// Sends the questions about transactions to `questions`, so that they do not wait for the other requests. The
    /// worker answers none of them itself.
    pub(crate) fn with_questions(mut self, questions: mpsc::UnboundedSender<TransactionQuestion>) -> ControlConnection {
        self.questions = Some(questions);
        self
    }

    /// Sends a request, whose result arrives as a [`ControlConnectionEvent`].
    pub fn request(&self, request: ControlConnectionRequest) {
        // A failure can be ignored, because the task ends only after an event or a request that ends the session.
        match (request, &self.questions) {
            (ControlConnectionRequest::Ask(question), Some(questions)) => _ = questions.send(question),
            (request, _) => _ = self.requests.send(request),
        }
    }

    /// Returns the next event, or waits forever if the task has ended. This is cancel-safe.
    pub async fn event(&mut self) -> ControlConnectionEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Reserves the slot until the returned connection is dropped. Returns None if that does not succeed in time.
    pub(super) async fn reserve_slot(mut self) -> Option<ControlConnection> {
        self.request(ControlConnectionRequest::ReserveSlot);
        let reserved = async { while !matches!(self.event().await, ControlConnectionEvent::SlotReserved) {} };
        timeout(RESERVE_WITHIN, reserved).await.ok().map(|()| self)
    }

    /// Records in the checkpoint that this relay has nothing in flight, and ends the task.
    pub async fn sign_off(&mut self) {
        self.request(ControlConnectionRequest::SignOff);
        if timeout(SIGN_OFF_WITHIN, &mut self.task).await.is_err() {
            tracing::info!(
                "the graceful stop was not recorded in the checkpoint in time; the next relay will wait a few seconds \
                 before it publishes"
            );
        }
    }
}

impl Drop for ControlConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}
