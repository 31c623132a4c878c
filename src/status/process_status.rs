//! Combines the relays of a process into one status. A single relay is shown as it is. Shards are shown both
//! individually and in total, and the total is ready only if every shard is.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use prometheus::proto::MetricFamily;
use prometheus::{IntGauge, Opts, Registry, TextEncoder};
use tokio::time::{Instant, sleep};
use tracing::Level;

use super::certificates::CertificateMetrics;
use super::events::Events;
use super::health::{
    ConnectionStatus, InFlightStatus, ParkedStatus, ProducerStatus, ShardStatus, SlotStatus, State, Status,
};
use super::incidents::{IncidentStatus, IncidentWatch, Look};
use super::lateness::LateEvents;
use super::metrics::add;
use super::recent::Samples;
use super::recent_latency::{LatencyCounts, RecentLatencies};
use super::warnings::{self, WarningKind};
use super::{CleanupMetrics, Metrics, PartitionReport, RingReport, Telemetry};
use crate::diagnosis::Diagnosis;

/// The status of the whole process, which the admin server and systemd report.
pub struct ProcessStatus {
    /// The name of the slot in the settings.
    outbox_name: String,
    database: Option<String>,
    /// This list is never empty.
    relays: RwLock<Vec<Arc<Telemetry>>>,
    /// The cleanup metrics, which all relays share.
    pub cleanup: CleanupMetrics,
    pub certificates: CertificateMetrics,
    /// Holds `walpost_relay_info`, whose labels identify the outbox.
    info: Registry,
    samples: Mutex<Samples>,
    latencies: Mutex<LatencySamples>,
    incidents: Mutex<IncidentWatch>,
    events: Events,
}

/// The samples of the two latencies that the status reports.
#[derive(Default)]
struct LatencySamples {
    end_to_end: RecentLatencies,
    acknowledgement: RecentLatencies,
}

impl ProcessStatus {
    /// Creates the status of a process with one relay. `database` has the form `host:port/name`.
    pub fn of(relay: Arc<Telemetry>, database: &str) -> Arc<ProcessStatus> {
        ProcessStatus::with_events(relay, "walpost", database, Events::default())
    }

    /// Like [`ProcessStatus::of`], but for the service `name`, and with the recent events from `events`.
    pub fn with_events(relay: Arc<Telemetry>, name: &str, database: &str, events: Events) -> Arc<ProcessStatus> {
        let outbox_name = relay.status().slot.name.unwrap_or_default();
        let info = Registry::new();
        let labels = Opts::new(
            "walpost_relay_info",
            "Always 1. The labels give the setting `name`, the configured slot and its database, and are the same for \
             all replicas of an outbox.",
        );
        let labels =
            labels.const_label("relay", name).const_label("database", database).const_label("slot", &outbox_name);
        add(&info, IntGauge::with_opts(labels)).set(1);
        relay.report_to(&events);
        let relays = RwLock::new(vec![relay]);
        let samples = Mutex::default();
        let cleanup = CleanupMetrics::default();
        let certificates = CertificateMetrics::default();
        let database = (!database.is_empty()).then(|| database.to_owned());
        let latencies = Mutex::default();
        Arc::new(ProcessStatus {
            outbox_name,
            database,
            relays,
            cleanup,
            certificates,
            info,
            samples,
            latencies,
            incidents: Mutex::new(IncidentWatch::new(SystemTime::now())),
            events,
        })
    }

    /// Replaces the list of relays. An empty list is ignored.
    pub fn show(&self, relays: Vec<Arc<Telemetry>>) {
        relays.iter().for_each(|relay| relay.report_to(&self.events));
        if !relays.is_empty() {
            *self.relays.write().unwrap_or_else(PoisonError::into_inner) = relays;
        }
    }

    /// Removes a relay that has ended, unless it is the only one.
    pub fn hide(&self, ended: &Arc<Telemetry>) {
        // This collects its last late events.
        self.look_for_incident(IncidentWatch::observe);
        let mut relays = self.relays.write().unwrap_or_else(PoisonError::into_inner);
        if relays.len() > 1 {
            relays.retain(|relay| !Arc::ptr_eq(relay, ended));
        }
    }

    /// Shows a warning about the whole outbox, if this process is streaming.
    pub fn warn(&self, kind: WarningKind, diagnosis: &Diagnosis) {
        if let Some(relay) = self.relays().iter().find(|relay| relay.status().reads_rows()) {
            relay.warn(kind, diagnosis);
        }
    }

    /// Records how long a table's partitions last, or that this process does not watch them. A shortage is shown in
    /// every state, because it affects the application.
    pub fn report_partitions(&self, table: &str, report: Option<PartitionReport>) {
        self.cleanup.set_partitions(table, report);
        self.set_warning(WarningKind::PartitionShortage, self.cleanup.partition_shortage());
    }

