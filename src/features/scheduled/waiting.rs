//! Releases the rows that `walpost.waiting_rows` lists, and decides when each table is compared with its entries. A table
//! without entries is never read.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::comparison::{Comparison, Turn};
use super::due_table::{self, DueTable, Release};
use super::stream_time::StreamTime;
use super::{BATCH_ROWS, LATE_SECONDS, WAITING_COUNTED_MAX, failed_release, late_row};
use crate::config::{Outbox, TableState};
use crate::database::catalog::{self, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::parking::waiting_rows::TABLE;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::status::{ScheduledStatus, Telemetry};
use crate::units::Lsn;

/// The least time from one comparison of entries to the next. It is just below the interval between two rounds.
const COMPARE_EVERY: Duration = Duration::from_millis(900);
/// A comparison is followed by this multiple of the duration of a page, which protects a table without an index.
const COMPARE_PAUSE_FACTOR: u32 = 10;
/// One comparison covers at most this many tables.
const COMPARED_TABLES_MAX: usize = 20;
/// The tables that have had no turn yet are compared together, up to this many entries.
const FIRST_TURNS_ENTRIES_MAX: i64 = 50_000;
/// If the stream catches up by this much at once, the comparison begins again.
const OUTAGE: Duration = Duration::from_secs(10);
/// After an outage, late rows are reported only if the releases have not caught up within this time.
const LATE_ROWS_PATIENCE: Duration = Duration::from_secs(5);
/// A queue is described in detail if its first entry is ready within this time, as in the statement `tables`.
const SOON_SECONDS: f64 = 3.0;

/// The first entry of one table.
#[derive(Deserialize)]
struct TableQueue {
    oid: u32,
    is_dropped: bool,
    /// This is negative if the entry is ready, and a minute if none is ready soon.
    ready_in_seconds: f64,
    /// The delay of this entry, or of a rejected one.
    overdue_seconds: f64,
    end_of_wal: Lsn,
}

/// The result of releasing one batch of each table.
#[derive(Default)]
pub(crate) struct Round {
    pub released: i64,
    /// Whether more rows may be ready.
    pub was_full: bool,
    /// The time until the next row that is not ready yet.
    pub next_in: Option<Duration>,
    pub failures: Vec<Failure>,
    pub late_rows: Vec<Diagnosis>,
    /// Whether the round has left out the comparison, and therefore does not know whether that still fails.
    pub is_partial: bool,
}

impl Round {
    fn continue_in(&mut self, pause: Duration) {
        self.next_in = Some(self.next_in.map_or(pause, |next_in| next_in.min(pause)));
    }
}

/// The waiting rows of the tables that one outbox serves.
#[derive(Debug)]
pub(crate) struct WaitingRows {
    outbox: Outbox,
    served: Vec<u32>,
    /// A table is inspected when it first has entries, and again after a failure.
    tables: BTreeMap<u32, DueTable>,
    comparisons: BTreeMap<u32, Comparison>,
    /// The table that was compared last.
    compared: u32,
    compare_at: Instant,
    previous_cost: Duration,
    stream_time: StreamTime,
    /// The time since which each table has had a late row.
    late_since: BTreeMap<u32, Instant>,
}

impl WaitingRows {
    pub(super) fn new(outbox: &Outbox, recorded: &TableFacts) -> WaitingRows {
        WaitingRows {
            outbox: outbox.clone(),
            served: served_tables(outbox, recorded),
            tables: BTreeMap::new(),
            comparisons: BTreeMap::new(),
            compared: 0,
            compare_at: Instant::now(),
            previous_cost: Duration::ZERO,
            stream_time: StreamTime::default(),
            late_since: BTreeMap::new(),
        }
    }

    /// Continues the comparison if that is due, and releases rows up to the time that a relay's stream has reached.
    pub(super) async fn follow(&mut self, client: &Client, slot: &str, relay: &Telemetry) -> Result<Round, QueryError> {
        let began = Instant::now();
        let mut queues = self.queues(client, Some(slot)).await?;
        let former_lag = self.stream_time.lag(began);
        if let Some(queue) = queues.first() {
            self.stream_time.update(began, queue.end_of_wal, relay.stream_position());
        }
        // The rows of a backlog are listed with the times that they had when they were inserted.
        let caught_up = former_lag.saturating_sub(self.stream_time.lag(began));
        if caught_up >= OUTAGE {
            self.comparisons.clear();
        }
        let mut round = Round { is_partial: caught_up.is_zero() && began < self.compare_at, ..Round::default() };
        if !round.is_partial && self.compare_next(client, &queues, &mut round).await {
            queues = self.queues(client, Some(slot)).await?;
        }
        if self.stream_time.is_behind() && queues.iter().any(|queue| queue.ready_in_seconds <= SOON_SECONDS) {
            query::to(client, "flush", "the WAL").batch(statement!(waiting_rows, flush_wal)).await?;
        }
        self.release_tables(client, &queues, Some(slot), &mut round).await;
        Ok(round)
    }

    /// Prepares a run that ends by itself, and has read all rows that committed before `began`. Compares every entry with
    /// its row, and returns their number.
    pub(crate) async fn compare_all(&mut self, client: &Client, began: Instant) -> Fallible<i64> {
        self.stream_time = StreamTime::at(began);
        let mut entries = 0;
        for queue in self.queues(client, None).await? {
            match Comparison::of_all(client, self.table(client, queue.oid).await?).await {
                Ok(count) => entries += count,
                Err(error) => return Err(self.failed(client, queue.oid, &error).await),
            }
        }
        Ok(entries)
    }

    /// Releases one batch of each table for such a run.
    pub(crate) async fn release(&mut self, client: &Client) -> Result<Round, QueryError> {
        let queues = self.queues(client, None).await?;
        let mut round = Round::default();
        self.release_tables(client, &queues, None, &mut round).await;
        Ok(round)
    }

    pub(super) async fn count(&self, client: &Client) -> Result<ScheduledStatus, QueryError> {
        let (count, next_at): (i64, _) = query::read(client, TABLE)
            .one(statement!(waiting_rows, count), &[&self.served, &WAITING_COUNTED_MAX])
            .await?;
        Ok(ScheduledStatus { events: count.unsigned_abs(), is_lower_bound: count >= WAITING_COUNTED_MAX, next_at })
    }

    /// Returns the served tables that have entries, in the order of their OIDs. It deletes the entries of dropped tables.
    async fn queues(&self, client: &Client, slot: Option<&str>) -> Result<Vec<TableQueue>, QueryError> {
        let mut queues = Vec::new();
        let is_own = due_table::is_own(self.outbox.postgres.outbox_name(), slot);
        let statement = fill(statement!(waiting_rows, tables), &[("is_own", &is_own)]);
        let found: Vec<Json<TableQueue>> = query::read(client, TABLE).all(&statement, &[]).await?;
        for Json(queue) in found {
            if queue.is_dropped {
                query::write(client, TABLE).execute(statement!(waiting_rows, forget_table), &[&queue.oid]).await?;
            } else if self.served.contains(&queue.oid) {
                queues.push(queue);
            }
        }
        Ok(queues)
    }

    async fn release_tables(&mut self, client: &Client, queues: &[TableQueue], slot: Option<&str>, round: &mut Round) {
        let were_late = std::mem::take(&mut self.late_since);
        for queue in queues {
            let now = Instant::now();
            let lag = self.stream_time.lag(now);
            let is_streamed = match self.release_table(client, queue, slot, lag, round).await {
                Ok(is_streamed) => is_streamed,
                Err(failure) => {
                    round.failures.push(failure);
                    continue;
                }
            };
            // The status has its own explanation for a stream that lags or is blocked.
            if !is_streamed || queue.overdue_seconds - lag.as_secs_f64() < LATE_SECONDS {
                continue;
            }
            let since = were_late.get(&queue.oid).copied().unwrap_or(now);
            self.late_since.insert(queue.oid, since);
            if now - since >= LATE_ROWS_PATIENCE
                && let Some(table) = self.tables.get(&queue.oid)
            {
                round.late_rows.push(late_row(&table.facts.sql(), TABLE));
            }
        }
    }

    /// Returns false if the table's rows are not being streamed.
    async fn release_table(
        &mut self,
        client: &Client,
        queue: &TableQueue,
        slot: Option<&str>,
        lag: Duration,
        round: &mut Round,
    ) -> Fallible<bool> {
        let ready_in_seconds = queue.ready_in_seconds + lag.as_secs_f64();
        if ready_in_seconds > 0.0 {
            round.continue_in(Duration::from_secs_f64(ready_in_seconds));
            return Ok(true);
        }
        match self.table(client, queue.oid).await?.release(client, slot, lag).await {
            Ok(Release::Done { rows, was_full }) => {
                round.released += i64::from(rows);
                round.was_full |= was_full;
            }
            Ok(Release::Busy) => round.continue_in(Duration::ZERO),
            Ok(Release::NotStreamed) => return Ok(false),
            Ok(Release::Refused(effect)) => return Err(Failure::diagnosed(FailureKind::Configuration, effect)),
            Err(error) => return Err(self.failed(client, queue.oid, &error).await),
        }
        Ok(true)
    }

    /// Gives the next tables their turns, until about a page of entries is compared. Returns whether any has changed.
    async fn compare_next(&mut self, client: &Client, queues: &[TableQueue], round: &mut Round) -> bool {
        let began = Instant::now();
        let first = queues.partition_point(|queue| queue.oid <= self.compared);
        let (mut entries, mut has_changes, mut cost) = (0, false, Duration::ZERO);
        for queue in queues[first..].iter().chain(&queues[..first]).take(COMPARED_TABLES_MAX) {
            self.compared = queue.oid;
            let is_first_turn = !self.comparisons.contains_key(&queue.oid);
            let mut comparison = self.comparisons.remove(&queue.oid).unwrap_or_default();
            let turn = self.compare(client, queue.oid, &mut comparison).await;
            self.comparisons.insert(queue.oid, comparison);
            match turn {
                Ok(turn) => {
                    entries += turn.entries;
                    has_changes |= turn.has_changes;
                    cost += turn.slowest;
                }
                Err(failure) => {
                    round.failures.push(failure);
                    cost = began.elapsed();
                    break;
                }
            }
            let entries_max = if is_first_turn { FIRST_TURNS_ENTRIES_MAX } else { BATCH_ROWS / 2 };
            if entries >= entries_max {
                break;
            }
        }
        // A single slow page may be due to a busy server, and must not hide an earlier time for long.
        let usual_cost = cost.min(self.previous_cost);
        self.previous_cost = cost;
        self.compare_at = began + COMPARE_EVERY.max(usual_cost * COMPARE_PAUSE_FACTOR);
        has_changes
    }

    async fn compare(&mut self, client: &Client, table_oid: u32, comparison: &mut Comparison) -> Fallible<Turn> {
        match comparison.take_turn(client, self.table(client, table_oid).await?).await {
            Ok(turn) => Ok(turn),
            Err(error) => {
                comparison.on_failure();
                Err(self.failed(client, table_oid, &error).await)
            }
        }
    }

    async fn table(&mut self, client: &Client, oid: u32) -> Fallible<&DueTable> {
        if !self.tables.contains_key(&oid) {
            let facts = catalog::tables_with_oids(client, &[oid]).await?.pop().unwrap_or_default();
            let table = self.outbox.of_row(oid, &facts.schema, &facts.name);
            let table =
                DueTable::new(&table, facts).map_err(|why| Failure::diagnosed(FailureKind::Configuration, why))?;
            self.tables.insert(oid, table);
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
