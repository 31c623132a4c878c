//! Simulates the Postgres server: the slot, the row in `walpost.checkpoint`, restarts and failovers. Each status update
//! and each checkpoint is checked against the guarantees when it arrives.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use walpost::database::catalog::DatabaseIdentity;
use walpost::database::catalog::history::ResumeFacts;
use walpost::database::catalog::slot::{SlotFacts, SlotFlags, WalStatus};
use walpost::database::state::checkpoint::{Checkpoint, CheckpointOutcome, LastHolderState, ReplaceableCheckpoint};
use walpost::database::state::recovery_note::RecoveryNote;
use walpost::status;
use walpost::units::Lsn;

use crate::kafka::bootstrap::CLUSTER;
use crate::log::BEGINNING;
use crate::relay::NAME;
use crate::world::WorldState;

const SYSTEM: &str = "7300000000000000001";
const SLOT: &str = "walpost";
/// If the checkpoint cannot be written for this long, the relay may confirm without it so that WAL is not retained.
const CHECKPOINT_WITHIN: Duration = Duration::from_secs(30);
/// The amount of WAL that one checkpoint commit writes.
const CHECKPOINT_BYTES: u64 = 200;

/// Whether the slot exists and can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotCondition {
    Usable,
    Invalidated,
    Missing,
}

/// The simulated Postgres server, with its replication slot and walpost's checkpoint table.
pub struct SimulatedPostgres {
    pub timeline: u32,
    pub restarts: u32,
    /// The backend that is running a recovery.
    pub recovery_lock: Weak<u32>,
    pub slot: SlotCondition,
    /// Whether the slot was synchronized from an earlier primary.
    pub is_synced: bool,
    pub confirmed: Lsn,
    /// The value of `confirmed` that survives a crash.
    pub on_disk: Lsn,
    /// The connection that holds the slot.
    pub holder: Option<u64>,
    pub connections: u64,
    pub checkpoint: Option<Checkpoint>,
    pub note: Option<RecoveryNote>,
    /// The checkpoint and its note before each change, with the end of the WAL at that time.
    past: Vec<(Lsn, Option<Checkpoint>, Option<RecoveryNote>)>,
    /// The epoch of the checkpoint that was written last. Its session can outlive a loss of that checkpoint.
    written_epoch: u64,
    pub fingerprint: u32,
    /// The highest position that was sent to any session.
    pub highest_sent: Lsn,
    /// The position up to which a relay may confirm without a checkpoint.
    unrecorded: Lsn,
    /// The time at which a relay requested the checkpoint that is still pending.
    pub asked_at: Option<Instant>,
    /// All statements are blocked until this time.
    pub blocked_until: Instant,
    /// The state that a relay must report while it waits for an operator's decision.
    pub awaited_decision: Option<status::State>,
    /// The relays that have not inspected the server since it lost WAL. Nothing is written until they have, because
    /// they could not distinguish new WAL from the lost WAL.
    pub unaware: BTreeSet<u32>,
    /// Whether another program has advanced or recreated the slot.
    pub moved: bool,
    began: Instant,
}

impl SimulatedPostgres {
    pub fn new(now: Instant) -> SimulatedPostgres {
        SimulatedPostgres {
            timeline: 1,
            restarts: 0,
            recovery_lock: Weak::new(),
            slot: SlotCondition::Usable,
            is_synced: false,
            confirmed: BEGINNING,
            on_disk: BEGINNING,
            holder: None,
            connections: 0,
            checkpoint: None,
            note: None,
            past: Vec::new(),
            written_epoch: 0,
            fingerprint: 1,
            highest_sent: BEGINNING,
            unrecorded: Lsn::INVALID,
            asked_at: None,
            blocked_until: now,
            awaited_decision: None,
            unaware: BTreeSet::new(),
            moved: false,
            began: now,
        }
    }

    pub fn fingerprint(&self) -> String {
        format!("version {}", self.fingerprint)
    }

