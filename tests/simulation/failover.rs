//! Simulates the events that take a slot away, and keeps the truth about them. From that truth, and never from the
//! relay's own rules, it decides when a relay must recover by itself and when it must not.

use tokio::time::Instant;
use walpost::config::AutoRecover;
use walpost::database::state::checkpoint::LastHolderState;
use walpost::database::state::recovery_note::RecoveryNote;
use walpost::postgres::HostList;
use walpost::units::Lsn;

use crate::log::RowId;
use crate::plan::PromotedSlot;
use crate::postgres::SlotCondition;
use crate::world::WorldState;

/// A relay gives up after this many recoveries without streaming in between.
const RECOVERIES_IN_A_ROW: u32 = 5;

/// A restored backup that the relays reach instead of the original database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredCopy {
    PointInTime,
    /// It differs from a promoted standby only in its address.
    OtherAddress,
}

/// What has really happened to the slot and the table.
#[derive(Default)]
pub struct Incidents {
    pub copy: Option<RestoredCopy>,
    /// A job has deleted all earlier rows from the table.
    pub deleted_before: RowId,
    /// Whether an event that nobody chose has happened since a relay last streamed.
    pub has_accident: bool,
    /// Whether somebody has dropped or moved the slot, or another event has left the same traces.
    pub looks_deliberate: bool,
    /// The recoveries of the whole run, and those since a relay last streamed or the server lost their count.
    pub recoveries: u32,
    pub recoveries_in_a_row: u32,
}

/// What users may expect of a relay that finds its slot unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation {
    Recovers,
    /// The reason follows the word "although".
    Waits(&'static str),
    /// The relay cannot know enough. If it recovers, it must still lose no row.
    Either,
}

impl WorldState {
    pub fn expectation(&self) -> Expectation {
        let WorldState { incidents, postgres, .. } = self;
        let mode = self.plan.failover.auto_recover;
        let is_changed =
            postgres.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.fingerprint != postgres.fingerprint());
        let obstacles = [
            (mode == AutoRecover::Never, "auto_recover is never"),
            (mode == AutoRecover::Safe && !incidents.has_accident, "it was dropped or moved on purpose"),
            (incidents.copy.is_some(), "the database is a restored copy"),
            (is_changed, "the publication has changed"),
            (!self.brokers_answer(Instant::now()), "Kafka is unreachable"),
            (incidents.recoveries_in_a_row >= RECOVERIES_IN_A_ROW, "its recoveries make no progress"),
        ];
        let is_in_doubt = postgres.note.is_none()
            || incidents.deleted_before > 0
            || incidents.recoveries >= RECOVERIES_IN_A_ROW
            || mode == AutoRecover::Safe && incidents.looks_deliberate;
        match obstacles.into_iter().find(|(applies, _)| *applies) {
            Some((_, reason)) => Expectation::Waits(reason),
            None if is_in_doubt => Expectation::Either,
            None => Expectation::Recovers,
        }
    }

    /// Returns the hosts with which the relays are configured.
    pub fn hosts(&self) -> HostList {
        let host = if self.incidents.copy == Some(RestoredCopy::OtherAddress) { "copy" } else { "original" };
        HostList { names: vec![host.to_owned()], ..HostList::default() }
    }

    /// Writes the note with which a session in `epoch` begins.
    pub fn write_streaming_note(&mut self, epoch: i64) {
        self.write_note(RecoveryNote::streaming(self.hosts()));
        self.incidents.recoveries_in_a_row = 0;
        let checkpoint = self.postgres.checkpoint.as_ref();
        if checkpoint
            .is_some_and(|checkpoint| checkpoint.epoch == epoch && checkpoint.state != LastHolderState::Recovering)
        {
            self.incidents.has_accident &= self.postgres.slot != SlotCondition::Usable;
        }
    }

    /// Promotes a standby that has at least the WAL before `end`. The old primary's slot was at `slot_at`.
    pub fn promote(&mut self, end: Lsn, slot_at: Lsn) {
        let slot = self.plan.failover.promoted_slot;
        // With `synchronized_standby_slots`, a walsender sends only the WAL that the standby has.
        let sent = if slot == PromotedSlot::Synchronized { self.postgres.highest_sent.max(slot_at) } else { end };
        self.lose_log(end.max(sent).max(self.replicated_lsn()), true);
        self.note(|| format!("Postgres: a standby is promoted, and its slot is {slot:?}"));
        if self.postgres.checkpoint.is_none() || self.postgres.slot != SlotCondition::Usable {
            return;
        }
        match slot {
            PromotedSlot::Stale => {}
            PromotedSlot::Missing => self.lose_slot(SlotCondition::Missing),
            PromotedSlot::Synchronized => {
                self.postgres.place_slot(slot_at);
                self.postgres.is_synced = true;
            }
            PromotedSlot::Recreated => {
                if !self.is_log_held() {
                    self.write();
                }
                self.postgres.place_slot(self.log.end);
                self.postgres.moved = true;
            }
        }
    }

    /// Replaces the server with a backup that ends at `end`. A backup has no slots.
    pub fn restore(&mut self, end: Lsn) {
        self.lose_log(end, true);
        if self.postgres.checkpoint.is_some() {
            let copy = *self.rng.pick(&[RestoredCopy::PointInTime, RestoredCopy::OtherAddress]);
            self.note(|| format!("Postgres: is a restored copy: {copy:?}"));
            self.incidents.copy = Some(copy);
            self.lose_slot(SlotCondition::Missing);
        }
    }

    /// Invalidates or drops the slot, and ends its walsender. A slot without a checkpoint is spared, because only
    /// `walpost setup` could replace it.
    pub fn lose_slot(&mut self, condition: SlotCondition) {
        if self.postgres.checkpoint.is_none() || self.postgres.slot == SlotCondition::Missing {
            return;
        }
        self.note(|| format!("Postgres: the slot is {condition:?}"));
        self.relays.iter().filter_map(|relay| relay.walsender.as_ref()).for_each(|sender| sender.cut.notify_one());
        self.postgres.holder = None;
        self.postgres.slot = condition;
        self.incidents.has_accident |= condition == SlotCondition::Invalidated;
    }

    /// Deletes the oldest rows from the table, whether or not they were published.
    pub fn delete_rows(&mut self) {
        let before = self.rng.within(self.incidents.deleted_before as u64..=self.log.rows.len() as u64) as RowId;
        self.note(|| format!("a job deletes the rows before row {before}"));
        self.incidents.deleted_before = before;
    }
}
