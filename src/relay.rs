//! The relay, which connects the Postgres side to the Kafka side.
//!
//! ```text
//!  Kafka answers ──▶ start: inspect, take the slot ──▶ session: rows in, records out, LSNs back
//!                      ▲        │ blocked                 │ ended
//!                      └─ wait ◀┴─────────────────────────┘
//! ```
//!
//! A relay keeps running through any failure of either server, and its state says what it is waiting for. It gives up
//! with a [`Failure`] only if it was asked to end when it has caught up.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::time::{Instant, sleep, timeout};

use crate::config::Outbox;
use crate::database::state::shard_layout::ShardLayout;
use crate::diagnosis::{Diagnosis, ErrorChainText};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::recovery::automatic::AutomaticRecovery;
use crate::features::scheduled::DueEvents;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::postgres::Connector;
use crate::postgres::error::{ErrorKind, StreamError};
use crate::relay::repeated_failure::RepeatedFailure;
use crate::relay::start::{SessionStarter, SetupHook, StartBlocked};
use crate::shutdown::Shutdown;
use crate::status::{ConnectionStatus, LeaderStatus, State, Target, Telemetry, TopicMetrics};
use crate::stream::session::ending::PATIENCE;
use crate::stream::session::{self, DrainResult, Session, SessionContext, SessionEnd, SessionError};
use crate::units::{Lsn, counted};

pub mod resume_state;
mod control;
mod repeated_failure;
pub(crate) mod first_start;
pub(crate) mod recovery;
mod slot_watch;
mod slow_start;
pub(crate) mod start;
pub(crate) mod development;

/// How often a standby checks whether the slot is free, and a blocked relay whether the problem is fixed.
const STANDBY_EVERY: Duration = Duration::from_secs(1);
const BLOCKED_EVERY: Duration = Duration::from_secs(5);
/// The delays between attempts to connect to Postgres. The first is short, because the session may only have been cut.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The delay while there is no primary, so that publishing resumes soon after a failover.
const NO_PRIMARY_EVERY: Duration = Duration::from_secs(1);
/// The minimum delay before reconnecting after the server has begun to shut down.
const SERVER_STOPPING: Duration = Duration::from_secs(1);
/// The delay after the server has repeatedly failed to send the same transaction.
const UNREADABLE_EVERY: Duration = Duration::from_secs(60);
/// In development mode, this delay leaves time to drop the database after ending the relay's connections.
const DEVELOPMENT_RETRY: Duration = Duration::from_secs(2);
const KAFKA_RETRY: Duration = Duration::from_secs(1);

/// The options of one run that are not part of the configuration.
#[derive(Default)]
pub struct RunOptions {
    /// Creates missing objects in Postgres before the first session.
    pub prepare: Option<Box<dyn SetupHook>>,
    /// Whether the relay may recover from the table by itself.
    pub recovers: bool,
    /// The run ends when everything that was committed before its start is confirmed.
    pub until_caught_up: bool,
    /// The slot in the settings, if the relay reads the slot of one of its shards.
    pub outbox_name: Option<String>,
    /// With `until_caught_up`, the run relays only transactions that committed before this position.
    pub ends_before: Option<Lsn>,
}

/// The reason why a relay has ended without an error.
#[derive(Debug)]
pub enum RunOutcome {
    /// The relay was asked to stop. With `until_caught_up`, it had not caught up yet.
    Stopped,
    /// The events that are due, but have not been released, are left to the caller.
    CaughtUp(Option<Box<DueEvents>>),
    /// The outbox is sharded, and this relay's slot does not belong to any shard.
    Divided(ShardLayout),
    /// A new shard layout has taken over, and this relay's slot was dropped.
    Closed,
}

