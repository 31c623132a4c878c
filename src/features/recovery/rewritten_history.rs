//! Notices history among the rows at risk. An UPDATE renews the transaction id of a row, so after a migration even rows
//! from before walpost's own look unpublished. A relay neither publishes nor skips them without an operator.

use super::rows::TableRowSelection;
use super::{RECOVER, Recovery, RecoveryPlan};
use crate::database::rows::creation_time::created_at;
use crate::database::rows::selection::StreamedColumn;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::InspectedOutbox;
use crate::names::{quote_ident, quote_literal};
use crate::parking::gaps::GapDetails;
use crate::postgres::{SqlSession, query};
use crate::sql::fill;

/// Returns the condition for a row that precedes the table's interval, but was written after the interval began.
///
/// A new row can also have a low id, if ids are random, pooled or restarted. Its creation time then tells it apart.
pub(super) fn condition(
    outbox: &InspectedOutbox,
    columns: &[StreamedColumn],
    gap: Option<&GapDetails>,
) -> Option<String> {
    let suspended = gap.and_then(|gap| gap.interval.as_ref());
    let (start, epoch) = match gap.and_then(GapDetails::lost_slot) {
        Some(lost) => (suspended?.first_id(&outbox.table), lost.epoch.to_string()),
        _ => (outbox.scope.first_id.clone(), "NULL".to_owned()),
    };
    let (id, first_id) = start.as_ref().filter(|(_, first_id)| *first_id > 0)?;
    let ascends = columns.iter().any(|column| column.name == *id && column.sequence && !column.pooled);
    let time = created_at(&outbox.table, &outbox.mapping).or_else(|| ascends.then(|| "NULL".to_owned()))?;
    let slots = outbox.publications.iter().map(|publication| &publication.slot).chain(&outbox.closing_slots);
    let words = [
        ("row_key", &*quote_ident(id)),
        ("first_id", &first_id.to_string()),
        ("began_by", &suspended.map_or("f.xmin".to_owned(), |interval| format!("'{}'::xid", interval.began_by))),
        ("gap_epoch", &epoch),
        ("row_created_at", &time),
        ("outbox_name", &quote_literal(&outbox.name)),
        ("outbox_oid", &outbox.table.oid.to_string()),
        ("slot_names", &Vec::from_iter(slots.map(|slot| quote_literal(slot))).join(", ")),
    ];
    Some(fill(statement!(recovery, is_earlier), &words))
}

impl Recovery<'_> {
    /// Describes the first table whose history the plan would publish.
    pub(crate) async fn history_at_risk(&self, plan: &RecoveryPlan) -> Fallible<Option<Diagnosis>> {
        for rows in self.tables_left(plan, None) {
            if let Some(history) = self.find_history(rows).await? {
                return Ok(Some(history));
            }
        }
        Ok(None)
    }

    /// Fails an automatic recovery if it would publish the table's history.
    pub(super) async fn require_no_history(&self, rows: &TableRowSelection) -> Fallible {
        let history = if self.kind.relay().is_some() { self.find_history(rows).await? } else { None };
        history.map_or(Ok(()), |history| Err(Failure::diagnosed(FailureKind::Decision, history)))
    }

    async fn find_history(&self, rows: &TableRowSelection) -> Fallible<Option<Diagnosis>> {
        let Some(condition) = &rows.history else { return Ok(None) };
        let name = rows.facts.sql();
        // With EXISTS, the planner would hope for an early match instead of using the index.
        let exists = self.search(rows, &format!("SELECT count(*) > 0 FROM {name} WHERE {condition}")).await?;
        Ok(exists.then(|| {
            Diagnosis::new(
                format!("rows of {name} from before the slot seem to have been updated, and now look unpublished"),
                "`walpost recover --skip-earlier` omits those rows, and `walpost recover` publishes them too",
            )
        }))
    }

    /// Answers a question about the rows. That can read the whole table, so it has a session that can be ended for a
    /// migration.
    pub(super) async fn search(&self, rows: &TableRowSelection, statement: &str) -> Fallible<bool> {
        let (session, pid) = self.searcher.get_or_try_init(|| self.connect_searcher()).await?;
        let name = rows.facts.sql();
        let settings = format!("SET LOCAL jit = off; SET LOCAL enable_seqscan = {}", !rows.is_indexed());
        tokio::select! {
            Err(error) = self.yield_to_migrations(Some(*pid)) => Err(error),
            answer = query::read(session, &name).one_with(&settings, statement, &[]) => Ok(answer?),
        }
    }

    async fn connect_searcher(&self) -> Fallible<(SqlSession, i32)> {
        let session = self.connector.sql(RECOVER).await?;
        let pid = query::read(&session, "the process id").one("SELECT pg_backend_pid()", &[]).await?;
        Ok((session, pid))
    }
}
