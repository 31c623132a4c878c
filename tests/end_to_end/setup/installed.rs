//! The installed binary publishes rows without the repository.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::kit::*;

#[test]
fn the_unpacked_archive_publishes_the_first_row() {
    let folder = tempfile::tempdir().expect("a folder");
    let archive = package("release", folder.path());
    run(Command::new("tar").args(["-xzf", &archive, "--strip-components=1", "-C"]).arg(folder.path()));
    assert_publishes(folder.path().join("bin/walpost"));
}

/// tests/packaging installs the package and starts its service.
#[test]
fn the_binary_of_the_debian_package_publishes_the_first_row() {
    if !Path::new("/etc/debian_version").exists() {
        return skip("this is neither Debian nor Ubuntu");
    }
    let folder = tempfile::tempdir().expect("a folder");
    run(Command::new("dpkg-deb").args(["--extract", &package("deb", folder.path())]).arg(folder.path()));
    assert_publishes(folder.path().join("usr/bin/walpost"));
}

#[test]
#[ignore = "compiles for minutes: `make packaging`"]
fn the_binary_from_cargo_install_publishes_the_first_row() {
    let folder = tempfile::tempdir().expect("a folder");
    let address = format!("file://{}", repository().display());
    let mut install = Command::new("cargo");
    install.args(["install", "--debug", "--locked", "--git", &address, "--root"]).arg(folder.path());
    // Shares the compiled dependencies, but does not replace the binary that other tests are running.
    let build_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target directory");
    install.env("CARGO_BUILD_BUILD_DIR", build_dir).env("CARGO_TARGET_DIR", folder.path().join("target"));
    run(install.current_dir(folder.path()));
    assert_publishes(folder.path().join("bin/walpost"));
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the path of the package.
fn package(kind: &str, folder: &Path) -> String {
    let mut script = Command::new(repository().join("scripts/package"));
    // Compressing a binary with debug information would take most of the test.
    script.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let paths = run(script.args([kind, "--binary", env!("CARGO_BIN_EXE_walpost"), "--into"]).arg(folder));
    paths.lines().next().expect("a path").to_owned()
}

fn assert_publishes(binary: PathBuf) {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, Table::Walpost);
    let installed = |arguments: &str| fixture.walpost(arguments).installed_at(binary.clone()).succeeds(seconds(60));
    installed("setup");
    let workload = fixture.workload().rows(10);
    let expected = workload.run();
    installed("run --until-caught-up");
    kafka.verify(&workload, &expected).assert_exactly_once();
}
