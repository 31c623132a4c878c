//! The installed binary publishes rows without the repository.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use yaml_rust2::YamlLoader;

use kit::*;

#[test]
fn the_unpacked_archive_publishes_the_first_row_slow() {
    let folder = tempfile::tempdir().expect("a folder");
    let archive = package("release", folder.path());
    run(Command::new("tar").args(["-xzf", &archive, "--strip-components=1", "-C"]).arg(folder.path()));
    assert_publishes(folder.path().join("bin/walpost"));
}

/// tests/packaging installs the package and starts its service.
#[test]
fn the_binary_of_the_debian_package_publishes_the_first_row_slow() {
    if !Path::new("/etc/debian_version").exists() {
        return skip("this is neither Debian nor Ubuntu");
    }
    let folder = tempfile::tempdir().expect("a folder");
    run(Command::new("dpkg-deb").args(["--extract", &package("deb", folder.path())]).arg(folder.path()));
    assert_publishes(folder.path().join("usr/bin/walpost"));
}

#[test]
#[ignore = "compiles for several minutes; run with `make packaging`"]
fn the_binary_from_cargo_install_publishes_the_first_row() {
    let folder = tempfile::tempdir().expect("a folder");
    let address = format!("file://{}", repository().display());
    let mut install = Command::new("cargo");
    install.args(["install", "--debug", "--locked", "--git", &address, "--root"]).arg(folder.path());
    // The build shares the compiled dependencies, but does not replace the binary that other tests are running.
    install.env("CARGO_BUILD_BUILD_DIR", target_dir()).env("CARGO_TARGET_DIR", folder.path().join("target"));
    run(install.current_dir(folder.path()));
    assert_publishes(folder.path().join("bin/walpost"));
}

/// jemalloc aborts at the start if pages are larger than it was built for. Rows are relayed with pages of 16 kB,
/// because with 64 kB QEMU 7.2 treats only a part of the dynamic loader's last page as mapped, and the relay faults
/// there.
#[test]
#[ignore = "compiles for several minutes; run with `make packaging`"]
fn the_arm64_binary_publishes_the_first_row_under_emulation() {
    let binary = run(Command::new(repository().join("scripts/cross")).arg("arm64"));
    let emulated =
        |page: u32| wrapper(&format!("qemu-aarch64 -p {page} -L /usr/aarch64-linux-gnu '{}'", binary.trim()));
    let version = walpost("version --json").installed_at(emulated(65_536)).succeeds(seconds(60)).json();
    assert_eq!(version["platform"], "aarch64-linux");
    assert_publishes(emulated(16_384));
}

#[test]
#[ignore = "compiles for several minutes and requires root; run with `make packaging`"]
fn the_image_publishes_the_first_row_and_is_rebuilt_without_its_dependencies() {
    let release = tempfile::tempdir().expect("a folder");
    let script = |name: &str| Command::new(repository().join("scripts").join(name));
    run(script("release").arg("build").arg(release.path()));
    run(script("release").arg("finish").arg(release.path()));
    let checked = run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(release.path()));
    for file in [".deb", "-linux.tar.gz", ".cdx.json", "-image-", ".tgz"] {
        assert!(checked.contains(file), "the release lacks {file}:\n{checked}");
    }
    let version = run(script("image").args(["run", "--", "version"]));
    let commit = run(Command::new("git").args(["rev-parse", "HEAD"]).current_dir(repository()));
    assert_eq!(version, format!("walpost {} ({})\n", env!("CARGO_PKG_VERSION"), &commit[..12]));
    assert_image_publishes_with_the_settings_of_compose();

    let sources = tempfile::tempdir().expect("a folder");
    let copy = r#"git ls-files -z | xargs -0 cp -p --parents -t "$0" && echo "// $0" >>"$0/src/main.rs""#;
    run(Command::new("sh").args(["-c", copy]).arg(sources.path()).current_dir(repository()));
    let rebuilt = script("image").arg("build").arg(sources.path()).output().expect("the script starts");
    let log = String::from_utf8_lossy(&rebuilt.stderr);
    let compiled: Vec<&str> = log.lines().filter_map(|line| line.trim().strip_prefix("Compiling ")).collect();
    assert!(rebuilt.status.success() && matches!(compiled[..], [only] if only.starts_with("walpost ")), "{log}");

    let compose = fs::read_to_string(repository().join("docker-compose.yml")).expect("a file of the repository");
    let build = &YamlLoader::load_from_str(&compose).expect("YAML")[0]["services"]["walpost"]["build"];
    run(script("image").arg("build").env("CARGO_PROFILE", build["args"]["CARGO_PROFILE"].as_str().expect("a profile")));
    assert_image_publishes_with_the_settings_of_compose();
}

