//! The image, without Docker: the file system that the Dockerfile makes by the same script, read-only, with walpost
//! on it as a user without rights.

use std::process::Command;

use super::{output, repository, said, skip};

/// `$1` is the file system. Docker, too, brings /proc and the names of hosts.
const IN_THE_IMAGE: &str = r#"
set -eu
mkdir "$1/proc"
cp /etc/hosts "$1/etc/hosts"
mount --bind "$1" "$1"
mount -t proc proc "$1/proc"
mount -o remount,bind,ro "$1"
in_image() { env -i "$(command -v chroot)" --userspec 10001:10001 "$1" /usr/local/bin/walpost "${@:2}"; }
in_image "$1" version
in_image "$1" doctor --brokers localhost:1 --database-url 'postgres://localhost:1/app?sslmode=verify-full&sslrootcert=system' ||
  echo "code $?"
"#;

#[test]
fn walpost_runs_on_the_image_s_file_system() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path().join("image");
    let make = repository().join("scripts/image-root");
    said(Command::new(make).arg(env!("CARGO_BIN_EXE_walpost")).arg(&root));
    let run =
        |script: &str| output(Command::new("unshare").args(["--mount", "bash", "-c", script, "image"]).arg(&root));
    if !run("mount --bind \"$1\" \"$1\"").status.success() {
        return skip("running walpost on the image's file system needs root and mounts");
    }
    let ran = run(IN_THE_IMAGE);
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{said}\n{}", String::from_utf8_lossy(&ran.stderr));
    assert!(said.starts_with(&super::said(super::walpost().arg("version"))), "{said}");
    // It found the authorities' certificates and the host's address, and nobody there.
    assert!(said.contains("refused") && said.ends_with("code 1\n"), "{said}");
}
