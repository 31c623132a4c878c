//! The tables of the manual and the README. Each function returns `None` if the results lack a figure that its table
//! requires, so that a partial run leaves the published table as it is.

use std::collections::BTreeSet;

use super::goals::{backlog_rate, best_pool};
use super::markdown::{integer, number, paragraph, table};
use super::meter::processor;
use super::plan::{self, BACKLOG_PARTITIONS, LINK_COMMITS, PARTITIONS, RATES, RELAYS};
use super::report::RESULTS_PAGE;
use super::results::Results;
use super::spec::{Peer, Spec};

type Render = fn(&Results) -> Option<String>;

/// The page, the name of the block in that page, and the function that renders the block.
pub const BLOCKS: [(&str, &str, Render); 8] = [
    ("README.md", "comparison", comparison),
    ("docs/performance.md", "latency", latency),
    ("docs/performance.md", "volume", volume),
    ("docs/performance.md", "backlog", backlog),
    ("docs/performance.md", "application", application),
    ("docs/performance.md", "transaction", transaction),
    (RESULTS_PAGE, "cost", cost),
    (RESULTS_PAGE, "link", link),
];

const NOTIFY: &str = "Poller woken by `NOTIFY`";
const DATABASE_COST: &str = "CPU of Postgres / WAL for each event, µs / bytes";
const DATABASE_FIGURES: [&str; 2] = ["postgres_cpu_us", "wal_bytes"];
const PERCENTILES: [&str; 2] = ["p50_ms", "p99_ms"];

/// Joins the figures of one cell, or returns `None` if one is missing.
fn cell(figures: impl IntoIterator<Item = Option<f64>>) -> Option<String> {
    Some(figures.into_iter().map(|figure| figure.map(number)).collect::<Option<Vec<_>>>()?.join(" / "))
}

fn optional(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "not measured".to_owned())
}

/// Returns a row with one required cell for each peer.
fn row(label: &str, peers: &[Peer], of_peer: impl Fn(Peer) -> Option<String>) -> Option<Vec<String>> {
    [Some(label.to_owned())].into_iter().chain(peers.iter().map(|&peer| of_peer(peer))).collect()
}

/// Appends the conditions, and the commits at which the given measurements of walpost ran.
fn with_caption<'a>(
    table: String,
    conditions: &str,
    results: &Results,
    specs: impl Iterator<Item = &'a Spec>,
) -> String {
    let commits: BTreeSet<&str> = specs.flat_map(|spec| results.revisions(spec)).collect();
    let commits = commits.into_iter().collect::<Vec<_>>().join(" and ");
    format!("{table}\n{}", paragraph(&format!("{conditions} Measured at commit {commits} on {}.", processor())))
}

/// Returns walpost's measurements at a steady rate on the replicated cluster, if there are any.
fn replicated_rates(results: &Results) -> Option<Vec<&Spec>> {
    let loads = PARTITIONS.map(|count| RATES.map(|rate| Spec::steady(Peer::Walpost, rate, 0, 0).replicated(count)));
    let specs: Vec<&Spec> = loads.iter().flatten().filter_map(|load| results.latest_spec(load)).collect();
    (!specs.is_empty()).then_some(specs)
}

fn replicated_backlogs(results: &Results) -> Option<Vec<&Spec>> {
    BACKLOG_PARTITIONS.iter().map(|&count| results.latest_spec(&plan::replicated_backlog(u64::MAX, count))).collect()
}

pub fn rate_label(spec: &Spec) -> String {
    let unit = if spec.per_commit > 1 { "events" } else { "commits" };
    let snapshot = if spec.old_snapshot { ", old snapshot" } else { "" };
    format!("{} {unit}/s, {} partitions{snapshot}", integer(spec.rate), spec.all_partitions())
}

/// Like [`cell`], but adds the lowest and the highest run of each figure.
fn with_ranges(results: &Results, load: &Spec, figures: &[&str]) -> Option<String> {
    let show = |figure: &&str| {
        let spread = results.spread(results.latest_spec(load)?, figure)?;
        Some(format!("{} ({}–{})", number(spread.median), number(spread.low), number(spread.high)))
    };
    Some(figures.iter().map(show).collect::<Option<Vec<_>>>()?.join(" / "))
}

/// A backlog needs no notifications.
fn draining(peer: Peer) -> Peer {
    if peer.polls() { Peer::Polling } else { peer }
}

fn backlog_label(spec: &Spec) -> String {
    match spec {
        Spec { replicated: true, .. } => format!("{} partitions", spec.all_partitions()),
        Spec { per_commit: 1, .. } => "1 row per commit".to_owned(),
        _ => format!("{} rows per commit", integer(spec.per_commit)),
    }
}

fn producers(results: &Results, spec: &Spec) -> String {
    optional(results.latest(spec, "producers").map(|count| count.to_string()))
}

