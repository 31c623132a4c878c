//! The manual gives the reason for each direct dependency. `make deny` checks their sources and licenses.

use std::collections::BTreeSet;
use std::process::Command;

use regex_lite::Regex;
use serde_json::Value;

use crate::{RepositoryFile, assert_no_violations, root};

const DOCUMENT: &str = "docs/development/dependencies.md";

fn toml(path: &str) -> toml::Table {
    RepositoryFile::read(path).text.parse().unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns Cargo's metadata for the crates of this platform. The crates of other platforms may not be downloaded.
fn packages() -> Vec<Value> {
    let host = Command::new("rustc").arg("-vV").output().expect("rustc");
    let host = String::from_utf8_lossy(&host.stdout).into_owned();
    let host = host.lines().find_map(|line| line.strip_prefix("host: ")).expect("rustc's own platform");
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut metadata = Command::new(cargo);
    metadata.args(["metadata", "--all-features", "--locked", "--format-version", "1", "--filter-platform", host]);
    let output = metadata.current_dir(root()).output().expect("cargo");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

/// Returns the names in the first column of the document's tables.
fn described() -> BTreeSet<String> {
    let text = RepositoryFile::read(DOCUMENT).text;
    let firsts = text.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let names = firsts.flat_map(|cell| cell.split(", ")).filter_map(|name| name.strip_prefix('`')?.strip_suffix('`'));
    names.map(str::to_owned).collect()
}

#[test]
fn every_direct_dependency_is_documented() {
    let mut wanted = BTreeSet::new();
    for manifest in ["Cargo.toml", "tests/Cargo.toml"].map(toml) {
        for section in ["dependencies", "dev-dependencies"] {
            wanted.extend(manifest[section].as_table().expect("a table").keys().cloned());
        }
    }
    // A crate that links a C library must be listed even if it is an indirect dependency. Only tests use `ring`.
    let native = packages().into_iter().filter(|package| package["links"].is_string() && package["name"] != "ring");
    let native = native.filter_map(|package| Some(package["name"].as_str()?.to_owned()));
    wanted.extend(native.filter(|name| name.ends_with("-sys")));
    let described = described();
    let missing = wanted.difference(&described).map(|name| format!("{name} has no line"));
    let stale = described.difference(&wanted).map(|name| format!("{name} is no longer a dependency"));
    assert_no_violations(&format!("{DOCUMENT} has a line for each dependency:"), missing.chain(stale).collect());
}

/// That feature lets another process stop the relay, so no build may get it without asking for it.
#[test]
fn the_test_channel_is_compiled_only_with_the_feature_simulation() {
    let manifest = toml("Cargo.toml");
    for (name, enabled) in manifest["features"].as_table().expect("the features") {
        assert!(!enabled.as_array().expect("a list").contains(&"simulation".into()), "{name} enables it");
    }
    let module = RepositoryFile::read("src/test_channel.rs").text;
    assert!(module.contains("#[cfg(feature = \"simulation\")]\nmod socket;"), "{module}");
}

/// Later series refuse a broker whose certificate names its host only as the common name, as `keytool` writes it.
#[test]
fn the_packages_contain_openssl_4_0() {
    let lock = toml("Cargo.lock");
    let mut packages = lock["package"].as_array().expect("packages").iter();
    let source = packages.find(|package| package["name"].as_str() == Some("openssl-src")).expect("OpenSSL's source");
    let version = source["version"].as_str().expect("a version");
    assert!(version.contains("+4.0."), "openssl-src is {version}; see {DOCUMENT}");
}

/// Cargo.toml states the version. The scripts and workflows read it there, and the other files repeat it.
#[test]
fn every_copy_of_the_rust_version_is_the_required_one() {
    let required = env!("CARGO_PKG_RUST_VERSION");
    let printed = Command::new(root().join("scripts/rust-version")).output().expect("the script").stdout;
    assert_eq!(String::from_utf8_lossy(&printed).trim(), required);

    let mention = Regex::new(r"(?:Rust |FROM rust:|rust-version = .)([0-9]+\.[0-9]+)").expect("a pattern");
    for path in ["Dockerfile", "README.md", "docs/install.md", "examples/producers/rust/Cargo.toml"] {
        let text = RepositoryFile::read(path).text;
        let versions = BTreeSet::from_iter(mention.captures_iter(&text).map(|found| found[1].to_owned()));
        assert_eq!(Vec::from_iter(versions), [required], "{path}");
    }
}
