//! Simulates one relay process. It runs the real session and sink repeatedly, and inspects the simulated server before
//! each session. It can be killed at any await point.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use walpost::config::Outbox;
use walpost::database::catalog::history::ResumeVerdict;
use walpost::database::state::checkpoint::{LastHolderState, ReplaceableCheckpoint};
use walpost::database::state::receipts::{ReceiptQueue, ReceiptStore};
use walpost::kafka::KafkaSink;
use walpost::message::router::Router;
use walpost::postgres::replication::stream::Stream;
use walpost::relay::resume_state::{AcquiredSlot, ResumeState};
use walpost::shutdown::Shutdown;
use walpost::status::{State as RelayState, Telemetry};
use walpost::stream::session::protocol::{PgoutputMode, ProtocolSwitchRequest};
use walpost::stream::session::{
    DrainResult, KnownTables, Session, SessionCarryover, SessionContext, SessionEnd, SessionError, SessionStart,
};
use walpost::stream::window::receipts::ReceiptIssuer;
use walpost::units::Lsn;

use crate::control::SimulatedControl;
use crate::kafka::client::SimulatedKafkaClient;
use crate::killable::KillSwitch;
use crate::postgres::{FactsReadAtSessionStart, SlotCondition};
use crate::sql::SqlConnection;
use crate::streaming;
use crate::walsender::{self, WalsenderFaultHandle};
use crate::window::InFlightRowsSeenByKafka;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

mod recovery;
mod settings;

pub const NAME: &str = "orders";
/// These values match those of the real relay.
const ACQUISITION_WITHIN: Duration = Duration::from_secs(10);
const ACQUISITION_WAIT: Duration = Duration::from_secs(5);
const STANDBY_EVERY: Duration = Duration::from_secs(1);
const BLOCKED_EVERY: Duration = Duration::from_secs(5);
const SERVER_STOPPING: Duration = Duration::from_secs(1);

/// The simulation's view of one relay process: the handles that kill or stop it, and the observations that the checks
/// use.
pub struct ObservedRelay {
    pub telemetry: Arc<Telemetry>,
    pub kill_switch: Arc<KillSwitch>,
    pub stop: watch::Sender<bool>,
    pub alive: bool,
    /// Whether the process has ever been frozen.
    pub was_frozen: bool,
    /// The walsender of its latest connection.
    pub walsender: Option<Arc<WalsenderFaultHandle>>,
    pub sent_copy_done: bool,
    /// It took the slot from a relay that did not sign off, and may neither send nor sign off before this time.
    pub must_wait_until: Option<Instant>,
    /// The number of its latest session. Sessions are numbered across all processes.
    pub session: u64,
    pub streams: bool,
    /// The protocol of its newest session.
    pub protocol: PgoutputMode,
    /// The epochs and ids of the transactions for which it has fallen back since the slot last moved backwards.
    pub fell_back_for: Vec<(u64, u32)>,
    /// The end of the first transaction on its newest connection that was too large for it to hold.
    pub cannot_confirm: Option<Lsn>,
    pub window: InFlightRowsSeenByKafka,
    pub delivered_at: Instant,
}

impl ObservedRelay {
    pub fn must_wait(&self) -> bool {
        self.must_wait_until.is_some_and(|until| Instant::now() < until)
    }
}

/// Registers a new relay process, and returns its number and its stop signal.
pub fn new(world: &SharedWorld, kill_switch: &Arc<KillSwitch>) -> (u32, watch::Receiver<bool>) {
    let (stop, stopped) = watch::channel(false);
    let telemetry = Telemetry::new("simulated", &[]);
    let mut state = world.lock();
    state.relays.push(ObservedRelay {
        telemetry,
        kill_switch: kill_switch.clone(),
        stop,
        alive: true,
        was_frozen: false,
        walsender: None,
        sent_copy_done: false,
        must_wait_until: None,
        session: 0,
        streams: false,
        protocol: PgoutputMode::Plain,
        fell_back_for: Vec::new(),
        cannot_confirm: None,
        window: InFlightRowsSeenByKafka::default(),
        delivered_at: Instant::now(),
    });
    (state.relays.len() as u32 - 1, stopped)
}

