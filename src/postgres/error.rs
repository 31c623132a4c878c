//! The errors of Postgres connections, each with its cause and its remedy. Code that reacts to an error should match on
//! [`ErrorKind`].

use std::fmt;
use std::io;

use crate::diagnosis::Diagnosis;
use crate::postgres::remedy::{POOLER, auth_remedy, server_remedy};
use crate::postgres::replication::protocol::{ProtocolError, take_text};
use crate::postgres::tls::TlsError;

mod values;

pub use values::StatementError;

/// The categories of errors that walpost handles differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// No server responded, because of DNS, the network, a refused connection, a timeout or a broken connection.
    Unreachable,
    /// The server is stopping, has crashed or is still starting (SQLSTATE 57P01 to 57P03).
    ShuttingDown,
    /// A connection limit such as `max_wal_senders` was reached (53300).
    TooManyConnections,
    /// Another session holds the slot (55006).
    SlotInUse,
    /// The password, pg_hba.conf or the role prevented the login (class 28).
    Auth,
    /// The database does not exist (3D000).
    NoDatabase,
    /// The role lacks a privilege (42501).
    NotPermitted,
    Tls,
    /// A pooler or proxy in front of Postgres does not support replication.
    Pooler,
    /// The server is read-only (25006), or does not match `target_session_attrs`.
    ReadOnly,
    /// A slot, publication or table does not exist (42704 and 42P01).
    UndefinedObject,
    /// The slot was invalidated, or `wal_level` is too low (55000).
    ObjectNotInState,
    /// The peer does not follow the Postgres protocol.
    Protocol,
    Other,
}

impl ErrorKind {
    /// Classifies a SQLSTATE.
    pub fn of_sqlstate(sqlstate: &str) -> ErrorKind {
        match sqlstate {
            "57P01" | "57P02" | "57P03" => ErrorKind::ShuttingDown,
            // The server has ended a session that was idle in a transaction.
            "25P03" => ErrorKind::Unreachable,
            "53300" => ErrorKind::TooManyConnections,
            "55006" => ErrorKind::SlotInUse,
            "3D000" => ErrorKind::NoDatabase,
            "42501" => ErrorKind::NotPermitted,
            "25006" => ErrorKind::ReadOnly,
            "42704" | "42P01" => ErrorKind::UndefinedObject,
            "55000" => ErrorKind::ObjectNotInState,
            "08P01" => ErrorKind::Protocol,
            _ if sqlstate.starts_with("28") => ErrorKind::Auth,
            _ if sqlstate.starts_with("08") => ErrorKind::Unreachable,
            _ => ErrorKind::Other,
        }
    }

    /// Returns the value of the metric label.
    pub fn as_str(self) -> &'static str {
        match self {
            ErrorKind::Unreachable => "unreachable",
            ErrorKind::ShuttingDown => "shutting_down",
            ErrorKind::TooManyConnections => "too_many_connections",
            ErrorKind::SlotInUse => "slot_in_use",
            ErrorKind::Auth => "auth",
            ErrorKind::NoDatabase => "no_database",
            ErrorKind::NotPermitted => "not_permitted",
            ErrorKind::Tls => "tls",
            ErrorKind::Pooler => "pooler",
            ErrorKind::ReadOnly => "read_only",
            ErrorKind::UndefinedObject => "undefined_object",
            ErrorKind::ObjectNotInState => "object_not_in_state",
            ErrorKind::Protocol => "protocol",
            ErrorKind::Other => "other",
        }
    }

    /// Returns whether the error may resolve without intervention.
    pub fn is_temporary(self) -> bool {
        use ErrorKind::*;
        matches!(self, Unreachable | ShuttingDown | TooManyConnections | SlotInUse)
    }
}