/// Runs one session after another on a slot, and decides how long to wait between them.
pub struct Relay {
    outbox: Arc<Outbox>,
    until_caught_up: bool,
    telemetry: Arc<Telemetry>,
    sink: KafkaSink,
    router: Router,
    starter: SessionStarter,
    recovery: Option<AutomaticRecovery>,
    topics: Vec<TopicMetrics>,
    shutdown: Shutdown,
    backoff: ExponentialBackoff,
    repeated: RepeatedFailure,
    unreadable: Option<Diagnosis>,
    /// The time since which the relay has been waiting for the slot or for another shard.
    waiting_since: Option<Instant>,
}

fn backoff() -> ExponentialBackoff {
    ExponentialBuilder::default()
        .with_min_delay(RETRY_DELAY_MIN)
        .with_max_delay(RETRY_DELAY_MAX)
        .with_jitter()
        .without_max_times()
        .build()
}

impl Relay {
    pub fn new(
        outbox: Arc<Outbox>,
        options: RunOptions,
        connector: Connector,
        sink: KafkaSink,
        router: Router,
        telemetry: Arc<Telemetry>,
        shutdown: Shutdown,
    ) -> Relay {
        let until_caught_up = options.until_caught_up;
        let recovery = options.recovers.then(AutomaticRecovery::default);
        let starter = SessionStarter::new(outbox.clone(), connector, options, sink.placements(), telemetry.clone());
        Relay {
            outbox,
            until_caught_up,
            telemetry,
            sink,
            router,
            starter,
            recovery,
            topics: Vec::new(),
            shutdown,
            backoff: backoff(),
            repeated: RepeatedFailure::default(),
            unreadable: None,
            waiting_since: None,
        }
    }

    /// Streams until told to stop, until caught up, or until the outbox is resharded.
    pub async fn run(mut self) -> Fallible<RunOutcome> {
        let (connector, outbox, telemetry) = (self.starter.connector(), self.outbox.clone(), self.telemetry.clone());
        let mut hook = self.starter.prepare.take();
        let has_kafka = tokio::select! {
            has_kafka = self.wait_for_kafka() => has_kafka?,
            never = slot_watch::run(&connector, &outbox, &telemetry) => match never {},
            never = slot_watch::look_for_tables(&connector, hook.as_mut()) => match never {},
        };
        self.starter.prepare = hook;
        if !has_kafka {
            return Ok(RunOutcome::Stopped);
        }
        // From here on, the sessions report the slot. If the outbox is sharded, each shard reports its own.
        session::show_slot(&self.telemetry, None);
        loop {
            let cluster =
                self.sink.cluster().and_then(|cluster| cluster.as_ref().ok()).map(|cluster| cluster.id.clone());
            let started = tokio::select! {
                biased;
                () = self.shutdown.asked() => return Ok(RunOutcome::Stopped),
                started = alive(&self.telemetry, self.starter.start(cluster.as_deref())) => started,
                never = slow_start::explain(&connector, &telemetry) => match never {},
            };
            if let Some(slot) = self.starter.take_slot_facts() {
                session::show_slot(&self.telemetry, slot.as_ref());
            }
            let leader = self.starter.take_leader_status();
            self.telemetry.update(|status| status.leader.clone_from(&leader));
            self.telemetry.metrics.leader.set(started.is_ok().into());
            let next = match started {
                Ok(start) => self.run_session(start).await?,
                Err(blocked) => self.on_blocked_start(blocked, leader).await?,
            };
            let pause = match next {
                ControlFlow::Continue(pause) => pause,
                ControlFlow::Break(outcome) => return Ok(outcome),
            };
            if !self.pause(pause).await {
                return Ok(RunOutcome::Stopped);
            }
        }
    }

