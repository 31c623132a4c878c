//! The performance goals. Each is a ratio between figures of the same run, so it depends little on the machine.

use super::markdown::{self, integer, number};
use super::plan::{self, BACKLOG_PARTITIONS, Group, LINK_COMMITS, PARTITIONS, POOLS, RATES};
use super::results::Results;
use super::spec::{Peer, Spec, Workload};
use super::tables::rate_label;
use super::warm_up::COMPILING_CORES;

/// A difference from the baseline counts as noise if it is within this fraction, or if the ranges of the runs overlap.
const NOISE: f64 = 0.1;
/// Debezium was still warming up if the median of its second half is below this fraction of its overall median.
const SETTLED: f64 = 0.75;

#[derive(Clone, Copy)]
enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

struct Goal {
    load: String,
    ratio: String,
    ours: f64,
    reference: Option<f64>,
    bound: Bound,
    is_within_noise: bool,
}

impl Goal {
    fn row(self) -> Vec<String> {
        let (bound, ratio) = (self.bound, self.reference.map(|reference| self.ours / reference));
        let verdict = match (ratio.filter(|ratio| !ratio.is_nan()), bound) {
            (None, _) => "no reference",
            (Some(ratio), Bound::AtMost(limit)) if ratio <= limit => "met",
            (Some(ratio), Bound::AtLeast(limit)) if ratio >= limit => "met",
            _ if self.is_within_noise => "within noise",
            _ => "**missed**",
        };
        vec![
            self.load,
            self.ratio,
            format!("{} / {}", number(self.ours), self.reference.map_or("?".to_owned(), number)),
            ratio.map_or("?".to_owned(), |ratio| format!("{ratio:.2}")),
            match bound {
                Bound::AtMost(limit) => format!("≤ {limit}"),
                Bound::AtLeast(limit) => format!("≥ {limit}"),
            },
            verdict.to_owned(),
        ]
    }
}

#[derive(Default)]
struct Goals(Vec<Goal>);

impl Goals {
    /// Omits a goal whose load walpost has not run.
    fn add(&mut self, load: &str, ratio: &str, ours: Option<f64>, reference: Option<f64>, bound: Bound) {
        let (load, ratio) = (load.to_owned(), ratio.to_owned());
        self.0.extend(ours.map(|ours| Goal { load, ratio, ours, reference, bound, is_within_noise: false }));
    }
}

/// Returns a Markdown table of every goal that the results can decide, or nothing if there is none.
pub fn table(results: &Results) -> String {
    let mut goals = Goals::default();
    for add in [latency, volume, backlog, transaction, link, visibility, application, baseline, memory] {
        add(results, &mut goals);
    }
    if goals.0.is_empty() {
        return String::new();
    }
    let rows: Vec<Vec<String>> = goals.0.into_iter().map(Goal::row).collect();
    markdown::table(2, &["Load", "Ratio", "Figures", "Value", "Goal", "Result"], &rows)
}

/// Returns the lowest figure that any pool of librdkafka alone has reached under the load of `spec`.
pub fn best_pool(results: &Results, spec: &Spec, figure: &str) -> Option<f64> {
    let of_pool = |producers| results.latest(&Spec { producers, ..spec.with(Peer::Producer) }, figure);
    POOLS.into_iter().filter_map(of_pool).min_by(f64::total_cmp)
}

/// Returns the rate of a backlog. Debezium's JVM starts cold, so its second half counts if that was faster.
pub fn backlog_rate(results: &Results, spec: &Spec) -> Option<f64> {
    let second_half = results.latest(spec, "rate_second_half").filter(|_| spec.peer.is_debezium());
    Some(results.latest(spec, "rate")?.max(second_half.unwrap_or(0.0)))
}

