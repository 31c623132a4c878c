//! Locates the binary under test, and the programs of Postgres and Kafka, for which it calls `scripts/stack`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::{env, fs};

use super::postgres::checked;
use super::run::new_dir;
use super::shared;

/// Every major version of Postgres that walpost supports.
pub const MAJORS: [u32; 6] = [14, 15, 16, 17, 18, 19];

/// The version for tests that need only one.
pub const MAJOR: u32 = 17;

/// The folder with `postgres` and `initdb` of a major version. `WALPOST_TEST_MAJOR_BINDIR` selects another minor version
/// of [`MAJOR`].
pub fn postgres_bindir(major: u32) -> PathBuf {
    let chosen = env::var_os("WALPOST_TEST_MAJOR_BINDIR").filter(|_| major == MAJOR);
    chosen.map_or_else(|| stack(&["bindir", &major.to_string()]).into(), PathBuf::from)
}

pub fn kafka_classpath() -> &'static str {
    static SEEN: LazyLock<String> = LazyLock::new(|| stack(&["kafka-classpath"]));
    &SEEN
}

pub fn kafka_classpath_of(version: &str) -> String {
    stack(&["kafka-classpath", version])
}

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the folder above tests")
}

/// Returns the binary under test, which `WALPOST_TEST_BINARY` names.
pub fn binary() -> PathBuf {
    if let Some(path) = env::var_os("WALPOST_TEST_BINARY") {
        return path.into();
    }
    // Cargo builds the binary only for the tests and benchmarks of walpost's own package.
    assert!(
        env::var("CARGO_PKG_NAME").as_deref() != Ok(env!("CARGO_PKG_NAME")),
        "the binary may be outdated; run this test with `make end-to-end only=NAME`, or set WALPOST_TEST_BINARY"
    );
    profile_dir().join("walpost")
}

/// Returns Cargo's target directory.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().expect("the target directory").to_owned()
}

fn profile_dir() -> PathBuf {
    test_program().ancestors().nth(5).expect("a program in TARGET/PROFILE/build/PACKAGE/HASH/out").to_owned()
}

fn test_program() -> PathBuf {
    env::current_exe().expect("the path of this program")
}

/// Compiles `NAME.c` of this folder, and returns the value for `LD_PRELOAD`.
pub fn preloaded_library(name: &str) -> String {
    let library = new_dir(name).join("library.so");
    let source = repository().join(format!("tests/kit/{name}.c"));
    checked(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl"));
    library.to_str().expect("a plain path").to_owned()
}

/// Returns the output of `scripts/stack`, which runs only once for these arguments in each test run.
fn stack(arguments: &[&str]) -> String {
    let dir = shared::once_per_run(&format!("stack-{}", arguments.join("-").replace('.', "_")), |dir| {
        let output = Command::new(repository().join("scripts/stack"))
            .args(arguments)
            .stderr(Stdio::inherit())
            .output()
            .expect("scripts/stack and bash");
        assert!(output.status.success(), "scripts/stack {arguments:?} failed; it says why above");
        fs::write(dir.join("output"), output.stdout).expect("a writable folder");
    });
    fs::read_to_string(dir.join("output")).expect("a path").trim().to_owned()
}
