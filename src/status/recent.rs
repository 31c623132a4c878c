//! The recent history in the status: the lag, the publishing rate and the growth of the retained WAL. This module
//! computes rates and series from samples, and does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::health::Status;
use crate::units::{Lsn, utc};

/// How often a sample is taken.
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(5);

/// The number of samples that span an hour.
const SAMPLES_MAX: usize = 721;

/// The number of intervals over which the message rate is averaged. WAL grows less evenly, so its rate uses a minute.
const RATE_OVER: usize = 3;
const WAL_RATE_OVER: usize = 12;

/// The server advances `restart_lsn` about every 15 s, so in this many samples the WAL retained for a healthy relay
/// rises and falls.
const SAWTOOTH_SAMPLES: usize = 6;

/// While the relay is ready, growth within one WAL segment is only a change of the load.
const WAL_SEGMENT_BYTES: u64 = 16 << 20;

/// The maximum number of topics in the status.
const TOPICS_SHOWN: usize = 10;

/// The field `recent` of the status, which describes the last hour.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecentActivity {
    /// The rate of acknowledged records over the last 15 seconds.
    pub published_per_second: Option<f64>,
    /// The growth of the slot's retained WAL over the last minute, or 0 if it has not grown.
    pub retained_wal_bytes_per_second: Option<f64>,
    /// The time until `safe_wal_bytes` is used up at the current rate. It is null if the retained WAL is not growing
    /// steadily, or if there is no limit.
    pub safe_wal_seconds: Option<f64>,
    /// The median and the 99th percentile of the time from commit to acknowledgement in the last minute. Each is the
    /// upper bound of a bucket of the metric, or beyond 300 the worst delay. Null if nothing was published.
    pub latency_p50_seconds: Option<f64>,
    pub latency_p99_seconds: Option<f64>,
    /// The same for the time from the producer to the broker's acknowledgement.
    pub acknowledgement_p50_seconds: Option<f64>,
    pub acknowledgement_p99_seconds: Option<f64>,
    pub history: LagAndRateHistory,
    /// The number of topics that the relay has published to.
    pub topic_count: usize,
    /// At most ten topics: those that are waiting or have failures first, then those with the highest rates.
    pub topics: Vec<TopicStatus>,
    /// State changes, producer replacements, warnings and errors, with the newest first.
    pub events: Vec<EventStatus>,
}

/// Time series with one value per interval and the newest last. An unknown value is null.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LagAndRateHistory {
    pub interval_seconds: u64,
    pub lag_bytes: Vec<Option<u64>>,
    pub published_per_second: Vec<Option<f64>>,
    /// The number of events in flight or parked.
    pub waiting_events: Vec<Option<u64>>,
}

/// The message counts and the rate of one topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicStatus {
    pub name: String,
    /// The number of messages since startup.
    pub published: u64,
    pub published_per_second: Option<f64>,
    /// The number of messages that could not be sent in their current form.
    pub failed: u64,
    /// Whether the topic's events are waiting, because it does not exist or rejects every record.
    pub waiting: bool,
}

/// A state change or a notable log line.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventStatus {
    /// The time of the latest occurrence, such as `2026-11-30T22:41:05Z`.
    pub at: String,
    /// The time since the latest occurrence.
    pub age_seconds: u64,
    /// `info`, `warning` or `error`.
    pub level: String,
    pub text: String,
    /// The number of occurrences since the event entered the list.
    pub times: u64,
}

impl EventStatus {
    pub(super) fn new(at: SystemTime, level: &str, text: String, times: u64) -> EventStatus {
        let age_seconds = at.elapsed().unwrap_or_default().as_secs();
        EventStatus { at: utc(at), age_seconds, level: level.to_owned(), text, times }
    }
}

/// The values of the status at one point in time.
struct Sample {
    at: Instant,
    published: u64,
    waiting_events: Option<u64>,
    lag_bytes: Option<u64>,
    retained_wal_bytes: Option<u64>,
    safe_wal_bytes: Option<i64>,
    confirmed_lsn: Option<Lsn>,
    is_ready: bool,
    is_delayed: bool,
}

