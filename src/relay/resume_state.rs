//! The state that a relay carries from one session to the next. This module performs no I/O and reads no clock.

use tokio::time::Instant;

use crate::config::Settings;
use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::history::{HistoryCheck, HistoryMemory, ResumeFacts, ResumeVerdict, StreamProgress};
use crate::database::state::checkpoint::{Checkpoint, LastHolderState};
use crate::database::state::leader::ACQUISITION_DELAY;
use crate::stream::ack::DeliveredRows;
use crate::stream::session::SessionCarryover;
use crate::stream::session::protocol::{self, PgoutputMode};
use crate::units::Lsn;

/// Remembers how far this process has read and confirmed, on which history of the WAL, and which later rows it has
/// already delivered.
#[derive(Default)]
pub struct ResumeState {
    /// The name of this process in the checkpoint, by which it recognizes its own entry after a reconnect.
    holder: String,
    history: HistoryMemory,
    remembered: DeliveredRows,
    /// The time until which another holder of the slot may have requests in flight. It is kept if a session is
    /// interrupted before then.
    quiet_until: Option<Instant>,
    /// Whether the last session ended so that parked messages could be retried or discarded.
    parked_first: bool,
    /// See [`PgoutputMode::Fallback`].
    fallback_until: Option<Lsn>,
}

/// The facts that were established when the slot was acquired, before the relay signed on to the checkpoint.
pub struct AcquiredSlot<'a> {
    pub identity: &'a DatabaseIdentity,
    /// The checkpoint, if one exists.
    pub checkpoint: Option<&'a Checkpoint>,
    /// Whether the session continues the history of the previous one.
    pub same_history: bool,
    pub epoch: i64,
    /// The position that is already confirmed.
    pub confirmed: Lsn,
    pub now: Instant,
}

impl ResumeState {
    /// Creates the state of a new process. `holder` must be unique among all processes.
    pub fn new(holder: String) -> ResumeState {
        ResumeState { holder, ..ResumeState::default() }
    }

    pub fn holder(&self) -> &str {
        &self.holder
    }

    pub fn memory(&self) -> Option<&StreamProgress> {
        self.history.progress.as_ref()
    }

    /// Decides how to resume. See [`HistoryMemory::judge`].
    pub fn judge(&mut self, resume_facts: ResumeFacts<'_>) -> ResumeVerdict {
        let verdict = self.history.judge(resume_facts);
        // An LSN from another history of the WAL has no meaning in this one.
        let is_other_history = matches!(verdict, ResumeVerdict::NewEpoch { .. })
            || resume_facts.checkpoint.is_some_and(|checkpoint| Some(checkpoint.epoch) != self.epoch());
        self.fallback_until.take_if(|until| is_other_history || protocol::is_past(resume_facts.slot, *until));
        verdict
    }

    /// See [`HistoryMemory::rewound_epoch`].
    pub(crate) fn rewound_epoch(&self, now: &DatabaseIdentity, checkpoint: Option<&Checkpoint>) -> Option<i64> {
        self.history.rewound_epoch(now, checkpoint)
    }

    /// The epoch of the last session.
    pub fn epoch(&self) -> Option<i64> {
        self.history.epoch()
    }

    /// Returns the rows that the next session on the same history need not publish.
    pub fn remembered(&self) -> &DeliveredRows {
        &self.remembered
    }

    /// Returns what the next session compares its transactions with.
    pub fn history(&self) -> HistoryCheck {
        self.history.check
    }

    /// Returns the position at which a session on the same history resumes. It is ahead of the checkpoint if the
    /// checkpoint could not be written.
    pub fn confirmed(&self, recorded: Lsn) -> Lsn {
        self.memory().map_or(recorded, |memory| memory.confirmed.max(recorded))
    }