    pub fn epoch(&self) -> u64 {
        self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.epoch.unsigned_abs())
    }

    /// Returns whether the slot can legitimately be at `slot_at`, ahead of the checkpoint.
    pub fn may_be_a_gap(&self, slot_at: Lsn) -> bool {
        self.moved || self.unrecorded >= slot_at
    }

    pub fn next_epoch(&self) -> i64 {
        (1_750_000_000 + self.began.elapsed().as_secs()).max(self.epoch() + 1).cast_signed()
    }

    pub fn place_slot(&mut self, at: Lsn) {
        self.confirmed = at;
        self.on_disk = at;
    }

    pub fn end_connections(&mut self) {
        self.restarts += 1;
        self.recovery_lock = Weak::new();
    }
}

/// The facts that a relay reads from Postgres before it starts a session: the server's identity, the slot, the
/// checkpoint and the publication's fingerprint.
pub struct FactsReadAtSessionStart {
    pub identity: DatabaseIdentity,
    pub slot: Option<SlotFacts>,
    pub checkpoint: Option<Checkpoint>,
    pub fingerprint: String,
}

impl FactsReadAtSessionStart {
    pub fn is_slot_held(&self) -> bool {
        self.slot.as_ref().is_some_and(|slot| slot.active)
    }

    pub fn resume_facts(&self) -> ResumeFacts<'_> {
        ResumeFacts {
            relay: NAME,
            slot_name: SLOT,
            slot: self.slot.as_ref(),
            checkpoint: self.checkpoint.as_ref(),
            identity: &self.identity,
            memory: None,
            was_partitioned: false,
            fingerprint: Some(&self.fingerprint),
            kafka_cluster_id: Some(CLUSTER),
        }
    }
}

impl WorldState {
    /// Returns the server's identity and its current WAL position.
    pub fn identity(&self) -> DatabaseIdentity {
        DatabaseIdentity {
            system_identifier: SYSTEM.to_owned(),
            timeline: Some(self.postgres.timeline),
            flush_lsn: self.log.end,
            database: "app".to_owned(),
            database_oid: 5,
        }
    }

    pub fn look(&mut self, number: u32) -> FactsReadAtSessionStart {
        self.postgres.unaware.remove(&number);
        self.facts()
    }

    pub fn facts(&self) -> FactsReadAtSessionStart {
        let postgres = &self.postgres;
        FactsReadAtSessionStart {
            identity: self.identity(),
            slot: (postgres.slot != SlotCondition::Missing).then(|| self.slot()),
            checkpoint: postgres.checkpoint.clone(),
            fingerprint: postgres.fingerprint(),
        }
    }

    pub fn slot(&self) -> SlotFacts {
        let is_usable = self.postgres.slot == SlotCondition::Usable;
        SlotFacts {
            name: SLOT.to_owned(),
            plugin: Some("pgoutput".to_owned()),
            database: Some("app".to_owned()),
            active: self.postgres.holder.is_some(),
            restart_lsn: Some(self.restart_lsn()),
            confirmed_flush_lsn: Some(self.postgres.confirmed),
            wal_status: Some(if is_usable { WalStatus::Reserved } else { WalStatus::Lost }),
            flags: SlotFlags { synced: self.postgres.is_synced, ..SlotFlags::default() },
            current_lsn: Some(self.log.end),
            ..SlotFacts::default()
        }
    }

    /// Begins a new epoch at the slot's position or at `from`, whichever is later. Returns `None` if the checkpoint
    /// cannot be replaced.
    pub fn begin_epoch(&mut self, from: Lsn, replaces: ReplaceableCheckpoint) -> Option<Checkpoint> {
        let before = self.postgres.checkpoint.as_ref();
        if !replaces.allows(before.map(|before| before.epoch))
            || before.is_some_and(|before| before.state == LastHolderState::Recovering)
            || self.postgres.slot == SlotCondition::Missing
        {
            return None;
        }
        let checkpoint = Checkpoint {
            slot_name: SLOT.to_owned(),
            relay_name: NAME.to_owned(),
            system_identifier: SYSTEM.to_owned(),
            timeline: self.postgres.timeline,
            database_oid: 5,
            table_oid: 16_400,
            kafka_cluster_id: Some(CLUSTER.to_owned()),
            fingerprint: self.postgres.fingerprint().into(),
            epoch: self.postgres.next_epoch(),
            confirmed_lsn: self.postgres.confirmed.max(from),
            horizon: None,
            pending: None,
            state: LastHolderState::Streaming,
            age_seconds: 0.0,
            was_refused: false,
            holder: before.and_then(|before| before.holder.clone()),
        };
        if let Some(survivor) = before.filter(|before| before.timeline != checkpoint.timeline) {
            self.ledger.close(&self.log, survivor.confirmed_lsn, checkpoint.epoch.unsigned_abs());
        }
        self.note(|| format!("checkpoint: epoch {} begins at {}", checkpoint.epoch, checkpoint.confirmed_lsn));
        self.write_checkpoint(checkpoint.clone());
        Some(checkpoint)
    }

