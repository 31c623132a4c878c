//! The tables of the manual. Each function returns `None` if the results lack a figure that its table
//! requires, so that a partial run leaves the published table as it is.

use super::markdown::{integer, number, paragraph, table};
use super::plan::{
    self, APPLICATION_PEERS, BACKLOG_PARTITIONS, BUSINESS_PEERS, EVENT_IN_EVERY, LINK_COMMITS, PARTITIONS, RATES,
    RELAYS,
};
use super::report::RESULTS_PAGE;
use super::results::Results;
use super::spec::{Peer, Spec, Workload};
use super::warm_up::COMPILING_CORES;

type Render = fn(&Results) -> Option<String>;

/// The page, the name of the block in that page, and the function that renders the block.
pub const BLOCKS: [(&str, &str, Render); 8] = [
    ("docs/performance.md", "business", business),
    (RESULTS_PAGE, "latency", latency),
    ("docs/performance.md", "volume", volume),
    ("docs/performance.md", "backlog", backlog),
    ("docs/performance.md", "application", application),
    (RESULTS_PAGE, "transaction", transaction),
    (RESULTS_PAGE, "cost", cost),
    (RESULTS_PAGE, "link", link),
];

/// The name of a figure in the results, and its label.
type Figure = (&'static str, &'static str);

const P50: Figure = ("p50_ms", "p50, ms");
const P99: Figure = ("p99_ms", "p99, ms");
const COMMIT_P99: Figure = ("commit_p99_ms", "p99 of the commit alone, ms");
const RATE: Figure = ("rate", "Rows per second");
const WAL: Figure = ("wal_bytes", "WAL per event, bytes");
const POSTGRES_CPU: Figure = ("postgres_cpu_us", "CPU of Postgres per event, µs");
const COSTS: [Figure; 3] = [
    ("relay_cpu_us", "CPU of the relay per event, µs"),
    ("kafka_cpu_us", "CPU of the brokers per event, µs"),
    ("peak_rss_mb", "Peak memory, MB"),
];

const NOT_MEASURED: &str = "not measured";

pub fn heading(peer: Peer) -> &'static str {
    match peer {
        Peer::Walpost | Peer::WalpostAdopted => "walpost",
        Peer::WalpostProtocol1 => "walpost without streaming",
        Peer::Baseline => "Previous release",
        Peer::Walsender => "walsender alone",
        Peer::Producer => "librdkafka alone",
        Peer::PgRecvlogical => "`pg_recvlogical`",
        Peer::PgRecvlogicalStreaming => "`pg_recvlogical` with streaming",
        Peer::Polling => "Poller that sleeps",
        Peer::PollingNotify => "Poller with `NOTIFY`",
        Peer::DebeziumDefault | Peer::DebeziumTuned | Peer::DebeziumBest => "Debezium",
        Peer::None => "No relay",
    }
}

pub fn load_label(spec: &Spec) -> String {
    let load = match spec.workload {
        Workload::Drain if spec.replicated => "Backlog".to_owned(),
        Workload::Drain => format!("Backlog in commits of {}", integer(spec.per_commit)),
        Workload::Transaction => format!("A transaction of {} rows", integer(spec.rows)),
        Workload::Business if spec.event_in_every == 1 => "An event in every transaction".to_owned(),
        Workload::Business => format!("An event in one of {}", spec.event_in_every),
        _ if spec.rate == 0 => "Unthrottled writers".to_owned(),
        _ if spec.per_commit > 1 => format!("{} events/s", integer(spec.rate)),
        _ => format!("{} commits/s", integer(spec.rate)),
    };
    let partitions = match spec.all_partitions() {
        _ if !spec.replicated => String::new(),
        1 => ", one partition".to_owned(),
        count => format!(", {count} partitions"),
    };
    let distance = if spec.distant { ", 30 ms away" } else { "" };
    let codec = if spec.has_lz4() { ", walpost with lz4" } else { "" };
    let snapshot = if spec.old_snapshot { ", beside a long query" } else { "" };
    format!("{load}{partitions}{distance}{codec}{snapshot}")
}