    /// Stores the result of a session. At most `most` delivered rows and transactions are remembered.
    pub fn keep(&mut self, left: SessionCarryover, most: usize) {
        self.parked_first = left.parked_first;
        self.history.check = left.history;
        if left.history_changed {
            self.history.on_changed();
        }
        self.fallback_until = left.fallback_until.or(self.fallback_until);
        if let Some(memory) = &mut self.history.progress {
            memory.confirmed = memory.confirmed.max(left.confirmed);
            memory.received = memory.received.max(left.received);
            memory.recorded = memory.recorded.max(left.recorded);
            if injected_bug!(StartsAhead) {
                memory.confirmed = memory.received;
            }
        }
        match left.remembered {
            Some(remembered) if !injected_bug!(RemembersNothing) => self.remembered.merge(remembered),
            _ => self.remembered = DeliveredRows::default(),
        }
        self.remembered.forget_below(left.confirmed);
        self.remembered.shorten(most);
    }

    /// Notes that the slot was acquired and that a session is about to begin.
    pub fn begin(&mut self, acquired: &AcquiredSlot<'_>) {
        if self.epoch() != Some(acquired.epoch) && !injected_bug!(RemembersAnotherHistory) {
            self.remembered = DeliveredRows::default();
        }
        let quiet = match acquired.checkpoint {
            None => false,
            Some(checkpoint) if checkpoint.state == LastHolderState::SignedOff => false,
            Some(checkpoint) => checkpoint.holder.as_ref().is_none_or(|holder| holder.as_str() != self.holder),
        };
        // This must be decided before signing on, which replaces the previous holder in the checkpoint.
        if quiet && !injected_bug!(TakesOverAtOnce) {
            self.quiet_until = Some(acquired.now + ACQUISITION_DELAY);
        } else if injected_bug!(ForgetsTheWaitOnReconnect) {
            self.quiet_until = None;
        }
        let before = self.memory().filter(|_| acquired.same_history);
        let received = before.map_or(acquired.confirmed, |memory| memory.received);
        let recorded = match acquired.checkpoint {
            Some(checkpoint) if acquired.same_history => checkpoint.confirmed_lsn,
            _ => acquired.confirmed,
        };
        let skipped_until =
            before.map_or(Lsn::INVALID, |memory| memory.skipped_until).max(self.remembered.parked_until);
        let (confirmed, identity) = (acquired.confirmed, acquired.identity.clone());
        self.history.enter(acquired.epoch, StreamProgress { confirmed, received, recorded, skipped_until, identity });
    }

    /// Returns the protocol for the next replication connection.
    pub fn protocol(&self, settings: &Settings) -> PgoutputMode {
        match self.fallback_until {
            _ if !settings.postgres.streaming => PgoutputMode::Plain,
            Some(until) => PgoutputMode::Fallback { until },
            None => PgoutputMode::Streaming,
        }
    }

    /// Returns whether parked messages must be retried before any new row is read.
    pub fn parked_first(&self) -> bool {
        self.parked_first
    }

