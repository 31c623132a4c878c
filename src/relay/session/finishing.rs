//! Decides when a session has reached its goal, and when its [`Ending`] is complete.

use tokio::time::Instant;

use super::{DrainResult, Session, SessionEnd};
use crate::postgres::replication::stream::Transport;
use crate::relay::PATIENCE;
use crate::relay::ending::Ending;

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

    pub(super) fn finished(&mut self, now: Instant) -> Option<SessionEnd> {
        if self.server.is_shutting_down() {
            return Some(SessionEnd::ServerStopping("the server requests replies continuously".to_owned()));
        }
        let confirmable = self.confirmable();
        let confirmed = self.checkpoint_tracker.confirmed;
        let goal = self.read_state.goal;
        // A checkpoint that cannot be written must not keep the process running forever.
        let reached = if self.checkpoint_tracker.is_overdue(now) { confirmable } else { confirmed };
        let is_caught_up = goal.is_caught_up(reached) && !self.publisher.has_deferred();
        if is_caught_up && !self.read_state.is_draining() {
            self.begin_draining(now, "caught up");
        }
        let publisher = &self.publisher;
        let checkpointed = self.checkpoint_tracker.is_up_to_date(confirmable);
        let undelivered = publisher.tracker().in_flight().0;
        let is_settled =
            publisher.is_idle() && self.read_state.may_stop(publisher.parking().is_passed(self.stream.received()));
        // A transaction that cannot be read to its end keeps the publisher from becoming idle.
        let is_delivered =
            checkpointed && (publisher.is_idle() || self.read_state.next_row.is_some() && undelivered == 0);
        // Waiting does not help the rows behind a poison message.
        let is_stuck = checkpointed && publisher.has_stopped_fully();
        Some(match self.read_state.ending.take() {
            Some(Ending::ParkedFirst) => SessionEnd::ParkedFirst,
            Some(Ending::Fail { error, deadline }) if is_delivered || now >= deadline => {
                SessionEnd::Failed(error.into())
            }
            _ if is_stuck && goal.until.is_some() && !publisher.waits_for_deferred() => {
                SessionEnd::Stopped(publisher.stopped()?.clone())
            }
            _ if is_settled && goal.is_closed(confirmed) => SessionEnd::Closed,
            Some(Ending::Switch { request, deadline }) if is_delivered || now >= deadline => {
                SessionEnd::SwitchesProtocol(request)
            }
            Some(Ending::Drain { .. }) if is_settled && checkpointed => {
                SessionEnd::Drained(DrainResult { undelivered: 0, confirmed: true, stopped: false })
            }
            Some(Ending::Drain { deadline, may_read }) if is_stuck || is_delivered && !may_read || now >= deadline => {
                let stopped = publisher.stopped().is_some();
                SessionEnd::Drained(DrainResult { undelivered, confirmed: false, stopped })
            }
            None if goal.until.is_some()
                && undelivered > 0
                && now - publisher.last_delivery() > PATIENCE
                && !publisher.sink().connection().0 =>
            {
                SessionEnd::KafkaUnreachable
            }
            ending => {
                self.read_state.ending = ending;
                return None;
            }
        })
    }
}
