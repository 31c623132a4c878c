//! Holds the choice between librdkafka and the direct producer. This module does no I/O. See decision 17.
//!
//! With `kafka.producer = "auto"`, every process begins with librdkafka. The direct producer takes over when records
//! queue, and hands back only after a failure.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{ProducerKind, Settings, kafka};

/// The direct producer has passed its trial when it has delivered all records that it got within this time.
const TRIAL: Duration = Duration::from_secs(10);
/// The pause before the next switch doubles with every failure, within these limits.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);
/// A failed trial suggests that the direct producer does not suit the cluster, so the pause is at least this long.
const PAUSE_AFTER_TRIAL_MIN: Duration = Duration::from_secs(600);
/// Earlier failures are forgotten once the direct producer has worked for this long.
const FORGET_AFTER: Duration = Duration::from_secs(3600);

const SELECTED: &str = "kafka.producer selects it";
const SUFFICES: &str = "it keeps up with the load";

/// The producer that should publish, and the reason for it.
pub(crate) struct ProducerChoice {
    state: ChoiceState,
    reason: Arc<str>,
    /// The pause that has followed the latest failure.
    pause: Duration,
    /// The tickets of the records whose rejection has ended the latest trial.
    rejected: Option<RangeInclusive<usize>>,
    /// Whether librdkafka has rejected such a record too, so that the direct producer's rejections can be believed.
    has_confirmed_rejection: bool,
}

enum ChoiceState {
    /// The settings allow only one producer.
    Fixed {
        is_direct: bool,
    },
    /// `not_before` is the end of the pause before the next switch.
    Librdkafka {
        not_before: Option<Instant>,
    },
    Direct {
        since: Instant,
        is_on_trial: bool,
    },
}

