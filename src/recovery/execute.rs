//! Performs a recovery. It takes the lock, sets the checkpoint's state to `recovering`, and drops the old slot. It then
//! creates a slot in a transaction, publishes the rows at risk that this transaction sees, waits for Kafka, and writes
//! the new checkpoint.
//!
//! The transaction's snapshot corresponds to the slot's consistent point. A row that committed before that point is
//! read from the table, and a later row comes through the slot. The checkpoint keeps the old horizon until the last
//! step, so an interrupted recovery starts over. It can duplicate rows, but it cannot lose any.
//!
//! Rows that are older than an intact slot need no new slot: see [`SlotHandling`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::plan::RecoveryPlan;
use super::{RELEASE_TIMEOUT, Recovery, RecoveryKind, SlotHandling, Work, replication_failed};
use crate::catalog::{fingerprint, slot};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::KafkaSink;
use crate::operations::shards;
use crate::operations::slot_admin::{
    CREATION_TIMEOUT, FIRST_PROGRESS, NEXT_PROGRESS, lock, require_free, wait_for_creation,
};
use crate::relay::receipts::ReceiptPolicy;
use crate::relay::resume_state::TAKEOVER_DELAY;
use crate::relay::table_publisher::{RowCounts, ValidatedTable};
use crate::store::backlog;
use crate::store::checkpoint::{self, LastHolderState, NewCheckpoint, NewEpochValues, ReplaceableCheckpoint};
use crate::store::{definition, interval, table_list};
use crate::table::reader::TableReader;
use crate::table::recovery::{self, RecoveredCheckpoint, RowsAtRisk};
use crate::units::Lsn;

const SLOT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A completed recovery.
pub(crate) struct Recovered {
    pub plan: RecoveryPlan,
    pub tally: RowCounts,
    /// This is `None` after a late backfill, which does not change the checkpoint.
    pub new_epoch: Option<NewEpochValues>,
}

