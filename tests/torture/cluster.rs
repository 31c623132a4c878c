//! The system under test: three brokers and a Postgres behind proxies, an outbox under load, and two relays that are
//! restarted when they end. It can break and restore each component. `plan` decides which, and when.

use std::fs;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::event_log::EventLog;
use crate::plan::BROKERS;
use crate::promotion::{NOWHERE, Promotions};
use kit::*;

/// The broker settings. Records get their arrival time as a timestamp, for the evidence file, and leadership soon
/// returns to the preferred replicas.
const BROKER: [&str; 4] = [
    "min.insync.replicas=2",
    "log.message.timestamp.type=LogAppendTime",
    "leader.imbalance.check.interval.seconds=15",
    // The controller detects a killed broker quickly.
    "broker.session.timeout.ms=6000",
];

/// The number of rows that are written for topics that do not exist yet.
const NEW_ROWS: u64 = 300;

/// The values of `window.messages` and `linger.ms` that successive starts of a relay use. The small windows are
/// exceeded by a single transaction, and the long linger times produce batches that a topic's limit can reject.
const SETTINGS: [(&str, Option<&str>); 3] = [("50000", None), ("300", Some("20")), ("3000", Some("50"))];

/// The states that require an operator. No fault of this test may lead to one of them.
const OPERATOR_STATES: [&str; 4] = ["gap", "lost", "publication_changed", "stopped"];

/// After a promotion, a relay may wait in these states until it can recover by itself. [`STALL_MAX`] limits that wait.
const RECOVERABLE_STATES: [&str; 2] = ["gap", "lost"];

/// The longest permitted time without a delivery. Overlapping faults can block the relays for part of it.
const STALL_MAX: Duration = seconds(120);

/// The time limit for a fast shutdown of Postgres. If a relay or its connection is frozen, Postgres waits for
/// `wal_sender_timeout`.
const SHUTDOWN_MAX: Duration = seconds(30);

/// The time limit for a relay to exit after SIGTERM: `shutdown.timeout`, which is 25 s, and a margin for a busy
/// machine.
const STOP_MAX: Duration = seconds(30);

/// walpost logs this after it has installed its signal handlers. Until then it dies of SIGTERM like any other process.
const HANDLES_SIGNALS: &str = "walpost is starting";

/// The labels of `walpost_streamed_transactions_total`.
pub const STREAM_OUTCOMES: [&str; 3] = ["committed", "rolled_back", "fallback"];

/// One of the two relays of the torture test: its current walpost process, which is restarted when it exits, its proxy
/// to Postgres, and its latest metrics.
pub struct SupervisedRelay {
    /// The name is `a` or `b`.
    name: char,
    /// The latest process, which may have exited. This is `None` before the first start and until a restart.
    process: Option<Walpost>,
    /// The proxy between this relay and Postgres. With promotions, each line leads to one server and both relays use
    /// both lines, because automatic recovery requires all relays to have the same hosts.
    pub line: Proxy,
    starts: usize,
    pub frozen: bool,
    /// This field and the following ones hold the values from the latest poll.
    published: u64,
    streamed: [u64; 3],
    is_direct: bool,
    recoveries: u64,
    state: String,
}

/// The system under test: three Kafka brokers, a Postgres server with an outbox, and two relays.
pub struct TortureCluster {
    pub event_log: EventLog,
    pub kafka: Kafka,
    pub postgres: Postgres,
    unused_port: u16,
    pub promotions: Option<Promotions>,
    pub fixture: OutboxFixture,
    pub relays: [SupervisedRelay; 2],
    pub topics: Vec<String>,
    new_topics: Vec<String>,
    new_rows: Vec<JoinHandle<Vec<ExpectedRecord>>>,
    /// The process ID of the walsender that is currently frozen.
    frozen_walsender: Option<i32>,
    altering: Option<JoinHandle<()>>,
    pub logs: PathBuf,
    pub read_back: bool,
    looked_at: Instant,
    pub progress: RelayObservations,
}

