//! Marks or deletes the rows that are in Kafka ([`super::published`]). No message waits for this.
//!
//! A table with an integer id is read in batches by id. Any other table is read once into a cursor, and its rows are addressed by `ctid`.

use std::time::{Duration, Instant};

use tokio_postgres::Client;

use super::published::created_at;
pub use super::published::{Outbox, PublishedRows};
use crate::catalog::row_moves::new_rows_are_marked;
use crate::config::{AfterPublish, Config};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::MARK;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::store::first_rows::{KeyHash, integer_id};

/// Rows that one statement reads or changes.
pub const BATCH_ROWS: usize = 5_000;

/// What is done with a row that is in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupMode {
    /// `published_at` is set.
    Mark,
    /// The row is deleted at this age.
    Delete { older_than: Duration },
}

impl CleanupMode {
    /// Deletes at any age.
    pub const DELETE_ALL: CleanupMode = CleanupMode::Delete { older_than: Duration::ZERO };

    /// The operation, for messages.
    pub fn verb(self) -> &'static str {
        match self {
            CleanupMode::Mark => "set published_at in",
            CleanupMode::Delete { .. } => "delete from",
        }
    }

    /// The modes that the settings enable.
    pub fn asked_for(config: &Config) -> Vec<CleanupMode> {
        let after = match config.after_publish {
            AfterPublish::Keep => None,
            AfterPublish::Mark => Some(CleanupMode::Mark),
            // Nothing is left to prune.
            AfterPublish::Delete => return vec![CleanupMode::DELETE_ALL],
        };
        after.into_iter().chain(config.prune.older_than.map(|older_than| CleanupMode::Delete { older_than })).collect()
    }
}

/// The table or the settings lack something that clean-up requires.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CleanupUnsupported(pub Diagnosis);

/// Tries to become the one session that cleans this outbox. The lock lasts until the session ends.
pub async fn try_lock(client: &Client, outbox: &str) -> Result<bool, QueryError> {
    query::to(client, "take", "the clean-up lock").one(statement!(cleanup, lock), &[&outbox]).await
}

/// Marks or deletes the published rows of one table.
#[derive(Clone, Debug)]
pub struct Cleaner {
    pub(super) outbox: Outbox,
    has_integer_id: bool,
    pub mode: CleanupMode,
    /// The values of the placeholders in `cleanup.sql`.
    words: Vec<(&'static str, String)>,
}

/// A row as one transaction wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowVersion {
    /// The integer id, or else the hash of the key.
    pub id: i64,
    /// Its `xmin`; without an integer id also its `ctid`.
    pub written_by: String,
}

#[derive(Clone, Debug)]
struct ScannedRow {
    version: RowVersion,
    /// The checkpoint is past it.
    confirmed: bool,
    /// A parked row is confirmed, but not in Kafka.
    parked: bool,
    age_seconds: Option<f64>,
}

/// The progress of one scan of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CleanupScan {
    /// The last id that was read.
    pub at: i64,
    /// Every row up to this id is confirmed, so the next scan may start here.
    pub done_to: i64,
    /// Rows that were marked or deleted.
    pub swept: u64,
    /// The age of the oldest row that is due but not in Kafka.
    pub oldest_left_seconds: Option<f64>,
    pub is_over: bool,
    /// How long it took to fill the cursor. None: no cursor was opened.
    pub cursor_time: Option<Duration>,
}

impl CleanupScan {
    /// Starts after this id.
    pub fn after(id: i64) -> CleanupScan {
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
        let mut is_held = self.done_to < self.at;
        for row in rows {
            due += usize::from(is_due(row));
            let swept = is_due(row) && row.confirmed && !row.parked;
            if swept {
                ids.push(row.version.clone());
            } else if is_due(row) {
                self.oldest_left_seconds =
                    [self.oldest_left_seconds, row.age_seconds].into_iter().flatten().reduce(f64::max);
            }
            if !is_held {
                let id = row.version.id;
                is_held = !row.confirmed || !is_due(row);
                self.done_to = if is_held { id.saturating_sub(1) } else { id };
            }
            self.at = row.version.id;
        }
        // Ids roughly follow time: no old row comes after a whole batch of young ones, and no confirmed row after unconfirmed ones.
        self.is_over = rows.len() < BATCH_ROWS || due == 0 || rows.iter().all(|row| !row.confirmed);
        ids
    }
}

