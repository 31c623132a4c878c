//! Releases and inspects the rows of a [`ScheduledTable`]. Nothing here may read `release_error`, or report the detail of
//! an error, because both can quote a row's values.
//!
//! The control connection polls [`scheduler`], which releases due rows on a connection of its own. They then reach the
//! stream through the WAL, like any other row.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;

use crate::database::catalog;
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::rows::creation_time::created_at;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::features::evidence::find;
use crate::message::outbox::Mapping;
use crate::pgoutput::Row;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError, grants_command, own_role_sql};
use crate::sql::fill;

pub(crate) mod scheduler;

/// The name of the releasing connection in `pg_stat_activity`.
pub(crate) const APPLICATION_NAME: &str = "walpost scheduler";
/// The number of rows that a full batch releases or rejects. It equals `batch_size` in `sql/125_scheduled.sql`.
pub(crate) const BATCH_ROWS: i64 = 1000;
/// The pause after a full batch, in which ordinary events do not have to queue behind released ones.
pub(crate) const BATCH_PAUSE: Duration = Duration::from_millis(100);
/// A row that has been due for this long is reported.
pub(crate) const LATE_SECONDS: f64 = 60.0;
/// [`LateRows`] are counted up to this number.
pub(crate) const COUNTED_MAX: i64 = 10_000;
/// The status counts [`WaitingRows`] regularly, and therefore only up to this number.
const WAITING_COUNTED_MAX: i64 = 1_000;
pub(crate) const REINSTALL: &str = "run `walpost setup --install scheduled` as the owner";

/// The result of one call of `walpost.release_scheduled()`.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub released: i32,
    /// The delay of the oldest due row that remains. It can be infinite.
    overdue_seconds: Option<f64>,
    /// Whether more rows may be ready. This takes rejected rows into account.
    pub was_full: bool,
}

impl Batch {
    pub(crate) fn leaves_late_row(&self) -> bool {
        self.overdue_seconds.is_some_and(|seconds| seconds >= LATE_SECONDS)
    }
}

/// The numbers of due rows that are still waiting.
pub(crate) struct LateRows {
    /// The rows that no call has tried within [`LATE_SECONDS`].
    pub overdue: i64,
    pub rejected: i64,
}

/// The rows of the table, whether or not they are due.
pub(crate) struct WaitingRows {
    pub count: u64,
    /// Whether the counting has stopped at [`WAITING_COUNTED_MAX`].
    pub is_lower_bound: bool,
    /// The earliest due time.
    pub next_at: Option<String>,
}

/// What decides whether a role can release rows.
pub(crate) struct ReleaseAccess {
    pub has_privileges: bool,
    pub has_row_security: bool,
}

/// What Postgres knows about a waiting row.
#[derive(Debug, Deserialize)]
pub(crate) struct ScheduledRowFacts {
    pub created_ms: Option<i64>,
    /// A time in the format of RFC 3339, `infinity` or `-infinity`.
    pub available_at: String,
    pub is_due: bool,
    pub is_rejected: bool,
}

impl ScheduledTable {
    /// Moves one batch into the outbox. If a slot is given, that happens only while it is being streamed.
    pub(crate) async fn release(&self, client: &Client, slot: Option<&str>) -> Result<Batch, QueryError> {
        let params: Params<'_> = &[&self.outbox.oid, &self.created_at, &slot];
        let result = query::to(client, "release", &self.name).first(statement!(scheduled, release), params).await?;
        let Some((released, overdue_seconds, was_full)) = result else { return Ok(Batch::default()) };
        Ok(Batch { released, overdue_seconds, was_full })
    }

    pub(crate) fn cannot_release(&self, cause: &str, remedy: impl Into<String>) -> Diagnosis {
        Diagnosis::new(format!("cannot release the rows of {}: {cause}", self.name), remedy)
    }

    /// Describes the loss of columns that a release needs.
    pub(crate) fn lost_columns(&self) -> Option<Diagnosis> {
        if self.missing_columns.is_empty() {
            return None;
        }
        let cause = format!("it has lost the columns {}", self.missing_columns.join(", "));
        if self.missing_columns.iter().any(|column| column == "available_at") {
            return Some(self.cannot_release(&cause, "restore available_at, which has the due times"));
        }
        let remedy = format!("{REINSTALL}, which keeps the rows, and exclude the table from your ORM's migrations");
        Some(self.cannot_release(&cause, remedy))
    }

    /// Describes a failure of [`ScheduledTable::release`].
    pub(crate) async fn failed_release(&self, client: &Client, error: &QueryError) -> Diagnosis {
        if let Some(lost) = self.lost_columns() {
            return lost;
        }
        let mut failure = self.failed_call(error);
        if error.sqlstate() == Some("42501")
            && let Ok(access) = query::within(self.access(client, None)).await
            && access.has_privileges
            && !access.has_row_security
        {
            failure.remedy = format!(
                "each trigger and default of the outbox runs as the relay's role, so give that role the privilege on the \
                 object in this error, as in `GRANT INSERT ON ... TO {}`",
                own_role_sql()
            );
        }
        failure
    }

    /// Describes the failure of a statement on the releasing connection.
    pub(crate) fn failed_call(&self, error: &QueryError) -> Diagnosis {
        let cause = match error {
            QueryError::Failed { source, .. } => error.server_message().map_or_else(|| source.text(), str::to_owned),
            _ => error.text(),
        };
        let remedy = match error.sqlstate() {
            // insufficient_privilege
            Some("42501") => &format!(
                "run `{}` as the owner. If a table has row security, run `ALTER ROLE {} BYPASSRLS` as a superuser",
                grants_command(),
                own_role_sql()
            ),
            // undefined_function and invalid_schema_name
            Some("42883" | "3F000") => REINSTALL,
            // undefined_column and datatype_mismatch
            Some("42703" | "42804") => "the rows wait until the columns of both tables match",
            _ if error.is_lock_timeout() => "the rows wait until the transaction that holds the lock has ended",
            _ => "the rows wait until the cause is fixed",
        };
        self.cannot_release(&cause, remedy)
    }