/// Returns whether a statement that failed with this SQLSTATE may succeed if it is retried unchanged. A missing
/// SQLSTATE means that the connection broke.
pub(crate) fn may_pass(sqlstate: Option<&str>) -> bool {
    sqlstate.is_none_or(|code| {
        // These are transaction conflicts, exhausted resources, operator interventions, a lock timeout, and a standby
        // that is being promoted.
        let passes =
            ["40", "53", "57"].iter().any(|class| code.starts_with(class)) || ["55P03", "25006"].contains(&code);
        passes || ErrorKind::of_sqlstate(code).is_temporary()
    })
}

/// Classifies an error that the SQL client returned.
pub fn kind_of(error: &tokio_postgres::Error) -> ErrorKind {
    ConnectionFailure::from_client(error).kind()
}

/// An ErrorResponse or NoticeResponse from the server, without the values that it has quoted from a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerError {
    pub severity: String,
    pub sqlstate: String,
    pub message: String,
    pub detail: Option<String>,
    pub hint: Option<String>,
    /// The name of the Postgres function that reported the error, which is never translated.
    pub routine: Option<String>,
}

impl ServerError {
    /// Parses the body of the message. Missing or truncated fields are left empty.
    pub fn parse(mut body: &[u8]) -> ServerError {
        let mut error = ServerError::default();
        let mut context = None;
        while let Some((&field, rest)) = body.split_first().filter(|(field, _)| **field != 0) {
            body = rest;
            let Ok(text) = take_text(&mut body) else { break };
            match field {
                // 'V' is never translated and comes after 'S'.
                b'S' | b'V' => error.severity = text,
                b'C' => error.sqlstate = text,
                b'M' => error.message = text,
                b'D' => error.detail = Some(text),
                b'H' => error.hint = Some(text),
                b'R' => error.routine = Some(text),
                b'W' => context = Some(text),
                _ => {}
            }
        }
        error.without_values(context.as_deref())
    }

    /// Returns whether a stream reports that the publication did not yet exist at the slot's position. That is an error
    /// up to PostgreSQL 17, and a warning from 18 on. The warning about waiting for a standby has the same code.
    pub fn is_unknown_publication(&self) -> bool {
        match self.severity.as_str() {
            "WARNING" => self.routine.as_deref() == Some("LoadPublications"),
            _ => self.sqlstate == "42704",
        }
    }

    pub fn kind(&self) -> ErrorKind {
        // Connection poolers accept only a few startup parameters, and reject others with this text.
        if self.message.to_ascii_lowercase().contains("unsupported startup parameter") {
            return ErrorKind::Pooler;
        }
        ErrorKind::of_sqlstate(&self.sqlstate)
    }
}

