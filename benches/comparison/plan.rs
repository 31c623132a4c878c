//! The measurements of `make bench`. A comparison is a list of measurements whose peers take turns.

use clap::ValueEnum;

use super::runner::Job;
use super::spec::{Peer, Spec, USUAL_PAYLOAD, Workload};

/// The numbers of partitions on the replicated cluster.
pub const PARTITIONS: [u64; 3] = [12, 240, 600];
pub const BACKLOG_PARTITIONS: [u64; 2] = [12, 240];
/// The commits per second on the replicated cluster.
pub const RATES: [u64; 2] = [500, 2000];
/// The rows per commit of the backlogs across the link.
pub const LINK_COMMITS: [u64; 2] = [1, 1000];

/// The transactions per event in the two loads of the group `Business`.
pub const EVENT_IN_EVERY: [u64; 2] = [1, 20];
pub const BUSINESS_PEERS: [Peer; 6] =
    [Peer::None, Peer::Walpost, Peer::Polling, Peer::PollingNotify, Peer::DebeziumTuned, Peer::PgRecvlogical];

pub const APPLICATION_PEERS: [Peer; 4] = [Peer::Walpost, Peer::PollingNotify, Peer::Polling, Peer::None];

/// The relays of the published tables.
pub const RELAYS: [Peer; 3] = [Peer::Walpost, Peer::PollingNotify, Peer::DebeziumTuned];

const WAIT_UNTIL_VISIBLE: &str = "WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Form {
    /// The short form with tiny loads and cold servers, which only checks that the harness works
    Smoke,
    /// The goals and the tables of the manual, with short runs
    Short,
    /// Longer runs, higher rates, and more loads on one broker
    Usual,
    /// Every configuration of Debezium, and more sizes
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Group {
    /// Steady rates on the replicated cluster
    Latency,
    /// 5,000 events per second on the replicated cluster, with pruning
    Volume,
    /// Backlogs on the replicated cluster
    Backlog,
    /// Backlogs on the replicated cluster, 30 ms away
    Distance,
    /// Backlogs with Postgres across the delayed link
    Link,
    /// A backlog and a steady rate across the delayed link, with and without the wait until rows are visible
    Visibility,
    /// Events beside a large unrelated transaction
    Transaction,
    /// The costs of every relay to a database that also does business work
    Business,
    /// The highest commit rate beside walpost, both kinds of poller, and no relay
    Application,
    /// All other loads, with one broker on loopback
    SingleBroker,
}

impl Group {
    pub fn of(spec: &Spec) -> Group {
        match spec.workload {
            _ if spec.distant => Group::Distance,
            Workload::Drain if spec.replicated => Group::Backlog,
            _ if spec.replicated && spec.prune_after.is_some() => Group::Volume,
            _ if spec.replicated => Group::Latency,
            _ if spec.link && spec.variables.iter().any(|(name, _)| name == WAIT_UNTIL_VISIBLE) => Group::Visibility,
            _ if spec.link => Group::Link,
            Workload::Business => Group::Business,
            Workload::Steady if spec.rate == 0 => Group::Application,
            Workload::Transaction => Group::Transaction,
            _ => Group::SingleBroker,
        }
    }
}

/// The plan includes the baseline. The caller removes it if no binary was given for it.
pub fn comparisons(form: Form) -> Vec<Vec<Job>> {
    let single_broker = match form {
        Form::Smoke | Form::Short => against_baseline(),
        Form::Usual | Form::Long => [backlogs(form), other_loads(form)].concat(),
    };
    let business_seconds = if form <= Form::Short { 30 } else { 120 };
    let comparisons = [
        replicated(form),
        across_link(form),
        visibility(form),
        EVENT_IN_EVERY.map(|every| for_each(&BUSINESS_PEERS, &business_load(every, business_seconds))).into(),
        vec![for_each(&APPLICATION_PEERS, &unthrottled(if form <= Form::Short { 10 } else { 30 }))],
        vec![beside_transaction(form)],
        single_broker,
    ]
    .concat();
    let job = |spec: Spec| if form == Form::Smoke { (shrink(spec), 1) } else { (spec.clone(), runs(form, &spec)) };
    comparisons.into_iter().map(|specs| specs.into_iter().map(job).collect()).collect()
}

