//! Decides from measurements how many producers the pool should have. This module does no I/O. See decision 12.

use std::time::Duration;

use tokio::time::Instant;

use super::Placement;
use crate::kafka::backoff;

/// The length of a sample.
const PERIOD: Duration = Duration::from_millis(200);
/// Below this number of records per second, the pool does not grow.
const RATE_MIN: f64 = 20.0;
/// A sample shows queueing if a record shares its connection with this many other partitions on average.
const COMPETITORS_MIN: f64 = 0.05;
/// The pool grows after this many consecutive samples with queueing, so that a single burst does not count.
const QUEUEING_SAMPLES: u32 = 3;
/// A backlog gets a producer for this many partitions, which is a connection for each on the smallest replicated cluster.
const BACKLOG_PARTITIONS: usize = 3;
/// A producer is closed if it has sent less than this fraction of the records during this time. The time is long, because
/// brokers keep state for each producer id for a day, and every burst would otherwise use new ids.
const SHARE_MIN: f64 = 0.002;
const SHARE_PERIOD: Duration = Duration::from_secs(600);
/// A throttled pool is halved at this interval.
const HALVE_EVERY: Duration = Duration::from_secs(1);
/// The additional connections may be the cause of a failure that occurs this soon after the pool has grown.
const PROBATION: Duration = Duration::from_secs(60);
const GROWTH_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));
/// A pool is too small if it cannot grow, and a record still waits behind this many other partitions. An
/// interruption that is shorter than the gap does not count.
const EXHAUSTED_COMPETITORS: f64 = 1.0;
const EXHAUSTED_GAP: Duration = Duration::from_secs(3);
/// A limit that the brokers have shown applies for this long.
const LIMIT_LASTS: Duration = Duration::from_secs(1800);

/// Enlarges the pool while requests queue, and closes producers that are hardly used.
pub(crate) struct PoolSizer {
    size: usize,
    max: usize,
    /// The size that the current backlog needs.
    backlog_size: usize,
    /// A lower maximum, and the time at which it ends.
    limit: Option<(usize, Instant)>,
    resized_at: Instant,
    sample: Sample,
    /// The number of consecutive samples that have shown queueing.
    queueing_samples: u32,
    /// The end of the probation, if the pool has grown recently.
    probation_ends: Option<Instant>,
    /// The number of consecutive probations that have ended in a failure or in throttling.
    failed_probations: u32,
    no_growth_before: Instant,
    /// The records that each member of the pool has sent since `resized_at`.
    shares: Vec<u64>,
    /// The first and the latest time of a period in which the pool was too small.
    exhausted: Option<(Instant, Instant)>,
}

/// The records that were sent since `start`, and the sum of their competitors.
struct Sample {
    start: Instant,
    sent: u64,
    competitors: u64,
}

impl Sample {
    fn starting_at(start: Instant) -> Sample {
        Sample { start, sent: 0, competitors: 0 }
    }

    /// Returns the mean number of other partitions that were busy on a record's connection, if it shows queueing.
    fn queueing(&self, now: Instant) -> Option<f64> {
        let mean = self.competitors as f64 / self.sent.max(1) as f64;
        let is_busy = self.sent as f64 >= RATE_MIN * (now - self.start).as_secs_f64();
        (is_busy && mean >= COMPETITORS_MIN).then_some(mean)
    }
}

impl PoolSizer {
    pub(crate) fn new(max: usize, now: Instant) -> PoolSizer {
        PoolSizer {
            size: 1,
            max,
            backlog_size: 1,
            limit: None,
            resized_at: now,
            sample: Sample::starting_at(now),
            queueing_samples: 0,
            probation_ends: None,
            failed_probations: 0,
            no_growth_before: now,
            shares: Vec::new(),
            exhausted: None,
        }
    }

    /// Counts a record. Without replicas, a broker answers too quickly for more connections to repay their cost.
    pub(crate) fn on_send(&mut self, placement: Placement, is_replicated: bool) {
        if let Some(share) = self.shares.get_mut(placement.member) {
            *share += 1;
        }
        self.sample.sent += 1;
        self.sample.competitors += if is_replicated { placement.competitors as u64 } else { 0 };
    }

    /// Notes for how many partitions a backlog has records waiting.
    pub(crate) fn set_backlog(&mut self, partitions: usize) {
        self.backlog_size = 1 + partitions.div_ceil(BACKLOG_PARTITIONS);
    }