/// The samples of the last hour.
#[derive(Default)]
pub(super) struct Samples {
    samples: VecDeque<Sample>,
    /// The message counts of each topic at the last few samples.
    topics: VecDeque<(Instant, HashMap<String, u64>)>,
}

impl Samples {
    pub(super) fn add(&mut self, at: Instant, status: &Status, topics: HashMap<String, u64>) {
        // While Postgres is disconnected, the slot's figures are stale.
        let seen = status.postgres.connected == Some(true);
        self.samples.push_back(Sample {
            at,
            published: status.published.unwrap_or_default(),
            waiting_events: status.waiting_events(),
            lag_bytes: status.lag_bytes.filter(|_| seen),
            retained_wal_bytes: status.slot.retained_wal_bytes.filter(|_| seen),
            safe_wal_bytes: status.slot.safe_wal_bytes.filter(|_| seen),
            confirmed_lsn: status.slot.confirmed_flush_lsn,
            is_delayed: status.is_delayed(),
            is_ready: status.outbox_state().is_ready(),
        });
        self.topics.push_back((at, topics));
        while self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        while self.topics.len() > RATE_OVER + 1 {
            self.topics.pop_front();
        }
    }

    /// Computes the recent activity, except for its events. `topics` and `failed` hold the current numbers of published
    /// and failed messages for each topic, and `waiting` the topics that reject their records.
    pub(super) fn recent(
        &self,
        mut topics: HashMap<String, u64>,
        failed: &BTreeMap<String, u64>,
        waiting: &BTreeSet<String>,
    ) -> RecentActivity {
        for name in waiting {
            topics.entry(name.clone()).or_default();
        }
        let while_blocked = self.growth_while_blocked();
        let accumulates = while_blocked.is_some() || self.retained_wal_accumulates();
        let growth = while_blocked
            .or_else(|| self.rate(WAL_RATE_OVER, |sample| sample.retained_wal_bytes.map(|bytes| bytes as f64)));
        let left = self.samples.back().and_then(|sample| sample.safe_wal_bytes);
        RecentActivity {
            published_per_second: self.rate(RATE_OVER, |sample| Some(sample.published as f64)).map(at_least_zero),
            retained_wal_bytes_per_second: growth.map(at_least_zero),
            // The fall of `safe_wal_size` predicts nothing: it falls within each WAL segment, and then jumps back.
            safe_wal_seconds: growth
                .zip(left)
                .filter(|(growth, left)| *growth > 0.0 && *left > 0 && accumulates)
                .map(|(growth, left)| (left as f64 / growth).round()),
            latency_p50_seconds: None,
            latency_p99_seconds: None,
            acknowledgement_p50_seconds: None,
            acknowledgement_p99_seconds: None,
            history: self.history(),
            topic_count: topics.len(),
            topics: self.topics(topics, failed, waiting),
            events: Vec::new(),
        }
    }

    /// Returns the rate at which WAL has been written since the slot stopped advancing. All of that WAL is retained, so
    /// two samples are enough.
    fn growth_while_blocked(&self) -> Option<f64> {
        let last = self.samples.back().filter(|sample| sample.is_delayed)?;
        self.rate(WAL_RATE_OVER, |sample| {
            if sample.confirmed_lsn == last.confirmed_lsn { sample.lag_bytes.map(|bytes| bytes as f64) } else { None }
        })
    }

    /// Returns whether the lowest recent value of the retained WAL exceeds the highest value of up to two minutes ago.
    fn retained_wal_accumulates(&self) -> bool {
        let newest_first = self.samples.iter().rev().take(4 * SAWTOOTH_SAMPLES);
        let retained: Vec<u64> = newest_first.map_while(|sample| sample.retained_wal_bytes).collect();
        let Some((recent, earlier)) = retained.split_at_checked(SAWTOOTH_SAMPLES) else { return false };
        let Some(earliest) = earlier.last_chunk::<SAWTOOTH_SAMPLES>() else { return false };
        let floor = if self.samples.back().is_some_and(|sample| sample.is_ready) { WAL_SEGMENT_BYTES } else { 0 };
        recent.iter().min() > earliest.iter().max().max(Some(&floor))
    }

