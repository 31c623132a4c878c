//! The steps of a fault: break a component, wait, restore it, and wait until it works again. Each component has its own
//! lane, in which one fault follows another. Faults of different components overlap.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::cluster::TortureCluster;
use crate::plan::{BrokerFault, Fault, NetworkFault, NetworkLink, PostgresFault, RelayFault};
use crate::promotion;
use kit::{Proxy, ShutdownMode, seconds};

/// One step in injecting a fault and recovering from it: an action, a fixed delay, or a wait for a condition.
pub enum FaultStep {
    Do(Box<dyn FnOnce(&mut TortureCluster)>),
    For(Duration),
    /// Waits for a condition. The fields are its description, the timeout and the predicate.
    Until(&'static str, Duration, Box<dyn Fn(&mut TortureCluster) -> bool>),
}

const WAITING_MAX: usize = 3;

/// The interval between two checks of a condition. Some checks query a server.
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub fn act(action: impl FnOnce(&mut TortureCluster) + 'static) -> FaultStep {
    FaultStep::Do(Box::new(action))
}

pub fn until(what: &'static str, bound: Duration, look: impl Fn(&mut TortureCluster) -> bool + 'static) -> FaultStep {
    FaultStep::Until(what, bound, Box::new(look))
}

/// A part of the system under test, such as a relay or the brokers. Each component has at most one fault at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Component {
    Relay(usize),
    PostgresLink(usize),
    Brokers,
    KafkaLinks,
    Postgres,
    Limits,
    NewTopics,
}

const COMPONENTS: [Component; 9] = [
    Component::Relay(0),
    Component::Relay(1),
    Component::PostgresLink(0),
    Component::PostgresLink(1),
    Component::Brokers,
    Component::KafkaLinks,
    Component::Postgres,
    Component::Limits,
    Component::NewTopics,
];

/// The remaining steps of the fault that is in progress on one [`Component`].
struct FaultInProgress {
    component: Component,
    steps: VecDeque<FaultStep>,
    /// The time at which the wait for the first step began.
    since: Option<Instant>,
    look_at: Instant,
}

impl FaultInProgress {
    fn advance(&mut self, cluster: &mut TortureCluster) {
        while let Some(step) = self.steps.pop_front() {
            let now = Instant::now();
            let since = *self.since.get_or_insert(now);
            match step {
                FaultStep::Do(action) => action(cluster),
                FaultStep::For(duration) if now >= since + duration => {}
                FaultStep::Until(what, bound, look) => {
                    if now < self.look_at || !look(cluster) {
                        assert!(now < since + bound, "timed out after {bound:?} waiting for {what}");
                        if now >= self.look_at {
                            self.look_at = now + LOOK_EVERY;
                        }
                        self.steps.push_front(FaultStep::Until(what, bound, look));
                        return;
                    }
                }
                waiting @ FaultStep::For(_) => {
                    self.steps.push_front(waiting);
                    return;
                }
            }
            self.since = None;
        }
    }
}

/// Injects the planned faults. It queues each fault until its component is free, and then executes the fault's steps.
pub struct FaultPlanExecutor {
    lanes: Vec<FaultInProgress>,
    /// The faults that wait for their component, in the order of the plan.
    waiting: VecDeque<Fault>,
    /// The faults that have been injected, in order.
    pub injected: Vec<Fault>,
}

impl FaultPlanExecutor {
    pub fn new() -> FaultPlanExecutor {
        let lane =
            |component| FaultInProgress { component, steps: VecDeque::new(), since: None, look_at: Instant::now() };
        FaultPlanExecutor {
            lanes: COMPONENTS.into_iter().map(lane).collect(),
            waiting: VecDeque::new(),
            injected: Vec::new(),
        }
    }

    /// Returns whether another fault may be queued. The limit prevents a burst of faults after a long one has ended.
    pub fn has_room(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    pub fn choose(&mut self, fault: Fault) {
        self.waiting.push_back(fault);
    }

    /// Queues a fault ahead of all others, unless one of its kind is still queued. Returns whether it was queued.
    pub fn choose_first(&mut self, fault: Fault) -> bool {
        let is_first = !self.waiting.iter().any(|queued| same_kind(queued, &fault));
        if is_first {
            self.waiting.push_front(fault);
        }
        is_first
    }

    /// Returns whether no fault is queued and every component is restored.
    pub fn is_quiet(&self) -> bool {
        self.waiting.is_empty() && self.lanes.iter().all(|lane| lane.steps.is_empty())
    }

    /// Discards the faults that have not been injected yet.
    pub fn give_up_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Executes the steps that are due, and injects each queued fault whose component is free.
    pub fn advance(&mut self, cluster: &mut TortureCluster) {
        for lane in &mut self.lanes {
            lane.advance(cluster);
        }
        self.supervise(cluster);
        // Faults of the same kind are injected in order.
        let mut passed = Vec::new();
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|fault| {
            let passes = passed.iter().any(|earlier| same_kind(earlier, fault));
            let Some(component) = self.component_for(*fault, cluster).filter(|_| !passes) else {
                passed.push(*fault);
                return true;
            };
            cluster.event_log.note(&format!("{fault:?} at {component:?}"));
            self.injected.push(*fault);
            let fault_steps = fault_steps(*fault, component);
            if let Some(lane) = self.lanes.iter_mut().find(|lane| lane.component == component) {
                lane.steps.extend(fault_steps);
                lane.advance(cluster);
            }
            false
        });
        self.waiting = waiting;
    }

