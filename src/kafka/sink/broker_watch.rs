//! Tracks whether the brokers respond, and decides when missing delivery reports mean that a producer hangs. This
//! module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::metadata::{ClusterIdentity, UnderMinIsr};
use crate::kafka::repeats::RepeatFilter;

/// A connection error may concern only one broker, so it is reported only after records have waited this long.
const FAILING_AFTER: Duration = Duration::from_secs(2);
/// Without an error, the brokers count as unreachable after this long without a report.
const SILENT_AFTER: Duration = Duration::from_secs(10);
/// The time after which a producer is suspected of hanging doubles up to this maximum while restarts do not help.
pub(super) const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// A record that is in flight this long triggers a probe: its topic may have been deleted.
const PROBE_AFTER: Duration = Duration::from_secs(3);
/// Probes are at least this far apart, because each one creates a client.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// An idle producer does not reconnect, so it never notices that the brokers are gone. They are asked this often
/// instead.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(10);
/// Throttling is logged at most this often.
const THROTTLE_WARNING_EVERY: Duration = Duration::from_secs(60);

/// What the sink knows about the health of the brokers, and the schedule of its probes and heartbeats.
pub(crate) struct BrokerWatch {
    pub cluster: Option<Result<ClusterIdentity, String>>,
    /// The latest connection error.
    pub error: Option<Diagnosis>,
    /// This is set while the producer that the relay needs reaches another cluster.
    pub other_cluster: Option<Diagnosis>,
    /// Suppresses repeated errors. The errors of several brokers alternate, and each change would otherwise be logged.
    recent_errors: RepeatFilter,
    /// A connection that a broker closed before it had answered, or while records were in flight.
    disconnect: Option<String>,
    /// The end of the latest delay that a broker has imposed.
    throttled_until: Option<Instant>,
    throttle_warned_at: Option<Instant>,
    pub under_min_isr: Option<UnderMinIsr>,
    /// The partitions that had no leader at the last probe.
    pub without_leader: Vec<(Arc<str>, u32)>,
    /// The time of the last report, or of the first record after an idle period.
    pub silent_since: Instant,
    connected: bool,
    first_stall_timeout: Duration,
    stall_timeout: Duration,
    /// This is `None` while a probe is running.
    next_probe: Option<Instant>,
    /// This is `None` while a heartbeat is unanswered.
    next_heartbeat: Option<Instant>,
}

impl BrokerWatch {
    pub(crate) fn new(stall_timeout: Duration, now: Instant) -> BrokerWatch {
        BrokerWatch {
            cluster: None,
            error: None,
            other_cluster: None,
            recent_errors: RepeatFilter::default(),
            disconnect: None,
            throttled_until: None,
            throttle_warned_at: None,
            under_min_isr: None,
            without_leader: Vec::new(),
            silent_since: now,
            connected: false,
            first_stall_timeout: stall_timeout,
            stall_timeout,
            next_probe: Some(now),
            next_heartbeat: Some(now + HEARTBEAT_EVERY),
        }
    }

    pub(crate) fn is_connected(&self, idle: bool, now: Instant) -> bool {
        let timeout = if self.error.is_some() { FAILING_AFTER } else { SILENT_AFTER };
        self.connected
            && self.other_cluster.is_none()
            && (idle || now <= self.after_throttling(self.silent_since) + timeout)
    }

    /// A broker does not read from a connection that it throttles, so that time does not count.
    fn after_throttling(&self, since: Instant) -> Instant {
        self.throttled_until.map_or(since, |until| until.max(since))
    }

    /// Notes a delay that a broker has imposed, and returns whether it should be logged.
    pub(crate) fn on_throttle(&mut self, delay: Duration, now: Instant) -> bool {
        self.throttled_until = self.throttled_until.max(Some(now + delay));
        let is_due = !delay.is_zero() && self.throttle_warned_at.is_none_or(|at| now >= at + THROTTLE_WARNING_EVERY);
        if is_due {
            self.throttle_warned_at = Some(now);
        }
        is_due
    }

    /// Whether a quota explains why records wait.
    pub(crate) fn is_throttled(&self, now: Instant) -> bool {
        self.throttled_until.is_some_and(|until| now <= until + SILENT_AFTER)
    }

    pub(crate) fn on_disconnect(&mut self, connection: String, idle: bool) {
        if !idle || !self.has_answered() {
            self.disconnect = Some(connection);
        }
    }

    fn has_answered(&self) -> bool {
        matches!(self.cluster, Some(Ok(_)))
    }

