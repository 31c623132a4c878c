//! Builds the statements that give a relay's role its privileges.

use super::{CurrentState, DesiredState, day_routines, ring};
use crate::database::catalog::RelationKind;
use crate::names::{TableName, quote_ident};
use crate::sql::fill;

const FILE: &str = include_str!("../../../../sql/003_grants.sql");

/// Returns the statements for the quoted `role`. The name of `table` is qualified.
pub(super) fn statements(
    wanted: &DesiredState<'_>,
    present: &CurrentState<'_>,
    table: &TableName,
    role: &str,
) -> String {
    let schema = quote_ident(table.schema.as_deref().unwrap_or_default());
    let table = table.to_string();
    let filled = |part| fill(part, &[("relay", role), ("public", &schema), ("outbox_messages", &table)]);
    let (of_table, shared) = FILE.split_at(FILE.find("GRANT USAGE ON SCHEMA walpost").unwrap_or_default());
    if wanted.without_table {
        return filled(shared);
    }
    let mut statements = vec![filled(of_table)];
    if !wanted.without_shared_grants {
        statements.push(filled(shared));
    }
    if let Some(columns) = &wanted.grant_update {
        let names = Vec::from_iter(columns.iter().map(|column| quote_ident(column)));
        statements.push(format!("GRANT UPDATE ({}) ON TABLE {table} TO {role};", names.join(", ")));
    }
    if wanted.grant_delete {
        statements.push(format!("GRANT DELETE ON TABLE {table} TO {role};"));
    }
    if may_have_days(wanted, present) {
        statements.push(day_routines::grants(&table, role, wanted.grant_drop));
    }
    if wanted.grant_drop && may_be_ring(wanted, present) {
        statements.push(ring::grants(&table, role));
    }
    statements.join("\n")
}

/// Returns whether the table can have daily partitions when the plan runs. Only an earlier release creates such a table.
fn may_have_days(wanted: &DesiredState<'_>, present: &CurrentState<'_>) -> bool {
    match present.table {
        Some(table) => table.kind == RelationKind::Partitioned && !table.is_ring,
        None => wanted.create_table.is_none(),
    }
}

/// Returns whether the table can be a ring when the plan runs.
fn may_be_ring(wanted: &DesiredState<'_>, present: &CurrentState<'_>) -> bool {
    match present.table {
        Some(table) => table.is_ring,
        None => wanted.creates_ring || wanted.create_table.is_none(),
    }
}