    /// Reports and restarts a relay that has exited unexpectedly.
    fn supervise(&mut self, cluster: &mut TortureCluster) {
        for index in 0..2 {
            if self.is_free(Component::Relay(index)) && cluster.relay_has_ended(index) {
                cluster.collect_relay(index, false);
                cluster.start_relay(index);
            }
        }
    }

    fn is_free(&self, component: Component) -> bool {
        self.lanes.iter().any(|lane| lane.component == component && lane.steps.is_empty())
    }

    /// Returns a free component into which the fault can be injected now.
    fn component_for(&self, fault: Fault, cluster: &TortureCluster) -> Option<Component> {
        let free = |component: Component| Some(component).filter(|component| self.is_free(*component));
        match fault {
            Fault::Relay(fault) => {
                let free = |index: &usize| self.is_free(Component::Relay(*index));
                let leader = cluster.leader().filter(free);
                let standby = (0..2).filter(free).find(|index| Some(*index) != leader);
                let likely = (0..2).filter(free).find(|index| !cluster.is_standby(*index));
                let chosen = match fault {
                    RelayFault::KillStandby { .. } => standby.or(leader),
                    _ => leader.or(likely).or(standby),
                };
                chosen.map(Component::Relay)
            }
            Fault::NetworkLink(NetworkLink::Postgres, _) => {
                let free = |index: &usize| self.is_free(Component::PostgresLink(*index));
                let primary_line = cluster.promotions.as_ref().map(|promotions| promotions.primary_line);
                let chosen = primary_line.or_else(|| cluster.leader()).filter(free).or_else(|| (0..2).find(free));
                chosen.map(Component::PostgresLink)
            }
            Fault::NetworkLink(NetworkLink::Kafka | NetworkLink::Broker(_), _) => free(Component::KafkaLinks),
            Fault::Broker(..) => free(Component::Brokers),
            Fault::Postgres(_) | Fault::Promotion(_) => free(Component::Postgres),
            Fault::LowerLimit { .. } => free(Component::Limits),
            Fault::NewTopics => free(Component::NewTopics),
        }
    }
}

/// Returns whether two faults are of the same kind, and must therefore stay in order.
fn same_kind(one: &Fault, other: &Fault) -> bool {
    std::mem::discriminant(one) == std::mem::discriminant(other)
}

fn fault_steps(fault: Fault, component: Component) -> Vec<FaultStep> {
    let index = match component {
        Component::Relay(index) | Component::PostgresLink(index) => index,
        Component::Brokers | Component::KafkaLinks | Component::Postgres | Component::Limits | Component::NewTopics => {
            0
        }
    };
    match fault {
        Fault::Relay(fault) => of_relay(fault, index),
        Fault::Broker(broker, fault) => of_broker(fault, broker),
        Fault::Postgres(fault) => of_postgres(fault),
        Fault::Promotion(promotion) => promotion::steps(promotion),
        Fault::NetworkLink(line, fault) => of_line(fault, line, index),
        Fault::LowerLimit { bytes, lasting } => {
            let altered = || until("the topics' settings", seconds(100), TortureCluster::topics_are_altered);
            vec![
                act(move |cluster| cluster.alter_topics(Some(bytes))),
                altered(),
                FaultStep::For(lasting),
                act(|cluster| cluster.alter_topics(None)),
                altered(),
            ]
        }
        Fault::NewTopics => vec![act(TortureCluster::write_to_new_topics)],
    }
}

fn of_relay(fault: RelayFault, index: usize) -> Vec<FaultStep> {
    match fault {
        RelayFault::Kill { downtime } | RelayFault::KillStandby { downtime } => ends(index, libc::SIGKILL, downtime),
        RelayFault::Stop { downtime } => ends(index, libc::SIGTERM, downtime),
        RelayFault::Freeze { lasting } => vec![
            act(move |cluster| cluster.signal_relay(index, libc::SIGSTOP)),
            FaultStep::For(lasting),
            act(move |cluster| cluster.signal_relay(index, libc::SIGCONT)),
        ],
        RelayFault::FreezeAndCut { lasting } => vec![
            act(move |cluster| {
                cluster.signal_relay(index, libc::SIGSTOP);
                cluster.terminate_walsender();
            }),
            FaultStep::For(lasting),
            act(move |cluster| cluster.signal_relay(index, libc::SIGCONT)),
        ],
    }
}

