//! Checks what a backfill assumes about the polling relay, while the operator can still react.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{APPLICATION_NAME, RecoveryCommand};
use crate::commands::console::warn;
use crate::config::Outbox;
use crate::connect;
use crate::database::catalog::{InspectedTable, TableFacts};
use crate::database::state::pre_slot_rows;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::evidence::outbox;
use crate::features::predecessor::poller::infer_marks::PollerMarks;
use crate::features::predecessor::poller::polled_rows::FirstWaitingRow;
use crate::features::predecessor::poller::{self, IneligibleRows, queue_length};
use crate::features::recovery::{RecoveryPlan, TableRowSelection};
use crate::pgoutput::oid::TIMES;
use crate::postgres::SqlSession;

/// The queues must not shrink for this long. A polling relay with a longer interval can go unnoticed.
const WATCH_FOR: Duration = Duration::from_secs(2);
const WATCH_EVERY: Duration = Duration::from_millis(50);

impl RecoveryCommand {
    /// Warns about what walpost does differently from the polling relay.
    pub(super) async fn warn_about_polling_relay(&self, session: &SqlSession, outbox: &Outbox) {
        if let Some(warning) = poller::unmarked_rows(session, outbox).await {
            warn(&warning.to_string());
        }
        if self.yes && !self.dry_run {
            return;
        }
        for table in &outbox.sample_tables() {
            let Ok(facts) = outbox::find_table(session, table).await else { continue };
            let Some(ineligible) = IneligibleRows::count(session, table, &facts).await else { continue };
            for warning in ineligible.failures() {
                warn(&format!("{}: {warning}", facts.sql()));
            }
        }
    }

    /// Returns the tables of which every row is taken to be unpublished, because the polling relay deletes the others.
    pub(super) fn queues<'a>(&self, plan: &'a RecoveryPlan) -> Vec<&'a TableRowSelection> {
        if !self.is_switch(plan) {
            return Vec::new();
        }
        plan.tables().filter(|rows| pre_slot_rows::is_queue(&rows.table, &rows.facts)).collect()
    }

    fn is_switch(&self, plan: &RecoveryPlan) -> bool {
        self.kind.is_backfill() && plan.checkpoint.is_unused()
    }

    /// Fails if the tables contradict what the settings say about the polling relay's progress.
    pub(super) async fn check_progress(&self, outbox: &Outbox, plan: &RecoveryPlan) -> Fallible {
        if self.is_switch(plan) {
            plan.tables().try_for_each(require_usable_mark)?;
        }
        let queues = self.queues(plan);
        if queues.is_empty() {
            return Ok(());
        }
        let (_, session) = connect::postgres(outbox, APPLICATION_NAME).await?;
        require_sent_slot(&session, outbox, plan, &queues).await?;
        let mut has_deletions = false;
        for queue in &queues {
            require_no_marks(&session, queue).await?;
            has_deletions |= LastRowWatch::new(&queue.table, &queue.facts).has_deletions(&session).await?;
        }
        if !has_deletions {
            warn(
                "Postgres has counted no deletion from the outbox. If the polling relay keeps the rows that it has \
                 sent, the backfill publishes them again",
            );
        }
        if self.dry_run {
            return Ok(());
        }
        let queues: Vec<_> = queues.iter().map(|queue| (&queue.facts, queue.row_filter.as_deref())).collect();
        require_no_deletions(&session, &queues).await
    }
}

/// With a mark that every row has, the backfill would publish nothing, and give up the rows in the slot.
fn require_usable_mark(rows: &TableRowSelection) -> Fallible {
    let Some(column) = rows.mapping.mark().and_then(|mark| rows.facts.column(&mark.column)) else { return Ok(()) };
    if column.not_null && TIMES.contains(&column.type_oid) {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("{} of {} is never NULL, so it does not show which rows were sent", column.name, rows.facts.sql()),
            NAME_THE_MARK,
        ));
    }
    Ok(())
}

const NAME_THE_MARK: &str = "set columns.published_at to the polling relay's mark. If that relay deletes each row that \
    it has sent, set it to a condition that no row meets, and set after_publish = \"delete\"";

async fn require_no_marks(session: &SqlSession, queue: &TableRowSelection) -> Fallible {
    let doubt = match PollerMarks::of_all_rows(session, &queue.facts).await? {
        PollerMarks::Absent => return Ok(()),
        PollerMarks::Found(entries) => format!("some rows have the mark {entries:?}"),
        PollerMarks::Unclear(why) => why,
    };
    let reason = format!("the backfill would publish every row of {}, but {doubt}", queue.facts.sql());
    Err(Failure::new(FailureKind::Usage, reason, NAME_THE_MARK))
}

/// Fails if the slot, which the backfill replaces, seems to have the only copies of events.
async fn require_sent_slot(
    session: &SqlSession,
    outbox: &Outbox,
    plan: &RecoveryPlan,
    queues: &[&TableRowSelection],
) -> Fallible {
    let slot = &outbox.postgres.slot;
    if outbox.messages.prefix.is_some() {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("the backfill would lose the logical messages in slot {slot}"),
            "if the application writes none yet, run this command without messages.prefix",
        ));
    }
    let inspected = |queue: &&TableRowSelection| InspectedTable {
        table: queue.table.clone(),
        facts: queue.facts.clone(),
        publication: plan.database.publication.clone(),
    };
    let tables: Vec<InspectedTable> = queues.iter().map(inspected).collect();
    // A lost slot cannot be read, and must not prevent the backfill.
    let Ok(Some(first)) = FirstWaitingRow::read(session, outbox, &plan.database, tables.iter().collect()).await else {
        return Ok(());
    };
    if first.is_deleted(session).await? && first.may_have_other_producer(outbox).await == Some(false) {
        return Err(Failure::new(
            FailureKind::Decision,
            format!(
                "slot {slot} has a deleted row whose topic has no records of a polling relay, so the backfill could lose events"
            ),
            "if the application deletes its own rows, start `walpost run` without a backfill. Otherwise, check route.topic. \
             If the polling relay has published elsewhere, stop it, and run `walpost teardown`, `walpost setup` and this command",
        ));
    }
    Ok(())
}

/// Fails if one of these tables, each with its row filter, gets shorter while it is watched.
pub(crate) async fn require_no_deletions(session: &SqlSession, queues: &[(&TableFacts, Option<&str>)]) -> Fallible {
    let deadline = Instant::now() + WATCH_FOR;
    let mut lengths = vec![0; queues.len()];
    while Instant::now() < deadline {
        for ((facts, row_filter), previous) in queues.iter().zip(&mut lengths) {
            let Some(length) = queue_length(session, facts, *row_filter).await else { continue };
            if length < *previous {
                let table = facts.sql();
                return Err(Failure::new(
                    FailureKind::Temporary,
                    format!("rows of {table} are still being deleted, so both relays would publish the same rows"),
                    "stop the polling relay, and run this command again",
                ));
            }
            *previous = length;
        }
        sleep(WATCH_EVERY).await;
    }
    Ok(())
}