/// Measurements of the relays over a whole torture run, such as peak memory and the longest time without a delivery.
pub struct RelayObservations {
    /// The time of the latest observed delivery.
    pub moved_at: Instant,
    /// The longest time without a delivery, and when it ended.
    pub longest_stall: (Duration, Instant),
    pub memory_peak: u64,
    pub starts: usize,
    /// The streamed transactions for each of [`STREAM_OUTCOMES`]. A relay that is killed may have counted more.
    pub streamed: [u64; 3],
    /// How often a relay was seen to begin using the direct producer.
    pub switches: u64,
    /// The automatic recoveries. A relay that is killed may have counted more.
    pub recoveries: u64,
    /// The longest fast shutdown of Postgres.
    pub shutdown_longest: Duration,
    /// The longest time from SIGTERM to the exit of a relay.
    pub stop_longest: Duration,
}

impl TortureCluster {
    /// Starts the servers. `logs` is a directory that is kept after the run, and `read_back` is passed to the relays.
    pub fn build(logs: PathBuf, mut event_log: EventLog, read_back: bool) -> TortureCluster {
        event_log.note("three brokers and a Postgres are started");
        let kafka = Kafka::builder().brokers(BROKERS).heap("256m").proxied();
        let kafka = BROKER.iter().fold(kafka, |kafka, line| kafka.property(line)).start();
        // The server soon disconnects a frozen relay. A crash reverts the slot to the server's last checkpoint.
        let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 8s").conf("checkpoint_timeout = 30s");
        // The server streams the bulk transactions and the largest of the others.
        let postgres = postgres.conf("logical_decoding_work_mem = 512kB").start();
        let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
        fixture.sql().restrict_messages();
        fixture.sql().execute("create table bulk (n int)");
        let relay = |name| SupervisedRelay {
            name,
            process: None,
            line: Proxy::before(postgres.port),
            starts: 0,
            frozen: false,
            published: 0,
            streamed: [0; 3],
            is_direct: false,
            recoveries: 0,
            state: String::new(),
        };
        let now = Instant::now();
        TortureCluster {
            event_log,
            unused_port: free_port(),
            relays: [relay('a'), relay('b')],
            kafka,
            postgres,
            promotions: None,
            fixture,
            topics: Vec::new(),
            new_topics: Vec::new(),
            new_rows: Vec::new(),
            frozen_walsender: None,
            altering: None,
            logs,
            read_back,
            looked_at: now,
            progress: RelayObservations {
                moved_at: now,
                longest_stall: (Duration::ZERO, now),
                memory_peak: 0,
                starts: 0,
                streamed: [0; 3],
                switches: 0,
                recoveries: 0,
                shutdown_longest: Duration::ZERO,
                stop_longest: Duration::ZERO,
            },
        }
    }

    /// Prepares the connections for promotions. This must precede the start of the relays and of the load.
    pub fn allow_promotions(&mut self) {
        let promotions = self.promotions.insert(Promotions::new(&self.postgres));
        self.fixture.url = self.postgres.url_by(&promotions.application, &self.fixture.name);
        self.relays[1].line.lead_to(NOWHERE);
    }

    /// The relays of a slot must have a host in common. Nothing listens there, so each still depends on its own line.
    fn url_through(&self, port: u16) -> String {
        format!("postgres://postgres@127.0.0.1:{port},127.0.0.1:{}/{}", self.unused_port, self.fixture.name)
    }

    /// Returns a command with the relays' settings, which bypasses their lines.
    pub fn command(&self, arguments: &str) -> WalpostCommand {
        let command = self.fixture.walpost(arguments).env("WALPOST_DATABASE_URL", self.url_through(self.postgres.port));
        // A streamed logical message causes a fallback. A relay that expects such messages does not recover by itself.
        if self.promotions.is_some() { command } else { command.env("WALPOST_MESSAGES_PREFIX", "bulk") }
    }

