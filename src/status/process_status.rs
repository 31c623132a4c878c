//! The relays of this process as one: the only one as it is; those of a divided outbox together,
//! as ready as the least ready of them, each also by itself.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use prometheus::proto::MetricFamily;
use prometheus::{IntGauge, Opts, Registry, TextEncoder};
use tokio::time::Instant;

use super::certificates::Certificates;
use super::events::Events;
use super::health::{ConnectionStatus, InFlightStatus, ParkedStatus, ShardStatus, SlotStatus, State, Status};
use super::metrics::add;
use super::recent::Samples;
use super::recent_latency::{LatencyCounts, RecentLatencies};
use super::{CleanupMetrics, Telemetry};

/// What the admin server and systemd report.
pub struct ProcessStatus {
    /// The slot in the settings.
    outbox: String,
    database: Option<String>,
    /// Never empty.
    relays: RwLock<Vec<Arc<Telemetry>>>,
    /// Of the table, which all relays share.
    pub swept: CleanupMetrics,
    pub certificates: Certificates,
    /// What tells the replicas of one outbox from those of another.
    info: Registry,
    samples: Mutex<Samples>,
    latencies: Mutex<RecentLatencies>,
    events: Events,
}

impl ProcessStatus {
    /// Shows one relay, of an outbox in `database` (`host:port/name`).
    pub fn of(relay: Arc<Telemetry>, database: &str) -> Arc<ProcessStatus> {
        ProcessStatus::with_events(relay, database, Events::default())
    }

    /// The same, and the recent events.
    pub fn with_events(relay: Arc<Telemetry>, database: &str, events: Events) -> Arc<ProcessStatus> {
        let outbox = relay.status().slot.name.unwrap_or_default();
        let info = Registry::new();
        let labels = Opts::new(
            "walpost_relay_info",
            "1, with the slot of the settings and its database as labels: the same for all replicas of an outbox.",
        );
        let labels = labels.const_label("database", database).const_label("slot", &outbox);
        add(&info, IntGauge::with_opts(labels)).set(1);
        relay.report_to(&events);
        let (relays, samples) = (RwLock::new(vec![relay]), Mutex::default());
        let (swept, certificates) = (CleanupMetrics::default(), Certificates::default());
        let database = (!database.is_empty()).then(|| database.to_owned());
        let latencies = Mutex::default();
        Arc::new(ProcessStatus { outbox, database, relays, swept, certificates, info, samples, latencies, events })
    }

    /// Shows these from now on, in this order. An empty list is ignored.
    pub fn show(&self, relays: Vec<Arc<Telemetry>>) {
        relays.iter().for_each(|relay| relay.report_to(&self.events));
        if !relays.is_empty() {
            *self.relays.write().unwrap_or_else(PoisonError::into_inner) = relays;
        }
    }

    /// Removes a relay that has ended, unless it is the only one.
    pub fn hide(&self, ended: &Arc<Telemetry>) {
        let mut relays = self.relays.write().unwrap_or_else(PoisonError::into_inner);
        if relays.len() > 1 {
            relays.retain(|relay| !Arc::ptr_eq(relay, ended));
        }
    }