fn latency(results: &Results) -> Option<String> {
    let specs = replicated_rates(results)?;
    let mut rows = Vec::new();
    for spec in &specs {
        let of = |spec: Spec| with_ranges(results, &spec, &PERCENTILES);
        rows.push(vec![
            rate_label(spec),
            of(spec.with(Peer::Walpost))?,
            of(spec.with(Peer::PollingNotify))?,
            of(spec.with(Peer::DebeziumTuned))?,
            optional(cell(PERCENTILES.map(|figure| best_pool(results, spec, figure)))),
            optional(of(spec.with(Peer::PgRecvlogical).replicated(PARTITIONS[0]))),
        ]);
    }
    let header = ["Load", "walpost", NOTIFY, "Debezium", "librdkafka alone", "`pg_recvlogical`"];
    let conditions = format!(
        "Each cell shows p50 / p99 in milliseconds over {} seconds, with the range of the runs.",
        specs[0].seconds
    );
    Some(with_caption(table(1, &header, &rows), &conditions, results, specs.into_iter()))
}

fn volume(results: &Results) -> Option<String> {
    let specs: Vec<&Spec> = plan::volumes().iter().map(|load| results.latest_spec(load)).collect::<Option<_>>()?;
    let mut rows = Vec::new();
    for spec in &specs {
        let label = format!("{}, for {} s: p50 / p99, ms", rate_label(spec), spec.seconds);
        for (label, figures) in
            [(&*label, &PERCENTILES[..]), (DATABASE_COST, &DATABASE_FIGURES), ("Events/s reached", &["rate_reached"])]
        {
            let mut row = row(label, &RELAYS, |peer| Some(optional(with_ranges(results, &spec.with(peer), figures))))?;
            row.push(with_ranges(results, &plan::client_alone(spec), figures).unwrap_or_default());
            rows.push(row);
        }
    }
    let conditions = format!(
        "Each commit has {} events, and published rows are deleted after {} seconds, so a shorter run deletes none. \
         Debezium is measured for at most {} seconds.",
        specs[0].per_commit,
        specs[0].prune_after?,
        results.latest_spec(&specs[0].with(Peer::DebeziumTuned))?.seconds
    );
    Some(with_caption(
        table(1, &["Load", "walpost", NOTIFY, "Debezium", "librdkafka alone"], &rows),
        &conditions,
        results,
        specs.into_iter(),
    ))
}

fn cost(results: &Results) -> Option<String> {
    let specs = replicated_rates(results)?;
    let mut rows = Vec::new();
    for spec in &specs {
        let figures = ["relay_cores", "kafka_cores", "peak_rss_mb"];
        let of = |peer| cell(figures.map(|figure| results.latest(&spec.with(peer), figure)));
        rows.push(vec![
            rate_label(spec),
            of(Peer::Walpost)?,
            of(Peer::PollingNotify)?,
            of(Peer::DebeziumTuned)?,
            producers(results, spec),
        ]);
    }
    let header = ["Load", "walpost", NOTIFY, "Debezium", "Producers of walpost"];
    let conditions = "Each cell shows the cores that the relay uses / the cores that the three brokers use / the peak \
                      memory of the relay in MB.";
    Some(with_caption(table(1, &header, &rows), conditions, results, specs.into_iter()))
}

fn backlog(results: &Results) -> Option<String> {
    let specs = replicated_backlogs(results)?;
    let mut rows = Vec::new();
    for spec in &specs {
        let of = |peer| {
            let spec = spec.with(peer);
            let costs = ["relay_cpu_us", "kafka_cpu_us", "peak_rss_mb"].map(|figure| results.latest(&spec, figure));
            let is_whole = backlog_rate(results, &spec) == results.latest(&spec, "rate");
            let rate = with_ranges(results, &spec, &[if is_whole { "rate" } else { "rate_second_half" }])?;
            Some(format!("{rate} / {}", cell(costs)?))
        };
        rows.push(vec![
            backlog_label(spec),
            of(Peer::Walpost)?,
            of(Peer::Polling)?,
            of(Peer::DebeziumTuned)?,
            optional(with_ranges(results, &plan::client_alone(spec), &["rate"])),
        ]);
    }
    let header = ["Backlog", "walpost", "Poller", "Debezium", "librdkafka alone"];
    let peers = RELAYS.map(draining);
    let loads = specs.iter().flat_map(|spec| peers.map(|peer| spec.with(peer)));
    let sizes: BTreeSet<u64> = loads.filter_map(|load| Some(results.latest_spec(&load)?.rows)).collect();
    let conditions = format!(
        "Each cell shows rows per second / the CPU time per row of the relay / of the brokers, in µs / the relay's peak \
         memory in MB. The backlog has {} rows, with {} per commit.",
        sizes.into_iter().map(integer).collect::<Vec<_>>().join(" or "),
        specs[0].per_commit
    );
    Some(with_caption(table(1, &header, &rows), &conditions, results, specs.into_iter()))
}

