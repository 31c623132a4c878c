//! What can go wrong between us and Postgres: what failed, on which of the
//! addresses, why, and (`remedy`) what to do. `ErrorKind` is the part that code decides by.

use std::fmt;
use std::io;

use crate::diagnosis::Diagnosis;
use crate::postgres::remedy::{POOLER, auth_remedy, server_remedy};
use crate::postgres::replication::protocol::{ProtocolError, take_text};
use crate::postgres::tls::TlsError;

/// Why it failed, as far as the reaction differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// No server answered: name, network, refused, timed out, connection broken.
    Unreachable,
    /// 57P01 to 57P03: stopping, crashed, or not up yet.
    ShuttingDown,
    /// 53300: also `max_wal_senders`.
    TooManyConnections,
    /// 55006.
    SlotInUse,
    /// Class 28: password, pg_hba.conf, role.
    Auth,
    /// 3D000.
    NoDatabase,
    /// 42501.
    NotPermitted,
    Tls,
    /// Something between us and Postgres that does not pass replication on.
    Pooler,
    /// 25006, and a server that target_session_attrs does not want.
    ReadOnly,
    /// 42704 and 42P01: no such slot, publication, table.
    UndefinedObject,
    /// 55000: slot invalidated, wal_level too low.
    ObjectNotInState,
    /// The other side does not speak as Postgres speaks.
    Protocol,
    Other,
}

impl ErrorKind {
    /// The kind that a SQLSTATE stands for.
    pub fn of_sqlstate(sqlstate: &str) -> ErrorKind {
        match sqlstate {
            "57P01" | "57P02" | "57P03" => ErrorKind::ShuttingDown,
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

    /// The label of the metric.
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

    /// It may pass by itself, without anybody changing anything.
    pub fn is_temporary(self) -> bool {
        use ErrorKind::*;
        matches!(self, Unreachable | ShuttingDown | TooManyConnections | SlotInUse)
    }
}

/// May a statement that failed with this code succeed when it is repeated, with nobody changing anything? Without a code the
/// connection broke under it.
pub fn may_pass(sqlstate: Option<&str>) -> bool {
    sqlstate.is_none_or(|code| {
        // Conflicts with others, resources, interventions; a lock; a standby that is being promoted.
        let passes =
            ["40", "53", "57"].iter().any(|class| code.starts_with(class)) || ["55P03", "25006"].contains(&code);
        passes || ErrorKind::of_sqlstate(code).is_temporary()
    })
}

/// The kind of an error that the SQL client returned.
pub fn kind_of(error: &tokio_postgres::Error) -> ErrorKind {
    ConnectionFailure::from_client(error).kind()
}

/// An ErrorResponse or NoticeResponse of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerError {
    pub severity: String,
    pub sqlstate: String,
    pub message: String,
    pub detail: Option<String>,
    pub hint: Option<String>,
    /// The function of Postgres that reported it, which is never translated.
    pub routine: Option<String>,
}

impl ServerError {
    /// Reads the body of the message; what is missing or cut short stays empty.
    pub fn parse(mut body: &[u8]) -> ServerError {
        let mut error = ServerError::default();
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
                _ => {}
            }
        }
        error
    }

    /// Whether a stream reports that the publication did not exist yet at the slot's position: an error up to PostgreSQL 17, a
    /// warning from 18 on. Waiting for a standby is a warning with the same code.
    pub fn is_unknown_publication(&self) -> bool {
        match self.severity.as_str() {
            "WARNING" => self.routine.as_deref() == Some("LoadPublications"),
            _ => self.sqlstate == "42704",
        }
    }

    pub fn kind(&self) -> ErrorKind {
        // Connection poolers know only a few startup parameters, and say so in these words.
        if self.message.to_ascii_lowercase().contains("unsupported startup parameter") {
            return ErrorKind::Pooler;
        }
        ErrorKind::of_sqlstate(&self.sqlstate)
    }
}

impl From<&tokio_postgres::error::DbError> for ServerError {
    fn from(error: &tokio_postgres::error::DbError) -> Self {
        ServerError {
            severity: error.severity().to_owned(),
            sqlstate: error.code().code().to_owned(),
            message: error.message().to_owned(),
            detail: error.detail().map(str::to_owned),
            hint: error.hint().map(str::to_owned),
            routine: error.routine().map(str::to_owned),
        }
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

/// Authentication did not even get to an answer of the server.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    #[error("the server asks for a password and none is given")]
    PasswordMissing,
    #[error("the server asks for {0} authentication, which walpost does not speak")]
    Unsupported(String),
    #[error("channel_binding=require, but {0}")]
    ChannelBinding(&'static str),
    #[error(
        "the server's scram_iterations is above 100000, the most that walpost accepts \
         (more would let a false server keep us busy)"
    )]
    ScramIterations,
    #[error("SCRAM failed: {0}")]
    Scram(String),
}