    /// Registers a relay as the checkpoint's holder, or removes it. Returns `None` if nothing was changed.
    pub fn sign(&mut self, epoch: i64, holder: &str, on: bool) -> Option<()> {
        let checkpoint = self.postgres.checkpoint.clone().filter(|checkpoint| checkpoint.epoch == epoch)?;
        if checkpoint.state == LastHolderState::Recovering || !on && checkpoint.holder != Some(holder.to_owned().into())
        {
            return None;
        }
        self.note(|| format!("checkpoint: {holder} signs {}", if on { "on" } else { "off" }));
        let process = holder.rsplit(' ').next().and_then(|number| number.parse().ok());
        let requests_in_flight = process.map_or(0, |process| self.requests_in_flight(process));
        if !on && requests_in_flight > 0 {
            self.violated(format!("{holder} signs off while {requests_in_flight} of its requests are in flight"));
        }
        if !on && process.is_some_and(|process| self.relays[process as usize].must_wait()) {
            self.violated(format!("{holder} signs off while requests of the slot's last holder may still arrive"));
        }
        let (state, holder) = match on {
            true => (LastHolderState::Streaming, Some(holder.to_owned().into())),
            false => (LastHolderState::SignedOff, None),
        };
        self.write_checkpoint(Checkpoint { state, holder, ..checkpoint });
        Some(())
    }

    /// Checks that the checkpoint belongs to this epoch and matches the publication.
    pub fn compare(&self, epoch: i64) -> CheckpointOutcome {
        let Some(checkpoint) = &self.postgres.checkpoint else { return CheckpointOutcome::Gone };
        let now = self.postgres.fingerprint();
        if checkpoint.epoch != epoch || checkpoint.state == LastHolderState::Recovering {
            return CheckpointOutcome::Superseded {
                epoch: checkpoint.epoch,
                state: checkpoint.state.as_str().to_owned(),
            };
        }
        if checkpoint.fingerprint != now {
            return CheckpointOutcome::FingerprintChanged { recorded: checkpoint.fingerprint.clone(), now };
        }
        CheckpointOutcome::Done
    }

    /// Writes a position to the checkpoint, as the real statement does.
    pub fn record(&mut self, lsn: Lsn, epoch: i64) -> CheckpointOutcome {
        let outcome = self.compare(epoch);
        let (CheckpointOutcome::Done, Some(checkpoint)) = (&outcome, self.postgres.checkpoint.clone()) else {
            return outcome;
        };
        if checkpoint.confirmed_lsn > lsn {
            return CheckpointOutcome::Behind { recorded: checkpoint.confirmed_lsn };
        }
        self.note(|| format!("checkpoint: {lsn}"));
        self.check_confirmed(lsn, "recorded");
        self.postgres.asked_at = None;
        self.write_checkpoint(Checkpoint { confirmed_lsn: lsn, ..checkpoint });
        CheckpointOutcome::Done
    }

    pub fn write_note(&mut self, note: RecoveryNote) {
        let Some(checkpoint) = self.postgres.checkpoint.clone() else { return };
        self.note(|| format!("checkpoint: {note:?}"));
        self.write_checkpoint(checkpoint);
        self.postgres.note = Some(note);
    }

    /// Replaces the checkpoint and keeps its previous version.
    pub fn write_checkpoint(&mut self, checkpoint: Checkpoint) {
        let postgres = &mut self.postgres;
        postgres.written_epoch = checkpoint.epoch.unsigned_abs();
        postgres.past.push((self.log.end, postgres.checkpoint.replace(checkpoint), postgres.note.clone()));
        if !self.is_log_held() {
            self.log.grow(CHECKPOINT_BYTES);
        }
    }

