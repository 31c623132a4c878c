//! What to do about an error of the server, or about an authentication that failed: one sentence.
//! A statement stands between marks of code and runs as it is printed.

use crate::names::quote_ident;
use crate::postgres::error::{AuthError, ErrorKind, ServerError};

pub(super) const POOLER: &str = "logical replication needs a direct connection: give the address of Postgres itself, not of a \
                      pooler such as PgBouncer (often another port or host name)";

pub(super) fn auth_remedy(error: &AuthError, user: &str) -> String {
    match error {
        AuthError::PasswordMissing => format!(
            "give the password of {user:?}: WALPOST_POSTGRES_PASSWORD_FILE, postgres.password_file, PGPASSWORD or \
             ~/.pgpass"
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
        AuthError::Scram(_) => format!("check the password of {user:?}, and that the server is the one you mean"),
    }
}

pub(super) fn server_remedy(error: &ServerError, user: &str, database: &str) -> String {
    match error.sqlstate.as_str() {
        "28P01" => return format!("the password of {user:?} is wrong (or the role has none, or it expired): check it"),
        "28000" if error.message.contains("certificate") => {
            return format!("give the client certificate of {user:?} as sslcert and its key as sslkey");
        }
        "57P03" => return "the server is starting up or in recovery: wait".into(),
        "57P01" | "57P02" => return "the server is being stopped, or somebody ended the session: wait".into(),
        _ => {}
    }
    // Some codes mean one thing for a statement, and another for a database or a role that lets nobody in.
    let (role, name) = (quote_ident(user), quote_ident(database));
    match (error.sqlstate.as_str(), error.routine.as_deref()) {
        ("42501", Some("CheckMyDatabase")) => {
            return format!("run `GRANT CONNECT ON DATABASE {name} TO {role}` as the owner of the database");
        }
        ("53300", Some("CheckMyDatabase")) => {
            return format!(
                "end sessions of database {database:?} that are not needed, or raise its own limit: `ALTER DATABASE {name} \
                CONNECTION LIMIT -1` takes it away"
            );
        }
        ("53300", Some("InitializeSessionUserId")) => {
            return format!(
                "end sessions of {user:?} that are not needed, or raise the role's own limit: `ALTER ROLE {role} CONNECTION \
                LIMIT -1` takes it away"
            );
        }
        ("55000", Some("CheckMyDatabase")) => {
            return format!(
                "run `ALTER DATABASE {name} ALLOW_CONNECTIONS true`, or correct the database in the address"
            );
        }
        _ => {}
    }
    match error.kind() {
        ErrorKind::Auth => format!(
            "pg_hba.conf must have a line for {user:?} from this machine to database {database:?} (logical replication \
             uses the database's name there, not `replication`), and if it is `hostssl` use sslmode=require; the role \
             must exist and have LOGIN"
        ),
        ErrorKind::TooManyConnections => {
            "the server has no room for one more: raise max_connections (for a replication connection max_wal_senders), \
             or end sessions that are not needed"
                .into()
        }
        ErrorKind::SlotInUse => {
            "another process reads from the slot (a second relay stands by until it is free); if none should, end the \
             session that pg_replication_slots.active_pid names"
                .into()
        }
        ErrorKind::NoDatabase => format!("create database {database:?}, or correct its name in the address"),
        ErrorKind::NotPermitted => {
            format!(
                "run `ALTER ROLE {role} REPLICATION` as a superuser (`walpost doctor` says what is done instead where a \
                provider runs the server), and see `walpost setup --grants`"
            )
        }
        ErrorKind::ReadOnly => {
            "this server is a standby or read-only: name the primary, or all servers with \
             target_session_attrs=read-write"
                .into()
        }
        ErrorKind::UndefinedObject => "`walpost doctor` says what is missing, `walpost setup` makes it".into(),
        ErrorKind::ObjectNotInState => {
            "either wal_level is not `logical` (set it and restart Postgres) or the slot was invalidated (see \
             `walpost doctor`)"
                .into()
        }
        ErrorKind::Pooler => POOLER.into(),
        ErrorKind::ShuttingDown => "wait until the server is back".into(),
        _ => "see the message above and the server's log".into(),
    }
}