/// Runs the process until it is asked to stop. Returns the result of the drain if a session was running then.
pub async fn live(world: SharedWorld, number: u32, stopped: watch::Receiver<bool>) -> Option<DrainResult> {
    let (outbox, telemetry) = {
        let state = world.lock();
        let mut settings = settings::of(&state.plan, state.ledger.policy);
        settings.postgres.streaming = state.streaming.is_some();
        settings.messages.prefix = state.streaming.as_ref().map(|_| streaming::PREFIX.to_owned());
        if !state.names_topics {
            // This exceeds the maximum length of a topic name.
            settings.main.topic = "{event_type}".repeat(32);
        }
        (Outbox::declared(&settings), state.relays[number as usize].telemetry.clone())
    };
    let mailbox = Arc::default();
    let sink =
        KafkaSink::over(Box::new(SimulatedKafkaClient::new(&world, number, &outbox, &mailbox)), &outbox, mailbox);
    let mut sink = sink.expect("a sink for the simulated client");
    let started = Instant::now();
    sink.script_producer(move |now| (now - started).as_secs() / 3 % 2 == 1);
    let process = RelayProcess {
        sink,
        router: Router::new(&outbox).expect("the template is valid"),
        resume_state: ResumeState::new(format!("process {number}")),
        shutdown: Shutdown::when(stopped),
        pause: PAUSE.0,
        receipts: ReceiptStore { outbox_name: NAME.to_owned(), queue: ReceiptQueue::default() },
        world,
        number,
        outbox,
        telemetry,
    };
    process.run().await
}

const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// A running relay process in the simulation. It owns the real sink, router and resume state, and runs one session
/// after another.
struct RelayProcess {
    world: SharedWorld,
    number: u32,
    outbox: Outbox,
    telemetry: Arc<Telemetry>,
    sink: KafkaSink,
    router: Router,
    resume_state: ResumeState,
    shutdown: Shutdown,
    pause: Duration,
    receipts: ReceiptStore,
}

/// Why a relay cannot start a session now.
enum StartBlocked {
    Standby,
    /// An operator must make a decision.
    DecisionRequired(RelayState),
    /// The slot needs a recovery. The relay reports this state if it does not recover by itself.
    UnusableSlot(RelayState),
    Transient,
}

impl RelayProcess {
    async fn run(mut self) -> Option<DrainResult> {
        if !self.wait_for_kafka().await {
            return None;
        }
        let mut topics = Vec::new();
        loop {
            let mut shutdown = self.shutdown.clone();
            let started = tokio::select! {
                biased;
                () = shutdown.asked() => return None,
                started = self.start() => started,
            };
            let pause = match started {
                Ok(start) => {
                    let epoch = start.epoch;
                    self.telemetry.metrics.leader.set(1);
                    let context = SessionContext {
                        outbox: &self.outbox,
                        telemetry: &self.telemetry,
                        sink: &mut self.sink,
                        router: &mut self.router,
                        topics: &mut topics,
                        shutdown: &mut self.shutdown,
                        unreadable: None,
                    };
                    let (end, left) = Session::new(context, start).run().await;
                    match self.after(end, left, epoch) {
                        Ok(pause) => pause,
                        Err(drained) => return Some(drained),
                    }
                }
                Err(StartBlocked::Standby) => STANDBY_EVERY,
                Err(StartBlocked::DecisionRequired(state)) => {
                    self.telemetry.set_state(state, "an operator must decide", "decide");
                    BLOCKED_EVERY
                }
                Err(StartBlocked::UnusableSlot(state)) => tokio::select! {
                    biased;
                    () = shutdown.asked() => return None,
                    pause = self.recover(state) => pause,
                },
                Err(StartBlocked::Transient) => self.next_pause(),
            };
            if !self.rest(pause).await {
                return None;
            }
        }
    }

