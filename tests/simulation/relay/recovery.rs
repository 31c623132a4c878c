//! Follows the steps of an automatic recovery. The decisions are the real ones. The scan of the table is a model, which
//! writes directly to the ledger and parks nothing.

use std::time::Duration;

use tokio::time::Instant;
use walpost::database::catalog::checkpoint::{Checkpoint, HoldingCommand, LastHolderState};
use walpost::features::recovery::auto_recovery::{self, RecoveryRefusal, Surroundings};
use walpost::status::State as RelayState;
use walpost::units::Lsn;

use super::{ACQUISITION_WAIT, BLOCKED_EVERY, RelayProcess, STANDBY_EVERY};
use crate::failover::{Expectation, RestoredCopy};
use crate::ledger::StoredRecordOrigin;
use crate::log::{RowId, RowKind};
use crate::postgres::SlotCondition;
use crate::sql::SqlConnection;
use crate::world::WorldState;

const ROWS_PER_FETCH: usize = 8;

/// Why a recovery has not been completed.
enum Unfinished {
    Pending,
    Refused(RecoveryRefusal),
}

impl RelayProcess {
    /// Handles a slot that is in `state`, and returns the pause before the next start.
    pub(super) async fn recover(&self, state: RelayState) -> Duration {
        match self.attempt().await {
            Ok(()) => Duration::ZERO,
            Err(Unfinished::Pending) => {
                self.telemetry.set_state(RelayState::Recovering, "the recovery will be repeated", "");
                STANDBY_EVERY
            }
            Err(Unfinished::Refused(refusal)) => {
                let mut world = self.world.lock();
                world.note(|| format!("relay {}: does not recover, because {refusal}", self.number));
                world.postgres.awaited_decision = if refusal == RecoveryRefusal::NoKafka { None } else { Some(state) };
                self.telemetry.set_state(state, refusal.to_string(), "decide");
                BLOCKED_EVERY
            }
        }
    }

    async fn attempt(&self) -> Result<(), Unfinished> {
        let (number, mode) = (self.number, self.outbox.auto_recover);
        let sql = &SqlConnection::open(&self.world);
        if !sql.lock_recovery() {
            return Err(Unfinished::Pending);
        }
        let inspect = |it: &mut WorldState| {
            Some((it.facts(), it.postgres.note.clone(), it.hosts(), it.surroundings(), it.expectation()))
        };
        let (facts, note, hosts, surroundings, expectation) = self.step(sql, inspect).await?;
        let refuse = |refusal| {
            if expectation == Expectation::Recovers {
                self.world.lock().violated(format!("relay {number} waits needlessly, and claims that {refusal}"));
            }
            Unfinished::Refused(refusal)
        };
        let cause = auto_recovery::cause(&facts.resume_facts(), mode, note.as_ref(), &hosts).map_err(refuse)?;
        let (false, Some(cause), Some(note), Some(old)) = (facts.is_slot_held(), cause, note, facts.checkpoint) else {
            return Err(Unfinished::Pending);
        };
        surroundings.clone().check().map_err(refuse)?;
        self.step(sql, move |state| {
            state.count_recovery(number, expectation);
            state.write_note(note.with_attempt(cause));
            Some(())
        })
        .await?;
        self.telemetry.set_state(RelayState::Recovering, "rows are published from the table", "");
        let (epoch, from) = (old.epoch, old.confirmed_lsn);
        self.step(sql, move |state| state.begin_recovery(epoch, from)).await?;
        self.step(sql, |it| it.postgres.holder.is_none().then(|| it.lose_slot(SlotCondition::Missing))).await?;
        let (consistent_point, rows) = self.step(sql, move |state| Some(state.create_slot(from))).await?;
        if old.state != LastHolderState::SignedOff {
            self.world.pass(ACQUISITION_WAIT).await;
        }
        let missing_rows = self.step(sql, |state| Some(state.surroundings().missing_rows)).await?;
        Surroundings { missing_rows, ..surroundings }.check().map_err(Unfinished::Refused)?;
        for rows in rows.chunks(ROWS_PER_FETCH) {
            self.step(sql, |state| (!state.plan.failover.is_table_unreadable).then_some(())).await?;
            while !self.world.lock().brokers_answer(Instant::now()) {
                self.world.pass(STANDBY_EVERY).await;
            }
            self.world.lock().publish_from_table(number, rows);
        }
        self.step(sql, move |state| state.finish_recovery(consistent_point, facts.fingerprint)).await
    }

