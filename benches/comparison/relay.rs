//! Starts and stops the process of each peer. Every relay publishes with `acks=all`, and uses the aggregate's id as the
//! key, the payload as the value, and the headers `id` and `eventType`.

use std::error::Error;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;

use ::walpost::config::Settings;

use super::latency::Arrival;
use super::meter::now_s;
use super::servers::{FULL_PUBLICATION, Servers};
use super::spec::{Peer, Spec, Workload};
use kit::{Process, Walpost, log_tail, new_dir, repository, seconds, wait_for, walpost};

/// The builds of walpost that are measured.
#[derive(Clone)]
pub struct Binaries {
    pub walpost: PathBuf,
    pub baseline: Option<PathBuf>,
}

impl Binaries {
    pub fn new(walpost: Option<PathBuf>, baseline: Option<PathBuf>) -> Result<Binaries, Box<dyn Error>> {
        let absolute = |path: PathBuf| {
            fs::canonicalize(&path).map_err(|error| format!("could not find the binary {}: {error}", path.display()))
        };
        Ok(Binaries {
            walpost: walpost.map(absolute).transpose()?.unwrap_or_else(|| env!("CARGO_BIN_EXE_walpost").into()),
            baseline: baseline.map(absolute).transpose()?,
        })
    }

    /// Returns the commit from which the measured binary was built.
    pub fn revision(&self) -> String {
        let version = walpost("version --json").installed_at(&self.walpost).succeeds(seconds(30)).json();
        version["commit"].as_str().unwrap_or("(unknown)").to_owned()
    }
}

pub struct Relay {
    pub peer: Peer,
    pub slot: String,
    /// The start time of the process, in seconds since 1970.
    pub started_s: f64,
    program: Program,
    /// The events that pg_recvlogical has printed, except in a backlog.
    printed: Arc<Mutex<Vec<Arrival>>>,
}

enum Program {
    Walpost(Walpost),
    Other { process: Process, log: PathBuf },
}

impl Relay {
    /// Starts the peer on a slot. A peer that only reads exits at the position `end`.
    pub fn start(servers: &Servers, spec: &Spec, slot: &str, end: Option<&str>) -> Relay {
        let (peer, started_s) = (spec.peer, now_s());
        let printed = Arc::default();
        let program = match peer {
            Peer::Walpost | Peer::WalpostProtocol1 | Peer::WalpostAdopted | Peer::Baseline => {
                Program::Walpost(run(servers, spec, slot))
            }
            Peer::PgRecvlogical | Peer::PgRecvlogicalStreaming => {
                let mut command = Command::new("pg_recvlogical");
                command.args(["-d", &servers.peer_url(spec), "--slot", slot, "--start"]);
                command.args(["-o", &format!("publication_names={FULL_PUBLICATION}")]);
                match peer {
                    Peer::PgRecvlogical => command.args(["-o", "proto_version=1"]),
                    _ => command.args(["-o", "proto_version=2", "-o", "streaming=on"]),
                };
                if spec.workload == Workload::Drain {
                    command.args(["-f", "/dev/null", "--endpos", end.expect("a backlog")]);
                    other(peer, command, None)
                } else {
                    command.args(["-f", "-"]);
                    other(peer, command, Some(record_arrivals(Arc::clone(&printed))))
                }
            }
            Peer::Polling | Peer::PollingNotify | Peer::Walsender | Peer::Producer => {
                let this_program = std::env::current_exe().expect("the path of this program");
                let mut command = Command::new(if peer.polls() { poller() } else { &this_program });
                match peer {
                    Peer::Walsender => command.args(["walsender", slot, end.expect("a backlog")]),
                    Peer::Producer => command.args(["producer", &serde_json::to_string(spec).expect("JSON")]),
                    _ => &mut command,
                };
                command.env("DATABASE_URL", servers.peer_url(spec)).env("TABLE", peer.table());
                command.env("KAFKA_BOOTSTRAP_SERVERS", servers.cluster.bootstrap());
                other(peer, command, None)
            }
            Peer::DebeziumDefault | Peer::DebeziumTuned | Peer::DebeziumBest => {
                other(peer, debezium(servers, spec, slot), None)
            }
            Peer::None => panic!("the peer `none` has no process to start"),
        };
        Relay { peer, slot: slot.to_owned(), started_s, program, printed }
    }

    pub fn printed(&self) -> Vec<Arrival> {
        self.printed.lock().expect("no panic under this lock").clone()
    }

    /// Returns the current size of the pool, if the peer is a build of walpost that has one.
    pub fn producers(&self) -> Option<f64> {
        let Program::Walpost(walpost) = &self.program else { return None };
        walpost.metric("walpost_kafka_producers", "")
    }

