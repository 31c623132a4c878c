//! The end of a session, in three steps. An [`Ending`] stops the reading while rows are still in flight. `finished`
//! decides when that is complete, and returns the [`SessionEnd`]. `hand_over` then releases the slot and the producer,
//! and returns the [`SessionCarryover`] for the next session.

use std::time::Duration;

use tokio::time::Instant;

use super::{Session, SessionError};
use crate::database::catalog::history::HistoryCheck;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::postgres::StreamError;
use crate::postgres::replication::protocol::StandbyStatusUpdate;
use crate::postgres::replication::stream::{Stream, Transport};
use crate::stream::ack::DeliveredRows;
use crate::stream::control::ControlConnection;
use crate::stream::session::protocol::ProtocolSwitchRequest;
use crate::units::Lsn;

/// With `--until-caught-up`, the relay waits this long for Kafka or for a slot that is in use.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The reason why a session is about to end. It delivers the rows that it has read until the deadline.
pub(super) enum Ending {
    /// The relay stops gracefully. If it `may_read`, it reads on until a stop causes no duplicates.
    Drain { deadline: Instant, may_read: bool },
    /// The relay reconnects with the other protocol version. A return to streaming begins only between transactions.
    Switch { request: ProtocolSwitchRequest, deadline: Instant },
    /// The server could not convert a row.
    Fail { error: StreamError, deadline: Instant },
    /// The parking limits were reached, and a new session can make space by retrying or discarding messages.
    ParkedFirst,
}

impl Ending {
    /// Combines two reasons. A graceful stop continues, but must not read past a frame that could not be handled.
    pub(super) fn then(self, next: Ending) -> Ending {
        use Ending::{Drain, ParkedFirst, Switch};
        match (self, next) {
            (ParkedFirst, _) | (_, ParkedFirst) => ParkedFirst,
            (Switch { request: ProtocolSwitchRequest::Resume, .. }, next) => next,
            (Drain { deadline, .. }, _) | (_, Drain { deadline, .. }) => Drain { deadline, may_read: false },
            (first, _) => first,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Ending::Drain { deadline, .. } | Ending::Switch { deadline, .. } | Ending::Fail { deadline, .. } => {
                Some(*deadline)
            }
            Ending::ParkedFirst => None,
        }
    }
}

/// Why a session ended.
#[derive(Debug)]
pub enum SessionEnd {
    /// The relay was asked to stop, or has caught up.
    Drained(DrainResult),
    Failed(SessionError),
    /// The server is shutting down, and the relay must not delay it.
    ServerStopping(String),
    /// The publication no longer matches the checkpoint.
    PublicationChanged(Diagnosis),
    /// A manual decision is required. This ends the session only with `--until-caught-up`.
    Stopped(Diagnosis),
    /// No broker has answered for too long. This also ends the session only with `--until-caught-up`.
    KafkaUnreachable,
    /// The parking limits were reached, and a retry or a discard may now make space.
    ParkedFirst,
    /// Other shards have taken over, and everything that this slot had to send is confirmed.
    Closed,
    /// The relay reconnects at once with the other protocol version.
    SwitchesProtocol(ProtocolSwitchRequest),
}

/// The outcome of a graceful stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainResult {
    /// The number of rows that Kafka did not acknowledge in time.
    pub undelivered: usize,
    /// Whether everything that was read is confirmed to Postgres, so that there will be no duplicates.
    pub confirmed: bool,
    /// Whether the relay had stopped at a row. That row is not counted in `undelivered`.
    pub stopped: bool,
    /// Whether parked messages are still waiting for their topic.
    pub has_deferred: bool,
}

