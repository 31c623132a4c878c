//! `walpost.backlogs`: which rows were in a table before the slot. It never sends them; where a polling relay marks what it has published,
//! those without a mark are in Kafka only after `walpost backfill`.

use tokio_postgres::Client;

use crate::catalog::{self, TableFacts, checkpoint};
use crate::config::Config;
use crate::message::outbox::{Mapping, PublishedMark};
use crate::postgres::query::{self, QueryError};

const WHAT: &str = "walpost.backlogs";
const BACKLOGS: &str = "backlogs";

/// What to do about them.
pub const REMEDY: &str = "when the polling relay has stopped, `walpost backfill --where-unpublished` publishes them (best before the first `walpost \
                          run`: behind newer messages of their keys they are out of order)";

/// The warning for this many unpublished rows.
pub fn description(table: &TableFacts, mark: &PublishedMark, rows: i64) -> String {
    let (table, column) = (table.sql(), &mark.column);
    let mark = if mark.value == *column { "" } else { "mark in " };
    format!(
        "rows of {table} that are older than the slot and have no {mark}{column}: {rows}. `walpost run` does not publish them"
    )
}

/// How a polling relay marks the rows that it has published.
pub fn mark(config: &Config, table: &TableFacts) -> Option<PublishedMark> {
    Mapping::resolve(&table.relation(), &config.columns, config.preset).ok()?.mark().cloned()
}

/// The warning about unpublished rows from before the slot. None: there are none, or they are unknown.
pub async fn of_slot(client: &Client, config: &Config, table: &TableFacts) -> Result<Option<String>, QueryError> {
    let slot = &config.postgres.slot;
    let mut backlog = read(client, slot, table.oid).await?;
    if backlog.is_none() && matches!(checkpoint::read(client, slot).await, Ok(None)) {
        backlog = PreSlotRows::of_existing_slot(client, slot).await?;
    }
    let Some((backlog, mark)) = backlog.zip(mark(config, table)) else { return Ok(None) };
    let rows = backlog.count(client, config, table).await.filter(|rows| *rows > 0);
    Ok(rows.map(|rows| description(table, &mark, rows)))
}

/// Rows that had committed when the slot was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreSlotRows {
    /// As Postgres prints a `pg_snapshot`. Of the transaction that made the slot, it names also transactions within others.
    snapshot: String,
}

impl PreSlotRows {
    /// Of a `pg_current_snapshot()`.
    pub fn of(snapshot: String) -> PreSlotRows {
        let ends: Vec<u64> = snapshot.split(':').take(2).filter_map(|id| id.parse().ok()).collect();
        match ends[..] {
            // Where nothing committed while the slot was made; Postgres prints it, and does not read it.
            [from, to] if from > to => PreSlotRows { snapshot: format!("{from}:{from}:") },
            _ => PreSlotRows { snapshot },
        }
    }

    /// For a table that is added to a slot: the rows that exist now.
    pub async fn now(client: &Client) -> Result<PreSlotRows, QueryError> {
        query::read(client, "the snapshot").one("SELECT pg_current_snapshot()::text", &[]).await.map(PreSlotRows::of)
    }

    /// For a slot that walpost did not create: the rows of transactions that had ended before the slot's `catalog_xmin`.
    pub async fn of_existing_slot(client: &Client, slot: &str) -> Result<Option<PreSlotRows>, QueryError> {
        let xid: Option<i64> = query::read(client, "the slot").first(statement!(backlog, slot_xmin), &[&slot]).await?;
        Ok(xid.map(|xid| PreSlotRows { snapshot: format!("{xid}:{xid}:") }))
    }

    /// Which rows these are, as a condition. An UPDATE takes a row out of it, so it serves only for warnings.
    fn condition(&self) -> String {
        statement!(backlog, rows).replace("{snapshot}", &self.snapshot)
    }

    /// How many of them nobody has marked as published; all, where the table has no mark. None: that took more than a few seconds.
    pub async fn count(&self, client: &Client, config: &Config, table: &TableFacts) -> Option<i64> {
        let mut conditions = vec![self.condition()];
        conditions.extend(mark(config, table).map(|mark| format!("{} IS NULL", mark.value)));
        conditions.extend(Some(config.route.row_filter.clone()).filter(|filter| !filter.is_empty()));
        let statement = format!("SELECT count(*) FROM {} WHERE ({})", table.sql(), conditions.join(") AND ("));
        query::read(client, "the backlog").one_with("SET LOCAL statement_timeout = '4s'", &statement, &[]).await.ok()
    }
}

/// The backlog that was recorded when the slot was created.
async fn read(client: &Client, slot: &str, table_oid: u32) -> Result<Option<PreSlotRows>, QueryError> {
    if !catalog::has_own_table(client, BACKLOGS).await? {
        return Ok(None);
    }
    Ok(query::read(client, WHAT).first(statement!(backlog, read), &[&slot, &table_oid]).await?.map(PreSlotRows::of))
}

/// Whether a backlog was recorded for one of the slot's tables, and no backfill has sent it yet.
pub async fn is_pending(client: &Client, slot: &str) -> Result<bool, QueryError> {
    Ok(catalog::has_own_table(client, BACKLOGS).await?
        && query::read(client, WHAT).one(statement!(backlog, is_pending), &[&slot]).await?)
}

/// Records the backlog of a new slot. An existing entry stays, because a recreated slot sends no older rows.
pub async fn note(client: &Client, slot: &str, table_oid: u32, backlog: &PreSlotRows) -> Result<(), QueryError> {
    let query = query::write(client, WHAT);
    query.execute(statement!(backlog, note), &[&slot, &table_oid, &backlog.snapshot]).await.map(drop)
}

/// Removes the entry after a backfill or a teardown.
pub async fn forget(client: &Client, slot: &str) -> Result<(), QueryError> {
    if catalog::has_own_table(client, BACKLOGS).await? {
        query::write(client, WHAT).execute(statement!(backlog, forget), &[&slot]).await?;
    }
    Ok(())
}
