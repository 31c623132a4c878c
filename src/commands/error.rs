//! Defines the error of a command, which consists of a message for the user and an exit code.

use std::error::Error;
use std::{fmt, io};

use crate::catalog::TableProblem;
use crate::catalog::columns::ColumnsError;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::kafka::InvalidKafkaSettings;
use crate::message::outbox::MappingError;
use crate::message::router::TemplateError;
use crate::names::TableNameError;
use crate::postgres::error::{StreamError, may_pass};
use crate::postgres::{ConnectError, ConnectionStringError, ErrorKind, QueryError, SqlError};
use crate::relay::CatchUpError;
use crate::relay::table_publisher::PublishError;
use crate::table::joining::JoinError;

/// The exit codes of the process.
pub mod exit {
    /// The command succeeded, or the relay was stopped by a signal.
    pub const DONE: u8 = 0;
    /// A check failed, or the confirmation was declined.
    pub const CHECK_FAILED: u8 = 1;
    /// The command was used incorrectly.
    pub const USAGE: u8 = 2;
    /// Postgres or Kafka is unreachable, or Kafka rejected the login.
    pub const UNREACHABLE: u8 = 69;
    /// walpost encountered an internal error.
    pub const BUG: u8 = 70;
    /// A temporary failure occurred, and the command can be retried.
    pub const TEMPORARY: u8 = 75;
    /// Postgres rejected the login, or a privilege or an ACL is missing.
    pub const NOT_PERMITTED: u8 = 77;
    /// The configuration is invalid.
    pub const CONFIGURATION: u8 = 78;
    /// An operator must make a decision, for example about a lost slot, a gap or a message that cannot be sent.
    pub const DECISION: u8 = 100;
}

/// The result of a command or of one of its steps.
pub type CommandResult<T = ()> = Result<T, CommandError>;

/// The failure of any command. `?` converts the errors of the lower layers, each with its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{diagnosis}")]
pub struct CommandError {
    exit_code: u8,
    /// The reason includes the text of all causes.
    pub diagnosis: Diagnosis,
    cause: Option<Box<dyn Error + Send + Sync>>,
}

impl CommandError {
    pub fn new(exit_code: u8, reason: impl Into<String>, remedy: impl Into<String>) -> CommandError {
        CommandError::diagnosed(exit_code, Diagnosis::new(reason, remedy))
    }

    pub fn diagnosed(exit_code: u8, diagnosis: Diagnosis) -> CommandError {
        CommandError { exit_code, diagnosis, cause: None }
    }

    /// Keeps `cause`, so that a caller can branch on it with [`CommandError::cause`].
    pub fn caused_by(exit_code: u8, cause: impl Error + Send + Sync + 'static) -> CommandError {
        CommandError { exit_code, diagnosis: Diagnosis::new(cause.text(), ""), cause: Some(Box::new(cause)) }
    }

    /// Returns an error without a message, for a command that has already printed its findings.
    pub fn reported(exit_code: u8) -> CommandError {
        CommandError::new(exit_code, "", "")
    }

    pub fn signals(error: io::Error) -> CommandError {
        CommandError::caused_by(exit::BUG, error).context("cannot install the signal handlers")
    }

    pub fn thread(error: io::Error) -> CommandError {
        CommandError::caused_by(exit::BUG, error).context("cannot start a thread")
    }

    pub fn no_broker(error: Diagnosis) -> CommandError {
        let Diagnosis { reason, remedy } = crate::kafka::no_broker(error);
        CommandError::new(exit::UNREACHABLE, reason, remedy)
    }

    pub fn unknown_table(table: &str) -> CommandError {
        let reason = format!("--in-table {table:?} is not a configured table");
        CommandError::new(exit::USAGE, reason, "write the name as it appears in the settings")
    }

    /// Prefixes the reason with a description of what failed.
    pub fn context(mut self, what: impl fmt::Display) -> CommandError {
        self.diagnosis.reason = format!("{what}: {}", self.diagnosis.reason);
        self
    }

    pub fn with_remedy(mut self, remedy: impl Into<String>) -> CommandError {
        self.diagnosis.remedy = remedy.into();
        self
    }

    pub fn with_exit_code(self, exit_code: u8) -> CommandError {
        CommandError { exit_code, ..self }
    }

    pub fn exit_code(&self) -> u8 {
        self.exit_code
    }

    /// Returns the underlying error if it has the type `E`.
    pub fn cause<E: Error + 'static>(&self) -> Option<&E> {
        self.cause.as_ref()?.downcast_ref()
    }
}

/// Implements `From` for each entry of the form `ErrorType => exit code`, optionally with a context or a remedy.
macro_rules! conversions {
    ($error:ident: $($source:ty => $code:expr $(, $method:ident($text:expr))?;)*) => {$(
        impl From<$source> for CommandError {
            fn from($error: $source) -> CommandError {
                $(let $method = $text;)?
                CommandError::caused_by($code, $error)$(.$method($method))?
            }
        }
    )*};
}

