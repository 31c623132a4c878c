//! The routine changes of a year happen one after another beside a steady writer. No event is lost or reordered, and
//! nobody runs a command to repair anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use kit::*;

const TOPIC: &str = "outbox.event.order";
const KEYS: u64 = 12;
const SETTINGS: &str = "[prune]\nolder_than = '7d'\n";

/// An application whose payloads are ascending numbers.
#[derive(Default)]
struct Application {
    /// The connection string, which lists every server.
    url: String,
    /// The numbers whose commits were acknowledged. A test holds the lock to keep the application from writing.
    ledger: Mutex<Vec<u64>>,
    is_stopped: AtomicBool,
}

impl Application {
    fn write(&self) {
        let mut session = None;
        for number in (1..).take_while(|_| !self.is_stopped.load(Relaxed)) {
            pace(Instant::now() + Duration::from_millis(50));
            let mut ledger = self.ledger.lock().expect("a ledger");
            // The columns are not named, because a migration renames one.
            let insert = format!("select record_order({}, {number})", number % KEYS);
            session = session.or_else(|| Sql::try_connect(&self.url).ok());
            if session.as_ref().is_some_and(|session| session.try_execute(&insert).is_ok()) {
                ledger.push(number);
            } else {
                session = None;
            }
        }
    }

    /// Waits for an event that is committed from now on.
    #[track_caller]
    fn assert_flows(&self, kafka: &Kafka, change: &str) {
        let committed = || self.ledger.lock().expect("a ledger").last().copied();
        let before = committed();
        let next = wait_some(seconds(60), "a commit", || committed().filter(|last| Some(*last) > before));
        wait_for(seconds(90), &format!("an event after {change}"), || {
            kafka.read(&[TOPIC]).iter().any(|record| number(record) >= next)
        });
    }
}

struct StopOnDrop<'a>(&'a Application);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Relaxed);
    }
}

fn number(record: &ConsumedRecord) -> u64 {
    String::from_utf8_lossy(record.value.as_ref().expect("a value")).parse().expect("a number")
}

fn insert_with(event_type: &str) -> String {
    format!(
        "create or replace function record_order(key int, number int) returns void language sql as $$
         insert into outbox_messages (aggregate_type, aggregate_id, {event_type}, payload)
         values ('order', key, 'Changed', to_jsonb(number)) $$"
    )
}

/// Replaces the leader as a rolling update does, which halts unless the successor becomes ready.
#[track_caller]
fn roll(leader: Walpost, successor: &WalpostCommand) -> Walpost {
    let successor = successor.spawn();
    successor.wait_state("standby", seconds(60));
    leader.stop();
    successor.wait_leader();
    successor
}

fn has_warning(relay: &Walpost, name: &str) -> bool {
    relay.status()["warnings"].as_array().expect("warnings").iter().any(|warning| warning["name"] == name)
}

#[test]
fn routine_changes_need_no_operator_and_lose_or_reorder_nothing_slow() {
    let (mut kafka, mut new_brokers) = Kafka::builder().brokers(2).heap("256m").start_first();
    let mut primary = Postgres::builder(MAJOR).conf("track_commit_timestamp = on").start();
    let admin = primary.sql("postgres");
    admin.execute("create role owner login; create role relay login replication");
    admin.execute("create database app owner owner");
    let standby = primary.copy(true, &[]);
    let url = |user: &str, first: u16| {
        format!("postgres://{user}@127.0.0.1:{first},127.0.0.1:{}/app?target_session_attrs=read-write", standby.port)
    };
    let brokers = kafka.bootstrap();
    let command = |arguments: &str, url: &str, settings: &str| {
        let file = new_dir("settings").join("walpost.toml");
        std::fs::write(&file, settings).expect("a settings file");
        let command = walpost(arguments).env("WALPOST_DATABASE_URL", url).env("WALPOST_BROKERS", &brokers);
        command.env_path("WALPOST_CONFIG", &file)
    };
    let (owner, direct) = (Sql::connect(&url("owner", primary.port)), url("relay", primary.port));
    let migration = command("setup --print --without-slot --create-table --grants relay", &direct, SETTINGS);
    owner.execute(&migration.succeeds(seconds(60)).stdout);
    owner.execute(&insert_with("event_type"));
    kafka.create_topic(TOPIC, 2, &[]);
    let mut leader = command("run --setup", &direct, SETTINGS).spawn();
    leader.wait_streaming();

    let application = Application { url: url("owner", primary.port), ..Application::default() };
    let proxy = Proxy::before(primary.port);
    let last = thread::scope(|scope| {
        let _stop = StopOnDrop(&application);
        scope.spawn(|| application.write());
        application.assert_flows(&kafka, "the start");

        let canary = format!("{SETTINGS}[headers]\ncreated_at = 'createdAt'\n");
        leader = roll(leader, &command("run --setup", &direct, &canary));
        leader = roll(leader, &command("run --setup", &direct, SETTINGS));
        application.assert_flows(&kafka, "a canary and its rollback");
        assert!(has_warning(&leader, "settings_changed"));

        let proxied = primary.url_by(&proxy, "app").replace("postgres://postgres@", "ecto://relay@");
        leader = roll(leader, &command("run --setup", &proxied, SETTINGS));
        application.assert_flows(&kafka, "the move behind a proxy");

        owner.execute("alter table outbox_messages drop topic");
        application.assert_flows(&kafka, "dropping an unused column");
        owner.execute(&format!("alter table outbox_messages rename event_type to kind; {}", insert_with("kind")));
        application.assert_flows(&kafka, "renaming a column");

        kafka.add_broker(new_brokers.remove(0));
        kafka.add_partitions(TOPIC, 6);
        leader = roll(leader, &command("run --setup", &url("relay", proxy.port), SETTINGS));
        application.assert_flows(&kafka, "a second broker and more partitions");
        wait_for(seconds(60), "both warnings", || {
            has_warning(&leader, "single_replica") && has_warning(&leader, "added_partitions")
        });

        // The standby has every acknowledged commit, as with synchronous replication. It has no slot.
        let ledger = application.ledger.lock().expect("a ledger");
        let end = owner.value("select pg_current_wal_lsn()");
        let has_all = format!("select pg_last_wal_replay_lsn() >= '{end}'");
        wait_for(seconds(60), "the standby to catch up", || standby.sql("postgres").is_true(&has_all));
        primary.kill9();
        drop(ledger);
        assert!(standby.sql("postgres").is_true("select pg_promote(true, 60)"));
        application.assert_flows(&kafka, "a failover");
        leader
    });

    let ledger = application.ledger.into_inner().expect("a ledger");
    let arrived = || BTreeSet::from_iter(kafka.read(&[TOPIC]).iter().map(number));
    wait_for(seconds(60), "every committed event", || arrived().is_superset(&ledger.iter().copied().collect()));
    last.stop();
    let mut keys = BTreeMap::<u64, (i32, Vec<u64>)>::new();
    for record in kafka.read(&[TOPIC]) {
        assert_eq!(record.header("eventType").as_deref(), Some("Changed"));
        let (partition, numbers) = keys.entry(number(&record) % KEYS).or_insert((record.partition, Vec::new()));
        assert_eq!(record.partition, *partition, "a key has moved");
        if !numbers.contains(&number(&record)) {
            numbers.push(number(&record));
        }
    }
    assert_eq!(keys.len() as u64, KEYS);
    assert!(keys.values().all(|(_, numbers)| numbers.is_sorted()), "{keys:?}");
}
