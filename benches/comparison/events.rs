//! Measures single events: a start, a takeover, a restart and a Kafka outage. Only the start is also measured for peers
//! other than walpost.

use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::drain::{Figures, wait_delivered};
use super::load;
use super::meter::{now_s, peak_rss_mb};
use super::relay::Relay;
use super::servers::Servers;
use super::spec::Spec;
use super::topics::Topics;
use kit::{Kafka, pace};

const BOUND_S: u64 = 120;

fn empty(servers: &Servers, spec: &Spec) -> (String, Topics) {
    servers.fresh_table_of(spec.peer);
    let topics = Topics::empty(&servers.cluster, spec);
    (servers.new_slot(spec.peer), topics)
}

fn one(name: &str, value: f64) -> Figures {
    Figures::from([(name.to_owned(), value)])
}

/// Waits until `records` records have arrived, and returns the append time of the newest one.
fn appended_s(topics: &Topics, records: u64, relay: &Relay) -> f64 {
    let there = wait_delivered(topics, records, BOUND_S);
    assert!(there, "no row arrived within {BOUND_S} s\n{}", relay.log_tail());
    topics.append_times().1
}

pub fn start(servers: &Servers, spec: &Spec) -> Figures {
    let (slot, topics) = empty(servers, spec);
    load::one_row(servers, spec);
    let relay = Relay::start(servers, spec, &slot, None);
    let figures = one("start_s", appended_s(&topics, 1, &relay) - relay.started_s);
    relay.stop();
    servers.drop_slot(&slot);
    figures
}

pub fn takeover(servers: &Servers, spec: &Spec) -> Figures {
    let (slot, topics) = empty(servers, spec);
    let leader = Relay::start(servers, spec, &slot, None);
    leader.wait_reading(servers);
    let standby = Relay::start(servers, spec, &slot, None);
    standby.wait_standby();
    load::one_row(servers, spec);
    appended_s(&topics, 1, &leader);
    let killed = now_s();
    leader.signal(libc::SIGKILL);
    load::one_row(servers, spec);
    let figures = one("takeover_s", appended_s(&topics, 2, &standby) - killed);
    leader.stop();
    standby.stop();
    servers.drop_slot(&slot);
    figures
}

pub fn restart(servers: &Servers, spec: &Spec) -> Figures {
    let (slot, topics) = empty(servers, spec);
    let old = Relay::start(servers, spec, &slot, None);
    old.wait_reading(servers);
    load::one_row(servers, spec);
    appended_s(&topics, 1, &old);
    let asked = now_s();
    old.stop();
    let ended = now_s();
    load::one_row(servers, spec);
    let new = Relay::start(servers, spec, &slot, None);
    let mut figures = one("restart_s", appended_s(&topics, 2, &new) - asked);
    figures.insert("stop_s".to_owned(), ended - asked);
    new.stop();
    servers.drop_slot(&slot);
    figures
}

/// The load stops when Kafka is available again, so that only the backlog is measured.
pub fn outage(servers: &mut Servers, spec: &Spec) -> Figures {
    let (slot, topics) = empty(servers, spec);
    let relay = Relay::start(servers, spec, &slot, None);
    relay.wait_reading(servers);
    let before = load::steady(servers, spec, spec.warm_up.max(1));
    load::finish(&before, spec.warm_up.max(1));
    single_broker(servers).stop();
    let writer = load::steady(servers, spec, spec.seconds);
    load::finish(&writer, spec.seconds);
    single_broker(servers).start();
    let back = now_s();
    let rows = servers.sql.number(&format!("select count(*) from {}", spec.peer.table())) as u64;
    let there = wait_delivered(&topics, rows, BOUND_S);
    assert!(there, "the backlog of the outage did not arrive within {BOUND_S} s\n{}", relay.log_tail());
    pace(Instant::now() + Duration::from_millis(200));
    let mut figures = one("caught_up_s", topics.append_times().1 - back);
    figures.insert("backlog_rows".to_owned(), (spec.rate * spec.seconds) as f64);
    figures.insert("peak_rss_mb".to_owned(), peak_rss_mb(relay.pid()).unwrap_or(0.0));
    figures.insert("repeated".to_owned(), topics.delivered() as f64 - rows as f64);
    relay.stop();
    servers.drop_slot(&slot);
    figures
}

fn single_broker(servers: &mut Servers) -> &mut Kafka {
    let Cluster::Single(kafka) = &mut servers.cluster else { panic!("an outage is measured with one broker") };
    kafka
}
