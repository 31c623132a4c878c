//! Measures how fast a peer drains a backlog. The backlog is created once for all peers that can share it, and each run
//! reads it through a copy of a slot that was created before the backlog. A run ends when the topics contain as many
//! records as the backlog has rows. The times come from the broker, so no consumer competes for the CPUs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::load;
use super::meter::{Reading, cpu_s, now_s, peak_rss_mb};
use super::relay::Relay;
use super::servers::Servers;
use super::spec::Spec;
use super::topics::Topics;
use kit::{pace, seconds};

/// The figures that a run measured, by name. Most names end with a unit.
pub type Figures = BTreeMap<String, f64>;

const MASTER: &str = "bench_master";

/// The name of the sharded outbox. Its slots cannot be copied, so its backlog is recreated for each run.
const DIVIDED: &str = "bench_divided";

/// A run fails if it takes longer than this.
const GIVE_UP_S: f64 = 1200.0;

/// The interval at which the offsets of the topics are polled.
const LOOK: Duration = Duration::from_millis(100);

/// Requesting the offsets of more partitions than this takes noticeable CPU time from the measurement.
const FEW_PARTITIONS: u64 = 12;

/// A backlog in the WAL, which all peers that read a slot share.
pub struct Backlog {
    spec: Spec,
    /// The LSN after the last row of the backlog.
    end: String,
}

/// Measures one drain. `shared` holds the existing backlog, which is reused if it matches `spec`.
pub fn run(servers: &Servers, spec: &Spec, shared: &mut Option<Backlog>) -> Figures {
    let mut end = None;
    if spec.peer.polls() {
        // The polling relay marks its rows as published, so its backlog is recreated for each run, in a separate table.
        eprintln!("bench:   creating the backlog");
        // A reader that stops at an LSN notices that LSN only at the end of the WAL. The shared backlog is therefore
        // discarded, because the WAL of this backlog would follow it.
        *shared = None;
        servers.fresh_polled_table();
        load::backlog(servers, spec);
    } else if spec.shards > 1 {
        eprintln!("bench:   creating the backlog");
        *shared = None;
        servers.fresh_table();
        servers.divide(DIVIDED, spec.shards);
        load::backlog(servers, spec);
    } else if spec.peer.reads_slot() {
        if !shared.as_ref().is_some_and(|there| there.spec.same_backlog(spec)) {
            *shared = None;
            eprintln!("bench:   creating the backlog");
            servers.fresh_table();
            servers.set_up_walpost(MASTER);
            load::backlog(servers, spec);
            *shared = Some(Backlog { spec: spec.clone(), end: servers.sql.value("select pg_current_wal_lsn()") });
        }
        end = shared.as_ref().map(|there| there.end.clone());
    }
    let topics = Topics::empty(&servers.cluster, spec);
    let slot = match spec.peer.reads_slot() {
        true if spec.shards > 1 => DIVIDED.to_owned(),
        true => servers.copy_slot(MASTER, spec.peer),
        false => String::new(),
    };
    // The checkpoint writes WAL after the backlog, which lets a reader detect that it has reached the end.
    servers.sql.execute("checkpoint");

    let start = Reading::take(servers, None, spec.peer.table());
    let relay = Relay::start(servers, spec, &slot, end.as_deref());
    let mut figures = watch(servers, spec, &topics, &relay, &start);
    relay.stop();
    if spec.peer.writes_kafka() {
        let delivered = topics.delivered();
        assert_eq!(
            delivered,
            spec.rows,
            "after {} exited, the number of records in Kafka differs from the number of committed rows",
            spec.peer.name()
        );
        figures.insert("delivered".to_owned(), delivered as f64);
    } else if let Some(end) = &end {
        // This peer discards its rows, so the confirmed LSN is checked instead of the number of records.
        let reached = servers.confirmed_up_to(&slot, end);
        assert!(reached, "{} exited without confirming the end of the backlog at {end}", spec.peer.name());
    }
    if spec.shards > 1 {
        servers.unite(DIVIDED);
    } else if spec.peer.reads_slot() {
        servers.drop_slot(&slot);
    } else {
        // Dropping the table keeps autovacuum from processing it during other measurements.
        servers.drop_polled_table();
    }
    figures
}

