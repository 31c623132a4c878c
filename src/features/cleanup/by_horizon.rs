//! Marks or deletes the rows that the horizon covers.
//!
//! A table with an integer id is cleaned in ranges of ids, and no row leaves the server. Any other table is read once
//! into a cursor, and its rows are addressed by `ctid`. That happens only for `--include-earlier`, and for rows that an
//! earlier release has published.

use std::time::{Duration, Instant};

use crate::database::rows::scans::BY_INDEX;
use crate::database::state::interval::integer_id;
use crate::database::state::receipts::BATCH_ROWS;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::evidence::HorizonEvidence;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};

/// Identifies a row as one transaction wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowVersion {
    /// The integer id, or else a hash of the message id.
    pub id: i64,
    /// The row's `xmin`, followed by its `ctid` if the table has no integer id.
    pub written_by: String,
}

/// What a scan has found out about the next rows. A row is *ready* if it is old enough, and the horizon has passed it.
#[derive(Clone, Copy, Debug)]
struct Batch {
    rows: i64,
    last_id: i64,
    ready_rows: i64,
    /// The lowest id of a row that is not ready.
    first_waiting_id: Option<i64>,
    /// Whether some row is old enough, and some row is confirmed.
    has_old_and_confirmed: bool,
}

/// The progress of one scan of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct CleanupScan {
    /// The last id that was read.
    pub at: i64,
    /// Every row up to this id is confirmed, so the next scan may start here.
    pub done_to: i64,
    pub is_over: bool,
    /// Whether a row that was due has been left, for example because it was locked.
    pub has_skipped: bool,
    /// Whether a row has been left because its message is parked or unsent.
    pub has_unsent: bool,
    /// The time that it took to fill the cursor, or `None` if no cursor was opened.
    pub cursor_time: Option<Duration>,
}

impl CleanupScan {
    /// Starts after this id.
    pub(crate) fn after(id: i64) -> CleanupScan {
        CleanupScan { at: id, done_to: id, ..CleanupScan::default() }
    }

    fn advance(&mut self, batch: &Batch) {
        // The next scan starts at the first row that is not ready, but not at a parked one, which may stay for days.
        let is_blocked = self.done_to < self.at;
        if !is_blocked {
            self.done_to = batch.first_waiting_id.map_or(batch.last_id, |id| id.saturating_sub(1));
        }
        self.at = batch.last_id;
        // Ids roughly follow time, so no old row follows a whole batch of young ones, and no confirmed row follows a
        // batch of unconfirmed ones.
        self.is_over = batch.rows < BATCH_ROWS as i64 || !batch.has_old_and_confirmed;
    }
}

impl Cleaner {
    fn integer_id(&self) -> Option<String> {
        integer_id(&self.outbox.table, &self.outbox.mapping)
    }

    /// Returns the highest id, or `None` if the table is empty or has no integer id.
    pub(crate) async fn last_id(&self, client: &Client) -> Result<Option<i64>, QueryError> {
        let Some(id) = self.integer_id() else { return Ok(None) };
        let table = self.outbox.table.sql();
        query::read(client, &table).one(&format!("SELECT max({id})::int8 FROM {table}"), &[]).await
    }

    /// Returns the last id that is due before a whole batch of young rows, or `None` if the highest ids are due too.
    pub(super) async fn last_old_id(&self, client: &Client) -> Result<Option<i64>, QueryError> {
        let table = self.outbox.table.sql();
        let last_due = async |direction: &str, after: i64| {
            let statement = self.sweep_sql(statement!(cleanup, last_due), &[("direction", direction)]);
            query::read(client, &table).one::<Option<i64>>(&statement, &[&after, &(BATCH_ROWS as i64)]).await
        };
        let mut last = i64::MIN;
        if last_due("DESC", last).await?.is_some() {
            return Ok(None);
        }
        while let Some(later) = last_due("ASC", last).await? {
            last = later;
        }
        Ok(Some(last))
    }

    /// Like [`Cleaner::sql`], but also fills in the placeholders that identify the version of a row.
    fn sweep_sql(&self, statement: &str, words: &[(&str, &str)]) -> String {
        let (address, version, id) = match self.integer_id() {
            Some(id) => (format!("{id} = ANY ($1::int8[])"), "xmin::text", id),
            None => {
                let hash = self.sql("hashtextextended(row_message_id, 0)", &[]);
                (
                    statement!(cleanup, by_ctid).to_owned(),
                    "(xmin::text || ' ' || ctid::text)",
                    format!("coalesce({hash}, 0)"),
                )
            }
        };
        let is_old = self.is_old();
        let own = [("is_addressed", &*address), ("row_version", version), ("row_id", &id), ("is_old", &is_old)];
        self.sql(statement, &[words, &own].concat())
    }

    /// Returns the SQL condition for a row that has reached the age at which it is marked or deleted.
    fn is_old(&self) -> String {
        match self.mode {
            CleanupMode::Mark | CleanupMode::DELETE_ALL => "true".to_owned(),
            CleanupMode::Delete { older_than } => {
                self.sql(statement!(cleanup, is_old), &[("kept_seconds", &older_than.as_secs_f64().to_string())])
            }
        }
    }

