//! Everything that the relay reports: logs, metrics, probes and the status page. The relay reports each fact once, and
//! this module decides where it appears. Reporting never waits for a reader and never fails.
//!
//! ```text
//!  loop ── set_state, update, in_flight, ... ─────▶ Telemetry ──▶ server: /livez /readyz /status /metrics /
//!  loop ── counters and histograms ─────────────▶ Metrics  ──┘
//!  all  ── tracing ─────────────────────────────▶ logging  ──▶ stderr
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use tracing::Level;

use crate::diagnosis::Diagnosis;

#[macro_use]
mod label_enum;
mod process_status;
pub(crate) mod certificates;
pub(crate) mod client;
mod describe;
mod events;
mod failover;
mod incidents;
mod latency_histogram;
mod lateness;
mod summary;
mod health;
mod json;
mod leader;
mod log_fields;
pub(crate) mod logging;
pub(crate) mod metrics;
mod page;
mod recent;
mod recent_latency;
mod rings;
mod runbook;
mod scheduled;
pub(crate) mod server;
mod cleanup_metrics;
mod topic_metrics;
mod traces;
mod warnings;

pub use crate::units::{human_bytes, human_count, human_seconds, utc};
pub use cleanup_metrics::{CleanupMetrics, PartitionReport};
pub use describe::{RemedyLine, facts, or_unknown, remedy_lines};
pub use events::Events;
pub use failover::{PhantomStatus, RecoveryStatus};
pub use health::{
    ConnectionStatus, InFlightStatus, ParkedStatus, ProducerStatus, ShardStatus, SlotStatus, State, Status, WalStatus,
};
pub use incidents::IncidentStatus;
pub use json::json_text;
pub use latency_histogram::LatencyHistogram;
pub(crate) use lateness::SilenceWatch;
pub use lateness::{LATE_AFTER, Silence};
pub use leader::LeaderStatus;
pub use metrics::{Activity, Metrics, Target};
pub use opentelemetry::Context as Trace;
pub use process_status::ProcessStatus;
pub use recent::{EventStatus, LagAndRateHistory, RecentActivity, TopicStatus};
pub use rings::{RingReport, RingStatus};
pub use scheduled::ScheduledStatus;
pub use summary::{KeyFigure, Severity, outbox_title, overall_severity, readiness, severity, state_title, summaries};
pub use topic_metrics::TopicMetrics;
pub use traces::{TraceExporter, TracesError};
pub use warnings::{WarningKind, WarningStatus};

/// The interval at which a state that is not ready is logged again.
const LOG_AGAIN_EVERY: Duration = Duration::from_secs(60);

/// The status and metrics of one relay. Its main loop writes them, and the admin server reads them.
pub struct Telemetry {
    pub metrics: Metrics,
    started: Instant,
    /// Milliseconds from `started` to the latest iteration of the main loop, plus one. Zero before the first.
    last_iteration: AtomicU64,
    /// The position before which every row of the stream is settled.
    stream_position: AtomicU64,
    inner: Mutex<MutexGuardedStatus>,
    traces: OnceLock<Arc<TraceExporter>>,
    is_shard: bool,
    /// Receives state changes, once a `ProcessStatus` shows this relay.
    events: OnceLock<Events>,
}

/// The part of [`Telemetry`] that its mutex protects.
struct MutexGuardedStatus {
    status: Status,
    /// When the state was last logged.
    state_logged_at: Option<Instant>,
    /// When the oldest unacknowledged row was read. The outer `None` means that nothing has been reported yet.
    oldest_unconfirmed: Option<Option<Instant>>,
    /// When the current state began, if that is [`State::Recovering`].
    recovering_since: Option<Instant>,
    /// The topics that reject their records.
    waiting_topics: Vec<String>,
    confirmed_at: Option<Instant>,
    warnings: warnings::Warnings,
    silences: Vec<Silence>,
    /// When a relay last wrote the checkpoint, if this one cannot resume from there.
    last_served: Option<SystemTime>,
}