fn watch(servers: &Servers, spec: &Spec, topics: &Topics, relay: &Relay, start: &Reading) -> Figures {
    let rows = spec.rows as f64;
    let (mut walsenders, mut walsender_cpu) = (Vec::new(), None);
    let (mut relay_cpu, mut rss) = (0.0, 0.0);
    let (mut seen_first, mut half) = (None, None);
    let deadline = now_s() + GIVE_UP_S;
    loop {
        // The time is taken before the request, so the duration of the second half is never underestimated.
        let asked = now_s();
        let delivered = if spec.peer.writes_kafka() { topics.delivered() } else { 0 };
        if spec.peer.reads_slot() && walsenders.len() < spec.shards as usize {
            walsenders = servers.walsenders(&relay.slot);
        }
        // The figure is the mean of the walsenders, because each of them is limited to one core.
        let all: Option<Vec<f64>> = walsenders.iter().copied().map(cpu_s).collect();
        let each = all.filter(|all| !all.is_empty()).map(|all| all.iter().sum::<f64>() / all.len() as f64);
        walsender_cpu = each.or(walsender_cpu);
        relay_cpu = relay.cpu_s().unwrap_or(0.0).max(relay_cpu);
        rss = peak_rss_mb(relay.pid()).unwrap_or(rss);
        let now = now_s();
        if delivered > 0 {
            seen_first = seen_first.or(Some(now));
        }
        if half.is_none() && delivered * 2 >= spec.rows {
            half = Some((asked, delivered as f64));
        }
        if spec.peer.writes_kafka() {
            if delivered >= spec.rows {
                break;
            }
            relay.check();
        } else if let Some(code) = relay.exit_code() {
            assert_eq!(code, 0, "{} failed\n{}", spec.peer.name(), relay.log_tail());
            break;
        }
        assert!(now < deadline, "only {delivered} of {rows} rows arrived within {GIVE_UP_S} s\n{}", relay.log_tail());
        let pause = match seen_first {
            // Only polling detects that this peer has exited, and each poll is cheap.
            _ if !spec.peer.writes_kafka() => LOOK / 10,
            // With many partitions, the offsets are requested rarely until the end is near.
            Some(first) if spec.all_partitions() > FEW_PARTITIONS => {
                let left_s = (now - first) * (rows / delivered as f64 - 1.0);
                Duration::from_secs_f64(left_s / 3.0).clamp(LOOK, LOOK * 10)
            }
            _ => LOOK,
        };
        pace(std::time::Instant::now() + pause);
    }
    let used = Reading::take(servers, None, spec.peer.table()).since(start);
    let producers = relay.producers();
    let (first, last) = if spec.peer.writes_kafka() { topics.append_times() } else { (relay.started_s, now_s()) };
    let duration = (last - first).max(0.001);
    let mut figures = Figures::new();
    let mut put = |name: &str, value: f64| figures.insert(name.to_owned(), value);
    put("rate", rows / duration);
    put("us_per_row", duration * 1e6 / rows);
    put("mb_per_s", rows * spec.payload as f64 / 1e6 / duration);
    put("rate_with_start", rows / (last - relay.started_s).max(0.001));
    if spec.peer.writes_kafka() {
        put("start_s", first - relay.started_s);
        put("kafka_cpu_us", used.kafka_cpu_s * 1e6 / rows);
        if let Some((at, delivered)) = half.filter(|&(at, delivered)| delivered < rows && last - at > 0.05) {
            put("rate_second_half", (rows - delivered) / (last - at));
        }
    }
    put("peak_rss_mb", rss);
    put("machine_cores", used.machine_cpu_s / used.time_s);
    if let Some(producers) = producers {
        put("producers", producers);
    }
    put("relay_cpu_us", relay_cpu * 1e6 / rows);
    put("postgres_cpu_us", used.postgres_cpu_s * 1e6 / rows);
    if let Some(walsender_cpu) = walsender_cpu {
        put("walsender_cpu_us", walsender_cpu * 1e6 / rows);
    }
    put("wal_bytes", used.wal_bytes / rows);
    figures
}

/// Waits until `rows` records have arrived in Kafka. Returns false if that takes longer than `bound_s` seconds.
pub fn wait_delivered(topics: &Topics, rows: u64, bound_s: u64) -> bool {
    let deadline = std::time::Instant::now() + seconds(bound_s);
    while topics.delivered() < rows {
        if std::time::Instant::now() > deadline {
            return false;
        }
        pace(std::time::Instant::now() + LOOK);
    }
    true
}
