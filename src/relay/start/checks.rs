//! Conditions that must hold before the relay acquires the slot.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::blocked::{StartBlocked, misconfigured};
use crate::config::Outbox;
use crate::database::catalog::InspectedTable;
use crate::database::catalog::due_column::{self, Installation};
use crate::database::catalog::{Inspection, RelationKind, columns, exposure, slot};
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::{QueryError, SqlSession};

/// The time to wait for the slot to be released. It is well below the time after which the server ends a reservation of
/// the slot.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Checks the settings against the table. This precedes the verdict, so that a mistake in the settings is not stored as
/// a change of the publication.
pub(super) fn check_settings(inspection: &Inspection, outbox: &Outbox) -> Result<(), StartBlocked> {
    let Some(only) = outbox.only_table() else { return Ok(()) };
    let table = match inspection.table() {
        // An unlogged table may have been logged when the epoch began. The verdict handles that case.
        Some(table) if matches!(table.kind, RelationKind::Table | RelationKind::Partitioned) => table,
        _ => inspection.usable_table().map_err(|problem| StartBlocked::Misconfigured(problem.diagnosis))?,
    };
    // Rows in the WAL may have other columns, and are checked when they arrive.
    let remedy = "fix the setting that the reason names, and restart walpost; a setting may list several names";
    columns::mapped_columns(&only, table).map(drop).map_err(|error| misconfigured(error.text(), remedy))
}

/// Checks that not every role can publish logical messages.
pub(super) async fn check_messages(
    client: &SqlSession,
    inspection: &Inspection,
    outbox: &Outbox,
) -> Result<(), StartBlocked> {
    match exposure::open_messages(client, outbox, inspection.recorded.oid).await? {
        Some(problem) => Err(StartBlocked::Misconfigured(problem)),
        None => Ok(()),
    }
}

/// Checks that the future rows of each table can wait. This runs no statement unless a table has a due column.
pub(super) async fn check_due_columns(client: &SqlSession, tables: &[InspectedTable]) -> Result<(), StartBlocked> {
    let with_due_column = Vec::from_iter(tables.iter().filter(|it| due_column::is_mapped(&it.table, &it.facts)));
    let Some(first) = with_due_column.first() else { return Ok(()) };
    let mut problem = with_due_column.iter().find_map(|InspectedTable { table, facts, .. }| {
        due_column::unusable(table, facts).or(due_column::unknown_zone(table, facts))
    });
    if problem.is_none() {
        problem = Installation::read(client).await?.problem(&first.facts.sql());
    }
    problem.map_or(Ok(()), |problem| Err(StartBlocked::Misconfigured(problem)))
}

/// Waits for the walsender of the relay's previous session to exit, so that it is not mistaken for another relay's.
pub(super) async fn wait_until_released(client: &SqlSession, slot: &str) -> Result<(), QueryError> {
    let deadline = Instant::now() + RELEASED_WITHIN;
    while slot::facts(client, slot).await?.is_some_and(|slot| slot.active) && Instant::now() < deadline {
        sleep(POLL_EVERY).await;
    }
    Ok(())
}