/// Returns the steps that signal a relay, wait for its exit and restart it.
fn ends(index: usize, signal: i32, downtime: Duration) -> Vec<FaultStep> {
    let asked = Instant::now();
    vec![
        act(move |cluster| cluster.signal_relay(index, signal)),
        until("a relay to exit", seconds(90), move |cluster| cluster.relay_has_ended(index)),
        act(move |cluster| match signal {
            libc::SIGTERM => cluster.relay_has_stopped(index, asked.elapsed()),
            _ => cluster.collect_relay(index, false),
        }),
        FaultStep::For(downtime),
        act(move |cluster| cluster.start_relay(index)),
    ]
}

fn of_broker(fault: BrokerFault, broker: usize) -> Vec<FaultStep> {
    let starts = |downtime| {
        [
            FaultStep::For(downtime),
            act(move |cluster| cluster.kafka.broker(broker).start_without_waiting()),
            until("a broker to serve", seconds(120), move |cluster| {
                let broker = cluster.kafka.broker(broker);
                assert!(broker.is_running(), "broker {} ended while it started", broker.id);
                broker.is_ready()
            }),
        ]
    };
    let mut steps = Vec::new();
    match fault {
        BrokerFault::Kill { downtime } => {
            steps.push(act(move |cluster| cluster.kafka.broker(broker).kill9()));
            steps.extend(starts(downtime));
        }
        BrokerFault::Stop { downtime } => {
            steps.push(act(move |cluster| cluster.kafka.broker(broker).ask_to_stop()));
            steps.push(until("a broker to exit", seconds(90), move |cluster| {
                !cluster.kafka.broker(broker).is_running()
            }));
            steps.extend(starts(downtime));
        }
        BrokerFault::Freeze { lasting } => {
            steps.push(act(move |cluster| cluster.kafka.broker(broker).pause()));
            steps.push(FaultStep::For(lasting));
            steps.push(act(move |cluster| cluster.kafka.broker(broker).resume()));
            // The broker's view of the replicas is stale until it has contacted the other brokers.
            steps.push(FaultStep::For(seconds(3)));
        }
    }
    // Otherwise the next broker fault could leave a single in-sync replica, for which the guarantees do not hold.
    steps.push(until("all replicas in sync", seconds(180), |cluster| cluster.kafka.is_in_sync()));
    steps
}

fn of_postgres(fault: PostgresFault) -> Vec<FaultStep> {
    let answers = || until("Postgres to answer", seconds(90), |cluster| cluster.postgres.answers());
    let starts =
        |downtime| [FaultStep::For(downtime), act(|cluster| cluster.postgres.start_without_waiting()), answers()];
    let mut steps = Vec::new();
    match fault {
        PostgresFault::Crash => {
            // The server accepts connections until it has noticed the crash.
            steps = vec![act(TortureCluster::kill_backend), FaultStep::For(Duration::from_millis(500)), answers()];
        }
        PostgresFault::Kill { downtime } => {
            steps.push(act(|cluster| cluster.postgres.kill9()));
            steps.extend(starts(downtime));
        }
        PostgresFault::Restart { how, downtime } => {
            let asked = Instant::now();
            steps.push(act(move |cluster| cluster.postgres.ask_to_stop(how)));
            steps.push(until("Postgres to exit", seconds(60), |cluster| !cluster.postgres.is_running()));
            steps.push(act(move |cluster| {
                if how == ShutdownMode::Fast {
                    cluster.postgres_has_stopped(asked.elapsed());
                }
            }));
            steps.extend(starts(downtime));
        }
        PostgresFault::TerminateWalsender => steps.push(act(TortureCluster::terminate_walsender)),
        PostgresFault::FreezeWalsender { lasting } => {
            steps = vec![
                act(TortureCluster::freeze_walsender),
                FaultStep::For(lasting),
                act(TortureCluster::thaw_walsender),
            ];
        }
    }
    steps
}

fn of_line(fault: NetworkFault, line: NetworkLink, relay: usize) -> Vec<FaultStep> {
    let resumes = |lasting| [FaultStep::For(lasting), act(move |cluster| on(cluster, line, relay, Proxy::resume))];
    let mut steps = Vec::new();
    match fault {
        NetworkFault::Cut => steps.push(act(move |cluster| on(cluster, line, relay, Proxy::cut))),
        NetworkFault::Freeze { lasting } => {
            steps.push(act(move |cluster| on(cluster, line, relay, Proxy::freeze)));
            steps.extend(resumes(lasting));
        }
        NetworkFault::Slow { delay, lasting } => {
            steps.push(act(move |cluster| on(cluster, line, relay, |proxy| proxy.delay(delay))));
            steps.extend(resumes(lasting));
        }
    }
    steps
}

fn on(cluster: &mut TortureCluster, line: NetworkLink, relay: usize, change: impl Fn(&Proxy)) {
    match line {
        NetworkLink::Postgres => change(&cluster.relays[relay].line),
        NetworkLink::Kafka => cluster.kafka_proxies(None).for_each(change),
        NetworkLink::Broker(broker) => cluster.kafka_proxies(Some(broker)).for_each(change),
    }
}