    /// Runs a statement that fails by returning `None`. The process may be killed while it waits for the response.
    async fn step<T: Send + 'static>(
        &self,
        sql: &SqlConnection,
        work: impl FnOnce(&mut WorldState) -> Option<T> + Send + 'static,
    ) -> Result<T, Unfinished> {
        self.maybe_fail().map_err(|_| Unfinished::Pending)?;
        {
            let mut state = self.world.lock();
            let rate = state.plan.failover.recovery_killed;
            if state.happens(rate) {
                state.relays[self.number as usize].kill_switch.kill_after(0);
            }
        }
        sql.run(work).await.flatten().ok_or(Unfinished::Pending)
    }
}

impl WorldState {
    fn surroundings(&self) -> Surroundings {
        let settled = self.postgres.checkpoint.as_ref().map_or(0, |checkpoint| self.log.from(checkpoint.confirmed_lsn));
        let last_row = self.log.transactions[..settled].iter().flat_map(|it| it.rows.clone()).next_back();
        let is_deleted = last_row.unwrap_or(0) < self.incidents.deleted_before;
        Surroundings {
            is_restored: self.incidents.copy == Some(RestoredCopy::PointInTime),
            missing_rows: is_deleted.then(|| "the last published row was deleted".to_owned()),
            has_kafka: self.brokers_answer(Instant::now()),
        }
    }

    fn count_recovery(&mut self, relay: u32, expectation: Expectation) {
        self.note(|| format!("relay {relay}: begins a recovery"));
        if let Expectation::Waits(reason) = expectation {
            self.violated(format!("relay {relay} replaces the slot, although {reason}"));
        }
        self.incidents.recoveries += 1;
        self.incidents.recoveries_in_a_row += 1;
        self.postgres.awaited_decision = None;
    }

    fn begin_recovery(&mut self, epoch: i64, from: Lsn) -> Option<()> {
        let old = self.postgres.checkpoint.clone().filter(|old| (old.epoch, old.confirmed_lsn) == (epoch, from))?;
        let holder = Some(HoldingCommand::Run.holder());
        self.write_checkpoint(Checkpoint { state: LastHolderState::Recovering, holder, ..old });
        Some(())
    }

    /// Returns the new slot's consistent point, and the rows in its snapshot that committed at or after `from`.
    fn create_slot(&mut self, from: Lsn) -> (Lsn, Vec<RowId>) {
        let end = self.log.end;
        self.note(|| format!("Postgres: the slot is created at {end}"));
        self.postgres.slot = SlotCondition::Usable;
        self.postgres.is_synced = false;
        self.postgres.place_slot(end);
        self.postgres.highest_sent = end;
        let rows = self.log.transactions[self.log.from(from)..].iter().flat_map(|it| it.rows.clone());
        let is_sent = |row: &RowId| *row >= self.incidents.deleted_before && self.log.rows[*row].kind == RowKind::Plain;
        (end, rows.filter(is_sent).collect())
    }

    fn publish_from_table(&mut self, process: u32, rows: &[RowId]) {
        self.note(|| format!("relay {process}: publishes rows {rows:?} from the table"));
        let by = StoredRecordOrigin { process, producer: u32::MAX, epoch: 0, streamed: false };
        if let Err(text) = rows.iter().try_for_each(|row| self.ledger.stored(&mut self.log, *row, by, true)) {
            self.violated(text);
        }
    }

    fn finish_recovery(&mut self, consistent_point: Lsn, fingerprint: String) -> Option<()> {
        let postgres = &self.postgres;
        let is_intact = postgres.slot == SlotCondition::Usable && postgres.confirmed == consistent_point;
        let old = postgres.checkpoint.clone().filter(|_| is_intact && postgres.fingerprint() == fingerprint)?;
        self.note(|| format!("checkpoint: the recovery ends at {consistent_point}"));
        self.check_confirmed(consistent_point, "the end of a recovery");
        self.write_checkpoint(Checkpoint {
            timeline: self.postgres.timeline,
            fingerprint: fingerprint.into(),
            epoch: self.postgres.next_epoch(),
            confirmed_lsn: consistent_point,
            state: LastHolderState::SignedOff,
            holder: None,
            ..old
        });
        Some(())
    }
}