impl Recovery<'_> {
    /// Takes the lock, and plans and runs the recovery. The future may be dropped at any time.
    pub(crate) async fn execute(&self, sink: &mut KafkaSink) -> Fallible<Work<Recovered>> {
        self.wait_for_relay().await;
        lock(&self.control, &self.config.postgres.slot, "recovered").await?;
        shards::follow_earlier_slots(&self.control, self.config).await?;
        self.publish_replacement().await?;
        self.save_inferred_checkpoint().await?;
        // Another recovery may have ended, or a relay started, before the lock was taken.
        let plan = match self.plan().await? {
            Work::Nothing { reason } => return Ok(Work::Nothing { reason }),
            Work::Rows(plan) => plan,
        };
        let (tally, consistent_point) = self.publish(&plan, sink).await?;
        let new_epoch = if let Some(lsn) = consistent_point { Some(self.finish(&plan, lsn).await?) } else { None };
        self.is_unfinished.set(false);
        if plan.at_risk == RowsAtRisk::All {
            self.forget_older_rows().await?;
        }
        table_list::follow(&self.control, plan.database.version, self.config, &plan.database.recorded, None).await?;
        Ok(Work::Rows(Recovered { plan, tally, new_epoch }))
    }

    /// Prepares the slot, and publishes the rows. Also returns the position at which a new epoch must begin.
    async fn publish(&self, plan: &RecoveryPlan, sink: &mut KafkaSink) -> Fallible<(RowCounts, Option<Lsn>)> {
        definition::forget_refused_run(&self.control, self.config, &plan.checkpoint).await?;
        let (mut publisher, mut reader) = self.open(plan, Some(self.config)).await?;
        publisher.keep_receipts(&self.control, self.config, self.receipt_policies(plan).await?).await?;
        // Invalid settings and missing privileges must be detected before the slot is dropped.
        let mut sources = Vec::new();
        for rows in plan.tables() {
            sources.push((rows, ValidatedTable::new(&rows.config, &rows.table, &rows.relation)?));
            log_lock_wait("the table", rows.open(&mut reader)).await?;
        }
        let pid = reader.pid();
        let consistent_point = match plan.slot {
            SlotHandling::Leave => None,
            SlotHandling::Keep => {
                self.begin(plan).await?;
                Some(plan.checkpoint.confirmed_lsn)
            }
            SlotHandling::Replace => {
                plan.warn_about_lost_tables();
                reader.end().await.map_err(replication_failed)?;
                self.begin_attempt(plan).await?;
                self.begin(plan).await?;
                let created = tokio::select! {
                    Err(error) = self.yield_to_migrations(pid) => return Err(error),
                    created = self.recreate_slot(plan, &mut reader) => created?,
                };
                self.require_rows().await?;
                Some(created)
            }
        };
        publisher.park_before(consistent_point.unwrap_or(plan.checkpoint.confirmed_lsn));
        for (rows, source) in &mut sources {
            rows.open(&mut reader).await?;
            tokio::select! {
                Err(error) = self.yield_to_migrations(pid) => return Err(error),
                published = publisher.publish(source, &mut reader, sink) => published?,
                Err(error) = self.watch_slot(consistent_point) => return Err(error),
            }
        }
        reader.end().await.map_err(replication_failed)?;
        Ok((publisher.tally, consistent_point))
    }

    /// Ends the warnings about rows from before the slot, except for those that still need an operator's decision.
    async fn forget_older_rows(&self) -> Fallible {
        if !matches!(self.kind, RecoveryKind::FirstRows(_)) {
            table_list::decide(&self.control, self.config).await?;
        }
        if table_list::undecided(&self.control, self.config).await?.is_empty()
            && let Err(error) = backlog::forget(&self.control, &self.config.postgres.slot).await
        {
            tracing::warn!("`walpost doctor` will still report older rows as unpublished: {}", error.text());
        }
        Ok(())
    }

    /// Stores a checkpoint for a slot that another tool created and that cannot send every row, because the recovery
    /// needs one.
    async fn save_inferred_checkpoint(&self) -> Fallible {
        let Ok(None) = checkpoint::read(&self.control, &self.config.postgres.slot).await else { return Ok(()) };
        let database = self.inspect(self.config).await?;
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
        let mut policies = Vec::new();
        for rows in plan.tables() {
            let policy =
                ReceiptPolicy::read(&self.control, &rows.config, &rows.table, rows.row_filter.as_deref()).await?;
            policies.push(Arc::new(policy));
        }
        if plan.at_risk == RowsAtRisk::All || plan.publication_changed() {
            policies.iter().for_each(|policy| policy.require_receipts());
        }
        Ok(policies)
    }

    /// Returns whether the horizon will pass rows whose records are not in Kafka. An earlier publication may have omitted
    /// rows, and other settings produce other records.
    fn breaks_interval(&self, plan: &RecoveryPlan) -> bool {
        plan.publication_changed() || !self.config.differences_from_relay().is_empty()
    }

    /// Lets the horizon cover the rows that are written from now on.
    async fn begin_intervals(&self, plan: &RecoveryPlan) {
        for rows in plan.tables() {
            if let Err(error) = interval::begin(&self.control, &rows.config, &rows.table, &rows.mapping).await {
                tracing::warn!(
                    "walpost will record each published row of {} for cleanup: {}",
                    rows.table.sql(),
                    error.text()
                );
            }
        }
    }

    /// Commits the state `recovering`.
    async fn begin(&self, plan: &RecoveryPlan) -> Fallible {
        let control = &self.control;
        checkpoint::make_durable(control).await?;
        // A backend that waits for a lock must not write the checkpoint long after this process has exited. If the
        // server's platform does not support this check, the backend keeps the recovery's lock, so it cannot interfere
        // with another recovery.
        let _ = control.batch_execute("SET client_connection_check_interval = '2s'").await;
        tracing::info!("{}: publishing from the table {}", plan.reason, self.config.main.name);
        let begun =
            log_lock_wait("walpost.checkpoint", recovery::begin(control, &plan.checkpoint, self.kind.holder())).await?;
        self.is_unfinished.set(begun);
        if begun { Ok(()) } else { try_again("the checkpoint was changed by another process") }
    }

    /// Recreates the slot, and returns its consistent point. `reader` stays in the slot's snapshot, with a lock on each
    /// table.
    async fn recreate_slot(&self, plan: &RecoveryPlan, reader: &mut TableReader) -> Fallible<Lsn> {
        let control = &self.control;
        let name = &self.config.postgres.slot;
        let takeover_at = Instant::now() + TAKEOVER_DELAY;
        self.drop_slot(plan).await?;
        let mut storages = Vec::new();
        for rows in plan.tables() {
            storages.push((rows, recovery::storage(control, rows.table.oid).await?));
        }
        reader.begin().await.map_err(replication_failed)?;
        let pid = reader.pid();
        let report = |line: String| tracing::info!("{line}");
        let created =
            wait_for_creation(name, reader.create_slot(name), Some(control), pid, CREATION_TIMEOUT, report).await?;
        let lsn = created.map_err(replication_failed)?;
        tracing::info!(
            "slot {name} was created; rows that committed before {lsn} are read from the table, and later rows will be \
             streamed"
        );
        for (rows, before) in storages {
            log_lock_wait("the table", rows.open(reader)).await?;
            // A table that was rewritten between the snapshot and the lock looks empty in the snapshot.
            if recovery::rewritten(&before, &recovery::storage(control, rows.table.oid).await?) {
                let table = rows.table.sql();
                let by = "ALTER TABLE, VACUUM FULL, CLUSTER or TRUNCATE";
                return try_again(format!("table {table} was rewritten (by {by}) while the slot was being created"));
            }
        }
        // The snapshot can show commits that are still waiting for a synchronous standby. This later one waits too.
        log_lock_wait("walpost.checkpoint", recovery::begin(control, &plan.checkpoint, self.kind.holder())).await?;
        if plan.checkpoint.state != LastHolderState::SignedOff && Instant::now() < takeover_at {
            tracing::info!(
                "waiting up to {} s for requests that the previous relay may have left in flight",
                TAKEOVER_DELAY.as_secs()
            );
            sleep_until(takeover_at).await;
        }
        Ok(lsn)
    }

    /// Drops the lost or advanced slot, or the slot that an interrupted recovery created.
    async fn drop_slot(&self, plan: &RecoveryPlan) -> Fallible {
        let name = &self.config.postgres.slot;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while let Some(existing) = slot::facts(&self.control, name).await? {
            match require_free(Some(&existing)) {
                Err(_) if plan.checkpoint.state == LastHolderState::Recovering && Instant::now() < deadline => {
                    sleep(Duration::from_millis(200)).await;
                }
                Err(held) => return Err(held.into()),
                Ok(()) => match slot::drop(&self.control, name).await {
                    // undefined_object is expected, because a slot disappears if its recovery is killed while creating
                    // it.
                    Err(error) if error.sqlstate() != Some("42704") => return Err(error.into()),
                    _ => {
                        tracing::info!("slot {name}: dropped the old slot");
                        break;
                    }
                },
            }
        }
        Ok(())
    }

    /// Watches the new slot, if there is one, and returns an error as soon as it becomes unusable.
    async fn watch_slot(&self, consistent_point: Option<Lsn>) -> Fallible<Infallible> {
        let Some(consistent_point) = consistent_point else { return std::future::pending().await };
        loop {
            sleep(SLOT_CHECK_INTERVAL).await;
            self.check_slot(consistent_point).await?;
        }
    }

    async fn check_slot(&self, consistent_point: Lsn) -> Fallible {
        let name = &self.config.postgres.slot;
        let slot = slot::facts(&self.control, name).await?;
        let fault = match slot.as_ref().map(|slot| (slot.lost(), slot.confirmed_flush_lsn)) {
            None => "dropped",
            Some((Some(why), _)) => &format!("invalidated by Postgres ({why}: {})", slot::invalidation_advice(why)),
            Some((None, lsn)) if lsn != Some(consistent_point) => "advanced or recreated by another process",
            Some(_) => return Ok(()),
        };
        try_again(format!("the new slot {name} was {fault} while rows were being published"))
    }

    /// Writes the new slot's checkpoint.
    async fn finish(&self, plan: &RecoveryPlan, consistent_point: Lsn) -> Fallible<NewEpochValues> {
        let database = &plan.database;
        let table = &database.recorded;
        let publication = &self.config.postgres.publication;
        let current =
            fingerprint::read(&self.control, database.version, publication, &table.schema, &table.name).await?;
        if current != database.fingerprint {
            let change = fingerprint::difference(&database.fingerprint.as_str().into(), &current);
            return try_again(format!(
                "the publication or the table was changed while rows were being published ({change})"
            ));
        }
        self.check_slot(consistent_point).await?;
        let new = RecoveredCheckpoint {
            checkpoint: &plan.checkpoint,
            command: self.kind.holder(),
            consistent_point,
            identity: &database.identity,
            table_oid: table.oid,
            kafka_cluster_id: self.cluster_id.as_deref(),
            fingerprint: &database.fingerprint,
        };
        let finishing = log_lock_wait("walpost.checkpoint", recovery::finish(&self.control, new));
        let begun;
        if self.breaks_interval(plan) {
            begun = interval::end_with(&self.control, self.config.postgres.outbox(), finishing).await?;
            self.begin_intervals(plan).await;
        } else {
            begun = finishing.await?;
        }
        begun.map_or_else(|| try_again("the checkpoint was changed by another process"), Ok)
    }
}

fn try_again<T>(reason: impl Into<String>) -> Fallible<T> {
    Err(Failure::new(FailureKind::Temporary, reason, "run this command again"))
}

/// Runs a statement and logs while it is waiting, because Postgres does not report a wait for a lock.
async fn log_lock_wait<T>(object: &str, statement: impl Future<Output = T>) -> T {
    let mut statement = std::pin::pin!(statement);
    let mut pause = FIRST_PROGRESS;
    loop {
        match timeout(pause, &mut statement).await {
            Ok(result) => return result,
            Err(_) => tracing::info!("waiting for a lock on {object}"),
        }
        pause = NEXT_PROGRESS;
    }
}
