//! Runs one seed in three phases. Faults are injected for a while, then the relays must deliver and confirm every row,
//! and finally they are restarted gracefully, which must cause no duplicates.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::Instant;
use walpost::config::OnPoison;
use walpost::injected_bug::{Bug, inject};
use walpost::status::State as RelayState;
use walpost::stream::session::protocol::PgoutputMode;

use crate::killable::{KillSwitch, Killable};
use crate::postgres::SlotCondition;
use crate::world::{PostgresStatus, SharedWorld, SimulatedEnvironment, TraceMode, WorldState};
use crate::{faults, kafka, parked, relay};

/// The time within which the relays must catch up after the last fault.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(900);
/// The interval between two checks of the relays.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The longest time that a relay may report a healthy state without delivering its in-flight rows.
const STUCK_AFTER: Duration = Duration::from_secs(25);
/// An idle relay writes a checkpoint once the WAL is a megabyte past the previous one.
const LAG_BYTES_MOST: u64 = (1 << 20) + 20_000;
/// The time that a relay may take to stop in addition to `shutdown.timeout`.
const STOPS_WITHIN: Duration = Duration::from_secs(60);

/// The result of simulating one seed: the first violated guarantee, if any, and statistics.
pub struct SeedOutcome {
    pub violation: Option<String>,
    pub rows: usize,
    pub duplicates: u64,
    pub recoveries: u32,
    pub virtual_time: Duration,
    /// This is empty unless the trace mode is [`TraceMode::Keep`].
    pub trace: Vec<String>,
}

/// Runs one seed, optionally with a bug injected into the relays. The same seed always gives the same run.
pub fn run(seed: u64, bug: Option<Bug>, trace: TraceMode) -> SeedOutcome {
    inject(bug);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async move {
        let world = SimulatedEnvironment::new(seed, trace);
        let began = Instant::now();
        {
            let mut state = world.lock();
            let plan = format!("{:?}", state.plan);
            state.note(|| plan);
        }
        // The real session runs on one thread, so its future need not be `Send`.
        LocalSet::new().run_until(run_phases(&world)).await;
        let mut state = world.lock();
        SeedOutcome {
            violation: state.violation.take(),
            rows: state.log.rows.len(),
            duplicates: state.ledger.duplicates,
            recoveries: state.incidents.recoveries,
            virtual_time: began.elapsed(),
            trace: match std::mem::replace(&mut state.trace, TraceMode::Off) {
                TraceMode::Keep(lines) => lines,
                TraceMode::Off | TraceMode::Print => Vec::new(),
            },
        }
    })
}

async fn run_phases(world: &SharedWorld) {
    let (fault_duration, standby) = {
        let state = world.lock();
        (state.plan.fault_duration, state.plan.standby)
    };
    tokio::spawn(kafka::run(world.clone()));
    tokio::spawn(faults::write(world.clone()));
    tokio::spawn(faults::happen(world.clone()));
    tokio::spawn(faults::fix_topic(world.clone()));
    tokio::spawn(parked::run_operator(world.clone()));
    for _ in 0..=u32::from(standby) {
        let supervisor = spawn_local(supervise_relay(world.clone()));
        let world = world.clone();
        spawn_local(async move {
            if let Err(panic) = supervisor.await {
                world.lock().violated(format!("an assertion of the relay has failed: {panic}"));
            }
        });
    }
    let until = Instant::now() + fault_duration;
    while Instant::now() < until {
        if !check_relays(world).await {
            return;
        }
    }
    stop_faults(world).await;
    if !wait(world, WorldState::has_converged, "all rows are confirmed and reported").await || has_to_wait(world) {
        return;
    }
    if world.lock().is_stopped_at_poison() {
        // The operator's remedy is to restart the relays with `on_poison = "skip"`.
        {
            let mut state = world.lock();
            state.note(|| "new relays skip poison rows from now on".to_owned());
            state.ledger.policy = OnPoison::Skip;
        }
        stop_all(world).await;
        if !wait(world, WorldState::has_converged, "all rows after the poison row are confirmed").await {
            return;
        }
    }
    end(world).await;
}

