//! Replaces librdkafka's pool with the direct producer, or the reverse, as [`super::choice`] decides.
//!
//! A switch is an ordinary drain, so the new producer gets no record before all earlier ones are settled or held.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{KafkaSink, SinkPhase};
use crate::diagnosis::Diagnosis;
use crate::kafka::refusal::FailureCause;

/// The pool must be exhausted for this long before a switch, and before a warning if no switch is possible.
const SWITCH_AFTER: Duration = Duration::from_secs(1);
const WARN_AFTER: Duration = Duration::from_secs(10);
/// No switch begins while a record has been in flight for longer, because all partitions would wait for its broker.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

impl KafkaSink {
    /// Returns the reason why the producer in use was chosen.
    pub fn producer_reason(&self) -> &Arc<str> {
        self.producers.choice.reason()
    }

    /// Returns advice while partitions keep waiting for librdkafka's connections, and no switch is possible.
    pub fn connection_shortage(&self, now: Instant) -> Option<Diagnosis> {
        if !self.producers.is_pool_exhausted(WARN_AFTER, now) || self.producers.choice.may_switch(now) {
            return None;
        }
        Some(Diagnosis::new(
            format!(
                "partitions keep waiting for a connection to their broker, which delays their events; walpost keeps \
                 librdkafka, because {}",
                self.producer_reason()
            ),
            "remove that obstacle and leave kafka.producer at \"auto\", so that the direct producer can take over; \
             otherwise, raise kafka.max_producers",
        ))
    }

    /// Lets `wants_direct` decide the producer, because a simulated history is too short for measurements.
    #[cfg(feature = "simulation")]
    pub fn script_producer(&mut self, wants_direct: impl Fn(Instant) -> bool + Send + 'static) {
        self.scripted_producer = Some(Box::new(wants_direct));
    }

    /// Updates the choice, and begins a drain if it is not the producer in use.
    pub(super) fn follow_choice(&mut self, now: Instant) {
        if !matches!(self.mode, SinkPhase::Producing { .. }) {
            return;
        }
        self.producers.choice.measure(self.brokers.is_throttled(now), now);
        if self.needs_direct_producer(now) && self.producers.choice.may_switch(now) {
            self.producers.probe_direct(&*self.client, now);
        } else {
            self.producers.close_probe();
        }
        let is_direct = self.producers.choice.is_direct();
        if is_direct == self.producers.is_direct || !self.producers.is_open() {
            return;
        }
        if injected_bug!(SwitchesWithoutADrain) {
            return self.restart_producer(now);
        }
        let next = if is_direct { "the direct producer" } else { "librdkafka" };
        self.replace_producer("switch", format!("{next} takes over, because {}", self.producer_reason()), now);
    }

    fn needs_direct_producer(&mut self, now: Instant) -> bool {
        let is_too_slow = self.producers.is_pool_exhausted(SWITCH_AFTER, now) || self.gathering.has_large_backlog();
        #[cfg(feature = "simulation")]
        let is_too_slow = self.follow_script(now).unwrap_or(is_too_slow);
        is_too_slow && self.pending.in_flight().next().is_none_or(|(_, oldest)| now < oldest.sent_at + ANSWERS_WITHIN)
    }

    #[cfg(feature = "simulation")]
    fn follow_script(&mut self, now: Instant) -> Option<bool> {
        let wants_direct = self.scripted_producer.as_ref()?(now);
        if wants_direct {
            self.producers.choice.end_pause();
        } else if self.producers.choice.is_direct() {
            self.producers.choice.on_direct_failure("is no longer wanted", now);
        }
        Some(wants_direct)
    }

    /// Notes the cause of a failed record, and returns the cause to act on. A cluster may reject the requests of the direct
    /// producer for their form, so librdkafka repeats every record that fails during the trial.
    pub(super) fn judge_failure(&mut self, cause: FailureCause, is_on_trial: bool, now: Instant) -> FailureCause {
        let is_producers_fault = cause == FailureCause::Transient || is_on_trial && cause != FailureCause::NotAtFault;
        if !is_producers_fault {
            return cause;
        }
        self.producers.on_own_failure("could not deliver a record", now);
        FailureCause::Transient
    }
}
