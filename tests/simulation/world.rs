//! Everything there is in a run beside the relays themselves, behind one lock that is never held across an await; and
//! the finding of a broken promise.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use walpost::config::OnPoison;

use crate::kafka::Kafka;
use crate::ledger::DeliveryLedger;
use crate::log::SimulatedWal;
use crate::parked::ParkedTable;
use crate::plan::SeedPlan;
use crate::postgres::Postgres;
use crate::relay::Relay;
use crate::rng::Rng;
use crate::streaming::StreamingPlan;

/// The simulated servers and the signals between them, which all tasks of a run share.
pub struct World {
    state: Mutex<State>,
    /// The log has grown, or a walsender has something else to do.
    pub log_grown: Notify,
    /// Something was added to Kafka's agenda.
    pub kafka_work: Notify,
    /// A relay is to die, to freeze, or to thaw.
    pub server: watch::Sender<ServerState>,
}

pub type Shared = Arc<World>;

/// What Postgres does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerState {
    Up,
    /// It says so before it goes.
    Stopping,
    Down,
}

/// What is told of a run.
pub enum TraceMode {
    Off,
    Print,
    Keep(Vec<String>),
}

pub struct State {
    pub plan: SeedPlan,
    pub rng: Rng,
    pub log: SimulatedWal,
    pub ledger: DeliveryLedger,
    pub postgres: Postgres,
    pub parked: ParkedTable,
    pub kafka: Kafka,
    pub relays: Vec<Relay>,
    /// Of its own, so that a seed decides on everything else as it does without it.
    pub topic_dice: Rng,
    /// The settings give rows a legal topic.
    pub names_topics: bool,
    /// No fault happens any more.
    pub calm: bool,
    pub broken: Option<String>,
    pub trace: TraceMode,
    /// The walsender sends rows long after their commit, so relays pause between reads and hold records back.
    pub backlog: bool,
    /// None if `postgres.streaming` is off.
    pub streaming: Option<StreamingPlan>,
    pub began: Instant,
}

impl World {
    pub fn new(seed: u64, trace: TraceMode) -> Shared {
        let mut rng = Rng::of(seed);
        let mut topic_dice = Rng::of(!seed);
        let plan = SeedPlan::of(&mut rng);
        let now = Instant::now();
        let state = State {
            log: SimulatedWal::new(&plan),
            ledger: DeliveryLedger::new(plan.on_poison),
            postgres: Postgres::new(now),
            parked: ParkedTable::default(),
            kafka: Kafka::new(&plan, now),
            relays: Vec::new(),
            // Only what is parked can wait for other settings.
            names_topics: plan.on_poison != OnPoison::Park || !topic_dice.percent(15),
            topic_dice,
            calm: false,
            broken: None,
            trace,
            backlog: seed.is_multiple_of(2),
            streaming: StreamingPlan::of(seed),
            began: now,
            plan,
            rng,
        };
        let (server, _) = watch::channel(ServerState::Up);
        Arc::new(World { state: Mutex::new(state), log_grown: Notify::new(), kafka_work: Notify::new(), server })
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets virtual time pass.
    pub async fn pass(&self, time: Duration) {
        sleep_until(Instant::now() + time).await;
    }
}

impl State {
    /// One step of the trace; its text is only made where somebody reads it.
    pub fn note(&mut self, text: impl FnOnce() -> String) {
        let seconds = self.began.elapsed().as_secs_f64();
        match &mut self.trace {
            TraceMode::Off => {}
            TraceMode::Print => println!("{seconds:9.3}  {}", text()),
            TraceMode::Keep(lines) => lines.push(format!("{seconds:9.3}  {}", text())),
        }
    }

    /// A promise is broken. The first one counts.
    pub fn violated(&mut self, text: impl Into<String>) {
        let text = text.into();
        self.note(|| format!("BROKEN: {text}"));
        self.broken.get_or_insert(text);
    }

    /// Of a thousand, while there are faults at all.
    pub fn happens(&mut self, permille: u32) -> bool {
        !self.calm && self.rng.permille(permille)
    }
}