/// Returns the median of a figure, and a remark if the measurement is unfit for a comparison.
fn median(results: &Results, spec: &Spec, figure: &str) -> Option<String> {
    let remark = if results.is_unstable(spec) {
        ", unstable"
    } else if results.latest(spec, "compiler_cores").is_some_and(|cores| cores > COMPILING_CORES) {
        ", still compiling"
    } else {
        ""
    };
    Some(number(results.latest(spec, figure)?) + remark)
}

/// Like [`median`], but adds the lowest and the highest run.
fn median_with_range(results: &Results, spec: &Spec, figure: &str) -> Option<String> {
    let spread = results.spread(results.latest_spec(spec)?, figure)?;
    Some(format!("{} ({}–{})", median(results, spec, figure)?, number(spread.low), number(spread.high)))
}

/// Returns a cell for each peer, or `None` if a figure is missing that the plan provides.
fn cells(load: &Spec, peers: &[Peer], show: impl Fn(&Spec) -> Option<String>) -> Option<Vec<String>> {
    let cell = |&peer: &Peer| match show(&plan::for_relay(load, peer)) {
        None if peer == Peer::None => Some(String::new()),
        None if peer.is_debezium() && load.old_snapshot => Some(NOT_MEASURED.to_owned()),
        shown => shown,
    };
    peers.iter().map(cell).collect()
}

/// Returns a table with a column for each peer, and a row for each figure of each load.
fn by_peer<'a>(
    results: &Results,
    peers: &[Peer],
    loads: impl IntoIterator<Item = (&'a Spec, &'a [Figure])>,
) -> Option<String> {
    let mut rows = Vec::new();
    for (load, figures) in loads {
        for (index, &(figure, label)) in figures.iter().enumerate() {
            let mut row = vec![if index == 0 { load_label(load) } else { String::new() }, label.to_owned()];
            row.extend(cells(load, peers, |spec| median_with_range(results, spec, figure))?);
            rows.push(row);
        }
    }
    let header = Vec::from_iter(["Load", "Figure"].into_iter().chain(peers.iter().copied().map(heading)));
    Some(table(2, &header, &rows))
}

fn with_caption(table: &str, conditions: &str) -> String {
    format!("{table}\n{}", paragraph(conditions))
}

/// Returns the latest measurement of each load, which has the sizes of the form that ran.
fn measured(results: &Results, loads: impl IntoIterator<Item = Spec>) -> Option<Vec<&Spec>> {
    loads.into_iter().map(|load| results.latest_spec(&load)).collect()
}

/// Returns walpost's measurements of one-row commits on the replicated cluster. The short form omits some.
fn replicated_rates(results: &Results) -> Vec<&Spec> {
    let loads = PARTITIONS.map(|count| RATES.map(|rate| plan::replicated_rate(rate, count)));
    loads.iter().flatten().filter_map(|load| results.latest_spec(load)).collect()
}

fn replicated_backlogs() -> [Spec; 2] {
    BACKLOG_PARTITIONS.map(|count| plan::replicated_backlog(u64::MAX, count))
}

fn latency(results: &Results) -> Option<String> {
    let loads = replicated_rates(results);
    let table = by_peer(results, &RELAYS, loads.iter().map(|&load| (load, &[P50, P99][..])))?;
    Some(with_caption(&table, &format!("Each run lasts {} seconds.", loads.first()?.seconds)))
}

fn volume(results: &Results) -> Option<String> {
    let [few, beside_query, many] = measured(results, plan::volumes())?[..] else { return None };
    let loads: [(&Spec, &[Figure]); 3] = [
        (few, &[P50, P99, COMMIT_P99, POSTGRES_CPU, WAL]),
        (beside_query, &[P50, P99, POSTGRES_CPU]),
        (many, &[P50, P99]),
    ];
    let conditions = format!(
        "Each commit has {} events. The runs of the three loads last {}, {} and {} seconds. Published rows are deleted \
         after {} seconds, so a shorter run deletes none.",
        few.per_commit, few.seconds, beside_query.seconds, many.seconds, few.prune_after?
    );
    Some(with_caption(&by_peer(results, &RELAYS, loads)?, &conditions))
}

