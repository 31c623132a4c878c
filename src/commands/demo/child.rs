//! Manages the child processes of the demo, which must never outlive it. A process is stopped when its [`Child`] is
//! dropped, or by the kernel if the demo itself is killed.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::screen::Screen;
use crate::failure::{Failure, FailureKind, Fallible};

/// The timeout for starting or stopping a program. It is generous, to allow for a cold disk and a busy machine.
const WAIT_AT_MOST: Duration = Duration::from_secs(90);
const REPORT_EVERY: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// The time that a program has to exit after its stop signal, before it is killed.
const END_WITHIN: Duration = Duration::from_secs(10);
/// The number of log lines that are shown when a program fails.
const TAIL_LINES: usize = 15;

/// A signal number, such as `libc::SIGTERM`.
pub(crate) type Signal = libc::c_int;

/// A running program. Dropping this value stops the program and waits for it to exit.
pub(crate) struct Child {
    /// The name of the program in messages.
    name: String,
    process: process::Child,
    log: PathBuf,
    stop: Signal,
}

impl Child {
    /// Starts `command` with its output redirected to the file `log`. `stop` is the signal that stops it.
    ///
    /// The parent-death signal is tied to the *thread* that starts a program, so call this function on a thread that
    /// lives as long as the demo, and not on a pool thread.
    pub(crate) fn spawn(name: &str, mut command: Command, log: PathBuf, stop: Signal) -> io::Result<Child> {
        let output = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        // Ctrl-C signals the whole process group. A separate group lets the demo stop its programs in the right order.
        command.process_group(0);
        #[cfg(target_os = "linux")]
        // SAFETY: between fork and exec only async-signal-safe calls are allowed; prctl is a bare system call.
        unsafe {
            command.pre_exec(move || match libc::prctl(libc::PR_SET_PDEATHSIG, stop) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            });
        }
        Ok(Child { name: name.to_owned(), process: command.spawn()?, log, stop })
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns the exit status if the program has exited.
    fn ended(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok().flatten()
    }

    /// Returns an error that quotes the end of the program's log.
    pub(crate) fn failure(&self, what: &str) -> Failure {
        Failure::new(
            FailureKind::CheckFailed,
            format!("{} {what}; its log ends with:\n{}", self.name, tail(&self.log)),
            "",
        )
    }

    /// Fails if the program is no longer running.
    pub(crate) fn check(&mut self) -> Fallible {
        self.ended().map_or(Ok(()), |status| Err(self.failure(&format!("exited ({status})"))))
    }

    /// Waits until the program exits, and fails unless its exit code is 0.
    pub(crate) async fn wait_success(&mut self) -> Fallible {
        let started = Instant::now();
        while started.elapsed() < WAIT_AT_MOST {
            match self.ended() {
                Some(status) if status.success() => return Ok(()),
                Some(_) => return self.check(),
                None => tokio::time::sleep(POLL_EVERY).await,
            }
        }
        Err(self.failure(&format!("did not exit within {WAIT_AT_MOST:?}")))
    }

    /// Waits until `not_ready` returns `None`, and periodically prints the reason that it returns until then.
    pub(crate) async fn wait_ready(
        &mut self,
        screen: &Screen,
        not_ready: impl AsyncFn() -> Option<String>,
    ) -> Fallible {
        let started = Instant::now();
        let mut reported = Instant::now();
        while let Some(reason) = not_ready().await {
            self.check()?;
            if started.elapsed() >= WAIT_AT_MOST {
                return Err(self.failure(&format!("was not ready within {WAIT_AT_MOST:?}: {reason}")));
            }
            if reported.elapsed() >= REPORT_EVERY {
                screen.step(&format!("{}: {reason}", self.name))?;
                reported = Instant::now();
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        self.check()
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        // After a process has been reaped, its id may belong to another process.
        if self.ended().is_none()
            && let Ok(pid) = libc::pid_t::try_from(self.process.id())
        {
            // SAFETY: kill takes no pointers.
            unsafe { libc::kill(pid, signal) };
        }
    }

    /// Kills the program, and waits until it has exited.
    pub(crate) fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.signal(self.stop);
        let deadline = Instant::now() + END_WITHIN;
        while self.ended().is_none() {
            if Instant::now() >= deadline {
                return self.kill();
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Returns the last lines of the file, indented.
fn tail(log: &Path) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};
    const TAIL_BYTES: u64 = 64 << 10;
    let mut bytes = Vec::new();
    let _ = std::fs::File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        file.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = lines.get(lines.len().saturating_sub(TAIL_LINES)..).unwrap_or_default();
    match last {
        [] => "  (it is empty)".to_owned(),
        last => last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"),
    }
}

/// Returns a command without the variables that begin with `prefixes`, which the user has set for other servers.
pub(crate) fn command(program: &Path, prefixes: &[&str]) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_child_ends_it_and_keeps_its_output() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let mut command = Command::new("sh");
        command.args(["-c", "echo started; exec sleep 600"]);
        let child = Child::spawn("sh", command, log.clone(), libc::SIGTERM).unwrap();
        let pid = child.id();
        let deadline = Instant::now() + Duration::from_secs(20);
        while !tail(&log).contains("started") {
            assert!(Instant::now() < deadline, "the child said nothing");
            thread::sleep(Duration::from_millis(5)); // between two looks
        }
        drop(child);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn the_tail_of_a_long_log_is_its_last_lines() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        std::fs::write(&log, (0..10_000).map(|n| format!("line {n}\n")).collect::<String>()).unwrap();
        let tail = tail(&log);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 9999"));
        assert_eq!(super::tail(&folder.path().join("none")), "  (it is empty)");
    }
}
