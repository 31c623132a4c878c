//! Releases and inspects the rows of a [`ScheduledTable`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{
    COUNTED_MAX, LATE_SECONDS, LateRows, ReleaseAccess, WAITING_COUNTED_MAX, cannot_release, failed_release,
    zone_setting,
};
use crate::database::catalog;
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::rows::creation_time::created_at;
use crate::diagnosis::Diagnosis;
use crate::features::evidence::find::{self, ScheduledRowFacts};
use crate::message::outbox::Mapping;
use crate::pgoutput::Row;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::status::ScheduledStatus;

pub(crate) const REINSTALL: &str = "run `walpost setup --install scheduled` as the owner";
/// The settings for reading the earliest rows. Without statistics, Postgres would sort the whole table.
const IN_DUE_ORDER: &str =
    "SET LOCAL lock_timeout = '500ms'; SET LOCAL row_security = off; SET LOCAL enable_sort = off";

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

impl ScheduledTable {
    /// Moves one batch into the outbox. If a slot is given, that happens only while it is being streamed.
    pub(crate) async fn release(&self, client: &Client, slot: Option<&str>) -> Result<Batch, QueryError> {
        let params: Params<'_> = &[&self.outbox.oid, &self.created_at, &slot];
        let table = query::to(client, "release", &self.name);
        let transaction = match &self.zone {
            Some(zone) => Some(table.begin(&zone_setting(zone)).await?),
            None => None,
        };
        let result = table.first(statement!(scheduled, release), params).await?;
        if let Some(transaction) = transaction {
            table.commit(transaction).await?;
        }
        let Some((released, overdue_seconds, was_full)) = result else { return Ok(Batch::default()) };
        Ok(Batch { released, overdue_seconds, was_full })
    }

    /// Returns the time until a row is due that a release has left, or `limit` if that is shorter. The release `began`
    /// at this time.
    pub(crate) async fn next_due_in(
        &self,
        client: &Client,
        began: Instant,
        limit: Duration,
    ) -> Result<Duration, QueryError> {
        let statement = fill(statement!(scheduled, next_due), &[("outbox_messages_scheduled", &self.name)]);
        let params: Params<'_> = &[&began.elapsed().as_secs_f64(), &limit.as_secs_f64()];
        let found: Vec<f64> = query::read(client, &self.name).all_with(IN_DUE_ORDER, &statement, params).await?;
        Ok(found.first().map_or(limit, |seconds| Duration::from_secs_f64(seconds.max(0.0))))
    }

    /// Describes a failure of [`ScheduledTable::release`].
    pub(crate) async fn failed_release(&self, client: &Client, error: &QueryError) -> Diagnosis {
        match self.lost_columns() {
            Some(lost) => lost,
            None => failed_release(&self.name, REINSTALL, error, self.access(client, None)).await,
        }
    }

    /// Describes the loss of columns that a release needs.
    pub(crate) fn lost_columns(&self) -> Option<Diagnosis> {
        if self.missing_columns.is_empty() {
            return None;
        }
        let cause = format!("it has lost the columns {}", self.missing_columns.join(", "));
        if self.missing_columns.iter().any(|column| column == "available_at") {
            return Some(cannot_release(&self.name, &cause, "restore available_at, which has the due times"));
        }
        let remedy = format!("{REINSTALL}, which keeps the rows, and exclude the table from your ORM's migrations");
        Some(cannot_release(&self.name, &cause, remedy))
    }

    pub(crate) async fn late_rows(&self, client: &Client) -> Result<LateRows, QueryError> {
        let settings =
            "SET LOCAL statement_timeout = '5s'; SET LOCAL lock_timeout = '1s'; SET LOCAL row_security = off";
        let statement = fill(statement!(scheduled, late_rows), &[("outbox_messages_scheduled", &self.name)]);
        let (overdue, rejected) =
            query::read(client, &self.name).one_with(settings, &statement, &[&LATE_SECONDS, &COUNTED_MAX]).await?;
        Ok(LateRows { overdue, rejected })
    }

    pub(crate) async fn count(&self, client: &Client) -> Result<ScheduledStatus, QueryError> {
        let statement = fill(statement!(scheduled, waiting_rows), &[("outbox_messages_scheduled", &self.name)]);
        let (count, next_at): (i64, _) =
            query::read(client, &self.name).one_with(IN_DUE_ORDER, &statement, &[&WAITING_COUNTED_MAX]).await?;
        Ok(ScheduledStatus { events: count.unsigned_abs(), is_lower_bound: count >= WAITING_COUNTED_MAX, next_at })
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
        let rows =
            query::read(client, &self.name).all_with("", &fill(statement!(scheduled, rows), &words), &[&limit]).await?;
        Ok(rows.into_iter().map(|(Json(facts), texts)| (Row::from_texts(relation.clone(), texts), facts)).collect())
    }
}

/// Returns whether `walpost.release_scheduled()` exists. It is lost if the schema `walpost` is dropped.
pub(crate) async fn has_function(client: &Client) -> Result<bool, QueryError> {
    query::read(client, "the functions of schema walpost").one(statement!(scheduled, has_function), &[]).await
}

/// Returns whether an earlier release has installed that function.
pub(crate) async fn has_outdated_function(client: &Client) -> Result<bool, QueryError> {
    query::read(client, "the functions of schema walpost").one(statement!(scheduled, has_outdated_function), &[]).await
}
