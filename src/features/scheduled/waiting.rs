//! Releases the rows that `walpost.waiting_rows` lists, and notices when the application moves or cancels one. A table
//! without entries is never read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::due_table::{self, DueTable, Key};
use super::{BATCH_ROWS, LATE_SECONDS, WAITING_COUNTED_MAX, cannot_release, failed_release, late_row};
use crate::config::{Outbox, TableState};
use crate::database::catalog::{self, TableFacts};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::parking::waiting_rows::TABLE;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::status::ScheduledStatus;

/// The least time from one comparison of entries to the next. It is just below the interval between two rounds.
const COMPARE_EVERY: Duration = Duration::from_millis(900);
/// A comparison is followed by this multiple of its duration, which protects a table without an index.
const COMPARE_PAUSE_FACTOR: u32 = 10;
/// One comparison covers at most this many tables.
const COMPARED_TABLES_MAX: usize = 20;

/// The first entry of one table.
#[derive(Deserialize)]
struct TableQueue {
    oid: u32,
    is_dropped: bool,
    lacks_offset: bool,
    /// This is at most a minute, and zero if the entry is ready.
    ready_in_seconds: f64,
    is_late: bool,
}

/// The result of [`WaitingRows::release`].
#[derive(Default)]
pub(crate) struct Round {
    pub released: i64,
    /// Whether more rows may be ready.
    pub was_full: bool,
    /// The time until the next row that is not ready yet.
    pub next_in: Option<Duration>,
    pub failures: Vec<Failure>,
    pub late_rows: Vec<Diagnosis>,
}

/// The waiting rows of the tables that one outbox serves.
#[derive(Debug)]
pub(crate) struct WaitingRows {
    outbox: Outbox,
    served: Vec<u32>,
    /// A table is inspected when it first has entries, and again after a failure.
    tables: BTreeMap<u32, DueTable>,
    /// The table and the key after which the next comparison continues.
    compared_to: (u32, Key),
    compare_at: Instant,
    /// The tables that had a late row at the beginning of the previous round.
    late: BTreeSet<u32>,
}

impl WaitingRows {
    pub(super) fn new(outbox: &Outbox, recorded: &TableFacts) -> WaitingRows {
        WaitingRows {
            outbox: outbox.clone(),
            served: served_tables(outbox, recorded),
            tables: BTreeMap::new(),
            compared_to: (0, Key::new()),
            compare_at: Instant::now(),
            late: BTreeSet::new(),
        }
    }

    /// Releases one batch of each table that has due rows, and continues the comparison if that is due.
    pub(crate) async fn release(&mut self, client: &Client, slot: Option<&str>) -> Result<Round, QueryError> {
        let queues = self.queues(client).await?;
        let mut round = Round::default();
        let were_late = std::mem::take(&mut self.late);
        for queue in &queues {
            if let Err(failure) = self.release_table(client, queue, slot, &mut round).await {
                round.failures.push(failure);
            } else if queue.is_late {
                self.late.insert(queue.oid);
            }
        }
        // A row is reported only if a release has left it behind.
        for table in self.late.intersection(&were_late).filter_map(|oid| self.tables.get(oid)) {
            round.late_rows.push(late_row(&table.facts.sql(), TABLE));
        }
        let began = Instant::now();
        if began >= self.compare_at {
            round.failures.extend(self.compare_next(client, &queues).await.err());
            self.compare_at = began + COMPARE_EVERY.max(began.elapsed() * COMPARE_PAUSE_FACTOR);
        }
        Ok(round)
    }

    /// Compares every entry with its row, for a run that ends by itself. Returns the number of entries.
    pub(crate) async fn compare_all(&mut self, client: &Client) -> Fallible<i64> {
        let mut entries = 0;
        for queue in self.queues(client).await? {
            self.set_offset(client, &queue).await?;
            let mut key = Key::new();
            while let (count, Some(last)) = self.compare_page(client, queue.oid, &key).await? {
                entries += count;
                key = last;
            }
        }
        Ok(entries)
    }

    pub(super) async fn count(&self, client: &Client) -> Result<ScheduledStatus, QueryError> {
        let (count, next_at): (i64, _) = query::read(client, TABLE)
            .one(statement!(waiting_rows, count), &[&self.served, &WAITING_COUNTED_MAX])
            .await?;
        Ok(ScheduledStatus { events: count.unsigned_abs(), is_lower_bound: count >= WAITING_COUNTED_MAX, next_at })
    }

