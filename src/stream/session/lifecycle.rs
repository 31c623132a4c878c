//! The inputs and the results of a session.

use std::sync::Arc;

use super::KnownTables;
use crate::config::Outbox;
use crate::database::catalog::history::HistoryCheck;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::queues::ParkedQueues;
use crate::pgoutput::decoder::DecodeError;
use crate::postgres::StreamError;
use crate::postgres::replication::protocol::StandbyStatusUpdate;
use crate::postgres::replication::stream::{Stream, Transport};
use crate::postgres::socket::Socket;
use crate::shutdown::Shutdown;
use crate::status::{Telemetry, TopicMetrics};
use crate::stream::ack::DeliveredRows;
use crate::stream::control::ControlConnection;
use crate::stream::session::ending::SessionGoal;
use crate::stream::session::protocol::{PgoutputMode, ProtocolSwitchRequest};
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

/// Why a session ended.
#[derive(Debug)]
pub enum SessionEnd {
    /// The relay was asked to stop, or has caught up.
    Drained(DrainResult),
    Failed(SessionError),
    /// The server is shutting down, and the relay must not delay it.
    ServerStopping(String),
    /// The publication no longer matches the checkpoint.
    PublicationChanged(Diagnosis),
    /// A manual decision is required. This ends the session only with `--until-caught-up`.
    Stopped(Diagnosis),
    /// No broker has answered for too long. This also ends the session only with `--until-caught-up`.
    KafkaUnreachable,
    /// The parking limits were reached, and a retry or a discard may now make space.
    ParkedFirst,
    /// Other shards have taken over, and everything that this slot had to send is confirmed.
    Closed,
    /// The relay reconnects at once with the other protocol version.
    SwitchesProtocol(ProtocolSwitchRequest),
}

/// The outcome of a graceful stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainResult {
    /// The number of rows that Kafka did not acknowledge in time.
    pub undelivered: usize,
    /// Whether everything that was read is confirmed to Postgres, so that there will be no duplicates.
    pub confirmed: bool,
    /// Whether the relay had stopped at a row. That row is not counted in `undelivered`.
    pub stopped: bool,
    /// Whether parked messages are still waiting for their topic.
    pub has_deferred: bool,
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

/// The state that a session leaves to the next one.
pub struct SessionCarryover {
    pub confirmed: Lsn,
    /// The furthest WAL position that the server has reported, sent, or written on behalf of the relay.
    pub received: Lsn,
    /// The last position that is known to be recorded in the checkpoint.
    pub recorded: Lsn,
    /// The delivered rows that the next session may skip, or None if it must not skip any.
    pub remembered: Option<DeliveredRows>,
    pub history: HistoryCheck,
    /// Whether the session ended with [`SessionError::OtherHistory`].
    pub history_changed: bool,
    /// Whether the confirmed position has advanced.
    pub progressed: bool,
    /// Whether the session ended with [`SessionEnd::ParkedFirst`].
    pub parked_first: bool,
    /// Set if the session has fallen back to protocol version 1: see [`PgoutputMode::Fallback`].
    pub fallback_until: Option<Lsn>,
    /// The connection that keeps standbys from taking the slot while the relay switches the protocol.
    pub reservation: Option<ControlConnection>,
}

/// Sends a final confirmation and ends the stream, so that the slot is exactly at `confirmed` after the process exits.
pub(super) async fn close_gracefully<S: Transport>(
    mut stream: Stream<S>,
    confirmed: Lsn,
    mut control: ControlConnection,
    sign_off: bool,
) {
    let closed = match stream.send_status(&StandbyStatusUpdate::new(stream.received(), confirmed)).await {
        Ok(()) => stream.finish().await,
        Err(error) => Err(error),
    };
    if let Err(error) = closed {
        tracing::warn!(
            error = error.text(),
            "the server did not confirm the end of the stream; some rows may be duplicated"
        );
    }
    if sign_off {
        control.sign_off().await;
    }
}