    /// Describes the result of [`Batch::leaves_late_row`].
    pub(crate) fn late_row(&self) -> Diagnosis {
        Diagnosis::new(
            format!("a row of {} is more than {LATE_SECONDS} seconds overdue", self.name),
            "if the outbox has rejected it, its column release_error says why. Otherwise, a transaction has locked it, \
             or many rows are due at once",
        )
    }

    pub(crate) fn rejection_remedy(&self) -> String {
        format!(
            "run `SELECT release_error, count(*) FROM {} WHERE release_retry_at IS NOT NULL GROUP BY 1`, and fix the \
             cause or delete the rows; walpost tries each again within five minutes",
            self.name
        )
    }

    pub(crate) async fn late_rows(&self, client: &Client) -> Result<LateRows, QueryError> {
        let settings =
            "SET LOCAL statement_timeout = '5s'; SET LOCAL lock_timeout = '1s'; SET LOCAL row_security = off";
        let statement = fill(statement!(scheduled, late_rows), &[("outbox_messages_scheduled", &self.name)]);
        let (overdue, rejected) =
            query::read(client, &self.name).one_with(settings, &statement, &[&LATE_SECONDS, &COUNTED_MAX]).await?;
        Ok(LateRows { overdue, rejected })
    }

    pub(crate) async fn waiting_rows(&self, client: &Client) -> Result<WaitingRows, QueryError> {
        // Without statistics, Postgres would sort the whole table.
        let settings = "SET LOCAL lock_timeout = '500ms'; SET LOCAL row_security = off; SET LOCAL enable_sort = off";
        let statement = fill(statement!(scheduled, waiting_rows), &[("outbox_messages_scheduled", &self.name)]);
        let (count, next_at): (i64, _) =
            query::read(client, &self.name).one_with(settings, &statement, &[&WAITING_COUNTED_MAX]).await?;
        Ok(WaitingRows { count: count.unsigned_abs(), is_lower_bound: count >= WAITING_COUNTED_MAX, next_at })
    }

    /// Counts all rows that are due, including the rejected ones.
    pub(crate) async fn due_rows(&self, client: &Client) -> Result<i64, QueryError> {
        let settings = "SET LOCAL lock_timeout = '500ms'; SET LOCAL row_security = off";
        let statement = fill(statement!(scheduled, late_rows), &[("outbox_messages_scheduled", &self.name)]);
        let (untried, rejected): (i64, i64) =
            query::read(client, &self.name).one_with(settings, &statement, &[&0.0_f64, &i64::MAX]).await?;
        Ok(untried + rejected)
    }

    /// Returns what `role`, or else the session's role, may do.
    pub(crate) async fn access(&self, client: &Client, role: Option<&str>) -> Result<ReleaseAccess, QueryError> {
        let params: Params<'_> = &[&role, &self.outbox.oid, &self.oid];
        let (has_privileges, has_row_security) =
            query::read(client, "the table's privileges").one(statement!(scheduled, access), params).await?;
        Ok(ReleaseAccess { has_privileges, has_row_security })
    }

    /// Returns whether a released row still has the value that this time column had when the event was scheduled.
    pub(crate) async fn keeps_time(&self, client: &Client, column: &str) -> Result<bool, QueryError> {
        if column == self.created_at || column == "available_at" {
            return Ok(false);
        }
        query::read(client, &self.name).one(statement!(scheduled, keeps_time), &[&self.outbox.oid, &column]).await
    }

    /// Reads up to `limit` rows that meet a condition, the earliest first. They have the columns of the outbox.
    pub(crate) async fn rows(
        &self,
        client: &Client,
        mapping: &Mapping,
        condition: &str,
        limit: i64,
    ) -> Result<Vec<(Row, ScheduledRowFacts)>, QueryError> {
        let own = catalog::tables_with_oids(client, &[self.oid]).await?.pop().unwrap_or_default();
        let relation = Arc::new(self.outbox.relation());
        let value = |name: &str| if own.has_column(name) { find::value_sql(name) } else { "NULL".to_owned() };
        let values: Vec<String> = relation.columns.iter().map(|column| value(&column.name)).collect();
        let created_at = created_at(&self.outbox, mapping);
        let words = [
            ("outbox_messages_scheduled", &*self.name),
            ("is_selected", condition),
            ("release_order", if own.has_column("release_order") { "release_order" } else { "ctid" }),
            ("release_retry_at", if own.has_column("release_retry_at") { "release_retry_at" } else { "NULL" }),
            ("column_values", &values.join(", ")),
            ("row_created_at", created_at.as_deref().unwrap_or("NULL::timestamptz")),
        ];
        let rows = query::read(client, &self.name).all(&fill(statement!(scheduled, rows), &words), &[&limit]).await?;
        Ok(rows.into_iter().map(|(Json(facts), texts)| (find::row_of(&relation, texts), facts)).collect())
    }
}

/// Returns whether `walpost.release_scheduled()` exists. It is lost if the schema `walpost` is dropped.
pub(crate) async fn has_function(client: &Client) -> Result<bool, QueryError> {
    query::read(client, "the functions of schema walpost").one(statement!(scheduled, has_function), &[]).await
}