    fn relays(&self) -> Vec<Arc<Telemetry>> {
        self.relays.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The status of this moment with its recent history.
    pub fn status(&self) -> Status {
        let mut recent = self.samples().recent(self.topics(), &self.events.failed());
        recent.events = self.events.newest();
        let latencies = self.latencies().of_last_minute(self.latency_counts());
        (recent.latency_p50_seconds, recent.latency_p99_seconds) = (latencies.quantile(0.5), latencies.quantile(0.99));
        Status { recent: Some(recent), database: self.database.clone(), ..self.now() }
    }

    /// Adds a sample to the history. Call it every [`super::recent::SAMPLE_EVERY`].
    pub(super) fn sample(&self) {
        let (now, topics) = (self.now(), self.topics());
        self.samples().add(Instant::now(), &now, topics);
        self.latencies().add(self.latency_counts());
    }

    fn latencies(&self) -> MutexGuard<'_, RecentLatencies> {
        self.latencies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latency_counts(&self) -> LatencyCounts {
        LatencyCounts::of(self.relays().iter().flat_map(|relay| relay.metrics.end_to_end_latencies()))
    }

    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Messages of each topic since the start.
    fn topics(&self) -> HashMap<String, u64> {
        let mut topics = HashMap::new();
        for (name, published) in self.relays().iter().flat_map(|relay| relay.metrics.published_by_topic()) {
            *topics.entry(name).or_default() += published;
        }
        topics
    }

    /// The status of this moment.
    pub fn now(&self) -> Status {
        let mut each: Vec<Status> = self.relays().iter().map(|relay| relay.status()).collect();
        let status = match each.as_slice() {
            [_] => each.remove(0),
            _ => aggregate(&self.outbox, each),
        };
        Status { cleanup_error: self.swept.failure(), ..status }
    }

    /// Whether the loop of every relay has turned.
    pub fn has_begun(&self) -> bool {
        self.relays().iter().all(|relay| relay.since_turn().is_some())
    }

    /// None: `/livez` answers 200. Else the sentence that it answers with.
    pub fn why_not_live(&self) -> Option<String> {
        self.relays().iter().find(|relay| !relay.is_live()).map(|relay| relay.why_not_live())
    }

    /// The text of `/metrics`.
    pub fn metrics_text(&self) -> Result<String, prometheus::Error> {
        let relays = self.relays();
        let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
        // What is of the process is the same in each of them.
        let common = relays.first().map(|relay| relay.metrics.process.gather()).unwrap_or_default();
        let common = [common, self.info.gather(), self.swept.registry.gather(), self.certificates.gather()]
            .into_iter()
            .flatten();
        for mut family in common.chain(relays.iter().flat_map(|relay| relay.families())) {
            let metrics = family.take_metric();
            families.entry(family.name().to_owned()).or_insert(family).mut_metric().extend(metrics);
        }
        TextEncoder::new().encode_to_string(&families.into_values().collect::<Vec<_>>())
    }
}

/// The worst first: what needs a manual decision, what stands still, what is behind.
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

/// One status for the shards of an outbox. Each slot lags behind the same log, so positions and their distances are those of the
/// slowest; what is counted is added up.
fn aggregate(outbox: &str, shards: Vec<Status>) -> Status {
    let worst_by = |state: fn(&Status) -> State| {
        shards.iter().min_by_key(|status| BY_SEVERITY.iter().position(|known| *known == state(status))).cloned()
    };
    // Readiness depends on this process alone, but the reason may be that of a shard whose leader is blocked.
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
    let slots = || shards.iter().map(|status| &status.slot);
    Status {
        cleanup_error: None,
        leader: worst.leader.clone(),
        database: None,
        table: worst.table.clone(),
        state: own.state,
        reason: Some(format!("{name}: {}", worst.reason())),
        remedy: worst.remedy.clone(),
        slot: SlotStatus {
            name: Some(outbox.to_owned()),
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
        published: sum(|status| status.published),
        kafka: end(|status| &status.kafka),
        postgres: end(|status| &status.postgres),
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
    fn one_relay_is_shown_as_it_is() {
        let relay = shard(0, State::Streaming);
        let process = ProcessStatus::of(relay.clone(), "db:5432/shop");
        assert_eq!(process.now(), relay.status());
        assert!(!serde_json::to_string(&process.status()).unwrap().contains("shards"));
    }

    #[test]
    fn shards_are_as_ready_as_the_least_ready_and_add_up() {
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
        assert_eq!(severity, all, "every state has its gravity");
    }

    #[test]
    fn a_blocked_leader_of_one_shard_is_reported_but_does_not_affect_readiness() {
        let (process, standby) = (ProcessStatus::of(shard(0, State::Starting), ""), shard(1, State::Standby));
        let leader = crate::status::LeaderStatus { state: Some(State::Stalled), ..Default::default() };
        standby.update(|status| status.leader = Some(leader));
        process.show(vec![shard(0, State::Streaming), standby]);
        let status = process.now();
        assert_eq!((status.state, status.outbox_state()), (State::Streaming, State::Stalled));
        assert_eq!(status.reason(), "walpost_1_1: why 1");
    }

    #[test]
    fn metrics_of_shards_differ_by_a_label_and_those_of_the_process_come_once() {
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
        let info = "walpost_relay_info{database=\"db:5432/shop\",slot=\"walpost_1_0\"} 1\n";
        assert!(text.contains(info), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("process_start_time_seconds")).count(), 1);
    }
}