fn shrink(spec: Spec) -> Spec {
    Spec {
        rows: spec.rows / if spec.workload == Workload::Transaction { 10 } else { 100 },
        seconds: spec.seconds.min(2),
        warm_up: spec.warm_up.min(1),
        ..spec
    }
}

fn runs(form: Form, spec: &Spec) -> usize {
    let is_drain = spec.workload == Workload::Drain;
    let reads_quickly = spec.peer.is_walpost() || matches!(spec.peer, Peer::PgRecvlogical | Peer::Walsender);
    // These take two seconds, and differ less from each other than from run to run.
    if form > Form::Short && is_drain && reads_quickly && spec.payload > USUAL_PAYLOAD {
        return 11;
    }
    // The main goals are close to what these loads reach.
    let has_main_goal = matches!(Group::of(spec), Group::Volume | Group::Backlog | Group::Distance);
    if has_main_goal && !spec.old_snapshot { 5 } else { 3 }
}

/// The number of partitions only grows, so that each topic is created once.
fn replicated(form: Form) -> Vec<Vec<Spec>> {
    let is_short = form <= Form::Short;
    let mut comparisons = Vec::from(distant_backlogs().map(|load| with_both_codecs(&load)));
    for partitions in PARTITIONS.into_iter().filter(|count| !is_short || BACKLOG_PARTITIONS.contains(count)) {
        let rates = if is_short { &RATES[..1] } else { &RATES };
        let seconds = if is_short { 10 } else { 30 };
        comparisons
            .extend(rates.iter().map(|&rate| all_relays(&Spec { seconds, ..replicated_rate(rate, partitions) })));
        for load in volumes().into_iter().filter(|load| load.all_partitions() == partitions) {
            let short_seconds = if load.old_snapshot { 60 } else { 15 };
            let mut specs = all_relays(&Spec { seconds: if is_short { short_seconds } else { load.seconds }, ..load });
            // A snapshot does not affect the readers of the WAL differently.
            specs.retain(|spec| !spec.old_snapshot || !matches!(spec.peer, Peer::Baseline | Peer::DebeziumTuned));
            comparisons.push(specs);
        }
        if BACKLOG_PARTITIONS.contains(&partitions) {
            let rows = if is_short { 500_000 } else { 1_000_000 };
            comparisons.push(with_both_codecs(&replicated_backlog(rows, partitions)));
        }
    }
    comparisons
}

/// Returns a load on the replicated cluster for each relay, and for the baseline.
fn all_relays(load: &Spec) -> Vec<Spec> {
    let of_peer = |peer| {
        let warm_up = match peer {
            _ if load.workload == Workload::Drain => 0,
            // walpost has to choose its producer, and a new connector makes the JVM compile some code again.
            Peer::Walpost | Peer::Baseline | Peer::DebeziumTuned => 8,
            _ => 3,
        };
        Spec { warm_up, ..for_relay(load, peer) }
    };
    [Peer::Baseline].into_iter().chain(RELAYS).map(of_peer).collect()
}

/// Debezium compresses its records, so a backlog also shows walpost with the same codec.
fn with_both_codecs(load: &Spec) -> Vec<Spec> {
    [vec![load.with_lz4()], all_relays(load)].concat()
}

/// Returns the same load for another relay. The poller needs no notifications in a backlog.
pub fn for_relay(load: &Spec, peer: Peer) -> Spec {
    let peer = if peer.polls() && load.workload == Workload::Drain { Peer::Polling } else { peer };
    let variables = if peer.is_walpost() { load.variables.clone() } else { Vec::new() };
    Spec { variables, ..load.with(peer) }
}

/// The backlogs on one partition and on 12.
pub fn distant_backlogs() -> [Spec; 2] {
    let distant = |rows| Spec { distant: true, ..replicated_backlog(rows, BACKLOG_PARTITIONS[0]) };
    [Spec { one_partition: true, ..distant(60_000) }, distant(300_000)]
}

