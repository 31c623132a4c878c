//! Builds the statements that give a relay's role its privileges.

use super::{CurrentState, DesiredState, ScriptPart, SetupObjectKind, SetupStep, ring};
use crate::names::{TableName, quote_ident};
use crate::sql::fill;

const FILE: &str = include_str!("../../../../sql/003_grants.sql");

/// Returns the step for the quoted `role`. The name of `table` is qualified.
pub(super) fn step(wanted: &DesiredState<'_>, present: &CurrentState<'_>, table: &TableName, role: &str) -> SetupStep {
    let schema = quote_ident(table.schema.as_deref().unwrap_or_default());
    let table = table.to_string();
    let mut title = format!("relay privileges for role {role}");
    let piece = |sql| SetupStep::todo(SetupObjectKind::Grants, title.clone(), sql);
    let filled = |part| fill(part, &[("relay", role), ("public", &schema), ("outbox_messages", &table)]);
    let (of_table, shared) = FILE.split_at(FILE.find("GRANT USAGE ON SCHEMA walpost").unwrap_or_default());
    let (of_schema, of_database) = shared.split_at(shared.find("DO $grant$").unwrap_or_default());
    let mut pieces = Vec::new();
    if !wanted.without_shared_grants {
        pieces.extend([piece(filled(of_database)), piece(filled(of_schema)).in_part(ScriptPart::Walpost)]);
    }
    if wanted.without_table {
        return SetupStep::joined(SetupObjectKind::Grants, title, pieces);
    }
    let mut statements = vec![filled(of_table)];
    if let Some(columns) = &wanted.grant_update {
        let names = Vec::from_iter(columns.iter().map(|column| quote_ident(column)));
        statements.push(format!("GRANT UPDATE ({}) ON TABLE {table} TO {role};", names.join(", ")));
    }
    if wanted.grant_delete {
        statements.push(format!("GRANT DELETE ON TABLE {table} TO {role};"));
    }
    pieces.push(piece(statements.join("\n")));
    if wanted.grant_drop && may_be_ring(wanted, present) {
        let effect = format!(
            "GRANT TRUNCATE TO {role} on the partitions of {table}, and UPDATE on its position, if it is a ring"
        );
        pieces.push(piece(ring::grants(&table, role)).announcing(effect));
    }
    title += &format!(" on {table}");
    SetupStep::joined(SetupObjectKind::Grants, title, pieces)
}

/// Returns whether the table can be a ring when the plan runs.
fn may_be_ring(wanted: &DesiredState<'_>, present: &CurrentState<'_>) -> bool {
    match present.table {
        Some(table) => table.is_ring,
        None => wanted.creates_ring || wanted.create_table.is_none(),
    }
}
