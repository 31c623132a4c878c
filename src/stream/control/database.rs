//! The operations that the control worker needs from Postgres. They return facts, which only the worker turns into
//! events. The simulation implements them too, and so runs the real worker.

use super::TableNews;
use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::fingerprint::StoredFingerprint;
use crate::database::catalog::lineage::Lineage;
use crate::database::catalog::slot::SlotFacts;
pub use crate::database::catalog::synchronous::SynchronousStandbys;
use crate::database::state::checkpoint::CheckpointOutcome;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::names::TableName;
use crate::parking::messages::{ActionableMessage, ParkedSize, RetryBatchResults};
use crate::parking::queues::{OrderingScope, ParkedMessage};
use crate::parking::waiting_rows::WaitingRow;
use crate::postgres::{ErrorKind, QueryError};
use crate::units::Lsn;

/// A failed statement or connection. The statement may have committed nevertheless.
#[derive(Debug)]
pub struct ConnectionFailure {
    pub kind: ErrorKind,
    pub text: String,
}

impl From<QueryError> for ConnectionFailure {
    fn from(error: QueryError) -> ConnectionFailure {
        // If the connection ended during a statement, the statement received the server's error.
        ConnectionFailure { kind: error.kind().unwrap_or(ErrorKind::Other), text: error.text() }
    }
}

/// The result of an operation on a connection.
pub type Answer<T> = Result<T, ConnectionFailure>;

/// Says why the checkpoint no longer belongs to this session.
pub struct CheckpointLost(pub String);

/// What a fingerprint that differs from the checkpoint's means.
pub enum FingerprintChange {
    /// The change may have cost no rows, which the next session decides.
    Routine(String),
    MayOmitRows(Diagnosis),
}

/// The state of the tables behind an unchanged publication.
pub enum TableCheck {
    Current(TableNews),
    /// The relay needs a new session, for this reason.
    Outdated(String),
}

/// The facts that the worker reads at each poll.
#[derive(Debug)]
pub struct Observation {
    /// `None` if the slot no longer exists.
    pub slot: Option<SlotFacts>,
    /// Whether events may have committed since the previous poll. They precede the end of the WAL in `slot`.
    pub may_have_new_events: bool,
    /// The position at which other shards take over.
    pub closes_at: Option<Lsn>,
    /// The planner's estimate of the table's rows, or `None` if the table was never analyzed.
    pub estimated_rows: Option<f64>,
    /// Whether a command is waiting for the checkpoint to advance.
    pub is_awaited: bool,
}

/// The database behind a control connection. Each operation that takes a connection has a time limit.
#[expect(async_fn_in_trait, reason = "the worker is spawned only with concrete types, whose futures are Send")]
pub trait ControlDatabase {
    type Connection;

    async fn connect(&self) -> Answer<Self::Connection>;
    /// Waits until the connection has ended. This is cancel-safe.
    async fn closed(connection: &mut Self::Connection) -> ConnectionFailure;
    async fn make_durable(&self, connection: &Self::Connection) -> Answer<()>;
    async fn identity(&self, connection: &Self::Connection) -> Answer<DatabaseIdentity>;
    /// Returns the position in the checkpoint, if there is one.
    async fn position(&self, connection: &Self::Connection) -> Answer<Result<Option<Lsn>, CheckpointLost>>;
    async fn standbys(&self, connection: &Self::Connection) -> Answer<SynchronousStandbys>;

    /// Waits until receipts must be written ahead of the next checkpoint. This is cancel-safe.
    async fn receipts_filled(&self);
    /// Writes what must be stored about the settled rows before a checkpoint passes them.
    async fn write_settled(&mut self, connection: &Self::Connection) -> Answer<()>;
    async fn write_checkpoint(&self, connection: &Self::Connection, lsn: Lsn) -> Answer<CheckpointOutcome>;
    async fn sign_off(&self, connection: &Self::Connection) -> Answer<()>;
    async fn reserve_slot(&self, connection: &Self::Connection) -> Answer<()>;

    /// Returns why parking these messages would lose one of them.
    async fn objection_to_parking(
        &self,
        connection: &Self::Connection,
        messages: &[ParkedMessage],
    ) -> Answer<Option<Diagnosis>>;

    /// Returns the size of the messages that were not in the table yet, and a position after their commit.
    async fn park(
        &mut self,
        connection: &Self::Connection,
        messages: &[ParkedMessage],
    ) -> Answer<Result<(ParkedSize, Lsn), CheckpointLost>>;
    /// Returns a position after the commit that has listed the rows, or else why they cannot be listed.
    async fn list(&self, connection: &Self::Connection, rows: &[WaitingRow]) -> Answer<Result<Lsn, Diagnosis>>;
    async fn resolved(
        &mut self,
        connection: &Self::Connection,
        skipped_topics: &[String],
    ) -> Answer<Vec<ActionableMessage>>;
    /// Returns the size of the deleted messages, and the queues that are now empty.
    async fn settle(
        &mut self,
        connection: &Self::Connection,
        outcome: &RetryBatchResults,
    ) -> Answer<(ParkedSize, Vec<OrderingScope>)>;
    async fn parked_size(&self, connection: &Self::Connection) -> Answer<ParkedSize>;

    /// Returns the outcome that a checkpoint would have now, and the current fingerprint.
    async fn compare(&self, connection: &Self::Connection) -> Answer<(CheckpointOutcome, String)>;
    /// Completes a check that began at `checked_to`, and in which `fingerprint` has matched.
    async fn check_tables(
        &mut self,
        connection: &Self::Connection,
        fingerprint: String,
        checked_to: Lsn,
    ) -> Answer<TableCheck>;
    /// Returns whether `server`, whose stream has reached `received`, is known to have the last accepted fingerprint.
    async fn check_without_connection(&self, server: &DatabaseIdentity, received: Lsn) -> bool;
    async fn explain_change(
        &self,
        connection: &Self::Connection,
        stored: &StoredFingerprint,
        now: &str,
    ) -> FingerprintChange;
    /// Keeps the checkpoint from matching again if the change is reverted.
    async fn mark_changed(&self, connection: &Self::Connection, stored: &StoredFingerprint) -> Answer<()>;
    async fn identify(&self, connection: &Self::Connection, oid: u32) -> Answer<Lineage>;
    async fn record_ancestor(&self, connection: &Self::Connection, ancestor: &TableName) -> Answer<Diagnosis>;

    async fn observe(&mut self, connection: &Self::Connection) -> Answer<Observation>;
    /// Stores the relay's status and notes for other processes.
    async fn write_status(&mut self, connection: &Self::Connection) -> Answer<()>;
    /// Returns the server's message if it refuses new connections because of a shutdown.
    async fn shutdown_refusal(&mut self, connection: &Self::Connection) -> Answer<Option<String>>;
    /// Polls the features that work beside the session, such as the watch for changes that the stream does not show.
    async fn poll_watches(&mut self, connection: &Self::Connection) -> Answer<()>;
}
