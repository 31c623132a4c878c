//! Checks that the manifests, the scripts, CI and the manual require the same version of each of the examples'
//! toolchains. The first place that each test reads is the source of the version.

use crate::{RepositoryFile, assert_no_violations, files};

const MODULES: &[&str] = &["benches", "deploy", "examples"];
const CHECKS: &[&str] = &["examples/consumers/check", "examples/producers/check"];
const WORKFLOW: &[&str] = &[".github/workflows/ci.yml"];
const MANUAL: &[&str] = &["CONTRIBUTING.md", "examples/consumers/README.md", "examples/producers/README.md"];

/// Returns the major and minor number that follow the first occurrence of `prefix`.
fn version_after(path: &str, prefix: &str) -> String {
    let text = RepositoryFile::read(path).text;
    let rest = text.split_once(prefix).unwrap_or_else(|| panic!("{path} lacks {prefix:?}")).1;
    let version = rest.split(|character: char| !character.is_ascii_digit() && character != '.').next();
    Vec::from_iter(version.unwrap_or_default().split('.').take(2)).join(".")
}

#[track_caller]
fn assert_each_contains(places: &[&str], ends: &[&str], text: &str) {
    let files = files(places, ends);
    assert!(files.len() >= places.len(), "some of {places:?} were not found");
    let violations = files.into_iter().filter(|file| !file.text.contains(text)).map(|file| file.path);
    assert_no_violations(&format!("these files lack {text:?}:"), violations.collect());
}

#[test]
fn one_version_of_go_is_required() {
    let version = version_after("examples/consumers/go/go.mod", "\ngo ");
    assert_each_contains(MODULES, &["go.mod"], &format!("\ngo {version}."));
    assert_each_contains(CHECKS, &[], &format!("at_least {version} go "));
    assert_each_contains(MANUAL, &[], &format!("Go {version}"));
    assert_each_contains(&["docs/development/running-benchmarks.md"], &[], &format!("Go {version}"));
}

#[test]
fn one_version_of_python_is_required() {
    let version = RepositoryFile::read(".python-version").text.trim().to_owned();
    assert_eq!(version.split('.').count(), 2, ".python-version must not have a patch number");
    assert_each_contains(WORKFLOW, &[], "python-version-file: .python-version\n");
    assert_each_contains(CHECKS, &[], &format!("at_least {version} python3 "));
    assert_each_contains(MANUAL, &[], &format!("Python {version}"));
    assert_each_contains(&["docs/guides/django.md"], &[], &format!("Python {version}"));
}

#[test]
fn one_version_of_node_is_required() {
    let version = version_after(WORKFLOW[0], "node-version: ");
    assert_each_contains(&["examples"], &["package.json"], &format!(r#""engines": {{ "node": ">={version}" }}"#));
    assert_each_contains(CHECKS, &[], &format!("at_least {version} node "));
    assert_each_contains(MANUAL, &[], &format!("Node.js {version}"));
}

#[test]
fn one_version_of_java_and_of_maven_is_required() {
    let (java, maven) = (version_after(WORKFLOW[0], "java-version: "), version_after(WORKFLOW[0], " VERSION: "));
    // Spring Boot's parent derives the compiler's release from a property of its own.
    let releases = [format!("<maven.compiler.release>{java}<"), format!("<java.version>{java}<")];
    let mut others = files(&["examples"], &["pom.xml"]);
    others.retain(|file| !releases.iter().any(|release| file.text.contains(release)));
    assert_no_violations(&format!("these files lack Java {java}:"), others.into_iter().map(|file| file.path).collect());
    assert_each_contains(&["examples"], &["pom.xml"], &format!("<requireMavenVersion><version>{maven}<"));
    for (name, program, version) in [("Java", "java", java), ("Maven", "mvn", maven)] {
        assert_each_contains(CHECKS, &[], &format!("at_least {version} {program} "));
        assert_each_contains(MANUAL, &[], &format!("{name} {version}"));
        assert_each_contains(&["docs/guides/spring.md"], &[], &format!("{name} {version}"));
    }
}

#[test]
fn the_example_in_rust_requires_the_version_that_walpost_does() {
    let version = env!("CARGO_PKG_RUST_VERSION");
    assert_each_contains(&["examples/producers/rust/Cargo.toml"], &[], &format!("rust-version = \"{version}\"\n"));
    assert_each_contains(&["examples/producers/check"], &[], &format!("at_least {version} cargo "));
}
