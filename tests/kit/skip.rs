//! What a test does if the machine lacks something that it needs.

use std::fs::File;
use std::io::Write;

/// Reports that part of the current test cannot run. `reason` says what is missing.
///
/// In CI, that is, if the variable `CI` is set, the test fails. Elsewhere the reason is printed and added to the file
/// that `WALPOST_TEST_SKIPPED` names, which `make test` shows at its end.
#[track_caller]
pub fn skip(reason: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    assert!(!is_ci, "this test cannot run, and CI must run every test: {reason}");
    let line = format!("skipped in {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    print!("{line}");
    if let Some(path) = std::env::var_os("WALPOST_TEST_SKIPPED") {
        let mut list = File::options().create(true).append(true).open(path).expect("a writable list");
        list.write_all(line.as_bytes()).expect("a writable list");
    }
}
