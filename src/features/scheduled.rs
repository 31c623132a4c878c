//! Publishes events when they are due, by inserting them into the outbox at that time. They then reach the stream through
//! the WAL, like any other row. Until then, an event waits in the outbox itself ([`waiting`]) or in a [`second_table`].
//!
//! The control connection polls [`scheduler`], which releases the events on a connection of its own. Nothing here may read
//! `release_error`, or report the detail of an error, because both can quote a row's values.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Outbox;
use crate::database::catalog::TableFacts;
use crate::database::catalog::scheduled::{self, ScheduledTable};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::parking::waiting_rows;
use crate::postgres::{Client, QueryError, grants_command, own_role_sql, query};
use crate::status::ScheduledStatus;

mod comparison;
pub(crate) mod due_table;
pub(crate) mod later_column;
pub(crate) mod scheduler;
pub(crate) mod second_table;
mod stream_time;
pub(crate) mod trial;
pub(crate) mod waiting;

use waiting::WaitingRows;

/// The name of the releasing connection in `pg_stat_activity`.
pub(crate) const APPLICATION_NAME: &str = "walpost scheduler";
/// The number of rows that a full batch releases or rejects. It equals `batch_size` in `sql/017_release.sql`.
pub(crate) const BATCH_ROWS: i64 = 1000;
/// The longest pause after a full batch, and the shortest between two rounds that are not full.
const BATCH_PAUSE: Duration = Duration::from_millis(100);
/// For this long, consecutive full batches are released without a pause.
const SHORT_BURST: Duration = Duration::from_secs(1);
/// A row that has been due for this long is reported.
pub(crate) const LATE_SECONDS: f64 = 60.0;
/// [`LateRows`] are counted up to this number.
pub(crate) const COUNTED_MAX: i64 = 10_000;
/// The status counts the waiting events regularly, and therefore only up to this number.
const WAITING_COUNTED_MAX: i64 = 1_000;

/// The numbers of due rows that are still waiting.
pub(crate) struct LateRows {
    /// The rows that no call has tried within [`LATE_SECONDS`].
    pub overdue: i64,
    pub rejected: i64,
}

/// What decides whether a role can release rows.
pub(crate) struct ReleaseAccess {
    pub has_privileges: bool,
    pub has_row_security: bool,
}

/// The places in which the events of an outbox can wait.
#[derive(Debug)]
pub struct DueEvents {
    pub(crate) scheduled: Option<ScheduledTable>,
    pub(crate) waiting: Option<WaitingRows>,
}

impl DueEvents {
    /// Returns `None` if there is no such place. This reads only the catalog.
    pub(crate) async fn find(
        client: &Client,
        outbox: &Outbox,
        recorded: &TableFacts,
    ) -> Result<Option<DueEvents>, QueryError> {
        let scheduled = ScheduledTable::find(client, outbox, scheduled::streamed_outbox_oid(outbox, recorded)).await?;
        let waiting = waiting_rows::exists(client).await?.then(|| WaitingRows::new(outbox, recorded));
        Ok((scheduled.is_some() || waiting.is_some()).then_some(DueEvents { scheduled, waiting }))
    }

    /// Counts the events of both places.
    pub(crate) async fn count(&self, client: &Client) -> Result<ScheduledStatus, QueryError> {
        let mut total = ScheduledStatus::default();
        if let Some(table) = &self.scheduled {
            total.add(table.count(client).await?);
        }
        if let Some(waiting) = &self.waiting {
            total.add(waiting.count(client).await?);
        }
        Ok(total)
    }
}

/// Returns the pause after a full batch that `began` at this time. Unless the burst is short, ordinary events would queue
/// behind released ones without it. The release then uses at most half of one core of the server, or its batches are slow.
pub(crate) fn pause_after_batch(burst_began: Instant, began: Instant) -> Duration {
    if burst_began.elapsed() < SHORT_BURST { Duration::ZERO } else { began.elapsed().min(BATCH_PAUSE) }
}

/// Returns the statement after which a release writes the times without a zone as the application does.
fn zone_setting(zone_sql: &str) -> String {
    format!("SET LOCAL timezone = {zone_sql}")
}

fn cannot_release(table_name: &str, cause: &str, remedy: impl Into<String>) -> Diagnosis {
    Diagnosis::new(format!("cannot release the rows of {table_name}: {cause}"), remedy)
}

/// Describes a failed release. `reinstall` is the remedy for a missing function, and `access` is awaited only if a
/// privilege is missing.
async fn failed_release(
    table_name: &str,
    reinstall: &str,
    error: &QueryError,
    access: impl Future<Output = Result<ReleaseAccess, QueryError>>,
) -> Diagnosis {
    let cause = match error {
        QueryError::Failed { source, .. } => error.server_message().map_or_else(|| source.text(), str::to_owned),
        _ => error.text(),
    };
    let role = own_role_sql();
    let remedy = match error.sqlstate() {
        // insufficient_privilege
        Some("42501") => match query::within(access).await {
            Ok(ReleaseAccess { has_privileges: true, has_row_security: false }) => &format!(
                "each trigger and default of the outbox runs as the relay's role, so give that role the privilege on the \
                 object in this error, as in `GRANT INSERT ON ... TO {role}`"
            ),
            _ => &format!(
                "run `{}` as the owner. If a table has row security, run `ALTER ROLE {role} BYPASSRLS` as a superuser",
                grants_command()
            ),
        },
        // undefined_function and invalid_schema_name
        Some("42883" | "3F000") => reinstall,
        // undefined_column and datatype_mismatch
        Some("42703" | "42804") => "the rows wait until the columns match again",
        _ if error.is_lock_timeout() => "the rows wait until the transaction that holds the lock has ended",
        _ => "the rows wait until the cause is fixed",
    };
    cannot_release(table_name, &cause, remedy)
}

/// Reports a row that has been due for [`LATE_SECONDS`]. `errors` is the table with the column `release_error`.
pub(crate) fn late_row(table_name: &str, errors: &str) -> Diagnosis {
    Diagnosis::new(
        format!("a row of {table_name} is more than {LATE_SECONDS} seconds overdue"),
        format!(
            "if the outbox has rejected it, the column release_error of {errors} says why. Otherwise, a transaction has \
             locked it, or many rows are due at once"
        ),
    )
}

/// Says how to find out why the outbox has rejected rows. `errors` is the table with the column `release_error`.
pub(crate) fn rejection_remedy(errors: &str) -> String {
    format!(
        "run `SELECT release_error, count(*) FROM {errors} WHERE release_error IS NOT NULL GROUP BY 1`, and fix the cause or \
         delete the rows; walpost tries each again within five minutes"
    )
}
