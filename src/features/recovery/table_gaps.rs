//! Closes the gaps of `parking::gaps`. One transaction parks the rows of a gap at its place in the table's queue, and
//! releases the queue. The relay then publishes them ahead of the streamed rows, so this can run beside a session.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::obstacles::advice;
use super::plan::rows_unknown;
use super::rows::{Occasion, TableRowSelection};
use super::{OperatorChoices, RECOVER, Recovery, RecoveryKind, replication_failed, try_again};
use crate::config::{Outbox, ParkedLimits};
use crate::database::catalog::{self, InspectedTable, Inspection, columns, slot};
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection;
use crate::database::slot_admin::lock;
use crate::database::state::checkpoint::{self, Checkpoint};
use crate::database::state::definition::{self, JoinRecord};
use crate::database::state::interval;
use crate::database::state::table_list::{self, RowRange};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::evidence::outbox::SharedFacts;
use crate::features::joining;
use crate::features::republish::table_publisher::{RowCounts, TablePublisher};
use crate::message::router::TableReadingCommand;
use crate::parking::gaps::{self, Gap};
use crate::parking::messages::ParkedStore;
use crate::parking::messages::recognition::ParkedRows;
use crate::parking::stranger_tables;
use crate::postgres::{Client, query};
use crate::stream::window::receipts::ReceiptPolicy;
use crate::units::counted;

/// A relay that settles rows writes a checkpoint every second.
const RELAY_IS_IDLE_AFTER: Duration = Duration::from_millis(1500);
/// The limit for the wait for a relay with a backlog, during which the table is locked against migrations.
const STREAM_PATIENCE: Duration = Duration::from_secs(10);

/// The result of one attempt on each gap.
#[derive(Default)]
pub(crate) struct ClosedGaps {
    pub tables: Vec<String>,
    pub rows: u64,
    /// The obstacle of the first gap that is still open.
    pub failure: Option<Failure>,
}