    /// Reduces the pool to `size` after a failure or throttling. If the pool has grown recently, that may be the cause,
    /// so it does not grow again for a while.
    pub(crate) fn shrink_to(&mut self, size: usize, now: Instant) {
        if self.probation_ends.take().is_some() {
            self.no_growth_before = now + backoff(GROWTH_BACKOFF, self.failed_probations);
            self.failed_probations = self.failed_probations.saturating_add(1);
        }
        self.set_size(size.max(1), now);
    }

    /// Keeps the pool from growing beyond half of its size, and returns that limit.
    pub(crate) fn halve_limit(&mut self, now: Instant) -> usize {
        self.limit.insert(((self.size / 2).max(1), now + LIMIT_LASTS)).0
    }

    /// Returns the size that the pool should have. `active` is the number of producers that it uses now.
    pub(crate) fn size(&mut self, active: usize, is_throttled: bool, now: Instant) -> usize {
        if self.probation_ends.take_if(|end| now >= *end).is_some() {
            self.failed_probations = 0;
        }
        // During an outage, new producers would only fail, and delay the growth after it.
        if !is_throttled && self.sample.sent > 0 {
            self.grow(self.backlog_size, now);
        }
        if self.size > 1 && now >= self.resized_at + SHARE_PERIOD {
            self.drop_unused(now);
        } else if is_throttled && now >= self.resized_at + HALVE_EVERY {
            // A quota applies to all producers together, and throttling looks like queueing.
            self.shrink_to(self.size.div_ceil(2), now);
        } else if is_throttled || active != self.size {
            self.restart_sampling(now);
        } else if now >= self.sample.start + PERIOD {
            self.end_sample(now);
        }
        self.size
    }

    /// Whether partitions have kept waiting for connections for `duration`, although the pool has its largest size.
    pub(crate) fn is_exhausted(&self, duration: Duration, now: Instant) -> bool {
        self.exhausted.is_some_and(|(first, latest)| latest >= first + duration && now < latest + EXHAUSTED_GAP)
    }

    fn end_sample(&mut self, now: Instant) {
        let Some(competitors) = self.sample.queueing(now) else { return self.restart_sampling(now) };
        self.sample = Sample::starting_at(now);
        self.queueing_samples = self.queueing_samples.saturating_add(1);
        if self.size >= self.largest_size(now) && competitors >= EXHAUSTED_COMPETITORS {
            let ongoing = self.exhausted.filter(|(_, latest)| now < *latest + EXHAUSTED_GAP);
            self.exhausted = Some((ongoing.map_or(now, |(first, _)| first), now));
        }
        if self.queueing_samples >= QUEUEING_SAMPLES {
            // This is twice the size that would give each busy partition its own connection, because the number of busy
            // partitions fluctuates.
            self.grow((2.0 * self.size as f64 * (1.0 + competitors)).ceil() as usize, now);
        }
    }

    fn largest_size(&self, now: Instant) -> usize {
        self.limit.filter(|(_, ends)| now < *ends).map_or(self.max, |(limit, _)| limit)
    }

    fn grow(&mut self, wanted: usize, now: Instant) {
        let max = self.largest_size(now);
        if self.size < wanted.min(max) && now >= self.no_growth_before {
            self.probation_ends = Some(now + PROBATION);
            self.set_size(wanted.min(max), now);
        }
    }

    fn restart_sampling(&mut self, now: Instant) {
        self.sample = Sample::starting_at(now);
        self.queueing_samples = 0;
    }

    fn drop_unused(&mut self, now: Instant) {
        let total: u64 = self.shares.iter().sum();
        let used = self.shares.iter().filter(|share| **share as f64 > total as f64 * SHARE_MIN).count();
        self.set_size(used.max(1), now);
    }

