//! `doctor` predicts a failover to each host of the connection string, with only the relay's privileges.

use kit::*;

/// A primary with an outbox, and a standby that does not synchronize slots.
struct Cluster {
    first: Postgres,
    second: Postgres,
    fixture: OutboxFixture,
}

impl Cluster {
    fn new(major: u32) -> Cluster {
        let mut first = Postgres::start_major(major);
        let mut fixture = OutboxFixture::without_setup(&first, Kafka::shared(), TablePreset::Walpost);
        fixture.sql().execute("create role relay login replication");
        fixture.walpost("setup --grants relay").succeeds(seconds(30));
        fixture.sql().value("select pg_create_physical_replication_slot('second', true)");
        let second = first.copy(true, &["primary_slot_name = 'second'"]);
        fixture.url = format!("postgres://relay@127.0.0.1:{},127.0.0.1:{}/{}", first.port, second.port, fixture.name);
        fixture.url += "?target_session_attrs=read-write";
        wait_standby(&first);
        Cluster { first, second, fixture }
    }

    fn doctor(&self) -> CommandOutput {
        self.doctor_with("WALPOST_DATABASE_URL", &self.fixture.url)
    }

    fn doctor_with(&self, variable: &str, value: &str) -> CommandOutput {
        self.fixture.walpost("doctor --json").env(variable, value).output(seconds(60))
    }

    /// Promotes the second server, and makes the first its standby.
    fn switch_over(&mut self) {
        self.first.stop(ShutdownMode::Fast, seconds(30));
        let sql = self.second.sql("postgres");
        assert!(sql.is_true("select pg_promote(true, 30)"));
        sql.value("select pg_create_physical_replication_slot('first', true)");
        self.first.follow(&self.second);
        self.first.conf("primary_slot_name = 'first'\nhot_standby_feedback = on");
        self.first.start();
        wait_standby(&self.second);
    }
}

fn wait_standby(primary: &Postgres) {
    let sql = primary.sql("postgres");
    let replayed = "select count(*) = 1 from pg_stat_replication where replay_lsn >= pg_current_wal_flush_lsn()";
    wait_for(seconds(30), "the standby to catch up", || sql.is_true(replayed));
}

fn set(postgres: &Postgres, name: &str, value: &str) {
    let sql = postgres.sql("postgres");
    sql.execute(&format!("alter system set {name} = '{value}'"));
    sql.execute("select pg_reload_conf()");
    wait_for(seconds(30), name, || sql.value(&format!("show {name}")) == value);
}

/// Asserts the outcome of a check, and a text in its finding or its remedy.
#[track_caller]
fn expect(report: &CommandOutput, name: &str, outcome: &str, text: &str) -> DoctorCheck {
    let check = report.check(name);
    assert!(check.outcome == outcome && (check.saw.contains(text) || check.remedy.contains(text)), "{check:?}");
    check
}

#[track_caller]
fn statement(check: &DoctorCheck) -> &str {
    check.remedy.split('`').nth(1).expect("a statement in the remedy")
}

#[test]
fn doctor_tells_a_synchronized_slot_from_a_missing_and_a_stale_one_slow() {
    let mut cluster = Cluster::new(17);
    set(&cluster.first, "max_slot_wal_keep_size", "1GB");
    set(&cluster.second, "max_slot_wal_keep_size", "-1");
    let report = cluster.doctor();
    expect(&report, "connection.hosts", "ok", "2 hosts");
    expect(&report, "slot.failover", "warn", &cluster.second.port.to_string());
    expect(&report, "standby.settings", "warn", "sync_replication_slots = off");
    expect(&report, "standby.wal_cap", "warn", "1GB");
    expect(&report, "server.synchronized_standby_slots", "warn", "synchronous_standby_names");

    let relay = cluster.fixture.walpost("run").spawn();
    set(&cluster.second, "hot_standby_feedback", "on");
    set(&cluster.second, "sync_replication_slots", "on");
    let (first, second) = (cluster.first.sql("postgres"), cluster.second.sql("postgres"));
    wait_for(seconds(90), "a copied slot", || {
        // The copy stays temporary until the slot has advanced.
        first.grow_wal();
        first.value("select pg_log_standby_snapshot()");
        second.is_true("select synced and not temporary from pg_replication_slots")
    });
    relay.stop();
    set(&cluster.second, "synchronized_standby_slots", "second");
    expect(&cluster.doctor(), "standby.promotion", "warn", "its own slot");
    set(&cluster.second, "synchronized_standby_slots", "");
    let report = cluster.doctor();
    expect(&report, "slot.failover", "ok", "every standby");
    expect(&report, "standby.promotion", "ok", "would continue");

    cluster.first.conf("sync_replication_slots = on");
    cluster.switch_over();
    let stale = expect(&cluster.doctor(), "standby.promotion", "warn", "stale slot");
    let only_primary = cluster.second.url(&cluster.fixture.name);
    assert_ne!(cluster.doctor_with("WALPOST_DATABASE_URL", &only_primary).check("slot.failover").outcome, "ok");
    cluster.first.sql("postgres").execute(statement(&stale));
    assert!(!cluster.doctor().check("standby.promotion").saw.contains("stale"));
}

