//! Decides from measurements how many producers the pool should have. This module does no I/O. See decision 12.

use std::time::Duration;

use tokio::time::Instant;

use super::backoff;
use super::pool::Placement;

/// The length of a measurement.
const PERIOD: Duration = Duration::from_secs(1);
/// After the pool has changed, connections are made and partitions move. This time is not measured.
const SETTLING: Duration = Duration::from_millis(500);
/// A measurement of fewer records is discarded.
const RECORDS_MIN: u32 = 20;
/// The pool grows if a record shares its connection with this many other partitions on average, and loses this time.
const COMPETITORS_MIN: f64 = 0.1;
const QUEUE_TIME_MIN: Duration = Duration::from_millis(1);
/// A larger pool is kept if it improves the latency or the rate by this fraction.
const GAIN_MIN: f64 = 0.1;
const TRIAL_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));
/// A producer is closed if it has sent less than this fraction of the records during this time.
const SHARE_MIN: f64 = 0.02;
const SHARE_PERIOD: Duration = Duration::from_secs(30);

/// Doubles the pool while requests queue, undoes a step that gains nothing, and closes producers that are hardly used.
pub struct PoolSizer {
    size: usize,
    max: usize,
    sample: Sample,
    trial: Option<Trial>,
    failed_trials: u32,
    no_trial_before: Instant,
    /// The records that each member of the pool has sent since `shares_since`.
    shares: Vec<u64>,
    shares_since: Instant,
}

/// The counts of the current measurement, which may start in the future.
struct Sample {
    start: Instant,
    sent: u32,
    competitors: u64,
    delivered: u32,
    latency: Duration,
}

#[derive(Clone, Copy)]
struct Measurement {
    /// The mean time from sending a record to its acknowledgement, in seconds.
    latency: f64,
    records_per_second: f64,
    /// The mean number of other partitions that were busy on a record's connection.
    competitors: f64,
}

/// A step of growth that has not proved its worth yet.
struct Trial {
    previous_size: usize,
    before: Measurement,
}

impl Sample {
    fn starting_at(start: Instant) -> Sample {
        Sample { start, sent: 0, competitors: 0, delivered: 0, latency: Duration::ZERO }
    }

    fn measurement(&self, now: Instant) -> Option<Measurement> {
        (self.sent.min(self.delivered) >= RECORDS_MIN).then(|| Measurement {
            latency: self.latency.as_secs_f64() / f64::from(self.delivered),
            records_per_second: f64::from(self.delivered) / (now - self.start).as_secs_f64(),
            competitors: self.competitors as f64 / f64::from(self.sent),
        })
    }
}

impl Measurement {
    fn shows_queueing(&self) -> bool {
        let queue_time = self.latency * self.competitors / (self.competitors + 1.0);
        self.competitors >= COMPETITORS_MIN && queue_time >= QUEUE_TIME_MIN.as_secs_f64()
    }

    fn improves_on(&self, before: &Measurement) -> bool {
        self.latency <= before.latency * (1.0 - GAIN_MIN)
            || self.records_per_second >= before.records_per_second * (1.0 + GAIN_MIN)
    }
}

impl PoolSizer {
    pub fn new(max: usize, now: Instant) -> PoolSizer {
        PoolSizer {
            size: 1,
            max,
            sample: Sample::starting_at(now),
            trial: None,
            failed_trials: 0,
            no_trial_before: now,
            shares: Vec::new(),
            shares_since: now,
        }
    }

    /// Counts a record. Without replicas, a broker answers too quickly for more connections to repay their cost.
    pub fn on_send(&mut self, placement: Placement, is_replicated: bool, now: Instant) {
        if let Some(share) = self.shares.get_mut(placement.member) {
            *share += 1;
        }
        if now >= self.sample.start {
            self.sample.sent = self.sample.sent.saturating_add(1);
            self.sample.competitors += if is_replicated { placement.competitors as u64 } else { 0 };
        }
    }

    pub fn on_delivery(&mut self, latency: Duration, now: Instant) {
        if now >= self.sample.start {
            self.sample.delivered = self.sample.delivered.saturating_add(1);
            self.sample.latency += latency;
        }
    }

    /// The pool has been replaced by a single producer. If a trial was running, it may have been the cause.
    pub fn on_restart(&mut self, now: Instant) {
        self.abandon_trial(now);
        self.set_size(1, now);
    }

    /// Returns to the size before the current trial, and delays the next one.
    pub fn abandon_trial(&mut self, now: Instant) {
        if let Some(trial) = self.trial.take() {
            self.no_trial_before = now + backoff(TRIAL_BACKOFF, self.failed_trials);
            self.failed_trials = self.failed_trials.saturating_add(1);
            self.set_size(trial.previous_size, now);
        }
    }

