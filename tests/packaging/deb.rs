//! Tests the Debian package in a container. dpkg installs it, systemd runs its service with all restrictions of the
//! unit, and dpkg then removes and purges it.

use std::fs;
use std::process::Command;

use super::container::SystemdContainer;
use super::{is_installed, package, said, skip, walpost};

#[test]
fn the_package_installs_without_starting_and_purges_completely() {
    if !is_installed("dpkg-deb", "the Debian package") || !is_installed("dpkg-shlibdeps", "the Debian package") {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let made = package("deb", folder.path());
    let [deb] = made.as_slice() else { panic!("one package, not {made:?}") };
    let version = env!("CARGO_PKG_VERSION");
    assert!(deb.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&format!("walpost_{version}_"))));

    let files = said(Command::new("dpkg-deb").arg("--contents").arg(deb));
    for file in [
        "/usr/bin/walpost",
        "/usr/lib/systemd/system/walpost.service",
        "/usr/share/man/man1/walpost.1.gz",
        "/usr/share/man/man1/walpost-parked-retry.1.gz",
        "/usr/share/bash-completion/completions/walpost",
        "/usr/share/zsh/vendor-completions/_walpost",
        "/usr/share/fish/vendor_completions.d/walpost.fish",
        "/usr/share/doc/walpost/copyright",
        "/usr/share/doc/walpost/docs/alerts.md",
        "/usr/share/doc/walpost/third-party-notices.txt.gz",
        "/etc/walpost/walpost.toml",
    ] {
        assert!(files.lines().any(|line| line.ends_with(file)), "{file} is not in the package:\n{files}");
    }
    assert!(files.lines().all(|line| line.contains(" root/root ")), "{files}");

    let Some(container) = SystemdContainer::boot(folder.path()) else {
        return skip("installing the package and running its service needs root, mounts and systemd");
    };
    let run = |script: &str| {
        let output = container.run(script);
        let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{script}\n{said}\n{errors}\n{}", container.diagnosis());
        said.trim().to_owned()
    };
    let traces = "find /etc /run /usr /var -name '*walpost*' ! -path '/var/cache/man/*'; getent passwd walpost || true";
    let before = run(traces);
    container.write("/tmp/walpost.deb", &fs::read(deb).expect("the package"));
    run("dpkg --no-triggers --install /tmp/walpost.deb && rm /tmp/walpost.deb");
    assert_eq!(run("walpost version"), said(walpost().arg("version")).trim());
    assert_eq!(run("systemctl is-enabled walpost || systemctl is-active walpost || true"), "disabled\ninactive");

    // Neither Postgres nor Kafka is running. The service must still start, and report what it is waiting for.
    run("install -m 600 /dev/stdin /etc/walpost/database-url <<<postgres://relay@localhost/app
         echo WALPOST_BROKERS=localhost:1 >/etc/walpost/walpost.env");
    assert_eq!(run("systemd-analyze verify walpost.service 2>&1"), "");
    run("systemctl start walpost");
    let status = "until systemctl show walpost --property StatusText | grep 'no broker answers'; do sleep 0.1; done";
    run(&format!("timeout 20 bash -c \"{status}\""));
    assert!(run("systemctl show walpost --property User,NRestarts,ActiveState").contains("ActiveState=active"));

    run("dpkg --no-triggers --remove walpost");
    assert_eq!(run("pgrep -x walpost || echo none"), "none", "removing the package stops the service");
    assert_eq!(
        run("ls /etc/walpost"),
        "database-url\nwalpost.env\nwalpost.toml",
        "the configuration is kept until the package is purged"
    );
    run("dpkg --no-triggers --purge walpost");
    assert_eq!(run(traces), before);
}
