//! The built binary, driven as a user and a supervisor would: arguments, environment, signals, HTTP, exit codes.

use std::ffi::OsStr;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::fd::FromRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::audit;
use super::certs::CertificateAuthority;
use super::channel::{Channel, HeldPoint};
use super::clock::idle_time;
use super::http;
use super::kafka::Kafka;
use super::kafka_builder::{SCRAM_PASSWORD, SCRAM_USER};
use super::postgres::Postgres;
use super::producer::{PRODUCER_VARIABLE, Producer};
use super::programs::binary;
use super::run::{self, Process, free_port, new_dir};
use super::wait::{seconds, wait_count, wait_for, wait_some};

/// The time without a delivery after which a relay reports the state `stalled`.
const STALLED_AFTER: Duration = seconds(10);

/// A walpost command line that has not yet been started. It inherits only the essential environment variables.
#[derive(Clone)]
pub struct WalpostCommand {
    program: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    stderr: Option<PathBuf>,
    directory: Option<PathBuf>,
}

/// Builds the command `walpost ARGUMENTS` from space-separated arguments.
pub fn walpost(arguments: &str) -> WalpostCommand {
    // No test may reach the instance metadata service of the machine that it runs on.
    let environment =
        [("WALPOST_LOG_FORMAT", "json"), ("WALPOST_LOG_LEVEL", "info"), ("AWS_EC2_METADATA_DISABLED", "true")];
    WalpostCommand {
        program: binary(),
        arguments: arguments.split_whitespace().map(str::to_owned).collect(),
        environment: environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
        stderr: None,
        directory: None,
    }
}

/// The exit code, standard output and standard error of a finished walpost command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// The JSON document on standard output.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The last check of this name in the output of `doctor --json`.
    #[track_caller]
    pub fn check(&self, name: &str) -> DoctorCheck {
        let report = self.json();
        let check = report["checks"].as_array().expect("checks").iter().rfind(|check| check["name"] == name);
        let check = check.unwrap_or_else(|| panic!("doctor has no check {name}: {report:#}"));
        let text = |field: &str| check[field].as_str().unwrap_or_default().to_owned();
        DoctorCheck { outcome: text("outcome"), saw: text("saw"), remedy: text("remedy") }
    }
}

/// One check in the report of `walpost doctor`.
#[derive(Debug)]
pub struct DoctorCheck {
    /// `ok`, `warn` or `fail`.
    pub outcome: String,
    pub saw: String,
    pub remedy: String,
}

impl WalpostCommand {
    /// Runs another copy of the binary, with its directory as the working directory.
    pub fn installed_at(mut self, program: impl Into<PathBuf>) -> Self {
        self.program = program.into();
        self
    }

    /// Adds one argument, which may contain spaces.
    pub fn arg(mut self, argument: impl Into<String>) -> Self {
        self.arguments.push(argument.into());
        self
    }

    /// Adds space-separated arguments.
    pub fn args(mut self, arguments: &str) -> Self {
        self.arguments.extend(arguments.split_whitespace().map(str::to_owned));
        self
    }