/// The state that a session leaves to the next one.
pub struct SessionCarryover {
    pub confirmed: Lsn,
    /// The furthest WAL position that the server has reported, sent, or written on behalf of the relay.
    pub received: Lsn,
    /// The last position that is known to be recorded in the checkpoint.
    pub recorded: Lsn,
    /// The delivered rows that the next session may skip, or None if it must not skip any.
    pub remembered: Option<DeliveredRows>,
    pub history: HistoryCheck,
    /// Whether the session ended with [`SessionError::OtherHistory`].
    pub history_changed: bool,
    /// Whether the confirmed position has advanced.
    pub progressed: bool,
    /// Whether the session ended with [`SessionEnd::ParkedFirst`].
    pub parked_first: bool,
    /// Set if the session has fallen back to protocol version 1: see
    /// [`PgoutputMode::Fallback`](super::protocol::PgoutputMode::Fallback).
    pub fallback_until: Option<Lsn>,
    /// The connection that keeps standbys from taking the slot while the relay switches the protocol.
    pub reservation: Option<ControlConnection>,
}

impl<S: Transport> Session<'_, S> {
    pub(super) fn begin_draining(&mut self, now: Instant, why: &str) {
        let timeout = self.publisher.outbox().shutdown.timeout;
        tracing::info!(
            timeout_seconds = timeout.as_secs(),
            in_flight = self.publisher.tracker().in_flight().0,
            "{why}: walpost finishes reading the current transaction and delivers all rows"
        );
        self.read_state.end(Ending::Drain { deadline: now + timeout, may_read: true });
        self.report_state(now);
    }

    /// Returns how the session ends, if it must end now.
    pub(super) fn finished(&mut self, now: Instant) -> Option<SessionEnd> {
        if self.server.is_shutting_down() {
            return Some(SessionEnd::ServerStopping("the server requests replies continuously".to_owned()));
        }
        let confirmable = self.confirmable();
        if self.has_caught_up(confirmable, now) && !self.read_state.is_draining() {
            self.begin_draining(now, "caught up");
        }
        let progress = self.progress(confirmable);
        let is_complete = self.read_state.ending.as_ref().is_some_and(|ending| progress.completes(ending, now));
        let needs_new_session = matches!(self.read_state.ending, Some(Ending::ParkedFirst | Ending::Fail { .. }));
        if !(is_complete && needs_new_session)
            && let Some(end) = self.end_of_goal(progress, now)
        {
            return Some(end);
        }
        if !is_complete {
            return None;
        }
        Some(match self.read_state.ending.take()? {
            Ending::ParkedFirst => SessionEnd::ParkedFirst,
            Ending::Fail { error, .. } => SessionEnd::Failed(error.into()),
            Ending::Switch { request, .. } => SessionEnd::SwitchesProtocol(request),
            Ending::Drain { .. } => {
                let confirmed = progress.allows_clean_stop();
                SessionEnd::Drained(DrainResult {
                    undelivered: progress.undelivered,
                    confirmed,
                    stopped: !confirmed && self.publisher.stopped().is_some(),
                    has_deferred: self.publisher.has_deferred(),
                })
            }
        })
    }

    fn has_caught_up(&self, confirmable: Lsn, now: Instant) -> bool {
        // A checkpoint that cannot be written must not keep the process running forever.
        let reached =
            if self.checkpoint_tracker.is_overdue(now) { confirmable } else { self.checkpoint_tracker.confirmed };
        self.read_state.goal.is_caught_up(reached) && !self.publisher.has_deferred()
    }

    fn progress(&self, confirmable: Lsn) -> Progress {
        let publisher = &self.publisher;
        let (undelivered, _) = publisher.tracker().in_flight();
        let parked_passed = publisher.parking().is_passed(self.stream.received());
        // A transaction that cannot be read to its end keeps the publisher from becoming idle.
        let only_lacks_commit = !self.read_state.is_between_transactions() && undelivered == 0;
        Progress {
            undelivered,
            is_checkpointed: self.checkpoint_tracker.is_up_to_date(confirmable),
            is_delivered: publisher.is_idle() || only_lacks_commit,
            is_at_boundary: publisher.is_idle() && self.read_state.may_stop(parked_passed),
            has_stopped: publisher.has_stopped_fully(),
            waits_for_topics: self.read_state.is_draining() && publisher.only_refused_are_left(),
        }
    }

    /// Returns the end of a session whose slot is closed, or that cannot catch up as it was asked to.
    fn end_of_goal(&self, progress: Progress, now: Instant) -> Option<SessionEnd> {
        let (goal, publisher) = (self.read_state.goal, &self.publisher);
        let must_catch_up = goal.until.is_some();
        let needs_user = progress.is_stuck() && !publisher.waits_for_deferred();
        if must_catch_up && needs_user {
            return Some(SessionEnd::Stopped(publisher.stopped()?.clone()));
        }
        if progress.is_at_boundary && goal.is_closed(self.checkpoint_tracker.confirmed) {
            return Some(SessionEnd::Closed);
        }
        let needs_kafka = progress.undelivered > 0 || publisher.has_deferred();
        let has_waited_too_long = needs_kafka && now - publisher.last_delivery() > PATIENCE;
        if must_catch_up && has_waited_too_long && self.read_state.ending.is_none() {
            let (is_connected, _) = publisher.sink().connection();
            if !is_connected {
                return Some(SessionEnd::KafkaUnreachable);
            }
        }
        None
    }

    /// Releases the slot and the producer, and returns what the next session inherits.
    pub(super) async fn hand_over(self, end: &SessionEnd) -> SessionCarryover {
        let Session { telemetry, stream, control, read_state, mut history, publisher, checkpoint_tracker, .. } = self;
        history.advance(read_state.read_to);
        let (confirmed, recorded) = (checkpoint_tracker.confirmed, checkpoint_tracker.recorded);
        // Parked messages are in the server's WAL, too.
        let received = stream.received().max(publisher.parking().flushed);
        let mut remembered = read_state.remembered;
        remembered.parked_until = remembered.parked_until.max(publisher.parking().flushed);
        let is_in_doubt = end.puts_rows_in_doubt(remembered.parked_until > recorded);
        let mut reservation = None;
        match end.slot_handover() {
            SlotHandover::Close => {
                // The next holder must wait for requests in flight from both this relay and the previous holder.
                let waited = read_state.quiet_until.is_none() || injected_bug!(SignsOffForTheLastHolder);
                let is_quiet = publisher.sink().nothing_in_flight() && waited;
                let sign_off = is_quiet || injected_bug!(SignsOffEarly);
                close_gracefully(stream, confirmed, control, sign_off).await;
            }
            SlotHandover::Reserve => {
                reservation = control.reserve_slot().await;
                drop(stream);
            }
            SlotHandover::Drop => drop((stream, control)),
        }
        // The next session skips a row that is delivered now, so the row must be counted here.
        let delivered = publisher
            .release(|metrics, sink, topic, bytes| metrics.topic(topic, sink).published(1, bytes as u64))
            .await;
        telemetry.in_flight(0, 0);
        telemetry.oldest_unconfirmed(None);
        remembered.merge(delivered);
        remembered.forget_below(confirmed);
        SessionCarryover {
            confirmed,
            received,
            recorded,
            remembered: if is_in_doubt { None } else { Some(remembered) },
            history,
            history_changed: matches!(end, SessionEnd::Failed(SessionError::OtherHistory(_))),
            progressed: checkpoint_tracker.has_progressed(),
            parked_first: matches!(end, SessionEnd::ParkedFirst),
            fallback_until: self.fallback_until,
            reservation,
        }
    }
}

