//! Decides from measurements whether librdkafka or the direct producer publishes. This module does no I/O. See decision 17.
//!
//! With `kafka.producer = "auto"`, every process begins with librdkafka. The direct producer takes over when the pool no
//! longer suffices, and hands back when it fails or delivers less.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{ProducerKind, Settings, kafka};
use crate::kafka::backoff;

const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// A failure this soon after the switch suggests that the direct producer does not suit the cluster.
const TRIAL: Duration = Duration::from_secs(10);
const PAUSE_AFTER_FAILED_TRIAL: (Duration, Duration) = (Duration::from_secs(600), Duration::from_secs(6 * 3600));
/// A later failure is probably an outage, which would have affected librdkafka too.
const PAUSE_AFTER_LATER_FAILURE: Duration = Duration::from_secs(60);
/// The direct producer delivers less if it stays below this share of librdkafka's rate, while its records wait longer.
const SLOW_RATE: f64 = 0.8;
const SLOW_SAMPLES: u32 = 5;

/// The producer that should publish, and the reason for it.
pub(crate) struct ProducerChoice {
    state: ChoiceState,
    reason: Arc<str>,
    /// The number of consecutive trials that have failed.
    failed_trials: u32,
    sample: Sample,
    /// The result of the last complete sample.
    latest: Throughput,
}

enum ChoiceState {
    /// The settings allow only one producer.
    Fixed { is_direct: bool },
    /// `not_before` is the end of the pause after a failure of the direct producer.
    Librdkafka { not_before: Option<Instant> },
    /// `before` is what librdkafka delivered when it was replaced.
    Direct { since: Instant, before: Throughput, slow_samples: u32 },
}

#[derive(Clone, Copy, Default)]
struct Throughput {
    bytes_per_second: f64,
    mean_wait: Duration,
}

/// The deliveries since `start`.
struct Sample {
    start: Instant,
    records: u32,
    bytes: usize,
    waited: Duration,
}

impl Sample {
    fn starting_at(start: Instant) -> Sample {
        Sample { start, records: 0, bytes: 0, waited: Duration::ZERO }
    }

    fn throughput(&self, now: Instant) -> Throughput {
        Throughput {
            bytes_per_second: self.bytes as f64 / (now - self.start).as_secs_f64(),
            mean_wait: self.waited / self.records.max(1),
        }
    }
}

impl ProducerChoice {
    pub(crate) fn new(settings: &Settings, now: Instant) -> ProducerChoice {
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
        ProducerChoice {
            state,
            reason: reason.into(),
            failed_trials: 0,
            sample: Sample::starting_at(now),
            latest: Throughput::default(),
        }
    }

    pub(crate) fn is_direct(&self) -> bool {
        matches!(self.state, ChoiceState::Fixed { is_direct: true } | ChoiceState::Direct { .. })
    }

    pub(crate) fn reason(&self) -> &Arc<str> {
        &self.reason
    }

    /// Whether the direct producer may replace the pool now.
    pub(crate) fn may_switch(&self, now: Instant) -> bool {
        let ChoiceState::Librdkafka { not_before } = self.state else { return false };
        not_before.is_none_or(|at| now >= at)
    }

    /// Whether the direct producer has yet to show that it suits the cluster.
    pub(crate) fn is_on_trial(&self, now: Instant) -> bool {
        matches!(self.state, ChoiceState::Direct { since, .. } if now < since + TRIAL)
    }

    /// Chooses the direct producer, which has reached the cluster.
    pub(crate) fn switch_to_direct(&mut self, now: Instant) {
        self.state = ChoiceState::Direct { since: now, before: self.latest, slow_samples: 0 };
        self.reason = "partitions kept waiting for librdkafka, which sends a request for each".into();
        self.sample = Sample::starting_at(now);
    }

    /// Notes that the direct producer has failed or could not start, and chooses librdkafka if the settings allow that.
    pub(crate) fn on_direct_failure(&mut self, cause: &str, now: Instant) {
        let has_passed_trial = match self.state {
            ChoiceState::Fixed { .. } => return,
            ChoiceState::Librdkafka { .. } => false,
            ChoiceState::Direct { .. } => !self.is_on_trial(now),
        };
        let pause = if has_passed_trial {
            self.failed_trials = 0;
            PAUSE_AFTER_LATER_FAILURE
        } else {
            self.failed_trials = self.failed_trials.saturating_add(1);
            backoff(PAUSE_AFTER_FAILED_TRIAL, self.failed_trials - 1)
        };
        self.state = ChoiceState::Librdkafka { not_before: Some(now + pause) };
        self.reason = format!("the direct producer {cause}").into();
    }

    /// Ends the pause after a failure, because a simulated history is too short for it.
    #[cfg(feature = "simulation")]
    pub(crate) fn end_pause(&mut self) {
        if let ChoiceState::Librdkafka { not_before } = &mut self.state {
            *not_before = None;
        }
    }

