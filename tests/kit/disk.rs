//! A small tmpfs for tests of a full disk. It requires the privilege to mount file systems.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::run::new_dir;
use super::skip::skip;

/// A small tmpfs mount that a test can fill up to simulate a full disk.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Returns `None` if this machine does not allow mounting, in which case the test is skipped.
    pub fn new(size: &str) -> Option<SmallDisk> {
        let path = new_dir("disk");
        if mount(&["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"], &path) {
            return Some(SmallDisk { path });
        }
        skip("a full disk needs a tmpfs, and mounting one needs CAP_SYS_ADMIN");
        None
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Enlarges the file system and keeps its contents.
    pub fn grow(&self, size: &str) {
        assert!(mount(&["-o", &format!("remount,size={size}")], &self.path), "the disk cannot be made larger");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy, because a process that is about to exit may still have a file open.
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}

fn mount(arguments: &[&str], path: &Path) -> bool {
    Command::new("mount").args(arguments).arg(path).output().is_ok_and(|output| output.status.success())
}