impl ProducerChoice {
    pub(crate) fn new(settings: &Settings) -> ProducerChoice {
        let unsupported = kafka::direct::refusals(&settings.kafka.properties).next();
        let (state, reason) = match (settings.kafka.producer, unsupported) {
            (ProducerKind::Direct, _) => (ChoiceState::Fixed { is_direct: true }, SELECTED.to_owned()),
            (ProducerKind::Librdkafka, _) => (ChoiceState::Fixed { is_direct: false }, SELECTED.to_owned()),
            (ProducerKind::Auto, Some((property, _))) => (
                ChoiceState::Fixed { is_direct: false },
                format!("the direct producer does not support the property {property}"),
            ),
            (ProducerKind::Auto, None) => (ChoiceState::Librdkafka { not_before: None }, SUFFICES.to_owned()),
        };
        let reason = reason.into();
        ProducerChoice { state, reason, pause: Duration::ZERO, rejected: None, has_confirmed_rejection: false }
    }

    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.state, ChoiceState::Fixed { is_direct: true } | ChoiceState::Direct { .. })
    }

    pub(crate) fn reason(&self) -> &Arc<str> {
        &self.reason
    }

    /// Whether the direct producer may replace librdkafka now.
    pub(crate) fn may_switch(&self, now: Instant) -> bool {
        let ChoiceState::Librdkafka { not_before } = self.state else { return false };
        not_before.is_none_or(|at| now >= at)
    }

    /// Whether the direct producer has yet to show that it suits the cluster.
    pub(crate) fn is_on_trial(&self) -> bool {
        matches!(self.state, ChoiceState::Direct { is_on_trial: true, .. })
    }

    /// Whether a rejection may be due to the form of the direct producer's requests, and not to the record.
    pub(crate) fn doubts_rejections(&self) -> bool {
        self.is_on_trial() && !self.has_confirmed_rejection
    }

    /// Chooses the direct producer, which has reached the cluster.
    pub(crate) fn switch_to_direct(&mut self, now: Instant) {
        self.state = ChoiceState::Direct { since: now, is_on_trial: true };
        self.reason = "records kept waiting for librdkafka, which sends a request for each partition".into();
        self.rejected = None;
    }

    /// Takes back a switch before the direct producer has had a record. That is not its failure.
    pub(crate) fn abandon_switch(&mut self, now: Instant) {
        self.state = ChoiceState::Librdkafka { not_before: Some(now + PAUSE_MIN) };
        self.reason = "a broker stopped responding during the switch to the direct producer".into();
    }

    /// Notes that the direct producer has delivered all records that it got before this time.
    pub(crate) fn on_delivered_until(&mut self, time: Instant) {
        if let ChoiceState::Direct { since, is_on_trial } = &mut self.state
            && time >= *since + TRIAL
        {
            *is_on_trial = false;
        }
    }

    /// Notes that the direct producer has failed or could not start, and chooses librdkafka if the settings allow that.
    pub(crate) fn on_direct_failure(&mut self, cause: &str, now: Instant) {
        let shortest = match self.state {
            ChoiceState::Fixed { .. } => return,
            ChoiceState::Librdkafka { .. } | ChoiceState::Direct { is_on_trial: true, .. } => PAUSE_AFTER_TRIAL_MIN,
            ChoiceState::Direct { since, is_on_trial: false } => {
                if now >= since + FORGET_AFTER {
                    self.pause = Duration::ZERO;
                }
                PAUSE_MIN
            }
        };
        self.pause = (self.pause * 2).clamp(shortest, PAUSE_MAX);
        self.state = ChoiceState::Librdkafka { not_before: Some(now + self.pause) };
        self.reason = format!("the direct producer {cause}").into();
    }

    /// Notes a record that a broker has rejected during the trial. They are noted in ticket order.
    pub(crate) fn on_rejected_in_trial(&mut self, ticket: usize) {
        let first = self.rejected.as_ref().map_or(ticket, |tickets| *tickets.start());
        self.rejected = Some(first..=ticket);
    }

    /// Notes that a broker has rejected a record from librdkafka. If the same record has ended the trial, the direct
    /// producer was not at fault.
    pub(crate) fn on_rejected_from_librdkafka(&mut self, ticket: usize) {
        if self.rejected.take_if(|tickets| tickets.contains(&ticket)).is_some() {
            self.has_confirmed_rejection = true;
            self.pause = Duration::ZERO;
            self.reason = SUFFICES.into();
            self.end_pause();
        }
    }

    /// Notes that the tickets start over.
    pub(crate) fn on_release(&mut self) {
        self.rejected = None;
    }

    pub(crate) fn end_pause(&mut self) {
        if let ChoiceState::Librdkafka { not_before } = &mut self.state {
            *not_before = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    /// Returns the whole seconds until the next switch is allowed.
    fn pause(choice: &ProducerChoice, now: Instant) -> u64 {
        (0..100_000).find(|seconds| choice.may_switch(now + Duration::from_secs(*seconds))).expect("a limited pause")
    }

    #[test]
    fn the_pause_grows_with_every_failure_and_only_delivered_records_pass_a_trial() {
        let (mut choice, mut now) = (ProducerChoice::new(&Settings::default()), Instant::now());
        assert!(!choice.is_direct() && choice.may_switch(now));
        for (lasts, delivered_until, expected) in
            [(30, 30, 15), (30, 30, 30), (30, 9, 600), (1, 1, 1_200), (30, 30, 2_400), (3_600, 3_600, 15)]
        {
            choice.switch_to_direct(now);
            choice.on_delivered_until(now + Duration::from_secs(delivered_until));
            now += Duration::from_secs(lasts);
            choice.on_direct_failure("has failed", now);
            assert_eq!((choice.is_direct(), pause(&choice, now)), (false, expected));
        }
    }

    #[test]
    fn a_record_that_librdkafka_cannot_deliver_either_is_no_failure() {
        let (mut choice, now) = (ProducerChoice::new(&Settings::default()), Instant::now());
        choice.switch_to_direct(now);
        assert!(choice.doubts_rejections());
        choice.on_rejected_in_trial(7);
        choice.on_direct_failure("could not deliver a record", now);
        choice.on_rejected_from_librdkafka(8);
        assert_eq!(pause(&choice, now), 600);
        choice.on_rejected_from_librdkafka(7);
        assert_eq!(pause(&choice, now), 0);
        choice.switch_to_direct(now);
        assert!(choice.is_on_trial() && !choice.doubts_rejections());
    }

    #[test]
    fn a_selected_producer_and_an_unsupported_property_rule_out_a_switch() {
        let now = Instant::now();
        for (producer, is_direct) in [(ProducerKind::Librdkafka, false), (ProducerKind::Direct, true)] {
            let mut settings = Settings::default();
            settings.kafka.producer = producer;
            let mut choice = ProducerChoice::new(&settings);
            choice.on_direct_failure("has failed", now);
            assert_eq!((choice.is_direct(), choice.may_switch(now + TRIAL * 10_000)), (is_direct, false));
        }
        let mut settings = Settings::default();
        settings.kafka.properties.insert("ssl.crl.location".to_owned(), Secret::new("revoked.pem"));
        let choice = ProducerChoice::new(&settings);
        assert!(!choice.may_switch(now) && choice.reason().contains("ssl.crl.location"));
    }
}