#[test]
fn doctor_predicts_the_recovery_that_follows_a_switchover_slow() {
    let mut cluster = Cluster::new(16);
    cluster.fixture.catch_up(seconds(40));
    let report = cluster.doctor();
    expect(&report, "slot.recovery", "ok", "by itself");
    expect(&report, "standby.promotion", "warn", "by itself");
    assert!(!report.stdout.contains("standby.hidden") && !report.stdout.contains("table.message_id"), "{report:?}");
    let report = cluster.doctor_with("WALPOST_AUTO_RECOVER", "never");
    expect(&report, "slot.recovery", "warn", "auto_recover");
    expect(&report, "standby.promotion", "warn", "walpost recover");

    cluster.switch_over();
    expect(&cluster.doctor(), "slot.position", "fail", "by itself");
    let relay = cluster.fixture.walpost("run").spawn();
    relay.wait_streaming();
    relay.stop();
    expect(&cluster.doctor(), "standby.promotion", "warn", "stale slot");

    // A slot that is advanced on the standby, as Patroni does, counts as a copy.
    wait_standby(&cluster.second);
    let advance = "select pg_replication_slot_advance(current_database(), pg_last_wal_replay_lsn())";
    cluster.first.sql(&cluster.fixture.name).value(advance);
    expect(&cluster.doctor(), "slot.failover", "ok", "every standby");
}

#[test]
fn doctor_names_what_it_cannot_see_and_reports_a_second_primary_slow() {
    let mut cluster = Cluster::new(14);
    let only_primary = cluster.first.url_as("relay", &cluster.fixture.name);
    let report = cluster.doctor_with("WALPOST_DATABASE_URL", &only_primary);
    expect(&report, "slot.failover", "warn", "standby.hidden");
    cluster.first.sql("postgres").execute(statement(&expect(&report, "standby.hidden", "skip", "pg_read_all_stats")));
    expect(&cluster.doctor_with("WALPOST_DATABASE_URL", &only_primary), "standby.promotion", "skip", "list every");

    let (any_host, _) = cluster.fixture.url.split_once('?').expect("parameters");
    expect(&cluster.doctor_with("WALPOST_DATABASE_URL", any_host), "connection.hosts", "warn", "target_session_attrs");
    let twice = cluster.fixture.url.replace(&format!(":{}", cluster.second.port), &format!(":{}", cluster.first.port));
    expect(&cluster.doctor_with("WALPOST_DATABASE_URL", &twice), "connection.hosts", "ok", "");
    expect(&cluster.doctor_with("WALPOST_COLUMNS_MESSAGE_ID", "id"), "table.message_id", "warn", "bigint");
    let patroni = cluster.first.sql("postgres");
    patroni.execute("set application_name = 'Patroni heartbeat'");
    expect(&cluster.doctor(), "slot.patroni", "warn", "ignore_slots");

    assert!(cluster.second.sql("postgres").is_true("select pg_promote(true, 30)"));
    expect(&cluster.doctor(), "connection.hosts", "fail", "timeline 2");
    cluster.second.stop(ShutdownMode::Fast, seconds(30));
    let report = cluster.doctor();
    expect(&report, "connection.hosts", "warn", &cluster.second.port.to_string());
    expect(&report, "slot.failover", "skip", "");
}
