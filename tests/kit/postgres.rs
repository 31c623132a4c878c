//! A real Postgres server for one test: its data directory, port and settings, and the ways to stop it.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::audit::{self, Waivers};
use super::certs::Certificate;
use super::clock::IdleOnlyStopwatch;
use super::programs::postgres_bindir;
use super::proxy::Proxy;
use super::run::{self, Process, free_port, new_dir};
use super::shared;
use super::sql::Sql;
use super::wait::{seconds, wait_count, wait_for};

/// The shutdown mode of Postgres, as in `pg_ctl stop -m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownMode {
    Smart,
    Fast,
    Immediate,
}

/// The configuration of a Postgres server that has not yet been started.
pub struct PostgresBuilder {
    major: u32,
    conf: Vec<String>,
    hba: Vec<String>,
    certificate: Option<Certificate>,
}

impl PostgresBuilder {
    /// Adds a line to `postgresql.conf`. It takes precedence over earlier lines and over the kit's defaults.
    pub fn conf(mut self, line: &str) -> Self {
        self.conf.push(line.to_owned());
        self
    }

    /// Adds a line to `pg_hba.conf`, before the default `trust` lines.
    pub fn hba(mut self, line: &str) -> Self {
        self.hba.push(line.to_owned());
        self
    }

    pub fn tls(mut self, certificate: Certificate) -> Self {
        self.certificate = Some(certificate);
        self
    }

    /// Starts the server, and waits until it accepts connections.
    pub fn start(self) -> Postgres {
        let postgres = self.start_unchecked();
        postgres.wait_ready();
        postgres
    }

    /// Starts the server without waiting. This is for a server that rejects the kit's own connections.
    pub fn start_unchecked(self) -> Postgres {
        let home = new_dir(&format!("postgres-{}", self.major));
        let data = home.join("data");
        copy_template(self.major, &data);
        let port = free_port();
        let mut conf = format!(
            "listen_addresses = '127.0.0.1'\nport = {port}\nunix_socket_directories = '{}'\n{COMMON_SETTINGS}",
            home.display()
        );
        if self.major >= 19 {
            // This is the server's default, which is sufficient from this version on.
            conf += "wal_level = replica\n";
        }
        if self.major >= 16 && std::env::var_os("WALPOST_TEST_STREAM_ALL").is_some() {
            conf += "debug_logical_replication_streaming = immediate\n";
        }
        if let Some(certificate) = &self.certificate {
            write_owned(&data.join("server.crt"), &certificate.chain_pem);
            write_owned(&data.join("server.key"), &certificate.key_pem);
            conf += "ssl = on\n";
        }
        for line in &self.conf {
            conf += &format!("{line}\n");
        }
        append(&data.join("postgresql.conf"), &conf);
        let hba = fs::read_to_string(data.join("pg_hba.conf")).expect("the template's pg_hba.conf");
        fs::write(data.join("pg_hba.conf"), format!("{}\n{hba}", self.hba.join("\n"))).expect("writing pg_hba.conf");
        give_to_server_user(&home);
        let mut postgres = Postgres { major: self.major, port, home, data, process: None, waivers: Default::default() };
        postgres.start_without_waiting();
        postgres
    }
}

/// `fsync` is off, because the machine does not lose power during a test and a killed Postgres loses nothing that it
/// wrote.
pub(super) const COMMON_SETTINGS: &str = "\
wal_level = logical
fsync = off
max_wal_size = 4GB
max_replication_slots = 20
max_wal_senders = 20
shared_buffers = 64MB
log_min_messages = info
log_replication_commands = on
";

/// A Postgres server that belongs to one test, and that the test can stop and restart. Dropping it runs the [`audit`].
pub struct Postgres {
    pub major: u32,
    pub port: u16,
    pub(super) home: PathBuf,
    pub(super) data: PathBuf,
    pub(super) process: Option<Process>,
    pub(super) waivers: Waivers,
}

impl Postgres {
    /// Starts a server of this major version with the kit's default settings.
    pub fn start_major(major: u32) -> Postgres {
        Postgres::builder(major).start()
    }

    pub fn builder(major: u32) -> PostgresBuilder {
        PostgresBuilder { major, conf: Vec::new(), hba: Vec::new(), certificate: None }
    }

    /// Starts or restarts the server, and waits until it accepts connections.
    pub fn start(&mut self) {
        self.start_without_waiting();
        self.wait_ready();
    }

    fn wait_ready(&self) {
        let what = format!("Postgres {} to accept connections", self.major);
        wait_for(seconds(60), &what, || {
            assert!(self.is_running(), "Postgres {} ended while it started", self.major);
            self.answers()
        });
    }

