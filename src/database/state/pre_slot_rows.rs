//! `walpost.backlogs` records which rows were in a table before its slot was created. The slot never sends these rows.
//! If a polling relay marks the rows that it publishes, the unmarked ones reach Kafka only through `walpost backfill`.

use super::first_start::FirstStartNote;
use crate::config::Preset;
use crate::config::{AfterPublish, Postgres, Table};
use crate::database::catalog::setup_plan;
use crate::database::catalog::{TableFacts, checkpoint};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Mapping, PublishedMark};
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};

const WHAT: &str = "walpost.backlogs";

/// The remedy for unpublished rows that are older than a slot that is in use.
pub(crate) const REMEDY: &str = "after any polling relay has stopped, publish them with `walpost backfill \
                                 --where-unpublished`; they then follow newer messages with the same keys";

/// The remedy if the slot is replaced by shards before these rows were backfilled.
pub(crate) const REMEDY_AFTER_SHARDING: &str = "`walpost backfill` cannot publish them after the slot has been divided into \
                                         shards, so select the rows that you need with `walpost replay`";

/// Returns the warning for this many unpublished rows.
pub(crate) fn description(table: &TableFacts, mark: &PublishedMark, rows: i64) -> String {
    let table = table.sql();
    let column = &mark.column;
    let mark = if mark.value == *column { "" } else { "mark in " };
    format!(
        "rows of {table} that are older than the slot and have no {mark}{column}: {rows}. `walpost run` does not \
         publish them"
    )
}

/// Returns how a polling relay marks the rows that it has published.
pub(crate) fn mark(table: &Table, facts: &TableFacts) -> Option<PublishedMark> {
    Mapping::resolve(&facts.relation(), &table.own.columns, table.own.preset).ok()?.mark().cloned()
}

/// Returns whether the table is a *queue*, which has no mark, and from which each published row is deleted.
pub(crate) fn is_queue(table: &Table, facts: &TableFacts) -> bool {
    table.own.after_publish == AfterPublish::Delete && mark(table, facts).is_none()
}

/// Returns whether the table cannot hold the history of a polling relay, although it has no mark. That is true for a
/// queue, and for the table that `setup --create-table` creates, which has no column that a polling relay could set.
pub(crate) fn has_no_history(table: &Table, facts: &TableFacts) -> bool {
    let own = setup_plan::preset_table(Preset::Walpost);
    let is_own_table = facts.has_column("inserted_by") && facts.columns.iter().all(|it| own.has_column(&it.name));
    is_own_table || is_queue(table, facts)
}

/// Returns the warning for the rows of a queue that are older than the slot.
pub(crate) fn left_in_queue(facts: &TableFacts, rows: i64) -> Diagnosis {
    Diagnosis::new(
        format!("rows of {} that are older than the slot: {rows}. `walpost run` does not publish them", facts.sql()),
        "if no other relay has sent them, publish them with `walpost replay --all --allow-stale-keys`",
    )
}

/// Returns the warning for the rows from before the slot that a relay has left behind, if there are any.
pub(crate) async fn warning(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    if !is_queue(table, facts) {
        return Ok(of_slot(client, table, facts).await?.map(|rows| Diagnosis::new(rows, REMEDY)));
    }
    Ok(count_left(client, table, facts).await?.map(|rows| left_in_queue(facts, rows)))
}

/// Returns a warning about the unmarked rows that a relay has left behind, or `None` if there are none or they are
/// unknown.
pub(crate) async fn of_slot(client: &Client, table: &Table, facts: &TableFacts) -> Result<Option<String>, QueryError> {
    let Some(mark) = mark(table, facts) else { return Ok(None) };
    Ok(count_left(client, table, facts).await?.map(|rows| description(facts, &mark, rows)))
}

/// Nothing is left behind before the first run, and rows that an operator has given up do not count.
async fn count_left(client: &Client, table: &Table, facts: &TableFacts) -> Result<Option<i64>, QueryError> {
    let slot = &table.postgres.slot;
    let Some(before_slot) = read(client, slot, facts.oid).await? else { return Ok(None) };
    let has_streamed = checkpoint::read(client, slot).await?.is_some_and(|checkpoint| !checkpoint.is_unused());
    if !has_streamed || FirstStartNote::read(client, slot).await?.is_accepted {
        return Ok(None);
    }
    Ok(before_slot.count(client, table, facts).await.filter(|rows| *rows > 0))
}

