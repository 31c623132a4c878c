//! Reports the state of a session in the status and in the log.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::StreamPublisher;
use crate::catalog::slot::SlotFacts;
use crate::diagnosis::Diagnosis;
use crate::kafka::Ticket;
use crate::relay::condition::{self, OldestRecord, SessionFacts};
use crate::relay::read_state::ReadState;
use crate::relay::server_watch::ServerWatch;
use crate::status::{ConnectionStatus, SlotStatus, State, Target, Telemetry, WalStatus, human_bytes};

const RETAINED_WAL_WARNING_EVERY: Duration = Duration::from_secs(60);

/// Collects the facts from which the relay's state is derived, and warns while Postgres retains WAL for a blocked
/// relay.
#[derive(Default)]
pub(super) struct StateReporter {
    pub(super) slot: Option<Box<SlotFacts>>,
    /// Describes a transaction that the server failed to send in earlier sessions, until anything is confirmed.
    pub(super) unreadable: Option<Diagnosis>,
    /// Describes the tables that cannot join the publication, while the others are streamed.
    pub(super) tables: Option<(State, Diagnosis)>,
    /// The last error of the control connection, until it works again.
    pub(super) control_error: Option<String>,
    /// The record that has waited longest, and the time of the first report in which it was the oldest.
    oldest: Option<(Ticket, Instant, SystemTime)>,
    /// The time at which the retained WAL was last logged, and its size at that time.
    retained_wal: Option<(Instant, u64)>,
    /// Whether a non-transactional logical message has been logged.
    pub(super) warned_of_message: bool,
}

impl StateReporter {
    pub(super) fn report(
        &mut self,
        to: &Telemetry,
        publisher: &StreamPublisher,
        read_state: &ReadState,
        server: &ServerWatch,
    ) {
        let sink = publisher.sink();
        let tracker = publisher.tracker();
        let now = Instant::now();
        let oldest = sink.oldest().map(|record| {
            self.oldest.take_if(|(ticket, ..)| *ticket != record.ticket);
            let (_, began, since) = *self.oldest.get_or_insert_with(|| (record.ticket, now, SystemTime::now()));
            OldestRecord { record, lasts: now - began, since }
        });
        let (connected, error) = sink.connection();
        let pause = read_state.visibility.stall(now).or_else(|| self.unanswered_check(read_state, now));
        let own = condition::of(&SessionFacts {
            stopped: publisher.stopped(),
            draining: read_state.is_draining(),
            waiting: sink.waiting(),
            rows_wait: tracker.in_flight().0 > 0 && !injected_bug!(NeverSaysStalled),
            since_delivery: now - publisher.last_delivery(),
            oldest,
            under_min_isr: sink.under_min_isr().cloned(),
            kafka_error: error.clone(),
            kafka_throttled: sink.is_throttled(),
            kafka_connected: connected,
            behind: server.commit_time.filter(|_| !tracker.is_idle()).and_then(|at| server.clock.age(at, now)),
            quiet: read_state.quiet_until.is_some(),
            server: server.stall(now),
            unreadable: self.unreadable.as_ref().or(pause.as_ref()),
        });
        let of_tables = self.tables.clone().filter(|_| matches!(own.0, State::Streaming | State::CatchingUp));
        self.warn_of_retained_wal(own.0, now);
        let (state, Diagnosis { reason, remedy }) = of_tables.unwrap_or(own);
        to.connected(Target::Kafka, ConnectionStatus { connected: Some(connected), error: error.map(|it| it.reason) });
        if let Some(skew) = server.clock.skew_seconds(now) {
            to.metrics.clock_skew.set(skew);
        }
        let oldest = tracker.oldest_commit_time().and_then(|at| now.checked_sub(server.clock.age(at, now)?));
        to.oldest_unconfirmed(oldest.or(read_state.visibility.waiting_since()).or(read_state.checking_since));
        to.set_state(state, reason, remedy);
    }

    fn unanswered_check(&self, read_state: &ReadState, now: Instant) -> Option<Diagnosis> {
        read_state.checking_since.filter(|since| now - *since >= condition::STALLED_AFTER)?;
        let error = self.control_error.as_ref()?;
        Some(Diagnosis::new(
            format!("rows are waiting because the publication may have changed, and walpost cannot check it: {error}"),
            "let the relay's role connect to the primary and use walpost.checkpoint; walpost retries automatically",
        ))
    }

    /// Does not count `pause` as time that the oldest record has waited for Kafka.
    pub(super) fn discount(&mut self, pause: Duration, now: Instant) {
        if let Some((_, began, _)) = &mut self.oldest {
            *began = now.min(*began + pause);
        }
    }

    /// Logs how much WAL Postgres retains while nothing is confirmed, and the limit that applies to it.
    fn warn_of_retained_wal(&mut self, state: State, now: Instant) {
        let holding = matches!(state, State::Stalled | State::WaitingForTopic | State::Stopped);
        let Some(slot) = self.slot.as_ref().filter(|_| holding) else {
            self.retained_wal = None;
            return;
        };
        let retained = slot.retained_bytes().unwrap_or(0);
        let (warned_at, before) = *self.retained_wal.get_or_insert((now, retained));
        if now - warned_at < RETAINED_WAL_WARNING_EVERY {
            return;
        }
        self.retained_wal = Some((now, retained));
        let grown = retained.saturating_sub(before);
        let held = human_bytes(retained);
        let grown = human_bytes(grown);
        match slot.safe_wal_size {
            Some(left) => tracing::warn!(
                retained_wal_bytes = retained,
                safe_wal_bytes = left,
                "Postgres retains {held} of WAL for the slot, an increase of {grown} in the last minute; after another \
                 {}, Postgres will invalidate the slot (max_slot_wal_keep_size)",
                human_bytes(u64::try_from(left).unwrap_or(0))
            ),
            None => tracing::warn!(
                retained_wal_bytes = retained,
                "Postgres retains {held} of WAL for the slot, an increase of {grown} in the last minute; the only \
                 limit is disk space (max_slot_wal_keep_size is -1)"
            ),
        }
    }
}

/// Copies the slot's facts into the status. `slot` is None if the slot does not exist.
pub fn show_slot(telemetry: &Telemetry, slot: Option<&SlotFacts>) {
    telemetry.update(|status| {
        let name = status.slot.name.take();
        status.lag_bytes = slot.and_then(SlotFacts::lag_bytes);
        status.slot = slot.map_or_else(SlotStatus::default, slot_status);
        status.slot.name = name;
    });
    if let Some(spilled) = slot.and_then(|slot| u64::try_from(slot.spill_bytes?).ok()) {
        telemetry.metrics.spilled(spilled);
    }
}

/// Converts a slot's facts to their form in the status.
pub fn slot_status(slot: &SlotFacts) -> SlotStatus {
    SlotStatus {
        name: Some(slot.name.clone()),
        active: Some(slot.active),
        wal_status: slot.wal_status.and_then(|status| WalStatus::from_postgres(status.as_str())),
        restart_lsn: slot.restart_lsn,
        confirmed_flush_lsn: slot.confirmed_flush_lsn,
        retained_wal_bytes: slot.retained_bytes(),
        safe_wal_bytes: slot.safe_wal_size,
    }
}
