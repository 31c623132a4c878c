//! Decides when a session has reached its goal, and when its [`Ending`] is complete.

use std::time::Duration;

use tokio::time::Instant;

use super::{DrainResult, Session, SessionEnd};
use crate::postgres::replication::stream::Transport;
use crate::stream::session::ending::Ending;
use crate::units::Lsn;

/// With `--until-caught-up`, the relay waits this long for Kafka or for a slot that is in use.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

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
