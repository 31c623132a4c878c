//! Marks or deletes the rows that the horizon covers.
//!
//! A table with an integer id is read in batches by id. Any other table is read once into a cursor, and its rows are
//! addressed by `ctid`. That happens only for `--include-earlier`, and for rows that an earlier release has published.

use std::time::{Duration, Instant};

use crate::database::state::interval::integer_id;
use crate::database::state::receipts::BATCH_ROWS;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::evidence::HorizonEvidence;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};

/// Identifies a row as one transaction wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowVersion {
    /// The integer id, or else a hash of the message id.
    pub id: i64,
    /// The row's `xmin`, followed by its `ctid` if the table has no integer id.
    pub written_by: String,
}

/// What a scan has found out about one row.
#[derive(Clone, Debug)]
struct ScannedRow {
    version: RowVersion,
    /// Whether the checkpoint has passed the row.
    confirmed: bool,
    /// Whether the row was parked, skipped or sent as a dead letter. Such a row is confirmed, but not in its topic.
    parked: bool,
    age_seconds: Option<f64>,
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

    /// Advances over `rows`, which are ordered by id, and returns those to mark or delete.
    fn advance(&mut self, rows: &[ScannedRow], mode: CleanupMode) -> Vec<RowVersion> {
        let is_due = |row: &ScannedRow| match mode {
            CleanupMode::Mark | CleanupMode::DELETE_ALL => true,
            CleanupMode::Delete { older_than } => row.age_seconds.is_some_and(|age| age >= older_than.as_secs_f64()),
        };
        let mut ids = Vec::new();
        let mut due = 0;
        // The next scan starts at the first unconfirmed row, but not at a parked one, which may stay for days.
        let mut is_blocked = self.done_to < self.at;
        for row in rows {
            due += usize::from(is_due(row));
            self.has_unsent |= row.parked;
            let swept = is_due(row) && row.confirmed && !row.parked;
            if swept {
                ids.push(row.version.clone());
            }
            if !is_blocked {
                let id = row.version.id;
                is_blocked = !row.confirmed || !is_due(row);
                self.done_to = if is_blocked { id.saturating_sub(1) } else { id };
            }
            self.at = row.version.id;
        }
        // Ids roughly follow time, so no old row follows a whole batch of young ones, and no confirmed row follows a
        // batch of unconfirmed ones.
        self.is_over = rows.len() < BATCH_ROWS || due == 0 || rows.iter().all(|row| !row.confirmed);
        ids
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
        self.sql(statement, &[words, &[("is_addressed", &address), ("row_version", version), ("row_id", &id)]].concat())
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
        let table = self.outbox.table.sql();
        let has_integer_id = self.integer_id().is_some();
        let query = query::read(client, &table);
        let scan = |scope: &str| {
            let scope = self.sweep_sql(scope, &[]);
            self.sweep_sql(statement!(cleanup, scan), &[&[("in_scope", &*scope)][..], &evidence.words()].concat())
        };
        let cursor = format!("walpost_scan_{}", self.outbox.table.oid);
        if !has_integer_id && pass.cursor_time.is_none() {
            // An earlier scan may have failed.
            if query.one("SELECT EXISTS (SELECT FROM pg_cursors WHERE name = $1)", &[&cursor]).await? {
                query.batch(&format!("CLOSE {cursor}")).await?;
            }
            // WITH HOLD keeps no snapshot, so vacuum continues while the batches are processed.
            let started = Instant::now();
            query.batch(&format!("DECLARE {cursor} NO SCROLL CURSOR WITH HOLD FOR {}", scan("is_due"))).await?;
            pass.cursor_time = Some(started.elapsed());
        }
        let select = match has_integer_id {
            true => scan(&format!("row_id > {} ORDER BY outbox_messages.row_id LIMIT {BATCH_ROWS}", pass.at)),
            false => format!("FETCH {BATCH_ROWS} FROM {cursor}"),
        };
        let rows = query.all(&select, &[]).await?.into_iter();
        let rows = rows.map(|(id, written_by, confirmed, parked, age_seconds)| ScannedRow {
            version: RowVersion { id, written_by },
            confirmed,
            parked,
            age_seconds,
        });
        let rows: Vec<_> = rows.collect();
        let due = pass.advance(&rows, self.mode);
        if !has_integer_id {
            // The rows are unordered, so the scan cannot end early.
            pass.is_over = rows.len() < BATCH_ROWS;
            if pass.is_over {
                query.batch(&format!("CLOSE {cursor}")).await?;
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
        let table = self.outbox.table.sql();
        let statement = |is_unlocked: &str| {
            let words = [&evidence.words()[..], &[("is_unlocked", is_unlocked)]].concat();
            self.sweep_sql(statement!(cleanup, by_version), &words)
        };
        let (transaction, changed) = self.begin_change(client, statement, &[&ids, &versions]).await?;
        query::to(client, self.mode.verb(), &table).commit(transaction).await?;
        Ok(changed)
    }
}

#[cfg(test)]
mod tests;
