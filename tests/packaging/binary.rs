//! Checks the shared libraries and the glibc version that the binary requires.

use std::process::Command;

use super::said;

/// The libraries of glibc, and libgcc_s, which glibc needs to unwind threads.
const ON_EVERY_MACHINE: &[&str] = &["libc.so.6", "libm.so.6", "ld-linux-", "libgcc_s.so.1"];

/// The additional libraries that a build from source links with. `make deps` installs them.
const OF_THE_SYSTEM: &[&str] = &["libssl.so.", "libcrypto.so.", "libcurl.so.", "libz.so.", "libzstd.so."];

/// The glibc version that docs/install.md requires. Debian 12, Ubuntu 22.04 and RHEL 9 satisfy it.
const GLIBC: (u32, u32) = (2, 34);

#[test]
fn the_binary_needs_only_the_documented_libraries() {
    let dynamic = said(Command::new("readelf").args(["--wide", "--dynamic", env!("CARGO_BIN_EXE_walpost")]));
    let needed: Vec<&str> = dynamic
        .lines()
        .filter(|line| line.contains("(NEEDED)"))
        .filter_map(|line| line.split(['[', ']']).nth(1))
        .collect();
    assert!(needed.contains(&"libc.so.6"), "{dynamic}");
    let allowed =
        if cfg!(feature = "vendored") { vec![ON_EVERY_MACHINE] } else { vec![ON_EVERY_MACHINE, OF_THE_SYSTEM] };
    let others: Vec<_> =
        needed.iter().filter(|name| !allowed.iter().copied().flatten().any(|known| name.starts_with(known))).collect();
    assert!(others.is_empty(), "the binary needs libraries that a machine may lack: {others:?}");
}

/// `make packaging` runs this test without the feature.
#[test]
fn only_a_build_for_the_tests_contains_the_test_channel() {
    let search = Command::new("grep").args(["-q", "RELAY_TEST_SOCKET", env!("CARGO_BIN_EXE_walpost")]).status();
    let expected = if cfg!(feature = "simulation") { 0 } else { 1 };
    assert_eq!(search.expect("grep").code(), Some(expected));
}

#[test]
fn the_binary_needs_no_newer_glibc_than_documented() {
    let versions = said(Command::new("readelf").args(["--wide", "--version-info", env!("CARGO_BIN_EXE_walpost")]));
    let newest = versions
        .split("GLIBC_")
        .skip(1)
        .filter_map(|rest| {
            let number = rest.split(|character: char| !character.is_ascii_digit() && character != '.').next()?;
            let mut parts = number.split('.').map_while(|part| part.parse::<u32>().ok());
            Some((parts.next()?, parts.next()?))
        })
        .max();
    // A binary that is built against a newer glibc may require that version.
    println!("glibc {newest:?}");
    assert!(newest.is_some_and(|newest| newest <= GLIBC) || built_on_a_newer_one(), "{newest:?} is needed");
}

fn built_on_a_newer_one() -> bool {
    let built_on = said(Command::new("getconf").arg("GNU_LIBC_VERSION"));
    !["2.34", "2.35", "2.36"].iter().any(|version| built_on.trim().ends_with(version))
}
