//! Checks that the outbox table exists, that its rows reach the WAL, and that its columns can be mapped.

use super::{CheckResult, CheckSeverity};
use crate::config::Table;
use crate::database::catalog::columns::{self, ColumnsError};
use crate::database::catalog::server::RoleFacts;
use crate::database::catalog::{TableFacts, TableProblem, row_moves};
use crate::diagnosis::ErrorChainText as _;
use crate::message::outbox::Field;
use crate::names::{TableName, TablePattern, quote_ident};
use crate::pgoutput::oid::INTEGERS;
use crate::units::counted;

pub(crate) fn name(setting: &str) -> Result<TableName, CheckResult> {
    let invalid = |saw| CheckResult::fail("table.name", saw, "the table name is invalid", "correct postgres.table");
    TablePattern::parse(setting).map(|name| name.literal()).map_err(|error| invalid(error.text()))
}

pub(crate) fn checks(
    table: Result<&TableFacts, TableProblem>,
    mapped: Option<&Result<Vec<String>, ColumnsError>>,
    role: &RoleFacts,
    version: u32,
) -> Vec<CheckResult> {
    let why = "walpost cannot read the table's rows from the WAL";
    let table = match table {
        Ok(table) => table,
        Err(problem) => return vec![CheckResult::of(CheckSeverity::Fail, "table.exists", why, problem.diagnosis)],
    };
    let rows = match table.estimated_rows {
        rows if rows >= 0 => format!("about {}", counted(rows.unsigned_abs(), "row")),
        _ => "no row estimate".to_owned(),
    };
    let mut checks = vec![CheckResult::ok("table.exists", format!("{}, owner {}, {rows}", table.sql(), table.owner))];
    match mapped {
        Some(Ok(columns)) => {
            checks.push(CheckResult::ok("table.mapping", format!("mapped columns: {}", columns.join(", "))));
            checks.extend(generated(table, columns, version));
            let why = "consumers receive such an event a second time, after later events with the same key";
            let moves = [row_moves::unmarked_moves(table, columns), row_moves::default_partition(table)];
            checks.extend(
                moves
                    .into_iter()
                    .flatten()
                    .map(|moves| CheckResult::of(CheckSeverity::Warn, "table.partitions", why, moves)),
            );
        }
        Some(Err(ColumnsError::LargeObject(problem))) => {
            checks.push(CheckResult::of(
                CheckSeverity::Fail,
                "table.mapping",
                "the events would not reach Kafka",
                problem.clone(),
            ));
        }
        Some(Err(error)) => checks.push(CheckResult::fail(
            "table.mapping",
            error.text(),
            "walpost cannot determine which columns to publish",
            "name the columns under [columns], or set preset",
        )),
        None => {}
    }
    let foreign = table.unpublished_partitions();
    checks.extend(foreign.map(|foreign| CheckResult::of(CheckSeverity::Warn, "table.partitions", why, foreign)));
    checks.extend(row_security(table, role));
    checks
}

/// Warns about message ids that a promoted standby can assign again.
pub(crate) fn reusable_ids(table: &Table, facts: &TableFacts) -> Option<CheckResult> {
    let mapping = columns::mapping(table, facts).ok()?;
    let name =
        mapping.column_name(if mapping.found(Field::MessageId).is_some() { Field::MessageId } else { Field::Id })?;
    let column = facts.columns.iter().find(|column| *column.name == **name)?;
    INTEGERS.contains(&column.value_type_oid).then(|| {
        CheckResult::warn(
            "table.message_id",
            format!("the message id is the {} column {name}, and the server has standbys", column.type_name),
            "if a failover loses published transactions, a sequence assigns their ids again, and consumers that \
             deduplicate by id then discard new events",
            "add a uuid column with the default gen_random_uuid() and name it in columns.message_id, or let consumers \
             deduplicate by id and content (examples/consumers/README.md#integer-ids-and-failovers)",
        )
    })
}

fn generated(table: &TableFacts, mapped: &[String], version: u32) -> Option<CheckResult> {
    let name = "table.generated";
    let unpublished = columns::not_sent(table, mapped, version);
    (!unpublished.is_empty()).then(|| {
        CheckResult::fail(
            name,
            format!("these mapped columns are generated: {}", unpublished.join(", ")),
            "Postgres does not replicate generated columns, except stored ones from version 18, so the rows arrive \
             without them",
            columns::PLAIN_COLUMN,
        )
    })
}

/// Checks for row security. It does not affect streaming, but it makes a SELECT silently omit rows.
fn row_security(table: &TableFacts, role: &RoleFacts) -> Option<CheckResult> {
    table.row_security.then(|| {
        CheckResult::warn(
            "table.row_security",
            format!("row security on {} applies to the role {}", table.sql(), role.name),
            "streaming is not affected, but recover, backfill and replay refuse to read the table, and so does cleanup \
             unless a policy allows every row",
            format!(
                "run ALTER ROLE {} BYPASSRLS, or run these commands as a role that has this attribute",
                quote_ident(&role.name)
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Preset;
    use crate::database::catalog::{GeneratedKind, Persistence, TableLookup, setup_plan, usable};

    fn role() -> RoleFacts {
        serde_json::from_str(
            r#"{"name":"relay","superuser":false,"replication":true,
                "replication_member":false,"table_schema_usage":true,"table_select":true,
                "checkpoint_missing":[],"parked_missing":[]}"#,
        )
        .unwrap()
    }

    fn judged(change: impl FnOnce(&mut TableFacts), version: u32) -> Vec<CheckResult> {
        let mut table = setup_plan::preset_table(Preset::Walpost);
        change(&mut table);
        let mapped = Ok(table.columns.iter().map(|column| column.name.clone()).collect());
        let name = TableName { schema: None, name: "outbox_messages".into() };
        checks(usable(&name, &TableLookup::Found(Box::new(table))), Some(&mapped), &role(), version)
    }

    fn failing(checks: &[CheckResult]) -> Vec<&'static str> {
        checks.iter().filter(|check| check.outcome != CheckSeverity::Ok).map(|check| check.name).collect()
    }

    #[test]
    fn a_plain_table_passes() {
        assert_eq!(failing(&judged(|_| (), 170_000)), Vec::<&str>::new());
    }

    #[test]
    fn an_unlogged_table_fails_with_the_statement_that_fixes_it() {
        let checks = judged(|table| table.persistence = Persistence::Unlogged, 170_000);
        assert_eq!(failing(&checks), ["table.exists"]);
        assert!(checks[0].remedy.contains("SET LOGGED"), "{checks:?}");
    }

    #[test]
    fn generated_columns_fail_if_the_version_does_not_replicate_them() {
        let stored = |table: &mut TableFacts| table.columns[2].generated = GeneratedKind::Stored;
        assert_eq!(failing(&judged(stored, 170_000)), ["table.generated"]);
        assert_eq!(failing(&judged(stored, 180_000)), Vec::<&str>::new());
        let computed = |table: &mut TableFacts| table.columns[2].generated = GeneratedKind::Virtual;
        assert_eq!(failing(&judged(computed, 180_000)), ["table.generated"]);
    }

    #[test]
    fn row_security_causes_a_warning_if_it_applies_to_the_role() {
        assert_eq!(failing(&judged(|table| table.row_security = true, 170_000)), ["table.row_security"]);
    }

    #[test]
    fn an_invalid_table_name_is_reported_first() {
        let checks = [name("a b").unwrap_err()];
        assert_eq!(failing(&checks), ["table.name"]);
    }
}
