//! Checks what walpost does to the other users of the database.

use super::{CheckResult, CheckSeverity};
use crate::catalog::{Inspection, neighbors};
use crate::config::Outbox;
use crate::operations::outbox;
use crate::postgres::{QueryError, SqlSession};
use crate::table::cleanup::CleanupMode;
use crate::table::days;

pub(super) async fn checks(
    session: &SqlSession,
    config: &Outbox,
    database: &Inspection,
) -> Result<Vec<CheckResult>, QueryError> {
    let effects = neighbors::side_effects(session, config, database, None).await?.into_iter();
    let mut checks =
        Vec::from_iter(effects.map(|it| CheckResult::of(CheckSeverity::Warn, it.check, it.consequence, it.diagnosis)));
    // Other checks report why an outbox cannot be inspected.
    let config = &config.first();
    let Ok(outbox) = outbox::find(session, config).await else { return Ok(checks) };
    let has_receipts = outbox.scope.not_plain.is_some() && database.checkpoint.is_some();
    let is_swept = config.own.prune.older_than.is_some() && !days::is_by_day(session, &outbox.table).await?;
    if (has_receipts || !CleanupMode::asked_for(config).is_empty())
        && let Some(index) = outbox.missing_index(session, is_swept).await?
    {
        checks.push(CheckResult::warn(
            "table.index",
            format!("{} has no index by which walpost can find its published rows", outbox.table.sql()),
            "each lookup reads the whole table, so cleanup runs rarely once the table is large",
            index.creation,
        ));
    }
    Ok(checks)
}