/// Identifies the rows that had been committed when the slot was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotCreationSnapshot {
    /// A `pg_snapshot` as text. If it comes from the transaction that created the slot, it also lists subtransactions.
    snapshot: String,
}

impl SlotCreationSnapshot {
    /// Wraps the result of `pg_current_snapshot()`.
    pub(crate) fn of(snapshot: String) -> SlotCreationSnapshot {
        let ends: Vec<u64> = snapshot.split(':').take(2).filter_map(|id| id.parse().ok()).collect();
        match ends[..] {
            // This occurs if nothing was committed while the slot was created. Postgres prints such a snapshot, but
            // cannot parse it.
            [from, to] if from > to => SlotCreationSnapshot { snapshot: format!("{from}:{from}:") },
            _ => SlotCreationSnapshot { snapshot },
        }
    }

    /// Identifies the rows that exist now, for a table that is added to a slot.
    pub(crate) async fn now(client: &Client) -> Result<SlotCreationSnapshot, QueryError> {
        query::read(client, "the snapshot")
            .one("SELECT pg_current_snapshot()::text", &[])
            .await
            .map(SlotCreationSnapshot::of)
    }

    pub(crate) fn into_text(self) -> String {
        self.snapshot
    }

    /// Identifies the rows that are certainly older than a slot that walpost did not create.
    pub(crate) async fn of_existing_slot(
        client: &Client,
        postgres: &Postgres,
    ) -> Result<Option<SlotCreationSnapshot>, QueryError> {
        let params: query::Params<'_> = &[&postgres.slot, &postgres.publication];
        let xid: Option<i64> =
            query::read(client, "the slot").first(statement!(pre_slot_rows, slot_xmin), params).await?;
        Ok(xid.map(|xid| SlotCreationSnapshot { snapshot: format!("{xid}:{xid}:") }))
    }

    /// Returns an SQL condition for these rows. An updated row no longer matches it.
    pub(crate) fn condition(&self) -> String {
        statement!(pre_slot_rows, rows).replace("{snapshot}", &self.snapshot)
    }

    /// Counts the rows that are not marked as published, or all rows if the table has no mark. Returns `None` if that
    /// takes more than a few seconds.
    pub(crate) async fn count(&self, client: &Client, table: &Table, facts: &TableFacts) -> Option<i64> {
        let mut conditions = vec![self.condition()];
        conditions.extend(mark(table, facts).map(|mark| format!("{} IS NULL", mark.value)));
        conditions.extend(Some(table.own.row_filter.clone()).filter(|filter| !filter.is_empty()));
        let statement = format!("SELECT count(*) FROM {} WHERE ({})", facts.sql(), conditions.join(") AND ("));
        query::read(client, "the rows from before the slot")
            .one_with("SET LOCAL statement_timeout = '4s'", &statement, &[])
            .await
            .ok()
    }
}

/// Reads the snapshot that was recorded when the slot was created.
pub(crate) async fn read(
    client: &Client,
    slot: &str,
    table_oid: u32,
) -> Result<Option<SlotCreationSnapshot>, QueryError> {
    Ok(query::read(client, WHAT)
        .first(statement!(pre_slot_rows, read), &[&slot, &table_oid])
        .await?
        .map(SlotCreationSnapshot::of))
}

/// Returns whether pre-slot rows were recorded for one of the slot's tables, and no backfill has sent them yet.
pub(crate) async fn is_pending(client: &Client, slot: &str) -> Result<bool, QueryError> {
    query::read(client, WHAT).one(statement!(pre_slot_rows, is_pending), &[&slot]).await
}

/// Records the snapshot of a new slot. An existing entry is kept, because a recreated slot sends no older rows.
pub(crate) async fn note(
    client: &Client,
    slot: &str,
    table_oid: u32,
    before_slot: &SlotCreationSnapshot,
) -> Result<(), QueryError> {
    let query = query::write(client, WHAT);
    query.execute(statement!(pre_slot_rows, note), &[&slot, &table_oid, &before_slot.snapshot]).await.map(drop)
}

/// Removes the entry after a backfill or a teardown.
pub(crate) async fn forget(client: &Client, slot: &str) -> Result<(), QueryError> {
    query::write(client, WHAT).execute(statement!(pre_slot_rows, forget), &[&slot]).await.map(drop)
}