pub fn replicated_backlog(rows: u64, partitions: u64) -> Spec {
    Spec::drain(Peer::Walpost, rows, 100).replicated(partitions)
}

pub fn replicated_rate(rate: u64, partitions: u64) -> Spec {
    Spec::steady(Peer::Walpost, rate, 0, 0).replicated(partitions)
}

fn across_link(form: Form) -> Vec<Vec<Spec>> {
    let peers: &[Peer] = match form {
        Form::Smoke | Form::Short => &[Peer::Walpost, Peer::PgRecvlogical, Peer::Walsender],
        Form::Usual | Form::Long => &[Peer::Walpost, Peer::Baseline, Peer::PgRecvlogical, Peer::Walsender],
    };
    LINK_COMMITS.map(|per_commit| for_each(peers, &link_backlog(per_commit))).into()
}

pub fn link_backlog(per_commit: u64) -> Spec {
    Spec { link: true, ..Spec::drain(Peer::Walpost, if per_commit == 1 { 150_000 } else { 300_000 }, per_commit) }
}

fn visibility(form: Form) -> Vec<Vec<Spec>> {
    vec![visibility_backlog().into(), visibility_rate(if form <= Form::Short { 10 } else { 30 }).into()]
}

/// The wait applies to each transaction, so it costs most if each has one row.
pub fn visibility_backlog() -> [Spec; 2] {
    with_and_without_wait(&link_backlog(1))
}

pub fn visibility_rate(seconds: u64) -> [Spec; 2] {
    with_and_without_wait(&Spec { link: true, ..Spec::steady(Peer::Walpost, 1000, seconds, 3) })
}

fn with_and_without_wait(spec: &Spec) -> [Spec; 2] {
    ["true", "false"].map(|value| Spec { variables: vec![(WAIT_UNTIL_VISIBLE.into(), value.into())], ..spec.clone() })
}

pub fn business_load(event_in_every: u64, seconds: u64) -> Spec {
    Spec { event_in_every, rate: 1000, seconds, warm_up: 3, ..Spec::new(Workload::Business, Peer::Walpost) }
}

pub fn unthrottled(seconds: u64) -> Spec {
    Spec::steady(Peer::Walpost, 0, seconds, 3)
}

/// The loads for which a team leaves polling. Dead rows accumulate over minutes, whatever the number of partitions is.
pub fn volumes() -> [Spec; 3] {
    let [few, many] = BACKLOG_PARTITIONS;
    let load =
        |seconds| Spec { per_commit: 10, prune_after: Some(60), ..Spec::steady(Peer::Walpost, 5000, seconds, 0) };
    [load(300).replicated(few), Spec { old_snapshot: true, ..load(300).replicated(few) }, load(30).replicated(many)]
}

fn beside_transaction(form: Form) -> Vec<Spec> {
    let mut peers = vec![Peer::Walpost, Peer::WalpostProtocol1];
    if form > Form::Short {
        peers.extend([Peer::Baseline, Peer::PgRecvlogicalStreaming, Peer::PgRecvlogical]);
    }
    for_each(&peers, &Spec::transaction(Peer::Walpost, 5_000_000))
}

/// The single-broker loads of the short form, which only show whether walpost has become slower.
fn against_baseline() -> Vec<Vec<Spec>> {
    let loads = [
        Spec::drain(Peer::Walpost, 150_000, 1),
        Spec::drain(Peer::Walpost, 300_000, 1000),
        // This transaction is too large for streaming.
        Spec::drain(Peer::Walpost, 500_000, 500_000),
        Spec { payload: 10_000, ..Spec::drain(Peer::Walpost, 15_000, 100) },
        Spec::steady(Peer::Walpost, 1000, 10, 3),
    ];
    loads.iter().map(|spec| for_each(&[Peer::Walpost, Peer::Baseline], spec)).collect()
}

/// The single-broker backlogs that all peers drain.
pub fn compared_backlogs() -> [Spec; 5] {
    let ours = |rows, per_commit| Spec::drain(Peer::Walpost, rows, per_commit);
    let sized = |payload, rows| Spec { payload, ..ours(rows, 100) };
    [ours(300_000, 1), ours(500_000, 100), ours(500_000, 1000), sized(10_000, 25_000), sized(100_000, 2_500)]
}