/// Restarts the relays gracefully, and checks that this causes no duplicates.
async fn end(world: &SharedWorld) {
    stop_all(world).await;
    let before = world.lock().ledger.stored_count();
    if !wait(world, WorldState::has_converged, "a new relay streams").await {
        return;
    }
    let after = world.lock().ledger.stored_count();
    if after != before {
        world.lock().violated(format!("{} rows were duplicated after a graceful stop", after - before));
    }
}

/// Returns whether the relays are blocked until an operator decides.
fn has_to_wait(world: &SharedWorld) -> bool {
    world.lock().postgres.awaited_decision.is_some()
}

/// Supervises one relay: it starts a new process whenever the previous one has exited.
async fn supervise_relay(world: SharedWorld) {
    loop {
        let kill_switch = Arc::new(KillSwitch::default());
        let (number, stopped) = relay::new(&world, &kill_switch);
        let life = relay::live(world.clone(), number, stopped.clone());
        let Ok(ended) = AssertUnwindSafe(Killable::new(life, kill_switch)).catch_unwind().await else {
            return world.lock().violated(format!("relay {number} panics, because an invariant is broken"));
        };
        let pause = {
            let mut state = world.lock();
            state.note(|| format!("relay {number}: has exited: {ended:?}"));
            let relay = &mut state.relays[number as usize];
            relay.alive = false;
            relay.streams = false;
            if ended.is_none() {
                state.note(|| format!("relay {number}: was killed"));
            }
            let range = if state.faults_stopped { 0..=1_000 } else { 0..=6_000 };
            state.rng.delay(range)
        };
        world.pass(pause).await;
    }
}

/// Ends fault injection and restores every component.
async fn stop_faults(world: &SharedWorld) {
    {
        let mut state = world.lock();
        let now = Instant::now();
        state.note(|| "no more faults".to_owned());
        state.faults_stopped = true;
        state.postgres.blocked_until = now;
        for broker in &mut state.kafka.brokers {
            broker.up = true;
            broker.frozen_until = now;
        }
        for topic in &mut state.kafka.topics {
            topic.authorised = true;
            topic.partitions.iter_mut().for_each(|partition| partition.no_leader_until = None);
        }
        let kill_switches: Vec<_> = state.relays.iter().map(|relay| relay.kill_switch.clone()).collect();
        drop(state);
        for kill_switch in kill_switches {
            kill_switch.freeze_until(now);
            kill_switch.wake();
        }
    }
    world.kafka_work.notify_one();
    world.log_grown.notify_waiters();
    // A stopped Postgres server restarts by itself.
    while *world.server.borrow() != PostgresStatus::Up {
        world.pass(CHECK_EVERY).await;
    }
}

/// Waits until `reached` returns true. Returns false if a guarantee is violated or the wait times out.
async fn wait(world: &SharedWorld, reached: fn(&mut WorldState) -> bool, what: &str) -> bool {
    let until = Instant::now() + CATCH_UP_WITHIN;
    loop {
        if !check_relays(world).await {
            return false;
        }
        let mut state = world.lock();
        if reached(&mut state) {
            return true;
        }
        if Instant::now() > until {
            let states = state.reported_states();
            let missing = state.missing();
            state.violated(format!(
                "{CATCH_UP_WITHIN:?} after the last fault, the run still waits until {what}: {states}; {missing}"
            ));
            return false;
        }
    }
}

/// Sleeps for a second and checks every relay. Returns false if a guarantee has been violated.
async fn check_relays(world: &SharedWorld) -> bool {
    world.pass(CHECK_EVERY).await;
    let mut state = world.lock();
    for number in 0..state.relays.len() {
        state.check_relay(number);
    }
    state.violation.is_none()
}

