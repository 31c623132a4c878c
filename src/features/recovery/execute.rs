//! Performs a recovery. It takes the lock, sets the checkpoint's state to `recovering`, and replaces the slot. It then
//! publishes the rows at risk of one table after another, waits for Kafka, and writes the new checkpoint.
//!
//! The checkpoint keeps the old horizon until the last step, so an interrupted recovery can duplicate rows, but it
//! cannot lose any.
//!
//! Rows that are older than an intact slot need no new slot: see [`SlotHandling`].

use std::sync::Arc;

use futures_util::future::try_join;
use tokio::time::Instant;

use super::new_slot::{Snapshots, wait_for_previous_relay};
use super::plan::RecoveryPlan;
use super::progress::Progress;
use super::rows::TableRowSelection;
use super::{Recovery, RecoveryKind, SlotHandling, Work, log_lock_wait, replication_failed, try_again};
use crate::database::catalog::{fingerprint, members};
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection::{self, RecoveredCheckpoint};
use crate::database::slot_admin::lock;
use crate::database::state::checkpoint::{self, NewCheckpoint, NewEpochValues, ReplaceableCheckpoint};
use crate::database::state::leader::ACQUISITION_DELAY;
use crate::database::state::table_list::{self, some_of};
use crate::database::state::{definition, interval, pre_slot_rows};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::Fallible;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::republish::table_publisher::{RowCounts, TablePublisher};
use crate::features::shards;
use crate::kafka::KafkaSink;
use crate::parking;
use crate::postgres::query;
use crate::stream::session::KnownTables;
use crate::stream::window::receipts::ReceiptPolicy;
use crate::units::Lsn;

/// A completed recovery.
pub(crate) struct Recovered {
    pub plan: RecoveryPlan,
    pub tally: RowCounts,
    /// This is `None` after a late backfill, which does not change the checkpoint.
    pub new_epoch: Option<NewEpochValues>,
}

/// The position at which a new epoch begins.
struct EpochStart {
    consistent_point: Lsn,
    /// See [`RecoveredCheckpoint::horizon`].
    horizon: Option<u64>,
}