fn latency(results: &Results, goals: &mut Goals) {
    for (partitions, rate) in PARTITIONS.into_iter().flat_map(|partitions| RATES.map(|rate| (partitions, rate))) {
        let spec = Spec::steady(Peer::Walpost, rate, 0, 0).replicated(partitions);
        let load = format!("{} commits/s, {partitions} partitions", integer(rate));
        let of_debezium = |figure| results.latest(&spec.with(Peer::DebeziumTuned), figure);
        let caveat = match ["p50_ms", "p50_second_half_ms", "compiler_cores"].map(of_debezium) {
            [Some(whole), Some(second_half), Some(compiling)]
                if second_half < SETTLED * whole || compiling > COMPILING_CORES =>
            {
                " (**still warming up**)"
            }
            _ => "",
        };
        for (name, share_of_debezium) in [("p50", 0.5), ("p99", 1.0)] {
            let figure = format!("{name}_ms");
            let ours = results.latest(&spec, &figure);
            let debezium = results.latest(&spec.with(Peer::DebeziumTuned), &figure);
            goals.add(&load, &format!("{name} / Debezium{caveat}"), ours, debezium, Bound::AtMost(share_of_debezium));
            let postgres = results.latest(&spec.with(Peer::PgRecvlogical).replicated(PARTITIONS[0]), &figure);
            let limit = best_pool(results, &spec, &figure).zip(postgres).map(|(pool, postgres)| 2.0 * pool + postgres);
            goals.add(&load, &format!("{name} / (2 × best pool + Postgres)"), ours, limit, Bound::AtMost(1.0));
            if name == "p50" && rate == RATES[0] && BACKLOG_PARTITIONS.contains(&partitions) {
                let parts = best_pool(results, &spec, &figure).zip(postgres).map(|(pool, postgres)| pool + postgres);
                goals.add(&load, "p50 / (best pool + Postgres)", ours, parts, Bound::AtMost(1.5));
            }
        }
    }
}

fn backlog(results: &Results, goals: &mut Goals) {
    let [few, many] = BACKLOG_PARTITIONS;
    let rate = |peer, partitions| backlog_rate(results, &plan::replicated_backlog(u64::MAX, partitions).with(peer));
    let (load, ours) = (format!("Backlog, {many} partitions"), rate(Peer::Walpost, many));
    goals.add(&load, &format!("rate / rate with {few}"), ours, rate(Peer::Walpost, few), Bound::AtLeast(0.7));
    goals.add(&load, "rate / Debezium", ours, rate(Peer::DebeziumTuned, many), Bound::AtLeast(3.0));
    for partitions in BACKLOG_PARTITIONS {
        let [ours, pollers] = [Peer::Walpost, Peer::Polling].map(|peer| rate(peer, partitions));
        goals.add(&format!("Backlog, {partitions} partitions"), "rate / poller", ours, pollers, Bound::AtLeast(2.0));
    }
}

fn volume(results: &Results, goals: &mut Goals) {
    let low_rates = BACKLOG_PARTITIONS.map(|count| Spec::steady(Peer::Walpost, RATES[0], 0, 0).replicated(count));
    for spec in low_rates.into_iter().chain(plan::volumes()) {
        let mut add = |ratio, peer, figure, limit| {
            let [ours, theirs] = [Peer::Walpost, peer].map(|peer| results.latest(&spec.with(peer), figure));
            let theirs = theirs.filter(|_| !results.is_unstable(&spec.with(peer)));
            goals.add(&rate_label(&spec), ratio, ours, theirs, Bound::AtMost(limit));
        };
        add("p50 / poller with `NOTIFY`", Peer::PollingNotify, "p50_ms", 0.5);
        add("p99 / poller with `NOTIFY`", Peer::PollingNotify, "p99_ms", 1.0);
        if Group::of(&spec) == Group::Volume && !spec.old_snapshot {
            add("p99 / Debezium", Peer::DebeziumTuned, "p99_ms", 1.0);
        }
    }
    let cpu = |peer| results.latest(&plan::small_commits().with(peer), "relay_cpu_us");
    let load = "10,000 rows/s in commits of 20";
    goals.add(load, "CPU per row / baseline", cpu(Peer::Walpost), cpu(Peer::Baseline), Bound::AtMost(0.6));
}

fn transaction(results: &Results, goals: &mut Goals) {
    for (ratio, figure) in [("longest delay / protocol 1", "max_ms"), ("spilled MB / protocol 1", "spilled_mb")] {
        let of = |peer| results.latest(&Spec::transaction(peer, 0), figure);
        goals.add("Large transaction", ratio, of(Peer::Walpost), of(Peer::WalpostProtocol1), Bound::AtMost(0.1));
    }
}