pub fn many_topics(topics: u64) -> Spec {
    Spec { topics, ..Spec::drain(Peer::Walpost, 600_000, 1000) }
}

pub fn single_broker_rate(rate: u64) -> Spec {
    Spec::steady(Peer::Walpost, rate, 30, 10)
}

fn backlogs(form: Form) -> Vec<Vec<Spec>> {
    let ours = |rows, per_commit| Spec::drain(Peer::Walpost, rows, per_commit);
    let mut peers = vec![Peer::Walpost, Peer::Baseline, Peer::Walsender, Peer::Producer, Peer::PgRecvlogical];
    peers.extend([Peer::DebeziumTuned, Peer::Polling]);
    let mut compared = compared_backlogs().to_vec();
    // The sizes differ from those above. Otherwise those results would be reused instead of being measured in turns.
    let mut alone = vec![
        vec![ours(500_000, 500_000)],
        [1, 2].map(|shards| Spec { shards, ..ours(200_000, 1) }).into(),
        [1, 2].map(|shards| Spec { shards, ..ours(400_000, 1000) }).into(),
        vec![many_topics(1000), many_topics(1000).with(Peer::Producer), Spec { window: 2, ..many_topics(1000) }],
        vec![many_topics(1)],
    ];
    if form == Form::Long {
        peers.extend([Peer::DebeziumDefault, Peer::DebeziumBest]);
        compared
            .extend([(100, 1_000_000), (1_000, 300_000)].map(|(payload, rows)| Spec { payload, ..ours(rows, 100) }));
        alone.extend([10_000, 100_000, 1_000_000, 5_000_000].map(|rows| vec![ours(rows, 1000)]));
        alone.extend([10, 100].map(|topics| vec![many_topics(topics)]));
        alone.extend([10, 1_000_000].map(|keys| vec![Spec { keys, ..ours(500_000, 1000) }]));
        alone.push(vec![ours(5_000_000, 5_000_000)]);
    }
    for specs in &mut alone {
        specs.insert(1, specs[0].with(Peer::Baseline));
    }
    compared.iter().map(|spec| for_each(&peers, spec)).chain(alone).collect()
}

fn other_loads(form: Form) -> Vec<Vec<Spec>> {
    let ours = |workload| Spec::new(workload, Peer::Walpost);
    let builds = [Peer::Walpost, Peer::Baseline];
    let relays = [Peer::Walpost, Peer::Baseline, Peer::DebeziumTuned, Peer::Polling];
    let idle = Spec { seconds: 10, warm_up: 5, ..ours(Workload::Idle) };
    let mut comparisons = vec![
        for_each(&[&relays[..], &[Peer::Producer, Peer::PgRecvlogical]].concat(), &single_broker_rate(1000)),
        for_each(&relays, &single_broker_rate(5000)),
        for_each(&builds, &idle),
        for_each(&relays, &ours(Workload::Start)),
        for_each(&builds, &ours(Workload::Takeover)),
        for_each(&builds, &ours(Workload::Restart)),
    ];
    if form == Form::Long {
        let old_snapshot = Spec { old_snapshot: true, ..single_broker_rate(1000) };
        comparisons.push(for_each(&relays, &single_broker_rate(2000)));
        comparisons.push(for_each(&[Peer::Walpost, Peer::Baseline, Peer::Polling], &old_snapshot));
        comparisons.push(for_each(&[Peer::DebeziumTuned, Peer::Polling, Peer::None], &idle));
        comparisons.extend([1000, 2000, 5000].map(|rate| for_each(&[Peer::None], &single_broker_rate(rate))));
    }
    // This comes last, because it leaves Kafka's JVM cold.
    comparisons.push(for_each(&builds, &Spec { rate: 1000, seconds: 30, warm_up: 5, ..ours(Workload::Outage) }));
    comparisons
}

fn for_each(peers: &[Peer], spec: &Spec) -> Vec<Spec> {
    peers.iter().map(|&peer| spec.with(peer)).collect()
}