/// Why one try, or one command, failed. The texts are whole: they hold their cause, because several of them are
/// listed in one sentence.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionFailure {
    #[error("the host name cannot be resolved ({0})")]
    Resolve(io::Error),
    #[error("no answer within {0} s")]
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
    #[error("the server is {found}, and target_session_attrs={wanted}")]
    SessionAttrs { wanted: &'static str, found: &'static str },
    #[error("it does not understand replication commands ({0})")]
    Pooler(Box<ServerError>),
    #[error(
        "a pooler stands between here and Postgres, and drops the settings of the session (the startup parameter `options`)"
    )]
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

    /// Sorts an error of the SQL client. It tells its own causes apart only by text.
    pub(crate) fn from_client(error: &tokio_postgres::Error) -> ConnectionFailure {
        if let Some(error) = error.as_db_error() {
            return ConnectionFailure::server(error.into());
        }
        if error.is_closed() {
            return ConnectionFailure::Closed("waiting for an answer");
        }
        let cause = std::error::Error::source(error);
        if let Some(cause) = cause.and_then(|cause| cause.downcast_ref::<io::Error>()) {
            return ConnectionFailure::io("waiting for an answer", io::Error::new(cause.kind(), cause.to_string()));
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
            AuthError::Unsupported("GSSAPI, SSPI or another unknown".to_owned()).into()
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
                "check the host's spelling in the address, and this machine's name server".into()
            }
            ConnectionFailure::Timeout(_) => {
                "check host and port, firewalls between here and there, and that the server is not \
                                    overloaded; connect_timeout in the address sets how long to wait"
                    .into()
            }
            ConnectionFailure::Connect(cause) if cause.kind() == io::ErrorKind::ConnectionRefused => {
                "nothing listens there: check host and port, that Postgres runs, and that its listen_addresses covers \
                 that address (IPv4 and IPv6 are separate)"
                    .into()
            }
            ConnectionFailure::Connect(cause) if cause.kind() == io::ErrorKind::NotFound => {
                "no socket file there: check that Postgres runs and its unix_socket_directories, or name a host".into()
            }
            ConnectionFailure::Connect(_) | ConnectionFailure::Io { .. } | ConnectionFailure::Closed(_) => {
                "check that the server is up (its log says why it closed a connection) and reachable from here".into()
            }
            ConnectionFailure::Tls(error) => error.remedy(),
            ConnectionFailure::Auth(error) => auth_remedy(error, user),
            ConnectionFailure::Token(failure) => failure.remedy.clone(),
            ConnectionFailure::Server(error) => server_remedy(error, user, database),
            ConnectionFailure::Protocol(_) => "check that host and port belong to a Postgres server".into(),
            ConnectionFailure::SessionAttrs { .. } => {
                "name the primary in the address, or all servers with target_session_attrs=read-write".into()
            }
            ConnectionFailure::Pooler(_) | ConnectionFailure::OptionsLost => POOLER.into(),
            ConnectionFailure::Other(_) => "see the server's log".into(),
        }
    }
}

/// How a session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseReason {
    /// What the server said, if it said something. When a statement was running, the server's word went to that
    /// statement as its error, and is not here.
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

/// The stream ended, or cannot go on. It has to be dropped.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("Postgres ended the replication stream: {0}")]
    Server(Box<ServerError>),
    #[error("Postgres closed the replication connection without a word")]
    Closed,
    #[error("Postgres ended the replication stream in good order, as it does when it shuts down")]
    Ended,
    #[error("the replication connection broke while {during}")]
    Io { during: &'static str, source: io::Error },
    #[error("a status frame could not be written within {0} s: Postgres, or the network to it, does not take it")]
    WriteTimeout(u64),
    #[error("the replication stream is out of step: {0}")]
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

    /// What to do about it, in one sentence.
    pub fn remedy(&self) -> String {
        match self {
            StreamError::Server(error) if error.sqlstate == "58P01" => {
                "the WAL that the slot needs is gone: see `walpost doctor`, then `walpost recover`".into()
            }
            // Who and where are settled once a stream runs; no remedy for what can happen then names them.
            StreamError::Server(error) => server_remedy(error, "", ""),
            StreamError::Protocol(_) => "this is a defect of walpost or of something between it and Postgres".into(),
            _ => "nothing: walpost connects again".into(),
        }
    }
}

#[cfg(test)]
mod tests;