    pub fn start_without_waiting(&mut self) {
        assert!(!self.is_running(), "it is running");
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log_path()).expect("a server log");
        let mut command = as_server_user(&postgres_bindir(self.major).join("postgres"));
        command.arg("-D").arg(&self.data).stdin(Stdio::null()).stdout(log.try_clone().expect("a log")).stderr(log);
        self.process = Some(Process::spawn(&format!("Postgres {}", self.major), &mut command));
    }

    pub fn url(&self, database: &str) -> String {
        self.url_as("postgres", database)
    }

    pub fn url_as(&self, user: &str, database: &str) -> String {
        format!("postgres://{user}@127.0.0.1:{}/{database}", self.port)
    }

    /// The folder of the Unix socket, which also holds the data directory and the log.
    pub fn socket_dir(&self) -> &Path {
        &self.home
    }

    pub fn log_path(&self) -> PathBuf {
        self.home.join("server.log")
    }

    /// The server's log without the lines of the audit.
    pub fn log(&self) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&log).split_inclusive('\n').filter(|line| !line.contains(audit::LOG_PREFIX)).collect()
    }

    /// Opens a new SQL connection to a database.
    pub fn sql(&self, database: &str) -> Sql {
        Sql::connect(&self.url(database))
    }

    pub fn create_database(&self, name: &str) -> Sql {
        // Copying the files is three times as fast as the default of newer versions, which writes them to the WAL.
        let strategy = if self.major >= 15 { "strategy file_copy" } else { "" };
        self.sql("postgres").execute(&format!("create database {name} {strategy}"));
        self.sql(name)
    }

    /// Stops the server as `pg_ctl stop -m` does, and returns the idle time of the shutdown, measured by an
    /// [`IdleOnlyStopwatch`].
    #[track_caller]
    pub fn stop(&mut self, how: ShutdownMode, patience: Duration) -> Duration {
        let asked = IdleOnlyStopwatch::start();
        self.ask_to_stop(how);
        self.process.take().expect("a running Postgres").wait_exit(patience);
        asked.elapsed()
    }

    /// Requests a shutdown, and returns without waiting for it.
    pub fn ask_to_stop(&self, how: ShutdownMode) {
        self.process.as_ref().expect("a running Postgres").signal(match how {
            ShutdownMode::Smart => libc::SIGTERM,
            ShutdownMode::Fast => libc::SIGINT,
            ShutdownMode::Immediate => libc::SIGQUIT,
        });
    }

    pub fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_running)
    }

    /// Returns the pid of the postmaster.
    pub fn pid(&self) -> i32 {
        self.process.as_ref().expect("a running Postgres").pid()
    }

    /// Returns whether the server accepts connections.
    pub fn answers(&self) -> bool {
        Sql::try_connect(&self.url("postgres")).is_ok()
    }

    /// Sends SIGKILL to every process of the server, so that nothing is flushed and no client is notified. A surviving
    /// backend would hold the shared memory and prevent the next start.
    pub fn kill9(&mut self) {
        let process = self.process.take().expect("a running Postgres");
        // The postmaster is frozen first, because it would otherwise start new children.
        process.signal(libc::SIGSTOP);
        let children = children_of(process.pid());
        process.signal(libc::SIGKILL);
        for &child in &children {
            // SAFETY: a plain system call; each was a child of the postmaster a moment ago.
            unsafe { libc::kill(child, libc::SIGKILL) };
        }
        drop(process);
        wait_for(seconds(10), "all processes of the server to exit", || !children.iter().any(|&child| is_alive(child)));
        let _ = fs::remove_file(self.data.join("postmaster.pid"));
    }

    /// Freezes every process of the server with SIGSTOP. Connections stay open, but the server does not respond.
    pub fn pause(&self) {
        self.signal_all(libc::SIGSTOP);
    }

    pub fn resume(&self) {
        self.signal_all(libc::SIGCONT);
    }

    fn signal_all(&self, signal: i32) {
        let process = self.process.as_ref().expect("a running Postgres");
        process.signal(signal);
        for child in children_of(process.pid()) {
            // SAFETY: a plain system call on a child of a living postmaster.
            unsafe { libc::kill(child, signal) };
        }
    }

    /// Returns the pid of the walsender that serves a slot.
    pub fn walsender(&self, slot: &str) -> Option<i32> {
        self.sql("postgres").optional(&active_pid(slot))?.parse().ok()
    }

    /// Like [`Self::walsender`], but also returns `None` if the server does not respond.
    pub fn try_walsender(&self, slot: &str) -> Option<i32> {
        let rows = Sql::try_connect(&self.url("postgres")).ok()?.try_rows(&active_pid(slot)).ok()?;
        rows.first()?.first()?.as_ref()?.parse().ok()
    }

    /// Waits until the relay has sent status updates over a span of `duration`, and fails if its walsender changes
    /// meanwhile. A duration above `wal_sender_timeout` shows that the relay keeps its session alive.
    #[track_caller]
    pub fn wait_feedback(&self, slot: &str, duration: Duration) {
        let (sql, pid) = (self.sql("postgres"), self.walsender(slot).expect("a walsender"));
        let since = sql.value("select now()");
        let span = format!(
            "select greatest(0, extract(epoch from reply_time - '{since}'))::int from pg_stat_replication where pid = {pid}"
        );
        wait_count(seconds(30), "seconds of status updates", duration.as_secs(), || {
            sql.optional(&span).expect("the replication connection stays open").parse().expect("a number")
        });
    }

    /// Sends a signal to the walsender that serves a slot.
    #[track_caller]
    pub fn signal_walsender(&self, slot: &str, signal: i32) {
        let pid = self.walsender(slot).expect("a walsender");
        // SAFETY: a plain system call on a process that served the slot a moment ago.
        unsafe { libc::kill(pid, signal) };
    }

    /// Returns a connection string that reaches the database through `proxy`.
    pub fn url_by(&self, proxy: &Proxy, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", proxy.port)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        if has_failed {
            eprintln!("{}", run::last_lines(&format!("Postgres {}", self.major), &self.log(), 25));
        }
        // An immediate shutdown also ends the server's children and releases its shared memory.
        if let Some(process) = &self.process {
            process.signal_group(libc::SIGCONT);
            process.signal(libc::SIGQUIT);
            let deadline = Instant::now() + seconds(5);
            while process.is_running() && Instant::now() < deadline {
                super::wait::pace(Instant::now() + Duration::from_millis(10));
            }
        }
        self.process = None;
        let cleaned = self.cleaned_rows();
        let _ = fs::remove_dir_all(&self.home);
        if !has_failed {
            audit::assert_published(&cleaned);
            super::kafka::leftovers::delete_released();
        }
    }
}