/// Tells all relays to stop, and waits until they have.
async fn stop_all(world: &SharedWorld) {
    let (stops, within) = {
        let mut state = world.lock();
        state.note(|| "all relays are told to stop".to_owned());
        let living = |number: &usize| state.relays[*number].alive;
        let living: Vec<usize> = (0..state.relays.len()).filter(living).collect();
        for number in &living {
            state.relays[*number].stop.send_replace(true);
        }
        (living, state.plan.shutdown_timeout + STOPS_WITHIN)
    };
    let until = Instant::now() + within;
    let mut left = stops;
    while !left.is_empty() {
        if !check_relays(world).await {
            return;
        }
        let mut state = world.lock();
        left.retain(|number| state.relays[*number].alive);
        if Instant::now() > until {
            return state.violated(format!("relays {left:?} did not stop within {within:?}"));
        }
    }
}

impl WorldState {
    /// Checks that the status that a relay reports is accurate.
    fn check_relay(&mut self, number: usize) {
        let relay = &self.relays[number];
        if !relay.alive || relay.kill_switch.frozen_until().is_some() {
            return;
        }
        let status = relay.telemetry.status();
        let in_flight = status.in_flight.messages.unwrap_or(0);
        let alive = relay.telemetry.is_live() || relay.was_frozen || !relay.streams;
        if !alive {
            self.violated(format!("relay {number}: its main loop is blocked"));
        }
        let relay = &mut self.relays[number];
        if in_flight == 0 || !relay.streams {
            relay.delivered_at = Instant::now();
        }
        let stuck = relay.delivered_at.elapsed() > STUCK_AFTER;
        let fine = matches!(status.state, RelayState::Streaming | RelayState::CatchingUp | RelayState::Standby);
        if stuck && fine && !relay.was_frozen {
            self.violated(format!("relay {number} reports {} but has stopped delivering rows", status.state));
        }
        if in_flight > self.plan.window_messages as u64 {
            self.violated(format!("relay {number} holds {in_flight} rows"));
        }
    }

    /// Returns whether every row is delivered and confirmed and a relay reports that, or a relay reports the decision
    /// that it waits for.
    fn has_converged(&mut self) -> bool {
        if let Some(awaited) = self.postgres.awaited_decision
            && self.relays.iter().any(|relay| relay.alive && relay.telemetry.status().state == awaited)
        {
            return true;
        }
        let stands = self.is_stopped_at_poison();
        let expected = if stands { RelayState::Stopped } else { RelayState::Streaming };
        let Some(relay) = self.relays.iter().find(|relay| relay.alive && relay.streams) else { return false };
        let status = relay.telemetry.status();
        if status.state != expected || self.postgres.slot != SlotCondition::Usable {
            return false;
        }
        if self.postgres.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.timeline != self.postgres.timeline) {
            // The relay has yet to notice a failover.
            return false;
        }
        if stands {
            return relay.window.is_empty() || status.in_flight.messages.is_some();
        }
        if matches!(relay.protocol, PgoutputMode::Fallback { until } if until < self.restart_lsn()) {
            return false;
        }
        let lag = self.log.end.bytes_since(self.postgres.confirmed);
        let all = self.log.transactions.last().is_none_or(|last| last.end_lsn <= self.postgres.confirmed);
        let all = all && self.parked.is_empty();
        all && lag <= LAG_BYTES_MOST && status.in_flight.messages == Some(0) && self.ledger.missing(&self.log).is_none()
    }

    fn is_stopped_at_poison(&mut self) -> bool {
        self.ledger.is_stopped_at_poison(&self.log)
    }

    fn reported_states(&self) -> String {
        let of = |relay: &crate::relay::ObservedRelay| {
            let status = relay.telemetry.status();
            format!("{} ({})", status.state, status.reason.unwrap_or_default())
        };
        let relays = self.relays.iter().enumerate().filter(|(_, relay)| relay.alive);
        relays.map(|(number, relay)| format!("relay {number} reports {}", of(relay))).collect::<Vec<_>>().join(", ")
    }

    fn missing(&mut self) -> String {
        let confirmed = self.postgres.confirmed;
        let end = self.log.end;
        let row = self.ledger.missing(&self.log);
        format!("confirmed {confirmed} of {end}, first missing row: {row:?}")
    }
}
