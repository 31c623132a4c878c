//! Checks what walpost does to the other users of the database.

use super::{CheckResult, CheckSeverity};
use crate::config::{Outbox, Table};
use crate::database::catalog::{Inspection, neighbors};
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::outbox;
use crate::postgres::{QueryError, SqlSession};

pub(super) async fn checks(
    session: &SqlSession,
    outbox: &Outbox,
    database: &Inspection,
) -> Result<Vec<CheckResult>, QueryError> {
    let effects = neighbors::side_effects(session, outbox, database, None).await?.into_iter();
    let mut checks =
        Vec::from_iter(effects.map(|it| CheckResult::of(CheckSeverity::Warn, it.check, it.consequence, it.diagnosis)));
    for table in &outbox.sample_tables() {
        checks.extend(index(session, table, database).await?);
    }
    Ok(checks)
}

async fn index(session: &SqlSession, table: &Table, database: &Inspection) -> Result<Option<CheckResult>, QueryError> {
    // Other checks report why an outbox cannot be inspected.
    let Ok(outbox) = outbox::find(session, table).await else { return Ok(None) };
    let has_receipts = outbox.scope.not_plain.is_some() && database.checkpoint.is_some();
    if !has_receipts && CleanupMode::asked_for(table).is_empty() {
        return Ok(None);
    }
    let is_swept = table.own.prune.older_than.is_some();
    Ok(outbox.missing_index(session, is_swept).await?.map(|index| {
        CheckResult::warn(
            "table.index",
            format!("{} has no index by which walpost can find its published rows", outbox.table.sql()),
            "each lookup reads the whole table, so cleanup runs rarely once the table is large",
            index.creation,
        )
    }))
}
