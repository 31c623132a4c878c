//! `scripts/deps` asks apt only for what is missing, because apt upgrades every installed package that it is asked for.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::{repository, said, there_is};

#[test]
fn only_the_packages_of_missing_libraries_are_installed() {
    if !there_is("apt-get", "the list of missing packages") {
        return;
    }
    let list = || {
        let mut deps = Command::new(repository().join("scripts/deps"));
        deps.arg("list");
        deps
    };
    assert_eq!(said(&mut list()), "", "the machine that runs the tests has everything");
    // pkg-config finds only the libraries in this folder.
    let folder = tempfile::tempdir().expect("a folder");
    for library in ["openssl", "libssl", "libcrypto", "zlib"] {
        let from = said(Command::new("pkg-config").args(["--variable=pcfiledir", library]));
        symlink(format!("{}/{library}.pc", from.trim()), folder.path().join(format!("{library}.pc"))).expect("a link");
    }
    let packages = said(list().env("PKG_CONFIG_LIBDIR", folder.path()).env_remove("PKG_CONFIG_PATH"));
    assert_eq!(packages, "libcurl4-openssl-dev\nlibzstd-dev\n");
}