    fn relay_url(&self, index: usize) -> String {
        let (database, unused) = (&self.fixture.name, self.unused_port);
        if self.promotions.is_none() {
            return self.url_through(self.relays[index].line.port);
        }
        let hosts = self.relays.each_ref().map(|relay| format!("127.0.0.1:{}", relay.line.port)).join(",");
        format!("postgres://postgres@{hosts},127.0.0.1:{unused}/{database}?target_session_attrs=read-write")
    }

    pub fn create_topics(&mut self, workload: &WorkloadSettings, partitions: i32) {
        for topic in workload.topics() {
            self.kafka.create_topic(&topic, partitions, &[]);
            self.topics.push(topic);
        }
    }

    /// Writes rows for new topics at full speed, in addition to the regular load.
    pub fn write_to_new_topics(&mut self) {
        let workload = self.fixture.workload().writers(2).rows(NEW_ROWS);
        self.new_topics.extend(workload.topics());
        self.new_rows.push(thread::spawn(move || workload.run()));
    }

    /// Adds the new topics to `topics`, and returns the rows that were committed for them.
    pub fn all_new(&mut self) -> Vec<ExpectedRecord> {
        let new = std::mem::take(&mut self.new_topics);
        self.topics.extend(new);
        self.new_rows.drain(..).flat_map(|rows| rows.join().expect("writers that did not fail")).collect()
    }

    pub fn topic_names(&self) -> Vec<&str> {
        self.topics.iter().map(String::as_str).collect()
    }

    pub fn start_relay(&mut self, index: usize) {
        let url = self.relay_url(index);
        let command = self.command("run").env("WALPOST_BROKERS", self.kafka.proxied_bootstrap());
        let relay = &mut self.relays[index];
        let command = command.env("WALPOST_DATABASE_URL", url);
        let (window, linger) = SETTINGS[relay.starts % SETTINGS.len()];
        let command = command.env("WALPOST_WINDOW_MESSAGES", window);
        let command = if let Some(linger) = linger { command.env("WALPOST_KAFKA_LINGER_MS", linger) } else { command };
        let command = command.env("WALPOST_READ_BACK", self.read_back.to_string());
        relay.process = Some(command.spawn());
        relay.starts += 1;
        self.progress.starts += 1;
        relay.published = 0;
        relay.streamed = [0; 3];
        relay.is_direct = false;
        relay.recoveries = 0;
        relay.frozen = false;
        relay.state.clear();
    }

    pub fn signal_relay(&mut self, index: usize, signal: i32) {
        let relay = &mut self.relays[index];
        match signal {
            libc::SIGSTOP => relay.frozen = true,
            libc::SIGCONT => relay.frozen = false,
            _ => {}
        }
        relay.process().signal(signal);
    }

    pub fn relay_has_ended(&self, index: usize) -> bool {
        self.relays[index].process.as_ref().is_none_or(|process| !process.is_running())
    }

    /// Saves the log of a relay that has exited, and checks its exit code. `clean` means that it received SIGTERM.
    pub fn collect_relay(&mut self, index: usize, clean: bool) {
        let relay = &mut self.relays[index];
        let Some(process) = relay.process.take() else { return };
        let code = process.exit_code().expect("a relay that has ended");
        let _ = fs::write(self.logs.join(relay.log_name()), process.log());
        let died_before_handlers = code == 128 + libc::SIGTERM && !process.log().contains(HANDLES_SIGNALS);
        if clean && code != 0 && !died_before_handlers {
            self.event_log.finding(format!("relay {} exited with code {code} after SIGTERM", relay.name));
        } else if !clean && code != 128 + libc::SIGKILL {
            self.event_log.finding(format!("relay {} exited unexpectedly with code {code}", relay.name));
        }
    }

