//! Marks or deletes the published rows of a table, and decides which rows it keeps. No message ever waits for cleanup.
//!
//! `by_receipts` applies a `Cleaner` to the rows that have receipts, and `by_horizon` to those that the
//! horizon covers.

use std::fmt;
use std::time::Duration;

use super::rejections::{RejectedRows, is_rejection};
use crate::config::Table;
use crate::database::catalog::row_moves::new_rows_are_marked;
use crate::database::catalog::{self, RowAccessKind, TableFacts};
use crate::database::rows::creation_time::{self, Readings};
use crate::database::rows::scans::BY_INDEX;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::unsent::UnsentKind;
use crate::features::evidence::{HorizonEvidence, InspectedOutbox, outbox};
use crate::message::outbox::MARK;
use crate::postgres::query::{self, Params, QueryError};
use crate::postgres::{Client, SqlSession, Transaction};
use crate::sql::fill;
use crate::units::counted;

/// Cleanup holds row locks, so it must give up a wait long before Postgres would look for a deadlock.
const ROW_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '50ms'";

/// Builds a statement that marks or deletes rows. It receives `is_unlocked`, and any other words that take precedence.
pub(super) type ChangeStatement<'a> = &'a (dyn Fn(&[(&str, &str)]) -> String + Sync);

/// The table or the settings lack something that cleanup requires.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CleanupUnsupported(pub Diagnosis);

/// Tries to become the one session that cleans this outbox. The lock lasts until the session ends.
pub(crate) async fn try_lock(client: &Client, outbox_name: &str) -> Result<bool, QueryError> {
    query::to(client, "take", "the cleanup lock").one(statement!(cleanup, lock), &[&outbox_name]).await
}

/// Marks or deletes the published rows of one table.
#[derive(Clone, Debug)]
pub struct Cleaner {
    pub outbox: InspectedOutbox,
    pub mode: CleanupMode,
    /// The values of the placeholders in `cleanup.sql`.
    words: Vec<(&'static str, String)>,
    pub(crate) rejected: RejectedRows,
}

/// The numbers of rows that are due for cleanup, grouped by whether they have evidence and, if not, why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct DueRowCounts {
    #[serde(skip)]
    pub with_evidence: u64,
    pub parked: u64,
    /// Rows that were skipped or sent as dead letters.
    pub unsent: u64,
    pub waiting: u64,
    /// Rows that the row filter excludes, or that are in an unpublished child table.
    pub filtered: u64,
    /// Rows of transactions that the checkpoint has not yet passed.
    pub unconfirmed: u64,
    pub unknown: u64,
}

impl DueRowCounts {
    pub(crate) fn without_evidence(&self) -> u64 {
        self.parked + self.unsent + self.waiting + self.filtered + self.unconfirmed + self.unknown
    }
}

impl fmt::Display for DueRowCounts {
    /// Prints one indented line for each reason why rows lack evidence.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons = [
            (self.parked, "parked (`walpost parked list`)"),
            (self.unsent, "skipped or sent as a dead letter, so the row may be the only complete copy"),
            (self.waiting, "waiting for the due time"),
            (self.filtered, "excluded by the publication"),
            (self.unconfirmed, "inserted or updated after the last transaction that the relay has confirmed"),
            (self.unknown, "from before walpost, an accepted gap or a new owner, or otherwise without a receipt"),
        ];
        let mut reasons = reasons.into_iter().filter(|(rows, _)| *rows > 0);
        reasons.try_for_each(|(rows, reason)| writeln!(f, "  {}: {reason}", counted(rows, "row")))
    }
}

