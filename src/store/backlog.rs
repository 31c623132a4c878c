//! `walpost.backlogs`: which rows were in a table before the slot. It never sends them; where a polling relay marks what it has published,
//! those without a mark are in Kafka only after `walpost backfill`.

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use crate::catalog::{self, CatalogError, TableFacts};
use crate::names::{quote_ident, statement_of};
use crate::store::steps::StepError;
use crate::table::recovery::MARK;

/// The table's name. It is made when it is needed.
const BACKLOGS: &str = "backlogs";

/// What to do about them.
pub const REMEDY: &str = "when the polling relay has stopped, `walpost backfill --where-unpublished` publishes them (best before the first `walpost \
                          run`: behind newer messages of their keys they are out of order)";

/// What is to be said of so many unpublished rows.
pub fn description(table: &TableFacts, rows: i64) -> String {
    format!(
        "rows of {} that are older than the slot and have no {MARK}: {rows}. `walpost run` does not publish them",
        table.sql()
    )
}

/// Whether a polling relay says in the table what it has published.
pub fn has_mark(table: &TableFacts) -> bool {
    table.columns.iter().any(|column| column.name == MARK)
}

/// The unpublished rows from before the slot, as a sentence. None: there are none, or nobody has noted or marked which they are.
pub async fn of_slot(client: &Client, slot: &str, table: &TableFacts) -> Result<Option<String>, CatalogError> {
    let Some(backlog) = read(client, slot, table.oid).await?.filter(|_| has_mark(table)) else { return Ok(None) };
    let rows = backlog.count(client, table).await.filter(|rows| *rows > 0);
    Ok(rows.map(|rows| description(table, rows)))
}

/// Rows that had committed when the slot was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// As Postgres prints a `pg_snapshot`. Of the transaction that made the slot, it names also transactions within others.
    snapshot: String,
}

impl Backlog {
    /// Of a `pg_current_snapshot()`.
    pub fn of(snapshot: String) -> Backlog {
        let ends: Vec<u64> = snapshot.split(':').take(2).filter_map(|id| id.parse().ok()).collect();
        match ends[..] {
            // Where nothing committed while the slot was made; Postgres prints it, and does not read it.
            [from, to] if from > to => Backlog { snapshot: format!("{from}:{from}:") },
            _ => Backlog { snapshot },
        }
    }

    /// Which rows these are, as a condition.
    pub fn condition(&self) -> String {
        statement_of(statement!(backlog, rows)).replace("{snapshot}", &self.snapshot)
    }

    /// How many of them nobody has marked as published; all, where the table has no mark. None: that took more than a few seconds.
    pub async fn count(&self, client: &Client, table: &TableFacts) -> Option<i64> {
        let unmarked = if has_mark(table) { format!("{} IS NULL AND ", quote_ident(MARK)) } else { String::new() };
        let statement = format!("SELECT count(*)::int8 FROM {} WHERE {unmarked}{}", table.sql(), self.condition());
        client.batch_execute("BEGIN READ ONLY; SET LOCAL statement_timeout = '4s'").await.ok()?;
        let counted = client.query_typed(&statement, &[]).await;
        client.batch_execute("ROLLBACK").await.ok()?;
        counted.ok()?.first()?.try_get(0).ok()
    }
}

/// What was noted when the slot was made. None: nothing.
pub async fn read(client: &Client, slot: &str, table_oid: u32) -> Result<Option<Backlog>, CatalogError> {
    if !catalog::has_own_table(client, BACKLOGS).await? {
        return Ok(None);
    }
    let read = |source| CatalogError::Read { what: "walpost.backlogs", source };
    let statement = statement_of(statement!(backlog, read));
    let rows = client.query_typed(&statement, &[(&slot, Type::TEXT), (&table_oid, Type::OID)]).await.map_err(read)?;
    rows.first().map(|row| row.try_get(0).map(Backlog::of)).transpose().map_err(read)
}

/// Notes it for a slot that was made in this moment, unless something was noted before: a slot that is made anew sends no older rows.
pub async fn note(client: &Client, slot: &str, table_oid: u32, backlog: &Backlog) -> Result<(), StepError> {
    let failed = |source| StepError { title: format!("walpost.{BACKLOGS}"), remedy: "", source };
    if !catalog::has_own_table(client, BACKLOGS).await.unwrap_or(false) {
        let make = statement_of(include_str!("../../sql/007_backlogs.sql"));
        client.batch_execute(&make).await.map_err(failed)?;
        let grant = crate::names::fill(statement!(setup, record_keepers), &[("kept_table", BACKLOGS)]);
        client.batch_execute(&grant).await.map_err(failed)?;
    }
    let params: [(&(dyn ToSql + Sync), Type); 3] =
        [(&slot, Type::TEXT), (&table_oid, Type::OID), (&backlog.snapshot, Type::TEXT)];
    let statement = statement_of(statement!(backlog, note));
    client.execute_typed(&statement, &params).await.map(|_| ()).map_err(failed)
}

/// They are published, or the slot is torn down.
pub async fn forget(client: &Client, slot: &str) -> Result<(), CatalogError> {
    if !catalog::has_own_table(client, BACKLOGS).await? {
        return Ok(());
    }
    let statement = statement_of(statement!(backlog, forget));
    let forgotten = client.execute_typed(&statement, &[(&slot, Type::TEXT)]).await;
    forgotten.map(|_| ()).map_err(|source| CatalogError::Read { what: "walpost.backlogs", source })
}