fn backlog(results: &Results) -> Option<String> {
    let plain = [replicated_backlogs(), plan::distant_backlogs()].concat();
    let loads = measured(results, plain.into_iter().flat_map(|load| [load.clone(), load.with_lz4()]))?;
    let table = by_peer(results, &RELAYS, loads.iter().map(|&load| (load, &[RATE][..])))?;
    let conditions = format!(
        "The backlog has {} rows, or fewer for the distant brokers, with {} per commit.",
        integer(loads[0].rows),
        loads[0].per_commit
    );
    Some(with_caption(&table, &conditions))
}

fn cost(results: &Results) -> Option<String> {
    let [few, _, many] = plan::volumes();
    let loads = [replicated_rates(results), measured(results, [few, many])?, measured(results, replicated_backlogs())?]
        .concat();
    by_peer(results, &RELAYS, loads.into_iter().map(|load| (load, &COSTS[..])))
}

fn link(results: &Results) -> Option<String> {
    let loads = LINK_COMMITS.map(plan::link_backlog);
    let peers = [Peer::Walpost, Peer::PgRecvlogical, Peer::Walsender];
    by_peer(results, &peers, loads.iter().map(|load| (load, &[RATE][..])))
}

fn transaction(results: &Results) -> Option<String> {
    let load = results.latest_spec(&Spec::transaction(Peer::Walpost, 0))?;
    let figures = [("max_ms", "Longest delay of an event, ms"), ("spilled_mb", "Spilled by Postgres, MB")];
    let table = by_peer(results, &[Peer::Walpost, Peer::WalpostProtocol1], [(load, &figures[..])])?;
    let conditions = format!(
        "Other connections commit {} events per second. All events are written in savepoints, and the large transaction \
         also writes one event.",
        load.rate
    );
    Some(with_caption(&table, &conditions))
}

fn application(results: &Results) -> Option<String> {
    let load = results.latest_spec(&plan::unthrottled(0))?;
    let table = by_peer(results, &APPLICATION_PEERS, [(load, &[("rate_reached", "Commits per second")][..])])?;
    Some(with_caption(
        &table,
        &format!("Each run lasts {} seconds, with 16 writers and one broker on loopback.", load.seconds),
    ))
}

/// Returns a table for each business load, with a row for each peer.
fn business(results: &Results) -> Option<String> {
    const FIGURES: [Figure; 6] = [
        ("background_cpu_us", "Outside the writers, µs"),
        ("relay_cpu_us", "Relay, µs"),
        ("kafka_cpu_us", "Broker, µs"),
        ("wal_bytes", "WAL, bytes"),
        P50,
        P99,
    ];
    let loads = measured(results, EVENT_IN_EVERY.map(|every| plan::business_load(every, 0)))?;
    let mut tables = Vec::new();
    for &load in &loads {
        let mut rows = Vec::new();
        for peer in BUSINESS_PEERS {
            let spec = load.with(peer);
            let mut row = vec![heading(peer).to_owned(), median_with_range(results, &spec, "postgres_cpu_us")?];
            for (figure, _) in FIGURES {
                let needs_relay = matches!(figure, "relay_cpu_us" | "p50_ms" | "p99_ms");
                let is_void = (needs_relay && peer == Peer::None) || (figure == "kafka_cpu_us" && !peer.writes_kafka());
                row.push(if is_void { String::new() } else { number(results.latest(&spec, figure)?) });
            }
            rows.push(row);
        }
        let label = load_label(load);
        let header = Vec::from_iter([&*label, "Postgres, µs"].into_iter().chain(FIGURES.map(|(_, label)| label)));
        tables.push(table(1, &header, &rows));
    }
    let conditions = format!(
        "Each run lasts {} seconds at {} transactions per second, with one broker on loopback.",
        loads[0].seconds,
        integer(loads[0].rate)
    );
    Some(with_caption(&tables.join("\n"), &conditions))
}
