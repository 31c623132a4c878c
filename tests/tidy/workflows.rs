//! Checks that the GitHub Actions workflows do not depend on the runner's versions of Rust and Go.

use yaml_rust2::{Yaml, YamlLoader};

use crate::{RepositoryFile, files};

fn parse(file: &RepositoryFile) -> Yaml {
    YamlLoader::load_from_str(&file.text).expect("YAML").remove(0)
}

#[test]
fn jobs_that_build_use_a_fixed_version_of_rust() {
    let action = parse(&RepositoryFile::read(".github/actions/rust/action.yml"));
    let installation = action["runs"]["steps"][0]["run"].as_str().expect("a script");
    assert!(installation.contains("$(scripts/rust-version)"), "{installation}");

    let mut checked = 0;
    for file in files(&[".github/workflows"], &[".yml"]) {
        for (name, job) in parse(&file)["jobs"].as_hash().expect("jobs") {
            let mut is_fixed = false;
            for step in job["steps"].as_vec().into_iter().flatten() {
                is_fixed |= step["uses"].as_str() == Some("./.github/actions/rust");
                let command = step["run"].as_str().unwrap_or_default();
                if [".ci/run", "release build", "cargo ", "make "].iter().any(|words| command.contains(words)) {
                    assert!(is_fixed, "{}: the job {name:?} runs `{command}` with the runner's Rust", file.path);
                    checked += 1;
                }
            }
        }
    }
    assert!(checked >= 2, "the jobs that test and build were not found");
}

#[test]
fn the_tests_get_the_version_of_go_that_the_examples_need() {
    let workflow = parse(&RepositoryFile::read(".github/workflows/ci.yml"));
    let steps = workflow["jobs"]["test"]["steps"].as_vec().expect("steps");
    let mut before_tests =
        steps.iter().take_while(|step| !step["run"].as_str().unwrap_or_default().contains(".ci/run"));
    let module =
        before_tests.find_map(|step| step["with"]["go-version-file"].as_str()).expect("a step that installs Go");
    let module = RepositoryFile::read(module).text;
    let version = module.lines().find_map(|line| line.strip_prefix("go ")?.rsplit_once('.')).expect("a version").0;
    assert!(RepositoryFile::read("examples/consumers/check").text.contains(&format!("at_least {version} go ")));
}