impl Telemetry {
    /// Creates the telemetry of a relay. `version` and `details` become labels of `walpost_build_info`.
    pub fn new(version: &str, details: &[(&str, &str)]) -> Arc<Telemetry> {
        Telemetry::of_shard(version, details, None)
    }

    /// Creates the telemetry of one shard, whose metrics carry the label `shard`.
    pub fn of_shard(version: &str, details: &[(&str, &str)], shard: Option<u32>) -> Arc<Telemetry> {
        let status = Status { version: Some(version.to_owned()), ..Status::of(State::Starting) };
        Arc::new(Telemetry {
            metrics: Metrics::new(version, details, shard),
            started: Instant::now(),
            last_iteration: AtomicU64::new(0),
            stream_position: AtomicU64::new(0),
            inner: Mutex::new(MutexGuardedStatus {
                status,
                state_logged_at: None,
                oldest_unconfirmed: None,
                recovering_since: None,
                waiting_topics: Vec::new(),
                confirmed_at: None,
                warnings: warnings::Warnings::default(),
                silences: Vec::new(),
                last_served: None,
            }),
            traces: OnceLock::new(),
            is_shard: shard.is_some(),
            events: OnceLock::new(),
        })
    }

    /// Starts exporting a span for each row that belongs to a trace.
    pub fn export_traces(&self, traces: Arc<TraceExporter>) {
        let _ = self.traces.set(traces);
    }

    pub fn traces(&self) -> Option<Arc<TraceExporter>> {
        self.traces.get().cloned()
    }

    /// Enters a state. `reason` explains it in one sentence, and `remedy` says what to do. Either may be empty.
    ///
    /// The main loop may call this in every iteration. A line is logged when the state or the reason changes, and once
    /// a minute while the state is not ready. A reason must therefore not contain an age or a running count.
    pub fn set_state(&self, state: State, reason: impl Into<String>, remedy: impl Into<String>) {
        let some = |text: String| (!text.is_empty()).then_some(text);
        let reason = some(reason.into());
        let remedy = some(remedy.into());
        let mut inner = self.lock();
        let previous = inner.status.state;
        let changed = previous != state || inner.status.reason != reason;
        inner.status.state = state;
        inner.recovering_since =
            (state == State::Recovering).then(|| inner.recovering_since.unwrap_or_else(Instant::now));
        inner.status.reason.clone_from(&reason);
        inner.status.remedy.clone_from(&remedy);
        // The line is repeated so that the end of the log always shows why nothing is published.
        let repeat = !state.is_ready() && inner.state_logged_at.is_some_and(|at| at.elapsed() >= LOG_AGAIN_EVERY);
        if !changed && !repeat {
            return;
        }
        inner.state_logged_at = Some(Instant::now());
        let slot = inner.status.slot.name.clone().filter(|_| self.is_shard);
        // A probe must not wait for a log line.
        drop(inner);
        let reason = reason.as_deref().unwrap_or_else(|| state.meaning());
        log_state(previous, state, reason, remedy.as_deref());
        if let Some(events) = self.events.get().filter(|_| changed) {
            let slot = slot.map(|slot| format!("{slot}: ")).unwrap_or_default();
            events.state(log_level(state, remedy.as_deref()), format!("{slot}{state}: {reason}"));
        }
    }

    /// Shows a warning in the status, and logs it unless the status has it already.
    pub fn warn(&self, kind: WarningKind, diagnosis: &Diagnosis) {
        if self.show_warning(kind, diagnosis) {
            tracing::warn!("{diagnosis}");
        }
    }

    /// Shows a warning for as long as it has a diagnosis.
    pub(crate) fn set_warning(&self, kind: WarningKind, diagnosis: Option<Diagnosis>) {
        match diagnosis {
            Some(diagnosis) => self.warn(kind, &diagnosis),
            None => self.lock().warnings.clear(kind),
        }
    }