impl From<&tokio_postgres::error::DbError> for ServerError {
    fn from(error: &tokio_postgres::error::DbError) -> Self {
        let whole = ServerError {
            severity: error.severity().to_owned(),
            sqlstate: error.code().code().to_owned(),
            message: error.message().to_owned(),
            detail: error.detail().map(str::to_owned),
            hint: error.hint().map(str::to_owned),
            routine: error.routine().map(str::to_owned),
        };
        whole.without_values(error.where_())
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = if self.severity.is_empty() { "ERROR" } else { &self.severity };
        write!(f, "{severity}: {} (SQLSTATE {})", self.message, self.sqlstate)?;
        if let Some(detail) = &self.detail {
            write!(f, "; detail: {detail}")?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "; hint: {hint}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ServerError {}

/// The reasons why authentication failed on the client's side.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    #[error("the server requires a password, but none is configured")]
    PasswordMissing,
    #[error("the server requires {0} authentication, which walpost does not support")]
    Unsupported(String),
    #[error("channel_binding=require, but {0}")]
    ChannelBinding(&'static str),
    #[error(
        "the server's scram_iterations exceeds 100000, the most that walpost accepts to protect itself from a \
         malicious server"
    )]
    ScramIterations,
    #[error("SCRAM failed: {0}")]
    Scram(String),
}

/// The reasons why one connection attempt or one command failed. Each message includes its cause, because several
/// failures may be listed in one sentence.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionFailure {
    #[error("the host name cannot be resolved ({0})")]
    Resolve(io::Error),
    #[error("no response within {0} s")]
    Timeout(u64),
    #[error("{0}")]
    Connect(io::Error),
    #[error("the connection broke while {during} ({cause})")]
    Io { during: &'static str, cause: io::Error },
    #[error("the server closed the connection while {0}")]
    Closed(&'static str),
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Server(Box<ServerError>),
    #[error("{0}")]
    Auth(#[from] AuthError),
    #[error("{}", .0.reason)]
    Token(Box<Diagnosis>),
    #[error("{0}")]
    Protocol(#[from] ProtocolError),
    #[error("the server is {found}, but target_session_attrs={wanted}")]
    SessionAttrs { wanted: &'static str, found: &'static str },
    #[error("the server does not understand replication commands ({0})")]
    Pooler(Box<ServerError>),
    #[error("a pooler in front of Postgres drops the session settings (the startup parameter `options`)")]
    OptionsLost,
    #[error("{0}")]
    Other(String),
}

impl ConnectionFailure {
    pub(crate) fn server(error: ServerError) -> ConnectionFailure {
        ConnectionFailure::Server(Box::new(error))
    }

    pub(crate) fn io(during: &'static str, cause: io::Error) -> ConnectionFailure {
        match cause.kind() {
            io::ErrorKind::UnexpectedEof => ConnectionFailure::Closed(during),
            _ => ConnectionFailure::Io { during, cause },
        }
    }

    /// Classifies an error of the SQL client, which distinguishes its own causes only by their text.
    pub(crate) fn from_client(error: &tokio_postgres::Error) -> ConnectionFailure {
        if let Some(error) = error.as_db_error() {
            return ConnectionFailure::server(error.into());
        }
        if error.is_closed() {
            return ConnectionFailure::Closed("waiting for a response");
        }
        let cause = std::error::Error::source(error);
        if let Some(cause) = cause.and_then(|cause| cause.downcast_ref::<io::Error>()) {
            return ConnectionFailure::io("waiting for a response", io::Error::new(cause.kind(), cause.to_string()));
        }
        let text = match cause {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
        if text.contains("password missing") {
            AuthError::PasswordMissing.into()
        } else if text.contains("channel binding") {
            AuthError::ChannelBinding("the server did not use it").into()
        } else if text.contains("iteration count") {
            AuthError::ScramIterations.into()
        } else if text.contains("unsupported authentication method") {
            AuthError::Unsupported("GSSAPI, SSPI or an unknown kind of".to_owned()).into()
        } else if text.contains("SASL mechanism") {
            AuthError::Unsupported("an unknown SASL".to_owned()).into()
        } else if text.contains("authentication error") {
            AuthError::Scram(text).into()
        } else {
            ConnectionFailure::Other(text)
        }
    }

    pub fn kind(&self) -> ErrorKind {
        match self {
            ConnectionFailure::Resolve(_)
            | ConnectionFailure::Timeout(_)
            | ConnectionFailure::Connect(_)
            | ConnectionFailure::Io { .. }
            | ConnectionFailure::Closed(_) => ErrorKind::Unreachable,
            ConnectionFailure::Tls(_) => ErrorKind::Tls,
            ConnectionFailure::Server(error) => error.kind(),
            ConnectionFailure::Auth(_) | ConnectionFailure::Token(_) => ErrorKind::Auth,
            ConnectionFailure::Protocol(_) => ErrorKind::Protocol,
            ConnectionFailure::SessionAttrs { .. } => ErrorKind::ReadOnly,
            ConnectionFailure::Pooler(_) | ConnectionFailure::OptionsLost => ErrorKind::Pooler,
            ConnectionFailure::Other(_) => ErrorKind::Other,
        }
    }

    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            ConnectionFailure::Server(error) | ConnectionFailure::Pooler(error) => Some(&error.sqlstate),
            _ => None,
        }
    }

    pub(super) fn remedy(&self, user: &str, database: &str) -> String {
        match self {
            ConnectionFailure::Resolve(_) => {
                "check the host name in the connection string, and the DNS configuration of this host".into()
            }
            ConnectionFailure::Timeout(_) => {
                "check the host and port, any firewalls, and that the server is not overloaded; connect_timeout in the \
                 connection string sets how long to wait"
                    .into()
            }
            ConnectionFailure::Connect(cause) if cause.kind() == io::ErrorKind::ConnectionRefused => {
                "nothing is listening there: check the host and port, that Postgres is running, and that its \
                 listen_addresses includes that address (IPv4 and IPv6 are separate)"
                    .into()
            }
            ConnectionFailure::Connect(cause) if cause.kind() == io::ErrorKind::NotFound => {
                "the socket file does not exist: check that Postgres is running and its unix_socket_directories, or \
                 specify a host"
                    .into()
            }
            ConnectionFailure::Connect(_) | ConnectionFailure::Io { .. } | ConnectionFailure::Closed(_) => {
                "check that the server is running and reachable from this host; its log shows why it closed a \
                 connection"
                    .into()
            }
            ConnectionFailure::Tls(error) => error.remedy(),
            ConnectionFailure::Auth(error) => auth_remedy(error, user),
            ConnectionFailure::Token(failure) => failure.remedy.clone(),
            ConnectionFailure::Server(error) => server_remedy(error, user, database),
            ConnectionFailure::Protocol(_) => "check that the host and port belong to a Postgres server".into(),
            ConnectionFailure::SessionAttrs { .. } => {
                "during a failover, wait until a standby has been promoted; otherwise specify the primary in the \
                 connection string, or list all servers with target_session_attrs=read-write"
                    .into()
            }
            ConnectionFailure::Pooler(_) | ConnectionFailure::OptionsLost => POOLER.into(),
            ConnectionFailure::Other(_) => "see the server's log".into(),
        }
    }
}

/// The reason why an SQL session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseReason {
    /// The server's error, if it sent one. If a statement was running, that statement received the error instead.
    pub server: Option<ServerError>,
    pub reason: String,
}

impl CloseReason {
    pub fn sqlstate(&self) -> Option<&str> {
        self.server.as_ref().map(|error| error.sqlstate.as_str())
    }

    pub fn kind(&self) -> ErrorKind {
        self.server.as_ref().map_or(ErrorKind::Unreachable, ServerError::kind)
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// The reasons why the replication stream ended or cannot continue. After any of them, it must be dropped.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("Postgres ended the replication stream: {0}")]
    Server(Box<ServerError>),
    #[error("Postgres closed the replication connection without an error message")]
    Closed,
    #[error("Postgres ended the replication stream gracefully, as it does when it shuts down")]
    Ended,
    #[error("the replication connection broke while {during}")]
    Io { during: &'static str, source: io::Error },
    #[error("a status update could not be sent within {0} s, because Postgres or the network is not accepting data")]
    WriteTimeout(u64),
    #[error("the replication stream violates the protocol: {0}")]
    Protocol(#[from] ProtocolError),
}

impl StreamError {
    pub fn kind(&self) -> ErrorKind {
        match self {
            StreamError::Server(error) => error.kind(),
            StreamError::Ended => ErrorKind::ShuttingDown,
            StreamError::Closed | StreamError::Io { .. } | StreamError::WriteTimeout(_) => ErrorKind::Unreachable,
            StreamError::Protocol(_) => ErrorKind::Protocol,
        }
    }

    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            StreamError::Server(error) => Some(&error.sqlstate),
            _ => None,
        }
    }

    /// Returns the remedy in one sentence.
    pub fn remedy(&self) -> String {
        match self {
            StreamError::Server(error) if error.sqlstate == "58P01" => {
                "the WAL that the slot needs was removed: run `walpost doctor`, then `walpost recover`".into()
            }
            // The errors of a running stream have no remedy that names the user or the database.
            StreamError::Server(error) => server_remedy(error, "", ""),
            StreamError::Protocol(_) => "this is a defect in walpost, or in a proxy between it and Postgres".into(),
            _ => "no action is needed: walpost reconnects automatically".into(),
        }
    }
}

#[cfg(test)]
mod tests;
