//! The tasks that inject faults at random times and write the workload.

use std::time::Duration;

use tokio::time::Instant;

use crate::log::BEGINNING;
use crate::plan::Fault;
use crate::postgres::SlotCondition;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

/// Commits transactions to the outbox and to other tables until fault injection ends.
pub async fn write(world: SharedWorld) {
    let (total, mut left) = {
        let mut state = world.lock();
        let total = state.plan.transactions;
        let backlog = if state.rng.percent(30) { state.rng.below(total) } else { 0 };
        for _ in 0..backlog {
            state.write();
        }
        (total, total - backlog)
    };
    loop {
        let pause = {
            let mut state = world.lock();
            let between = state.plan.fault_duration.as_millis() as u64 / (total + 1);
            if state.rng.percent(40) { Duration::ZERO } else { state.rng.millis(0..=between * 3) }
        };
        if !pause.is_zero() {
            world.pass(pause).await;
        }
        let held = {
            let mut state = world.lock();
            if left == 0 || state.faults_stopped {
                return;
            }
            let held = state.is_log_held() || *world.server.borrow() != PostgresStatus::Up;
            if !held {
                state.write();
                left -= 1;
            }
            held
        };
        if held {
            world.pass(Duration::from_millis(500)).await;
        }
        world.log_grown.notify_waiters();
    }
}

/// Corrects `route.topic` at a random time. Some seeds start with a value that yields no valid topic name.
pub async fn fix_topic(world: SharedWorld) {
    let until = {
        let mut state = world.lock();
        let most = state.plan.fault_duration.as_millis() as u64;
        state.topic_rng.millis(0..=most)
    };
    world.pass(until).await;
    world.lock().fix_topic();
}

/// Injects the plan's faults at random intervals until fault injection ends.
pub async fn happen(world: SharedWorld) {
    loop {
        let pause = {
            let mut state = world.lock();
            let between = state.plan.between_faults.clone();
            state.rng.millis(between)
        };
        world.pass(pause).await;
        let fault = {
            let mut state = world.lock();
            if state.faults_stopped || state.plan.faults.is_empty() {
                return;
            }
            let WorldState { plan, rng, .. } = &mut *state;
            *rng.pick(&plan.faults)
        };
        match fault {
            Fault::RestartPostgres => restart(&world).await,
            Fault::KillPostgres | Fault::FailOver | Fault::LoseWal | Fault::RestoreCopy => kill(&world, fault).await,
            Fault::FreezeRelay => freeze(&world).await,
            _ => world.lock().inject_fault(fault),
        }
        world.kafka_work.notify_one();
        world.log_grown.notify_waiters();
    }
}

async fn restart(world: &SharedWorld) {
    world.lock().note(|| "Postgres: restarts".to_owned());
    world.server.send_replace(PostgresStatus::Stopping);
    // The server waits for its walsenders to exit, and a relay must not delay that.
    for _ in 0..50 {
        world.pass(Duration::from_millis(100)).await;
        if world.lock().postgres.holder.is_none() {
            break;
        }
    }
    world.server.send_replace(PostgresStatus::Down);
    let pause = {
        let mut state = world.lock();
        let unheard = state.plan.has(Fault::HangStream) || state.plan.has(Fault::FreezeRelay);
        if state.postgres.holder.take().is_some() && !unheard {
            state.violated("the server's shutdown had to wait for a relay");
        }
        if state.plan.old_postgres && state.rng.percent(60) {
            state.revert_slot();
        } else {
            state.postgres.on_disk = state.postgres.confirmed;
        }
        state.rng.delay(100..=4_000)
    };
    come_back(world, pause).await;
}

async fn kill(world: &SharedWorld, fault: Fault) {
    world.lock().note(|| "Postgres: crashes".to_owned());
    world.server.send_replace(PostgresStatus::Down);
    let pause = {
        let mut state = world.lock();
        state.postgres.holder = None;
        let slot_at = state.postgres.confirmed;
        state.revert_slot();
        if fault != Fault::KillPostgres {
            let lost = state.rng.within(0..=3_000);
            let end = walpost::units::Lsn(state.log.end.0.saturating_sub(lost).max(BEGINNING.0));
            if fault == Fault::FailOver {
                state.promote(end, slot_at);
            } else if fault == Fault::RestoreCopy {
                state.restore(end);
            } else {
                state.lose_log(end, false);
                state.incidents.looks_deliberate = true;
                let alive = (0..state.relays.len()).filter(|number| state.relays[*number].alive);
                state.postgres.unaware = alive.map(|number| number as u32).collect();
            }
        }
        // Epochs are numbered by the second in which they begin, so the server stays down for more than a second.
        state.rng.delay(1_500..=6_000)
    };
    come_back(world, pause).await;
}

async fn come_back(world: &SharedWorld, pause: Duration) {
    world.pass(pause).await;
    world.lock().note(|| "Postgres: is running again".to_owned());
    world.lock().postgres.end_connections();
    world.server.send_replace(PostgresStatus::Up);
}

/// Suspends a relay process for a while, as SIGSTOP and SIGCONT do.
async fn freeze(world: &SharedWorld) {
    let (kill_switch, time) = {
        let mut state = world.lock();
        let Some(number) = state.any_relay() else { return };
        let time = state.rng.delay(100..=70_000);
        state.note(|| format!("relay {number}: is frozen for {time:?}"));
        let relay = &mut state.relays[number];
        relay.was_frozen = true;
        (relay.kill_switch.clone(), time)
    };
    kill_switch.freeze_until(Instant::now() + time);
    let world = world.clone();
    tokio::spawn(async move {
        world.pass(time).await;
        kill_switch.wake();
        world.kafka_work.notify_one();
    });
}