    fn set_size(&mut self, size: usize, now: Instant) {
        if size != self.size {
            tracing::debug!(producers = size, before = self.size, "the pool of Kafka producers changes its size");
        }
        self.size = size;
        self.resized_at = now;
        self.shares = vec![0; size];
        self.restart_sampling(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load of one second.
    #[derive(Clone, Copy)]
    struct SimulatedLoad {
        records: u32,
        /// The number of partitions that are busy on one broker at any time.
        busy_partitions: usize,
        is_replicated: bool,
        is_throttled: bool,
    }

    const QUEUEING: SimulatedLoad =
        SimulatedLoad { records: 500, busy_partitions: 20, is_replicated: true, is_throttled: false };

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
        fn run(&mut self, seconds: u32, load: SimulatedLoad) -> Vec<usize> {
            let mut sizes = vec![self.sizer.size];
            for record in 0..seconds * load.records {
                let size = self.sizer.size;
                self.now += Duration::from_secs(1) / load.records;
                let member = record as usize % size.min(load.busy_partitions);
                let placement = Placement { generation: 1, member, competitors: (load.busy_partitions - 1) / size };
                self.sizer.on_send(placement, load.is_replicated);
                sizes.push(self.sizer.size(size, load.is_throttled, self.now));
            }
            sizes.dedup();
            sizes
        }
    }

    #[test]
    fn the_pool_grows_in_one_step_and_keeps_the_producers_that_it_uses() {
        assert_eq!(Fixture::new(16).run(700, SimulatedLoad { busy_partitions: 3, ..QUEUEING }), [1, 6, 3]);
        assert_eq!(Fixture::new(6).run(700, QUEUEING), [1, 6]);
        assert_eq!(Fixture::new(1).run(100, QUEUEING), [1]);
    }

    #[test]
    fn only_lasting_queueing_in_a_full_pool_counts_as_exhaustion() {
        let mut fixture = Fixture::new(8);
        let calm = SimulatedLoad { busy_partitions: 8, ..QUEUEING };
        for (seconds, load, is_exhausted) in [
            (60, calm, false),
            (8, QUEUEING, false),
            (4, calm, false),
            (8, QUEUEING, false),
            (4, QUEUEING, true),
            (4, calm, false),
        ] {
            fixture.run(seconds, load);
            assert_eq!(
                fixture.sizer.is_exhausted(Duration::from_secs(10), fixture.now),
                is_exhausted,
                "after {seconds} s"
            );
        }
    }

    #[test]
    fn the_pool_does_not_grow_without_replicas_traffic_or_queueing() {
        let loads = [
            SimulatedLoad { is_replicated: false, ..QUEUEING },
            SimulatedLoad { records: 15, ..QUEUEING },
            SimulatedLoad { busy_partitions: 1, ..QUEUEING },
        ];
        for load in loads {
            assert_eq!(Fixture::new(8).run(100, load), [1]);
        }
    }

    #[test]
    fn occasional_bursts_do_not_enlarge_the_pool() {
        let Fixture { mut sizer, mut now } = Fixture::new(8);
        for period in 0..100 {
            let records = if period % 5 < 2 { 1_000 } else { 0 };
            (0..records).for_each(|_| sizer.on_send(Placement { generation: 1, member: 0, competitors: 20 }, true));
            now += PERIOD;
            assert_eq!(sizer.size(1, false, now), 1);
        }
    }

    #[test]
    fn the_pool_shrinks_when_it_is_unused_quiet_or_throttled() {
        let loads: [(SimulatedLoad, &[usize]); 3] = [
            (SimulatedLoad { busy_partitions: 1, ..QUEUEING }, &[8, 1]),
            (SimulatedLoad { records: 1, busy_partitions: 1, ..QUEUEING }, &[8, 1]),
            (SimulatedLoad { is_throttled: true, ..QUEUEING }, &[8, 4, 2, 1]),
        ];
        for (load, sizes) in loads {
            let mut fixture = Fixture::new(8);
            fixture.run(10, QUEUEING);
            assert_eq!(fixture.run(1_300, load), sizes);
        }
    }

    #[test]
    fn repeated_bursts_use_the_same_producers() {
        let mut fixture = Fixture::new(8);
        assert_eq!(fixture.run(2, QUEUEING), [1, 8]);
        for _ in 0..10 {
            assert_eq!(fixture.run(300, SimulatedLoad { records: 1, busy_partitions: 1, ..QUEUEING }), [8]);
            assert_eq!(fixture.run(2, QUEUEING), [8]);
        }
    }

    #[test]
    fn failures_soon_after_growth_delay_it_for_longer_and_longer() {
        let mut fixture = Fixture::new(8);
        assert_eq!(fixture.run(1, QUEUEING), [1, 8]);
        for delay in [5, 10, 20] {
            fixture.sizer.shrink_to(1, fixture.now);
            assert_eq!(fixture.run(delay - 1, QUEUEING), [1]);
            assert_eq!(fixture.run(2, QUEUEING), [1, 8]);
        }
    }

    #[test]
    fn a_failure_long_after_growth_does_not_delay_it() {
        let mut fixture = Fixture::new(8);
        fixture.run(70, QUEUEING);
        fixture.sizer.shrink_to(1, fixture.now);
        assert_eq!(fixture.run(1, QUEUEING), [1, 8]);
    }
}
