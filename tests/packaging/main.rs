//! Tests each way to install walpost: the contents of the packages, their installation and removal, the systemd unit
//! and the Helm chart. These tests use the binary that Cargo built for the tests, so they need no release build.
//!
//! Installing needs root, and happens in a temporary container made from this machine's file system.

mod binary;
mod chart;
mod cluster;
mod container;
mod deb;
mod deps;
mod image;
mod kubernetes;
mod release;
mod scheduling;
mod shell;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use kit::skip;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn walpost() -> Command {
    Command::new(env!("CARGO_BIN_EXE_walpost"))
}

/// Runs `scripts/package` on the tests' binary, and returns the paths that it prints.
fn package(what: &str, into: &Path) -> Vec<PathBuf> {
    let mut command = Command::new(repository().join("scripts/package"));
    command.args([what, "--binary", env!("CARGO_BIN_EXE_walpost"), "--into"]).arg(into);
    // The package is discarded afterwards, and compressing an unoptimized binary would take most of the test's time.
    command.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    said(&mut command).lines().map(PathBuf::from).collect()
}

/// Runs a command, which must succeed, and returns its standard output.
#[track_caller]
fn said(command: &mut Command) -> String {
    let output = output(command);
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

#[track_caller]
fn output(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

/// Whether the program is installed. If it is not, the test is skipped.
fn is_installed(program: &str, purpose: &str) -> bool {
    let found =
        Command::new("sh").args(["-c", "command -v \"$0\"", program]).output().is_ok_and(|o| o.status.success());
    if !found {
        skip(&format!("{program} is not installed, and is needed for {purpose}"));
    }
    found
}
