//! Checks that source files are short, begin with a module comment, and contain neither markers of unfinished work nor
//! machine-specific paths.

use std::fs;

use crate::{RepositoryFile, assert_no_violations, code_lines, files, root, words};

const LINES_MAX: usize = 500;

/// The files that already exceed the limit, each with its own limit. These limits may only be lowered.
const LONGER: &[(&str, usize)] = &[("src/message/router/tests.rs", 610)];

#[test]
fn files_are_short() {
    let mut violations = Vec::new();
    let sources = files(&["src", "tests", "benches", "scripts"], &[]).into_iter();
    for file in sources.filter(|file| !file.path.starts_with("tests/fixtures/")) {
        let lines = file.text.lines().count();
        let ratchet = LONGER.iter().find(|(path, _)| *path == file.path);
        let limit = ratchet.map_or(LINES_MAX, |&(_, limit)| limit);
        if lines > limit {
            violations.push(format!("{} has {lines} lines, {limit} are allowed: split it", file.path));
        } else if ratchet.is_some() && lines <= LINES_MAX {
            violations.push(format!("{} is short enough now: take it off the list", file.path));
        }
    }
    assert_no_violations("a file has at most 500 lines:", violations);
}

#[test]
fn every_module_has_a_doc_comment() {
    let sources = files(&["src", "tests", "benches"], &[".rs"]).into_iter();
    // A module's unit tests may be in a separate file, which needs no module comment.
    let silent = sources.filter(|file| !file.text.starts_with("//!") && !file.path.ends_with("tests.rs"));
    let silent = silent.map(|file| file.path);
    assert_no_violations("each module begins with a `//!` comment that describes it:", silent.collect());
}

#[test]
fn no_file_has_a_marker_of_unfinished_work() {
    let macros = ["todo", "unimplemented", "dbg"];
    // The strings are concatenated so that this file does not match them.
    let notes = [["TO", "DO"].concat(), ["FIX", "ME"].concat(), ["XX", "X"].concat()];
    let mut violations = Vec::new();
    for file in files(&["src", "tests", "benches", "scripts", "sql", "docs", "examples", "deploy", "README.md"], &[]) {
        for (number, line) in file.text.lines().enumerate() {
            if words(line).any(|word| notes.iter().any(|note| note == word)) {
                violations.push(format!("{}:{}: {}", file.path, number + 1, line.trim()));
            }
        }
        if file.path.ends_with(".rs") {
            for (number, code) in code_lines(&file.text) {
                if macros.iter().any(|name| code.contains(&format!("{name}!("))) {
                    violations.push(format!("{}:{number}: {}", file.path, code.trim()));
                }
            }
        }
    }
    assert_no_violations("committed files have no markers of unfinished work:", violations);
}

/// A test waits for a condition with a timeout. Sleeping is allowed only between two polls, either in the test kit's
/// wait function or on a line that has the marker comment.
#[test]
fn tests_wait_for_a_state_never_for_a_time() {
    const POLLING: &[&str] = &["tests/kit/wait.rs"];
    const SAYS_SO: &str = "between two looks";
    let mut violations = Vec::new();
    for file in files(&["src", "tests"], &[".rs"]) {
        let all_test = file.path.starts_with("tests/") || file.path.contains("tests");
        let mut in_test = all_test;
        for ((number, code), line) in code_lines(&file.text).zip(file.text.lines()) {
            in_test |= code.contains("#[cfg(test)]");
            let sleeps = code.contains("sleep(") && !line.contains(SAYS_SO);
            if in_test && sleeps && !POLLING.contains(&file.path.as_str()) {
                violations.push(format!("{}:{number}: {}", file.path, code.trim()));
            }
        }
    }
    assert_no_violations("a test waits for a state, never for a time:", violations);
}

/// The exit handlers of the C library free memory that other threads still use.
#[test]
fn the_process_exits_only_through_leave() {
    const LEAVES: &str = "src/shutdown.rs";
    let mut violations = Vec::new();
    for file in files(&["src"], &[".rs"]).into_iter().filter(|file| file.path != LEAVES) {
        for (number, code) in code_lines(&file.text) {
            if ["process::exit", "libc::exit", "_exit(", "ExitCode"].iter().any(|way| code.contains(way)) {
                violations.push(format!("{}:{number}: {}", file.path, code.trim()));
            }
        }
    }
    assert_no_violations(&format!("the process exits only through `leave` in {LEAVES}:"), violations);
    // Returning from `main` would also run the exit handlers.
    assert!(RepositoryFile::read("src/main.rs").text.contains("\nfn main() {\n"), "main returns a code");
    assert!(RepositoryFile::read("src/main.rs").text.contains("\n    leave("), "main does not end with `leave`");
}

#[test]
fn no_file_has_a_machine_specific_path_or_registry_host() {
    // The strings are concatenated so that this file does not match them.
    let forbidden: Vec<String> = [
        ["/ro", "ot/"],
        ["/wo", "rk/"],
        ["/Use", "rs/"],
        ["repo.mav", "en."],
        ["repo1.mav", "en."],
        ["index.crat", "es.io"],
        ["static.crat", "es.io"],
    ]
    .map(|parts| parts.concat())
    .into();
    let mut violations = Vec::new();
    for file in files(&["."], &[]) {
        let path = file.path.trim_start_matches("./");
        // `.git` is a file in a linked working tree.
        if path == "Cargo.lock" || path == ".git" {
            continue;
        }
        for (number, line) in file.text.lines().enumerate() {
            if let Some(found) = forbidden.iter().find(|found| line.contains(found.as_str())) {
                violations.push(format!("{path}:{}: {found}", number + 1));
            }
        }
    }
    assert_no_violations("no file names a machine-specific path or the host of a package registry:", violations);
}

#[test]
fn the_changelog_begins_with_the_version() {
    let changelog = RepositoryFile::read("CHANGELOG.md").text;
    let headings = changelog.lines().filter(|line| line.starts_with("## "));
    // An "Unreleased" section may precede the current version.
    let heading = headings.into_iter().find(|line| *line != "## [Unreleased]").unwrap_or_default();
    let version = env!("CARGO_PKG_VERSION");
    let named = heading.split(|character: char| !character.is_ascii_digit() && character != '.');
    assert!(named.into_iter().any(|part| part == version), "CHANGELOG.md begins with {heading:?}, not with {version}");
}

#[test]
fn scripts_are_executable() {
    use std::os::unix::fs::PermissionsExt;
    for script in [".ci/run", "scripts/stack", "scripts/deps", "scripts/demo", "scripts/package", "scripts/image-root"]
    {
        let mode =
            fs::metadata(root().join(script)).unwrap_or_else(|error| panic!("{script}: {error}")).permissions().mode();
        assert_eq!(mode & 0o111, 0o111, "{script} is not executable");
        assert!(RepositoryFile::read(script).text.starts_with("#!/usr/bin/env bash\n"), "{script} has no interpreter");
    }
}
