//! Follows the oldest record in flight while it is overdue, so that the deliveries of other partitions hide neither a
//! stuck partition nor the errors of its broker. This module does no I/O.
//!
//! The wait counts from the moment at which the record became the oldest, and only while its broker acknowledges nothing
//! else for its producer. A backlog that moves slowly therefore never counts as stuck.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::broker_watch::STALL_TIMEOUT_MAX;
use crate::diagnosis::Diagnosis;
use crate::kafka::mailbox::DeliveredReport;
use crate::kafka::metadata::LeaderReport;

/// The interval at which the records in flight are examined, and the age from which the oldest is overdue.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Leaders are looked up at the first interval while an election is likely, and then at the second.
const REFRESH_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
const ELECTION_WITHIN: Duration = Duration::from_secs(30);
/// A leader must answer this many probes in a row, so that the producer has had the time to reconnect by itself.
const ANSWERS_MIN: u32 = 2;
/// If a record becomes overdue this soon after a restart, the restart has not helped, and the limit doubles.
const RELAPSE_WITHIN: Duration = Duration::from_secs(60);

/// The oldest record in flight.
#[derive(Clone, Debug)]
pub(super) struct OverdueRecord {
    pub ticket: usize,
    pub generation: u32,
    pub partition: (Arc<str>, u32),
    /// The broker that acknowledged the partition's previous record.
    pub last_broker: Option<i32>,
}

/// The overdue record, if there is one, and the latest error of each broker.
pub(super) struct OverdueWatch {
    wait: Option<Wait>,
    errors: BTreeMap<i32, Diagnosis>,
    next_check: Instant,
    stall_timeout: Duration,
    /// The time of the latest restart, and the limit that caused it.
    restart: Option<(Instant, Duration)>,
}

/// What has happened since a record became overdue.
struct Wait {
    record: OverdueRecord,
    since: Instant,
    next_refresh: Instant,
    /// The time of the latest acknowledgement, by the producer's generation and the broker.
    acknowledged_at: BTreeMap<(u32, i32), Instant>,
    leader: Option<LeaderReport>,
    /// The number of consecutive probes that the leader has answered.
    answers: u32,
}

impl OverdueWatch {
    pub(super) fn new(stall_timeout: Duration, now: Instant) -> OverdueWatch {
        OverdueWatch { wait: None, errors: BTreeMap::new(), next_check: now, stall_timeout, restart: None }
    }

    /// Returns whether it is time for [`OverdueWatch::observe`].
    pub(super) fn start_check(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_check;
        if is_due {
            self.next_check = now + CHECK_EVERY;
        }
        is_due
    }

    pub(super) fn observe(&mut self, record: Option<OverdueRecord>, now: Instant) {
        let identity = |record: &OverdueRecord| (record.ticket, record.generation);
        if record.as_ref().map(identity) == self.wait.as_ref().map(|wait| identity(&wait.record)) {
            return;
        }
        self.wait = record.map(|record| Wait {
            record,
            since: now,
            next_refresh: now + CHECK_EVERY,
            acknowledged_at: BTreeMap::new(),
            leader: None,
            answers: 0,
        });
    }

    /// Returns the topic whose leaders the producers should look up now.
    pub(super) fn start_refresh(&mut self, now: Instant) -> Option<Arc<str>> {
        let wait = self.wait.as_mut().filter(|wait| now >= wait.next_refresh)?;
        let interval = if now < wait.since + ELECTION_WITHIN { REFRESH_EVERY.0 } else { REFRESH_EVERY.1 };
        wait.next_refresh = now + interval;
        Some(wait.record.partition.0.clone())
    }

    pub(super) fn on_errors(&mut self, errors: &mut BTreeMap<i32, Diagnosis>) {
        self.errors.append(errors);
    }

    pub(super) fn on_delivery(&mut self, report: &DeliveredReport, now: Instant) {
        self.wait.take_if(|wait| wait.record.ticket == report.ticket);
        let Some(broker) = report.broker else { return };
        match &mut self.wait {
            // The broker's error stays, because it may concern only one partition or connection.
            Some(wait) => _ = wait.acknowledged_at.insert((report.generation, broker), now),
            None => _ = self.errors.remove(&broker),
        }
    }

    pub(super) fn on_probe(&mut self, leader: Option<LeaderReport>) {
        let Some(wait) = &mut self.wait else { return };
        wait.leader = leader.filter(|leader| leader.partition == wait.record.partition);
        let has_answered = wait.leader.as_ref().is_some_and(|leader| leader.error.is_none());
        wait.answers = if has_answered { wait.answers + 1 } else { 0 };
    }

