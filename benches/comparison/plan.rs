//! What `make bench` measures, in groups whose peers take turns, run by run.

use super::spec::{Peer, Spec, USUAL_PAYLOAD, Workload};

/// How much of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Short,
    Usual,
    /// At least three runs of everything, with every Debezium setup, more sizes, and backlogs of 5,000,000 rows.
    Long,
}

pub fn runs(form: Form, spec: &Spec) -> usize {
    let is_drain = spec.workload == Workload::Drain;
    let reads_quickly = spec.peer.is_walpost() || matches!(spec.peer, Peer::PgRecvlogical | Peer::Walsender);
    match form {
        Form::Short => 1,
        // These take two seconds, and differ less from each other than from run to run.
        _ if is_drain && reads_quickly && spec.payload > USUAL_PAYLOAD => 11,
        Form::Long => 3,
        Form::Usual if is_drain && spec.peer != Peer::DebeziumTuned => 3,
        Form::Usual if spec.workload == Workload::Steady && spec.peer.is_walpost() && spec.rate == 1000 => 3,
        Form::Usual => 1,
    }
}

pub fn groups(form: Form) -> Vec<Vec<Spec>> {
    let mut groups = [backlogs(form), other_loads(form)].concat();
    groups.iter_mut().for_each(add_references);
    groups
}

fn backlogs(form: Form) -> Vec<Vec<Spec>> {
    let ours =
        |rows, per_commit| Spec::drain(Peer::Walpost, if form == Form::Short { rows / 5 } else { rows }, per_commit);
    let sized = |payload, rows| Spec { payload, ..ours(rows, 100) };
    let mut peers = vec![Peer::Walpost, Peer::PgRecvlogical, Peer::DebeziumTuned, Peer::Polling];
    let mut compared =
        vec![ours(300_000, 1), ours(500_000, 100), ours(500_000, 1000), sized(10_000, 25_000), sized(100_000, 2_500)];
    // Sizes differ from those above, or the results of one topic and one slot would be reused instead of measured in turns.
    let mut alone = vec![
        vec![ours(500_000, 500_000)],
        [1, 2].map(|shards| Spec { shards, ..ours(200_000, 1) }).into(),
        [1, 2].map(|shards| Spec { shards, ..ours(400_000, 1000) }).into(),
        [(1000, 1), (1000, 2), (1, 1)].map(|(topics, window)| Spec { topics, window, ..ours(600_000, 1000) }).into(),
    ];
    if form == Form::Long {
        peers.extend([Peer::DebeziumDefault, Peer::DebeziumBest]);
        compared.extend([sized(100, 1_000_000), sized(1_000, 300_000)]);
        alone.extend([10_000, 100_000, 1_000_000, 5_000_000].map(|rows| vec![ours(rows, 1000)]));
        alone.extend([10, 100].map(|topics| vec![Spec { topics, ..ours(600_000, 1000) }]));
        alone.extend([10, 1_000_000].map(|keys| vec![Spec { keys, ..ours(500_000, 1000) }]));
        alone.push(vec![ours(5_000_000, 5_000_000)]);
    }
    compared.iter().map(|spec| for_each(&peers, spec)).chain(alone).collect()
}

fn other_loads(form: Form) -> Vec<Vec<Spec>> {
    let (seconds, warm_up) = if form == Form::Short { (10, 5) } else { (30, 10) };
    let steady = |rate, old_snapshot| Spec::steady(Peer::Walpost, rate, seconds, warm_up, old_snapshot);
    let ours = |workload| Spec::new(workload, Peer::Walpost);
    let relays = [Peer::Walpost, Peer::DebeziumTuned, Peer::Polling];
    let idle = Spec { seconds: 10, warm_up: 5, ..ours(Workload::Idle) };
    let mut groups = vec![
        for_each(&relays, &steady(1000, false)),
        for_each(&relays, &steady(5000, false)),
        vec![idle.clone()],
        for_each(&relays, &ours(Workload::Start)),
        vec![ours(Workload::Takeover), ours(Workload::Restart)],
    ];
    if form == Form::Long {
        groups.push(for_each(&relays, &steady(2000, false)));
        groups.push(for_each(&[Peer::Walpost, Peer::Polling], &steady(1000, true)));
        groups.push(for_each(&[Peer::DebeziumTuned, Peer::Polling, Peer::None], &idle));
        groups.extend([1000, 2000, 5000].map(|rate| for_each(&[Peer::None], &steady(rate, false))));
    }
    // Last, because it leaves Kafka's JVM cold.
    groups.push(vec![Spec { rate: 1000, seconds, warm_up: 5, ..ours(Workload::Outage) }]);
    groups
}

fn for_each(peers: &[Peer], spec: &Spec) -> Vec<Spec> {
    peers.iter().map(|&peer| Spec { peer, ..spec.clone() }).collect()
}

/// Adds what each end gives alone, and the baseline build if one is named.
fn add_references(group: &mut Vec<Spec>) {
    let ours = group[0].clone();
    let has_peers = group.iter().any(|spec| spec.peer == Peer::Polling);
    let limits: &[Peer] = match ours.workload {
        Workload::Drain if has_peers => &[Peer::Walsender, Peer::Producer],
        Workload::Drain if ours.topics == 1000 => &[Peer::Producer],
        Workload::Steady if has_peers && ours.rate == 1000 && !ours.old_snapshot => {
            &[Peer::Producer, Peer::PgRecvlogical]
        }
        _ => &[],
    };
    let baseline = super::relay::baseline().map(|_| Peer::Baseline);
    group.splice(1..1, baseline.iter().chain(limits).map(|&peer| Spec { peer, ..ours.clone() }));
}