/// What has become of the rows that a session has read.
#[derive(Clone, Copy)]
struct Progress {
    undelivered: usize,
    /// Whether every position that may be confirmed has been.
    is_checkpointed: bool,
    /// Whether every row is settled.
    is_delivered: bool,
    /// Whether, in addition, the stream is at a position from which the next session repeats nothing.
    is_at_boundary: bool,
    /// Whether the publisher has stopped at a row, and has delivered all earlier ones.
    has_stopped: bool,
    /// Whether the session is draining, and only rows are left that their topics reject and that cannot be deferred.
    waits_for_topics: bool,
}

impl Progress {
    fn allows_clean_stop(self) -> bool {
        self.is_checkpointed && self.is_at_boundary
    }

    /// Waiting does not help the rows behind a poison message.
    fn is_stuck(self) -> bool {
        self.is_checkpointed && self.has_stopped
    }

    fn completes(self, ending: &Ending, now: Instant) -> bool {
        if ending.deadline().is_some_and(|deadline| now >= deadline) {
            return true;
        }
        let is_confirmed = self.is_checkpointed && self.is_delivered;
        let waits_in_vain = self.is_stuck() || (self.is_checkpointed && self.waits_for_topics);
        match ending {
            Ending::ParkedFirst => true,
            Ending::Fail { .. } | Ending::Switch { .. } => is_confirmed,
            Ending::Drain { may_read: true, .. } => self.allows_clean_stop() || waits_in_vain,
            Ending::Drain { may_read: false, .. } => is_confirmed || waits_in_vain,
        }
    }
}

