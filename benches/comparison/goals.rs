//! The performance goals. Each is a ratio between figures of the same run, so it depends little on the machine.

use super::markdown::{self, integer, number};
use super::plan::{self, BACKLOG_PARTITIONS, Group, LINK_COMMITS, RATES};
use super::results::Results;
use super::spec::{Peer, Spec, Workload};
use super::tables::load_label;

/// A difference from the baseline counts as noise if it is within this fraction, or if the ranges of the runs overlap.
const NOISE: f64 = 0.1;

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

    /// Compares a figure of walpost with that of the poller or of Debezium, whichever is better.
    fn against_best_peer(&mut self, results: &Results, spec: &Spec, figure: &str, bound: Bound) {
        let peers = [Peer::PollingNotify, Peer::DebeziumTuned].map(|peer| plan::for_relay(spec, peer));
        let stable = peers.iter().filter(|peer| !results.is_unstable(peer));
        let figures = stable.filter_map(|peer| results.latest(peer, figure));
        let best = match bound {
            Bound::AtMost(_) => figures.min_by(f64::total_cmp),
            Bound::AtLeast(_) => figures.max_by(f64::total_cmp),
        };
        let ratio = format!("`{figure}`: walpost / best peer");
        self.add(&load_label(spec), &ratio, results.latest(spec, figure), best, bound);
    }
}

/// Returns a row for every goal that the results can decide. Its first two cells identify the goal.
pub fn rows(results: &Results) -> Vec<Vec<String>> {
    let mut goals = Goals::default();
    for add in [latency, volume, backlog, memory, transaction, link, visibility, business, application, baseline] {
        add(results, &mut goals);
    }
    goals.0.into_iter().map(Goal::row).collect()
}

/// Returns a Markdown table of these goals, or nothing if there is none.
pub fn table(rows: &[Vec<String>]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    markdown::table(2, &["Load", "Ratio", "Figures", "Value", "Goal", "Result"], rows)
}

fn latency(results: &Results, goals: &mut Goals) {
    for partitions in BACKLOG_PARTITIONS {
        goals.against_best_peer(results, &plan::replicated_rate(RATES[0], partitions), "p50_ms", Bound::AtMost(0.75));
    }
}

fn volume(results: &Results, goals: &mut Goals) {
    let [few, _, many] = plan::volumes();
    for (load, p50, p99) in [(&few, 0.9, 0.75), (&many, 0.6, 0.6)] {
        goals.against_best_peer(results, load, "p50_ms", Bound::AtMost(p50));
        goals.against_best_peer(results, load, "p99_ms", Bound::AtMost(p99));
    }
    goals.against_best_peer(results, &few, "relay_cpu_us", Bound::AtMost(1.35));
}

fn backlog(results: &Results, goals: &mut Goals) {
    let [few, many] = BACKLOG_PARTITIONS.map(|partitions| plan::replicated_backlog(u64::MAX, partitions));
    let [single, distant] = plan::distant_backlogs();
    let compressed = [(few.with_lz4(), 2.0), (many.with_lz4(), 2.0), (single.with_lz4(), 1.0)];
    for (load, ratio) in [(few, 1.8), (many, 1.7), (distant, 1.3)].into_iter().chain(compressed) {
        goals.against_best_peer(results, &load, "rate", Bound::AtLeast(ratio));
    }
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

fn business(results: &Results, goals: &mut Goals) {
    let load = plan::business_load(1, 0);
    for figure in ["p50_ms", "p99_ms"] {
        goals.against_best_peer(results, &load, figure, Bound::AtMost(1.0));
    }
}

fn application(results: &Results, goals: &mut Goals) {
    let load = plan::unthrottled(0);
    let [ours, poller] =
        [Peer::Walpost, Peer::PollingNotify].map(|peer| results.latest(&load.with(peer), "rate_reached"));
    goals.add(&load_label(&load), "commits / poller with `NOTIFY`", ours, poller, Bound::AtLeast(1.5));
}

fn baseline(results: &Results, goals: &mut Goals) {
    for spec in with_defaults(results) {
        let figures: &[&str] = match (Group::of(spec), spec.workload) {
            (Group::Latency, _) => &["p50_ms", "p99_ms"],
            (Group::Volume, _) if !spec.old_snapshot => &["relay_cpu_us"],
            (Group::Backlog | Group::Distance | Group::SingleBroker, Workload::Drain) => &["rate"],
            (Group::SingleBroker, Workload::Steady) => &["p50_ms", "p99_ms", "relay_cores"],
            (Group::SingleBroker, _) => &["start_s", "takeover_s", "restart_s", "caught_up_s"],
            _ => &[],
        };
        for &figure in figures {
            let Some(ours) = results.spread(spec, figure) else { continue };
            let Some(baseline) = results.spread(&spec.with(Peer::Baseline), figure) else { continue };
            let overlap = ours.low <= baseline.high && baseline.low <= ours.high;
            goals.0.push(Goal {
                load: if spec.replicated { load_label(spec) } else { format!("One broker, {}", spec.title()) },
                ratio: format!("`{figure}`: walpost / baseline"),
                ours: ours.median,
                reference: Some(baseline.median),
                bound: if figure == "rate" { Bound::AtLeast(1.0) } else { Bound::AtMost(1.0) },
                is_within_noise: overlap || (ours.median / baseline.median - 1.0).abs() <= NOISE,
            });
        }
    }
}

fn memory(results: &Results, goals: &mut Goals) {
    let peaks = with_defaults(results).filter_map(|spec| Some(results.spread(spec, "peak_rss_mb")?.high));
    goals.add("Any load", "peak memory / 64 MB", peaks.max_by(f64::total_cmp), Some(64.0), Bound::AtMost(1.0));
}

/// Returns the measurements of walpost without additional settings.
fn with_defaults(results: &Results) -> impl Iterator<Item = &Spec> {
    results.specs().filter(|spec| spec.peer == Peer::Walpost && spec.window == 1 && spec.variables.is_empty())
}
