//! The error of a failed connection to Postgres, which lists every server and IP address that was tried.

use crate::postgres::address::{ConnectionStringError, PasswordSource};
use crate::postgres::error::{ConnectionFailure, ErrorKind};

/// The target and the failure of one connection attempt.
#[derive(Debug)]
pub struct FailedAttempt {
    /// The host, port and IP address, or the path of the socket.
    pub target: String,
    pub failure: ConnectionFailure,
}

/// A connection could not be established, or a command on it failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("the Postgres connection string cannot be used")]
    Address(#[from] ConnectionStringError),
    #[error("cannot connect to Postgres as {user:?} to database {database:?}: {}", list(attempts))]
    Connect {
        user: String,
        database: String,
        /// The origin of the password that was sent.
        password_from: PasswordSource,
        attempts: Vec<FailedAttempt>,
    },
    #[error("{operation} failed at {server}: {failure}")]
    Command { operation: String, server: String, user: String, database: String, failure: Box<ConnectionFailure> },
}

fn list(attempts: &[FailedAttempt]) -> String {
    let texts: Vec<String> =
        attempts.iter().map(|attempt| format!("{}: {}", attempt.target, attempt.failure)).collect();
    texts.join("; ")
}

impl ConnectError {
    /// Returns the most informative failure, which is the last response from a server. A server that was rejected as a
    /// standby ranks below other responses, because a list of failover hosts always includes one.
    pub fn failure(&self) -> Option<&ConnectionFailure> {
        match self {
            ConnectError::Address(_) => None,
            ConnectError::Connect { attempts, .. } => {
                let last = |but: &[ErrorKind]| {
                    attempts.iter().map(|attempt| &attempt.failure).rfind(|failure| !but.contains(&failure.kind()))
                };
                last(&[ErrorKind::Unreachable, ErrorKind::ReadOnly])
                    .or_else(|| last(&[ErrorKind::Unreachable]))
                    .or_else(|| last(&[]))
            }
            ConnectError::Command { failure, .. } => Some(failure),
        }
    }

    pub fn kind(&self) -> ErrorKind {
        self.failure().map_or(ErrorKind::Other, ConnectionFailure::kind)
    }

    pub fn sqlstate(&self) -> Option<&str> {
        self.failure().and_then(ConnectionFailure::sqlstate)
    }

    /// Returns whether an authentication method rejected the password. PAM, which RDS uses for tokens, reports this
    /// without the SQLSTATE of a wrong password.
    pub(super) fn is_refused_login(&self) -> bool {
        matches!(self.failure(), Some(ConnectionFailure::Server(error))
            if error.sqlstate == "28P01" || error.routine.as_deref() == Some("auth_failed"))
    }

    /// Returns the remedy in one sentence.
    pub fn remedy(&self) -> String {
        match self {
            ConnectError::Address(error) => error.remedy(),
            ConnectError::Connect { user, password_from: token @ PasswordSource::Token(_), .. }
                if self.is_refused_login() =>
            {
                format!("the server refused the token for {user:?}: {}", token.correction())
            }
            ConnectError::Connect { user, password_from, .. } if self.sqlstate() == Some("28P01") => format!(
                "the password of {user:?} is wrong (or the role has none, or it expired): {}",
                password_from.correction()
            ),
            ConnectError::Connect { user, database, .. } | ConnectError::Command { user, database, .. } => {
                self.failure().map(|failure| failure.remedy(user, database)).unwrap_or_default()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::postgres::error::ServerError;

    #[test]
    fn the_answer_of_a_server_counts_more_than_a_silence() {
        let refused = || ConnectionFailure::Connect(io::ErrorKind::ConnectionRefused.into());
        let server = |sqlstate: &str| {
            ConnectionFailure::server(ServerError {
                sqlstate: sqlstate.into(),
                message: "no".into(),
                ..ServerError::default()
            })
        };
        let error = |failures: Vec<ConnectionFailure>| ConnectError::Connect {
            user: "relay".into(),
            database: "shop".into(),
            password_from: PasswordSource::Variable("PGPASSWORD"),
            attempts: failures
                .into_iter()
                .enumerate()
                .map(|(n, failure)| FailedAttempt { target: format!("h{n}:5432 (IPv4 10.0.0.{n})"), failure })
                .collect(),
        };
        let mixed = error(vec![refused(), server("57P03"), refused()]);
        assert_eq!((mixed.kind(), mixed.sqlstate()), (ErrorKind::ShuttingDown, Some("57P03")));
        assert_eq!(
            mixed.to_string(),
            "cannot connect to Postgres as \"relay\" to database \"shop\": h0:5432 (IPv4 10.0.0.0): connection \
             refused; h1:5432 (IPv4 10.0.0.1): ERROR: no (SQLSTATE 57P03); h2:5432 (IPv4 10.0.0.2): connection refused"
        );
        let standby = || ConnectionFailure::SessionAttrs { wanted: "read-write", found: "read-only" };
        assert_eq!(error(vec![server("57P03"), standby()]).kind(), ErrorKind::ShuttingDown);
        assert_eq!(error(vec![standby(), refused()]).kind(), ErrorKind::ReadOnly);
        assert_eq!(error(vec![refused()]).kind(), ErrorKind::Unreachable);
        assert!(error(vec![refused()]).remedy().contains("listen_addresses"));
        let wrong = error(vec![server("28P01")]).remedy();
        assert!(wrong.contains("password of \"relay\"") && wrong.contains("correct it in PGPASSWORD"), "{wrong}");
        assert!(error(vec![server("28000")]).remedy().contains("pg_hba.conf"));
        assert!(error(vec![server("42501")]).remedy().contains("`ALTER ROLE relay REPLICATION`"));
        assert!(error(vec![server("3D000")]).remedy().contains("\"shop\""));
        assert!(error(vec![server("53300")]).remedy().contains("max_connections"));
    }
}
