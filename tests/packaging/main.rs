//! Ways to install walpost, each tried: what packages hold, installing and removing one, the unit, the chart. They
//! use the binary that cargo built for the tests, so that no release build is needed.
//!
//! What a machine cannot do is left out, with a line that says so: installing takes root, who does it in a copy of
//! the machine's file system that is gone afterwards.

mod binary;
mod chart;
mod copy;
mod deb;
mod image;
mod release;
mod shell;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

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
    // Nobody keeps it: packing a binary without optimisation well would take most of the test.
    command.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    said(&mut command).lines().map(PathBuf::from).collect()
}

/// What a program that succeeds prints.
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

/// Whether there is such a program; else says which test does without it.
fn there_is(program: &str, left_out: &str) -> bool {
    let found =
        Command::new("sh").args(["-c", "command -v \"$0\"", program]).output().is_ok_and(|o| o.status.success());
    if !found {
        println!("left out, because there is no {program}: {left_out}");
    }
    found
}
