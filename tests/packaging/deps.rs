//! `scripts/deps` requests only missing packages, because apt upgrades every installed package that is requested.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::{is_installed, repository, said};

#[test]
fn only_the_packages_of_missing_libraries_are_installed() {
    if !is_installed("apt-get", "the list of missing packages") {
        return;
    }
    let list = || {
        let mut deps = Command::new(repository().join("scripts/deps"));
        deps.arg("list");
        deps
    };
    assert_eq!(said(&mut list()), "", "no package may be missing on the test machine");
    // pkg-config finds only the libraries in this folder.
    let folder = tempfile::tempdir().expect("a folder");
    for library in ["openssl", "libssl", "libcrypto", "zlib"] {
        let from = said(Command::new("pkg-config").args(["--variable=pcfiledir", library]));
        symlink(format!("{}/{library}.pc", from.trim()), folder.path().join(format!("{library}.pc"))).expect("a link");
    }
    let packages = said(list().env("PKG_CONFIG_LIBDIR", folder.path()).env_remove("PKG_CONFIG_PATH"));
    assert_eq!(packages, "libcurl4-openssl-dev\nlibzstd-dev\n");
}

#[test]
fn promtool_is_extracted_from_the_package_that_has_it() {
    if !is_installed("dpkg-deb", "the extraction of promtool") {
        return;
    }
    // Functions take the place of apt, and hide an installed promtool. `prometheus` exists in every release.
    const WITH_IMITATED_APT: &str = r#"
        command() { [[ $2 != promtool ]] && builtin command "$@"; }
        sudo() { false; }
        apt-cache() { [[ $OWNER != promtool ]] || echo "promtool - a tool"; }
        apt-get() {
          local name=${*: -1} root=$WALPOST_CACHE/root
          [[ $1 == download && ($name == prometheus || $name == "$OWNER") ]] || return 100
          install -d -m 755 "$root/DEBIAN" "$root/usr/bin"
          printf 'Package: %s\nVersion: 1\nArchitecture: all\n' "$name" >"$root/DEBIAN/control"
          [[ $name != "$OWNER" ]] || echo "$name" >"$root/usr/bin/promtool"
          dpkg-deb --build "$root" .
        }
        source scripts/deps promtool"#;
    for owner in ["prometheus", "promtool"] {
        let cache = tempfile::tempdir().expect("a folder");
        let mut bash = Command::new("bash");
        bash.args(["-c", WITH_IMITATED_APT]).current_dir(repository());
        let path = said(bash.env("OWNER", owner).env("WALPOST_CACHE", cache.path()));
        assert_eq!(std::fs::read_to_string(path.trim()).expect("promtool").trim(), owner);
    }
}