impl Cleaner {
    pub fn new(outbox: &Outbox, mode: CleanupMode) -> Result<Cleaner, CleanupUnsupported> {
        let Outbox { table, mapping, .. } = outbox;
        let name = table.sql();
        let unsupported = |reason: String, remedy: &str| Err(CleanupUnsupported(Diagnosis::new(reason, remedy)));
        let Some(message_id) = mapping.message_id_sql() else {
            let reason = format!("SQL cannot compute the message ids of {name}, so parked rows cannot be recognised");
            return unsupported(reason, "set columns.message_id to a column, or to a path without a filter");
        };
        let has_integer_id = integer_id(table, mapping).is_some();
        let (address, version, row_id) = match integer_id(table, mapping) {
            Some(id) => (format!("{id} = ANY ($1::int8[])"), "xmin::text", id),
            None => {
                let hash = KeyHash::new(&outbox.name, table, mapping).expression;
                (statement!(cleanup, by_ctid).to_owned(), "(xmin::text || ' ' || ctid::text)", hash)
            }
        };
        let created_at = created_at(table, mapping);
        let (mut candidate, mut due, mut assignment) = (outbox.passes(), "true".to_owned(), String::new());
        match (mode, mapping.mark(), &created_at) {
            (CleanupMode::Mark, None, _) => {
                let remedy =
                    format!("set columns.published_at, or run ALTER TABLE {name} ADD COLUMN {MARK} timestamptz");
                return unsupported(format!("{name} has no column {MARK} that could be marked"), &remedy);
            }
            (CleanupMode::Mark, Some(mark), _) => {
                let column = &mark.column;
                let moves = format!("{name} is partitioned by {column}, so a marked row would be published again");
                if table.moving_columns.contains(column) && (column != MARK || new_rows_are_marked(table)) {
                    return unsupported(moves, "name another column with columns.published_at");
                } else if table.moving_columns.contains(column) && !outbox.publishes_mark() {
                    return unsupported(moves, "run `walpost setup`, which adds the column to the publication");
                }
                (candidate, assignment) = (format!("{} IS NULL AND {candidate}", mark.value), mark.assignment.clone());
            }
            (CleanupMode::DELETE_ALL, ..) => {}
            (CleanupMode::Delete { .. }, _, None) => {
                return unsupported(format!("{name} has no timestamp of a row's creation"), "set columns.created_at");
            }
            (CleanupMode::Delete { older_than }, _, Some(created_at)) => {
                due = format!("{created_at} < now() - interval '{} seconds'", older_than.as_secs());
            }
        }
        let words = vec![
            ("outbox_messages", name),
            ("row_id", row_id),
            ("row_version", version.to_owned()),
            ("is_addressed", address),
            ("row_message_id", message_id),
            ("row_created_at", created_at.unwrap_or_else(|| "NULL::timestamptz".to_owned())),
            ("is_candidate", candidate),
            ("is_due", due),
            ("set_mark", assignment),
        ];
        Ok(Cleaner { outbox: outbox.clone(), has_integer_id, mode, words })
    }

    /// Fills in a statement's placeholders. `overrides` take precedence.
    pub(super) fn sql(&self, statement: &str, overrides: &[(&str, &str)]) -> String {
        let own = self.words.iter().map(|(word, value)| (*word, value.as_str()));
        fill(statement, &overrides.iter().copied().chain(own).collect::<Vec<_>>())
    }

