//! Checks that the role has the privileges that a relay needs. The replication check relies on a real connection, and
//! uses the role's attributes only to explain a failure.

use super::CheckResult;
use super::connection::ReplicationResult;
use crate::database::catalog::provider::Provider;
use crate::database::catalog::server::RoleFacts;
use crate::database::encoding::Schema;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::names::quote_ident;
use crate::postgres::{ErrorKind, QueryError, grants_command_for};

pub(crate) fn checks(role: &RoleFacts, provider: Provider, replication: &ReplicationResult) -> Vec<CheckResult> {
    let mut checks = vec![replicate(role, provider, replication)];
    checks.extend(read_table(role));
    checks
}

fn replicate(role: &RoleFacts, provider: Provider, replication: &ReplicationResult) -> CheckResult {
    let name = "rights.replication";
    let sql = quote_ident(&role.name);
    let attributes = if role.superuser {
        "superuser"
    } else if role.replication {
        "has REPLICATION"
    } else if role.replication_member {
        "member of the provider's replication role"
    } else {
        "lacks REPLICATION"
    };
    let error = match replication {
        Ok(_) => {
            return CheckResult::ok(name, format!("role {} opened a replication connection ({attributes})", role.name));
        }
        Err(error) => error,
    };
    if !matches!(error.kind(), ErrorKind::NotPermitted | ErrorKind::Auth) {
        return CheckResult::skip(
            name,
            "the replication connection failed for another reason; see connection.replication",
        );
    }
    CheckResult::fail(
        name,
        format!("role {} ({attributes}): {}", role.name, error.text()),
        "walpost needs a replication connection to receive rows",
        if role.replication || role.superuser || role.replication_member {
            "the role has the privilege, so pg_hba.conf probably rejects it; add a line for this database, role and \
             client address"
                .to_owned()
        } else {
            provider.replication_right(&sql)
        },
    )
}

/// Checks the privilege to read the table, which recovery needs but streaming does not.
fn read_table(role: &RoleFacts) -> Option<CheckResult> {
    let name = "rights.table";
    let usage = role.table_schema_usage?;
    let select = role.table_select?;
    if usage && select {
        return Some(CheckResult::ok(name, "USAGE on the table's schema, SELECT on the table"));
    }
    let missing = match (usage, select) {
        (false, false) => "USAGE on the table's schema and SELECT on the table",
        (false, true) => "USAGE on the table's schema",
        _ => "SELECT on the table",
    };
    Some(CheckResult::warn(
        name,
        format!("the role lacks {missing}"),
        "streaming works without this privilege, but the commands that read the table need it",
        format!("run `{}` as the owner of the table", grants_command_for(&role.name)),
    ))
}

/// Applies the relay's own check of the schema `walpost`.
pub(super) fn stored_state(schema: &Schema, checkpoint_error: Option<&QueryError>) -> CheckResult {
    let name = "rights.checkpoint";
    let why = "the relay will not start";
    if let Some(Diagnosis { reason, remedy }) = schema.problem() {
        return CheckResult::fail(name, reason, why, remedy);
    }
    match checkpoint_error {
        None => CheckResult::ok(name, "the tables of the schema walpost can be read and written"),
        Some(error @ QueryError::Unversioned) => CheckResult::fail(name, error.text(), why, "run `walpost setup`"),
        Some(error) => CheckResult::fail(name, error.text(), why, "fix the error above"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckSeverity;
    use super::super::connection::ReplicationProbe;
    use super::*;
    use crate::postgres::replication::connection::SystemIdentity;
    use crate::units::Lsn;

    fn role() -> RoleFacts {
        RoleFacts {
            name: "Relay".into(),
            superuser: false,
            replication: true,
            replication_member: false,
            table_schema_usage: Some(true),
            table_select: Some(true),
        }
    }

    fn tried() -> ReplicationResult {
        let identity =
            SystemIdentity { system_identifier: "1".into(), timeline: 1, xlogpos: Lsn(1), dbname: "app".into() };
        Ok(ReplicationProbe { identity, target: "db".into(), tls: true })
    }

    fn outcome(role: &RoleFacts, name: &str) -> (CheckSeverity, String) {
        let checks = checks(role, Provider::Owner, &tried());
        let check = checks.into_iter().find(|check| check.name == name).unwrap();
        (check.outcome, format!("{} {}", check.saw, check.remedy))
    }

    #[test]
    fn a_missing_replication_attribute_passes_if_replication_works() {
        let managed = RoleFacts { replication: false, replication_member: true, ..role() };
        assert_eq!(outcome(&managed, "rights.replication").0, CheckSeverity::Ok);
        let odd = RoleFacts { replication: false, ..role() };
        assert_eq!(outcome(&odd, "rights.replication").0, CheckSeverity::Ok);
    }

    #[test]
    fn missing_recovery_privileges_cause_a_warning_with_the_grant() {
        let (outcome_, text) = outcome(&RoleFacts { table_select: Some(false), ..role() }, "rights.table");
        assert_eq!(outcome_, CheckSeverity::Warn);
        assert!(text.contains("--grants Relay`"), "{text}");
    }

    #[test]
    fn table_privileges_are_not_checked_without_a_table() {
        let none = RoleFacts { table_schema_usage: None, table_select: None, ..role() };
        assert!(checks(&none, Provider::Owner, &tried()).iter().all(|check| check.name != "rights.table"));
    }
}
