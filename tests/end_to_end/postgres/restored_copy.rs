//! A relay starts on a copy of its database, which has the checkpoint and lacks the slot. It publishes nothing until
//! the operator has recovered, and then no row is missing. Restores that keep the slot are in `history_fork`.

use std::process::Command;

use kit::*;

/// Creates the original outbox, in which rows 1 and 2 are published and row 3 is only committed.
fn original(postgres: &Postgres) -> NumberedOutbox<'static> {
    let outbox = NumberedOutbox::new(postgres, Kafka::shared());
    outbox.insert(1..=2);
    outbox.fixture.catch_up(seconds(60));
    outbox.insert([3]);
    outbox
}

fn switch_to(outbox: &mut NumberedOutbox, url: String) {
    outbox.fixture.url = url;
    outbox.reconnect();
}

/// Moves the outbox to another server. The adoption succeeds, but the missing slot still needs a decision.
#[track_caller]
fn adopt_at(outbox: &mut NumberedOutbox, url: String) {
    switch_to(outbox, url);
    let refused = outbox.fixture.walpost("recover --all-rows --yes").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("may be a copy"), "{refused:?}");
    let adopted = outbox.fixture.walpost("setup --adopt").output(seconds(60));
    assert!(adopted.code == 100 && adopted.stdout.contains("adopted"), "{adopted:?}");
}

/// `needs_all_rows` means that the copy's transaction ids do not show which rows were published.
#[track_caller]
fn assert_stops_until_recovered(outbox: &NumberedOutbox, needs_all_rows: bool) {
    outbox.insert([4]);
    let relay = outbox.fixture.walpost("run --setup").spawn();
    relay.wait_state("lost", seconds(60));
    assert_eq!(outbox.arrived(), [1, 2]);
    let recovery = outbox.fixture.walpost("recover --yes").output(seconds(60));
    assert_eq!(recovery.code, if needs_all_rows { 100 } else { 0 }, "{recovery:?}");
    if needs_all_rows {
        assert!(recovery.stderr.contains("`walpost recover --all-rows`"), "{recovery:?}");
        outbox.fixture.walpost("recover --all-rows --yes").succeeds(seconds(60));
    }
    outbox.insert([5]);
    outbox.wait_contains(1..=5);
    relay.stop();
    assert!(outbox.arrived().ends_with(&[3, 4, 5]), "{:?}", outbox.arrived());
    let records = Kafka::shared().read(&[&outbox.topic]);
    let tokens: Vec<String> = records.iter().filter_map(|record| record.header("token")).collect();
    assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn a_database_created_from_a_template_leaves_the_slot_to_the_original() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = original(&postgres);
    let (name, confirmed) = (outbox.fixture.name.clone(), outbox.confirmed());
    let admin = postgres.sql("postgres");
    admin.execute(&format!("select pg_terminate_backend(pid) from pg_stat_activity where datname = '{name}'"));
    admin.execute(&format!("create database restored template {name}"));
    switch_to(&mut outbox, postgres.url("restored"));
    for command in ["run --until-caught-up", "setup --accept-gap", "recover --all-rows --yes", "teardown --yes"] {
        let output = outbox.fixture.walpost(command).output(seconds(60));
        assert_ne!(output.code, 0, "{command}: {output:?}");
        assert!(output.stderr.contains(&format!("belongs to database {name}")), "{command}: {output:?}");
    }
    assert_eq!(outbox.confirmed(), confirmed);
    // Dropping the database also drops its slot.
    admin.execute(&format!("drop database {name}"));
    assert_stops_until_recovered(&outbox, true);
}

#[test]
fn a_base_backup_is_recovered_from_its_horizon_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = original(&postgres);
    let backup = postgres.base_backup();
    // Like `pg_basebackup`, this copies the WAL up to the end of the backup, and no slots.
    let wal = outbox.sql.value("select current_setting('data_directory') || '/pg_wal'");
    assert!(Command::new("cp").arg("-a").arg(wal).arg(&backup).status().expect("cp").success());
    let mut copy = postgres.of_disk(&backup);
    copy.drop_slots();
    copy.start();
    let url = copy.url(&outbox.fixture.name);
    adopt_at(&mut outbox, url);
    assert_stops_until_recovered(&outbox, false);
}

#[test]
fn a_dump_restored_on_another_server_needs_all_rows_slow() {
    // Any `pg_dump` can read the oldest version.
    let postgres = Postgres::start_major(MAJORS[0]);
    let mut outbox = original(&postgres);
    let Ok(dump) = Command::new("pg_dump").args(["--inserts", &outbox.fixture.url]).output() else {
        return skip("pg_dump is not installed");
    };
    assert!(dump.status.success(), "{}", String::from_utf8_lossy(&dump.stderr));
    let dump = String::from_utf8_lossy(&dump.stdout);
    // The newest minor releases keep a version in each column's options. An older `pg_dump` copies it, and an older
    // server rejects it.
    let is_portable = |line: &&str| !line.starts_with('\\') && !line.contains("SET (pg_attver=");
    let statements: Vec<&str> = dump.lines().filter(is_portable).collect();
    let other = Postgres::start_major(MAJOR);
    other.create_database("restored").execute(&statements.join("\n"));
    adopt_at(&mut outbox, other.url("restored"));
    assert_stops_until_recovered(&outbox, true);
}

/// The first message is parked as a row, and those behind it as records with their tokens.
#[test]
fn tokens_of_parked_messages_ascend_when_the_epoch_advances() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages alter payload drop not null");
    outbox.sql.execute(&outbox.row("k", [1]).replace(r#"'{"n": 1}'"#, "null"));
    outbox.insert([2, 3]);
    outbox.fixture.catch_up(seconds(60));
    let epoch = outbox.sql.number("select epoch from walpost.checkpoint");
    wait_for(seconds(10), "the next second", || {
        outbox.sql.is_true(&format!("select extract(epoch from now()) > {epoch} + 1"))
    });
    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.start();
    let relay = outbox
        .fixture
        .walpost("run")
        .env("WALPOST_ON_NULL_PAYLOAD", "tombstone")
        .env("WALPOST_LOG_LEVEL", "debug")
        .spawn();
    relay.wait_log("new tokens have epoch", seconds(40));
    outbox.fixture.walpost("parked retry --all").succeeds(seconds(30));
    wait_for(seconds(60), "the queue to be published", || kafka.count(&[&outbox.topic]) == 3);
    let tokens: Vec<String> = kafka.read(&[&outbox.topic]).iter().filter_map(|record| record.header("token")).collect();
    assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}
