//! Reports the state of a session in the status and in the log.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::StreamPublisher;
use super::pause::ReadPause;
use crate::database::catalog::slot::SlotFacts;
use crate::diagnosis::Diagnosis;
use crate::kafka::Ticket;
use crate::pgoutput::merge::{UpdateProblem, UpdateProblemKind};
use crate::status::WarningKind;
use crate::status::{ConnectionStatus, SlotStatus, State, Target, Telemetry, WalStatus, human_bytes};
use crate::stream::publisher::TOPIC_PATIENCE;
use crate::stream::session::condition::{self, OldestRecord, STALLED_AFTER, SessionFacts, UnreadCause};
use crate::stream::session::read_state::ReadState;
use crate::stream::session::server_watch::ServerWatch;
use crate::stream::session::unread_events::UnreadEvents;
use crate::units::Lsn;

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
    pub(super) unread: UnreadEvents,
    /// The latest progress of reading, and the time of the first report that found it.
    unchanged: Option<(ReadProgress, Instant)>,
}

/// How reading is progressing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadProgress {
    pub pause: Option<ReadPause>,
    pub received: Lsn,
    /// The time at which a row of a backlog last arrived.
    pub late_at: Option<Instant>,
}

impl ReadProgress {
    fn cause_of_unread_events(self, now: Instant) -> UnreadCause {
        if let Some(question) = self.pause.and_then(ReadPause::question) {
            return UnreadCause::Checks(question);
        }
        let rows_arrive = self.late_at.is_some_and(|at| now - at < STALLED_AFTER);
        match self.pause {
            Some(ReadPause::ParkedRetries | ReadPause::Stopped) => UnreadCause::ParkedRetries,
            None if !rows_arrive => UnreadCause::Decoding,
            _ => UnreadCause::Backlog,
        }
    }
}

impl StateReporter {
    pub(super) fn report(
        &mut self,
        to: &Telemetry,
        publisher: &StreamPublisher,
        read_state: &ReadState,
        server: &ServerWatch,
        reading: ReadProgress,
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
        let unanswered = self.unanswered_question(reading, now);
        let pause = read_state.visibility.stall(now).or(unanswered);
        let unread_since = self.unread.overdue_since(read_state.read_to, now);
        let awaited_topic = publisher.awaited_topic();
        let deferred_since = awaited_topic.as_ref().map(|topic| topic.since);
        let refusing = sink.refusing_topics(TOPIC_PATIENCE);
        to.wait_for_topics(refusing.iter().chain(&awaited_topic).map(|blocked| blocked.topic.clone()).collect());
        let since_delivery = now - publisher.last_delivery();
        // Under load, the window is often full for a moment.
        let is_full = matches!(reading.pause, Some(ReadPause::WindowFull | ReadPause::RecordPending));
        let own = condition::of(&SessionFacts {
            stopped: if publisher.waits_for_deferred() { None } else { publisher.stopped() },
            awaited_topic,
            draining: read_state.is_draining(),
            waiting: sink.waiting(),
            rows_wait: tracker.in_flight().0 > 0 && !injected_bug!(NeverSaysStalled),
            only_parking_waits: tracker.in_flight().0 == publisher.parking().uncommitted(),
            is_reading_blocked: publisher.stopped().is_some() || (is_full && since_delivery >= TOPIC_PATIENCE),
            since_delivery,
            oldest,
            under_min_isr: sink.under_min_isr().cloned(),
            kafka_error: error.clone(),
            kafka_throttled: sink.is_throttled(),
            kafka_connected: connected,
            behind: server.commit_time.filter(|_| !tracker.is_idle()).and_then(|at| server.clock.age(at, now)),
            quiet: read_state.quiet_until.is_some(),
            server: server.stall(now),
            unreadable: self.unreadable.as_ref().or(pause.as_ref()),
            unread: if unread_since.is_some() { Some(reading.cause_of_unread_events(now)) } else { None },
        });
        let of_tables = self.tables.clone().filter(|_| matches!(own.0, State::Streaming | State::CatchingUp));
        // Deferred messages retain no WAL.
        let waits_in_wal = deferred_since.is_none() || unread_since.is_some();
        let retains_wal =
            matches!(own.0, State::Stalled | State::Stopped) || (own.0 == State::WaitingForTopic && waits_in_wal);
        self.warn_of_retained_wal(retains_wal, now);
        let (state, Diagnosis { reason, remedy }) = of_tables.unwrap_or(own);
        to.connected(Target::Kafka, ConnectionStatus { connected: Some(connected), error: error.map(|it| it.reason) });
        if let Some(skew) = server.clock.skew_seconds(now) {
            to.metrics.clock_skew.set(skew);
        }
        let oldest = tracker.oldest_commit_time().and_then(|at| now.checked_sub(server.clock.age(at, now)?));
        let waits =
            [oldest, read_state.visibility.waiting_since(), read_state.checking_since, unread_since, deferred_since];
        to.oldest_unconfirmed(waits.into_iter().flatten().min());
        to.set_state(state, reason, remedy);
    }

    /// Describes a pause in which the relay has waited too long for the answer to one query.
    fn unanswered_question(&mut self, reading: ReadProgress, now: Instant) -> Option<Diagnosis> {
        let since = match self.unchanged {
            Some((before, since)) if before == reading => since,
            _ => now,
        };
        self.unchanged = Some((reading, since));
        let question = reading.pause?.question()?;
        if now - since < STALLED_AFTER {
            return None;
        }
        Some(match &self.control_error {
            Some(error) => Diagnosis::new(
                format!("rows are waiting because {question}, and walpost cannot check it: {error}"),
                "let the relay's role connect to the primary and use walpost.checkpoint; walpost retries automatically",
            ),
            None => Diagnosis::new(
                format!("rows are waiting because {question}, and Postgres has not answered walpost's check"),
                "look in pg_stat_activity for what the relay's sessions are waiting for; walpost retries automatically",
            ),
        })
    }

    /// Does not count `pause` as time that the oldest record has waited for Kafka.
    pub(super) fn discount(&mut self, pause: Duration, now: Instant) {
        if let Some((_, began, _)) = &mut self.oldest {
            *began = now.min(*began + pause);
        }
    }

    /// Logs how much WAL Postgres retains while nothing is confirmed, and the limit that applies to it.
    fn warn_of_retained_wal(&mut self, retains_wal: bool, now: Instant) {
        let (true, Some(slot)) = (retains_wal, &self.slot) else {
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

/// Each transaction whose record may be wrong is logged. A change of the shard may be routine, so it is logged only once.
pub(crate) fn show_update_problem(telemetry: &Telemetry, problem: &UpdateProblem) {
    let diagnosis = problem.diagnosis();
    if problem.kind == UpdateProblemKind::OtherShard {
        telemetry.warn(WarningKind::ChangedShard, &diagnosis);
    } else {
        telemetry.show_warning(WarningKind::UnmergedUpdate, &diagnosis);
        tracing::error!("{diagnosis}");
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
