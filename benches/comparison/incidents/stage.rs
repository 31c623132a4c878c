//! A new Postgres with a partitioned outbox, a peer that relays it, and an application that keeps writing.

use std::process::Command;
use std::time::Instant;

use super::ledger::{self, Tally, Writer};
use super::scenarios::Incident;
use crate::meter::now_s;
use crate::relay::{Binaries, poller};
use crate::spec::Peer;
use kit::{Kafka, Postgres, Process, Sql, Walpost, WalpostCommand, pace, seconds, unique, wait_for, walpost};

const WARM_UP_S: u64 = 5;
/// The application keeps writing for this long after the incident.
const AFTERMATH_S: u64 = 8;

pub enum Replica {
    Walpost(Walpost),
    Poller(Process),
}

impl Replica {
    pub fn stop(self) {
        match self {
            Replica::Walpost(relay) => relay.stop(),
            Replica::Poller(process) => {
                process.signal(libc::SIGTERM);
                assert_eq!(process.wait_exit(seconds(60)), 0, "the exit code of the polling relay");
            }
        }
    }
}

pub struct Stage<'a> {
    pub kafka: &'a Kafka,
    binaries: &'a Binaries,
    pub peer: Peer,
    pub replicas: Vec<Replica>,
    pub primary: Postgres,
    pub standby: Option<Postgres>,
    /// This leads to whichever server is the primary.
    url: String,
    pub aggregate_type: String,
    /// The first is the topic of the steady load.
    pub topics: Vec<String>,
    /// The number of topics, from the first on, whose events count for the delay.
    pub timed_topics: usize,
    /// The key whose duplicates are intended.
    pub replayed_key: Option<&'static str>,
    writer: Option<Writer>,
    began_s: f64,
}

impl<'a> Stage<'a> {
    pub fn start(kafka: &'a Kafka, binaries: &'a Binaries, incident: Incident, peer: Peer) -> Stage<'a> {
        let major = if incident == Incident::ImportOn16 { 16 } else { 17 };
        let builder = Postgres::builder(major).conf("fsync = on").conf("shared_buffers = 512MB");
        let mut primary = builder.conf("max_wal_size = 8GB").start();
        let standby = if incident == Incident::Failover { Some(primary.copy(true, &[])) } else { None };
        primary.create_database("shop");
        let hosts: Vec<String> =
            [&primary].into_iter().chain(&standby).map(|server| format!("127.0.0.1:{}", server.port)).collect();
        let url =
            format!("postgres://postgres@{}/shop?sslmode=disable&target_session_attrs=read-write", hosts.join(","));
        let aggregate_type = format!("order{}", unique());
        let mut stage = Stage {
            kafka,
            binaries,
            peer,
            replicas: Vec::new(),
            primary,
            standby,
            url: url.clone(),
            aggregate_type: aggregate_type.clone(),
            topics: Vec::new(),
            timed_topics: 1,
            replayed_key: None,
            writer: None,
            began_s: 0.0,
        };
        stage.create_topic(&aggregate_type);
        stage.create_table();
        stage.add_replica();
        stage.writer = Some(Writer::at_rate(url, aggregate_type, incident.events_per_second()));
        stage.warm_up();
        stage.began_s = now_s();
        stage
    }

    pub fn sql(&self) -> Sql {
        Sql::connect(&self.url)
    }

    pub fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).installed_at(&self.binaries.walpost).kafka(self.kafka);
        command.env("WALPOST_DATABASE_URL", &self.url)
    }

    /// Whether a relay of walpost publishes with the direct producer.
    pub fn has_direct_producer(&self) -> bool {
        let Some(Replica::Walpost(relay)) = self.replicas.first() else { return false };
        relay.status()["producers"]["direct"] == true
    }

    pub fn create_topic(&mut self, aggregate_type: &str) {
        let topic = format!("outbox.event.{aggregate_type}");
        self.kafka.create_topic(
            &topic,
            12,
            &[("message.timestamp.type", "LogAppendTime"), ("min.insync.replicas", "2")],
        );
        self.topics.push(topic);
    }

    fn create_table(&self) {
        self.walpost("setup --create-table --partition-by ring").succeeds(seconds(60));
        if self.peer.polls() {
            self.walpost("teardown --yes").succeeds(seconds(60));
            self.sql().execute(
                "alter table outbox_messages add published_at timestamptz;
                 create index on outbox_messages (id) where published_at is null",
            );
        }
    }

    pub fn add_replica(&mut self) {
        if self.peer.polls() {
            let mut command = Command::new(poller());
            command.env("DATABASE_URL", &self.url).env("TABLE", "outbox_messages");
            command.env("KAFKA_BOOTSTRAP_SERVERS", self.kafka.bootstrap());
            self.replicas.push(Replica::Poller(Process::spawn("poller", &mut command)));
        } else {
            let relay = self.walpost("run").spawn();
            relay.wait_state(if self.replicas.is_empty() { "streaming" } else { "standby" }, seconds(60));
            self.replicas.push(Replica::Walpost(relay));
        }
    }

    /// Replaces the only relay with a new process.
    pub fn restart(&mut self) {
        self.replicas.pop().expect("a relay").stop();
        self.add_replica();
    }

    /// Lets the servers finish what the preparation of an incident has begun. Earlier events no longer count for the delay.
    pub fn measure_after_pause(&mut self) {
        pace(Instant::now() + seconds(WARM_UP_S));
        self.began_s = now_s();
    }

    /// In a real deployment, the slot has long passed the transactions that created the outbox.
    fn warm_up(&self) {
        let sql = self.sql();
        let created_by = sql.value("select pg_current_xact_id()");
        let is_new =
            format!("select count(*) > 0 from pg_replication_slots where catalog_xmin::text::int8 <= {created_by}");
        wait_for(seconds(60), "the slot to pass the setup", || {
            sql.execute("checkpoint");
            pace(Instant::now() + seconds(1));
            !sql.is_true(&is_new)
        });
        pace(Instant::now() + seconds(WARM_UP_S));
    }

    pub fn finish(mut self) -> Tally {
        pace(Instant::now() + seconds(AFTERMATH_S));
        self.writer.take().expect("a writer").stop();
        let topics: Vec<&str> = self.topics.iter().map(String::as_str).collect();
        let mut tally = ledger::check(&self.sql(), self.kafka, &topics, self.timed_topics, self.began_s);
        if let Some(key) = self.replayed_key {
            let replayed = tally.repeated_keys.remove(key.as_bytes()).expect("replayed records");
            assert!(!replayed.ends_with_old_event, "the replayed key ends with an old event");
            tally.duplicates -= replayed.duplicates;
        }
        for replica in self.replicas {
            replica.stop();
        }
        for topic in topics {
            self.kafka.delete_topic(topic);
        }
        tally
    }
}
