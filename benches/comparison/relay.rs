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

use super::debezium::Connector;
use super::latency::Arrival;
use super::meter::{cpu_s, now_s};
use super::servers::{FULL_PUBLICATION, Servers};
use super::spec::{Peer, Spec, Workload};
use kit::{Process, Walpost, log_tail, new_dir, repository, seconds, wait_for, walpost};

/// The builds of walpost that are measured.
#[derive(Clone)]
pub struct Binaries {
    pub walpost: PathBuf,
    pub baseline: Option<PathBuf>,
    /// The Cargo profile of the measured binary, which the binary itself does not report.
    profile: Option<String>,
}

impl Binaries {
    pub fn new(
        walpost: Option<PathBuf>,
        baseline: Option<PathBuf>,
        profile: Option<String>,
    ) -> Result<Binaries, Box<dyn Error>> {
        let absolute = |path: PathBuf| {
            fs::canonicalize(&path).map_err(|error| format!("could not find the binary {}: {error}", path.display()))
        };
        let own_profile = if cfg!(debug_assertions) { "dev" } else { "dist" };
        Ok(Binaries {
            profile: if walpost.is_some() { profile } else { Some(own_profile.to_owned()) },
            walpost: walpost.map(absolute).transpose()?.unwrap_or_else(|| env!("CARGO_BIN_EXE_walpost").into()),
            baseline: baseline.map(absolute).transpose()?,
        })
    }

    pub fn profile(&self) -> Result<&str, &'static str> {
        self.profile.as_deref().ok_or("the figures name the build that they belong to; pass --build with --walpost")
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
    Debezium(Connector),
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
                command.env("KAFKA_BOOTSTRAP_SERVERS", servers.cluster.bootstrap_for(spec));
                other(peer, command, None)
            }
            Peer::DebeziumDefault | Peer::DebeziumTuned | Peer::DebeziumBest => {
                Program::Debezium(Connector::start(servers, spec, slot))
            }
            Peer::None => panic!("the peer `none` has no process to start"),
        };
        Relay { peer, slot: slot.to_owned(), started_s, program, printed }
    }

    pub fn printed(&self) -> Vec<Arrival> {
        self.printed.lock().expect("no panic under this lock").clone()
    }

    /// Returns the number of Kafka producers, if the peer is a build of walpost.
    pub fn producers(&self) -> Option<f64> {
        let Program::Walpost(walpost) = &self.program else { return None };
        walpost.metric("walpost_kafka_producers", "")
    }

    pub fn pid(&self) -> i32 {
        match &self.program {
            Program::Walpost(walpost) => walpost.pid(),
            Program::Debezium(connector) => connector.worker.process.pid(),
            Program::Other { process, .. } => process.pid(),
        }
    }

    /// Returns the CPU seconds that the peer has used since it was started on its slot.
    pub fn cpu_s(&self) -> Option<f64> {
        let before = if let Program::Debezium(connector) = &self.program { connector.cpu_before_s } else { 0.0 };
        Some(cpu_s(self.pid())? - before)
    }

    pub fn exit_code(&self) -> Option<i32> {
        match &self.program {
            Program::Walpost(walpost) => walpost.exit_code(),
            Program::Debezium(connector) => connector.worker.process.exit_code(),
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
            Program::Debezium(connector) => connector.worker.log_tail(),
            Program::Other { log, .. } => log_tail(&self.peer.name(), log, 40),
        }
    }

    /// Waits until walpost is streaming, or until another peer that reads a slot has acquired it.
    pub fn wait_reading(&self, servers: &Servers) {
        match &self.program {
            Program::Walpost(walpost) => walpost.wait_streaming(),
            _ if self.peer.reads_slot() => {
                wait_for(seconds(90), "the relay to hold its slot", || {
                    self.check();
                    servers.walsender(&self.slot).is_some()
                });
            }
            _ => {}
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
            Program::Debezium(connector) => connector.worker.process.signal(signal),
            Program::Other { process, .. } => process.signal(signal),
        }
    }

    /// Sends SIGTERM, and then SIGKILL if the peer has not exited within a minute. Debezium's JVM stays.
    pub fn stop(self) {
        if let Program::Debezium(connector) = self.program {
            return connector.stop();
        }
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
    run = run.env("WALPOST_BROKERS", servers.cluster.bootstrap_for(spec));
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
