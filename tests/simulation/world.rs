//! The shared state of a simulation run, including the first violation of a guarantee. One mutex protects the state,
//! and it is never held across an await point.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use walpost::config::{OnPoison, ProducerKind};

use crate::failover::Incidents;
use crate::kafka::SimulatedKafka;
use crate::ledger::DeliveryLedger;
use crate::log::SimulatedWal;
use crate::parked::ParkedTable;
use crate::plan::{FailoverPlan, SeedPlan};
use crate::postgres::SimulatedPostgres;
use crate::relay::ObservedRelay;
use crate::rng::Rng;
use crate::streaming::StreamingPlan;

/// The environment of the relays in one simulation run: the state of the simulated Postgres and Kafka, and the signals
/// that wake their tasks.
pub struct SimulatedEnvironment {
    state: Mutex<WorldState>,
    /// Wakes the walsenders when the WAL has grown or they have other work.
    pub log_grown: Notify,
    /// Wakes the Kafka task when an event has been scheduled.
    pub kafka_work: Notify,
    /// Announces that Postgres has started, is shutting down or is down.
    pub server: watch::Sender<PostgresStatus>,
}

/// A reference-counted handle to the [`SimulatedEnvironment`]. Every task of a run holds one.
pub type SharedWorld = Arc<SimulatedEnvironment>;

/// Whether the simulated Postgres server is running, shutting down or down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostgresStatus {
    Up,
    /// The server is shutting down, and reports that to its clients.
    Stopping,
    Down,
}

/// Whether the step-by-step trace of a run is discarded, printed, or collected for comparison.
pub enum TraceMode {
    Off,
    Print,
    Keep(Vec<String>),
}

/// All mutable state of one simulation run: the simulated servers, the relay processes, the random number generators
/// and the ledger that checks the guarantees.
pub struct WorldState {
    pub plan: SeedPlan,
    pub rng: Rng,
    pub log: SimulatedWal,
    pub ledger: DeliveryLedger,
    pub postgres: SimulatedPostgres,
    pub incidents: Incidents,
    pub parked: ParkedTable,
    pub kafka: SimulatedKafka,
    pub relays: Vec<ObservedRelay>,
    /// A separate generator for the topic misconfiguration, so that it does not affect the seed's other choices.
    pub topic_rng: Rng,
    /// A separate generator for the connections of new Kafka clients.
    pub bootstrap_rng: Rng,
    /// Whether a new Kafka client may fail to connect, or reach another cluster.
    pub has_unreliable_bootstrap: bool,
    /// Whether `route.topic` yields a valid topic name.
    pub names_topics: bool,
    /// Whether the first copies in each partition must be in commit order, and not only those of each key.
    pub checks_partition_order: bool,
    /// Whether fault injection has ended.
    pub faults_stopped: bool,
    pub violation: Option<String>,
    pub trace: TraceMode,
    /// The walsender sends rows long after their commit, so relays pause between reads and hold records back.
    pub backlog: bool,
    /// None if `postgres.streaming` is off.
    pub streaming: Option<StreamingPlan>,
    pub began: Instant,
}

impl SimulatedEnvironment {
    pub fn new(seed: u64, trace: TraceMode) -> SharedWorld {
        let mut rng = Rng::of(seed);
        let mut topic_rng = Rng::of(!seed);
        let mut failover_rng = Rng::of(seed.rotate_left(32) ^ 2);
        let mut plan = SeedPlan::of(&mut rng, FailoverPlan::of(&mut failover_rng));
        if seed % 3 == 2 {
            plan.producer = ProducerKind::Direct;
        } else if seed % 6 == 4 {
            plan.producer = ProducerKind::Auto;
        }
        let streaming = StreamingPlan::of(seed);
        // The seeds with streaming enable logical messages, which rule out an automatic recovery.
        let loses_slots = streaming.is_none() && failover_rng.percent(30);
        let defers_topics = !loses_slots && failover_rng.percent(6);
        if loses_slots {
            plan.lose_slots(&mut failover_rng);
        } else if defers_topics {
            plan.defer_topics();
        }
        // Only parked rows can wait for a corrected configuration.
        let names_topics = loses_slots || plan.on_poison != OnPoison::Park || !topic_rng.percent(15);
        let now = Instant::now();
        let state = WorldState {
            log: SimulatedWal::new(&plan),
            ledger: DeliveryLedger::new(plan.on_poison),
            postgres: SimulatedPostgres::new(now),
            incidents: Incidents::default(),
            parked: ParkedTable::default(),
            kafka: SimulatedKafka::new(&plan, now),
            relays: Vec::new(),
            names_topics,
            checks_partition_order: names_topics && !loses_slots && plan.keeps_partition_order(),
            topic_rng,
            bootstrap_rng: Rng::of(seed.rotate_left(32) ^ 1),
            has_unreliable_bootstrap: seed.is_multiple_of(5),
            faults_stopped: false,
            violation: None,
            trace,
            backlog: seed.is_multiple_of(2),
            streaming,
            began: now,
            plan,
            rng,
        };
        let (server, _) = watch::channel(PostgresStatus::Up);
        Arc::new(SimulatedEnvironment {
            state: Mutex::new(state),
            log_grown: Notify::new(),
            kafka_work: Notify::new(),
            server,
        })
    }

    pub fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps for a period of virtual time.
    pub async fn pass(&self, time: Duration) {
        sleep_until(Instant::now() + time).await;
    }
}

impl WorldState {
    /// Adds a step to the trace. The text is formatted only if tracing is enabled.
    pub fn note(&mut self, text: impl FnOnce() -> String) {
        let seconds = self.began.elapsed().as_secs_f64();
        match &mut self.trace {
            TraceMode::Off => {}
            TraceMode::Print => println!("{seconds:9.3}  {}", text()),
            TraceMode::Keep(lines) => lines.push(format!("{seconds:9.3}  {}", text())),
        }
    }

    /// Records the violation of a guarantee. The run reports only the first one.
    pub fn violated(&mut self, text: impl Into<String>) {
        let text = text.into();
        self.note(|| format!("VIOLATION: {text}"));
        self.violation.get_or_insert(text);
    }

    /// Returns true with a probability of `permille` in 1000, and false once fault injection has ended.
    pub fn happens(&mut self, permille: u32) -> bool {
        !self.faults_stopped && self.rng.permille(permille)
    }
}