    /// Sets an environment variable. The last value for a name takes precedence.
    pub fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.environment.push((name.to_owned(), value.into()));
        self
    }

    pub fn with_default_log_level(mut self) -> Self {
        self.environment.retain(|(name, _)| name != "WALPOST_LOG_LEVEL");
        self
    }

    /// Sets an environment variable to a path.
    pub fn env_path(self, name: &str, path: &Path) -> Self {
        self.env(name, path.to_str().expect("a plain path"))
    }

    /// Redirects standard error to `path`. [`Walpost::log`] is then empty.
    pub fn stderr_to(mut self, path: impl Into<PathBuf>) -> Self {
        self.stderr = Some(path.into());
        self
    }

    pub fn in_directory(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    pub fn postgres(self, postgres: &Postgres, database: &str) -> Self {
        self.env("WALPOST_DATABASE_URL", postgres.url(database))
    }

    pub fn kafka(self, kafka: &Kafka) -> Self {
        self.env("WALPOST_BROKERS", kafka.bootstrap())
    }

    /// Connects to Kafka's TLS listener as [`SCRAM_USER`].
    pub fn scram_user(self, kafka: &Kafka, authority: &CertificateAuthority) -> Self {
        self.env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .env("WALPOST_KAFKA_SECURITY_PROTOCOL", "SASL_SSL")
            .env("WALPOST_KAFKA_SASL_MECHANISM", "SCRAM-SHA-256")
            .env("WALPOST_KAFKA_SASL_USERNAME", SCRAM_USER)
            .env("WALPOST_KAFKA_SASL_PASSWORD", SCRAM_PASSWORD)
            .env("WALPOST_KAFKA_SSL_CA_LOCATION", authority.path.to_str().expect("a plain path"))
    }

    /// Logs in to [`Kafka::shared_with_scram`] as a user from [`Kafka::add_user`].
    pub fn kafka_user(self, user: &str) -> Self {
        let command = self.scram_user(Kafka::shared_with_scram(), &CertificateAuthority::shared());
        command.env("WALPOST_KAFKA_SASL_USERNAME", user)
    }

    /// Selects the producer, whichever one the test uses otherwise.
    pub fn producer(self, producer: Producer) -> Self {
        self.env(PRODUCER_VARIABLE, producer.name())
    }

    pub fn slot(self, slot: &str) -> Self {
        self.env("WALPOST_SLOT", slot)
    }

    fn command(&self) -> Command {
        // These commands read every topic that matches a template.
        if self.arguments.iter().any(|argument| ["doctor", "find", "phantoms", "init"].contains(&argument.as_str())) {
            super::kafka::leftovers::keep_all_topics();
        }
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).env_clear();
        if self.program != binary() {
            command.current_dir(self.program.parent().expect("a folder"));
        } else if Producer::of_test() != Producer::Auto {
            command.env(PRODUCER_VARIABLE, Producer::of_test().name());
        }
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        for name in ["PATH", "HOME", "TMPDIR", "LD_LIBRARY_PATH", "RUST_BACKTRACE"] {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        command.envs(self.environment.iter().map(|(name, value)| (OsStr::new(name), OsStr::new(value))));
        command
    }

    /// Runs the command until it exits.
    #[track_caller]
    pub fn output(&self, patience: Duration) -> CommandOutput {
        let running = self.spawn();
        running.wait_exit(patience);
        running.output()
    }

    /// Runs the command, and asserts that it exits with 0.
    #[track_caller]
    pub fn succeeds(&self, patience: Duration) -> CommandOutput {
        let output = self.output(patience);
        assert_eq!(output.code, 0, "walpost {:?}: {}\n{}", self.arguments, output.stdout, output.stderr);
        output
    }

    /// Runs the command with a terminal as its standard input, and types `answer`.
    #[track_caller]
    pub fn typing(&self, answer: &str, patience: Duration) -> CommandOutput {
        let (mut keyboard, mut terminal) = (0, 0);
        // SAFETY: openpty writes two descriptors that nothing else owns; its other arguments may be null.
        let (mut keyboard, terminal) = unsafe {
            assert_eq!(libc::openpty(&mut keyboard, &mut terminal, null_mut(), null_mut(), null_mut()), 0);
            (fs::File::from_raw_fd(keyboard), Stdio::from_raw_fd(terminal))
        };
        let running = self.spawn_reading(terminal);
        keyboard.write_all(answer.as_bytes()).expect("an open terminal");
        running.wait_exit(patience);
        running.output()
    }

    /// Starts the command. `run` gets an admin server on a free port.
    pub fn spawn(&self) -> Walpost {
        self.spawn_reading(Stdio::null())
    }

    fn spawn_reading(&self, stdin: Stdio) -> Walpost {
        audit::settings::note_command(&self.arguments, &self.environment);
        let port = free_port();
        let dir = new_dir("walpost");
        let file = |name| fs::File::create(dir.join(name)).expect("a file for walpost's output");
        let mut command = self.command();
        let mut channel = None;
        if self.arguments.first().is_some_and(|first| first == "run") {
            command.env("WALPOST_HTTP", format!("127.0.0.1:{port}"));
            channel = Some(Channel::of(&mut command, &dir));
        }
        let stderr = match &self.stderr {
            Some(path) => fs::OpenOptions::new().create(true).append(true).open(path).expect("a file for its errors"),
            None => file("stderr"),
        };
        command.stdin(stdin).stdout(file("stdout")).stderr(stderr);
        let name = format!("walpost {}", self.arguments.join(" "));
        let process = Process::spawn(&name, &mut command);
        Walpost { port, dir, name, process, channel, has_listened: AtomicBool::new(false) }
    }
}