    /// Whether the session's role has the privilege that the mode requires.
    pub async fn is_permitted(&self, client: &Client) -> Result<bool, QueryError> {
        let (table, right) = (&self.outbox.table, if self.mode == CleanupMode::Mark { "UPDATE" } else { "DELETE" });
        query::read(client, "the table's privileges").one(statement!(cleanup, right), &[&table.oid, &right]).await
    }

    /// The statement that selects the [`RowVersion`] of each unmarked row.
    pub fn unmarked(&self, published: PublishedRows) -> String {
        self.sql(statement!(cleanup, versions), &[("is_earlier", &self.outbox.is_earlier(published))])
    }

    /// Counts the rows that stay only because they are from before walpost.
    pub async fn count_earlier(&self, client: &Client, published: PublishedRows) -> Result<i64, QueryError> {
        let count = self.sql(statement!(cleanup, count_earlier), &[("is_earlier", &self.outbox.is_earlier(published))]);
        query::read(client, &self.outbox.table.sql()).one(&count, &[]).await
    }

    /// Marks or deletes the published rows of the next batch, and returns their number.
    pub async fn step(
        &self,
        client: &Client,
        published: PublishedRows,
        pass: &mut CleanupScan,
    ) -> Result<u64, QueryError> {
        let count = self.clean_rows(client, &self.next_batch(client, published, pass).await?).await?;
        pass.swept += count;
        Ok(count)
    }

    /// Reads the next batch, and returns the rows that [`Cleaner::step`] would change.
    pub async fn next_batch(
        &self,
        client: &Client,
        published: PublishedRows,
        pass: &mut CleanupScan,
    ) -> Result<Vec<RowVersion>, QueryError> {
        let (table, horizon) = (self.outbox.table.sql(), published.horizon.to_string());
        let (query, is_earlier) = (query::read(client, &table), self.outbox.is_earlier(published));
        let scan = |scope: &str| {
            let scope = self.sql(scope, &[]);
            self.sql(
                statement!(cleanup, scan),
                &[("in_scope", &scope), ("is_earlier", &is_earlier), ("horizon", &horizon)],
            )
        };
        if !self.has_integer_id && pass.cursor_time.is_none() {
            // WITH HOLD keeps no snapshot, so vacuum continues while the batches are processed.
            let started = Instant::now();
            query.batch(&format!("DECLARE walpost_scan NO SCROLL CURSOR WITH HOLD FOR {}", scan("is_due"))).await?;
            pass.cursor_time = Some(started.elapsed());
        }
        let select = match self.has_integer_id {
            true => scan(&format!("row_id > {} ORDER BY row_id LIMIT {BATCH_ROWS}", pass.at)) + " ORDER BY scanned_id",
            false => format!("FETCH {BATCH_ROWS} FROM walpost_scan"),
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
        if !self.has_integer_id {
            // The rows are unordered, so the scan cannot end early.
            pass.is_over = rows.len() < BATCH_ROWS;
            if pass.is_over {
                query.batch("CLOSE walpost_scan").await?;
            }
        }
        Ok(due)
    }

    /// Marks or deletes these rows without checking that they are published. Returns how many still existed.
    pub async fn clean_rows(&self, client: &Client, rows: &[RowVersion]) -> Result<u64, QueryError> {
        if rows.is_empty() {
            return Ok(0);
        }
        let statement = match self.mode {
            CleanupMode::Mark => statement!(cleanup, mark_rows),
            CleanupMode::Delete { .. } => statement!(cleanup, delete_rows),
        };
        let (ids, versions): (Vec<i64>, Vec<&str>) = rows.iter().map(|row| (row.id, &*row.written_by)).unzip();
        let (table, statement) = (self.outbox.table.sql(), self.sql(statement, &[]));
        query::to(client, self.mode.verb(), &table).execute(&statement, &[&ids, &versions]).await
    }
}

#[cfg(test)]
#[path = "cleanup_tests.rs"]
mod tests;
