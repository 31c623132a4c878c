//! Prepares the statements for `statement!`, and passes the commit of the sources to `walpost version`, in the variable
//! `BUILT_FROM_COMMIT`.
//!
//! A development build looks the commit up only when a source file has changed, so that committing does not cause a rebuild.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

/// Everything that is compiled into the binary.
const SOURCES: [&str; 9] = [
    "Cargo.toml",
    "Cargo.lock",
    "build.rs",
    "src",
    "sql",
    "docs/alerts.md",
    "docs/parked.md",
    "docs/recovery.md",
    "docs/slow-relay.md",
];

const ABBREVIATED_LENGTH: usize = 12;

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    for path in SOURCES {
        println!("cargo::rerun-if-changed={path}");
    }
    let given = env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.is_empty());
    if let Some(commit) = given.map(|commit| abbreviated(&commit)).or_else(checked_out_commit) {
        println!("cargo::rustc-env=BUILT_FROM_COMMIT={commit}");
    }
    split_statements(&Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("statements"))
}

/// Writes each statement of `sql/statements/FILE.sql` to `FILE.NAME.sql` in `folder`, without its leading comment.
fn split_statements(folder: &Path) -> io::Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    fs::create_dir(folder)?;
    for file in fs::read_dir("sql/statements")? {
        let file = file?;
        if file.path().extension().is_none_or(|extension| extension != "sql") {
            continue;
        }
        for section in fs::read_to_string(file.path())?.split("-- name: ").skip(1) {
            let mut lines = section.lines();
            let name = lines.next().unwrap_or_default();
            let code: Vec<&str> = lines.skip_while(|line| line.is_empty() || line.starts_with("--")).collect();
            fs::write(folder.join(file.file_name()).with_extension(format!("{name}.sql")), code.join("\n").trim())?;
        }
    }
    Ok(())
}

fn checked_out_commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not take that repository's commit.
    if !Path::new(".git").exists() {
        return None;
    }
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", "logs/HEAD"])?);
    }
    let commit = abbreviated(&git(&["rev-parse", "HEAD"])?);
    let changes = git(&[&["status", "--porcelain", "--"], SOURCES.as_slice()].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-modified") })
}

fn abbreviated(commit: &str) -> String {
    commit.chars().take(ABBREVIATED_LENGTH).collect()
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