/// A walpost process that a test has started. The test can signal it, query its admin server, and read its output, even
/// after it has exited.
pub struct Walpost {
    pub port: u16,
    dir: PathBuf,
    name: String,
    process: Process,
    channel: Option<Channel>,
    has_listened: AtomicBool,
}

impl Walpost {
    pub fn pid(&self) -> i32 {
        self.process.pid()
    }

    pub fn is_running(&self) -> bool {
        self.process.is_running()
    }

    pub fn signal(&self, signal: i32) {
        self.process.signal(signal);
    }

    pub fn sigterm(&self) {
        self.signal(libc::SIGTERM);
    }

    pub fn kill9(&self) {
        self.signal(libc::SIGKILL);
        self.wait_exit(seconds(10));
    }

    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    #[track_caller]
    pub fn wait_exit(&self, patience: Duration) -> i32 {
        self.process.wait_exit(patience)
    }

    /// Returns `None` while the process is running.
    pub fn exit_code(&self) -> Option<i32> {
        self.process.exit_code()
    }

    /// Sends SIGTERM, and asserts that the process exits cleanly.
    #[track_caller]
    pub fn stop(&self) {
        self.sigterm();
        assert_eq!(self.wait_exit(seconds(40)), 0, "exit code after SIGTERM\n{}", self.log_tail());
    }