    /// Records the state of a table's ring, or that this process does not turn one.
    pub fn report_ring(&self, table: &str, report: Option<RingReport>) {
        self.cleanup.set_ring(table, report);
        self.set_warning(WarningKind::RingStalled, self.cleanup.ring_stall());
    }

    fn set_warning(&self, kind: WarningKind, problem: Option<Diagnosis>) {
        for relay in self.relays() {
            match &problem {
                Some(problem) => relay.warn(kind, problem),
                None => relay.lock().warnings.clear(kind),
            }
        }
    }

    fn relays(&self) -> Vec<Arc<Telemetry>> {
        self.relays.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current status together with the recent activity.
    pub fn status(&self) -> Status {
        let waiting = BTreeSet::from_iter(self.relays().iter().flat_map(|relay| relay.waiting_topics()));
        let mut recent = self.samples().recent(self.topics(), &self.events.failed(), &waiting);
        recent.events = self.events.newest();
        let unseen = self.relays().iter().map(|relay| relay.metrics.late.worst_delay()).max().unwrap_or_default();
        let worst = self.incidents().recent_worst_delay().max(unseen);
        let latencies = self.latencies().end_to_end.of_last_minute(self.latency_counts(Metrics::end_to_end_latencies));
        recent.latency_p50_seconds = latencies.quantile(0.5, worst);
        recent.latency_p99_seconds = latencies.quantile(0.99, worst);
        let latencies =
            self.latencies().acknowledgement.of_last_minute(self.latency_counts(Metrics::publish_latencies));
        recent.acknowledgement_p50_seconds = latencies.quantile(0.5, worst);
        recent.acknowledgement_p99_seconds = latencies.quantile(0.99, worst);
        Status { recent: Some(recent), database: self.database.clone(), rings: self.cleanup.rings(), ..self.now() }
    }

    /// Adds a sample to the history. Call it every [`super::recent::SAMPLE_EVERY`].
    pub(super) fn sample(&self) {
        // Each leader passes this on to its standbys.
        self.relays().iter().for_each(|relay| relay.update(|status| status.cleanup_error = self.cleanup.failure()));
        let now = self.now();
        let topics = self.topics();
        self.samples().add(Instant::now(), &now, topics);
        self.latencies().end_to_end.add(self.latency_counts(Metrics::end_to_end_latencies));
        self.latencies().acknowledgement.add(self.latency_counts(Metrics::publish_latencies));
    }

    /// Reports each incident when it has ended. This never returns.
    pub async fn watch_incidents(self: Arc<Self>) {
        loop {
            self.look_for_incident(IncidentWatch::observe);
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Reports the events that have arrived late just before the process ends.
    pub fn finish_incident(&self) {
        self.look_for_incident(IncidentWatch::finish);
    }

    fn look_for_incident(&self, judge: fn(&mut IncidentWatch, &Look<'_>) -> Option<IncidentStatus>) {
        let relays = self.relays();
        let look = Look {
            at: SystemTime::now(),
            status: &self.now(),
            late: relays.iter().filter_map(|relay| relay.metrics.late.take()).reduce(LateEvents::and),
            last_served: relays.iter().filter_map(|relay| relay.take_last_served()).min(),
            last_silence: relays.iter().flat_map(|relay| relay.silences()).max_by_key(|silence| silence.until_ms),
        };
        let Some(incident) = judge(&mut self.incidents(), &look) else { return };
        let line = format!("incident: {incident}");
        tracing::info!("{line}");
        self.events.state(Level::INFO, line);
    }

    fn incidents(&self) -> MutexGuard<'_, IncidentWatch> {
        self.incidents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latencies(&self) -> MutexGuard<'_, LatencySamples> {
        self.latencies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latency_counts(&self, histograms: fn(&Metrics) -> Vec<MetricFamily>) -> LatencyCounts {
        LatencyCounts::of(self.relays().iter().flat_map(|relay| histograms(&relay.metrics)))
    }

    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of messages that were published to each topic since startup.
    fn topics(&self) -> HashMap<String, u64> {
        let mut topics = HashMap::new();
        for (name, published) in self.relays().iter().flat_map(|relay| relay.metrics.published_by_topic()) {
            *topics.entry(name).or_default() += published;
        }
        topics
    }

    /// Returns the current status without the recent activity.
    pub fn now(&self) -> Status {
        let mut each: Vec<Status> = self.relays().iter().map(|relay| relay.status()).collect();
        let of_leader = each.iter().find_map(|status| status.leader.as_ref()?.cleanup_error.clone());
        let status = match each.as_slice() {
            [_] => each.remove(0),
            _ => aggregate(&self.outbox_name, each),
        };
        let last_incident = self.incidents().last.clone();
        Status { cleanup_error: self.cleanup.failure().or(of_leader), last_incident, ..status }
    }

    /// Returns whether the main loop of every relay has started.
    pub fn has_begun(&self) -> bool {
        self.relays().iter().all(|relay| relay.since_iteration().is_some())
    }

    /// Returns the body of `/livez` if any relay is not live.
    pub fn why_not_live(&self) -> Option<String> {
        self.relays().iter().find(|relay| !relay.is_live()).map(|relay| relay.why_not_live())
    }

    /// Renders the body of `/metrics`.
    pub fn metrics_text(&self) -> Result<String, prometheus::Error> {
        let relays = self.relays();
        let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
        // The process metrics are the same for every relay.
        let common = relays.first().map(|relay| relay.metrics.process.gather()).unwrap_or_default();
        let warnings = warnings::metric(&self.now().warnings);
        let common = [common, warnings, self.info.gather(), self.cleanup.registry.gather(), self.certificates.gather()]
            .into_iter()
            .flatten();
        for mut family in common.chain(relays.iter().flat_map(|relay| relay.families())) {
            let metrics = family.take_metric();
            families.entry(family.name().to_owned()).or_insert(family).mut_metric().extend(metrics);
        }
        TextEncoder::new().encode_to_string(&families.into_values().collect::<Vec<_>>())
    }
}

/// All states, from worst to best: those that need a manual decision, then blocked states, then lagging states.
const BY_SEVERITY: [State; 13] = [
    State::Lost,
    State::Gap,
    State::PublicationChanged,
    State::Stopped,
    State::Recovering,
    State::Stalled,
    State::WaitingForTopic,
    State::NotRunning,
    State::Starting,
    State::Draining,
    State::CatchingUp,
    State::Streaming,
    State::Standby,
];

/// Combines the statuses of an outbox's shards. All slots read the same WAL, so positions and lags are those of the
/// slowest shard. Counts are summed.
fn aggregate(outbox_name: &str, shards: Vec<Status>) -> Status {
    let worst_by = |state: fn(&Status) -> State| {
        let severity = |status: &Status| BY_SEVERITY.iter().position(|known| *known == state(status));
        shards.iter().min_by_key(|status| (severity(status), std::cmp::Reverse(status.parked.messages))).cloned()
    };
    // Readiness depends only on this process, but the reason may be that of a shard whose leader is blocked.
    let Some((own, worst)) = worst_by(|status| status.state).zip(worst_by(Status::outbox_state)) else {
        return Status::of(State::Starting);
    };
    let worst = if own.state.is_ready() { worst } else { own.clone() };
    let name = worst.slot.name.as_deref().unwrap_or_default();
    let all = |of: fn(&Status) -> Option<u64>| shards.iter().map(of).collect::<Option<Vec<u64>>>();
    let sum = |of| all(of).map(|values| values.iter().sum());
    let most = |of| all(of).and_then(|values| values.into_iter().max());
    let end = |of: fn(&Status) -> &ConnectionStatus| {
        let ends = || shards.iter().map(of);
        ends().find(|end| end.connected != Some(true)).or_else(|| ends().next()).cloned().unwrap_or_default()
    };
    let warnings = BTreeMap::from_iter(shards.iter().flat_map(|status| &status.warnings).map(|it| (&it.name, it)));
    let slots = || shards.iter().map(|status| &status.slot);
    // Each shard chooses its own producer.
    let fastest = shards.iter().map(|status| &status.producers).max_by_key(|producers| producers.direct);
    Status {
        cleanup_error: None,
        last_incident: None,
        rings: Vec::new(),
        warnings: warnings.into_values().cloned().collect(),
        last_recovery: shards.iter().filter_map(|s| s.last_recovery.as_ref()).max_by_key(|last| &last.at).cloned(),
        phantoms: shards.iter().filter_map(|s| s.phantoms.as_ref()).max_by_key(|last| &last.at).cloned(),
        leader: worst.leader.clone(),
        database: None,
        database_id: worst.database_id.clone(),
        table: worst.table.clone(),
        state: own.state,
        reason: Some(format!("{name}: {}", worst.reason())),
        remedy: worst.remedy.clone(),
        slot: SlotStatus {
            name: Some(outbox_name.to_owned()),
            active: slots().try_fold(true, |all, slot| Some(slot.active? && all)),
            wal_status: slots().filter_map(|slot| slot.wal_status).max(),
            restart_lsn: slots().filter_map(|slot| slot.restart_lsn).min(),
            confirmed_flush_lsn: slots().filter_map(|slot| slot.confirmed_flush_lsn).min(),
            retained_wal_bytes: most(|status| status.slot.retained_wal_bytes),
            safe_wal_bytes: slots().filter_map(|slot| slot.safe_wal_bytes).min(),
        },
        lag_bytes: most(|status| status.lag_bytes),
        oldest_unconfirmed_seconds: shards.iter().filter_map(|s| s.oldest_unconfirmed_seconds).reduce(f64::max),
        in_flight: InFlightStatus { messages: sum(|s| s.in_flight.messages), bytes: sum(|s| s.in_flight.bytes) },
        parked: ParkedStatus { messages: sum(|s| s.parked.messages), keys: sum(|s| s.parked.keys) },
        scheduled: shards.iter().find_map(|status| status.scheduled.clone()),
        published: sum(|status| status.published),
        kafka: end(|status| &status.kafka),
        postgres: end(|status| &status.postgres),
        producers: ProducerStatus {
            count: shards.iter().filter_map(|status| status.producers.count).reduce(u64::saturating_add),
            direct: fastest.and_then(|producers| producers.direct),
            reason: fastest.and_then(|producers| producers.reason.clone()),
            throttled: shards.iter().filter_map(|status| status.producers.throttled).max(),
        },
        version: worst.version.clone(),
        recent: None,
        shards: shards.into_iter().map(ShardStatus::of).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::Lsn;

    fn shard(index: u32, state: State) -> Arc<Telemetry> {
        let relay = Telemetry::of_shard("1.2.3", &[], Some(index));
        relay.set_state(state, format!("why {index}"), "");
        relay.update(|status| {
            status.slot.name = Some(format!("walpost_1_{index}"));
            status.slot.confirmed_flush_lsn = Some(Lsn(u64::from(100 + index)));
            status.lag_bytes = Some(u64::from(index) * 1000);
        });
        relay.metrics.messages_published.inc_by(u64::from(index) + 1);
        relay
    }

    #[test]
    fn the_status_of_a_single_relay_is_unchanged() {
        let relay = shard(0, State::Streaming);
        let process = ProcessStatus::of(relay.clone(), "db:5432/shop");
        assert_eq!(process.now(), relay.status());
        assert!(!serde_json::to_string(&process.status()).unwrap().contains("shards"));
    }

    #[test]
    fn shard_statuses_are_summed_and_the_least_ready_state_applies() {
        let process = ProcessStatus::of(shard(7, State::Starting), "db:5432/shop");
        process.show(vec![shard(0, State::Streaming), shard(1, State::Stalled), shard(2, State::CatchingUp)]);
        let status = process.status();
        assert_eq!((status.state, status.reason()), (State::Stalled, "walpost_1_1: why 1"));
        assert_eq!((status.published, status.lag_bytes), (Some(6), Some(2000)));
        assert_eq!(status.slot.confirmed_flush_lsn, Some(Lsn(100)));
        assert_eq!(status.slot.name.as_deref(), Some("walpost_1_7"));
        let states: Vec<State> = status.shards.iter().map(|shard| shard.state).collect();
        assert_eq!(states, [State::Streaming, State::Stalled, State::CatchingUp]);
        let mut severity = BY_SEVERITY.map(State::as_str);
        let mut all = State::ALL.map(State::as_str);
        severity.sort_unstable();
        all.sort_unstable();
        assert_eq!(severity, all, "every state has a severity");
    }

    #[test]
    fn a_blocked_leader_of_one_shard_is_reported_but_does_not_affect_readiness() {
        let process = ProcessStatus::of(shard(0, State::Starting), "");
        let standby = shard(1, State::Standby);
        let leader = crate::status::LeaderStatus { state: Some(State::Stalled), ..Default::default() };
        standby.update(|status| status.leader = Some(leader));
        process.show(vec![shard(0, State::Streaming), standby]);
        let status = process.now();
        assert_eq!((status.state, status.outbox_state()), (State::Streaming, State::Stalled));
        assert_eq!(status.reason(), "walpost_1_1: why 1");
    }

    #[test]
    fn shard_metrics_have_a_label_and_process_metrics_appear_once() {
        let process = ProcessStatus::of(shard(0, State::Streaming), "db:5432/shop");
        process.show(vec![shard(0, State::Streaming), shard(1, State::Streaming)]);
        let text = process.metrics_text().unwrap();
        let published: Vec<&str> = text.lines().filter(|line| line.starts_with("walpost_messages_published")).collect();
        assert_eq!(
            published,
            ["walpost_messages_published_total{shard=\"0\"} 1", "walpost_messages_published_total{shard=\"1\"} 2"]
        );
        assert_eq!(text.matches("# TYPE walpost_messages_published_total").count(), 1);
        assert_eq!(text.lines().filter(|line| line.starts_with("walpost_build_info")).count(), 1);
        let info = "walpost_relay_info{database=\"db:5432/shop\",relay=\"walpost\",slot=\"walpost_1_0\"} 1\n";
        assert!(text.contains(info), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("process_start_time_seconds")).count(), 1);
    }
}
