//! Defines the error of the commands, of recovery and of cleanup, which consists of a diagnosis and a kind.

use std::error::Error;
use std::{fmt, io};

use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::kafka::InvalidKafkaSettings;
use crate::message::outbox::MappingError;
use crate::message::router::TemplateError;
use crate::names::TableNameError;
use crate::postgres::error::{StreamError, may_pass};
use crate::postgres::{ConnectError, ConnectionStringError, ErrorKind, QueryError, SqlError};

/// What a failure means for its caller. A command derives its kind from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// A check failed, or the confirmation was declined.
    CheckFailed,
    /// The request itself is invalid.
    Usage,
    /// Postgres or Kafka is unreachable, or Kafka rejected the login.
    Unreachable,
    /// walpost encountered an internal error.
    Bug,
    /// The operation can be repeated.
    Temporary,
    /// Postgres rejected the login, or a privilege or an ACL is missing.
    NotPermitted,
    /// The settings are invalid, or do not fit the database.
    Configuration,
    /// An operator must make a decision, for example about a lost slot, a gap or a message that cannot be sent.
    Decision,
}

impl FailureKind {
    /// Returns whether another attempt can succeed without an operator.
    pub fn is_retryable(self) -> bool {
        match self {
            FailureKind::Unreachable | FailureKind::Temporary => true,
            FailureKind::CheckFailed
            | FailureKind::Usage
            | FailureKind::Bug
            | FailureKind::NotPermitted
            | FailureKind::Configuration
            | FailureKind::Decision => false,
        }
    }

    /// Classifies a connection that could not be opened.
    pub fn of_connection(kind: ErrorKind) -> FailureKind {
        connection_kinds(kind).0
    }

    /// Classifies a connection that a relay could not open while it was asked to catch up.
    pub fn of_relay_connection(kind: ErrorKind) -> FailureKind {
        connection_kinds(kind).1
    }

    /// Classifies a connection that failed after the same settings had worked.
    pub fn of_reconnection(error: &ConnectError) -> FailureKind {
        match FailureKind::of_connection(error.kind()) {
            kind @ (FailureKind::Unreachable | FailureKind::NotPermitted) => kind,
            _ => FailureKind::of_sqlstate(error.sqlstate()),
        }
    }

    /// Classifies a statement that failed.
    pub fn of_sqlstate(code: Option<&str>) -> FailureKind {
        match code {
            Some("42501") => FailureKind::NotPermitted,
            code if may_pass(code) => FailureKind::Temporary,
            _ => FailureKind::Configuration,
        }
    }
}

/// Returns the kind for a command, and the kind for a relay. They differ because both sets of exit codes are released.
fn connection_kinds(kind: ErrorKind) -> (FailureKind, FailureKind) {
    use FailureKind::{Configuration, NotPermitted, Temporary, Unreachable};
    match kind {
        ErrorKind::Unreachable => (Unreachable, Unreachable),
        ErrorKind::ShuttingDown | ErrorKind::ReadOnly => (Unreachable, Temporary),
        ErrorKind::TooManyConnections | ErrorKind::SlotInUse => (Temporary, Temporary),
        ErrorKind::Auth | ErrorKind::NotPermitted => (NotPermitted, NotPermitted),
        ErrorKind::NoDatabase | ErrorKind::UndefinedObject | ErrorKind::ObjectNotInState => {
            (Configuration, Configuration)
        }
        ErrorKind::Tls | ErrorKind::Pooler | ErrorKind::Protocol => (Configuration, Unreachable),
        ErrorKind::Other => (Configuration, Temporary),
    }
}

/// The result of an operation that ends with a [`Failure`] if it fails.
pub type Fallible<T = ()> = Result<T, Failure>;

/// The failure of an operation. `?` converts the errors of the lower layers, each with its kind.
#[derive(Debug, thiserror::Error)]
#[error("{diagnosis}")]
pub struct Failure {
    kind: FailureKind,
    /// The reason includes the text of all causes.
    pub diagnosis: Diagnosis,
    cause: Option<Box<dyn Error + Send + Sync>>,
}

impl Failure {
    pub fn new(kind: FailureKind, reason: impl Into<String>, remedy: impl Into<String>) -> Failure {
        Failure::diagnosed(kind, Diagnosis::new(reason, remedy))
    }