    /// Returns the time before which nothing may be produced, if that is in the future.
    pub fn quiet_until(&self, now: Instant) -> Option<Instant> {
        self.quiet_until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::catalog::slot::{SlotFacts, WalStatus};

    fn identity(flush_lsn: u64) -> DatabaseIdentity {
        DatabaseIdentity {
            system_identifier: "7300000000000000001".into(),
            timeline: Some(1),
            flush_lsn: Lsn(flush_lsn),
            database: "app".into(),
            database_oid: 5,
        }
    }

    fn slot(at: u64) -> SlotFacts {
        SlotFacts {
            name: "walpost".into(),
            plugin: Some("pgoutput".into()),
            database: Some("app".into()),
            restart_lsn: Some(Lsn(at)),
            confirmed_flush_lsn: Some(Lsn(at)),
            wal_status: Some(WalStatus::Reserved),
            ..SlotFacts::default()
        }
    }

    fn checkpoint(epoch: i64, confirmed: u64) -> Checkpoint {
        Checkpoint {
            slot_name: "walpost".into(),
            relay_name: "orders".into(),
            system_identifier: "7300000000000000001".into(),
            timeline: 1,
            database_oid: 5,
            table_oid: 16_400,
            fingerprint: "same".into(),
            epoch,
            confirmed_lsn: Lsn(confirmed),
            holder: Some("us".to_owned().into()),
            age_seconds: 1.0,
            ..Checkpoint::default()
        }
    }

    fn judge(resume_state: &mut ResumeState, flush_lsn: u64, slot_at: u64, checkpoint: &Checkpoint) -> ResumeVerdict {
        resume_state.judge(ResumeFacts {
            relay: "orders",
            slot_name: "walpost",
            slot: Some(&slot(slot_at)),
            checkpoint: Some(checkpoint),
            identity: &identity(flush_lsn),
            memory: None,
            was_partitioned: false,
            fingerprint: Some("same"),
            kafka_cluster_id: None,
        })
    }

    /// Returns a state that has confirmed 0x500 and read up to 0x900 in epoch 7.
    fn streamed() -> ResumeState {
        let mut resume_state = ResumeState::new("us".into());
        let identity = identity(0x900);
        let checkpoint = checkpoint(7, 0x100);
        let confirmed = Lsn(0x100);
        let now = Instant::now();
        let same_history = true;
        resume_state.begin(&AcquiredSlot {
            identity: &identity,
            checkpoint: Some(&checkpoint),
            same_history,
            epoch: 7,
            confirmed,
            now,
        });
        let confirmed = Lsn(0x500);
        let received = Lsn(0x900);
        let recorded = Lsn(0x100);
        let remembered = Some(DeliveredRows::default());
        resume_state.keep(
            SessionCarryover {
                history: HistoryCheck::default(),
                history_changed: false,
                confirmed,
                received,
                recorded,
                remembered,
                progressed: true,
                parked_first: false,
                fallback_until: None,
                reservation: None,
            },
            10,
        );
        resume_state
    }

    #[test]
    fn a_confirmed_position_without_a_checkpoint_is_remembered() {
        let verdict = judge(&mut streamed(), 0x1000, 0x500, &checkpoint(7, 0x100));
        assert_eq!(verdict, ResumeVerdict::Resume { start_lsn: Lsn(0x500) });
    }

    #[test]
    fn a_position_of_another_epoch_is_forgotten() {
        // Another relay has begun an epoch on a server that lost WAL and has written more since.
        let verdict = judge(&mut streamed(), 0x2000, 0x200, &checkpoint(8, 0x300));
        assert_eq!(verdict, ResumeVerdict::Resume { start_lsn: Lsn(0x300) });
        let moved = judge(&mut streamed(), 0x2000, 0x400, &checkpoint(8, 0x300));
        assert!(matches!(moved, ResumeVerdict::Gap { .. }), "it does not hide that the slot was moved: {moved:?}");
    }

    #[test]
    fn a_checkpoint_of_an_older_epoch_indicates_an_older_copy_of_the_disk() {
        assert!(matches!(judge(&mut streamed(), 0x2000, 0x200, &checkpoint(6, 0x300)), ResumeVerdict::NewEpoch { .. }));
    }

    #[test]
    fn lost_wal_is_remembered_after_the_wal_has_grown_again() {
        let mut resume_state = streamed();
        assert!(matches!(
            judge(&mut resume_state, 0x600, 0x500, &checkpoint(7, 0x500)),
            ResumeVerdict::NewEpoch { .. }
        ));
        // Another process took the slot or the connection failed, and other clients have written WAL in the meantime.
        assert!(matches!(
            judge(&mut resume_state, 0x2000, 0x500, &checkpoint(7, 0x500)),
            ResumeVerdict::NewEpoch { .. }
        ));
        let begun = judge(&mut resume_state, 0x2000, 0x500, &checkpoint(8, 0x500));
        assert_eq!(begun, ResumeVerdict::Resume { start_lsn: Lsn(0x500) }, "in the new epoch it is whole");
    }
}
