//! Notices history among the rows at risk. An UPDATE renews the transaction id of a row, so after a migration even rows
//! from before walpost's own look unpublished. A relay neither publishes nor skips them without an operator.

use super::{RECOVER, Recovery, RecoveryPlan};
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::names::{quote_ident, quote_literal};
use crate::postgres::{Client, query};
use crate::sql::fill;
use crate::table::evidence::{InspectedOutbox, created_at};
use crate::table::recovery::StreamedColumn;

/// An SQL condition for the selected rows that meet [`condition`] and have no receipt.
pub(super) struct EarlierRows(pub String);

/// Returns the condition for a row that precedes the table's interval, but was written after the interval began.
///
/// A new row can also have a low id, if ids are random, pooled or restarted. Its creation time then tells it apart.
pub(super) fn condition(outbox: &InspectedOutbox, columns: &[StreamedColumn]) -> Option<String> {
    let (id, first_id) = outbox.scope.first_id.as_ref().filter(|(_, first_id)| *first_id > 0)?;
    let ascends = columns.iter().any(|column| column.name == *id && column.sequence && !column.pooled);
    let time = created_at(&outbox.table, &outbox.mapping).or_else(|| ascends.then(|| "NULL".to_owned()))?;
    let slots = outbox.publications.iter().map(|publication| &publication.slot).chain(&outbox.closing_slots);
    let words = [
        ("row_key", &*quote_ident(id)),
        ("first_id", &first_id.to_string()),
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
        if plan.tables().all(|rows| rows.earlier.is_none()) {
            return Ok(None);
        }
        // The search can read a long history, so it has a session that can be ended for a migration.
        let session = self.connector.sql(RECOVER).await?;
        let pid: i32 = query::read(&session, "the process id").one("SELECT pg_backend_pid()", &[]).await?;
        tokio::select! {
            Err(error) = self.yield_to_migrations(Some(pid)) => Err(error),
            found = find_history(&session, plan) => found,
        }
    }
}

async fn find_history(client: &Client, plan: &RecoveryPlan) -> Fallible<Option<Diagnosis>> {
    for rows in plan.tables() {
        let Some(EarlierRows(condition)) = &rows.earlier else { continue };
        let name = rows.table.sql();
        let exists = format!("SELECT EXISTS (SELECT FROM {name} WHERE {condition})");
        if query::read(client, &name).one(&exists, &[]).await? {
            return Ok(Some(Diagnosis::new(
                format!("rows of {name} from before the slot seem to have been updated, and now look unpublished"),
                "`walpost recover --skip-earlier` omits those rows, and `walpost recover` publishes them too",
            )));
        }
    }
    Ok(None)
}