impl<'a> Recovery<'a> {
    /// Returns a recovery that applies an operator's decision to the gaps, if one of them belongs to a table that has
    /// joined the outbox. The same commands then decide about the older rows of a table, however it has joined.
    pub(crate) async fn for_older_rows(
        client: &Client,
        outbox: &'a Outbox,
        choices: OperatorChoices,
    ) -> Fallible<Option<Recovery<'a>>> {
        let gaps = gaps::list(client, &outbox.postgres.slot).await?;
        let has_joined = |gap: &Gap| !matches!(gap.details.range(), RowRange::All | RowRange::AtRisk(_));
        if !gaps.iter().any(|gap| has_joined(gap) && !stranger_tables::is_stranger(gap, outbox)) {
            return Ok(None);
        }
        Ok(Some(Recovery::connect(outbox, RecoveryKind::Operator(choices)).await?))
    }

    pub(crate) async fn gaps(&self) -> Fallible<Vec<Gap>> {
        if self.kind.is_backfill() {
            return Ok(Vec::new());
        }
        let mut gaps = gaps::list(&self.control, &self.outbox.postgres.slot).await?;
        gaps.retain(|gap| !stranger_tables::is_stranger(gap, self.outbox));
        Ok(gaps)
    }

    /// Counts the rows of the gaps, including the later rows that are parked behind them.
    pub(crate) async fn count_gaps(&self) -> Fallible<RowCounts> {
        query::to(&self.control, "set", "lock_timeout").batch("SET lock_timeout = '2s'").await?;
        let database = self.inspect(self.outbox).await?;
        let joined = JoinRecord::read_all(&self.control, self.outbox).await?;
        let mut publisher = TablePublisher::new(TableReadingCommand::Recover);
        let mut reader = TableReader::connect(&self.connector, RECOVER).await.map_err(replication_failed)?;
        let shared = SharedFacts::read(&self.control, self.outbox).await?;
        for gap in self.gaps().await? {
            let oid = gap.details.table_oid;
            let listed = self.outbox.tables_where(|table| table.oid_or(database.recorded.oid) == oid);
            let Some(table) = catalog::inspect_tables(&self.control, database.version, listed).await?.pop() else {
                continue;
            };
            let range = if self.kind.reads_all_rows() { RowRange::All } else { gap.details.range() };
            let rows =
                self.table_rows(&table, &database, range, Occasion::Gap(&gap), joined.get(&oid), &shared).await?;
            rows.begin(&mut reader, true).await?;
            let mut source = rows.open(&mut publisher, &mut reader, None).await?;
            publisher.count(&mut source, &mut reader).await.map_err(replication_failed)?;
            reader.end().await.map_err(replication_failed)?;
        }
        Ok(publisher.tally)
    }

    /// Takes the lock if there are gaps, and tries to close each of them. The future may be dropped at any time.
    pub(crate) async fn close_gaps(&self) -> Fallible<ClosedGaps> {
        let mut closed = ClosedGaps::default();
        if self.gaps().await?.is_empty() {
            return Ok(closed);
        }
        self.wait_for_relay().await;
        lock(&self.control, &self.outbox.postgres.slot, "recovered").await?;
        query::to(&self.control, "set", "lock_timeout").batch("SET lock_timeout = '2s'").await?;
        // The rows of a gap must fit, however many rows wait behind it.
        let unlimited = ParkedLimits { max_rows: u64::MAX / 2, max_bytes: u64::MAX / 2 };
        let outbox = definition::apply(&self.control, self.outbox).await?.with_settings(|it| it.parked = unlimited);
        let database = self.inspect(&outbox).await?;
        let joined = JoinRecord::read_all(&self.control, &outbox).await?;
        for gap in self.gaps().await? {
            let name = &gap.details.table_name;
            let listed = outbox.tables_where(|table| table.oid_or(database.recorded.oid) == gap.details.table_oid);
            let result = match catalog::inspect_tables(&self.control, database.version, listed).await?.pop() {
                Some(table) => self.close_gap(&gap, &table, &database, joined.get(&table.facts.oid)).await,
                // This process may have other settings than the relay, which is no reason to give rows up.
                None if !catalog::tables_with_oids(&self.control, &[gap.details.table_oid]).await?.is_empty() => {
                    let remedy = "select the table in the settings, or give its rows up with `walpost parked discard`";
                    Err(Failure::new(FailureKind::Configuration, "the settings do not select the table", remedy))
                }
                None => {
                    let position = gap.ends_at;
                    tracing::warn!(
                        "table {name} was dropped, so some of its events before {position} may never reach Kafka"
                    );
                    gap.close(&self.control).await.map(|_| 0).map_err(Failure::from)
                }
            };
            match result {
                Ok(rows) => {
                    tracing::info!("table {name} continues, beginning with {} from the table", counted(rows, "row"));
                    closed.tables.push(name.clone());
                    closed.rows += rows;
                }
                Err(error) => {
                    gap.explain(&self.control, advice(&error)).await?;
                    let error = Failure::diagnosed(error.kind(), advice(&error));
                    closed.failure.get_or_insert(error.context(format!("the rows of {name} are still waiting")));
                }
            }
        }
        Ok(closed)
    }

    async fn close_gap(
        &self,
        gap: &Gap,
        inspected: &InspectedTable,
        database: &Inspection,
        joined: Option<&JoinRecord>,
    ) -> Fallible<u64> {
        let Some(checkpoint) = &database.checkpoint else { return try_again("the slot has no checkpoint") };
        let range = match gap.details.range() {
            _ if self.kind.reads_all_rows() => RowRange::All,
            RowRange::AtRisk(horizon) => {
                let system_identifier = gap.system_identifier.clone();
                let then = Checkpoint { horizon: Some(horizon), system_identifier, ..checkpoint.clone() };
                let next = selection::next_transaction(&self.control).await?;
                selection::usable_horizon(
                    &then,
                    &database.identity,
                    then.table_oid,
                    next,
                    self.kind.is_after_upgrade(),
                )
                .map_err(|cause| rows_unknown("the slot was lost", &cause))?;
                RowRange::AtRisk(horizon)
            }
            rows => {
                // Postgres may not stream the rows of a transaction that was open when the entry was added.
                joining::wait_for_writers(&self.control, &inspected.facts).await?;
                let mapping = columns::mapping(&inspected.table, &inspected.facts)?;
                rows.widened(&self.control, &inspected.table, &inspected.facts, &mapping).await?
            }
        };
        let shared = SharedFacts::read(&self.control, self.outbox).await?;
        let rows = self.table_rows(inspected, database, range, Occasion::Gap(gap), joined, &shared).await?;
        let mut reader = TableReader::connect(&self.connector, RECOVER).await.map_err(replication_failed)?;
        let request = rows.request_check(&mut reader, true).await?;
        rows.check(&mut reader, request).await?;
        reader.end().await.map_err(replication_failed)?;
        self.require_no_history(&rows).await?;
        if !matches!(range, RowRange::All | RowRange::AtRisk(_)) {
            let conditions = range.conditions(&rows.table, &rows.facts, &rows.mapping);
            let (_, omits_unpublished_rows) = conditions.has_rows(&self.control, &rows.facts).await?;
            if omits_unpublished_rows && !self.kind.skips_earlier_rows() {
                return Err(Failure::new(
                    FailureKind::Decision,
                    "walpost cannot tell whether another relay has published the older rows",
                    "to publish them, run `walpost backfill --where-unpublished`; to leave them, run `walpost setup \
                     --accept-gap`. Run either as the relay's role, while the relay keeps running",
                ));
            }
            if omits_unpublished_rows {
                table_list::leave_rows(&self.control, &rows.table, &rows.facts).await?;
            }
        }
        let parked = tokio::select! {
            Err(error) = self.yield_to_migrations(reader.pid()) => return Err(error),
            parked = self.park_rows(gap, &rows, checkpoint, &mut reader) => parked?,
        };
        drop(reader);
        // A table without an interval keeps getting receipts.
        let _ = interval::begin(&self.control, &rows.table, &rows.facts, &rows.mapping).await;
        Ok(parked)
    }

    /// Waits until a running relay has parked the rows that the reader's snapshot shows, which would otherwise be
    /// duplicated. A relay that has no rows to settle leaves its checkpoint where it is.
    async fn wait_for_stream(&self) -> Fallible {
        let (client, name) = (&self.control, &self.outbox.postgres.slot);
        let goal = catalog::identity(client).await?.flush_lsn;
        let began = Instant::now();
        let (mut reached, mut moved_at) = (None, began);
        while moved_at.elapsed() < RELAY_IS_IDLE_AFTER && began.elapsed() < STREAM_PATIENCE {
            let position = checkpoint::read(client, name).await?.map(|checkpoint| checkpoint.confirmed_lsn);
            let is_streamed = slot::facts(client, name).await?.is_some_and(|slot| slot.active);
            if !is_streamed || position >= Some(goal) {
                break;
            }
            if position != reached {
                (reached, moved_at) = (position, Instant::now());
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    async fn park_rows(
        &self,
        gap: &Gap,
        rows: &TableRowSelection,
        checkpoint: &Checkpoint,
        reader: &mut TableReader,
    ) -> Fallible<u64> {
        let slot = &checkpoint.slot_name;
        rows.begin(reader, true).await?;
        if let Some(lost) = gap.details.lost_slot() {
            self.require_rows(rows, Some(&lost.last_row)).await?;
        }
        self.wait_for_stream().await?;
        self.require_known_order(rows).await?;
        let streamed = ParkedRows::behind(&self.control, slot, gap).await?;

        // Receipts have their own transactions, and no effect until their messages are published.
        let session = self.connector.sql(RECOVER).await?;
        checkpoint::make_durable(&session, self.outbox.postgres.wait_until_visible).await?;
        let system_identifier = gap.system_identifier.clone();
        let store = ParkedStore { slot: slot.clone(), system_identifier, epoch: checkpoint.epoch, holder: None };
        let mut publisher = TablePublisher::new(TableReadingCommand::Recover);
        publisher.park_in(&session, store);
        publisher.park_before(gap.ends_at).await?;
        let policy = ReceiptPolicy::read(&self.control, &rows.table, &rows.facts, rows.row_filter.as_deref()).await?;
        policy.require_receipts();
        publisher.keep_receipts(&self.control, &rows.table, vec![Arc::new(policy)]);
        // Without a last row, the next recovery would attribute the cleanup of these rows to another program.
        let last_row = LastRowWatch::new(&rows.table, &rows.facts);
        if last_row.read(&self.control).await?.is_null() {
            publisher.last_row = Some(last_row);
        }
        let mut source = rows.open(&mut publisher, reader, Some(streamed)).await?;
        rows.note_shortcut(&self.control).await?;

        let table = query::write(&session, "walpost.parked_messages");
        let transaction = table.begin(crate::postgres::Transaction::MAY_IDLE).await?;
        publisher.publish(&mut source, reader, &mut self.start_sink().await?).await?;
        if !gap.close(&session).await? {
            return try_again("its gap was discarded");
        }
        if let Some(interval) = &gap.details.interval {
            interval.resume(&session, self.outbox.postgres.outbox_name(), rows.facts.oid).await?;
        }
        table.commit(transaction).await?;
        Ok(publisher.tally.waiting)
    }
}