/// Only the addresses differ from `docker-compose.yml`, because all servers are on loopback here.
fn assert_image_publishes_with_the_settings_of_compose() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let read = |path: &str| fs::read_to_string(repository().join(path)).expect("a file of the repository");
    let services = &YamlLoader::load_from_str(&read("docker-compose.yml")).expect("YAML")[0]["services"];
    let text = |value: &yaml_rust2::Yaml| value.as_str().expect("a string").to_owned();
    let [user, password, database] = ["POSTGRES_USER", "POSTGRES_PASSWORD", "POSTGRES_DB"]
        .map(|name| text(&services["postgres"]["environment"][name]));
    let sql = postgres.create_database(&database);
    sql.execute(&format!("create role {user} superuser login password '{password}'"));
    sql.execute(&read("sql/001_outbox_table.sql"));

    let mut command = format!("'{}' run", repository().join("scripts/image").display());
    for (name, value) in services["walpost"]["environment"].as_hash().expect("variables") {
        let value = (text(value).replace("@postgres:5432", &format!("@localhost:{}", postgres.port)))
            .replace("kafka:9092", &kafka.bootstrap())
            .replace("0.0.0.0:9464", "$WALPOST_HTTP");
        command += &format!(" \"{}={value}\"", text(name));
    }
    // The kit does not pass on the variables by which the script finds the image.
    let cache =
        ["WALPOST_CACHE", "XDG_CACHE_HOME"].map(|name| format!("{name}='{}'", std::env::var(name).unwrap_or_default()));
    let cache = cache.join(" ");
    let arguments: Vec<String> = services["walpost"]["command"].as_vec().expect("a list").iter().map(text).collect();
    let relay = walpost(&arguments.join(" ")).installed_at(wrapper(&format!("env {cache} {command} --"))).spawn();
    relay.wait_streaming();
    let aggregate = format!("image{}", unique());
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{aggregate}', '1', 'E', '[7]')"
    ));
    relay.wait_published(1, seconds(30));
    assert_eq!(relay.get("/runbook").expect("an answer").0, 200);
    relay.stop();
    let records = kafka.read(&[&format!("outbox.event.{aggregate}")]);
    assert_eq!(records.into_iter().map(|record| record.value).collect::<Vec<_>>(), [Some(b"[7]".to_vec())]);
}

/// A script that runs `command` with the script's arguments.
fn wrapper(command: &str) -> PathBuf {
    let path = new_dir("wrapper").join("walpost");
    fs::write(&path, format!("#!/bin/sh\nexec {command} \"$@\"\n")).expect("a file");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("an executable file");
    path
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the path of the package.
fn package(kind: &str, folder: &Path) -> String {
    let mut script = Command::new(repository().join("scripts/package"));
    // Compressing a binary with debug information would take most of the test.
    script.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let paths = run(script.args([kind, "--binary"]).arg(binary()).arg("--into").arg(folder));
    paths.lines().next().expect("a path").to_owned()
}

fn assert_publishes(binary: PathBuf) {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let installed = |arguments: &str| fixture.walpost(arguments).installed_at(binary.clone()).succeeds(seconds(60));
    installed("setup");
    let workload = fixture.workload().rows(10);
    let expected = workload.run();
    installed("run --until-caught-up");
    kafka.verify(&workload, &expected).assert_exactly_once();
}