impl Cleaner {
    pub(crate) fn new(outbox: &InspectedOutbox, mode: CleanupMode) -> Result<Cleaner, CleanupUnsupported> {
        let InspectedOutbox { table, mapping, .. } = outbox;
        let name = table.sql();
        let unsupported = |reason: String, remedy: &str| Err(CleanupUnsupported(Diagnosis::new(reason, remedy)));
        let Some(message_id) = mapping.message_id_sql() else {
            let reason = format!("SQL cannot compute the message ids of {name}, so parked rows cannot be recognized");
            return unsupported(reason, "set columns.message_id to a column, or to a path without a filter");
        };
        let created_at = creation_time::latest(table, mapping);
        let mut candidate = "true".to_owned();
        let mut due = "true".to_owned();
        let mut assignment = String::new();
        match (mode, mapping.mark(), &created_at) {
            (CleanupMode::Mark, None, _) => {
                let remedy =
                    format!("set columns.published_at, or run ALTER TABLE {name} ADD COLUMN {MARK} timestamptz");
                return unsupported(format!("{name} has no column {MARK} that could be marked"), &remedy);
            }
            (CleanupMode::Mark, Some(mark), _) => {
                for column in mark.columns().filter(|column| table.moving_columns.contains(column)) {
                    let moves = format!("{name} is partitioned by {column}, so a marked row would be published again");
                    if column != MARK || new_rows_are_marked(table) {
                        return unsupported(moves, "set columns.published_at to another column");
                    }
                    if !outbox.publishes_mark() {
                        return unsupported(moves, "run `walpost setup`, which adds the column to the publication");
                    }
                }
                (candidate, assignment) = (format!("{} IS NULL", mark.value), mark.assignment.clone());
            }
            (CleanupMode::DELETE_ALL, ..) => {}
            (CleanupMode::Delete { older_than }, _, created_at) => {
                let limit = format!("now() - interval '{} seconds'", older_than.as_secs());
                let is_old = created_at.as_ref().and(creation_time::is_before(table, mapping, &limit, Readings::Both));
                if let Some(problem) = creation_time::wrong_type(table, mapping) {
                    return Err(CleanupUnsupported(problem));
                }
                let Some(is_old) = is_old else {
                    let reason = format!("{name} has no column with a row's creation time");
                    return unsupported(reason, "set columns.created_at");
                };
                due = is_old;
            }
        }
        let action = match mode {
            CleanupMode::Mark => format!("UPDATE {name} SET {assignment}"),
            CleanupMode::Delete { .. } => format!("DELETE FROM {name}"),
        };
        let words = vec![
            ("outbox_messages", name),
            ("row_message_id", message_id),
            ("row_created_at", created_at.unwrap_or_else(|| "NULL::timestamptz".to_owned())),
            ("is_candidate", candidate),
            ("is_due", due),
            ("clean_rows", action),
        ];
        Ok(Cleaner { outbox: outbox.clone(), mode, words, rejected: RejectedRows::default() })
    }

    /// Leaves out the rows that do not meet an SQL condition, both here and in the evidence for a sweep.
    pub(crate) fn restrict(&mut self, evidence: &mut HorizonEvidence, condition: &str) {
        let restricted = |part: &str| format!("({part} AND {condition})");
        evidence.covers = evidence.covers.as_deref().map(restricted);
        self.change_due(restricted);
    }

    fn change_due(&mut self, change: impl Fn(&str) -> String) {
        for (_, due) in self.words.iter_mut().filter(|(word, _)| *word == "is_due") {
            *due = change(due);
        }
    }

    /// Leaves out the rows that reach their age later, so that a command has a fixed amount of work.
    pub(crate) async fn restrict_to_due_now(
        &mut self,
        client: &Client,
        older_than: Duration,
    ) -> Result<(), QueryError> {
        let select = format!("SELECT format('%L::timestamptz', now() - interval '{} seconds')", older_than.as_secs());
        let limit: String = query::read(client, "the time").one(&select, &[]).await?;
        let is_old = creation_time::is_before(&self.outbox.table, &self.outbox.mapping, &limit, Readings::Both);
        if let Some(is_old) = is_old.filter(|_| !self.mode.is_immediate()) {
            self.change_due(|due| format!("({due} AND {is_old})"));
        }
        Ok(())
    }

    /// Returns the SQL condition for a row that is due.
    pub(crate) fn is_due(&self) -> String {
        self.sql("is_due", &[])
    }

    /// Leaves out the rows after the oldest ids if they are young, so that no statement reads them. Returns false if
    /// the table has no indexed integer id.
    pub(crate) async fn restrict_to_oldest(
        &mut self,
        client: &Client,
        evidence: &mut HorizonEvidence,
    ) -> Result<bool, QueryError> {
        let Some(id) = self.outbox.indexed_integer_id(client).await? else { return Ok(false) };
        if let Some(last) = self.last_old_id(client).await? {
            // This keeps the planner from a BRIN index, whose ranges still have the times of deleted rows.
            self.change_due(|due| format!("({due}) IS TRUE"));
            self.restrict(evidence, &format!("{id} <= '{last}'::int8"));
        }
        Ok(true)
    }

    /// Fills in a statement's placeholders. `overrides` take precedence.
    pub(super) fn sql(&self, statement: &str, overrides: &[(&str, &str)]) -> String {
        let own = self.words.iter().map(|(word, value)| (*word, value.as_str()));
        fill(statement, &overrides.iter().copied().chain(own).collect::<Vec<_>>())
    }

