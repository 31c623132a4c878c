//! Runs a disposable container that has an in-memory overlay of this machine's file system, its own namespaces, and
//! systemd as PID 1. Tests can install packages and start services in it without changing the host.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use super::output;

/// This script starts the container in the empty directory `$1`, and prints the process ID of its systemd when that is
/// running. It stops the container when its standard input closes, which happens however the test ends.
const KEEPER: &str = r#"
set -eu
copy=$1
group=$(findmnt --noheadings --output TARGET --types cgroup2 | head -n 1)/walpost-test-$$
mkdir "$group"
(
  echo "$BASHPID" >"$group/cgroup.procs"
  exec unshare --mount --pid --fork --cgroup --ipc --uts --net --kill-child bash -c "$2" boot "$copy" </dev/null >"$copy.log" 2>&1
) &
outside=$!
end() {
  kill -KILL "$outside" || true
  for _ in {1..50}; do
    find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break
    sleep 0.1
  done
}
trap end EXIT
first=''
state=''
until [[ $state == running || $state == degraded ]]; do
  # Without the necessary privileges the container exits immediately. On a busy machine it starts slowly.
  kill -0 "$outside"
  ((SECONDS < 600))
  sleep 0.1
  first=$(pgrep -P "$outside" || true)
  state=$([[ -z $first ]] || nsenter --target "$first" --all systemctl is-system-running 2>/dev/null || true)
done
echo "$first"
read -r _ || true
"#;

/// This script mounts the container's file system in `$1` and starts systemd.
const BOOT: &str = r#"
set -eu
mount --make-rprivate /
mount -t tmpfs copy "$1"
mkdir "$1/written" "$1/work" "$1/root"
mount -t overlay copy -o "lowerdir=/,upperdir=$1/written,workdir=$1/work" "$1/root"
cd "$1/root"
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
# The container gets neither the host's console, which can block systemd, nor the files of other tests in /dev/shm.
mount -t tmpfs -o mode=755 dev dev
cp --archive /dev/{full,null,random,tty,urandom,zero} dev
mkdir dev/pts
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
mount -t tmpfs -o mode=755 run run
mount -t tmpfs tmp tmp
# Disable the host's services, and remove the policy that would keep new services from starting.
rm -rf etc/systemd/system/*.wants lib/systemd/system/{sysinit,timers}.target.wants usr/sbin/policy-rc.d
: >etc/fstab
mkdir -p old
pivot_root . old
umount --lazy /old
# systemd passes credentials to a service through mount propagation.
mount --make-rshared /
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin "$(command -v /lib/systemd/systemd)" --unit=basic.target
"#;

/// A disposable Linux container that runs systemd on an overlay of the host's file system. The test of the Debian
/// package installs into it.
pub struct SystemdContainer {
    keeper: Child,
    first: String,
}

impl SystemdContainer {
    /// Starts the container. Returns `None` if this machine does not permit that.
    pub fn boot(folder: &Path) -> Option<SystemdContainer> {
        let place = folder.join("copy");
        std::fs::create_dir(&place).expect("a folder");
        let mut keeper = Command::new("bash");
        keeper.args(["-c", KEEPER, "keeper"]).arg(&place).arg(BOOT);
        let mut keeper =
            keeper.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("bash");
        let mut first = String::new();
        BufReader::new(keeper.stdout.take().expect("its output")).read_line(&mut first).expect("text");
        let container = SystemdContainer { keeper, first: first.trim().to_owned() };
        (!container.first.is_empty()).then_some(container)
    }

    /// Runs a bash script in the container.
    pub fn run(&self, script: &str) -> Output {
        let inside = ["--target", &self.first, "--all", "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"];
        output(Command::new("nsenter").args(inside).args(["bash", "-euc", script]))
    }

    /// Describes what the container's processes are waiting for, and returns the end of its journal.
    pub fn diagnosis(&self) -> String {
        let script = "set +e; ps -eo pid,stat,time,wchan:30,args; cat /proc/1/stack; journalctl --no-pager --lines 25";
        String::from_utf8_lossy(&self.run(script).stdout).into_owned()
    }

    /// Writes a file in the container.
    pub fn write(&self, path: &str, bytes: &[u8]) {
        let inside = ["--target", &self.first, "--all", "tee", path];
        let mut tee =
            Command::new("nsenter").args(inside).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("nsenter");
        tee.stdin.take().expect("its input").write_all(bytes).expect("a reader");
        assert!(tee.wait().expect("its end").success(), "{path}");
    }
}

impl Drop for SystemdContainer {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}