    /// Runs one session, and returns the delay before the next one or the end of the run.
    async fn run_session(&mut self, start: session::SessionStart) -> Fallible<ControlFlow<RunOutcome, Duration>> {
        self.waiting_since = None;
        self.telemetry.connected(Target::Postgres, ConnectionStatus::connected());
        let outbox = self.starter.outbox();
        let goal = start.goal;
        let context = SessionContext {
            outbox: &outbox,
            telemetry: &self.telemetry,
            sink: &mut self.sink,
            router: &mut self.router,
            topics: &mut self.topics,
            shutdown: &mut self.shutdown,
            unreadable: self.unreadable.as_ref(),
        };
        let closes_gaps = self.recovery.is_some() && self.starter.has_gaps && !self.until_caught_up;
        let (end, result) = tokio::select! {
            ended = Session::new(context, start).run() => ended,
            never = recovery::close_gaps(&outbox, &self.telemetry), if closes_gaps => match never {},
        };
        self.telemetry.metrics.leader.set(matches!(end, SessionEnd::SwitchesProtocol(_)).into());
        if result.progressed {
            self.backoff = backoff();
        }
        self.detect_repeated_failure(&end, result.progressed, result.confirmed);
        let has_deferred = matches!(end, SessionEnd::Drained(DrainResult { has_deferred: true, .. }));
        let has_caught_up = goal.ends_run(result.confirmed) && !has_deferred;
        self.starter.keep(result);
        if let Some(pause) = self.after(end)? {
            return Ok(ControlFlow::Continue(pause));
        }
        if !has_caught_up {
            // The next iteration handles a request to stop, or else closes the slot.
            return Ok(ControlFlow::Continue(Duration::ZERO));
        }
        if self.close_gaps_once().await? {
            return Ok(ControlFlow::Continue(Duration::ZERO));
        }
        match self.starter.table_problem.take() {
            Some((State::PublicationChanged, why)) => Err(gave_up(FailureKind::Decision, why)),
            Some((_, why)) => Err(gave_up(FailureKind::Configuration, why)),
            None => Ok(ControlFlow::Break(RunOutcome::CaughtUp(self.starter.due_events.take()))),
        }
    }

    /// Reports why no session could begin, and returns the delay before the next attempt or the end of the run.
    async fn on_blocked_start(
        &mut self,
        blocked: StartBlocked,
        leader: Option<LeaderStatus>,
    ) -> Fallible<ControlFlow<RunOutcome, Duration>> {
        let pause = match blocked {
            StartBlocked::Divided(layout) => return Ok(ControlFlow::Break(RunOutcome::Divided(layout))),
            StartBlocked::Refused(why) => return Err(gave_up(FailureKind::Configuration, why)),
            StartBlocked::Closed => return Ok(ControlFlow::Break(RunOutcome::Closed)),
            StartBlocked::Waits(why) => {
                self.check_patience(why.clone())?;
                self.report(State::Starting, why);
                STANDBY_EVERY
            }
            StartBlocked::Unfinished(why) => {
                self.waiting_since = None;
                self.report(State::Starting, why);
                STANDBY_EVERY
            }
            StartBlocked::Standby { reason } => {
                self.check_patience(Diagnosis::new(&reason, "another relay is already streaming; stop it first"))?;
                let why = match leader {
                    Some(leader) => Diagnosis::new(format!("{reason}; {leader}"), leader.remedy.unwrap_or_default()),
                    None => Diagnosis::new(reason, ""),
                };
                self.report(State::Standby, why);
                STANDBY_EVERY
            }
            StartBlocked::DecisionRequired(state, why) => self.recover(state, why).await?,
            StartBlocked::Misconfigured(why) => self.blocked(State::Starting, why, FailureKind::Configuration)?,
            StartBlocked::NotPermitted(why) => self.blocked(State::Starting, why, FailureKind::NotPermitted)?,
            StartBlocked::Transient(kind, why) if self.until_caught_up => {
                return Err(gave_up(FailureKind::of_relay_connection(kind), why));
            }
            StartBlocked::Transient(kind, why) => {
                let pause = self.reconnect(kind.as_str(), why.reason.clone(), State::Starting, why);
                if matches!(kind, ErrorKind::Unreachable | ErrorKind::ShuttingDown | ErrorKind::ReadOnly) {
                    // The first attempt on the new primary can fail for another reason, such as another relay.
                    self.backoff = backoff();
                    NO_PRIMARY_EVERY
                } else {
                    pause
                }
            }
        };
        Ok(ControlFlow::Continue(pause))
    }

