//! A program that runs beside the demo and must never outlive it: stopped when its guard is dropped, also on a failure or
//! a signal, and by the kernel where the demo itself is killed.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::screen::Screen;
use crate::commands::{CommandError, CommandResult, exit};

/// For a start or an orderly end. Generous: a cold disk and a busy machine are slow.
const WAIT_AT_MOST: Duration = Duration::from_secs(90);
const REPORT_EVERY: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// How long a program that was asked to end is waited for before it is killed.
const END_WITHIN: Duration = Duration::from_secs(10);
/// How much of a log is shown when its program fails.
const TAIL_LINES: usize = 15;

/// Such as `libc::SIGTERM`.
pub type Signal = libc::c_int;

/// A running program. Dropped, it is stopped and waited for.
pub struct Child {
    /// For messages.
    name: String,
    process: process::Child,
    log: PathBuf,
    stop: Signal,
}

impl Child {
    /// Starts `command` with all its output in the file `log`; `stop` is the signal that ends it.
    ///
    /// The parent-death signal is tied to the *thread* that starts a program: call this on one that lasts as long as
    /// the demo, not on one of a pool.
    pub fn spawn(name: &str, mut command: Command, log: PathBuf, stop: Signal) -> io::Result<Child> {
        let output = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        // Ctrl-C on a terminal goes to a whole group of processes; this one is to be stopped by us, in order.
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

    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// How it ended, if it has.
    fn ended(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok().flatten()
    }

    /// An error that quotes the end of its log.
    pub fn failure(&self, what: &str) -> CommandError {
        CommandError::new(exit::FOUND, format!("{} {what}; its log ends with:\n{}", self.name, tail(&self.log)), "")
    }

    /// Fails if it is no longer running.
    pub fn check(&mut self) -> CommandResult {
        self.ended().map_or(Ok(()), |status| Err(self.failure(&format!("exited ({status})"))))
    }

    /// Waits until it exits with 0.
    pub async fn wait_success(&mut self) -> CommandResult {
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

    /// Waits until `not_ready` has no more reason to give, and shows that reason meanwhile.
    pub async fn wait_ready(&mut self, screen: &Screen, not_ready: impl AsyncFn() -> Option<String>) -> CommandResult {
        let (started, mut reported) = (Instant::now(), Instant::now());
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

    pub fn signal(&mut self, signal: Signal) {
        // A process that has been waited for is gone, and its number may be somebody else's.
        if self.ended().is_none()
            && let Ok(pid) = libc::pid_t::try_from(self.process.id())
        {
            // SAFETY: no memory is involved.
            unsafe { libc::kill(pid, signal) };
        }
    }

    /// Kills it without asking, and waits until it is gone.
    pub fn kill(&mut self) {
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

/// The last lines of the file, each indented.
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

/// A command without the variables that begin with `prefixes`: the user set those for their own servers and relay.
pub fn command(program: &Path, prefixes: &[&str]) -> Command {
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
    fn a_dropped_child_is_gone_and_its_output_was_kept() {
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
