//! The counters, templates and servers that all tests of one run share.
//!
//! `cargo nextest` runs each test in its own process and `cargo test` runs them as threads, so this state is kept in
//! files under a lock. A shell waits for the end of the test runner, and then stops the servers and removes the files.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use super::programs::target_dir;
use super::run::own_session;

/// `$1` is the test runner's pid and `$2` is the folder.
const CLEAN_UP: &str = r#"
    while kill -0 "$1"; do sleep 0.5; done
    for group in $(cat "$2/servers"); do kill -KILL "-$group"; done
    for attempt in 1 2 3 4 5 6 7 8 9 10; do rm -rf "$2" && break; sleep 0.5; done
"#;

static DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    let runner = runner();
    // The start time distinguishes this run from an earlier one whose runner had the same pid.
    let started = stat_field(runner, START_TIME).expect("a running test runner");
    let dir = std::env::temp_dir().join(format!("walpost-tests-{runner}-{started}"));
    if fs::create_dir(&dir).is_ok() {
        let mut shell = Command::new("sh");
        shell.args(["-c", CLEAN_UP, "walpost-test-clean-up", &runner.to_string()]).arg(&dir);
        shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // The shell outlives this process, so nothing waits for it.
        drop(own_session(&mut shell).spawn().expect("a shell"));
    }
    // Under root, Postgres runs as another user.
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).expect("a folder for the run");
    dir
});

/// Fields of `/proc/PID/stat`, counted from the one after the name.
const PARENT: usize = 1;
const START_TIME: usize = 19;

fn stat_field(pid: u64, index: usize) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(index)?.parse().ok()
}

/// Returns the pid of the test runner, which lives as long as the run.
fn runner() -> u64 {
    let own = u64::from(std::process::id());
    let is_nextest =
        |pid: &u64| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "cargo-nextest");
    std::iter::successors(Some(own), |pid| stat_field(*pid, PARENT)).find(is_nextest).unwrap_or(own)
}

/// Waits for the exclusive lock on `path`, which is held until the file is dropped.
pub fn lock(path: &Path) -> File {
    let file = File::create(path.with_extension("lock")).expect("a lock file");
    // SAFETY: a system call on a descriptor that is open.
    assert_eq!(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX) }, 0, "locking {}", path.display());
    file
}

/// The next value of a counter that begins at 0 in each run.
pub fn next(counter: &str) -> u32 {
    let path = DIR.join(counter);
    let _lock = lock(&path);
    let value = fs::read_to_string(&path).map_or(0, |text| text.parse().expect("a number"));
    fs::write(&path, (value + 1).to_string()).expect("a writable counter");
    value
}

/// The next index into the range of ports. Two runs at the same time begin at different places.
pub fn next_port_index() -> u64 {
    static FIRST: LazyLock<u64> = LazyLock::new(|| runner() * 97);
    *FIRST + u64::from(next("ports"))
}

/// A folder that `fill` fills once in each run. Other tests that need it wait meanwhile.
pub fn once_per_run(name: &str, fill: impl FnOnce(&Path)) -> PathBuf {
    once_in(&DIR, name, fill)
}

/// Returns whether [`once_per_run`] has filled this folder.
pub fn has_run(name: &str) -> bool {
    path(name).with_extension("complete").exists()
}

/// The path of a file that all tests of the run share.
pub fn path(name: &str) -> PathBuf {
    DIR.join(name)
}

/// A folder in the target directory that `fill` fills once, and that later runs use too.
pub fn cached(name: &str, fill: impl FnOnce(&Path)) -> PathBuf {
    let parent = target_dir().join("tmp");
    fs::create_dir_all(&parent).expect("a writable target directory");
    once_in(&parent, name, fill)
}

fn once_in(parent: &Path, name: &str, fill: impl FnOnce(&Path)) -> PathBuf {
    let dir = parent.join(name);
    let (_lock, complete) = (lock(&dir), dir.with_extension("complete"));
    if !complete.exists() {
        // An earlier attempt may have failed halfway.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).expect("a new folder");
        fill(&dir);
        fs::write(complete, "").expect("a writable folder");
    }
    dir
}

/// Registers a process group to be killed at the end of the run.
pub fn kill_at_end(group: i32) {
    let mut servers = File::options().create(true).append(true).open(DIR.join("servers")).expect("a writable list");
    servers.write_all(format!("{group}\n").as_bytes()).expect("a writable list");
}