    /// Returns the number of brokers that the cluster has listed, or zero if it has not responded.
    pub(crate) fn count(&self) -> usize {
        let Some(Ok(cluster)) = &self.cluster else { return 0 };
        cluster.brokers
    }

    /// Returns the latest connection error, or else what can be concluded without one. The result has a remedy only if
    /// the cause is known.
    pub(crate) fn problem(&self, advice: &ConnectionDiagnoser) -> Option<Diagnosis> {
        match (self.other_cluster.as_ref().or(self.error.as_ref()), &self.disconnect) {
            (Some(error), _) => Some(error.clone()),
            (None, Some(connection)) if self.has_answered() => Some(Diagnosis::new(
                format!("the broker closed the connection while records were in flight ({connection})"),
                "see the broker's log; if it closes the connection on large requests, as Event Hubs and some proxies \
                 do, set message.max.bytes below its limit, so that on_poison applies to a larger record",
            )),
            (None, Some(connection)) => Some(advice.of_early_disconnect(connection)),
            (None, None) if matches!(self.cluster, Some(Err(_))) => advice.of_silence(),
            (None, None) => None,
        }
    }

    pub(crate) fn on_error(&mut self, error: Option<Diagnosis>, now: Instant) {
        if let Some(error) = error
            && (self.recent_errors.admit(&error.reason, now) || self.error.is_none() || !error.remedy.is_empty())
        {
            self.error = Some(error);
        }
    }

    /// Brokers close idle connections routinely, so an idle sink lets a heartbeat decide whether they are gone.
    pub(crate) fn on_all_connections_lost(&mut self, idle: bool, now: Instant) {
        if idle && self.error.is_none() {
            self.next_heartbeat = self.next_heartbeat.map(|_| now);
        } else {
            self.connected = false;
        }
    }

    pub(crate) fn on_cluster(&mut self, identity: Result<ClusterIdentity, String>, now: Instant) {
        let is_heartbeat = self.next_heartbeat.replace(now + HEARTBEAT_EVERY).is_none();
        match &identity {
            Ok(_) => (self.connected, self.error, self.disconnect) = (true, None, None),
            Err(error) if is_heartbeat => {
                (self.connected, self.error) = (false, self.error.take().or(Some(Diagnosis::new(error, ""))))
            }
            Err(_) => {}
        }
        if !is_heartbeat {
            self.cluster = Some(identity);
        }
    }

    /// Returns whether an idle sink should now check that the brokers are still reachable.
    pub(crate) fn start_heartbeat(&mut self, now: Instant) -> bool {
        self.has_answered() && self.next_heartbeat.take_if(|at| now >= *at).is_some()
    }

    pub(crate) fn on_delivery(&mut self, now: Instant) {
        (self.connected, self.error, self.disconnect) = (true, None, None);
        (self.silent_since, self.stall_timeout) = (now, self.first_stall_timeout);
        self.next_heartbeat = self.next_heartbeat.map(|_| now + HEARTBEAT_EVERY);
    }

    /// Returns whether to probe now. This depends on the oldest record in flight, because one partition may be stuck
    /// while others deliver.
    pub(crate) fn start_probe(&mut self, oldest_sent_at: Instant, now: Instant) -> bool {
        now > oldest_sent_at + PROBE_AFTER && self.next_probe.take_if(|at| now >= *at).is_some()
    }

    pub(crate) fn finish_probe(
        &mut self,
        under_min_isr: Option<UnderMinIsr>,
        without_leader: Vec<(Arc<str>, u32)>,
        now: Instant,
    ) {
        self.under_min_isr = under_min_isr;
        self.without_leader = without_leader;
        self.next_probe = Some(now + PROBE_EVERY);
    }

    /// Returns how long the producer has been silent, if that justifies a restart.
    pub(crate) fn take_stall(&mut self, now: Instant) -> Option<Duration> {
        // A partition below `min.insync.replicas` also rejects a new producer, and the records that only its leader has
        // stored would be duplicated.
        let explained = self.under_min_isr.as_ref().is_some_and(UnderMinIsr::is_certain);
        let longest = STALL_TIMEOUT_MAX.max(self.first_stall_timeout);
        let timeout = if explained { longest } else { self.stall_timeout };
        let since = self.silent_since;
        let silence =
            Some(now.saturating_duration_since(self.after_throttling(since))).filter(|silence| *silence > timeout)?;
        // A broker that is only slow must not cause one restart after another.
        self.stall_timeout = (self.stall_timeout * 2).min(longest);
        Some(silence)
    }
}