    /// Returns whether writes are suspended because a running relay has not yet noticed a loss of WAL.
    pub fn is_log_held(&self) -> bool {
        self.postgres.unaware.iter().any(|number| self.relays[*number as usize].alive)
    }

    /// Handles a standby status update. The server may discard the WAL before `flush`.
    pub fn status(&mut self, write: Lsn, flush: Lsn) {
        if flush > self.postgres.confirmed {
            self.note(|| format!("confirmed: {flush}"));
        }
        self.check_confirmed(flush, "confirmed");
        let late = self.postgres.asked_at.is_some_and(|at| at.elapsed() > CHECKPOINT_WITHIN);
        if late {
            self.incidents.looks_deliberate = true;
            self.postgres.unrecorded = self.postgres.unrecorded.max(flush);
        }
        let recorded = self.postgres.checkpoint.as_ref().map_or(Lsn::INVALID, |checkpoint| checkpoint.confirmed_lsn);
        if flush > recorded.max(self.postgres.unrecorded) {
            self.violated(format!("{flush} is confirmed, but the checkpoint is only at {recorded}"));
        }
        if write < flush {
            self.violated(format!("a status update confirms {flush} but has received only {write}"));
        }
        self.postgres.confirmed = self.postgres.confirmed.max(flush);
    }

    /// Checks that every row before `lsn` is settled, because the server will not send it again.
    pub fn check_confirmed(&mut self, lsn: Lsn, how: &str) {
        if let Some(row) = self.ledger.lost_by(&self.log, lsn) {
            let at = self.log.rows[row].commit_lsn;
            self.violated(format!("{lsn} is {how}, but row {row} of the transaction at {at} is not in Kafka"));
        }
        if lsn > self.postgres.highest_sent {
            let highest_sent = self.postgres.highest_sent;
            self.violated(format!("{lsn} is {how}, but the server has sent only up to {highest_sent}"));
        }
    }

    /// Reverts the slot to its position on disk, as a crash does, and as a restart can up to version 16.
    pub fn revert_slot(&mut self) {
        let postgres = &mut self.postgres;
        postgres.confirmed = postgres.on_disk;
        let to = postgres.confirmed;
        self.relays.iter_mut().for_each(|relay| relay.fell_back_for.clear());
        self.note(|| format!("Postgres: the slot reverts to {to}"));
    }

    /// Discards the WAL after `end`, and reverts the slot and the tables accordingly.
    pub fn lose_log(&mut self, end: Lsn, new_timeline: bool) {
        let epoch = self.postgres.written_epoch;
        self.note(|| format!("Postgres: the WAL after {end} is lost"));
        self.log.lose(end, epoch);
        self.revert_parked_table(end);
        self.ledger.lose();
        self.incidents.has_accident = true;
        self.incidents.recoveries_in_a_row = 0;
        let postgres = &mut self.postgres;
        postgres.timeline += u32::from(new_timeline);
        let was_recorded = postgres.checkpoint.as_ref().map_or(Lsn::INVALID, |checkpoint| checkpoint.confirmed_lsn);
        let mut most = postgres.on_disk.min(end);
        while let Some((_, before, note)) = postgres.past.pop_if(|(written_at, ..)| *written_at >= end) {
            if let (Some(first), None) = (&postgres.checkpoint, &before) {
                // Nothing was confirmed before the first checkpoint, so the slot is where that began.
                most = most.min(first.confirmed_lsn);
                postgres.slot = SlotCondition::Usable;
                self.incidents.copy = None;
            }
            postgres.checkpoint = before;
            postgres.note = note;
        }
        let recorded = postgres.checkpoint.as_ref().map_or(most, |checkpoint| checkpoint.confirmed_lsn);
        postgres.place_slot(most.min(recorded));
        postgres.highest_sent = postgres.highest_sent.min(end);
        // A surviving relay remembers a checkpoint that the server has lost.
        postgres.unrecorded = postgres.unrecorded.max(was_recorded).min(end);
        postgres.asked_at = None;
    }
}