    /// Returns the reason for a restart if the record is stuck although a new connection reaches its leader. Without such
    /// a connection, a restart would only delay the other partitions, and the read-back could not prevent duplicates.
    pub(super) fn take_stall(&mut self, now: Instant) -> Option<String> {
        let wait = self.wait.as_ref().filter(|wait| wait.answers >= ANSWERS_MIN)?;
        let broker = wait.leader.as_ref()?.broker;
        let longest = STALL_TIMEOUT_MAX.max(self.stall_timeout);
        let limit = match self.restart {
            Some((at, limit)) if wait.since < at + RELAPSE_WITHIN => (limit * 2).min(longest),
            _ => self.stall_timeout,
        };
        let silent_since = wait.acknowledged_at.get(&(wait.record.generation, broker)).unwrap_or(&wait.since);
        let is_stuck = now > *silent_since + limit || now > wait.since + longest;
        if !is_stuck {
            return None;
        }
        self.restart = Some((now, limit));
        let (topic, partition) = &wait.record.partition;
        let seconds = (now - wait.since).as_secs();
        Some(format!(
            "partition {partition} of the topic {topic:?} has acknowledged nothing for {seconds} s, although its leader, \
             broker {broker}, answers a new client"
        ))
    }

    /// Whether other records were acknowledged while this one waited.
    pub(super) fn others_deliver(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| !wait.acknowledged_at.is_empty())
    }

    /// Returns the broker that the record waits for. After an election, a request may still wait for the former leader.
    fn broker(&self) -> Option<i32> {
        let wait = self.wait.as_ref()?;
        let Some(leader) = &wait.leader else { return wait.record.last_broker };
        let is_failing = leader.error.is_some() || self.errors.contains_key(&leader.broker);
        if is_failing { Some(leader.broker) } else { wait.record.last_broker.or(Some(leader.broker)) }
    }

    /// Returns the latest error of the broker that the record waits for.
    pub(super) fn error(&self) -> Option<Diagnosis> {
        self.errors.get(&self.broker()?).cloned()
    }

    /// Describes the broker that the record waits for, unless the whole cluster may be unavailable.
    pub(super) fn silent_broker(&self, is_connected: bool) -> Option<String> {
        let leader = self.wait.as_ref()?.leader.as_ref();
        if leader.is_none() && !(is_connected && self.others_deliver()) {
            return None;
        }
        let broker = self.broker()?;
        let Some(LeaderReport { address, error, .. }) = leader.filter(|leader| leader.broker == broker) else {
            return Some(format!("Kafka broker {broker} is not acknowledging records"));
        };
        let probe = error.map_or_else(String::new, |code| format!(", and a new connection to it fails with {code}"));
        Some(format!("Kafka broker {broker} at {address} is not acknowledging records{probe}"))
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::error::RDKafkaErrorCode as Code;

    use super::*;

    /// Returns the seconds of two minutes at which a restart is due. Broker 2 leads the partition of the oldest record.
    fn restarts(oldest: fn(usize) -> usize, acknowledging: i32, reachable_from: usize) -> Vec<usize> {
        let start = Instant::now();
        let mut watch = OverdueWatch::new(Duration::from_secs(20), start);
        let mut restarts = Vec::new();
        for second in (0..120).step_by(5) {
            let now = start + Duration::from_secs(second as u64);
            let generation = restarts.len() as u32;
            let partition = (Arc::<str>::from("t"), 0);
            let record =
                OverdueRecord { ticket: oldest(second), generation, partition: partition.clone(), last_broker: None };
            watch.observe(Some(record), now);
            let report = DeliveredReport { generation, ticket: 1_000, offset: 0, broker: Some(acknowledging), at: now };
            watch.on_delivery(&report, now);
            let error = (second < reachable_from).then_some(Code::OperationTimedOut);
            watch.on_probe(Some(LeaderReport { partition, broker: 2, address: "two".to_owned(), error }));
            if watch.take_stall(now).is_some() {
                restarts.push(second);
            }
        }
        restarts
    }

    #[test]
    fn other_brokers_do_not_hide_a_stuck_partition_and_the_limit_doubles() {
        assert_eq!(restarts(|_| 0, 1, 0), [25, 75]);
    }

    #[test]
    fn a_slow_backlog_causes_no_restart() {
        assert!(restarts(|second| second / 15, 1, 0).is_empty(), "the oldest record changes");
        assert!(restarts(|_| 0, 2, 0).is_empty(), "its broker serves other partitions first");
    }

    #[test]
    fn a_restart_waits_until_a_new_connection_reaches_the_leader() {
        assert_eq!(restarts(|_| 0, 1, 100), [105]);
    }
}