    /// Returns a query for the [`RowVersion`] of each row that the horizon covers once it has passed the row.
    pub(crate) fn versions(&self, evidence: &HorizonEvidence) -> String {
        self.sweep_sql(statement!(cleanup, versions), &evidence.words())
    }

    /// Marks or deletes the covered rows of the next batch, and returns their number.
    pub(crate) async fn sweep(
        &self,
        client: &Client,
        evidence: &HorizonEvidence,
        pass: &mut CleanupScan,
    ) -> Result<u64, QueryError> {
        if evidence.covers.is_none() {
            pass.is_over = true;
            return Ok(0);
        }
        if self.integer_id().is_some() {
            self.sweep_range(client, evidence, pass).await
        } else {
            self.sweep_cursor(client, evidence, pass).await
        }
    }

    async fn sweep_range(
        &self,
        client: &Client,
        evidence: &HorizonEvidence,
        pass: &mut CleanupScan,
    ) -> Result<u64, QueryError> {
        let table = self.outbox.table.sql();
        let query = query::read(client, &table);
        let after = pass.at;
        let next_batch = self.sweep_sql(statement!(cleanup, next_batch), &evidence.words());
        let (rows, last_id, ready_rows, first_waiting_id, has_old_and_confirmed): (_, Option<i64>, _, _, _) =
            query.one(&next_batch, &[&after, &(BATCH_ROWS as i64)]).await?;
        let last_id = last_id.unwrap_or(after);
        let batch = Batch { rows, last_id, ready_rows, first_waiting_id, has_old_and_confirmed };
        pass.advance(&batch);
        let range: Params<'_> = &[&after, &last_id];
        let mut changed = 0;
        if batch.ready_rows > 0 {
            changed = self.change(client, statement!(cleanup, by_range), evidence, range).await?;
        }
        if changed < batch.rows.unsigned_abs() {
            let left_in_range = self.sweep_sql(statement!(cleanup, left_in_range), &evidence.words());
            let (has_unsent, has_skipped): (bool, bool) = query.one_with(BY_INDEX, &left_in_range, range).await?;
            pass.has_unsent |= has_unsent;
            pass.has_skipped |= has_skipped;
        }
        Ok(changed)
    }

    async fn sweep_cursor(
        &self,
        client: &Client,
        evidence: &HorizonEvidence,
        pass: &mut CleanupScan,
    ) -> Result<u64, QueryError> {
        let table = self.outbox.table.sql();
        let query = query::read(client, &table);
        let cursor = format!("walpost_scan_{}", self.outbox.table.oid);
        if pass.cursor_time.is_none() {
            // An earlier scan may have failed.
            if query.one("SELECT EXISTS (SELECT FROM pg_cursors WHERE name = $1)", &[&cursor]).await? {
                query.batch(&format!("CLOSE {cursor}")).await?;
            }
            // WITH HOLD keeps no snapshot, so vacuum continues while the batches are processed.
            let started = Instant::now();
            let scan = self.sweep_sql(statement!(cleanup, scan), &evidence.words());
            query.batch(&format!("DECLARE {cursor} NO SCROLL CURSOR WITH HOLD FOR {scan}")).await?;
            pass.cursor_time = Some(started.elapsed());
        }
        let rows: Vec<(i64, String, bool, bool)> = query.all(&format!("FETCH {BATCH_ROWS} FROM {cursor}"), &[]).await?;
        // The rows are unordered, so the scan cannot end early.
        pass.is_over = rows.len() < BATCH_ROWS;
        if pass.is_over {
            query.batch(&format!("CLOSE {cursor}")).await?;
        }
        let mut due = Vec::new();
        for (id, written_by, is_ready, is_exception) in rows {
            pass.has_unsent |= is_exception;
            if !is_ready {
                // This keeps the scan from counting as complete.
                pass.at = i64::MAX;
            } else if !is_exception {
                due.push(RowVersion { id, written_by });
            }
        }
        let changed = self.clean_rows(client, evidence, &due).await?;
        pass.has_skipped |= changed < due.len() as u64;
        Ok(changed)
    }

    /// Marks or deletes those of these rows for which the evidence still holds, and returns their number.
    pub(crate) async fn clean_rows(
        &self,
        client: &Client,
        evidence: &HorizonEvidence,
        rows: &[RowVersion],
    ) -> Result<u64, QueryError> {
        if rows.is_empty() {
            return Ok(0);
        }
        let (ids, versions): (Vec<i64>, Vec<&str>) = rows.iter().map(|row| (row.id, &*row.written_by)).unzip();
        self.change(client, statement!(cleanup, by_version), evidence, &[&ids, &versions]).await
    }

    /// Runs a statement that marks or deletes rows in a transaction of its own, and returns their number.
    async fn change(
        &self,
        client: &Client,
        statement: &str,
        evidence: &HorizonEvidence,
        params: Params<'_>,
    ) -> Result<u64, QueryError> {
        let table = self.outbox.table.sql();
        let filled = |words: &[(&str, &str)]| self.sweep_sql(statement, &[words, &evidence.words()].concat());
        let (transaction, changed) = self.begin_change(client, &filled, params).await?;
        query::to(client, self.mode.verb(), &table).commit(transaction).await?;
        Ok(changed)
    }
}

#[cfg(test)]
mod tests;