    pub fn pid(&self) -> i32 {
        match &self.program {
            Program::Walpost(walpost) => walpost.pid(),
            Program::Other { process, .. } => process.pid(),
        }
    }

    pub fn exit_code(&self) -> Option<i32> {
        match &self.program {
            Program::Walpost(walpost) => walpost.exit_code(),
            Program::Other { process, .. } => process.exit_code(),
        }
    }

    /// Panics with the last lines of the peer's log if the peer has exited.
    pub fn check(&self) {
        if let Some(code) = self.exit_code() {
            panic!("{} exited with code {code}\n{}", self.peer.name(), self.log_tail());
        }
    }

    pub fn log_tail(&self) -> String {
        match &self.program {
            Program::Walpost(walpost) => walpost.log_tail(),
            Program::Other { log, .. } => log_tail(&self.peer.name(), log, 40),
        }
    }

    /// Waits until walpost is streaming, or until another peer that reads a slot has acquired it.
    pub fn wait_reading(&self, servers: &Servers) {
        match &self.program {
            Program::Walpost(walpost) => walpost.wait_streaming(),
            Program::Other { .. } if self.peer.reads_slot() => {
                wait_for(seconds(90), "the relay to hold its slot", || {
                    self.check();
                    servers.walsender(&self.slot).is_some()
                });
            }
            Program::Other { .. } => {}
        }
    }

    /// Waits until walpost is a standby for the relay that holds the slot. For other peers, this returns immediately.
    pub fn wait_standby(&self) {
        if let Program::Walpost(walpost) = &self.program {
            walpost.wait_state("standby", seconds(40));
        }
    }

    pub fn signal(&self, signal: i32) {
        match &self.program {
            Program::Walpost(walpost) => walpost.signal(signal),
            Program::Other { process, .. } => process.signal(signal),
        }
    }

    /// Sends SIGTERM, and then SIGKILL if the peer has not exited within a minute.
    pub fn stop(self) {
        self.signal(libc::SIGTERM);
        let deadline = now_s() + 60.0;
        wait_for(seconds(90), "the relay to exit", || {
            if now_s() > deadline {
                self.signal(libc::SIGKILL);
            }
            self.exit_code().is_some()
        });
    }
}

fn run(servers: &Servers, spec: &Spec, slot: &str) -> Walpost {
    let mut run = servers.walpost("run", slot).env("WALPOST_DATABASE_URL", servers.peer_url(spec));
    match spec.peer {
        Peer::Baseline => run = run.installed_at(servers.binaries.baseline.as_ref().expect("a baseline binary")),
        Peer::WalpostProtocol1 => run = run.env("WALPOST_POSTGRES_STREAMING", "false"),
        _ => {}
    }
    if let Some(age) = spec.prune_after {
        run = run.env("WALPOST_PRUNE_OLDER_THAN", format!("{age}s"));
    }
    if spec.window > 1 {
        let window = Settings::default().window;
        for (name, default) in [("WALPOST_WINDOW_BYTES", window.bytes), ("WALPOST_WINDOW_MESSAGES", window.messages)] {
            run = run.env(name, (default as u64 * spec.window).to_string());
        }
    }
    spec.variables.iter().fold(run, |run, (name, value)| run.env(name, value)).spawn()
}

/// Returns a pipe whose reader records when each event is written to it.
fn record_arrivals(arrivals: Arc<Mutex<Vec<Arrival>>>) -> Stdio {
    let (reader, writer) = io::pipe().expect("a pipe");
    thread::spawn(move || {
        for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            arrivals.lock().expect("no panic under this lock").extend(Arrival::of(&line, now_s() * 1000.0));
        }
    });
    writer.into()
}

fn other(peer: Peer, mut command: Command, stdout: Option<Stdio>) -> Program {
    let log = new_dir("relay").join("log");
    let file = fs::File::create(&log).expect("a file for the relay's output");
    let stdout = stdout.unwrap_or_else(|| file.try_clone().expect("a file").into());
    command.stdin(Stdio::null()).stdout(stdout).stderr(file);
    Program::Other { process: Process::spawn(&peer.name(), &mut command), log }
}

/// These settings give Debezium larger batches, a larger queue and a shorter poll interval. They also enable idempotence
/// and five requests in flight, both of which Kafka Connect turns off. They do not weaken the delivery guarantee.
const TUNED: &str = "\
max.batch.size=16384
max.queue.size=65536
poll.interval.ms=5
extended.headers.enabled=false
producer.override.acks=all
producer.override.enable.idempotence=true
producer.override.max.in.flight.requests.per.connection=5
producer.override.buffer.memory=134217728
producer.override.compression.type=lz4
";

