//! Whether the brokers respond, and when missing delivery reports mean that the producer hangs. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::kafka::login::LoginAdvice;
use crate::kafka::metadata::{ClusterIdentity, UnderMinIsr};

/// A connection error counts once records have waited this long: it may concern only one of several brokers.
const FAILING_AFTER: Duration = Duration::from_secs(2);
/// The producer is suspected after this long without a report. Doubles up to the maximum while nothing is delivered.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// A record that is in flight this long triggers a probe: its topic may have been deleted.
const PROBE_AFTER: Duration = Duration::from_secs(3);
/// Each probe creates a client.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// An idle producer does not reconnect, so it never notices that the brokers are gone. They are asked this often instead.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(10);
/// Throttling is logged at most this often.
const THROTTLE_WARNING_EVERY: Duration = Duration::from_secs(60);

pub struct BrokerWatch {
    pub cluster: Option<Result<ClusterIdentity, String>>,
    /// The latest connection error.
    pub error: Option<Diagnosis>,
    /// A connection that a broker closed before it had answered, or while records were in flight.
    disconnect: Option<String>,
    /// The end of the latest delay that a broker has imposed.
    throttled_until: Option<Instant>,
    throttle_warned_at: Option<Instant>,
    pub under_min_isr: Option<UnderMinIsr>,
    /// The last report, or the first record after an idle period.
    pub silent_since: Instant,
    connected: bool,
    stall_timeout: Duration,
    /// None while a probe runs.
    next_probe: Option<Instant>,
    /// None while a heartbeat is unanswered.
    next_heartbeat: Option<Instant>,
}

impl BrokerWatch {
    pub fn new(now: Instant) -> BrokerWatch {
        BrokerWatch {
            cluster: None,
            error: None,
            disconnect: None,
            throttled_until: None,
            throttle_warned_at: None,
            under_min_isr: None,
            silent_since: now,
            connected: false,
            stall_timeout: STALL_TIMEOUT,
            next_probe: Some(now),
            next_heartbeat: Some(now + HEARTBEAT_EVERY),
        }
    }

    pub fn is_connected(&self, idle: bool, now: Instant) -> bool {
        let timeout = if self.error.is_some() { FAILING_AFTER } else { STALL_TIMEOUT };
        self.connected && (idle || now <= self.silence_began() + timeout)
    }

    /// A broker does not read from a connection that it throttles, so that time does not count.
    fn silence_began(&self) -> Instant {
        self.throttled_until.map_or(self.silent_since, |until| until.max(self.silent_since))
    }

    /// Returns whether to log it.
    pub fn on_throttle(&mut self, delay: Duration, now: Instant) -> bool {
        self.throttled_until = self.throttled_until.max(Some(now + delay));
        let is_due = !delay.is_zero() && self.throttle_warned_at.is_none_or(|at| now >= at + THROTTLE_WARNING_EVERY);
        if is_due {
            self.throttle_warned_at = Some(now);
        }
        is_due
    }

    /// Whether a quota explains why records wait.
    pub fn is_throttled(&self, now: Instant) -> bool {
        self.throttled_until.is_some_and(|until| now <= until + STALL_TIMEOUT)
    }

    pub fn on_disconnect(&mut self, connection: String, idle: bool) {
        if !idle || !self.has_answered() {
            self.disconnect = Some(connection);
        }
    }

    fn has_answered(&self) -> bool {
        matches!(self.cluster, Some(Ok(_)))
    }

    /// The latest connection error, or else what can be concluded without one. It has a remedy only if its cause is known.
    pub fn problem(&self, advice: &LoginAdvice) -> Option<Diagnosis> {
        match (&self.error, &self.disconnect) {
            (Some(error), _) => Some(error.clone()),
            (None, Some(connection)) if self.has_answered() => Some(Diagnosis::new(
                format!("the broker closed the connection while records were in flight ({connection})"),
                "see the broker's log; if it closes the connection on large requests, as Event Hubs and some proxies do, set \
                 message.max.bytes below its limit, so that on_poison applies to a larger record",
            )),
            (None, Some(connection)) => Some(advice.of_early_disconnect(connection)),
            (None, None) if matches!(self.cluster, Some(Err(_))) => advice.of_silence(),
            (None, None) => None,
        }
    }

    pub fn on_errors(&mut self, error: Option<Diagnosis>, all_brokers_down: bool) {
        self.error = error.or(self.error.take());
        self.connected &= !all_brokers_down;
    }

    pub fn on_cluster(&mut self, identity: Result<ClusterIdentity, String>, now: Instant) {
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

    /// Whether to ask the brokers now if they are still there. This is for a sink with nothing in flight.
    pub fn start_heartbeat(&mut self, now: Instant) -> bool {
        self.has_answered() && self.next_heartbeat.take_if(|at| now >= *at).is_some()
    }

    pub fn on_delivery(&mut self, now: Instant) {
        (self.connected, self.error, self.disconnect) = (true, None, None);
        (self.silent_since, self.stall_timeout) = (now, STALL_TIMEOUT);
        self.next_heartbeat = self.next_heartbeat.map(|_| now + HEARTBEAT_EVERY);
    }

    /// Whether to probe now. Goes by the oldest record in flight, because one partition may be stuck while others deliver.
    pub fn start_probe(&mut self, oldest_sent_at: Instant, now: Instant) -> bool {
        now > oldest_sent_at + PROBE_AFTER && self.next_probe.take_if(|at| now >= *at).is_some()
    }

    pub fn finish_probe(&mut self, under_min_isr: Option<UnderMinIsr>, now: Instant) {
        (self.under_min_isr, self.next_probe) = (under_min_isr, Some(now + PROBE_EVERY));
    }

    /// How long the producer has been silent, if it should be restarted for that.
    pub fn take_stall(&mut self, now: Instant) -> Option<Duration> {
        // Such a partition rejects a new producer too, and what only its leader has stored would be duplicated.
        let explained = self.under_min_isr.as_ref().is_some_and(UnderMinIsr::is_certain);
        let timeout = if explained { STALL_TIMEOUT_MAX } else { self.stall_timeout };
        let silence = Some(now.saturating_duration_since(self.silence_began())).filter(|silence| *silence > timeout)?;
        // A broker that is only slow must not cause a restart every ten seconds.
        self.stall_timeout = (self.stall_timeout * 2).min(STALL_TIMEOUT_MAX);
        Some(silence)
    }
}