    /// Waits until a broker responds, so that no slot retains WAL before Kafka is reachable. Returns false if the relay
    /// is asked to stop in the meantime.
    async fn wait_for_kafka(&mut self) -> Fallible<bool> {
        let began = Instant::now();
        let waiting = |error| {
            let Diagnosis { reason, remedy } = crate::kafka::no_broker(error);
            Diagnosis::new(reason, format!("{remedy}; walpost retries automatically"))
        };
        loop {
            self.sink.run_iteration(Instant::now(), &mut Vec::new());
            let (connected, error) = self.sink.connection();
            let end = ConnectionStatus { connected: Some(connected), error: error.clone().map(|it| it.reason) };
            self.telemetry.connected(Target::Kafka, end);
            match self.sink.cluster() {
                Some(Ok(cluster)) => {
                    tracing::info!(cluster_id = cluster.id, brokers = cluster.brokers, "connected to Kafka");
                    return Ok(true);
                }
                Some(Err(answer)) => {
                    let why = waiting(error.unwrap_or_else(|| Diagnosis::new(answer, "")));
                    if self.until_caught_up && began.elapsed() > PATIENCE {
                        return Err(gave_up(FailureKind::Unreachable, why));
                    }
                    self.telemetry.set_state(State::Starting, why.reason, why.remedy);
                    self.sink.request_cluster();
                    if !self.pause(KAFKA_RETRY).await {
                        return Ok(false);
                    }
                }
                None => {
                    if let Some(Diagnosis { reason, remedy }) = error.map(waiting) {
                        self.telemetry.set_state(State::Starting, reason, remedy);
                    }
                    self.telemetry.record_iteration();
                    tokio::select! {
                        () = self.shutdown.asked() => return Ok(false),
                        _ = timeout(KAFKA_RETRY, self.sink.woken()) => {}
                    }
                }
            }
        }
    }

    /// Returns the delay before the next session, or None if the relay is done.
    fn after(&mut self, end: SessionEnd) -> Fallible<Option<Duration>> {
        let reconnects =
            |reason| Diagnosis::new(reason, "no action is needed, because walpost reconnects automatically");
        Ok(Some(match end {
            SessionEnd::Drained(drained) => {
                log_stop(drained);
                return Ok(None);
            }
            // The next start finds that the slot has nothing left to send, and drops it.
            SessionEnd::Closed => Duration::ZERO,
            // The slot is reserved only for a short time.
            SessionEnd::SwitchesProtocol(_) => Duration::ZERO,
            SessionEnd::ParkedFirst => {
                let reason = "parked messages were retried or discarded, so there may be space to park more";
                self.telemetry.set_state(State::Starting, reason, "");
                RETRY_DELAY_MIN
            }
            SessionEnd::Stopped(why) => return Err(gave_up(FailureKind::Decision, why)),
            SessionEnd::KafkaUnreachable => {
                let error = self.sink.connection().1.unwrap_or_else(|| Diagnosis::new("the connections were lost", ""));
                return Err(gave_up(FailureKind::Unreachable, crate::kafka::no_broker(error)));
            }
            SessionEnd::Failed(error) => match self.unreadable.clone() {
                Some(why) if self.until_caught_up => return Err(gave_up(FailureKind::Decision, why)),
                Some(why) => self.reconnect("session", error.text(), State::Stalled, why).max(UNREADABLE_EVERY),
                None => self.reconnect("session", error.text(), State::Starting, reconnects(error.text())),
            },
            SessionEnd::ServerStopping(text) => {
                let why = format!(
                    "Postgres is shutting down ({text}); walpost has closed the stream so that the shutdown is not \
                     delayed"
                );
                self.reconnect("shutting_down", text, State::Starting, reconnects(why)).max(SERVER_STOPPING)
            }
            SessionEnd::PublicationChanged(why) => {
                self.blocked(State::PublicationChanged, why, FailureKind::Decision)?
            }
        }))
    }

