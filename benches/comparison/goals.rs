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

    /// Compares a figure of one of walpost's producers with that of the poller.
    fn against_poller(&mut self, results: &Results, spec: &Spec, figure: &str, bound: Bound) {
        let poller = plan::for_relay(spec, Peer::PollingNotify);
        let reference = results.latest(&poller, figure).filter(|_| !results.is_unstable(&poller));
        let producer = if spec.peer == Peer::WalpostDirect { "direct" } else { "default" };
        let ratio = format!("`{figure}`: {producer} / poller");
        self.add(&load_label(spec), &ratio, results.latest(spec, figure), reference, bound);
    }
}

/// Returns a Markdown table of every goal that the results can decide, or nothing if there is none.
pub fn table(results: &Results) -> String {
    let mut goals = Goals::default();
    for add in [latency, volume, backlog, transaction, link, visibility, business, application, baseline, memory] {
        add(results, &mut goals);
    }
    if goals.0.is_empty() {
        return String::new();
    }
    let rows: Vec<Vec<String>> = goals.0.into_iter().map(Goal::row).collect();
    markdown::table(2, &["Load", "Ratio", "Figures", "Value", "Goal", "Result"], &rows)
}

fn latency(results: &Results, goals: &mut Goals) {
    for partitions in BACKLOG_PARTITIONS {
        let direct = plan::replicated_rate(RATES[0], partitions).with(Peer::WalpostDirect);
        goals.against_poller(results, &direct, "p50_ms", Bound::AtMost(0.75));
    }
}

fn volume(results: &Results, goals: &mut Goals) {
    let [few, _, many] = plan::volumes();
    for figure in ["p50_ms", "p99_ms"] {
        goals.against_poller(results, &few, figure, Bound::AtMost(1.0));
    }
    for load in [few, many] {
        for (figure, limit) in [("p50_ms", 0.6), ("p99_ms", 0.5), ("relay_cpu_us", 1.0)] {
            goals.against_poller(results, &load.with(Peer::WalpostDirect), figure, Bound::AtMost(limit));
        }
    }
}

fn backlog(results: &Results, goals: &mut Goals) {
    for partitions in BACKLOG_PARTITIONS {
        let direct = plan::replicated_backlog(u64::MAX, partitions).with(Peer::WalpostDirect);
        goals.against_poller(results, &direct, "rate", Bound::AtLeast(2.0));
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
    let [every, some] = plan::EVENT_IN_EVERY.map(|every| plan::business_load(every, 0));
    for figure in ["p50_ms", "p99_ms"] {
        goals.against_poller(results, &every, figure, Bound::AtMost(1.0));
    }
    let cpu_of = |peer| results.latest(&some.with(peer), "relay_cpu_us");
    for (peer, producer) in [(Peer::Walpost, "default"), (Peer::WalpostDirect, "direct")] {
        let ratio = format!("`relay_cpu_us`: {producer} / `pg_recvlogical`");
        goals.add(&load_label(&some), &ratio, cpu_of(peer), cpu_of(Peer::PgRecvlogical), Bound::AtMost(1.0));
    }
}

fn application(results: &Results, goals: &mut Goals) {
    let load = plan::unthrottled(0);
    let [ours, poller] =
        [Peer::Walpost, Peer::PollingNotify].map(|peer| results.latest(&load.with(peer), "rate_reached"));
    goals.add(&load_label(&load), "commits / poller with `NOTIFY`", ours, poller, Bound::AtLeast(1.5));
}

fn baseline(results: &Results, goals: &mut Goals) {
    for spec in with_defaults(results, Peer::Walpost) {
        let figures: &[&str] = match (Group::of(spec), spec.workload) {
            (Group::Latency, _) => &["p50_ms", "p99_ms"],
            (Group::Volume, _) if !spec.old_snapshot => &["relay_cpu_us"],
            (Group::Backlog | Group::SingleBroker, Workload::Drain) => &["rate"],
            (Group::SingleBroker, Workload::Steady) => &["p50_ms", "p99_ms", "relay_cores"],
            (Group::SingleBroker, _) => &["start_s", "takeover_s", "restart_s", "caught_up_s"],
            _ => &[],
        };
        for &figure in figures {
            let Some(ours) = results.spread(spec, figure) else { continue };
            let baseline = results.spread(&spec.with(Peer::Baseline), figure);
            goals.0.push(Goal {
                load: if spec.replicated { load_label(spec) } else { format!("One broker, {}", spec.title()) },
                ratio: format!("`{figure}`: default / baseline"),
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
    for (load, peer, replicated, limit) in [
        ("One broker, any load", Peer::Walpost, false, 64.0),
        ("Replicated, any load", Peer::Walpost, true, 80.0),
        ("Replicated, any load, direct", Peer::WalpostDirect, true, 64.0),
    ] {
        let specs = with_defaults(results, peer).filter(|spec| spec.replicated == replicated);
        let peak = specs.filter_map(|spec| Some(results.spread(spec, "peak_rss_mb")?.high)).max_by(f64::total_cmp);
        goals.add(load, &format!("peak memory / {limit} MB"), peak, Some(limit), Bound::AtMost(1.0));
    }
}

/// Returns the measurements of a peer without additional settings.
fn with_defaults(results: &Results, peer: Peer) -> impl Iterator<Item = &Spec> {
    results.specs().filter(move |spec| spec.peer == peer && spec.window == 1 && spec.variables.is_empty())
}
