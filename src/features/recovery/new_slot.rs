//! Replaces the slot, and chooses snapshots that leave no hole between the tables and the stream.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::progress::Progress;
use super::{RECOVER, RELEASE_TIMEOUT, Recovery, RecoveryPlan, replication_failed, try_again};
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection::{self, TableStorage};
use crate::database::slot_admin::{CREATION_TIMEOUT, require_free, wait_for_creation};
use crate::database::state::checkpoint::LastHolderState;
use crate::database::state::leader::ACQUISITION_DELAY;
use crate::failure::Fallible;
use crate::postgres::query;
use crate::status::State;
use crate::units::Lsn;

const SLOT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const VISIBILITY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Several tables share one transaction only up to this number of tables and partitions, which is the default of
/// `max_locks_per_transaction`.
const SHARED_LOCKS_MAX: usize = 64;

/// The snapshots in which the tables are read.
#[derive(PartialEq, Eq)]
pub(super) enum Snapshots {
    /// The reader is in the new slot's snapshot, and has locked all tables. No row comes from both sources.
    OfTheSlot,
    /// Each table gets its own, later snapshot. The stream duplicates the rows that have committed in between.
    OfEachTable,
    /// The reader is in a snapshot that has all rows which a kept slot has not sent, and locks one table at a time. That
    /// holds for a table while it has these files.
    BeforeLookups(BTreeMap<u32, TableStorage>),
}

