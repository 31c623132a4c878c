//! Checks that the SQL connection and the replication connection reach the same Postgres server, directly and with
//! encryption.

use super::CheckResult;
use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::server::SessionEncryption;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::replication::connection::{Connection, SystemIdentity};
use crate::postgres::{ConnectError, Connector, ErrorKind};

/// The result of opening a replication connection.
pub(crate) type ReplicationResult = Result<ReplicationProbe, Box<ConnectError>>;

/// The facts that a test replication connection reported.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationProbe {
    pub identity: SystemIdentity,
    pub target: String,
    pub tls: bool,
}

pub(super) async fn try_replication(connector: &Connector) -> ReplicationResult {
    let mut connection = Connection::connect(connector, "walpost doctor").await.map_err(Box::new)?;
    let identity = connection.identify_system().await.map_err(Box::new)?;
    Ok(ReplicationProbe { identity, target: connection.target().to_owned(), tls: connection.is_tls() })
}

/// Returns the checks for the case that the SQL connection failed.
pub(crate) fn failed(address: &str, error: &ConnectError, replication: &ReplicationResult) -> Vec<CheckResult> {
    let mut checks = vec![CheckResult::fail(
        "connection.sql",
        format!("{address}: {}", error.text()),
        "walpost needs a SQL connection to read the catalog and to store its checkpoint",
        error.remedy(),
    )];
    checks.push(match replication {
        Ok(walsender) => CheckResult::ok("connection.replication", format!("connected to {}", walsender.target)),
        Err(error) => no_replication(error),
    });
    checks
}

/// Returns the checks for the case that the SQL connection succeeded.
pub(crate) fn checks(
    address: &str,
    target: &str,
    link: &SessionEncryption,
    identity: &DatabaseIdentity,
    replication: &ReplicationResult,
) -> Vec<CheckResult> {
    let mut checks = vec![CheckResult::ok("connection.sql", format!("{address}, connected to {target}"))];
    let walsender = match replication {
        Ok(walsender) => walsender,
        Err(error) => {
            let mut check = no_replication(error);
            if error.kind() == ErrorKind::NotPermitted {
                // The way to grant the privilege differs between providers.
                "see rights.replication".clone_into(&mut check.remedy);
            }
            checks.push(check);
            checks.push(encryption(link, None));
            return checks;
        }
    };
    let theirs = &walsender.identity;
    checks.push(if theirs.system_identifier != identity.system_identifier || theirs.dbname != identity.database {
        CheckResult::fail(
            "connection.replication",
            format!(
                "the replication connection reaches cluster {} (database {}), but the SQL connection reaches cluster \
                 {} (database {})",
                theirs.system_identifier, theirs.dbname, identity.system_identifier, identity.database
            ),
            "the checkpoint would not be stored in the database that walpost reads from",
            "use a connection string that always leads to the same primary",
        )
    } else {
        CheckResult::ok("connection.replication", format!("connected to a WAL sender at {}", walsender.target))
    });
    checks.push(encryption(link, Some(walsender.tls)));
    checks
}

fn no_replication(error: &ConnectError) -> CheckResult {
    let name = "connection.replication";
    match error.kind() {
        ErrorKind::Pooler => CheckResult::fail(
            name,
            error.text(),
            "the connection goes through a pooler, which forwards SQL but not replication",
            "connect directly to Postgres (the provider's \"direct\" or \"session\" endpoint, usually on port 5432)",
        ),
        // This is only a warning, because the connection is permitted and a WAL sender may become available.
        ErrorKind::TooManyConnections => {
            CheckResult::warn(name, error.text(), "no WAL sender was available for this check", error.remedy())
        }
        _ => CheckResult::fail(
            name,
            error.text(),
            "walpost needs a replication connection to receive rows",
            error.remedy(),
        ),
    }
}

fn encryption(link: &SessionEncryption, walsender: Option<bool>) -> CheckResult {
    let name = "connection.tls";
    match (&link.tls, walsender) {
        (Some(version), Some(true) | None) => CheckResult::ok(name, version.clone()),
        (Some(version), Some(false)) => CheckResult::fail(
            name,
            format!("the SQL connection uses {version}, but the replication connection is not encrypted"),
            "the rows of the outbox cross the network in plain text",
            "set sslmode=verify-full in the connection string, and report this as a bug, because both connections \
             should use the same settings",
        ),
        (None, _) if link.local => CheckResult::ok(name, "not encrypted, but local to this machine"),
        (None, _) => CheckResult::warn(
            name,
            "not encrypted",
            "the rows of the outbox cross the network in plain text, and the server's identity is not verified",
            "set sslmode=verify-full and sslrootcert in the connection string",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckSeverity;
    use super::*;
    use crate::postgres::replication::connection::SystemIdentity;
    use crate::units::Lsn;

    fn identity() -> DatabaseIdentity {
        DatabaseIdentity {
            system_identifier: "1".into(),
            timeline: Some(1),
            flush_lsn: Lsn(1),
            database: "app".into(),
            database_oid: 5,
        }
    }

    fn walsender(system_identifier: &str, tls: bool) -> ReplicationResult {
        let identity = SystemIdentity {
            system_identifier: system_identifier.into(),
            timeline: 1,
            xlogpos: Lsn(1),
            dbname: "app".into(),
        };
        Ok(ReplicationProbe { identity, target: "db:5432".into(), tls })
    }

    fn outcomes(link: &SessionEncryption, replication: &ReplicationResult) -> Vec<CheckSeverity> {
        checks("db", "db:5432", link, &identity(), replication).iter().map(|check| check.outcome).collect()
    }

    #[test]
    fn both_connections_must_reach_the_same_server_with_the_same_encryption() {
        use CheckSeverity::{Fail, Ok, Warn};
        let tls = SessionEncryption { tls: Some("TLSv1.3".into()), local: false };
        let clear = SessionEncryption { tls: None, local: false };
        let local = SessionEncryption { tls: None, local: true };
        assert_eq!(outcomes(&tls, &walsender("1", true)), [Ok, Ok, Ok]);
        assert_eq!(outcomes(&tls, &walsender("2", true)), [Ok, Fail, Ok]);
        assert_eq!(outcomes(&tls, &walsender("1", false)), [Ok, Ok, Fail]);
        assert_eq!(outcomes(&clear, &walsender("1", false)), [Ok, Ok, Warn]);
        assert_eq!(outcomes(&local, &walsender("1", false)), [Ok, Ok, Ok]);
    }
}