fn link(results: &Results, goals: &mut Goals) {
    for per_commit in LINK_COMMITS {
        let of = |peer| results.latest(&plan::link_backlog(per_commit).with(peer), "rate");
        let load = format!("Backlog across the link, {} per commit", integer(per_commit));
        goals.add(&load, "rate / `pg_recvlogical`", of(Peer::Walpost), of(Peer::PgRecvlogical), Bound::AtLeast(1.0));
    }
}

fn visibility(results: &Results, goals: &mut Goals) {
    let [with, without] = plan::visibility_backlog().map(|spec| results.latest(&spec, "rate"));
    goals.add("Backlog with `wait_until_visible`", "rate / rate without", with, without, Bound::AtLeast(0.9));
    let specs = plan::visibility_rate(0);
    let [with, without] = specs.each_ref().map(|spec| results.latest(spec, "p50_ms"));
    let added = with.zip(without).map(|(with, without)| with - without);
    let load = format!("{} commits/s with `wait_until_visible`", integer(specs[0].rate));
    let round_trip = results.latest(&specs[0], "round_trip_ms");
    goals.add(&load, "added p50 / round trip", added, round_trip, Bound::AtMost(2.0));
}

fn application(results: &Results, goals: &mut Goals) {
    let [steady, highest] = plan::APPLICATION_RATES;
    let load = format!("{steady} commits/s, one broker");
    for (load, rate, name, figure, bound) in [
        (&*load, steady, "p50", "p50_ms", Bound::AtMost(1.0)),
        (&*load, steady, "p99", "p99_ms", Bound::AtMost(1.0)),
        ("Unthrottled writers", highest, "commits", "rate_reached", Bound::AtLeast(1.5)),
    ] {
        let of = |peer| results.latest(&Spec::steady(peer, rate, 0, 0), figure);
        goals.add(load, &format!("{name} / poller with `NOTIFY`"), of(Peer::Walpost), of(Peer::PollingNotify), bound);
    }
}

fn baseline(results: &Results, goals: &mut Goals) {
    for spec in with_defaults(results).filter(|spec| Group::of(spec) == Group::SingleBroker) {
        let figures: &[&str] = match spec.workload {
            Workload::Drain => &["rate"],
            Workload::Steady => &["p50_ms", "p99_ms", "relay_cores"],
            _ => &["start_s", "takeover_s", "restart_s", "caught_up_s"],
        };
        for &figure in figures {
            let Some(ours) = results.spread(spec, figure) else { continue };
            let baseline = results.spread(&spec.with(Peer::Baseline), figure);
            goals.0.push(Goal {
                load: format!("One broker, {}", spec.title()),
                ratio: format!("`{figure}` / baseline"),
                ours: ours.median,
                reference: baseline.map(|baseline| baseline.median),
                bound: if figure == "rate" { Bound::AtLeast(1.0) } else { Bound::AtMost(1.0) },
                is_within_noise: baseline.is_some_and(|baseline| {
                    let overlap = ours.low <= baseline.high && baseline.low <= ours.high;
                    overlap || (ours.median / baseline.median - 1.0).abs() <= NOISE
                }),
            });
        }
    }
}

fn memory(results: &Results, goals: &mut Goals) {
    for (load, replicated, limit) in [("One broker, any load", false, 64.0), ("Replicated, any load", true, 80.0)] {
        let specs = with_defaults(results).filter(|spec| spec.replicated == replicated);
        let peak = specs.filter_map(|spec| Some(results.spread(spec, "peak_rss_mb")?.high)).max_by(f64::total_cmp);
        goals.add(load, &format!("peak memory / {limit} MB"), peak, Some(limit), Bound::AtMost(1.0));
    }
}

/// Returns the measurements of walpost with its default settings.
fn with_defaults(results: &Results) -> impl Iterator<Item = &Spec> {
    results.specs().filter(|spec| spec.peer == Peer::Walpost && spec.window == 1 && spec.variables.is_empty())
}