    /// Returns the served tables that have entries, in the order of their OIDs. It deletes the entries of dropped tables.
    async fn queues(&self, client: &Client) -> Result<Vec<TableQueue>, QueryError> {
        let mut queues = Vec::new();
        let found: Vec<Json<TableQueue>> =
            query::read(client, TABLE).all(statement!(waiting_rows, tables), &[&LATE_SECONDS]).await?;
        for Json(queue) in found {
            if queue.is_dropped {
                query::write(client, TABLE).execute(statement!(waiting_rows, forget_table), &[&queue.oid]).await?;
            } else if self.served.contains(&queue.oid) {
                queues.push(queue);
            }
        }
        Ok(queues)
    }

    async fn release_table(
        &mut self,
        client: &Client,
        queue: &TableQueue,
        slot: Option<&str>,
        round: &mut Round,
    ) -> Fallible {
        self.set_offset(client, queue).await?;
        if queue.ready_in_seconds > 0.0 {
            let ready_in = Duration::from_secs_f64(queue.ready_in_seconds);
            round.next_in = Some(round.next_in.map_or(ready_in, |next_in| next_in.min(ready_in)));
            return Ok(());
        }
        match self.table(client, queue.oid).await?.release(client, slot).await {
            Ok(Ok(released)) => {
                round.released += i64::from(released.rows);
                round.was_full |= released.was_full;
                Ok(())
            }
            Ok(Err(effect)) => Err(Failure::diagnosed(FailureKind::Configuration, effect)),
            Err(error) => Err(self.failed(client, queue.oid, &error).await),
        }
    }

    async fn set_offset(&mut self, client: &Client, queue: &TableQueue) -> Fallible {
        if queue.lacks_offset
            && let Err(error) = self.table(client, queue.oid).await?.set_offset(client).await
        {
            return Err(self.failed(client, queue.oid, &error).await);
        }
        Ok(())
    }

    /// Compares about one batch of entries, and begins again with the first table after the last one.
    async fn compare_next(&mut self, client: &Client, queues: &[TableQueue]) -> Fallible {
        let first = queues.partition_point(|queue| queue.oid < self.compared_to.0);
        let in_turn = queues[first..].iter().chain(&queues[..first]).take(COMPARED_TABLES_MAX);
        let mut entries = 0;
        for queue in in_turn {
            // A table that fails does not keep the others from their turn.
            let (table_oid, key) = std::mem::replace(&mut self.compared_to, (queue.oid + 1, Key::new()));
            let key = if table_oid == queue.oid { key } else { Key::new() };
            let (count, last) = self.compare_page(client, queue.oid, &key).await?;
            if count >= BATCH_ROWS {
                self.compared_to = (queue.oid, last.unwrap_or_default());
            }
            entries += count;
            if entries >= BATCH_ROWS {
                break;
            }
        }
        Ok(())
    }

    async fn compare_page(&mut self, client: &Client, table_oid: u32, after: &Key) -> Fallible<(i64, Option<Key>)> {
        match self.table(client, table_oid).await?.compare_after(client, after).await {
            Ok(page) => Ok(page),
            Err(error) => Err(self.failed(client, table_oid, &error).await),
        }
    }

    async fn table(&mut self, client: &Client, oid: u32) -> Fallible<&DueTable> {
        if !self.tables.contains_key(&oid) {
            let facts = catalog::tables_with_oids(client, &[oid]).await?.pop().unwrap_or_default();
            let (name, table) = (facts.sql(), self.outbox.of_row(oid, &facts.schema, &facts.name));
            let unmapped = |error: catalog::columns::ColumnsError| {
                let why = cannot_release(&name, &error.text(), "the rows wait until the settings match the table");
                Failure::diagnosed(FailureKind::Configuration, why)
            };
            self.tables.insert(oid, DueTable::new(&table, facts).map_err(unmapped)?);
        }
        Ok(&self.tables[&oid])
    }

    /// Describes a failed statement. A migration may have changed the table, so it is inspected again.
    async fn failed(&mut self, client: &Client, table_oid: u32, error: &QueryError) -> Failure {
        let name = self.tables.remove(&table_oid).map(|table| table.facts.sql()).unwrap_or_default();
        let access = due_table::access(client, table_oid, None);
        let why = failed_release(&name, "run `walpost setup` as the owner", error, access).await;
        Failure::diagnosed(FailureKind::of_sqlstate(error.sqlstate()), why)
    }
}

/// Returns the OIDs of the tables whose rows are streamed.
pub(super) fn served_tables(outbox: &Outbox, recorded: &TableFacts) -> Vec<u32> {
    let served = outbox.list.tables().iter().filter(|table| table.state == TableState::Served);
    served.map(|table| table.oid_or(recorded.oid)).collect()
}
