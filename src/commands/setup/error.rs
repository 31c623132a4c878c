//! Why setup did not come to its end, with the remedy in the text, and the exit code that belongs to it.

use crate::catalog::CatalogError;
use crate::catalog::TableProblem;
use crate::catalog::columns::ColumnsError;
use crate::catalog::slot::SlotError;
use crate::names::TableNameError;
use crate::postgres::error::may_pass;
use crate::postgres::{AddressError, ConnectError, ErrorKind};
use crate::store::checkpoint::CheckpointError;
use crate::store::shards::ShardError;
use crate::store::steps::StepError;

/// Why setup did not come to its end.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("{}; {}", .0, .0.remedy())]
    Address(AddressError),
    #[error("{}; {}", .0, .0.remedy())]
    Connect(Box<ConnectError>),
    #[error("postgres.table cannot be used")]
    TableName(#[from] TableNameError),
    #[error("{0}")]
    Table(#[from] TableProblem),
    #[error("the settings do not fit the table")]
    Columns(#[from] ColumnsError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error(transparent)]
    Slot(#[from] SlotError),
    #[error(transparent)]
    Step(#[from] StepError),
    #[error("this is PostgreSQL {version}; walpost needs 14 or later")]
    Version { version: String },
    #[error("this server is a standby (in recovery); connect to the primary")]
    Standby,
    #[error("wal_level is {level}, and logical decoding needs logical: {remedy}{pending}")]
    WalLevel { level: String, remedy: &'static str, pending: &'static str },
    #[error(
        "all {limit} replication slots of the server are taken ({}); drop one that nobody needs, or raise \
        max_replication_slots and restart", holders.join(", ")
    )]
    NoSlotLeft { limit: i64, holders: Vec<String> },
    #[error("{reason}. A person must decide: {remedy}")]
    Decide { reason: String, remedy: String },
    #[error("{reason}. {remedy}")]
    Refused { reason: String, remedy: String },
    #[error("slot {slot} is held by {holder}; stop that first")]
    SlotHeld { slot: String, holder: String },
    #[error(
        "{table} is to come through the slot, but {holder} reads that, and does not know the table yet; stop the relay and its replicas, \
         run this, and start them with the new settings: Postgres keeps their rows meanwhile"
    )]
    TableBesideRelay { table: String, holder: String },
    #[error("slot {slot} is being recovered by {holder}; let that finish, or end it first")]
    AtWork { slot: String, holder: String },
    #[error("role {role} does not exist; run CREATE ROLE {role} LOGIN REPLICATION PASSWORD '...' first")]
    NoRole { role: String },
    #[error("the outbox of slot {slot} is being divided or recovered by {holder}; let that finish, or end it first")]
    Busy { slot: String, holder: String },
    #[error(transparent)]
    Shard(#[from] ShardError),
    #[error("this is PostgreSQL {version}; an outbox is divided by row filters, which there are from 15 on")]
    NoRowFilters { version: String },
    #[error(
        "the last division is not finished: slot {slot} has rows to send yet; start its relay, or see `walpost status` and \
        `walpost parked list`"
    )]
    StillClosing { slot: String },
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl SetupError {
    /// The exit code of a one-shot command.
    pub fn exit_code(&self) -> u8 {
        match self {
            SetupError::Address(_) => 78,
            SetupError::Connect(error) => by_kind(error.kind()),
            SetupError::TableName(_)
            | SetupError::Table(_)
            | SetupError::Columns(_)
            | SetupError::Version { .. }
            | SetupError::WalLevel { .. }
            | SetupError::Refused { .. }
            | SetupError::Shard(_)
            | SetupError::NoRowFilters { .. }
            | SetupError::NoSlotLeft { .. }
            | SetupError::NoRole { .. } => 78,
            SetupError::Decide { .. } => 100,
            SetupError::Standby
            | SetupError::SlotHeld { .. }
            | SetupError::TableBesideRelay { .. }
            | SetupError::StillClosing { .. }
            | SetupError::Busy { .. }
            | SetupError::AtWork { .. } => 75,
            SetupError::Output(_) => 75,
            SetupError::Catalog(error) => by_sqlstate(error.sqlstate()),
            SetupError::Checkpoint(error) => by_sqlstate(error.sqlstate()),
            SetupError::Slot(error) => by_sqlstate(error.sqlstate()),
            SetupError::Step(error) => by_sqlstate(error.sqlstate()),
        }
    }
}

/// The exit code for a connection that could not be made.
pub(crate) fn by_kind(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Unreachable | ErrorKind::ShuttingDown | ErrorKind::ReadOnly => 69,
        ErrorKind::TooManyConnections | ErrorKind::SlotInUse => 75,
        ErrorKind::Auth | ErrorKind::NotPermitted => 77,
        ErrorKind::NoDatabase
        | ErrorKind::Tls
        | ErrorKind::Pooler
        | ErrorKind::UndefinedObject
        | ErrorKind::ObjectNotInState
        | ErrorKind::Protocol
        | ErrorKind::Other => 78,
    }
}

/// 77 for what is not permitted, 78 for what a repeat meets again; the rest may pass.
pub(crate) fn by_sqlstate(code: Option<&str>) -> u8 {
    match code {
        Some("42501") => 77,
        code if may_pass(code) => 75,
        _ => 78,
    }
}