/// The part of `buffer.memory` that one batch of every partition may take. The rest is for the requests in flight.
const OPEN_BATCHES_BYTES: u64 = 16 << 20;

/// Returns the command for a standalone Kafka Connect worker with one connector. Unless the peer is tuned, the
/// configuration contains only the settings that have no usable default.
fn debezium(servers: &Servers, spec: &Spec, slot: &str) -> Command {
    let (host, sslmode) = Servers::route(spec);
    let work = new_dir("debezium");
    let tuned = spec.peer != Peer::DebeziumDefault;
    let mut worker = format!(
        "bootstrap.servers={}\nlisteners=http://127.0.0.1:0\noffset.storage.file.filename={}\n\
         key.converter=org.apache.kafka.connect.storage.StringConverter\n\
         value.converter=org.apache.kafka.connect.storage.StringConverter\n",
        servers.cluster.bootstrap(),
        work.join("offsets").display()
    );
    let mut connector = format!(
        "name=outbox\nconnector.class=io.debezium.connector.postgresql.PostgresConnector\ntasks.max=1\n\
         topic.prefix=walpost\ndatabase.hostname={host}\ndatabase.port={}\ndatabase.sslmode={sslmode}\n\
         database.user=postgres\ndatabase.password=unused\ndatabase.dbname=bench\nplugin.name=pgoutput\n\
         slot.name={slot}\n\
         publication.name={FULL_PUBLICATION}\npublication.autocreate.mode=disabled\n\
         table.include.list=public.outbox_messages\nsnapshot.mode=no_data\ntransforms=outbox\n\
         transforms.outbox.type=io.debezium.transforms.outbox.EventRouter\n\
         transforms.outbox.table.field.event.id=message_id\ntransforms.outbox.table.field.event.key=aggregate_id\n\
         transforms.outbox.table.field.event.payload=payload\n\
         transforms.outbox.table.fields.additional.placement=event_type:header:eventType\n\
         transforms.outbox.route.by.field=aggregate_type\n",
        servers.postgres.port
    );
    if tuned {
        worker += "connector.client.config.override.policy=All\n";
        connector += TUNED;
        // The producer reserves a whole batch for each partition, and blocks when these fill `buffer.memory`.
        let batch_size = (OPEN_BATCHES_BYTES / spec.all_partitions()).clamp(16 << 10, 512 << 10);
        // Above a low rate, small requests make replicating brokers take the CPU time that the connector needs.
        let linger_ms = match spec {
            Spec { replicated: true, workload: Workload::Drain, .. } => 250,
            Spec { replicated: true, rate: 5000.., .. } => 50,
            _ => 5,
        };
        connector += &format!("producer.override.batch.size={batch_size}\nproducer.override.linger.ms={linger_ms}\n");
    }
    fs::write(work.join("worker.properties"), worker).expect("the worker's properties");
    fs::write(work.join("connector.properties"), connector).expect("the connector's properties");
    let mut command = Command::new("java");
    match spec.peer {
        Peer::DebeziumBest => command.args(["-Xms2g", "-Xmx2g", "-XX:+UseParallelGC"]),
        _ => command.args(["-Xms256m", "-Xmx2g"]),
    };
    command
        .arg(format!("-Dlog4j2.configurationFile={}", repository().join("scripts/kafka/log4j2.properties").display()));
    command.args(["-cp", debezium_classpath(), "org.apache.kafka.connect.cli.ConnectStandalone"]);
    command.arg(work.join("worker.properties")).arg(work.join("connector.properties"));
    command
}

/// Builds the polling relay on first use.
pub fn poller() -> &'static Path {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let program = super::folder().join("poller");
        let mut build = Command::new("go");
        build.args(["build", "-buildvcs=false", "-o"]).arg(&program).current_dir(repository().join("benches/poller"));
        assert!(build.status().expect("Go, for benches/poller").success(), "benches/poller did not compile");
        program
    });
    &PROGRAM
}

/// Downloads Debezium on first use.
pub fn debezium_classpath() -> &'static str {
    static CLASSPATH: LazyLock<String> = LazyLock::new(|| {
        let fetch = repository().join("benches/debezium/fetch");
        let output = Command::new(&fetch).stderr(Stdio::inherit()).output().expect("bash, for benches/debezium/fetch");
        assert!(output.status.success(), "{} failed, as reported above", fetch.display());
        String::from_utf8(output.stdout).expect("a class path").trim().to_owned()
    });
    &CLASSPATH
}
