//! Shows each ring of partitions, and checks that it accepts inserts, turns and is emptied.

use super::{CheckResult, CheckSeverity};
use crate::config::{AfterPublish, Table};
use crate::database::catalog::{TableFacts, columns};
use crate::diagnosis::ErrorChainText as _;
use crate::features::cleanup::partitions::relay_roles;
use crate::features::cleanup::partitions::ring::Ring;
use crate::names::quote_ident;
use crate::postgres::{QueryError, SqlSession, grants_command_for};

const NAME: &str = "table.ring";
const GROWS: &str = "published rows accumulate until they are deleted one by one, at twice the age";
const REJECTS: &str = "an insert needs the ring's position, and a partition for it";

/// Returns nothing for a table that neither is a ring nor has been one.
pub(super) async fn check(session: &SqlSession, table: &Table, facts: &TableFacts) -> Option<CheckResult> {
    if facts.is_ring {
        let checked = check_ring(session, table, facts).await;
        return checked.unwrap_or_else(|error| Some(CheckResult::skip(NAME, error.text())));
    }
    if !facts.has_column("ring_part") {
        return None;
    }
    Some(CheckResult::warn(
        NAME,
        format!("{} has the column ring_part, but is not a ring", facts.sql()),
        "pruning deletes its rows one by one, and empties no partition",
        "restore the column's default and its sequence as in sql/001_outbox_table_ring.sql",
    ))
}

async fn check_ring(
    session: &SqlSession,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<CheckResult>, QueryError> {
    // Another check reports settings that do not match the table.
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    let Some(ring) = Ring::read(session, facts, &mapping, table.postgres.outbox_name()).await? else { return Ok(None) };
    let name = &ring.table;
    if let Some(missing) = ring.missing_partition() {
        let severity = if ring.lacks_current() { CheckSeverity::Fail } else { CheckSeverity::Warn };
        return Ok(Some(CheckResult::of(severity, NAME, REJECTS, missing)));
    }
    if let Some((role, sequence)) = ring.writer_without_position(session, facts).await? {
        let saw = format!("role {} may insert into {name}, but cannot read its position", quote_ident(&role));
        let remedy = format!("run `GRANT SELECT ON SEQUENCE {sequence} TO PUBLIC` as the owner");
        return Ok(Some(CheckResult::warn(NAME, saw, REJECTS, remedy)));
    }
    let current = ring.current().map_or("an unknown partition", |partition| &partition.name);
    let mut state = format!("new rows of the ring {name} go to {current}");
    let is_pruned = table.own.prune.older_than.is_some() || table.is_pruned_by_relay();
    if !is_pruned || table.own.after_publish == AfterPublish::Delete {
        return Ok(Some(CheckResult::ok(NAME, format!("{state}, and these settings do not turn it"))));
    }
    for role in relay_roles(session, facts).await? {
        if !ring.is_permitted(session, Some(&role)).await? {
            let saw = format!("role {role} may not turn or empty the ring {name}");
            let remedy =
                format!("run `{}` as the owner of the table, with the relay's settings", grants_command_for(&role));
            return Ok(Some(CheckResult::warn(NAME, saw, GROWS, remedy)));
        }
    }
    if let Some(observer) = &ring.observer {
        state += &format!(", and old rows are deleted one by one, because {}", observer.description);
    }
    // Without the relay's age, only the relay's own warning shows a stall.
    Ok(Some(match table.own.prune.older_than.and_then(|age| ring.stall(age, &[])) {
        Some(stall) => CheckResult::of(CheckSeverity::Warn, NAME, GROWS, stall),
        None => CheckResult::ok(NAME, state),
    }))
}