conversions! { error:
    io::Error => exit::TEMPORARY, context("cannot write the output");
    ConnectionStringError => exit::CONFIGURATION, with_remedy(error.remedy());
    ConnectError => exit_code_for_connection(error.kind()), with_remedy(error.remedy());
    StreamError => exit_code_for_connection(error.kind()), with_remedy(error.remedy());
    SqlError => exit_code_for_sqlstate(error.code().map(|code| code.code()));

    QueryError => match error {
        QueryError::TooManyTables => exit::CONFIGURATION,
        _ => exit_code_for_sqlstate(error.sqlstate()),
    };
    JoinError => match error {
        JoinError::NotPermitted(_) => exit::NOT_PERMITTED,
        JoinError::Unsuitable(_) => exit::CONFIGURATION,
        JoinError::Temporary(_) => exit::TEMPORARY,
    };
    crate::catalog::slot::SlotError => exit_code_for_sqlstate(error.sqlstate());
    crate::store::steps::StepError => exit_code_for_sqlstate(error.sqlstate());



    TableNameError => exit::CONFIGURATION, context("postgres.table is invalid");
    TableProblem => exit::CONFIGURATION;
    ColumnsError => exit::CONFIGURATION, context("the settings do not match the table");
    MappingError => exit::CONFIGURATION, context("the table's columns cannot be mapped to messages");
    TemplateError => exit::CONFIGURATION, context("route.topic is invalid");
    crate::store::shards::ShardingRequestError => exit::CONFIGURATION;
    InvalidKafkaSettings => exit::CONFIGURATION;
    CatchUpError => exit_code_for_relay(&error);
    PublishError => exit_code_for_publishing(&error), with_remedy(publishing_remedy(&error));
}

/// Returns the exit code for a connection that could not be opened.
pub(super) fn exit_code_for_connection(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Unreachable | ErrorKind::ShuttingDown | ErrorKind::ReadOnly => exit::UNREACHABLE,
        ErrorKind::TooManyConnections | ErrorKind::SlotInUse => exit::TEMPORARY,
        ErrorKind::Auth | ErrorKind::NotPermitted => exit::NOT_PERMITTED,
        ErrorKind::NoDatabase
        | ErrorKind::Tls
        | ErrorKind::Pooler
        | ErrorKind::UndefinedObject
        | ErrorKind::ObjectNotInState
        | ErrorKind::Protocol
        | ErrorKind::Other => exit::CONFIGURATION,
    }
}

/// Returns the exit code for a statement that failed.
pub(super) fn exit_code_for_sqlstate(code: Option<&str>) -> u8 {
    match code {
        Some("42501") => exit::NOT_PERMITTED,
        code if may_pass(code) => exit::TEMPORARY,
        _ => exit::CONFIGURATION,
    }
}

/// Returns the exit code for a connection that failed after the same settings had worked.
pub(super) fn exit_code_for_reconnection(error: &ConnectError) -> u8 {
    match exit_code_for_connection(error.kind()) {
        code @ (exit::UNREACHABLE | exit::NOT_PERMITTED) => code,
        _ => exit_code_for_sqlstate(error.sqlstate()),
    }
}

fn exit_code_for_relay(why: &CatchUpError) -> u8 {
    match why {
        CatchUpError::Unreachable { .. } => exit::UNREACHABLE,
        CatchUpError::NotPermitted { .. } => exit::NOT_PERMITTED,
        CatchUpError::Temporary { .. } => exit::TEMPORARY,
        CatchUpError::Blocked { .. } => exit::CONFIGURATION,
        CatchUpError::Decision { .. } => exit::DECISION,
    }
}

fn exit_code_for_publishing(error: &PublishError) -> u8 {
    match error {
        PublishError::Read(error) => exit_code_for_reconnection(error),
        PublishError::Stopped(_) => exit::DECISION,
        PublishError::Parked(error) => exit_code_for_sqlstate(error.sqlstate()),
        PublishError::Sink(_) => exit::TEMPORARY,
    }
}

fn publishing_remedy(error: &PublishError) -> String {
    match error {
        PublishError::Stopped(diagnosis) => diagnosis.remedy.clone(),
        PublishError::Read(error) => error.remedy(),
        PublishError::Parked(_) | PublishError::Sink(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_and_remedy_keep_the_exit_code_and_the_cause() {
        let error = CommandError::from(io::Error::other("disk full")).context("report").with_remedy("free space");
        assert_eq!(error.text(), "report: cannot write the output: disk full; free space");
        assert_eq!(error.exit_code(), exit::TEMPORARY);
        assert!(error.cause::<io::Error>().is_some() && error.cause::<CatchUpError>().is_none());
    }
}
