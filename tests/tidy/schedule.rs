//! The schedule in `.config/nextest.toml` selects tests by name. nextest accepts a name that matches nothing, so a
//! renamed test would silently lose its group and priority.

use crate::{RepositoryFile, assert_no_violations, files};

#[test]
fn the_schedule_names_tests_that_exist() {
    let sources = files(&["tests"], &[".rs"]);
    // A regular expression selects a module by the beginning of its path.
    let exists = |name: &str| match name.trim_start_matches("/^").trim_end_matches('/').strip_suffix("::") {
        Some(module) => sources.iter().any(|file| file.path.ends_with(&format!("/{}.rs", module.replace("::", "/")))),
        None if name == "/_slow$/" => sources.iter().any(|file| file.text.contains("_slow() {")),
        None => sources.iter().any(|file| file.text.contains(&format!("]\nfn {name}"))),
    };
    let schedule = RepositoryFile::read(".config/nextest.toml").text;
    let names: Vec<&str> = schedule.split("test(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0)).collect();
    assert!(!names.is_empty(), "the schedule names no test");
    let unknown = names.into_iter().filter(|name| !exists(name));
    assert_no_violations(
        "the schedule names a module or the beginning of a test's name:",
        unknown.map(str::to_owned).collect(),
    );
}
