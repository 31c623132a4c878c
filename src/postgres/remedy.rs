//! The remedies for server errors and authentication failures, each in one sentence. A statement between backticks can
//! be run exactly as it is printed.

use std::sync::{Mutex, PoisonError};

use crate::names::{quote_ident, shell_word};
use crate::postgres::error::{AuthError, ErrorKind, ServerError};

pub(super) const POOLER: &str = "logical replication needs a direct connection: connect to Postgres itself, not to a \
                                 pooler such as PgBouncer (this is often another port or host name)";

/// The role of the latest login. A process has one connection string, whose role changes only in a rotation.
static ROLE: Mutex<Option<String>> = Mutex::new(None);

pub(super) fn on_login(role: &str) {
    *ROLE.lock().unwrap_or_else(PoisonError::into_inner) = Some(role.to_owned());
}

fn own_role() -> String {
    ROLE.lock().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_else(|| "ROLE".to_owned())
}

/// Returns the role of this process for a statement in a remedy.
pub(crate) fn own_role_sql() -> String {
    quote_ident(&own_role())
}

/// Returns the command with which the owner grants walpost's privileges to the role of this process.
pub(crate) fn grants_command() -> String {
    grants_command_for(&own_role())
}

pub(crate) fn grants_command_for(role: &str) -> String {
    format!("walpost setup --grants {}", shell_word(role))
}

pub(super) fn auth_remedy(error: &AuthError, user: &str) -> String {
    match error {
        AuthError::PasswordMissing => format!(
            "provide the password of {user:?} with WALPOST_POSTGRES_PASSWORD_FILE, postgres.password_file, PGPASSWORD \
             or ~/.pgpass"
        ),
        AuthError::Unsupported(_) => {
            format!("in pg_hba.conf, give {user:?} a line with scram-sha-256 (or cert, peer, md5, password)")
        }
        AuthError::ChannelBinding(_) => {
            "use TLS, SCRAM passwords and a server certificate with an RSA or ECDSA signature, or \
             channel_binding=prefer"
                .into()
        }
        AuthError::ScramIterations => {
            format!("set scram_iterations to at most 100000 on the server and set the password of {user:?} again")
        }
        AuthError::Scram(_) => format!("check the password of {user:?}, and that this is the intended server"),
    }
}

pub(super) fn server_remedy(error: &ServerError, user: &str, database: &str) -> String {
    match error.sqlstate.as_str() {
        "28P01" => return format!("the password of {user:?} is wrong (or the role has none, or it expired): check it"),
        "28000" if error.message.contains("certificate") => {
            return format!("set sslcert to the client certificate of {user:?}, and sslkey to its key");
        }
        "57P03" => return "the server is starting up or in recovery: wait until it accepts connections".into(),
        "57P01" | "57P02" => {
            return "the server is shutting down, or an administrator ended the session: wait and try again".into();
        }
        _ => {}
    }
    // Some codes have one meaning for a statement, and another when a database or a role refuses a connection.
    let role = quote_ident(user);
    let name = quote_ident(database);
    match (error.sqlstate.as_str(), error.routine.as_deref()) {
        ("42501", Some("CheckMyDatabase")) => {
            return format!("run `GRANT CONNECT ON DATABASE {name} TO {role}` as the owner of the database");
        }
        ("53300", Some("CheckMyDatabase")) => {
            return format!(
                "end unneeded sessions of database {database:?}, or raise its connection limit: `ALTER DATABASE {name} \
                 CONNECTION LIMIT -1` removes it"
            );
        }
        ("53300", Some("InitializeSessionUserId")) => {
            return format!(
                "end unneeded sessions of {user:?}, or raise the role's connection limit: `ALTER ROLE {role} \
                 CONNECTION LIMIT -1` removes it"
            );
        }
        ("55000", Some("CheckMyDatabase")) => {
            return format!(
                "run `ALTER DATABASE {name} ALLOW_CONNECTIONS true`, or correct the database in the connection string"
            );
        }
        _ => {}
    }
    match error.kind() {
        ErrorKind::Auth => format!(
            "pg_hba.conf must have a line for {user:?} from this host to database {database:?} (logical replication \
             uses the database's name there, not `replication`), and if it is `hostssl`, use sslmode=require; the role \
             must exist and have LOGIN"
        ),
        ErrorKind::TooManyConnections => "the server has reached its connection limit: raise max_connections (or \
                                          max_wal_senders for a replication connection), or end unneeded sessions"
            .into(),
        ErrorKind::SlotInUse => "another process is reading the slot (a second relay waits as a standby until it is \
                                 free); if that is unexpected, end the session in pg_replication_slots.active_pid"
            .into(),
        ErrorKind::NoDatabase => format!("create database {database:?}, or correct its name in the connection string"),
        ErrorKind::NotPermitted => {
            format!(
                "run `ALTER ROLE {role} REPLICATION` as a superuser (`walpost doctor` shows the equivalent for a \
                 managed server). The owner grants the other privileges with `{}`",
                grants_command_for(user)
            )
        }
        ErrorKind::ReadOnly => "this server is a standby or read-only: specify the primary, or list all servers with \
                                target_session_attrs=read-write"
            .into(),
        ErrorKind::UndefinedObject => "`walpost doctor` shows what is missing, and `walpost setup` creates it".into(),
        ErrorKind::ObjectNotInState => {
            "either wal_level is not `logical` (set it and restart Postgres) or the slot was invalidated (see \
             `walpost doctor`)"
                .into()
        }
        ErrorKind::Pooler => POOLER.into(),
        ErrorKind::ShuttingDown => "wait until the server is available again".into(),
        _ => "see the message above and the server's log".into(),
    }
}