    /// Shows a warning that is logged elsewhere. Returns whether it is new.
    pub fn show_warning(&self, kind: WarningKind, diagnosis: &Diagnosis) -> bool {
        self.lock().warnings.raise(kind, diagnosis.clone(), Instant::now())
    }

    /// Sends all future changes of state to `events`.
    fn report_to(&self, events: &Events) {
        // Already set if the relay was shown before.
        let _ = self.events.set(events.clone());
    }

    /// Updates any part of the status except the state, for which there is [`Telemetry::set_state`].
    pub fn update(&self, f: impl FnOnce(&mut Status)) {
        f(&mut self.lock().status);
    }

    /// Returns the current status, including the values that are derived from metrics and from the clock.
    pub fn status(&self) -> Status {
        let (mut status, oldest) = {
            let inner = self.lock();
            (
                Status { warnings: inner.warnings.current(Instant::now()), ..inner.status.clone() },
                // Every new event waits for a recovery, and the relay cannot see when the first one was committed.
                inner.recovering_since.map(Some).or(inner.oldest_unconfirmed),
            )
        };
        let counted = |value: i64| u64::try_from(value).unwrap_or(0);
        status.oldest_unconfirmed_seconds = oldest.map(age_seconds);
        status.in_flight.messages = Some(counted(self.metrics.in_flight_messages.get()));
        status.in_flight.bytes = Some(counted(self.metrics.in_flight_bytes.get()));
        status.published = Some(self.metrics.messages_published.get());
        status.parked = status.leader.as_ref().map_or(status.parked, |leader| leader.parked);
        if !status.reads_rows() {
            status.scheduled = None;
        }
        status.warnings = status.leader.as_ref().map_or(status.warnings, |leader| leader.warnings.clone());
        status
    }

    /// Reports the rows that were read and that Kafka has not yet acknowledged. This costs two atomic stores.
    pub fn in_flight(&self, messages: u64, bytes: u64) {
        self.metrics.in_flight_messages.set(messages as i64);
        self.metrics.in_flight_bytes.set(bytes as i64);
    }

    /// Reports the kind of the Kafka producer with the reason for it, whether a broker is throttling it, and
    /// the delays that brokers have imposed since the last call.
    pub fn producer(&self, is_direct: bool, reason: &str, is_throttled: bool, delays: Duration) {
        self.metrics.kafka_producers.set(1);
        self.metrics.kafka_throttled_seconds.inc_by(delays.as_secs_f64());
        self.lock().status.producers = ProducerStatus {
            count: Some(1),
            direct: Some(is_direct),
            reason: Some(reason.to_owned()),
            throttled: Some(is_throttled),
        };
    }

    /// Reports when the oldest unacknowledged row was read. Its age is computed on request, so that it keeps growing
    /// while the main loop is blocked.
    pub fn oldest_unconfirmed(&self, read_at: Option<Instant>) {
        self.lock().oldest_unconfirmed = Some(read_at);
    }