    /// Begins a transaction, and runs a statement that marks or deletes rows, except those that other transactions have
    /// locked and those that reject the change. Returns the transaction and the number of rows.
    pub(super) async fn begin_change<'c>(
        &self,
        client: &'c Client,
        statement: ChangeStatement<'_>,
        params: Params<'_>,
    ) -> Result<(Transaction<'c>, u64), QueryError> {
        match self.try_change(client, statement, &self.rejected.may_be_tried(), params).await {
            Err(error) if is_rejection(&error) => Box::pin(self.find_rejected(client, statement, params)).await?,
            outcome => return outcome,
        }
        self.try_change(client, statement, &self.rejected.may_be_tried(), params).await
    }

    /// Like [`Cleaner::begin_change`], for the rows that meet an SQL condition. It fails if one of them is rejected.
    pub(super) async fn try_change<'c>(
        &self,
        client: &'c Client,
        statement: ChangeStatement<'_>,
        condition: &str,
        params: Params<'_>,
    ) -> Result<(Transaction<'c>, u64), QueryError> {
        let table = self.outbox.table.sql();
        let rows = query::to(client, self.mode.verb(), &table);
        // EXPLAIN waits for the table's lock before any row is locked. LOCK TABLE would need more privileges.
        let explain = format!("EXPLAIN {} WHERE false", self.sql("clean_rows", &[]));
        // A deferred constraint must reject its row before the commit.
        let begin = format!("{BY_INDEX}; {explain}; {ROW_LOCK_TIMEOUT}; SET CONSTRAINTS ALL IMMEDIATE");
        let with_locker = |statuses| {
            let is_unlocked = fill(statement!(cleanup, is_unlocked), &[("statuses", statuses)]);
            statement(&[("is_unlocked", &format!("{condition} AND {is_unlocked}"))])
        };
        let mut transaction = rows.begin(&begin).await?;
        let changed = match rows.execute(&with_locker("'aborted', 'committed', 'unknown'"), params).await {
            // A lock went unnoticed. The rows that this attempt has changed are known to be free after its rollback.
            Err(error) if error.is_lock_timeout() => {
                drop(transaction);
                transaction = rows.begin(&begin).await?;
                rows.execute(&with_locker("'aborted'"), params).await?
            }
            changed => changed?,
        };
        Ok((transaction, changed))
    }

    /// Returns whether the session's role has the privilege that the mode requires.
    pub(crate) async fn is_permitted(&self, client: &Client) -> Result<bool, QueryError> {
        let table = &self.outbox.table;
        let privileges = query::read(client, "the table's privileges");
        if let (CleanupMode::Mark, Some(mark)) = (self.mode, self.outbox.mapping.mark()) {
            let columns: Vec<String> = mark.columns().cloned().collect();
            return privileges.one(statement!(polling_relay, may_mark), &[&table.oid, &columns]).await;
        }
        privileges.one(statement!(cleanup, right), &[&table.oid, &"DELETE"]).await
    }

    /// Returns `FROM ... WHERE ...` for the rows that lack evidence.
    async fn rows_without_evidence(&self, client: &Client, evidence: &HorizonEvidence) -> Result<String, QueryError> {
        let words = [("has_no_receipt", &*self.outbox.has_no_receipt(client).await?)];
        Ok(self.sql(statement!(cleanup, without_evidence), &[&words[..], &evidence.words()].concat()))
    }

    /// Counts the rows that are due. This can read the whole table, so only commands call it.
    pub(crate) async fn count(&self, client: &Client, evidence: &HorizonEvidence) -> Result<DueRowCounts, QueryError> {
        let table = self.outbox.table.sql();
        let words = [
            ("without_evidence", &*self.rows_without_evidence(client, evidence).await?),
            ("is_parked", &self.outbox.may_be_unsent(&[UnsentKind::Parked])),
            ("is_withheld", &self.outbox.may_be_unsent(&[UnsentKind::Withheld])),
            ("is_waiting", &self.outbox.is_waiting()),
            ("is_passed", &self.outbox.passes()),
            ("is_confirmed", &evidence.is_confirmed),
        ];
        let counts: Vec<(String, i64)> =
            query::read(client, &table).all(&self.sql(statement!(cleanup, count), &words), &[]).await?;
        let of = |reason: &str| counts.iter().find(|(it, _)| it == reason).map_or(0, |(_, rows)| rows.unsigned_abs());
        let [parked, unsent, waiting, filtered, unconfirmed, unknown] =
            ["parked", "unsent", "waiting", "filtered", "unconfirmed", "unknown"].map(of);
        let rows = DueRowCounts { with_evidence: 0, parked, unsent, waiting, filtered, unconfirmed, unknown };
        Ok(DueRowCounts { with_evidence: of("all") - rows.without_evidence(), ..rows })
    }
}

/// Returns a cleaner for the table, if the session can see all of its rows.
pub async fn of_table(session: &SqlSession, table: &Table, mode: CleanupMode) -> Fallible<Cleaner> {
    outbox::require_id_header(table)?;
    let outbox = outbox::find(session, table).await?;
    require_all_rows(session, &outbox.table, mode.access()).await?;
    Ok(Cleaner::new(&outbox, mode)?)
}

async fn require_all_rows(session: &SqlSession, table: &TableFacts, access: RowAccessKind) -> Fallible {
    let hidden = catalog::hidden_rows(session, table, access).await?;
    hidden.map_or(Ok(()), |diagnosis| Err(Failure::diagnosed(FailureKind::NotPermitted, diagnosis)))
}

impl From<CleanupUnsupported> for Failure {
    fn from(error: CleanupUnsupported) -> Failure {
        Failure::diagnosed(FailureKind::Configuration, error.0)
    }
}