    /// Returns the growth per second of a value over the last `intervals`, or over as many as are available.
    fn rate(&self, intervals: usize, of: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        let last = self.samples.back()?;
        let first = self.samples.iter().rev().take(intervals + 1).take_while(|sample| of(sample).is_some()).last()?;
        per_second(of(last)? - of(first)?, last.at.saturating_duration_since(first.at))
    }

    fn history(&self) -> LagAndRateHistory {
        let pairs = || self.samples.iter().zip(self.samples.iter().skip(1));
        let rate = |(before, after): (&Sample, &Sample)| {
            let grown = after.published as f64 - before.published as f64;
            per_second(grown, after.at.saturating_duration_since(before.at)).map(at_least_zero)
        };
        LagAndRateHistory {
            interval_seconds: SAMPLE_EVERY.as_secs(),
            lag_bytes: pairs().map(|(_, after)| after.lag_bytes).collect(),
            published_per_second: pairs().map(rate).collect(),
            waiting_events: pairs().map(|(_, after)| after.waiting_events).collect(),
        }
    }

    fn topics(
        &self,
        topics: HashMap<String, u64>,
        failed: &BTreeMap<String, u64>,
        waiting: &BTreeSet<String>,
    ) -> Vec<TopicStatus> {
        let rate = |name: &str| {
            let (began, first) = self.topics.front()?;
            let (ended, last) = self.topics.back()?;
            let count = |counts: &HashMap<String, u64>| counts.get(name).copied().unwrap_or_default() as f64;
            per_second(count(last) - count(first), ended.saturating_duration_since(*began)).map(at_least_zero)
        };
        let unpublished = failed.keys().filter(|name| !topics.contains_key(*name)).map(|name| (name.clone(), 0));
        let mut all: Vec<TopicStatus> = unpublished
            .chain(topics.iter().map(|(name, published)| (name.clone(), *published)))
            .map(|(name, published)| TopicStatus {
                published,
                published_per_second: rate(&name),
                failed: failed.get(&name).copied().unwrap_or_default(),
                waiting: waiting.contains(&name),
                name,
            })
            .collect();
        let order = |topic: &TopicStatus| {
            let rate = topic.published_per_second.unwrap_or_default();
            (topic.waiting, topic.failed, (rate * 10.0) as u64, topic.published)
        };
        all.sort_by(|one, other| order(other).cmp(&order(one)).then_with(|| one.name.cmp(&other.name)));
        all.truncate(TOPICS_SHOWN);
        all
    }
}

/// Returns a rate rounded to one decimal, or `None` if no time has passed.
fn per_second(grown: f64, over: Duration) -> Option<f64> {
    (!over.is_zero()).then(|| (grown / over.as_secs_f64() * 10.0).round() / 10.0)
}