fn active_pid(slot: &str) -> String {
    format!("select active_pid from pg_replication_slots where slot_name = '{slot}'")
}

pub fn children_of(parent: i32) -> Vec<i32> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap_or_default();
    children.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// A zombie process counts as dead, because it is only waiting to be reaped.
fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.trim_start().starts_with(['Z', 'X']))
}

/// `initdb` takes a second or two and copying its result is much faster, so each run has one template per major
/// version.
fn copy_template(major: u32, to: &Path) {
    // Programs with and without the audit share a run, so they must not share a template.
    let is_audited = audit::is_enabled();
    let template = shared::once_per_run(&format!("postgres-{major}-{is_audited}"), |home| {
        give_to_server_user(home);
        let mut initdb = as_server_user(&postgres_bindir(major).join("initdb"));
        initdb.arg("-D").arg(home.join("data"));
        checked(initdb.args([
            "-U",
            "postgres",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--locale=C",
            "--no-instructions",
            "--no-sync",
        ]));
        if is_audited {
            audit::install(major, &home.join("data"));
        }
    });
    // Most of the first WAL segment is zeros.
    checked(Command::new("cp").args(["-a", "--sparse=always"]).arg(template.join("data")).arg(to));
}

/// Postgres refuses to run as root. If the tests run as root, the servers run as `postgres` or as `nobody`.
static SERVER_USER: LazyLock<Option<(u32, u32)>> = LazyLock::new(|| {
    // SAFETY: geteuid cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        return None;
    }
    let passwd = fs::read_to_string("/etc/passwd").expect("/etc/passwd");
    ["postgres", "nobody"].iter().find_map(|user| {
        let line = passwd.lines().find(|line| line.starts_with(&format!("{user}:")))?;
        let mut fields = line.split(':').skip(2);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    })
});

pub(super) fn as_server_user(program: &Path) -> Command {
    use std::os::unix::process::CommandExt;
    let mut command = Command::new(program);
    if let Some((uid, gid)) = *SERVER_USER {
        command.uid(uid).gid(gid);
    }
    // Tests match the server's English messages, and the server's user may have no access to the tests' directory.
    command.env_clear().env("LC_ALL", "C").env("PATH", std::env::var_os("PATH").unwrap_or_default()).current_dir("/");
    // Otherwise, glibc returns the planner's memory to the kernel after each statement.
    command.env("MALLOC_TOP_PAD_", "8388608");
    command
}

pub(super) fn give_to_server_user(path: &Path) {
    if let Some((uid, gid)) = *SERVER_USER {
        checked(Command::new("chown").arg("-R").arg(format!("{uid}:{gid}")).arg(path));
    }
}

/// Writes a file that only the server's user can read, as Postgres requires for a private key.
fn write_owned(path: &Path, text: &str) {
    fs::write(path, text).expect("a file in the data directory");
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("permissions");
    if let Some((uid, gid)) = *SERVER_USER {
        chown(path, Some(uid), Some(gid)).expect("root may give files away");
    }
}

pub(super) fn append(path: &Path, text: &str) {
    let mut file = fs::OpenOptions::new().append(true).open(path).expect("the template's postgresql.conf");
    file.write_all(text.as_bytes()).expect("writing postgresql.conf");
}

#[track_caller]
pub(super) fn checked(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}

/// Whether anything listens on a loopback port.
pub fn listening(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}