    /// Returns the relay that reports holding the slot. A frozen relay cannot be queried.
    pub fn leader(&self) -> Option<usize> {
        (0..2).find(|&index| {
            let relay = &self.relays[index];
            !relay.frozen && relay.process.as_ref().is_some_and(Walpost::is_leader)
        })
    }

    pub fn is_streaming(&self) -> bool {
        self.relays.iter().flat_map(|relay| &relay.process).any(|process| process.state() == "streaming")
    }

    pub fn is_standby(&self, index: usize) -> bool {
        self.relays[index].state == "standby"
    }

    /// Sends SIGKILL to the walsender, or to a client backend if no relay is streaming.
    pub fn kill_backend(&mut self) {
        let any = "select pid from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()";
        let backend = || {
            let sql = Sql::try_connect(&self.postgres.url("postgres")).ok()?;
            sql.try_rows(any).ok()?.first()?.first()?.as_ref()?.parse().ok()
        };
        match self.postgres.try_walsender(&self.fixture.name).or_else(backend) {
            Some(pid) => kill(pid, libc::SIGKILL),
            None => self.event_log.note("no session of Postgres to kill"),
        }
    }

    pub fn terminate_walsender(&mut self) {
        let terminate = "select pg_terminate_backend(pid) from pg_stat_replication";
        let Ok(sql) = Sql::try_connect(&self.postgres.url("postgres")) else { return };
        let _ = sql.try_rows(terminate);
    }

    pub fn freeze_walsender(&mut self) {
        self.frozen_walsender = self.postgres.try_walsender(&self.fixture.name);
        match self.frozen_walsender {
            Some(pid) => kill(pid, libc::SIGSTOP),
            None => self.event_log.note("no walsender to freeze"),
        }
    }

    pub fn thaw_walsender(&mut self) {
        if let Some(pid) = self.frozen_walsender.take() {
            kill(pid, libc::SIGCONT);
        }
    }

    /// Sets the topics' size limit, or restores it if `limit` is `None`. This runs on a separate thread, because the
    /// controller may be unavailable.
    pub fn alter_topics(&mut self, limit: Option<u64>) {
        assert!(self.altering.is_none(), "the previous change of the topics has not finished");
        let client = self.kafka.client_config();
        let topics = self.topics.clone();
        let limit = limit.map(|it| it.to_string());
        self.altering = Some(thread::spawn(move || {
            let configs: Vec<_> = limit.as_deref().map(|limit| ("max.message.bytes", limit)).into_iter().collect();
            for topic in &topics {
                wait_for(seconds(90), "the brokers to change a topic", || {
                    alter_topic(&client, topic, &configs).is_ok()
                });
            }
        }));
    }

    pub fn topics_are_altered(&mut self) -> bool {
        match self.altering.take_if(|altering| altering.is_finished()) {
            Some(altering) => altering.join().map(|()| true).expect("topics that could be changed"),
            None => self.altering.is_none(),
        }
    }

    pub fn kafka_proxies(&self, broker: Option<usize>) -> impl Iterator<Item = &Proxy> {
        let chosen = self.kafka.brokers().iter().enumerate().filter(move |(at, _)| broker.is_none_or(|it| it == *at));
        chosen.filter_map(|(_, broker)| broker.proxy.as_ref())
    }