    pub fn diagnosed(kind: FailureKind, diagnosis: Diagnosis) -> Failure {
        Failure { kind, diagnosis, cause: None }
    }

    /// Keeps `cause`, so that a caller can branch on it with [`Failure::cause`].
    pub fn caused_by(kind: FailureKind, cause: impl Error + Send + Sync + 'static) -> Failure {
        Failure { kind, diagnosis: Diagnosis::new(cause.text(), ""), cause: Some(Box::new(cause)) }
    }

    /// Returns an error without a message, for a command that has already printed its findings.
    pub fn reported(kind: FailureKind) -> Failure {
        Failure::new(kind, "", "")
    }

    pub fn signals(error: io::Error) -> Failure {
        Failure::caused_by(FailureKind::Bug, error).context("cannot install the signal handlers")
    }

    pub fn thread(error: io::Error) -> Failure {
        Failure::caused_by(FailureKind::Bug, error).context("cannot start a thread")
    }

    pub fn no_broker(error: Diagnosis) -> Failure {
        let Diagnosis { reason, remedy } = crate::kafka::no_broker(error);
        Failure::new(FailureKind::Unreachable, reason, remedy)
    }

    pub fn unknown_table(table: &str) -> Failure {
        let reason = format!("--in-table {table:?} is not a configured table");
        Failure::new(FailureKind::Usage, reason, "write the name as it appears in the settings, with its schema")
    }

    /// Prefixes the reason with a description of what failed.
    pub fn context(mut self, what: impl fmt::Display) -> Failure {
        self.diagnosis.reason = format!("{what}: {}", self.diagnosis.reason);
        self
    }

    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Failure {
        self.diagnosis.remedy = remedy.into();
        self
    }

    /// Replaces the remedy if a privilege is missing.
    pub fn if_not_permitted(self, remedy: impl Into<String>) -> Failure {
        if self.kind == FailureKind::NotPermitted { self.with_remedy(remedy) } else { self }
    }

    pub fn with_kind(self, kind: FailureKind) -> Failure {
        Failure { kind, ..self }
    }

    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// Returns the underlying error if it has the type `E`.
    pub fn cause<E: Error + 'static>(&self) -> Option<&E> {
        self.cause.as_ref()?.downcast_ref()
    }
}

/// Implements `From` for each entry of the form `ErrorType => kind`, optionally with a context or a remedy.
macro_rules! conversions {
    ($error:ident: $($source:ty => $kind:expr $(, $method:ident($text:expr))?;)*) => {$(
        impl From<$source> for Failure {
            fn from($error: $source) -> Failure {
                $(let $method = $text;)?
                Failure::caused_by($kind, $error)$(.$method($method))?
            }
        }
    )*};
}

conversions! { error:
    io::Error => FailureKind::Temporary, context("cannot write the output");
    ConnectionStringError => FailureKind::Configuration, with_remedy(error.remedy());
    ConnectError => FailureKind::of_connection(error.kind()), with_remedy(error.remedy());
    StreamError => FailureKind::of_connection(error.kind()), with_remedy(error.remedy());
    SqlError => FailureKind::of_sqlstate(error.code().map(|code| code.code()));
    QueryError => match error {
        QueryError::UnusableSchema { is_denied: true, .. } => FailureKind::NotPermitted,
        QueryError::TooManyTables | QueryError::UnusableSchema { .. } => FailureKind::Configuration,
        _ => FailureKind::of_sqlstate(error.sqlstate()),
    };
    TableNameError => FailureKind::Configuration, context("postgres.table is invalid");
    MappingError => FailureKind::Configuration, context("the table's columns cannot be mapped to messages");
    TemplateError => FailureKind::Configuration, context("route.topic is invalid");
    InvalidKafkaSettings => FailureKind::Configuration;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_and_remedy_keep_the_kind_and_the_cause() {
        let error = Failure::from(io::Error::other("disk full")).context("report").with_remedy("free space");
        assert_eq!(error.text(), "report: cannot write the output: disk full; free space");
        assert_eq!(error.kind(), FailureKind::Temporary);
        assert!(error.cause::<io::Error>().is_some() && error.cause::<QueryError>().is_none());
    }
}
