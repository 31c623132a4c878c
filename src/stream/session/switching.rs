//! Decides when a session ends so that the relay can reconnect with the other protocol version.

use std::time::Duration;

use tokio::time::Instant;

use super::Session;
use crate::database::catalog::slot::SlotFacts;
use crate::postgres::replication::stream::Transport;
use crate::stream::session::ending::Ending;
use crate::stream::session::protocol::{self, FallbackCause, PgoutputMode, ProtocolSwitchRequest};

/// A switch waits this long for records in flight. The next session reads any that are still undelivered again.
const DELIVER_WITHIN: Duration = Duration::from_secs(5);
/// The return to streaming is not urgent, so it is postponed while an undelivered row is older than this.
pub(super) const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(1);

impl<S: Transport> Session<'_, S> {
    /// Stops reading, because the current streamed transaction cannot be held. No later frame may be read on this
    /// connection: it could lead to confirming that transaction without its rows.
    pub(super) fn fall_back(&mut self, cause: FallbackCause, now: Instant) {
        if injected_bug!(ReadsPastAFallback) && matches!(cause, FallbackCause::Decode(_)) {
            return;
        }
        tracing::info!(
            "walpost reconnects without streaming of uncommitted transactions (pgoutput protocol 1), and keeps \
             publishing that way until a large transaction has ended: {cause}"
        );
        self.telemetry.metrics.streamed("fallback");
        self.fallback_until = Some(self.stream.received().max(self.read_state.read_to));
        let request = ProtocolSwitchRequest::FallBack(cause);
        self.read_state.end(Ending::Switch { request, deadline: now + DELIVER_WITHIN });
    }

    /// Begins the return to streaming if the fallback is over and the relay has caught up.
    pub(super) fn resume_streaming_if_due(&mut self, slot: Option<&SlotFacts>, now: Instant) {
        let PgoutputMode::Fallback { until } = self.protocol else { return };
        let delay = self.publisher.tracker().oldest_commit_time().and_then(|at| self.server.clock.age(at, now));
        let is_caught_up = delay.is_none_or(|delay| delay < CAUGHT_UP_WITHIN)
            && self.late_at.is_none_or(|at| now - at >= CAUGHT_UP_WITHIN)
            && self.may_read();
        if is_caught_up
            && self.read_state.next_row.is_none()
            && !self.read_state.is_winding_down()
            && protocol::is_past(slot, until)
        {
            tracing::info!(
                "walpost reconnects with streaming of uncommitted transactions (pgoutput protocol 2), because the \
                 large transaction has ended"
            );
            self.read_state
                .end(Ending::Switch { request: ProtocolSwitchRequest::Resume, deadline: now + DELIVER_WITHIN });
        }
    }
}
