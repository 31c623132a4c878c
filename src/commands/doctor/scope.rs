//! Decides which Postgres checks apply to a slot or a table, so that each problem is reported once. This module does no
//! I/O.

use super::{CheckResult, CheckSeverity, Subject};
use crate::config::Outbox;
use crate::database::catalog::Inspection;
use crate::database::catalog::server::ServerFacts;

/// The facts that select the checks of one round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    /// Whether the round also checks what all tables share. The round of an additional table does not.
    pub covers_slot: bool,
    pub is_shard: bool,
    has_table: bool,
    /// Whether a relay cannot run without this table.
    requires_table: bool,
    has_publication: bool,
    has_streamed: bool,
    is_primary: bool,
}

impl Scope {
    pub(super) fn of(subject: Subject<'_>, outbox: &Outbox, server: &ServerFacts, inspection: &Inspection) -> Scope {
        Scope {
            covers_slot: matches!(subject, Subject::Slot | Subject::Shard),
            is_shard: matches!(subject, Subject::Shard),
            has_table: inspection.table().is_some(),
            requires_table: outbox.kind().requires_its_table(),
            has_publication: inspection.publication.is_some(),
            has_streamed: inspection.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_unused()),
            is_primary: !server.in_recovery,
        }
    }

    /// If one of several tables is missing, the checks of the list report it instead.
    pub(super) fn checks_table(self) -> bool {
        self.has_table || self.requires_table
    }

    /// The script that repairs a publication does not support shards, and fails for columns that Postgres cannot send.
    pub(super) fn has_repair_script(self, unsent_columns: &[String]) -> bool {
        !self.is_shard && unsent_columns.is_empty()
    }

    /// The checks that a relay makes at its start would only repeat an earlier failure.
    pub(super) fn checks_start(self, earlier: &[CheckResult]) -> bool {
        self.covers_slot && can_stream(earlier)
    }

    /// As in `walpost run`, a wrong name is a configuration error and not a change of the publication.
    pub(super) fn compares_fingerprint(self, is_publication_misnamed: bool) -> bool {
        let lacks_required_table = self.requires_table && !self.has_table;
        !lacks_required_table && !is_publication_misnamed
    }

    pub(super) fn checks_failover(self) -> bool {
        self.covers_slot && self.is_primary
    }

    /// Cleanup cannot be tried before the setup.
    pub(super) fn tries_cleanup(self) -> bool {
        self.has_publication && self.checks_table()
    }

    /// Until a relay has streamed, the check `switch` reports that walpost would not mark the rows.
    pub(super) fn checks_marks(self) -> bool {
        self.covers_slot && self.has_streamed
    }
}

/// Returns whether none of these checks has found a problem that stops a relay.
pub(super) fn can_stream(checks: &[CheckResult]) -> bool {
    checks.iter().all(|check| check.outcome != CheckSeverity::Fail)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_USE: Scope = Scope {
        covers_slot: true,
        is_shard: false,
        has_table: true,
        requires_table: true,
        has_publication: true,
        has_streamed: true,
        is_primary: true,
    };

    fn omitted(scope: Scope) -> Vec<&'static str> {
        let decisions = [
            ("table", scope.checks_table()),
            ("script", scope.has_repair_script(&[])),
            ("start", scope.checks_start(&[])),
            ("fingerprint", scope.compares_fingerprint(false)),
            ("failover", scope.checks_failover()),
            ("cleanup", scope.tries_cleanup()),
            ("marks", scope.checks_marks()),
        ];
        decisions.into_iter().filter(|(_, applies)| !applies).map(|(name, _)| name).collect()
    }

    #[test]
    fn each_fact_omits_only_the_checks_that_depend_on_it() {
        assert!(omitted(IN_USE).is_empty());
        assert!(omitted(Scope { requires_table: false, ..IN_USE }).is_empty());
        assert_eq!(omitted(Scope { covers_slot: false, ..IN_USE }), ["start", "failover", "marks"]);
        assert_eq!(omitted(Scope { is_shard: true, ..IN_USE }), ["script"]);
        assert_eq!(omitted(Scope { has_table: false, ..IN_USE }), ["fingerprint"]);
        assert_eq!(omitted(Scope { has_table: false, requires_table: false, ..IN_USE }), ["table", "cleanup"]);
        assert_eq!(omitted(Scope { has_publication: false, ..IN_USE }), ["cleanup"]);
        assert_eq!(omitted(Scope { has_streamed: false, ..IN_USE }), ["marks"]);
        assert_eq!(omitted(Scope { is_primary: false, ..IN_USE }), ["failover"]);
    }

    #[test]
    fn the_start_is_checked_after_a_warning_but_not_after_a_failure() {
        assert!(IN_USE.checks_start(&[CheckResult::warn("table", "", "", "")]));
        assert!(!IN_USE.checks_start(&[CheckResult::ok("server", ""), CheckResult::fail("table", "", "", "")]));
    }

    #[test]
    fn a_misnamed_publication_is_not_reported_as_changed() {
        assert!(!IN_USE.compares_fingerprint(true));
    }

    #[test]
    fn no_script_is_offered_for_a_column_that_cannot_be_sent() {
        assert!(!IN_USE.has_repair_script(&["payload".to_owned()]));
    }
}