    /// Polls the status and the metrics of the relays, at most twice a second.
    pub fn look(&mut self) {
        let now = Instant::now();
        if now < self.looked_at + Duration::from_millis(500) {
            return;
        }
        self.looked_at = now;
        for relay in &mut self.relays {
            let Some(process) = relay.process.as_ref().filter(|process| !relay.frozen && process.is_running()) else {
                relay.state.clear();
                continue;
            };
            if let Some(memory) = process.memory() {
                self.progress.memory_peak = self.progress.memory_peak.max(memory.peak);
            }
            let Some(status) = process.try_status() else { continue };
            let published = status["published"].as_u64().unwrap_or(0);
            if published > relay.published {
                relay.published = published;
                self.progress.moved_at = now;
            }
            if let Some(is_direct) = status["producers"]["direct"].as_bool() {
                self.progress.switches += u64::from(is_direct && !relay.is_direct);
                relay.is_direct = is_direct;
            }
            let metrics = process.get("/metrics").map(|(_, text)| text).unwrap_or_default();
            for (index, outcome) in STREAM_OUTCOMES.iter().enumerate() {
                let series = format!("walpost_streamed_transactions_total{{outcome=\"{outcome}\"}} ");
                if let Some(count) = metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok()) {
                    self.progress.streamed[index] += count - std::mem::replace(&mut relay.streamed[index], count);
                }
            }
            let series = metrics.lines().filter(|line| line.starts_with("walpost_auto_recoveries_total"));
            let recoveries: u64 = series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok()).sum();
            self.progress.recoveries += recoveries.saturating_sub(relay.recoveries);
            relay.recoveries = recoveries.max(relay.recoveries);
            let state = status["state"].as_str().unwrap_or_default();
            if state != relay.state {
                relay.state = state.to_owned();
                let reason = status["reason"].as_str().unwrap_or_default();
                self.event_log.note(&format!("relay {} is {state}: {reason}", relay.name));
                let is_recoverable = self.promotions.is_some() && RECOVERABLE_STATES.contains(&state);
                if OPERATOR_STATES.contains(&state) && !is_recoverable {
                    self.event_log.finding(format!("relay {} is {state}: {reason}", relay.name));
                }
            }
        }
        let stall = now - self.progress.moved_at;
        if stall > STALL_MAX && self.progress.longest_stall.0 <= STALL_MAX {
            self.event_log.finding(format!("no row was delivered for {STALL_MAX:?}"));
        }
        if stall > self.progress.longest_stall.0 {
            self.progress.longest_stall = (stall, now);
        }
    }

    pub fn postgres_has_stopped(&mut self, took: Duration) {
        self.event_log.note(&format!("Postgres took {:.1} s for its shutdown", took.as_secs_f64()));
        self.progress.shutdown_longest = self.progress.shutdown_longest.max(took);
        if took > SHUTDOWN_MAX {
            self.event_log.finding(format!("a fast shutdown of Postgres took {took:?}"));
        }
    }

    pub fn relay_has_stopped(&mut self, index: usize, took: Duration) {
        self.progress.stop_longest = self.progress.stop_longest.max(took);
        if took > STOP_MAX {
            self.event_log.finding(format!("relay {} took {took:?} to exit after SIGTERM", self.relays[index].name));
        }
        self.collect_relay(index, true);
    }

    /// Resets the stall measurement when the load starts, so that the startup time is not counted.
    pub fn begin_measuring(&mut self) {
        let now = Instant::now();
        self.progress.moved_at = now;
        self.progress.longest_stall = (Duration::ZERO, now);
    }
}

impl SupervisedRelay {
    fn process(&self) -> &Walpost {
        self.process.as_ref().expect("a relay that was started")
    }

    fn log_name(&self) -> String {
        format!("relay-{}-{:03}.log", self.name, self.starts)
    }
}

impl Drop for TortureCluster {
    /// Saves the logs, because the servers' directories are deleted when the servers are dropped.
    fn drop(&mut self) {
        for relay in &self.relays {
            if let Some(process) = &relay.process {
                let _ = fs::write(self.logs.join(relay.log_name()), process.log());
            }
        }
        for broker in self.kafka.brokers() {
            let _ = fs::copy(broker.log_path(), self.logs.join(format!("kafka-{}.log", broker.id)));
        }
        let _ = fs::copy(self.postgres.log_path(), self.logs.join("postgres.log"));
    }
}

pub fn kill(pid: i32, signal: i32) {
    // SAFETY: kill(2) accesses no memory. The process ID has just been read from the test's own server.
    unsafe { libc::kill(pid, signal) };
}