    fn after(&mut self, end: SessionEnd, left: SessionCarryover, epoch: u64) -> Result<Duration, DrainResult> {
        let most = self.outbox.window.messages * 2;
        {
            let number = self.number;
            let mut state = self.world.lock();
            state.note(|| format!("relay {number}: its session has ended: {end:?}"));
            state.relays[number as usize].streams = false;
            // The relay may duplicate the deliveries that it forgets. It forgets them if a sink failure has made them
            // uncertain, or if they exceed its limit.
            let mut all = self.resume_state.remembered().clone();
            let forgets = match &left.remembered {
                Some(remembered) => {
                    all.merge(remembered.clone());
                    all.forget_below(left.confirmed);
                    let mut short = all.clone();
                    short.shorten(most);
                    short != all
                }
                None => true,
            };
            if forgets {
                state.ledger.forget(number);
            }
            let state = &mut *state;
            match &end {
                SessionEnd::Drained(DrainResult { confirmed: true, .. }) => {
                    if left.remembered.as_ref().is_some_and(|remembered| remembered.awaits(left.confirmed)) {
                        state.violated(format!("relay {number} stopped gracefully with unconfirmed deliveries"));
                    }
                    state.ledger.close(&state.log, left.confirmed, epoch);
                }
                SessionEnd::Failed(SessionError::Decode(error)) => {
                    state.violated(format!("relay {number} cannot decode the stream: {error}"))
                }
                // Every loss of WAL in the simulation is visible when the relay connects.
                SessionEnd::Failed(error @ SessionError::OtherHistory(_)) => {
                    state.violated(format!("relay {number} sees a change of history that did not happen: {error}"))
                }
                SessionEnd::SwitchesProtocol(ProtocolSwitchRequest::FallBack(cause)) => {
                    state.check_fallback(number, epoch, cause)
                }
                SessionEnd::PublicationChanged { .. } => {
                    state.postgres.awaited_decision = Some(RelayState::PublicationChanged)
                }
                _ => {}
            }
        }
        if left.progressed {
            self.pause = PAUSE.0;
        }
        self.resume_state.keep(left, most);
        match end {
            SessionEnd::Drained(drained) => Err(drained),
            SessionEnd::Failed(_) | SessionEnd::Stopped(_) | SessionEnd::KafkaUnreachable => Ok(self.next_pause()),
            // The simulation has no shards.
            SessionEnd::ParkedFirst | SessionEnd::Closed => Ok(PAUSE.0),
            SessionEnd::SwitchesProtocol(_) => Ok(Duration::ZERO),
            SessionEnd::ServerStopping(_) => Ok(self.next_pause().max(SERVER_STOPPING)),
            SessionEnd::PublicationChanged { .. } => Ok(BLOCKED_EVERY),
        }
    }

    fn next_pause(&mut self) -> Duration {
        let pause = self.pause;
        self.pause = (pause * 2).min(PAUSE.1);
        pause + self.world.lock().rng.millis(0..=pause.as_millis() as u64)
    }