fn link(results: &Results) -> Option<String> {
    let specs = LINK_COMMITS.map(|per_commit| results.latest_spec(&plan::link_backlog(per_commit)));
    let specs: Vec<&Spec> = specs.into_iter().collect::<Option<_>>()?;
    let rates = |spec: &&Spec| {
        let of = |peer| cell([results.latest(&spec.with(peer), "rate")]);
        row(&backlog_label(spec), &[Peer::Walpost, Peer::PgRecvlogical, Peer::Walsender], of)
    };
    let rows: Vec<Vec<String>> = specs.iter().map(rates).collect::<Option<_>>()?;
    let table = table(1, &["Backlog", "walpost", "`pg_recvlogical`", "walsender alone"], &rows);
    Some(with_caption(table, "Each cell shows rows per second.", results, specs.into_iter()))
}

fn transaction(results: &Results) -> Option<String> {
    let spec = results.latest_spec(&Spec::transaction(Peer::Walpost, 0))?;
    let of = |label: &str, peer| {
        let cells = ["max_ms", "spilled_mb"].map(|figure| with_ranges(results, &spec.with(peer), &[figure]));
        [Some(label.to_owned())].into_iter().chain(cells).collect::<Option<Vec<String>>>()
    };
    let mut rows = vec![of("walpost", Peer::Walpost)?, of("walpost without streaming", Peer::WalpostProtocol1)?];
    rows.extend(of("`pg_recvlogical` with streaming", Peer::PgRecvlogicalStreaming));
    rows.extend(of("`pg_recvlogical` without streaming", Peer::PgRecvlogical));
    let table = table(1, &["Reader", "Longest delay of an event, ms", "Spilled by Postgres, MB"], &rows);
    let conditions = format!(
        "The transaction inserts {} rows while other connections commit {} events per second. All events are written in \
         savepoints, and the transaction has one of its own.",
        integer(spec.rows),
        spec.rate
    );
    Some(with_caption(table, &conditions, results, [spec].into_iter()))
}

fn application(results: &Results) -> Option<String> {
    let [steady, highest] =
        plan::APPLICATION_RATES.map(|rate| results.latest_spec(&Spec::steady(Peer::Walpost, rate, 0, 0)));
    let (steady, highest) = (steady?, highest?);
    let of = |label: &str, spec: &Spec, figures: &[&str]| {
        let of_peer = |peer| with_ranges(results, &spec.with(peer), figures).or((peer == Peer::None).then(String::new));
        row(label, &plan::APPLICATION_PEERS, of_peer)
    };
    let load = format!("{} commits/s", steady.rate);
    let rows = [
        of(&format!("{load}: p50 / p99, ms"), steady, &PERCENTILES)?,
        of(&format!("{load}: CPU of Postgres in {} s, s", steady.seconds), steady, &["postgres_cpu_s"])?,
        of(&format!("{load}: WAL for each event, bytes"), steady, &["wal_bytes"])?,
        of("The highest rate of 16 writers, commits/s", highest, &["rate_reached"])?,
    ];
    let table = table(1, &["One broker on loopback", "walpost", NOTIFY, "No relay"], &rows);
    Some(with_caption(table, "", results, [steady, highest].into_iter()))
}

fn comparison(results: &Results) -> Option<String> {
    let steady = |count| results.latest_spec(&Spec::steady(Peer::Walpost, RATES[0], 0, 0).replicated(count));
    let (few, many) = (steady(PARTITIONS[0])?, steady(PARTITIONS[1])?);
    let backlogs = replicated_backlogs(results)?;
    let of = |title: &str, spec: &Spec, figures: &[&str]| {
        let of_peer = |peer| match results.is_unstable(&spec.with(peer)) {
            true => Some("inconclusive".to_owned()),
            false => cell(figures.iter().map(|figure| results.latest(&spec.with(peer), figure))),
        };
        let absent = |peer: Peer| (spec.old_snapshot && peer.is_debezium()).then(|| optional(None));
        row(&format!("{}: {title}", rate_label(spec)), &RELAYS, |peer| of_peer(peer).or(absent(peer)))
    };
    let volume = results.latest_spec(&plan::volumes()[0])?;
    let mut rows = vec![
        of("p50 / p99, ms", volume, &PERCENTILES)?,
        of(DATABASE_COST, volume, &DATABASE_FIGURES)?,
        of("peak memory, MB", volume, &["peak_rss_mb"])?,
        of("p50 / p99, ms", results.latest_spec(&plan::volumes()[1])?, &PERCENTILES)?,
        of("p50 / p99, ms", results.latest_spec(&plan::volumes()[2])?, &PERCENTILES)?,
        of("p50 / p99, ms", few, &PERCENTILES)?,
        of("p50 / p99, ms", many, &PERCENTILES)?,
    ];
    for spec in &backlogs {
        let label = format!("Backlog, {}: rows/s", backlog_label(spec));
        rows.push(row(&label, &RELAYS, |peer| cell([backlog_rate(results, &spec.with(draining(peer)))]))?);
    }
    let table = table(1, &["Three brokers, replication factor 3", "walpost", NOTIFY, "Debezium"], &rows);
    let conditions = format!(
        "At {} events/s, each commit has {} events. Every connection to a broker is delayed by 1 ms in each direction.",
        integer(volume.rate),
        volume.per_commit
    );
    Some(with_caption(table, &conditions, results, backlogs.into_iter().chain([volume, few, many])))
}