impl Recovery<'_> {
    /// Replaces the slot, unless an interrupted attempt has left `progress` or the slot has events that the tables lack.
    /// It then waits until rows may be published.
    pub(super) async fn prepare_slot(
        &self,
        plan: &RecoveryPlan,
        progress: Option<Progress>,
        reader: &mut TableReader,
    ) -> Fallible<(Progress, Snapshots)> {
        let quiet_until = Instant::now() + ACQUISITION_DELAY;
        let mut prepared = None;
        if let Some(mut progress) = progress {
            tracing::info!("slot {}: continuing the interrupted recovery", self.outbox.postgres.slot);
            wait_for_previous_relay(plan, quiet_until).await;
            let snapshots = self.drain_again(plan, &mut progress, reader, 0).await?;
            prepared = Some((progress, snapshots));
        } else if let Some(tables) = &plan.only_copies {
            wait_for_previous_relay(plan, quiet_until).await;
            prepared = self.drain_slot(plan, tables, reader).await?;
        }
        let (mut progress, snapshots) = match prepared {
            Some(prepared) => prepared,
            None => self.replace_slot(plan, reader).await?,
        };
        if snapshots == Snapshots::OfTheSlot {
            self.wait_for_standby(plan).await?;
            // This wait is optional, because only a later attempt profits from it.
            if self.can_leave_gaps
                && matches!(timeout(VISIBILITY_CHECK_INTERVAL * 4, self.wait_until_visible()).await, Ok(Ok(())))
            {
                progress.set_visible(&self.control).await?;
            }
        } else if !progress.is_visible() {
            self.report_wait(self.wait_until_visible(), reader.pid()).await??;
            progress.set_visible(&self.control).await?;
        }
        wait_for_previous_relay(plan, quiet_until).await;
        Ok((progress, snapshots))
    }

    async fn replace_slot(&self, plan: &RecoveryPlan, reader: &mut TableReader) -> Fallible<(Progress, Snapshots)> {
        let name = &self.outbox.postgres.slot;
        let pid = reader.pid();
        self.drop_slot(plan).await?;
        if let Some(before) = self.lockable_storage(plan).await? {
            reader.begin().await.map_err(replication_failed)?;
            match self.report_wait(reader.create_slot(name), pid).await? {
                Ok(lsn) => {
                    let progress = self.begin_progress(plan, lsn, None).await?;
                    return Ok((progress, self.lock_all(plan, &before, reader).await?));
                }
                // Beside many savepoints or rollbacks, the slot's snapshot is "too large".
                Err(error) if error.sqlstate() == Some("40001") => reader.end().await.map_err(replication_failed)?,
                Err(error) => return Err(replication_failed(error)),
            }
        }
        let session = self.connector.sql(RECOVER).await?;
        let creation = slot::create(&session, plan.database.version, name, CREATION_TIMEOUT);
        let lsn = self.report_wait(creation, pid).await??;
        Ok((self.begin_progress(plan, lsn, None).await?, Snapshots::OfEachTable))
    }

    /// Returns the files of all tables, or `None` if one transaction should not lock so many.
    async fn lockable_storage(&self, plan: &RecoveryPlan) -> Fallible<Option<TableStorage>> {
        let tables = self.tables_left(plan, None);
        let mut storage = TableStorage::new();
        for files in query::pipelined(&tables, |rows| selection::storage(&self.control, rows.facts.oid)).await {
            storage.extend(files?);
        }
        Ok((tables.len() <= 1 || storage.len() <= SHARED_LOCKS_MAX).then_some(storage))
    }

    /// Locks the tables in the slot's snapshot. That snapshot is given up if a table was rewritten before its lock,
    /// because the table would look empty.
    async fn lock_all(
        &self,
        plan: &RecoveryPlan,
        before: &TableStorage,
        reader: &mut TableReader,
    ) -> Fallible<Snapshots> {
        for rows in self.tables_left(plan, None) {
            rows.lock(reader, self.limits_lock_waits()).await?;
        }
        if self.lockable_storage(plan).await?.is_some_and(|after| !selection::rewritten(before, &after)) {
            return Ok(Snapshots::OfTheSlot);
        }
        reader.end().await.map_err(replication_failed)?;
        Ok(Snapshots::OfEachTable)
    }

    /// Waits until every later snapshot shows all commits that precede the slot. A commit that waits for a standby is in
    /// the WAL before it is visible, and its id can be above a snapshot's `xmax`, so this takes a new id as the bound.
    pub(super) async fn wait_until_visible(&self) -> Fallible {
        let server = query::read(&self.control, "the open transactions");
        let bound: String = server.one("SELECT pg_current_xact_id()::text", &[]).await?;
        while !server.one::<bool>(statement!(recovery, has_ended), &[&bound]).await? {
            sleep(VISIBILITY_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports the open transactions for which `wait` waits, apart from that of the session `reader`.
    pub(super) async fn report_wait<T>(&self, wait: impl Future<Output = T>, reader: Option<i32>) -> Fallible<T> {
        let report = |line: String| {
            tracing::info!("{line}");
            if let Some(telemetry) = self.kind.relay() {
                let remedy = "the recovery continues when those transactions end, so end any that was left open";
                telemetry.set_state(State::Recovering, format!("the recovery is blocked: {line}"), remedy);
            }
        };
        wait_for_creation(&self.outbox.postgres.slot, wait, Some(&self.control), reader, CREATION_TIMEOUT, report).await
    }

    /// Returns the slot, if it exists, as soon as this or an interrupted recovery has released it.
    pub(super) async fn free_slot(&self, plan: &RecoveryPlan) -> Fallible<Option<SlotFacts>> {
        let was_read = plan.checkpoint.state == LastHolderState::Recovering || plan.only_copies.is_some();
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let existing = slot::facts(&self.control, &self.outbox.postgres.slot).await?;
            match require_free(existing.as_ref()) {
                Err(_) if was_read && Instant::now() < deadline => sleep(Duration::from_millis(200)).await,
                Err(in_use) => return Err(in_use.into()),
                Ok(()) => return Ok(existing),
            }
        }
    }

    /// Drops the lost or advanced slot, or the slot that an interrupted recovery created.
    async fn drop_slot(&self, plan: &RecoveryPlan) -> Fallible {
        let name = &self.outbox.postgres.slot;
        if self.free_slot(plan).await?.is_some() {
            match slot::drop(&self.control, name).await {
                // undefined_object is expected, because a slot disappears if its recovery is killed while creating it.
                Err(error) if error.sqlstate() != Some("42704") => return Err(error.into()),
                _ if self.kind.is_backfill() => {}
                _ => tracing::info!("slot {name}: dropped the old slot"),
            }
        }
        Ok(())
    }

    /// Watches the new slot, if there is one, and returns an error as soon as it becomes unusable.
    pub(super) async fn watch_slot(&self, consistent_point: Option<Lsn>) -> Fallible<Infallible> {
        let Some(consistent_point) = consistent_point else { return std::future::pending().await };
        loop {
            sleep(SLOT_CHECK_INTERVAL).await;
            self.check_slot(consistent_point).await?;
        }
    }

    pub(super) async fn check_slot(&self, consistent_point: Lsn) -> Fallible {
        let name = &self.outbox.postgres.slot;
        let slot = slot::facts(&self.control, name).await?;
        let fault = match slot.as_ref().map(|slot| (slot.lost(), slot.confirmed_flush_lsn)) {
            None => "dropped",
            Some((Some(why), _)) => &format!("invalidated by Postgres ({why}: {})", slot::invalidation_advice(why)),
            Some((None, lsn)) if lsn != Some(consistent_point) => "advanced or recreated by another process",
            Some(_) => return Ok(()),
        };
        try_again(format!("the new slot {name} was {fault} while rows were being published"))
    }
}

pub(super) async fn wait_for_previous_relay(plan: &RecoveryPlan, quiet_until: Instant) {
    if plan.checkpoint.state != LastHolderState::SignedOff && Instant::now() < quiet_until {
        tracing::info!(
            "waiting up to {} s for requests that the previous relay may have left in flight",
            ACQUISITION_DELAY.as_secs()
        );
        sleep_until(quiet_until).await;
    }
}
