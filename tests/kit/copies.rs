//! Copies of a server's data directory: standbys, backups, and disk snapshots.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::postgres::{Postgres, ShutdownMode, append, checked, give_to_server_user};
use super::run::{free_port, new_dir};
use super::wait::seconds;

/// Files that belong to the running server and not to its data.
const NOT_COPIED: [&str; 2] = ["postmaster.pid", "postmaster.opts"];

impl Postgres {
    /// Copies the server to a new port, which restarts the original. Like a backup, the copy has no slots. If `standby`
    /// is set, the copy replicates from the original until it is promoted. Otherwise, it is a primary with the same
    /// system identifier.
    pub fn copy(&mut self, standby: bool, conf: &[&str]) -> Postgres {
        let kept = self.keep_disk();
        self.start();
        let mut copy = self.of_disk(&kept);
        copy.drop_slots();
        if standby {
            copy.follow(self);
        }
        conf.iter().for_each(|line| copy.conf(line));
        give_to_server_user(&copy.home);
        copy.start();
        copy
    }

    /// Makes this server a standby of `primary` at its next start.
    pub fn follow(&self, primary: &Postgres) {
        self.conf(&format!("primary_conninfo = 'host=127.0.0.1 port={} user=postgres dbname=postgres'", primary.port));
        fs::write(self.data.join("standby.signal"), "").expect("a file in the data directory");
        give_to_server_user(&self.home);
    }

    /// Stops the server cleanly, and takes a snapshot of its data directory.
    pub fn keep_disk(&mut self) -> PathBuf {
        if self.is_running() {
            self.stop(ShutdownMode::Fast, seconds(30));
        }
        let kept = self.home.join(format!("kept-{}", super::run::unique()));
        copy_tree(&self.data, &kept);
        kept
    }

    /// Takes a snapshot of the data directory while the server is frozen, as a volume snapshot does.
    pub fn snapshot_disk(&self) -> PathBuf {
        let kept = self.home.join(format!("kept-{}", super::run::unique()));
        self.pause();
        copy_tree(&self.data, &kept);
        self.resume();
        for name in NOT_COPIED {
            fs::remove_file(kept.join(name)).expect("a file of the running server");
        }
        kept
    }

    /// Restores the data directory of a stopped server from a snapshot.
    pub fn put_back(&mut self, kept: &Path) {
        assert!(!self.is_running(), "it is running");
        fs::remove_dir_all(&self.data).expect("a data directory");
        copy_tree(kept, &self.data);
    }

    /// Creates another server on a new port from a snapshot of this one, without starting it.
    pub fn of_disk(&self, kept: &Path) -> Postgres {
        // After a failover, a relay searches the topics of other tests for phantoms, too.
        super::kafka::leftovers::keep_all_topics();
        let home = new_dir(&format!("postgres-{}", self.major));
        let (data, port) = (home.join("data"), free_port());
        copy_tree(kept, &data);
        let copy = Postgres { major: self.major, port, home, data, process: None, waivers: Default::default() };
        copy.conf(&format!("port = {port}\nunix_socket_directories = '{}'", copy.home.display()));
        give_to_server_user(&copy.home);
        copy
    }

    /// Appends a line to `postgresql.conf`, which takes effect at the next start.
    pub fn conf(&self, line: &str) {
        append(&self.data.join("postgresql.conf"), &format!("{line}\n"));
    }

    pub fn drop_slots(&self) {
        for slot in fs::read_dir(self.data.join("pg_replslot")).expect("slots").flatten() {
            fs::remove_dir_all(slot.path()).expect("a slot that can be removed");
        }
    }

    /// The directory in which a server with [`ARCHIVING`] archives its WAL.
    pub fn archive(&self) -> PathBuf {
        self.home.join("archive")
    }

    /// Takes an online backup with the server's low-level backup functions.
    pub fn base_backup(&self) -> PathBuf {
        let sql = self.sql("postgres");
        let (start, stop) = match self.major {
            14 => ("select pg_start_backup('test', true, false)", "select labelfile from pg_stop_backup(false)"),
            _ => ("select pg_backup_start('test', true)", "select labelfile from pg_backup_stop()"),
        };
        sql.value(start);
        let backup = self.home.join(format!("backup-{}", super::run::unique()));
        // Files may vanish meanwhile; replaying the WAL makes up for that.
        Command::new("cp").arg("-a").arg(&self.data).arg(&backup).output().expect("cp");
        let label = sql.value(stop);
        for name in NOT_COPIED {
            let _ = fs::remove_file(backup.join(name));
        }
        fs::write(backup.join("backup_label"), label).expect("a file in the backup");
        backup
    }

    /// Creates another server by point-in-time recovery from a backup and this server's WAL archive. The new server is
    /// promoted at `restore_point`.
    pub fn restore(&self, backup: &Path, restore_point: &str, slots_too: bool) -> Postgres {
        let mut restored = self.of_disk(backup);
        if !slots_too {
            restored.drop_slots();
        }
        restored.conf(&format!("restore_command = 'cp {}/%f %p'", self.archive().display()));
        restored.conf(&format!("recovery_target_name = '{restore_point}'\nrecovery_target_action = 'promote'"));
        restored.conf("archive_mode = off");
        fs::write(restored.data.join("recovery.signal"), "").expect("a file in the data directory");
        give_to_server_user(&restored.home);
        restored.start();
        super::wait::wait_for(seconds(30), "the end of the recovery", || {
            restored.sql("postgres").is_true("select not pg_is_in_recovery()")
        });
        restored
    }
}

/// Settings that make a server archive its WAL in [`Postgres::archive`].
pub const ARCHIVING: [&str; 2] =
    ["archive_mode = on", "archive_command = 'mkdir -p ../archive && cp %p ../archive/%f'"];

fn copy_tree(from: &Path, to: &Path) {
    checked(Command::new("cp").arg("-a").arg(from).arg(to));
}