impl WorldState {
    /// Commits one transaction.
    pub fn write(&mut self) {
        let visible_at = self.visible_at();
        let WorldState { plan, rng, log, .. } = self;
        if rng.percent(30) {
            // Other tables are written too, sometimes enough to make an idle relay advance its checkpoint.
            log.grow(if rng.percent(10) { 2 << 20 } else { rng.within(1..=5_000) });
        }
        if plan.old_postgres && rng.percent(30) {
            log.commit_empty();
        }
        log.commit(plan, rng, visible_at);
        if rng.percent(10) {
            // A server checkpoint writes the slot's position to disk.
            self.postgres.on_disk = self.postgres.confirmed;
        }
    }

    /// Corrects `route.topic` for the relays that start from now on, and stops the running ones.
    pub fn fix_topic(&mut self) {
        if std::mem::replace(&mut self.names_topics, true) {
            return;
        }
        self.note(|| "an operator corrects route.topic and restarts the relays".to_owned());
        for relay in &self.relays {
            relay.stop.send_replace(true);
        }
    }

    /// Returns a random running relay process.
    fn any_relay(&mut self) -> Option<usize> {
        let alive: Vec<usize> = (0..self.relays.len()).filter(|number| self.relays[*number].alive).collect();
        (!alive.is_empty()).then(|| *self.rng.pick(&alive))
    }

    /// Returns a random producer that has queued or in-flight records.
    fn any_producer(&mut self) -> Option<usize> {
        let busy = |producer: &crate::kafka::producer::Producer| {
            !producer.ended && producer.parts.values().any(|part| !part.out.is_empty() || !part.queue.is_empty())
        };
        let of: Vec<usize> =
            self.kafka.producers.iter().enumerate().filter(|(_, producer)| busy(producer)).map(|(at, _)| at).collect();
        (!of.is_empty()).then(|| *self.rng.pick(&of))
    }

    fn inject_fault(&mut self, fault: Fault) {
        let now = Instant::now();
        match fault {
            Fault::CutStream | Fault::HangStream => {
                let Some(relay) = self.any_relay() else { return };
                let Some(walsender) = self.relays[relay].walsender.clone() else { return };
                if fault == Fault::CutStream { walsender.cut.notify_one() } else { walsender.hang.notify_one() }
            }
            Fault::MoveSlot => {
                // Without a checkpoint, a relay accepts the slot's position and cannot detect the move.
                if self.postgres.holder.is_none() && self.postgres.checkpoint.is_some() {
                    let to = self.log.end;
                    self.note(|| format!("an operator moves the slot to {to}"));
                    self.postgres.place_slot(to);
                    self.incidents.looks_deliberate = true;
                    self.postgres.moved = true;
                }
            }
            Fault::DropSlot => {
                self.note(|| "an operator drops the slot".to_owned());
                self.incidents.looks_deliberate = true;
                self.lose_slot(SlotCondition::Missing);
            }
            Fault::InvalidateSlot => self.lose_slot(SlotCondition::Invalidated),
            Fault::DeleteRows => self.delete_rows(),
            Fault::ChangePublication => {
                self.note(|| "an operator changes the publication".to_owned());
                self.postgres.fingerprint += 1;
            }
            Fault::BlockStatements => {
                let time = self.rng.delay(1_000..=70_000);
                self.note(|| format!("all statements are blocked for {time:?}"));
                self.postgres.blocked_until = now + time;
            }
            Fault::KillRelay => {
                let Some(relay) = self.any_relay() else { return };
                let steps = self.rng.delay(0..=200).as_millis() as u64;
                self.note(|| format!("relay {relay}: is killed after {steps} steps"));
                self.relays[relay].kill_switch.kill_after(steps);
            }
            Fault::StopRelay => {
                let Some(relay) = self.any_relay() else { return };
                self.note(|| format!("relay {relay}: is told to stop"));
                self.relays[relay].stop.send_replace(true);
            }
            Fault::FreezeBroker => self.freeze_broker(now),
            Fault::StopBroker => self.stop_broker(now),
            Fault::BreakLinks => {
                let broker = self.rng.below(self.kafka.brokers.len() as u64) as usize;
                for producer in 0..self.kafka.producers.len() {
                    self.break_link(producer, broker, now);
                }
            }
            Fault::NoLeader => self.no_leader(now),
            Fault::SilenceProducer => {
                let Some(producer) = self.any_producer() else { return };
                self.note(|| format!("producer {producer} stops sending and reporting"));
                for broker in 0..self.kafka.brokers.len() {
                    self.break_link(producer, broker, now);
                }
                self.kafka.producers[producer].silent = true;
            }
            Fault::MuteProducer => {
                let Some(producer) = self.any_producer() else { return };
                self.note(|| format!("producer {producer} does not report the responses to its requests"));
                let ours = self.kafka.requests.values_mut().filter(|request| request.producer == producer);
                ours.for_each(|request| request.muted = true);
            }
            Fault::AddPartitions => self.add_partitions(),
            Fault::Unauthorise => self.unauthorise(),
            Fault::LowerLimit => self.lower_limit(),
            Fault::RestartPostgres
            | Fault::KillPostgres
            | Fault::FailOver
            | Fault::LoseWal
            | Fault::RestoreCopy
            | Fault::FreezeRelay => {}
        }
    }
}