    /// Returns the size that the pool should have. `active` is the number of producers that it uses now.
    pub fn size(&mut self, active: usize, is_throttled: bool, now: Instant) -> usize {
        if self.size > 1 && now >= self.shares_since + SHARE_PERIOD {
            self.drop_unused(now);
        } else if active != self.size {
            self.sample = Sample::starting_at(now + SETTLING);
        } else if now >= self.sample.start + PERIOD {
            let measurement = self.sample.measurement(now);
            self.sample = Sample::starting_at(now);
            if is_throttled {
                // A quota applies to all producers together, and throttling looks like queueing.
                self.trial = None;
                self.set_size(self.size.div_ceil(2), now);
            } else if let Some(measurement) = measurement {
                self.judge(measurement, now);
            }
        }
        self.size
    }

    fn judge(&mut self, measurement: Measurement, now: Instant) {
        if self.trial.as_ref().is_some_and(|trial| !measurement.improves_on(&trial.before)) {
            return self.abandon_trial(now);
        }
        if self.trial.take().is_some() {
            self.failed_trials = 0;
        }
        if self.size < self.max && now >= self.no_trial_before && measurement.shows_queueing() {
            self.trial = Some(Trial { previous_size: self.size, before: measurement });
            self.set_size((self.size * 2).min(self.max), now);
        }
    }

    fn drop_unused(&mut self, now: Instant) {
        if self.trial.is_some() {
            // The new producers have not started, or the traffic has been too low to judge them.
            return self.abandon_trial(now);
        }
        let total: u64 = self.shares.iter().sum();
        let used = self.shares.iter().filter(|share| **share as f64 > total as f64 * SHARE_MIN).count();
        self.set_size(used.max(1), now);
    }

    fn set_size(&mut self, size: usize, now: Instant) {
        if size != self.size {
            tracing::debug!(producers = size, before = self.size, "the pool of Kafka producers changes its size");
        }
        self.size = size;
        self.sample = Sample::starting_at(now + SETTLING);
        self.shares = vec![0; size];
        self.shares_since = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load of one second.
    #[derive(Clone, Copy)]
    struct Load {
        records: u32,
        competitors: usize,
        /// The latency in milliseconds for each size of the pool.
        latency: fn(usize) -> u64,
        is_replicated: bool,
        is_throttled: bool,
    }

    const QUEUEING: Load = Load {
        records: 500,
        competitors: 3,
        latency: |size| 80 / size as u64,
        is_replicated: true,
        is_throttled: false,
    };

    struct Fixture {
        sizer: PoolSizer,
        now: Instant,
    }

    impl Fixture {
        fn new(max: usize) -> Fixture {
            let now = Instant::now();
            Fixture { sizer: PoolSizer::new(max, now), now }
        }

        /// Returns the sizes that the pool has, without repetitions.
        fn run(&mut self, seconds: u32, load: Load) -> Vec<usize> {
            let mut sizes = vec![self.sizer.size];
            for record in 0..seconds * load.records {
                let size = self.sizer.size;
                self.now += Duration::from_secs(1) / load.records;
                let member = if load.competitors > 0 { record as usize % size } else { 0 };
                let placement = Placement { generation: 1, member, competitors: load.competitors };
                self.sizer.on_send(placement, load.is_replicated, self.now);
                self.sizer.on_delivery(Duration::from_millis((load.latency)(size)), self.now);
                sizes.push(self.sizer.size(size, load.is_throttled, self.now));
            }
            sizes.dedup();
            sizes
        }
    }

    #[test]
    fn the_pool_doubles_up_to_its_limit_while_that_helps() {
        assert_eq!(Fixture::new(6).run(100, QUEUEING), [1, 2, 4, 6]);
        assert_eq!(Fixture::new(1).run(100, QUEUEING), [1]);
    }

    #[test]
    fn the_pool_does_not_grow_without_replicas_traffic_or_queueing() {
        let loads = [
            Load { is_replicated: false, ..QUEUEING },
            Load { records: 10, ..QUEUEING },
            Load { competitors: 0, ..QUEUEING },
            Load { latency: |_| 1, ..QUEUEING },
        ];
        for load in loads {
            assert_eq!(Fixture::new(8).run(100, load), [1]);
        }
    }

    #[test]
    fn a_step_without_gain_is_undone_and_tried_less_and_less_often() {
        let mut fixture = Fixture::new(8);
        let useless = Load { latency: |_| 80, ..QUEUEING };
        assert_eq!(fixture.run(5, useless), [1, 2, 1]);
        fixture.run(400, useless);
        assert_eq!(fixture.run(300, useless), [1, 2, 1]);
    }

    #[test]
    fn the_pool_shrinks_when_it_is_unused_or_throttled() {
        let mut fixture = Fixture::new(8);
        fixture.run(10, QUEUEING);
        assert_eq!(fixture.run(70, Load { competitors: 0, ..QUEUEING }), [8, 1]);
        fixture.run(10, QUEUEING);
        assert_eq!(fixture.run(20, Load { is_throttled: true, ..QUEUEING }), [8, 4, 2, 1]);
    }

    #[test]
    fn a_restart_during_a_trial_delays_the_next_one() {
        let mut fixture = Fixture::new(8);
        assert_eq!(fixture.run(2, QUEUEING), [1, 2]);
        fixture.sizer.on_restart(fixture.now);
        assert_eq!(fixture.run(4, QUEUEING), [1]);
        assert_eq!(fixture.run(10, QUEUEING), [1, 2, 4, 8]);
    }
}
