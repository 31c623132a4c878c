//! What a session begins with, and the errors with which it can fail.

use std::sync::Arc;

use super::KnownTables;
use crate::config::Outbox;
use crate::database::catalog::history::HistoryCheck;
use crate::diagnosis::Diagnosis;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::queues::ParkedQueues;
use crate::pgoutput::decoder::DecodeError;
use crate::postgres::StreamError;
use crate::postgres::replication::stream::Stream;
use crate::postgres::socket::Socket;
use crate::shutdown::Shutdown;
use crate::status::{Telemetry, TopicMetrics};
use crate::stream::ack::DeliveredRows;
use crate::stream::control::ControlConnection;
use crate::stream::session::goal::SessionGoal;
use crate::stream::session::protocol::PgoutputMode;
use crate::stream::window::gate::RecordGate;
use crate::stream::window::receipts::ReceiptIssuer;
use crate::units::Lsn;

/// The components that a session borrows from the relay, which outlives it.
pub struct SessionContext<'a> {
    pub outbox: &'a Outbox,
    pub telemetry: &'a Telemetry,
    pub sink: &'a mut KafkaSink,
    pub router: &'a mut Router,
    pub topics: &'a mut Vec<TopicMetrics>,
    pub shutdown: &'a mut Shutdown,
    /// Describes a transaction that the server repeatedly failed to send in earlier sessions.
    pub unreadable: Option<&'a Diagnosis>,
}

/// The connections and the positions with which a session begins.
pub struct SessionStart<S = Socket> {
    pub stream: Stream<S>,
    /// The protocol with which `stream` was started.
    pub protocol: PgoutputMode,
    pub has_synchronous_standbys: bool,
    pub control: ControlConnection,
    pub epoch: u64,
    /// How far the server's clock is ahead of the local one.
    pub clock_ahead_ms: i64,
    pub confirmed: Lsn,
    /// The end of the WAL after this relay had acquired the slot. No earlier session has received a later commit.
    pub unpublished_from: Lsn,
    pub remembered: DeliveredRows,
    pub history: HistoryCheck,
    /// The time before which nothing is produced, because the slot's previous holder may still have requests in flight.
    pub quiet_until: Option<tokio::time::Instant>,
    pub goal: SessionGoal,
    pub tables: KnownTables,
    pub queues: ParkedQueues,
    /// Whether parked messages are retried before anything is read. That applies after the parking limits were
    /// reached, and with `--until-caught-up`.
    pub parked_first: bool,
    pub receipts: ReceiptIssuer,
    /// The checks of existing topics, or None if a relay streamed from the slot before this run.
    pub topic_gate: Option<Arc<dyn RecordGate>>,
}

/// The failures that end a session.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("the replication connection failed")]
    Stream(#[from] StreamError),
    #[error(
        "the walsender has ended, but the replication connection stayed open; a proxy may have dropped it silently"
    )]
    WalsenderGone,
    #[error("the server sent invalid pgoutput")]
    Decode(#[from] DecodeError),
    #[error(
        "the Kafka client cannot determine which records the broker has stored ({0}); unconfirmed rows are published \
         again"
    )]
    Sink(String),
    #[error("the row in walpost.checkpoint was deleted or belongs to another epoch: {0}")]
    CheckpointLost(String),
    #[error("{0}")]
    Outdated(String),
    #[error(
        "Postgres sent a new transaction at {0}, a position that was already read: the server is running on an older \
         copy of its disk"
    )]
    OtherHistory(Lsn),
}