    /// Returns the time at which the relay began to recover, or the current time if it is not recovering.
    pub fn recovery_began(&self) -> SystemTime {
        SystemTime::now() - self.lock().recovering_since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Reports that the relay cannot resume from a checkpoint of this age. The incident has begun at that time.
    pub(crate) fn cannot_resume(&self, checkpoint_age: Duration) {
        self.lock().last_served = SystemTime::now().checked_sub(checkpoint_age);
    }

    /// Returns that time once for each report.
    pub(crate) fn take_last_served(&self) -> Option<SystemTime> {
        self.lock().last_served.take()
    }

    /// Reports that Kafka has acknowledged nothing for a while, although records were waiting.
    pub(crate) fn kafka_was_silent(&self, silence: Silence) {
        silence.add_to(&mut self.lock().silences);
    }

    /// Returns the latest of these periods, with the newest last.
    pub(crate) fn silences(&self) -> Vec<Silence> {
        self.lock().silences.clone()
    }

    /// Reports the topics that reject their records.
    pub fn wait_for_topics(&self, topics: Vec<String>) {
        self.lock().waiting_topics = topics;
    }

    fn waiting_topics(&self) -> Vec<String> {
        let inner = self.lock();
        if inner.status.state == State::WaitingForTopic { inner.waiting_topics.clone() } else { Vec::new() }
    }

    /// Reports the number of parked messages and of the keys that they block.
    pub fn parked(&self, messages: u64, keys: u64) {
        self.update(|status| status.parked = ParkedStatus { messages: Some(messages), keys: Some(keys) });
    }

    /// Reports that a position was confirmed to Postgres.
    pub fn confirmed_at(&self, at: Instant) {
        self.lock().confirmed_at = Some(at);
    }

    /// Reports the state of the connection to Postgres or Kafka.
    pub fn connected(&self, target: Target, end: ConnectionStatus) {
        self.update(|status| match target {
            Target::Postgres => status.postgres = end,
            Target::Kafka => status.kafka = end,
        });
    }

    /// Reports an iteration of the main loop. The loop must call this at least every few seconds.
    pub fn record_iteration(&self) {
        let millis = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.last_iteration.store(millis + 1, Ordering::Relaxed);
    }

    /// Returns whether `/livez` responds with 200.
    pub fn is_live(&self) -> bool {
        health::is_live(self.started.elapsed(), self.since_iteration())
    }

    /// Returns the body of `/livez` for a relay that is not live.
    fn why_not_live(&self) -> String {
        match self.since_iteration() {
            Some(since) => {
                format!("the relay's main loop has been blocked for {}\n", human_seconds(since.as_secs_f64()))
            }
            None => {
                format!("the relay's main loop has not started within {} s\n", health::FIRST_ITERATION_WITHIN.as_secs())
            }
        }
    }

    fn since_iteration(&self) -> Option<Duration> {
        let last_iteration = self.last_iteration.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_millis(last_iteration)))
    }

    /// Collects the current values of the relay's own metrics.
    fn families(&self) -> Vec<prometheus::proto::MetricFamily> {
        let status = self.status();
        self.metrics.mirror(&status);
        self.metrics.oldest_unconfirmed_age.set(status.oldest_unconfirmed_seconds.unwrap_or(0.0));
        let confirmed_at = self.lock().confirmed_at;
        self.metrics.confirmed_flush_age.set(confirmed_at.map_or(f64::NAN, |at| age_seconds(Some(at))));
        self.metrics.registry.gather()
    }

    /// Ignores poisoning, because no code that holds the lock can leave the status partly written.
    fn lock(&self) -> MutexGuard<'_, MutexGuardedStatus> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the age in seconds, rounded down to milliseconds to keep the JSON short.
fn age_seconds(since: Option<Instant>) -> f64 {
    since.map_or(0.0, |since| since.elapsed().as_millis() as f64 / 1000.0)
}

/// Chooses the level at which a state is logged: error if it needs a manual decision, warning if rows are waiting, and
/// info otherwise.
fn log_level(state: State, remedy: Option<&str>) -> Level {
    if state.needs_decision() {
        Level::ERROR
    } else if state.is_ready() || remedy.is_none() || state == State::Draining {
        Level::INFO
    } else {
        Level::WARN
    }
}

/// Logs a change of state.
fn log_state(previous: State, state: State, reason: &str, remedy: Option<&str>) {
    let now = state.as_str();
    let was = previous.as_str();
    match log_level(state, remedy) {
        Level::ERROR => tracing::error!(state = now, previous = was, remedy, "{now}: {reason}"),
        Level::WARN => tracing::warn!(state = now, previous = was, remedy, "{now}: {reason}"),
        _ => tracing::info!(state = now, previous = was, remedy, "{now}: {reason}"),
    }
}

#[cfg(test)]
mod tests;
