//! Finds and remembers the rows that a constraint or a trigger keeps from being marked or deleted, so that they hold up
//! no other row. The search changes nothing, because each of its attempts is rolled back.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::cleaner::{ChangeStatement, Cleaner};
use crate::database::rows::scans::BY_INDEX;
use crate::diagnosis::Diagnosis;
use crate::features::evidence::mode::CleanupMode;
use crate::message::outbox::QuotedBytes;
use crate::names::quote_literal;
use crate::postgres::Client;
use crate::postgres::error::may_pass;
use crate::postgres::query::{self, Params, QueryError};
use crate::units::counted;

/// If more rows are rejected, the cause concerns the whole table, and cleanup fails.
const ROWS_MAX: usize = 1_000;
/// A row is tried again as soon as it changes, and otherwise after this time.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Each failed attempt adds a line to the server's log, so many rows are tried less often.
const RETRY_AFTER_PER_ROW: Duration = Duration::from_secs(2);
/// The number of rows that a diagnosis names.
const SHOWN: usize = 5;
/// An expression that identifies a row until it is updated.
const VERSION: &str = "concat_ws(' ', tableoid, ctid, xmin)";

/// A row that a statement would change, as its [`VERSION`] and its message id.
type Candidate = (String, Option<String>);

#[derive(Debug)]
struct RejectedRow {
    version: String,
    message_id: String,
    error: String,
    retry_at: Instant,
}

/// The rejected rows of one table and one kind of change. Its clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RejectedRows(Arc<Mutex<Vec<RejectedRow>>>);

impl RejectedRows {
    fn lock(&self) -> MutexGuard<'_, Vec<RejectedRow>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns the SQL condition for a row that may be tried now.
    pub(super) fn may_be_tried(&self) -> String {
        let (rows, now) = (self.lock(), Instant::now());
        let waiting = Vec::from_iter(rows.iter().filter(|row| row.retry_at > now).map(|row| &*row.version));
        if waiting.is_empty() { "true".to_owned() } else { format!("{VERSION} <> ALL ({})", array(&waiting)) }
    }

    /// Returns false if there is no room for the row.
    fn add(&self, (version, message_id): &Candidate, error: &QueryError) -> bool {
        let mut rows = self.lock();
        rows.retain(|row| row.version != *version);
        if rows.len() >= ROWS_MAX {
            return false;
        }
        let retry_at = Instant::now() + RETRY_AFTER.max(RETRY_AFTER_PER_ROW * rows.len() as u32);
        let (version, message_id) = (version.clone(), message_id.clone().unwrap_or_default());
        // The error's detail would quote the whole row.
        let error = error.server_message().unwrap_or_default().to_owned();
        rows.push(RejectedRow { version, message_id, error, retry_at });
        true
    }
}

/// Returns whether a row may have caused this error. A trigger can raise almost any code, so only those are excluded
/// that concern the statement, the session or the server.
pub(super) fn is_rejection(error: &QueryError) -> bool {
    let Some(code) = error.sqlstate() else { return false };
    !may_pass(Some(code)) && !code.starts_with("42")
}

fn array(texts: &[&str]) -> String {
    format!("ARRAY[{}]::text[]", Vec::from_iter(texts.iter().map(|text| quote_literal(text))).join(", "))
}

/// Returns the SQL condition for the rows with these versions, which reads only their pages.
fn is_among(versions: &[&str]) -> String {
    let addresses = Vec::from_iter(versions.iter().filter_map(|version| version.split(' ').nth(1)));
    format!("ctid = ANY ({}::tid[]) AND {VERSION} = ANY ({})", array(&addresses), array(versions))
}

impl Cleaner {
    /// Halves the rows of a failed statement until the rejected ones are found, and remembers them. Fails with the
    /// server's error if the statement is rejected even without a row, or if too many rows are.
    pub(super) async fn find_rejected(
        &self,
        client: &Client,
        statement: ChangeStatement<'_>,
        params: Params<'_>,
    ) -> Result<(), QueryError> {
        drop(self.try_change(client, statement, "false", params).await?);
        let table = self.outbox.table.sql();
        let select = self.sql(&format!("SELECT {VERSION}, (row_message_id)::text FROM outbox_messages"), &[]);
        let select = statement(&[("clean_rows", &select), ("is_unlocked", &self.rejected.may_be_tried())]);
        let candidates: Vec<Candidate> = query::read(client, &table).all_with(BY_INDEX, &select, params).await?;
        let mut parts = vec![&candidates[..]];
        while let Some(part) = parts.pop() {
            let versions = Vec::from_iter(part.iter().map(|(version, _)| version.as_str()));
            let Err(error) = self.try_change(client, statement, &is_among(&versions), params).await else { continue };
            if !is_rejection(&error) {
                return Err(error);
            }
            if part.len() > 1 {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            } else if !part.first().is_some_and(|row| self.rejected.add(row, &error)) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Names the rejected rows that have not changed since, and forgets the others.
    pub(crate) async fn rejections(&self, client: &Client) -> Result<Option<Diagnosis>, QueryError> {
        let table = self.outbox.table.sql();
        let versions = Vec::from_iter(self.rejected.lock().iter().map(|row| row.version.clone()));
        if versions.is_empty() {
            return Ok(None);
        }
        let is_rejected = is_among(&Vec::from_iter(versions.iter().map(String::as_str)));
        let select = format!("SELECT {VERSION} FROM {table} WHERE {is_rejected}");
        let unchanged: Vec<String> = query::read(client, &table).all_with(BY_INDEX, &select, &[]).await?;
        let mut rows = self.rejected.lock();
        rows.retain(|row| unchanged.contains(&row.version));
        let Some(first) = rows.first() else { return Ok(None) };
        let ids = rows.iter().take(SHOWN).map(|row| QuotedBytes(row.message_id.as_bytes()).to_string());
        let more = if rows.len() > SHOWN { " and others" } else { "" };
        let change = if self.mode == CleanupMode::Mark { "mark" } else { "deletion" };
        Ok(Some(Diagnosis::new(
            format!(
                "{table} rejects the {change} of {} (message id {}{more}): {}",
                counted(rows.len() as u64, "published row"),
                Vec::from_iter(ids).join(", "),
                first.error
            ),
            "the other rows are not affected. Correct the constraint or trigger, or those columns of the rows that are not \
             published, because cleanup keeps a row that no longer matches its record",
        )))
    }
}