/// Clamps a rate, because the totals fall when the relay of a shard ends.
fn at_least_zero(rate: f64) -> f64 {
    rate.max(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{ConnectionStatus, State};

    fn status(published: u64, lag: u64, safe: Option<i64>) -> Status {
        let mut status = Status::of(State::Streaming);
        status.published = Some(published);
        status.lag_bytes = Some(lag);
        status.slot.retained_wal_bytes = Some(lag);
        status.slot.safe_wal_bytes = safe;
        status.postgres = ConnectionStatus::connected();
        status
    }

    fn topics<const N: usize>(counts: [(&str, u64); N]) -> HashMap<String, u64> {
        counts.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
    }

    #[test]
    fn rates_and_the_remaining_time_are_derived_from_the_samples() {
        let mut samples = Samples::default();
        let start = Instant::now();
        let nothing = samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new());
        assert_eq!((nothing.published_per_second, nothing.safe_wal_seconds), (None, None));
        for step in 0..30u64 {
            let at = start + SAMPLE_EVERY * u32::try_from(step).unwrap();
            let safe = 1_000_000 - 5_000 * i64::try_from(step).unwrap();
            let stalled = Status { state: State::Stalled, ..status(step * 50, step * 5_000, Some(safe)) };
            samples.add(at, &stalled, HashMap::new());
        }
        let recent = samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new());
        assert_eq!(recent.published_per_second, Some(10.0));
        assert_eq!(recent.retained_wal_bytes_per_second, Some(1_000.0));
        assert_eq!(recent.safe_wal_seconds, Some(855.0));
        assert_eq!(recent.history.published_per_second, [Some(10.0); 29]);
        assert_eq!(recent.history.lag_bytes.last(), Some(&Some(145_000)));
        // The headroom no longer shrinks, so nothing is predicted.
        for step in 30..60u32 {
            samples.add(start + SAMPLE_EVERY * step, &status(0, 0, Some(1 << 30)), HashMap::new());
        }
        let recent = samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new());
        assert_eq!((recent.safe_wal_seconds, recent.retained_wal_bytes_per_second), (None, Some(0.0)));
    }

    #[test]
    fn the_remaining_time_is_known_seconds_after_the_slot_has_stopped() {
        let mut samples = Samples::default();
        let start = Instant::now();
        let steps = [(State::Streaming, 1, 90_000), (State::Streaming, 2, 0), (State::Stalled, 2, 5_000)];
        for (step, (state, confirmed, lag)) in (0..).zip(steps) {
            let mut status = Status { state, ..status(0, lag, Some(600_000)) };
            status.slot.confirmed_flush_lsn = Some(Lsn(confirmed));
            samples.add(start + SAMPLE_EVERY * step, &status, HashMap::new());
        }
        assert_eq!(samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new()).safe_wal_seconds, Some(600.0));
    }

    /// Whether any time is predicted within an hour of streaming. The server is idle for `idle_steps`, and then writes
    /// `bytes_per_step`, of which the relay confirms `percent_confirmed`. `restart_lsn` advances in every fifth step.
    fn predicts(idle_steps: u64, bytes_per_step: u64, percent_confirmed: u64) -> bool {
        let mut samples = Samples::default();
        let start = Instant::now();
        let written = |step: u64| step.saturating_sub(idle_steps) * bytes_per_step;
        (0..720).any(|step| {
            let restart = written(step - step % 5) * percent_confirmed / 100;
            let safe = (64 << 30) + restart - restart % WAL_SEGMENT_BYTES - written(step);
            let status = status(0, written(step) - restart, i64::try_from(safe).ok());
            samples.add(start + SAMPLE_EVERY * u32::try_from(step).unwrap(), &status, HashMap::new());
            samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new()).safe_wal_seconds.is_some()
        })
    }

    #[test]
    fn the_sawtooth_of_a_healthy_relay_predicts_no_loss_of_the_slot() {
        assert!(!predicts(0, 35_000, 100));
        assert!(!predicts(30, 35_000, 100), "when the load begins");
        assert!(!predicts(30, 50 << 20, 100), "under a heavy load");
        assert!(predicts(0, 5 << 20, 50), "a relay that keeps falling behind");
    }

    #[test]
    fn only_the_last_hour_is_kept_and_missing_samples_are_gaps() {
        let mut samples = Samples::default();
        let start = Instant::now();
        for step in 0..900u32 {
            let mut status = status(0, 7, None);
            if step == 899 {
                status.postgres = ConnectionStatus::failed("gone");
            }
            samples.add(start + SAMPLE_EVERY * step, &status, HashMap::new());
        }
        let LagAndRateHistory { lag_bytes, .. } =
            samples.recent(HashMap::new(), &BTreeMap::new(), &BTreeSet::new()).history;
        assert_eq!((lag_bytes.len(), lag_bytes[718], lag_bytes[719]), (720, Some(7), None));
    }

    #[test]
    fn topics_that_fail_come_first_then_the_busiest() {
        let mut samples = Samples::default();
        let start = Instant::now();
        samples.add(start, &status(0, 0, None), topics([("busy", 0), ("calm", 900)]));
        let now = topics([("busy", 500), ("calm", 900)]);
        samples.add(start + SAMPLE_EVERY, &status(0, 0, None), now.clone());
        let recent = samples.recent(now, &BTreeMap::from([("broken".to_owned(), 2)]), &BTreeSet::new());
        let shown: Vec<_> = recent.topics.iter().map(|t| (t.name.as_str(), t.published_per_second, t.failed)).collect();
        assert_eq!(shown, [("broken", Some(0.0), 2), ("busy", Some(100.0), 0), ("calm", Some(0.0), 0)]);
        assert_eq!(recent.topic_count, 2);
    }
}
