//! Recognizes in SQL the rows that a replay must leave to the release, and those that a mark has cancelled.

use crate::config::Table;
use crate::database::catalog::due_column;
use crate::database::rows::due_rule::DueRule;
use crate::database::slot_admin::refuse_if;
use crate::failure::Fallible;
use crate::features::evidence::InspectedOutbox;

/// Returns the condition for those rows.
pub(crate) fn condition(table: &Table, outbox: &InspectedOutbox) -> Fallible<String> {
    let Some(rule) = DueRule::of(table, &outbox.table, &outbox.mapping) else { return Ok(outbox.is_waiting()) };
    refuse_if(due_column::unknown_zone(table, &outbox.table))?;
    Ok(format!("({} OR {} IS NOT NULL)", outbox.is_waiting(), rule.standing(None)))
}