    pub(crate) fn on_delivery(&mut self, bytes: usize, waited: Duration) {
        self.sample.records = self.sample.records.saturating_add(1);
        self.sample.bytes += bytes;
        self.sample.waited += waited;
    }

    /// Completes a sample if one is due, and chooses librdkafka if the direct producer keeps delivering less.
    pub(crate) fn measure(&mut self, is_throttled: bool, now: Instant) {
        if now < self.sample.start + SAMPLE_PERIOD {
            return;
        }
        self.latest = self.sample.throughput(now);
        self.sample = Sample::starting_at(now);
        let ChoiceState::Direct { before, slow_samples, .. } = &mut self.state else { return };
        // A lower load lowers the rate too, but no record then waits longer. A quota would limit either producer.
        let delivers_less = self.latest.bytes_per_second < before.bytes_per_second * SLOW_RATE;
        let waits_longer = self.latest.mean_wait > before.mean_wait;
        *slow_samples = if delivers_less && waits_longer && !is_throttled { *slow_samples + 1 } else { 0 };
        if *slow_samples >= SLOW_SAMPLES {
            self.on_direct_failure("delivered less than librdkafka", now);
        }
    }
}

const SELECTED: &str = "kafka.producer selects it";
const SUFFICES: &str = "it keeps up with the load";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    const MILLISECOND: Duration = Duration::from_millis(1);

    struct Fixture {
        choice: ProducerChoice,
        now: Instant,
    }

    impl Fixture {
        /// librdkafka has delivered 1,000 records per second after 80 ms, and has just been replaced.
        fn switched() -> Fixture {
            let now = Instant::now();
            let mut fixture = Fixture { choice: ProducerChoice::new(&Settings::default(), now), now };
            assert!(!fixture.choice.is_direct() && fixture.choice.may_switch(now));
            fixture.run(2, 1_000, 80, false);
            fixture.choice.switch_to_direct(fixture.now);
            fixture
        }

        fn run(&mut self, seconds: u32, rate: u32, wait_ms: u32, is_throttled: bool) {
            for _ in 0..seconds {
                (0..rate).for_each(|_| self.choice.on_delivery(400, MILLISECOND * wait_ms));
                self.now += SAMPLE_PERIOD;
                self.choice.measure(is_throttled, self.now);
            }
        }

        /// Returns the whole minutes until the next switch is allowed.
        fn pause(&self) -> u32 {
            let is_over = |minutes: &u32| self.choice.may_switch(self.now + Duration::from_secs(60) * *minutes);
            (0..1_000).find(is_over).expect("a limited pause")
        }
    }

    #[test]
    fn the_direct_producer_stays_unless_it_delivers_less_while_records_wait_longer() {
        for (rate, wait_ms, is_throttled, stays) in [
            (1_000, 7, false, true),
            (10, 7, false, true),
            (0, 0, false, true),
            (2_000, 500, false, true),
            (500, 500, true, true),
            (500, 500, false, false),
        ] {
            let mut fixture = Fixture::switched();
            fixture.run(SLOW_SAMPLES - 1, rate, wait_ms, is_throttled);
            assert!(fixture.choice.is_direct());
            fixture.run(1, rate, wait_ms, is_throttled);
            assert_eq!(fixture.choice.is_direct(), stays, "{rate} per second after {wait_ms} ms");
        }
    }

    #[test]
    fn failed_trials_lengthen_the_pause_and_an_outage_does_not() {
        let mut fixture = Fixture::switched();
        for (seconds, minutes) in [(1, 10), (1, 20), (30, 1), (1, 10)] {
            fixture.run(seconds, 1_000, 7, false);
            fixture.choice.on_direct_failure("has failed", fixture.now);
            assert!(!fixture.choice.is_direct());
            assert_eq!(fixture.pause(), minutes);
            fixture.choice.switch_to_direct(fixture.now);
        }
    }

    #[test]
    fn a_selected_producer_and_an_unsupported_property_rule_out_a_switch() {
        let now = Instant::now();
        for (producer, is_direct) in [(ProducerKind::Librdkafka, false), (ProducerKind::Direct, true)] {
            let mut settings = Settings::default();
            settings.kafka.producer = producer;
            let mut choice = ProducerChoice::new(&settings, now);
            choice.on_direct_failure("has failed", now);
            assert_eq!((choice.is_direct(), choice.may_switch(now + TRIAL * 10_000)), (is_direct, false));
        }
        let mut settings = Settings::default();
        settings.kafka.properties.insert("ssl.crl.location".to_owned(), Secret::new("revoked.pem"));
        let choice = ProducerChoice::new(&settings, now);
        assert!(!choice.may_switch(now) && choice.reason().contains("ssl.crl.location"));
    }
}