    /// Sleeps for `pause`. Returns false if the process is asked to stop meanwhile.
    async fn rest(&mut self, pause: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.shutdown.asked() => false,
            () = self.world.pass(pause) => true,
        }
    }

    async fn wait_for_kafka(&mut self) -> bool {
        loop {
            self.sink.run_iteration(Instant::now(), &mut Vec::new());
            match self.sink.cluster() {
                Some(Ok(_)) => return true,
                Some(Err(_)) => {
                    self.sink.request_cluster();
                    if !self.rest(Duration::from_secs(1)).await {
                        return false;
                    }
                }
                None => tokio::select! {
                    biased;
                    () = self.shutdown.asked() => return false,
                    _ = timeout(Duration::from_secs(1), self.sink.woken()) => {}
                },
            }
        }
    }

    /// Follows the steps of the real start: it inspects the server, evaluates the history, acquires the slot, inspects
    /// the server again, and only then changes the checkpoint. The evaluation and the resume state are the real ones.
    async fn start(&mut self) -> Result<SessionStart<DuplexStream>, StartBlocked> {
        self.maybe_fail()?;
        let sql = &SqlConnection::open(&self.world);
        let inspection = self.look(sql).await?;
        let verdict = self.resume_state.judge(inspection.resume_facts());
        let from = self.accept(&verdict, &inspection)?;
        if inspection.is_slot_held() {
            return Err(StartBlocked::Standby);
        }
        let pause = self.world.lock().rng.delay(0..=30);
        self.world.pass(pause).await;
        // The walsender treats its start as a confirmation, so a slot that has moved is rejected before that.
        let seen_at = inspection.slot.and_then(|slot| slot.confirmed_flush_lsn);
        let has_moved = Some(self.world.lock().postgres.confirmed) > seen_at.max(Some(from));
        if !sql.is_open() || has_moved || self.world.lock().postgres.slot != SlotCondition::Usable {
            return Err(StartBlocked::Transient);
        }
        if self.world.lock().postgres.holder.is_some() {
            return Err(StartBlocked::Standby);
        }
        let protocol = self.resume_state.protocol(&self.outbox);
        let socket = walsender::start(&self.world, self.number, from, protocol == PgoutputMode::Streaming);
        timeout(ACQUISITION_WITHIN, self.acquire(sql, socket, from, protocol))
            .await
            .unwrap_or(Err(StartBlocked::Transient))
    }

    async fn acquire(
        &mut self,
        sql: &SqlConnection,
        socket: DuplexStream,
        from: Lsn,
        protocol: PgoutputMode,
    ) -> Result<SessionStart<DuplexStream>, StartBlocked> {
        self.maybe_fail()?;
        let again = self.look(sql).await?;
        let verdict = self.resume_state.judge(again.resume_facts());
        if self.accept(&verdict, &again)? != from {
            return Err(StartBlocked::Transient);
        }
        let same_history = matches!(verdict, ResumeVerdict::Resume { .. });
        let (epoch, confirmed) = match (&again.checkpoint, same_history) {
            (Some(checkpoint), true) => (checkpoint.epoch, self.resume_state.confirmed(checkpoint.confirmed_lsn)),
            _ => {
                let replaces = ReplaceableCheckpoint::only(again.checkpoint.as_ref());
                let begun = sql.run(move |state| state.begin_epoch(from, replaces)).await;
                let begun = begun.flatten().ok_or(StartBlocked::Transient)?;
                self.maybe_fail()?;
                (begun.epoch, begun.confirmed_lsn)
            }
        };
        let identity = &again.identity;
        let checkpoint = again.checkpoint.as_ref();
        let now = Instant::now();
        self.resume_state.begin(&AcquiredSlot { identity, checkpoint, same_history, epoch, confirmed, now });
        let holder = self.resume_state.holder().to_owned();
        if checkpoint.is_some_and(|checkpoint| {
            checkpoint.state == LastHolderState::Streaming && checkpoint.holder != Some(holder.clone().into())
        }) {
            self.world.lock().relays[self.number as usize].must_wait_until = Some(now + ACQUISITION_WAIT);
        }
        self.maybe_fail()?;
        let (signing, inspected) = (holder.clone(), again.fingerprint.clone());
        let sign_on = move |state: &mut WorldState| {
            if state.postgres.checkpoint.as_ref()?.fingerprint != inspected {
                return None;
            }
            state.sign(epoch, &signing, true)
        };
        sql.run(sign_on).await.flatten().ok_or(StartBlocked::Transient)?;
        self.maybe_fail()?;
        let outbox = self.outbox.clone();
        let queues = sql.run(move |state| state.parked.queues(&outbox)).await.ok_or(StartBlocked::Transient)?;
        let mut state = self.world.lock();
        let session = 1 + state.relays.iter().map(|relay| relay.session).max().unwrap_or(0);
        let relay = &mut state.relays[self.number as usize];
        relay.session = session;
        relay.streams = true;
        relay.window = InFlightRowsSeenByKafka::default();
        relay.protocol = protocol;
        relay.delivered_at = Instant::now();
        state.postgres.asked_at = None;
        state.postgres.awaited_decision = None;
        state.kafka.tails[self.number as usize].begin();
        state.note(|| format!("relay {}: session {session} in epoch {epoch} resumes after {confirmed}", self.number));
        let has_synchronous_standbys = state.plan.failover.is_synchronous;
        drop(state);
        let control = SimulatedControl {
            world: self.world.clone(),
            relay: self.number,
            holder,
            streamed: again.identity.clone(),
            fingerprint: again.fingerprint,
            epoch,
            receipts: self.receipts.queue.clone(),
            has_note: false,
            miscount: None,
        };
        Ok(SessionStart {
            has_synchronous_standbys,
            unpublished_from: again.identity.flush_lsn,
            topic_gate: None,
            protocol,
            stream: Stream::new(socket, bytes::BytesMut::new()),
            control: control.start(),
            epoch: epoch.unsigned_abs(),
            clock_ahead_ms: 0,
            confirmed,
            remembered: self.resume_state.remembered().clone(),
            history: self.resume_state.history(),
            quiet_until: self.resume_state.quiet_until(Instant::now()),
            goal: Default::default(),
            tables: KnownTables::of(&self.outbox, [&walsender::outbox_table()]),
            queues,
            parked_first: self.resume_state.parked_first(),
            receipts: ReceiptIssuer::new(&self.outbox, &self.receipts, Vec::new()),
        })
    }

    /// Fails at random. It is called between the steps of the start, so a step can fail before or after it takes
    /// effect.
    fn maybe_fail(&self) -> Result<(), StartBlocked> {
        let mut state = self.world.lock();
        let rate = state.plan.rates.start_fails;
        if state.happens(rate) || *self.world.server.borrow() != PostgresStatus::Up {
            return Err(StartBlocked::Transient);
        }
        Ok(())
    }

    async fn look(&self, sql: &SqlConnection) -> Result<FactsReadAtSessionStart, StartBlocked> {
        let number = self.number;
        sql.run(move |state| state.look(number)).await.ok_or(StartBlocked::Transient)
    }

    fn accept(&self, verdict: &ResumeVerdict, inspection: &FactsReadAtSessionStart) -> Result<Lsn, StartBlocked> {
        let mut state = self.world.lock();
        match verdict {
            ResumeVerdict::Resume { start_lsn } | ResumeVerdict::NewEpoch { start_lsn, .. } => Ok(*start_lsn),
            ResumeVerdict::FirstUse { .. } => Ok(Lsn::INVALID),
            ResumeVerdict::Gap { slot_at, .. } => {
                if !state.postgres.may_be_a_gap(*slot_at) {
                    state.violated(format!("relay {} reports a gap that does not exist: {verdict:?}", self.number));
                }
                Err(StartBlocked::UnusableSlot(RelayState::Gap))
            }
            ResumeVerdict::Lost(_) if inspection.slot.as_ref().is_none_or(|slot| slot.lost().is_some()) => {
                Err(StartBlocked::UnusableSlot(RelayState::Lost))
            }
            ResumeVerdict::Recovering(_) if state.incidents.recoveries > 0 => {
                Err(StartBlocked::UnusableSlot(RelayState::Lost))
            }
            ResumeVerdict::PublicationChanged { .. } => {
                state.postgres.awaited_decision = Some(RelayState::PublicationChanged);
                Err(StartBlocked::DecisionRequired(RelayState::PublicationChanged))
            }
            ResumeVerdict::NotSetUp { .. }
            | ResumeVerdict::Lost { .. }
            | ResumeVerdict::Recovering { .. }
            | ResumeVerdict::Refused { .. } => {
                state.violated(format!("{verdict:?} of {:?}", inspection.slot));
                Err(StartBlocked::Transient)
            }
        }
    }
}