/// How the slot is released.
enum SlotHandover {
    /// The stream is ended properly, and the relay signs off if nothing is in flight.
    Close,
    /// The relay reconnects at once, and keeps standbys from taking the slot until then.
    Reserve,
    /// The connections are dropped, and any relay may take the slot.
    Drop,
}

impl SessionEnd {
    fn slot_handover(&self) -> SlotHandover {
        match self {
            SessionEnd::Drained(_) | SessionEnd::Stopped(_) | SessionEnd::Closed => SlotHandover::Close,
            SessionEnd::SwitchesProtocol(_) | SessionEnd::Failed(SessionError::Outdated(_)) => SlotHandover::Reserve,
            SessionEnd::Failed(_)
            | SessionEnd::ServerStopping(_)
            | SessionEnd::PublicationChanged(_)
            | SessionEnd::KafkaUnreachable
            | SessionEnd::ParkedFirst => SlotHandover::Drop,
        }
    }

    /// Returns whether the next session must handle the settled rows again, instead of skipping them.
    fn puts_rows_in_doubt(&self, has_parked_since_checkpoint: bool) -> bool {
        match self {
            // The sink cannot tell which records Kafka has stored.
            SessionEnd::Failed(SessionError::Sink(_)) => true,
            // The server went away, and may return from a snapshot that lacks those parked messages.
            SessionEnd::ServerStopping(_)
            | SessionEnd::Failed(SessionError::Stream(_) | SessionError::WalsenderGone) => has_parked_since_checkpoint,
            SessionEnd::Failed(
                SessionError::Decode(_)
                | SessionError::CheckpointLost(_)
                | SessionError::Outdated(_)
                | SessionError::OtherHistory(_),
            )
            | SessionEnd::Drained(_)
            | SessionEnd::Stopped(_)
            | SessionEnd::Closed
            | SessionEnd::PublicationChanged(_)
            | SessionEnd::KafkaUnreachable
            | SessionEnd::ParkedFirst
            | SessionEnd::SwitchesProtocol(_) => false,
        }
    }
}

/// Sends a final confirmation and ends the stream, so that the slot is exactly at `confirmed` after the process exits.
async fn close_gracefully<S: Transport>(
    mut stream: Stream<S>,
    confirmed: Lsn,
    mut control: ControlConnection,
    sign_off: bool,
) {
    let closed = match stream.send_status(&StandbyStatusUpdate::new(stream.received(), confirmed)).await {
        Ok(()) => stream.finish().await,
        Err(error) => Err(error),
    };
    if let Err(error) = closed {
        tracing::warn!(
            error = error.text(),
            "the server did not confirm the end of the stream; some rows may be duplicated"
        );
    }
    if sign_off {
        control.sign_off().await;
    }
}