impl Recovery<'_> {
    /// Takes the lock, and plans and runs the recovery. The future may be dropped at any time.
    pub(crate) async fn execute(&self, sink: &mut KafkaSink) -> Fallible<Work<Recovered>> {
        self.wait_for_relay().await;
        lock(&self.control, &self.outbox.postgres.slot, "recovered").await?;
        shards::follow_earlier_slots(&self.control, self.outbox).await?;
        self.publish_replacement().await?;
        self.save_inferred_checkpoint().await?;
        // Another recovery may have ended, or a relay started, before the lock was taken.
        let mut work = self.plan().await?;
        if let Work::Rows(plan) = &work
            && self.carry_out_requests(plan).await?
        {
            // The plan omits the rows of discarded messages.
            work = self.plan().await?;
        }
        let plan = match work {
            Work::Nothing { reason } => return Ok(Work::Nothing { reason }),
            Work::Rows(plan) => plan,
        };
        let (tally, start) = self.publish(&plan, sink).await?;
        let new_epoch = if let Some(start) = start { Some(self.finish(&plan, start).await?) } else { None };
        self.is_unfinished.set(false);
        if plan.slot == SlotHandling::Replace {
            self.forget_progress().await?;
        }
        if plan.horizon.is_none() {
            self.forget_older_rows().await?;
        }
        table_list::follow(&self.control, plan.database.version, self.outbox, &plan.database.recorded, &[]).await?;
        Ok(Work::Rows(Recovered { plan, tally, new_epoch }))
    }

    /// Does only the step of [`Recovery::execute`] that publishes the parked messages whose topic accepts them again.
    /// Returns whether another attempt can get further than one that parking has stopped.
    pub(super) async fn make_space_to_park(&self) -> Fallible<bool> {
        let slot = &self.outbox.postgres.slot;
        if !parking::messages::has_requests(&self.control, slot).await? {
            return Ok(false);
        }
        lock(&self.control, slot, "recovered").await?;
        let Work::Rows(plan) = self.plan().await? else { return Ok(true) };
        let before = parking::messages::size(&self.control, slot).await?;
        self.carry_out_requests(&plan).await?;
        Ok(parking::messages::size(&self.control, slot).await?.messages < before.messages)
    }

    /// Retries and discards parked messages as requested, which makes space for more. Returns whether there was a request.
    async fn carry_out_requests(&self, plan: &RecoveryPlan) -> Fallible<bool> {
        let slot = &plan.checkpoint.slot_name;
        // A late backfill runs beside a relay.
        if matches!(self.kind, RecoveryKind::Backfill) || !parking::messages::has_requests(&self.control, slot).await? {
            return Ok(false);
        }
        wait_for_previous_relay(plan, Instant::now() + ACQUISITION_DELAY).await;
        let (mut publisher, _) = self.open(plan, Some(self.outbox)).await?;
        publisher.keep_receipts(&self.control, self.outbox, Vec::new());
        let tables = KnownTables::of(self.outbox, plan.tables().map(|rows| &rows.facts));
        publisher.carry_out_requests(self.outbox, &tables, self.start_sink().await?).await?;
        Ok(true)
    }

    /// Prepares the slot, and publishes the rows. Also returns the position at which a new epoch must begin.
    async fn publish(&self, plan: &RecoveryPlan, sink: &mut KafkaSink) -> Fallible<(RowCounts, Option<EpochStart>)> {
        definition::forget_refused_run(&self.control, self.outbox, &plan.checkpoint).await?;
        let (mut publisher, mut reader) = self.open(plan, Some(self.outbox)).await?;
        publisher.keep_receipts(&self.control, self.outbox, self.receipt_policies(plan).await?);
        let mut progress = self.stored_progress(&plan.database).await?;
        // A relay has done this before it took the lock.
        if self.kind.relay().is_none() {
            self.screen(plan, &self.tables_left(plan, progress.as_ref())).await?;
        }
        let mut tables = self.tables_left(plan, progress.as_ref());
        let pid = reader.pid();
        let (consistent_point, mut snapshots) = match plan.slot {
            SlotHandling::Leave => (None, Snapshots::OfEachTable),
            SlotHandling::Keep => {
                self.begin(plan).await?;
                (Some(plan.checkpoint.confirmed_lsn), Snapshots::OfEachTable)
            }
            SlotHandling::Replace => {
                plan.warn_about_lost_tables();
                self.begin_attempt(plan).await?;
                self.begin(plan).await?;
                let (current, snapshots) = tokio::select! {
                    Err(error) = self.yield_to_migrations(pid) => return Err(error),
                    prepared = self.prepare_slot(plan, progress.take(), &mut reader) => prepared?,
                };
                (Some(progress.insert(current).consistent_point()), snapshots)
            }
        };
        if plan.reads_slot() {
            publisher.load_parked(&self.control, self.parked_store(plan), None).await?;
        }
        publisher.park_before(consistent_point.unwrap_or(plan.checkpoint.confirmed_lsn)).await?;
        // Beside a running relay, an old row must not replace the last one.
        let stores_last_rows = plan.horizon.is_some() || plan.slot != SlotHandling::Leave;
        let slot_position = progress.as_ref().map(Progress::slot_position).or(consistent_point);
        let publishing = async {
            for rewrites in 1.. {
                let mut rewritten = Vec::new();
                for (index, rows) in tables.iter().enumerate() {
                    self.show_progress(plan, tables.len() - index + rewritten.len());
                    // A deleted last row would make the next recovery wait for an operator.
                    let stores_last_row = stores_last_rows && !reader.has_merged_rows(&rows.facts);
                    publisher.last_row = stores_last_row.then(|| LastRowWatch::new(&rows.table, &rows.facts));
                    let rows_before = publisher.tally.rows;
                    if !self.publish_table(plan, rows, &snapshots, &mut publisher, &mut reader, sink).await? {
                        rewritten.push(*rows);
                    } else if let Some(progress) = progress.as_mut().filter(|_| !self.has_obstacle(&rows.facts)) {
                        progress.complete(&self.control, &rows.facts, publisher.tally.rows > rows_before).await?;
                    }
                }
                reader.end().await.map_err(replication_failed)?;
                let Some(progress) = progress.as_mut().filter(|_| !rewritten.is_empty()) else { break };
                snapshots = self.drain_again(plan, progress, &mut reader, rewrites).await?;
                publisher.load_parked(&self.control, self.parked_store(plan), None).await?;
                tables = rewritten;
            }
            Fallible::Ok(())
        };
        tokio::select! {
            Err(error) = self.yield_to_migrations(pid) => return Err(error),
            Err(error) = self.watch_slot(slot_position) => return Err(error),
            published = publishing => published?,
        }
        if let Some(progress) = &mut progress {
            self.advance_slot(plan, progress).await?;
        }
        let horizon = progress.as_ref().and_then(Progress::kept_slot).map(|kept| kept.horizon);
        Ok((publisher.tally, consistent_point.map(|consistent_point| EpochStart { consistent_point, horizon })))
    }

    /// Returns false, and publishes nothing, if the table was rewritten or truncated after the snapshot.
    async fn publish_table(
        &self,
        plan: &RecoveryPlan,
        rows: &TableRowSelection,
        snapshots: &Snapshots,
        publisher: &mut TablePublisher<'_>,
        reader: &mut TableReader,
        sink: &mut KafkaSink,
    ) -> Fallible<bool> {
        let mut is_intact = true;
        match snapshots {
            Snapshots::OfTheSlot => {}
            Snapshots::OfEachTable => rows.begin(reader, self.limits_lock_waits()).await?,
            Snapshots::BeforeLookups(files) => {
                rows.lock(reader, self.limits_lock_waits()).await?;
                let now = selection::storage(&self.control, rows.facts.oid).await?;
                is_intact = files.get(&rows.facts.oid).is_some_and(|before| !selection::rewritten(before, &now));
            }
        }
        // Rows may have been deleted or added while the recovery was waiting for the snapshot.
        let checks = async {
            self.require_rows(rows, None).await?;
            if rows.order_warning.is_some() { self.require_known_order(rows).await } else { Ok(()) }
        };
        let opening = async {
            if !is_intact || self.tolerate(&rows.table, &rows.facts, checks.await)?.is_none() {
                return Ok(None);
            }
            rows.note_shortcut(&self.control).await?;
            rows.open(publisher, reader, None).await.map(Some)
        };
        let needs_standby = *snapshots == Snapshots::OfEachTable && plan.slot != SlotHandling::Leave;
        let standby = async { if needs_standby { self.wait_for_standby(plan).await } else { Ok(()) } };
        if let ((), Some(mut source)) = try_join(standby, opening).await? {
            publisher.publish(&mut source, reader, sink).await?;
        }
        match snapshots {
            Snapshots::OfTheSlot => {}
            Snapshots::OfEachTable => reader.release().await.map_err(replication_failed)?,
            Snapshots::BeforeLookups(_) => reader.unlock().await.map_err(replication_failed)?,
        }
        Ok(is_intact)
    }

    /// A snapshot can show commits that a synchronous standby lacks. This later commit waits until it has them.
    pub(super) async fn wait_for_standby(&self, plan: &RecoveryPlan) -> Fallible {
        let commit = selection::begin(&self.control, &plan.checkpoint, self.kind.holder());
        let is_own = log_lock_wait("walpost.checkpoint", commit).await?;
        if is_own { Ok(()) } else { try_again("the checkpoint was changed by another process") }
    }

    /// Ends the warnings about rows from before the slot, except for those that still need an operator's decision.
    async fn forget_older_rows(&self) -> Fallible {
        if !matches!(self.kind, RecoveryKind::FirstRows(_)) {
            table_list::decide(&self.control, self.outbox).await?;
        }
        if table_list::undecided(&self.control, self.outbox).await?.is_empty()
            && let Err(error) = pre_slot_rows::forget(&self.control, &self.outbox.postgres.slot).await
        {
            tracing::warn!("`walpost doctor` will still report older rows as unpublished: {}", error.text());
        }
        Ok(())
    }

    /// Stores a checkpoint for a slot that another tool created and that cannot send every row, because the recovery
    /// needs one.
    async fn save_inferred_checkpoint(&self) -> Fallible {
        let Ok(None) = checkpoint::read(&self.control, &self.outbox.postgres.slot).await else { return Ok(()) };
        let database = self.inspect(self.outbox).await?;
        let Some(inferred) = &database.checkpoint else { return Ok(()) };
        let new = NewCheckpoint {
            slot: &inferred.slot_name,
            relay: &inferred.relay_name,
            identity: &database.identity,
            table_oid: inferred.table_oid,
            kafka_cluster_id: None,
            fingerprint: &inferred.fingerprint,
            state: inferred.state,
            replaces: ReplaceableCheckpoint::Nothing,
        };
        Ok(checkpoint::begin(&self.control, new).await.map(drop)?)
    }

    /// Returns the receipt policy of each table. Rows outside the horizon's scope need receipts, even in a plain table.
    async fn receipt_policies(&self, plan: &RecoveryPlan) -> Fallible<Vec<Arc<ReceiptPolicy>>> {
        let reads = query::pipelined(&plan.tables, |rows| {
            ReceiptPolicy::read(&self.control, &rows.table, &rows.facts, rows.row_filter.as_deref())
        });
        let policies = reads.await.into_iter().map(|policy| policy.map(Arc::new)).collect::<Result<Vec<_>, _>>()?;
        if plan.horizon.is_none() || plan.publication_changed() {
            policies.iter().for_each(|policy| policy.require_receipts());
        }
        Ok(policies)
    }

    /// Lets the horizon cover the rows that are written from now on.
    async fn begin_intervals(&self, tables: &[&TableRowSelection]) {
        let begun =
            query::pipelined(tables, |rows| interval::begin(&self.control, &rows.table, &rows.facts, &rows.mapping));
        for (rows, begun) in tables.iter().zip(begun.await) {
            if let Err(error) = begun {
                tracing::warn!(
                    "walpost will record each published row of {} for cleanup: {}",
                    rows.facts.sql(),
                    error.text()
                );
            }
        }
    }

    /// Commits the state `recovering`.
    async fn begin(&self, plan: &RecoveryPlan) -> Fallible {
        let control = &self.control;
        checkpoint::make_durable(control, self.outbox.postgres.wait_until_visible).await?;
        // A backend that waits for a lock must not write the checkpoint long after this process has exited. If the
        // server's platform does not support this check, the backend keeps the recovery's lock, so it cannot interfere
        // with another recovery.
        let _ = control.batch_execute("SET client_connection_check_interval = '2s'").await;
        tracing::info!(
            "{}: publishing from the table {}",
            plan.reason,
            some_of(&Vec::from_iter(plan.tables().map(|rows| rows.facts.sql())))
        );
        let begun =
            log_lock_wait("walpost.checkpoint", selection::begin(control, &plan.checkpoint, self.kind.holder()))
                .await?;
        self.is_unfinished.set(begun);
        if begun { Ok(()) } else { try_again("the checkpoint was changed by another process") }
    }

    /// Writes the new slot's checkpoint.
    async fn finish(&self, plan: &RecoveryPlan, start: EpochStart) -> Fallible<NewEpochValues> {
        let EpochStart { consistent_point, horizon } = start;
        let database = &plan.database;
        let table = &database.recorded;
        let publication = &self.outbox.postgres.publication;
        let current =
            fingerprint::read(&self.control, database.version, publication, &table.schema, &table.name).await?;
        if current != database.fingerprint {
            let is_harmless = fingerprint::agree(&database.fingerprint, &current, &["publication"])
                && members::harmless_change(&self.control, database.version, self.outbox, table, &[]).await?.is_some();
            if !is_harmless {
                // The new slot may have omitted rows, even if the change is undone before the next attempt.
                self.forget_progress().await?;
            }
            let change = fingerprint::difference(&database.fingerprint.as_str().into(), &current);
            return try_again(format!(
                "the publication or the table was changed while rows were being published ({change})"
            ));
        }
        self.check_slot(consistent_point).await?;
        let recovered = self.tables_left(plan, None);
        self.open_gaps(plan, consistent_point).await?;
        let new = RecoveredCheckpoint {
            checkpoint: &plan.checkpoint,
            command: self.kind.holder(),
            consistent_point,
            horizon,
            identity: &database.identity,
            table_oid: table.oid,
            kafka_cluster_id: self.cluster_id.as_deref(),
            fingerprint: &database.fingerprint,
        };
        let finishing = log_lock_wait("walpost.checkpoint", selection::finish(&self.control, new));
        // Other settings produce other records, so the horizon would pass rows whose own records are not in Kafka.
        let breaks_interval = plan.doubts_older_rows || !self.outbox.differences_from_relay().is_empty();
        let begun = if breaks_interval {
            interval::end_with(&self.control, self.outbox.postgres.outbox_name(), finishing).await?
        } else {
            finishing.await?
        };
        if breaks_interval || plan.publication_changed() {
            self.begin_intervals(&recovered).await;
        }
        begun.map_or_else(|| try_again("the checkpoint was changed by another process"), Ok)
    }
}
