//! Checks that published rows can be marked or deleted, if cleanup is configured.

use super::CheckResult;
use crate::config::Table;
use crate::diagnosis::ErrorChainText as _;
use crate::features::cleanup::cleaner;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::{SqlSession, grants_command};
use crate::status::client::{TIMEOUT, request_status};

const NAME: &str = "after_publish";

/// Returns the check, or `None` if no cleanup is configured.
pub(super) async fn check(session: &SqlSession, table: &Table) -> Option<CheckResult> {
    let modes = CleanupMode::asked_for(table);
    if modes.is_empty() {
        return None;
    }
    Some(match check_modes(session, table, &modes).await {
        Ok(table_name) => {
            CheckResult::ok(NAME, format!("published rows of {table_name} can be marked or deleted as configured"))
        }
        Err(saw) => CheckResult::fail(
            NAME,
            saw,
            "published rows are not marked or deleted, so they accumulate",
            format!(
                "fix the problem above. If a privilege is missing, run `{}` as the owner, with the same settings",
                grants_command()
            ),
        ),
    })
}

/// Returns the name of the table, or the problem that prevents cleanup.
async fn check_modes(session: &SqlSession, table: &Table, modes: &[CleanupMode]) -> Result<String, String> {
    let mut table_name = String::new();
    for mode in modes {
        let cleaner = cleaner::of_table(session, table, *mode).await.map_err(|error| error.to_string())?;
        table_name = cleaner.outbox.table.sql();
        if !cleaner.is_permitted(session).await.map_err(|error| error.text())? {
            return Err(format!("the role lacks the privilege to {} {table_name}", mode.verb()));
        }
    }
    // Constraints and triggers fail only when rows are written, so the running relay is asked for its last error.
    let status = request_status(&table.http, TIMEOUT).await.ok().map(|answer| answer.status);
    let status = status.filter(|status| status.slot.name.as_ref().is_none_or(|slot| *slot == table.postgres.slot));
    status
        .and_then(|status| status.cleanup_error)
        .map_or(Ok(table_name), |error| Err(format!("the relay reports: {error}")))
}
