//! The resources of one test process: its folder, its ports, and the janitor that stops every server and removes every
//! file when the process ends, however it ends.
//!
//! The janitor is a shell in its own session that reads from a pipe. The kernel closes the pipe when this process is
//! gone, even after SIGKILL. The janitor then kills the process groups that were named to it and removes the folder. A
//! parent-death signal would not do, because it fires when the *thread* that started the child ends.

use std::fs;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::net::TcpSocket;

use super::shared;
use super::wait::wait_some;

/// Returns the directory of this run. It is accessible to all users, because under root, Postgres runs as another user.
pub fn dir() -> &'static Path {
    &TEST_PROCESS.dir
}

/// Creates a new directory inside the run's directory.
pub fn new_dir(name: &str) -> PathBuf {
    let dir = dir().join(format!("{name}-{}", unique()));
    fs::create_dir(&dir).expect("a new folder in the run's folder");
    dir
}

/// A number that no other call in this run returns. The numbers of one process ascend.
pub fn unique() -> u32 {
    const PER_PROCESS: u32 = 1_000_000;
    // The numbers are long, so that no other number in the name of a topic equals one.
    const FIRST: u32 = 100_000_001;
    static NEXT: LazyLock<AtomicU32> =
        LazyLock::new(|| AtomicU32::new(FIRST + shared::next("processes") * PER_PROCESS));
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    super::kafka::leftovers::claim(number);
    number
}

/// Returns a free loopback port that no other test of this run gets. It is below the kernel's ephemeral port range, so
/// it stays free while a server restarts.
pub fn free_port() -> u16 {
    (0..1000)
        .map(|_| 20_000 + (shared::next_port_index() % 10_000) as u16)
        .find(|&port| is_free(port))
        .expect("a free port on loopback")
}

/// The socket must not listen. A child that another thread forks holds a copy of it until its `exec`, and a listening
/// copy would keep the port in use.
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a reusable address");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

/// The temporary directory of this test process, and the janitor: a shell that kills the remaining servers and removes
/// the directory when the process exits.
struct TempDirAndJanitor {
    dir: PathBuf,
    janitor: Mutex<ChildStdin>,
    /// This child is never waited for, because it outlives this process.
    _janitor_process: Child,
}

static TEST_PROCESS: LazyLock<TempDirAndJanitor> = LazyLock::new(|| {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_millis();
    let dir = std::env::temp_dir().join(format!("walpost-test-{}-{now}", std::process::id()));
    fs::create_dir_all(&dir).expect("a folder for the run");
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).expect("a folder that everybody may enter");
    let script = r#"
        groups=" "
        while read -r word; do
            case $word in
                /*) dir=$word;;
                -*) groups="${groups%% ${word#-} *} ${groups#* ${word#-} }";;
                *) groups="$groups$word ";;
            esac
        done
        for group in $groups; do kill -CONT "-$group"; kill -KILL "-$group"; done 2>/dev/null
        for i in 1 2 3 4 5 6 7 8 9 10; do rm -rf "$dir" 2>/dev/null && break; sleep 0.5; done
    "#;
    let mut janitor = own_session(Command::new("sh").arg("-c").arg(script).arg("walpost-test-janitor"))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("a shell for the janitor");
    let mut pipe = janitor.stdin.take().expect("the janitor's pipe");
    writeln!(pipe, "{}", dir.display()).expect("a living janitor");
    TempDirAndJanitor { dir, janitor: Mutex::new(pipe), _janitor_process: janitor }
});

/// Registers a process group for the janitor to kill. A leading minus unregisters a group that has exited, because its
/// id may be reused.
fn tell_janitor(word: &str) {
    let mut janitor = TEST_PROCESS.janitor.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    writeln!(janitor, "{word}").expect("a living janitor");
}

/// Runs the command in a new session, so that a signal to the tests' process group, such as Ctrl-C, does not reach it.
pub(super) fn own_session(command: &mut Command) -> &mut Command {
    // SAFETY: setsid is async-signal-safe and touches nothing of ours.
    unsafe {
        command.pre_exec(|| {
            libc::setsid();
            Ok(())
        })
    }
}

/// A child process that a test has started in its own process group. It is killed when this value is dropped, or by the
/// janitor if the test process dies.
pub struct Process {
    child: Mutex<Child>,
    pid: i32,
    name: String,
}

impl Process {
    pub fn spawn(name: &str, command: &mut Command) -> Process {
        let _ = &TEST_PROCESS.dir;
        command.process_group(0);
        let child = command.spawn().unwrap_or_else(|error| panic!("{name} could not be started: {error}"));
        let pid = child.id() as i32;
        tell_janitor(&pid.to_string());
        Process { child: Mutex::new(child), pid, name: name.to_owned() }
    }

    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Keeps the process running until the end of the test run, so that other tests can use it.
    pub fn share(self) {
        shared::kill_at_end(self.pid);
        tell_janitor(&format!("-{}", self.pid));
        std::mem::forget(self);
    }

    /// Returns the exit code once the process has exited. As in a shell, a signal gives 128 plus the signal's number.
    pub fn exit_code(&self) -> Option<i32> {
        let mut child = self.child.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let status = child.try_wait().expect("a child that can be waited for")?;
        Some(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
    }

    pub fn is_running(&self) -> bool {
        self.exit_code().is_none()
    }

    /// Sends a signal to only this process.
    pub fn signal(&self, signal: i32) {
        self.kill(self.pid, signal);
    }

    /// Sends a signal to the whole process group.
    pub fn signal_group(&self, signal: i32) {
        self.kill(-self.pid, signal);
    }

    fn kill(&self, target: i32, signal: i32) {
        if self.is_running() {
            // SAFETY: this is a plain system call, and the child has not been reaped, so its pid has not been reused.
            unsafe { libc::kill(target, signal) };
        }
    }

    pub fn wait_exit(&self, patience: Duration) -> i32 {
        let what = format!("the end of {}", self.name);
        wait_some(patience, &what, || self.exit_code())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() {
            self.signal_group(libc::SIGKILL);
            self.wait_exit(Duration::from_secs(10));
        }
        tell_janitor(&format!("-{}", self.pid));
    }
}

/// The last lines of a log, for the output of a failed test.
pub fn log_tail(title: &str, path: &Path, lines: usize) -> String {
    let text = fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    last_lines(title, &text, lines)
}

pub(super) fn last_lines(title: &str, text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    let from = all.len().saturating_sub(lines);
    format!("--- {title} ({} of {} lines)\n{}\n", all.len() - from, all.len(), all[from..].join("\n"))
}

/// Prints the last lines of a log if the current test has failed. This is meant to be called from `Drop`.
pub fn print_log_after_failure(title: &str, path: &Path, lines: usize) {
    if std::thread::panicking() {
        eprintln!("{}", log_tail(title, path, lines));
    }
}
