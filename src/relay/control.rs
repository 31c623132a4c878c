//! The control connection: an SQL session that stays open beside the stream, on a task of its own.
//!
//! It commits confirmed positions to `walpost.checkpoint`, watches the slot, and is the first to hear that the server
//! shuts down. Losing it never disturbs the stream: it reconnects automatically. Requests go in and events come out
//! through channels, so the relay's loop never waits for SQL.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::catalog::synchronous::SynchronousStandbys;
use crate::catalog::{DatabaseIdentity, slot};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Connector, SqlSession};
use crate::store::checkpoint::CheckpointWriter;
use crate::store::parked::{ParkedSize, ParkedStore, ResolvedMessage, RetryOutcome};
use crate::store::parked_queues::{OrderingScope, ParkedMessage};
use crate::store::receipts::ReceiptStore;
use crate::units::Lsn;

mod status_writer;
mod table_watch;
mod worker;

pub use status_writer::StatusWriter;
pub use table_watch::TableWatch;
use worker::ControlWorker;

/// Shows up in `pg_stat_activity`.
pub const APPLICATION_NAME: &str = "walpost control";
/// A graceful stop waits no longer.
const SIGN_OFF_WITHIN: Duration = Duration::from_secs(3);
/// After this time, the relay switches the protocol without a reservation.
const RESERVE_WITHIN: Duration = Duration::from_secs(3);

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
    /// Count the parked messages. The response is [`ControlEvent::ParkedSize`].
    CountParked,
    /// Write down what has become of parked messages.
    Settle(RetryOutcome),
    /// Nothing is in flight any more; then the task ends.
    SignOff,
    /// Keep standbys from taking the slot until this connection closes. No later request is carried out.
    ReserveSlot,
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
    /// The answer to [`ControlRequest::ReserveSlot`].
    SlotReserved,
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

/// What the control connection works on.
pub struct ControlDuties {
    pub config: Arc<Config>,
    /// Whose WAL is streamed.
    pub server: DatabaseIdentity,
    /// Of `postgres.table`.
    pub table_oid: u32,
    pub checkpointing: Checkpointing,
    /// None: nothing is parked.
    pub parked: Option<ParkedStore>,
    /// None: there is no checkpoint, and so no evidence either.
    pub receipts: Option<ReceiptStore>,
    pub tables: TableWatch,
    pub status: StatusWriter,
}

/// The loop's end of the task. The task ends when this is dropped.
pub struct ControlConnection {
    requests: mpsc::UnboundedSender<ControlRequest>,
    events: mpsc::UnboundedReceiver<ControlEvent>,
    task: JoinHandle<()>,
}

impl ControlConnection {
    /// Takes over an open session.
    pub fn start(connector: Connector, session: SqlSession, duties: ControlDuties) -> ControlConnection {
        ControlConnection::over(|requests, events| ControlWorker::new(connector, duties, requests, events).run(session))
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

    /// Reserves the slot until the returned connection is dropped. Returns None if that does not succeed in time.
    pub(super) async fn reserve_slot(mut self) -> Option<ControlConnection> {
        self.request(ControlRequest::ReserveSlot);
        let reserved = async { while !matches!(self.event().await, ControlEvent::SlotReserved) {} };
        timeout(RESERVE_WITHIN, reserved).await.ok().map(|()| self)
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