    fn output(&self) -> CommandOutput {
        let text = |name| fs::read_to_string(self.dir.join(name)).unwrap_or_default();
        let code = self.process.exit_code().expect("it has ended");
        CommandOutput { code, stdout: text("stdout"), stderr: text("stderr") }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("stderr")).unwrap_or_default()
    }

    /// Fails if the relay has stalled, unless the only cause was a slow machine: the relay saw no error, and the test's
    /// processes were working for most of the time in which no row was delivered.
    #[track_caller]
    pub fn assert_never_stalled(&self) {
        for line in self.log().lines().filter(|line| line.contains(r#""state":"stalled""#)) {
            let entry: Value = serde_json::from_str(line).expect("a log line in JSON");
            let at = entry["timestamp"].as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
            let at = SystemTime::UNIX_EPOCH + Duration::from_millis(at.expect("a time").as_millisecond() as u64);
            let idle = idle_time(at - STALLED_AFTER..at);
            let saw_no_error = line.contains("is not acknowledging records") && !line.contains("last connection error");
            assert!(
                saw_no_error && idle < STALLED_AFTER / 2,
                "the relay stalled, and nothing was working for {idle:?} before that:\n{}",
                self.log()
            );
        }
    }

    pub fn stdout(&self) -> String {
        fs::read_to_string(self.dir.join("stdout")).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        run::log_tail(&self.name, &self.dir.join("stderr"), 30)
    }

    #[track_caller]
    pub fn wait_log(&self, contains: &str, patience: Duration) {
        wait_for(patience, &format!("{contains:?} in the log of {}", self.name), || self.log().contains(contains));
    }

    pub fn get(&self, path: &str) -> std::io::Result<(u16, String)> {
        let response = http::get(self.port, path)?;
        self.has_listened.store(true, Ordering::Relaxed);
        Ok(response)
    }

    /// Waits for a process that has just started and does not listen yet. Any other error fails the test, and so does
    /// a refused connection after the first response.
    #[track_caller]
    fn response(&self, path: &str) -> (u16, String) {
        let is_starting = || self.is_running() && !self.has_listened.load(Ordering::Relaxed);
        let response = wait_some(seconds(20), &format!("{} to listen", self.name), || match self.get(path) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && is_starting() => None,
            response => Some(response),
        });
        response.unwrap_or_else(|error| panic!("{} does not answer {path}: {error}\n{}", self.name, self.log_tail()))
    }

    /// Returns the JSON of `/status`, or `None` if the admin server does not respond.
    pub fn try_status(&self) -> Option<Value> {
        let (_, body) = self.get("/status").ok()?;
        serde_json::from_str(&body).ok()
    }

    #[track_caller]
    pub fn status(&self) -> Value {
        let (_, body) = self.response("/status");
        serde_json::from_str(&body).expect("the status in JSON")
    }

    /// Returns the relay's state, or an empty string if the admin server does not respond.
    pub fn state(&self) -> String {
        let status = self.try_status();
        status.and_then(|status| Some(status.get("state")?.as_str()?.to_owned())).unwrap_or_default()
    }

    /// Returns whether the readiness probe succeeds, and its response body.
    #[track_caller]
    pub fn readyz(&self) -> (bool, String) {
        let (code, body) = self.response("/readyz");
        assert!(code == 200 || code == 503, "/readyz answered {code}");
        (code == 200, body)
    }

    #[track_caller]
    pub fn wait_state(&self, state: &str, patience: Duration) {
        let what = format!("the state {state} of {}", self.name);
        wait_for(patience, &what, || {
            let now = self.state();
            assert!(self.is_running(), "{} ended while it was to become {state}\n{}", self.name, self.log_tail());
            now == state
        });
    }

    #[track_caller]
    pub fn wait_streaming(&self) {
        self.wait_state("streaming", seconds(40));
    }

    /// Sums the series of a metric whose labels contain `label`, or all series if `label` is empty. Returns `None` if
    /// no series matches.
    #[track_caller]
    pub fn metric(&self, name: &str, label: &str) -> Option<f64> {
        let (code, body) = self.response("/metrics");
        assert_eq!(code, 200, "/metrics");
        sum(&body, name, label)
    }

    /// Waits until the relay holds the slot, whether or not it may publish yet.
    #[track_caller]
    pub fn wait_leader(&self) {
        wait_for(seconds(40), &format!("{} to take the slot", self.name), || self.is_leader());
    }

    /// Returns whether the relay holds the slot, or false if its admin server does not respond.
    pub fn is_leader(&self) -> bool {
        self.get("/metrics").is_ok_and(|(_, body)| sum(&body, "walpost_leader", "") == Some(1.0))
    }

    /// Waits until Kafka has acknowledged at least this many messages since the relay started. A record that the relay
    /// finds by reading a topic back is not counted, so after a fault use `Kafka::wait_arrived` for an exact number.
    #[track_caller]
    pub fn wait_published(&self, messages: u64, patience: Duration) {
        wait_count(patience, "published messages", messages, || self.published());
    }

    pub fn published(&self) -> u64 {
        self.try_status().and_then(|status| status.get("published")?.as_u64()).unwrap_or(0)
    }

    /// Makes the relay do all work that waits for a timer, and returns when it has. A binary without the test channel
    /// keeps its timers.
    #[track_caller]
    pub fn settle(&self) {
        self.channel().settle();
    }

    /// Keeps the relay from passing a point, such as `checkpoint`, until the result is dropped.
    #[track_caller]
    pub fn hold_at(&self, point: &str) -> HeldPoint {
        self.channel().hold_at(point)
    }

    #[track_caller]
    fn channel(&self) -> &Channel {
        // The channel is opened before the admin server.
        self.response("/livez");
        self.channel.as_ref().expect("only `run` has a test channel")
    }

    /// Returns the current and the peak resident memory in bytes.
    pub fn memory(&self) -> Option<MemoryUsage> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let kib = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name))?;
            line.split_whitespace().nth(1)?.parse::<u64>().ok()
        };
        Some(MemoryUsage { now: kib("VmRSS:")? * 1024, peak: kib("VmHWM:")? * 1024 })
    }

    /// Polls the status until `look` returns a value.
    #[track_caller]
    pub fn wait_status<T>(&self, patience: Duration, what: &str, look: impl Fn(&Value) -> Option<T>) -> T {
        wait_some(patience, what, || look(&self.try_status()?))
    }
}

/// Sums the matching series in a page of Prometheus metrics.
fn sum(page: &str, name: &str, label: &str) -> Option<f64> {
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let (metric, labels) = series.split_once('{').unwrap_or((series, ""));
        (metric == name && labels.contains(label)).then(|| value.parse::<f64>().ok())?
    };
    let values: Vec<f64> = page.lines().filter_map(value).collect();
    (!values.is_empty()).then(|| values.iter().sum())
}

/// The current and the peak resident memory of a process.
#[derive(Clone, Copy, Debug)]
pub struct MemoryUsage {
    pub now: u64,
    pub peak: u64,
}

impl Drop for Walpost {
    fn drop(&mut self) {
        run::print_log_after_failure(&self.name, &self.dir.join("stderr"), 40);
    }
}
