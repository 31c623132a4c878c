//! Replaces librdkafka with the direct producer, or the reverse, as [`super::choice`] decides.
//!
//! A switch is an ordinary drain, so the new producer gets no record before all earlier ones are settled or held.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{KafkaSink, SinkPhase};
use crate::diagnosis::Diagnosis;
use crate::kafka::refusal::FailureCause;

/// Queueing must delay events for this long before a warning says that no switch is possible.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// librdkafka gets this time to deliver its queue. The rest is purged as soon as each busy broker has responded again.
const DRAIN_WITHIN: Duration = Duration::from_millis(100);
/// A switch is abandoned if a broker has prevented the purge for this long.
const ABANDON_AFTER: Duration = Duration::from_secs(2);
/// A broker that has acknowledged nothing for this long is *silent*. A drain would make all partitions wait for it.
const SILENT_AFTER: Duration = Duration::from_millis(1500);

impl KafkaSink {
    /// Returns the reason why the producer in use was chosen.
    pub fn producer_reason(&self) -> &Arc<str> {
        self.producers.choice.reason()
    }

    /// Returns advice while partitions keep waiting for librdkafka's connections, and no switch is possible.
    pub fn connection_shortage(&self, now: Instant) -> Option<Diagnosis> {
        let is_delayed = self.producers.queueing.has_delayed_events_for(WARN_AFTER, now);
        // A quota looks like queueing, but would limit either producer.
        if !is_delayed || self.brokers.is_throttled(now) || self.producers.choice.may_switch(now) {
            return None;
        }
        Some(Diagnosis::new(
            format!(
                "partitions keep waiting for a connection to their broker, which delays their events; walpost keeps \
                 librdkafka, because {}",
                self.producer_reason()
            ),
            "remove that obstacle and leave kafka.producer at \"auto\", so that the direct producer can take over",
        ))
    }

    /// Lets `wants_direct` decide the producer, because a simulated history is too short for measurements.
    #[cfg(feature = "simulation")]
    pub fn script_producer(&mut self, wants_direct: impl Fn(Instant) -> bool + Send + 'static) {
        self.scripted_producer = Some(Box::new(wants_direct));
    }

    /// Updates the choice, and begins a drain if it is not the producer in use.
    pub(super) fn follow_choice(&mut self, has_delivered: bool, now: Instant) {
        if matches!(self.mode, SinkPhase::Draining { .. }) {
            return self.limit_switch(now);
        }
        if !matches!(self.mode, SinkPhase::Producing { .. }) {
            return;
        }
        if has_delivered && self.producers.is_direct && self.producers.choice.is_on_trial() {
            let oldest = self.pending.in_flight().next().map_or(now, |(_, oldest)| oldest.sent_at);
            self.producers.choice.on_delivered_until(oldest);
        }
        let is_queueing = self.producers.queueing.is_queueing(self.pending.span());
        let needs_direct = is_queueing || self.producers.has_successor();
        #[cfg(feature = "simulation")]
        let needs_direct = self.follow_script(now).unwrap_or(needs_direct);
        if needs_direct && self.producers.choice.may_switch(now) && !self.has_silent_broker(now) {
            self.producers.connect_successor(&*self.client, now);
        } else {
            self.producers.close_successor();
        }
        let is_direct = self.producers.choice.is_direct();
        if is_direct == self.producers.is_direct || !self.producers.is_open() {
            return;
        }
        if injected_bug!(SwitchesWithoutADrain) {
            return self.restart_producer(now);
        }
        let reason = self.producer_reason();
        if is_direct {
            self.drain("switch", format!("the direct producer takes over, because {reason}"), false, now);
        } else {
            self.replace_producer("switch", format!("librdkafka takes over, because {reason}"), now);
        }
    }

    /// Ends the wait for librdkafka's queue. A purge cannot be undone, so this is the last moment to abandon the switch.
    fn limit_switch(&mut self, now: Instant) {
        let is_switching = self.producers.choice.is_direct() && !self.producers.is_direct;
        let has_silent_broker = self.has_silent_broker(now);
        let brokers = self.brokers.count();
        let SinkPhase::Draining { since, purge_at: purge_at @ None, .. } = &mut self.mode else { return };
        let drain_ends_at = *since + DRAIN_WITHIN;
        if !is_switching || now < drain_ends_at {
            return;
        }
        if !has_silent_broker && self.producers.turns.have_brokers_responded_since(drain_ends_at, brokers) {
            *purge_at = Some(now);
            return;
        }
        if now < *since + ABANDON_AFTER {
            return;
        }
        self.mode = SinkPhase::Producing { not_before: None };
        self.producers.choice.abandon_switch(now);
        self.producers.close_successor();
        tracing::info!("librdkafka continues, because {}", self.producer_reason());
    }

    fn has_silent_broker(&self, now: Instant) -> bool {
        self.producers.turns.broker_silent_since().is_some_and(|since| now >= since + SILENT_AFTER)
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
    /// producer for their form, so librdkafka repeats the record if that is `in_doubt`.
    pub(super) fn judge_failure(
        &mut self,
        ticket: usize,
        cause: FailureCause,
        in_doubt: bool,
        now: Instant,
    ) -> FailureCause {
        let is_rejection = !matches!(cause, FailureCause::Transient | FailureCause::NotAtFault);
        if is_rejection && !self.producers.is_direct {
            self.producers.choice.on_rejected_from_librdkafka(ticket);
        }
        if is_rejection && in_doubt {
            self.producers.choice.on_rejected_in_trial(ticket);
        } else if cause != FailureCause::Transient {
            return cause;
        }
        self.producers.on_own_failure("could not deliver a record", now);
        FailureCause::Transient
    }
}
