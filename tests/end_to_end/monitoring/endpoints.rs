//! The endpoints, status fields, metrics and exit codes that scripts and dashboards rely on.

use std::collections::BTreeSet;
use std::fs;

use kit::*;

#[test]
fn a_streaming_relay_serves_probes_status_and_metrics() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "7d").spawn();
    relay.wait_streaming();
    fixture.workload().rows(200).run();
    relay.wait_published(200, seconds(30));
    for (path, wanted) in
        [("/livez", 200), ("/readyz", 200), ("/metrics", 200), ("/status", 200), ("/", 200), ("/nothing", 404)]
    {
        let (code, body) = relay.get(path).expect("an answer");
        assert_eq!(code, wanted, "{path}: {body}");
    }
    let status = relay.status();
    for field in [
        "/state",
        "/reason",
        "/remedy",
        "/slot/name",
        "/slot/active",
        "/slot/wal_status",
        "/slot/restart_lsn",
        "/slot/confirmed_flush_lsn",
        "/slot/retained_wal_bytes",
        "/slot/safe_wal_bytes",
        "/lag_bytes",
        "/oldest_unconfirmed_seconds",
        "/in_flight/messages",
        "/in_flight/bytes",
        "/parked/messages",
        "/parked/keys",
        "/published",
        "/kafka/connected",
        "/kafka/error",
        "/postgres/connected",
        "/postgres/error",
        "/version",
    ] {
        assert!(status.pointer(field).is_some(), "the status has no {field}: {status}");
    }
    assert_eq!(status["slot"]["name"], fixture.name.as_str());
    assert_eq!(status["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(status["published"], 200);

    let (_, metrics) = relay.get("/metrics").expect("metrics");
    for name in [
        "walpost_end_to_end_latency_seconds_bucket",
        "walpost_publish_latency_seconds_bucket",
        "walpost_oldest_unconfirmed_age_seconds",
        "walpost_confirmed_flush_age_seconds",
        "walpost_messages_published_total",
        "walpost_bytes_published_total",
        "walpost_messages_failed_total",
        "walpost_messages_skipped_total",
        "walpost_retries_total",
        "walpost_in_flight_messages",
        "walpost_in_flight_bytes",
        "walpost_slot_lag_bytes",
        "walpost_slot_retained_wal_bytes",
        "walpost_slot_wal_status",
        "walpost_leader",
        "walpost_connected",
        "walpost_build_info",
        "process_resident_memory_bytes",
    ] {
        assert!(metrics.lines().any(|line| line.starts_with(name)), "no metric {name}");
    }
    assert_eq!(relay.metric("walpost_messages_published_total", ""), Some(200.0));
    assert_eq!(relay.metric("walpost_leader", ""), Some(1.0));
    assert_eq!(relay.metric("walpost_connected", ""), Some(2.0));
    assert!(!metrics.contains("key-1"), "a metric carries a key");
    let shown = metric_names(&metrics);
    for file in ["deploy/prometheus/walpost.rules.yml", "deploy/grafana/walpost.json"] {
        let text = fs::read_to_string(repository().join(file)).expect("a readable file");
        let used = metric_names(&text);
        assert!(used.len() > 10, "{file}: {used:?}");
        let missing: Vec<_> = used.difference(&shown).collect();
        assert!(missing.is_empty(), "{file} uses what the relay does not show: {missing:?}");
    }
    let place = format!("/{}\",relay=\"walpost\",slot=\"{}\"}} 1\n", fixture.name, fixture.name);
    assert!(metrics.contains(&place), "replicas of an outbox cannot be told from others: {metrics}");
    assert!(relay.metric("walpost_last_prune_timestamp_seconds", "").is_some_and(|at| at > 1e9), "nothing is pruned");

    // The command queries the running relay and prints the same JSON.
    let asked =
        fixture.walpost("status --json").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).succeeds(seconds(20));
    let asked: serde_json::Value = serde_json::from_str(&asked.stdout).expect("JSON");
    assert_eq!(asked["state"], "streaming");
    assert_eq!(asked["slot"]["name"], fixture.name.as_str());
    relay.stop();
    let off =
        fixture.walpost("status --json").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(20));
    let off: serde_json::Value = serde_json::from_str(&off.stdout).expect("JSON");
    assert_eq!(off["state"], "not_running");
    assert_eq!(off["slot"]["active"], false, "the slot is shown also without a relay");

    for line in relay.log().lines() {
        let parsed: Result<serde_json::Value, _> = serde_json::from_str(line);
        assert!(parsed.is_ok(), "not JSON: {line}");
    }
}

/// Returns every word that looks like the name of a walpost metric or a process metric.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    words.filter(|word| word.starts_with("walpost_") || word.starts_with("process_")).collect()
}

#[test]
fn the_end_to_end_latency_is_measured_for_every_row() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let began = std::time::Instant::now();
    fixture.workload().writers(1).rows(300).largest_transaction(1).run();
    relay.wait_published(300, seconds(30));
    let name = "walpost_end_to_end_latency_seconds";
    let count = relay.metric(&format!("{name}_count"), "").expect("a histogram");
    let mean = relay.metric(&format!("{name}_sum"), "").expect("a histogram") / count;
    assert_eq!(count, 300.0);
    let most = began.elapsed().as_secs_f64();
    assert!(0.0 < mean && mean < most, "the mean is {mean} s, and all rows arrived within {most} s");
    relay.stop();
}

#[test]
fn wrong_usage_and_wrong_settings_have_their_own_exit_codes() {
    let code = |command: WalpostCommand| command.output(seconds(20));
    assert_eq!(code(walpost("run --no-such-flag")).code, 2);
    assert_eq!(code(walpost("no-such-command")).code, 2);
    let nothing = code(walpost("run"));
    assert_eq!(nothing.code, 78, "{nothing:?}");
    let misspelt = code(walpost("config check").env("WALPOST_DATABSE_URL", "x"));
    assert_eq!(misspelt.code, 78);
    let said = misspelt.stdout + &misspelt.stderr;
    assert!(
        said.contains("WALPOST_DATABSE_URL") && said.contains("WALPOST_DATABASE_URL"),
        "the right name is not named: {said}"
    );
    let broken =
        code(walpost("run -X acks=1").env("WALPOST_BROKERS", "x:1").env("WALPOST_DATABASE_URL", "postgres://x/y"));
    assert_eq!(broken.code, 78, "{broken:?}");
    assert!(broken.stderr.contains("acks"), "{}", broken.stderr);
    let version: serde_json::Value =
        serde_json::from_str(&walpost("version --json").succeeds(seconds(10)).stdout).expect("JSON");
    assert_eq!(version["version"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn secrets_are_never_shown() {
    let show = walpost("config show")
        .env("WALPOST_DATABASE_URL", "postgres://app:hunter2@db/app")
        .env("WALPOST_BROKERS", "kafka:9092")
        .env("WALPOST_KAFKA_SASL_PASSWORD", "hunter3");
    for arguments in ["", "--json"] {
        let output = show.clone().args(arguments).succeeds(seconds(10));
        assert!(!(output.stdout + &output.stderr).contains("hunter"), "config show {arguments} shows a secret");
    }
}