    /// Detects that sessions keep ending at a position that the server cannot get past.
    fn detect_repeated_failure(&mut self, end: &SessionEnd, progressed: bool, confirmed: Lsn) {
        let error = match end {
            SessionEnd::Failed(SessionError::Stream(StreamError::Server(error))) => error,
            _ if progressed => {
                self.repeated.forget();
                self.unreadable = None;
                return;
            }
            _ => return,
        };
        if error.is_unknown_publication() {
            self.starter.publication_was_unknown();
        }
        let slot = &self.outbox.postgres.slot;
        let version = self.starter.server_version();
        self.unreadable = self.repeated.failed(error, progressed, confirmed, slot, &version);
    }

    /// Reports a state in which Postgres is reachable but the relay is not streaming.
    fn report(&self, state: State, why: Diagnosis) {
        self.telemetry.connected(Target::Postgres, ConnectionStatus::connected());
        self.telemetry.set_state(state, why.reason, why.remedy);
    }

    fn check_patience(&mut self, why: Diagnosis) -> Fallible {
        let waited = self.waiting_since.get_or_insert_with(Instant::now).elapsed();
        if self.until_caught_up && waited > PATIENCE { Err(gave_up(FailureKind::Temporary, why)) } else { Ok(()) }
    }

    /// Reports a problem that the user must fix. A relay that gives up logs nothing, because its caller prints the
    /// error.
    fn blocked(&self, state: State, why: Diagnosis, kind: FailureKind) -> Fallible<Duration> {
        if self.until_caught_up {
            return Err(gave_up(kind, why));
        }
        if self.outbox.is_development && state != State::Starting {
            self.report(State::Starting, Diagnosis::new("the database has been reset, and walpost starts over", ""));
        } else {
            self.report(state, why);
        }
        Ok(if self.outbox.is_development { STANDBY_EVERY } else { BLOCKED_EVERY })
    }

    /// Reports a lost or failed connection. Returns the pause before the next attempt.
    fn reconnect(&mut self, label: &'static str, error: String, state: State, why: Diagnosis) -> Duration {
        self.telemetry.metrics.retry(Target::Postgres, label);
        self.telemetry.connected(Target::Postgres, ConnectionStatus::failed(error));
        self.telemetry.set_state(state, why.reason, why.remedy);
        if self.outbox.is_development { DEVELOPMENT_RETRY } else { self.backoff.next().unwrap_or(RETRY_DELAY_MAX) }
    }

    /// Returns false if the relay is asked to stop during the pause.
    async fn pause(&mut self, pause: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.shutdown.asked() => false,
            () = alive(&self.telemetry, sleep(pause)) => true,
        }
    }
}

/// Keeps the liveness probe passing during a wait outside a session.
pub(crate) async fn alive<T>(telemetry: &Telemetry, wait: impl Future<Output = T>) -> T {
    let mut wait = std::pin::pin!(wait);
    loop {
        telemetry.record_iteration();
        if let Ok(done) = timeout(Duration::from_secs(1), &mut wait).await {
            return done;
        }
    }
}

fn log_stop(drained: DrainResult) {
    match drained {
        DrainResult { stopped: true, .. } => tracing::warn!(
            "walpost stopped at a message that was not sent; that message and all later rows remain in the WAL for the \
             next start"
        ),
        DrainResult { confirmed: true, .. } => {
            tracing::info!("walpost stopped: everything that was read is confirmed, so there will be no duplicates");
        }
        DrainResult { undelivered: 0, .. } => tracing::warn!(
            "walpost stopped before all delivered rows were confirmed to Postgres; the next start reads the \
             unconfirmed rows again"
        ),
        DrainResult { undelivered, .. } => tracing::warn!(
            undelivered,
            "walpost stopped with {} that Kafka did not confirm in time: they remain in the WAL for the next start, \
             which may duplicate some of them",
            counted(undelivered as u64, "row")
        ),
    }
}

/// Returns the failure of a relay that ends. Its remedy is printed on a line of its own.
fn gave_up(kind: FailureKind, why: Diagnosis) -> Failure {
    Failure::new(kind, format!("{}\n{}", why.reason, why.remedy), "")
}
