//! The control connection: an SQL session that stays open beside the stream, on a task of its own.
//!
//! It commits confirmed positions to `walpost.checkpoint`, watches the slot, and is the first to hear that the server
//! shuts down. Losing it never disturbs the stream: it reconnects automatically. Requests go in and events come out
//! through channels, so the relay's loop never waits for SQL.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::catalog::lineage::Lineage;
use crate::catalog::synchronous::SynchronousStandbys;
use crate::catalog::{DatabaseIdentity, TableFacts, slot};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::postgres::{Connector, SqlSession};
use crate::relay::visibility::Snapshot;
use crate::store::checkpoint::CheckpointWriter;
use crate::store::parked::{ActionableMessage, ParkedSize, ParkedStore, RetryBatchResults};
use crate::store::parked_queues::{OrderingScope, ParkedMessage};
use crate::store::receipts::ReceiptStore;
use crate::units::Lsn;

mod connector_watch;
pub mod database;
mod replication_check;
mod list_watch;
mod postgres;
mod publication_change;
mod recovery_notes;
mod scheduler;
mod shutdown_watch;
mod status_writer;
mod table_watch;
mod transactions;
mod worker;

pub use connector_watch::ConnectorWatch;
pub use list_watch::{ListChange, ListWatch, TableNews};
use postgres::PostgresControl;
pub use recovery_notes::RecoveryNoteWriter;
pub use replication_check::ReplicationCheck;
pub use scheduler::Scheduler;
pub use status_writer::StatusWriter;
pub use table_watch::TableWatch;
pub use transactions::TransactionQuestion;
use transactions::TransactionWorker;
pub use worker::ControlWorker;

/// The name of the connection in `pg_stat_activity`.
pub const APPLICATION_NAME: &str = "walpost control";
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
    /// Park these messages, in this order.
    Park(Vec<ParkedMessage>),
    /// Check whether the publication still matches the checkpoint.
    CheckPublication,
    /// Look up the relation with this OID.
    Identify(u32),
    /// Record that events were streamed as rows of this table. The response is
    /// [`ControlConnectionEvent::PublicationChanged`].
    RecordAncestor(TableName),
    /// Check for parked messages to retry or discard. Those of `skipped_topics` are not retried.
    FindResolved { skipped_topics: Vec<String> },
    /// Count the parked messages. The response is [`ControlConnectionEvent::ParkedSize`].
    CountParked,
    /// Store the outcome of a round of retries.
    Settle(RetryBatchResults),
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
    /// The messages of the oldest [`ControlConnectionRequest::Park`] were committed before `flushed`. `added`
    /// excludes messages that were already in the table.
    Parked {
        added: ParkedSize,
        flushed: Lsn,
    },
    /// The messages of the oldest [`ControlConnectionRequest::Park`] must stay in the WAL, because one would be lost.
    NotParked(Diagnosis),
    /// The size of the parked table. It is read after a lost response, because a repeated statement reports too small a
    /// change.
    ParkedSize(ParkedSize),
    /// The answer to [`ControlConnectionRequest::FindResolved`].
    Resolved(Vec<ActionableMessage>),
    /// The oldest [`ControlConnectionRequest::Settle`] is committed. It removed `gone`, and left the queues in
    /// `empty` without messages.
    Settled {
        gone: ParkedSize,
        empty: Vec<OrderingScope>,
    },
    /// The current state of the slot, or None if it no longer exists.
    Slot(Option<Box<slot::SlotFacts>>),
    /// New events may have committed before this position.
    EventsWritten(Lsn),
    /// A command is waiting for the checkpoint to advance.
    CheckpointAwaited,
    /// A new shard layout has taken over, and the slot sends nothing that committed after this position.
    Closes(Lsn),
    /// The standbys for which commits on this server wait.
    Synchronous(SynchronousStandbys),
    /// The planner's estimate of the table's rows, or None if the table was never analyzed.
    Rows(Option<f64>),
    /// The answer to [`ControlConnectionRequest::ReserveSlot`].
    SlotReserved,
    /// The answer to [`TransactionQuestion::Snapshot`], or the reason why there is none.
    Snapshot(Result<Snapshot, String>),
    /// The answer to [`TransactionQuestion::RolledBack`], or the reason why there is none.
    RolledBack(Result<BTreeSet<u32>, String>),
    /// The answer to [`TransactionQuestion::StableTables`], or the reason why there is none.
    StableTables(Result<bool, String>),
    Connected,
    Disconnected(String),
}

/// The objects that the control connection maintains or watches during one session.
pub struct ControlContext {
    pub outbox: Arc<Outbox>,
    /// The server whose WAL is streamed.
    pub server: DatabaseIdentity,
    /// The [`recorded_table`](crate::catalog::recorded_table), with which the session computes the fingerprint.
    pub recorded_table: TableFacts,
    pub writer: CheckpointWriter,
    pub replication_check: ReplicationCheck,
    pub parked: ParkedStore,
    pub receipts: ReceiptStore,
    pub tables: TableWatch,
    /// None unless the slot is shared.
    pub list: Option<ListWatch>,
    pub connectors: ConnectorWatch,
    pub status: StatusWriter,
    pub notes: RecoveryNoteWriter,
    /// None in a run that ends by itself.
    pub scheduler: Option<Scheduler>,
}

/// The main loop's handle to the task that runs the control connection. Dropping the handle ends the task.
pub struct ControlConnection {
    requests: mpsc::UnboundedSender<ControlConnectionRequest>,
    events: mpsc::UnboundedReceiver<ControlConnectionEvent>,
    /// The questions about transactions, if they have their own connection.
    questions: Option<mpsc::UnboundedSender<TransactionQuestion>>,
    task: JoinHandle<()>,
}

impl ControlConnection {
    /// Takes over an open session.
    pub fn start(connector: Connector, session: SqlSession, context: ControlContext) -> ControlConnection {
        let (questions, asked) = mpsc::unbounded_channel();
        let mut connection = ControlConnection::over(|requests, events| async move {
            let answers = TransactionWorker::new(&connector, &context).serve(asked, events.clone());
            let server = context.server.clone();
            let worker = ControlWorker::new(PostgresControl::new(connector, context), server, requests, events);
            tokio::select! {
                never = answers => match never {},
                () = worker.run(session) => {}
            }
        });
        connection.questions = Some(questions);
        connection
    }

    /// Starts the task that `worker` returns. The simulation uses this to give the worker another database.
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

    /// Sends a request, whose result arrives as a [`ControlConnectionEvent`].
    pub fn request(&self, request: ControlConnectionRequest) {
        // A failure can be ignored, because the session ends if the task has ended.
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
