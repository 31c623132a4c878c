//! `doctor`, `setup`, `run` and `recover` agree on what a database lacks, and their remedies work.

use serde_json::Value;

use crate::kit::*;

/// The outcome and the finding of the last check of this name.
fn check(doctor: WalpostCommand, name: &str) -> String {
    let report: Value = serde_json::from_str(&doctor.arg("--json").output(seconds(60)).stdout).expect("JSON");
    let check = report["checks"].as_array().expect("checks").iter().rfind(|check| check["name"] == name);
    let check = check.unwrap_or_else(|| panic!("no {name} in {report:#}"));
    format!("{}: {}", check["outcome"].as_str().unwrap_or_default(), check["saw"])
}

/// Postgres 16 calls every invalidated slot both lost and conflicting, and names no reason.
#[test]
fn on_16_a_recovery_conflict_is_told_from_removed_wal() {
    let (kafka, mut primary) = (Kafka::shared(), Postgres::start_major(16));
    let scene = Scene::new(&primary, kafka, Table::Walpost);
    let standby = primary.copy(true, &["hot_standby_feedback = off"]);
    let (sql, url) = (scene.sql(), standby.url(&scene.name));
    let on_standby = Scene { url: url.clone(), ..scene.clone() };
    let create = "select pg_create_logical_replication_slot(current_database(), 'pgoutput')";
    let creating = std::thread::spawn(move || Sql::connect(&url).execute(create));
    wait_for(seconds(60), "a slot on the standby", || {
        sql.execute("select pg_log_standby_snapshot()");
        creating.is_finished()
    });
    creating.join().expect("a slot");
    let is_lost = |scene: &Scene| scene.sql().is_true("select wal_status = 'lost' from pg_replication_slots");

    // This also ends the hold of the primary's slot on old catalog rows.
    sql.execute("alter system set max_slot_wal_keep_size = 0");
    sql.execute("select pg_reload_conf()");
    wait_for(seconds(60), "the primary to remove its slot's WAL", || {
        sql.execute("create table churn (); drop table churn; select pg_switch_wal()");
        let replayed =
            format!("select pg_last_wal_replay_lsn() >= '{}'", sql.value("select pg_current_wal_flush_lsn()"));
        wait_for(seconds(60), "the standby to catch up", || on_standby.sql().is_true(&replayed));
        sql.execute("checkpoint");
        is_lost(&scene)
    });
    let found = check(scene.walpost("doctor"), "slot.position");
    assert!(found.starts_with("fail") && found.contains("max_slot_wal_keep_size"), "{found}");

    wait_for(seconds(60), "a recovery conflict", || {
        sql.execute("create table churn (); drop table churn");
        sql.execute("vacuum pg_class");
        is_lost(&on_standby)
    });
    wait_for(seconds(20), "the conflict in the log", || standby.log().contains("conflicted with xid horizon"));
    on_standby.sql().execute("select pg_promote()");
    let found = check(on_standby.walpost("doctor"), "slot.position");
    assert!(found.contains("(rows_removed)") && found.contains("hot_standby_feedback"), "{found}");
}

#[test]
fn a_relay_that_may_not_read_its_checkpoint_streams_and_its_remedy_works() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let case = Case::new(&postgres, kafka);
    case.sql.execute("create role relay login replication");
    let url = postgres.url_as("relay", &case.scene.name);
    let as_relay = |arguments| case.scene.walpost(arguments).env("WALPOST_DATABASE_URL", &url);
    case.insert([1]);
    let log = as_relay("run --until-caught-up").succeeds(seconds(60)).stderr;
    assert!(
        log.contains("gap detection is off") && log.contains("`walpost setup --grants ROLE --accept-gap`"),
        "{log}"
    );
    assert!(check(as_relay("doctor"), "rights.checkpoint").starts_with("warn"));
    case.insert([2]);
    case.scene.walpost("setup --grants relay --accept-gap").succeeds(seconds(30));
    case.insert([3]);
    assert!(!as_relay("run --until-caught-up").succeeds(seconds(60)).stderr.contains("gap detection is off"));
    case.wait_arrived(&[1, 2, 3]);
}

#[test]
fn doctor_fails_if_commits_need_a_standby_and_there_is_none() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::new(&postgres, kafka, Table::Walpost);
    scene.sql().execute("alter system set synchronous_standby_names = '*'");
    scene.sql().execute("select pg_reload_conf()");
    wait_for(seconds(30), "the reload", || scene.sql().value("show synchronous_standby_names") == "*");
    assert!(check(scene.walpost("doctor"), "server.synchronous_standby_names").starts_with("fail"));
}

#[test]
fn the_remedy_for_a_table_that_left_the_publication_begins_with_setup() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let case = Case::new(&postgres, kafka);
    let relay = case.scene.walpost("run").spawn();
    relay.wait_streaming();
    case.sql.execute("alter publication walpost drop table outbox_messages");
    case.insert([1]);
    wait_for(seconds(40), "the remedy", || relay.readyz().1.contains("`walpost setup`; then `walpost recover`"));
    assert_eq!(case.scene.walpost("setup").output(seconds(30)).code, 100);
    case.scene.walpost("recover --yes").succeeds(seconds(60));
    case.wait_arrived(&[1]);
    relay.stop();
}

#[test]
fn a_row_filter_that_differs_from_the_setting_is_refused_by_every_command() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let case = Case::without_setup(&postgres, kafka);
    case.sql.execute("alter table outbox_messages alter aggregate_id type varchar(50)");
    let (old, new) = ("aggregate_id='k'", "aggregate_id::text in ('k','mail') and id between 1 and 99");
    let with = |filter, arguments| case.scene.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    let refused = |filter, arguments| {
        let output = with(filter, arguments).output(seconds(60));
        assert!(output.code == 78 && output.stderr.contains("route.row_filter"), "{arguments}: {}", output.stderr);
        output.stderr
    };
    with(old, "setup").succeeds(seconds(30));
    assert!(check(with(old, "doctor"), "publication.row_filter").starts_with("ok"));
    with(old, "run --until-caught-up").succeeds(seconds(60));

    case.sql.execute("alter publication walpost set table outbox_messages");
    case.sql.execute(&case.row("mail", [1]));
    refused(old, "recover --yes");
    assert_eq!(with(old, "setup").output(seconds(30)).code, 100);
    with(old, "recover --yes").succeeds(seconds(60));

    assert!(check(with(new, "doctor"), "publication.table").starts_with("fail"));
    refused(new, "run --until-caught-up");
    case.sql.execute(refused(new, "setup").split('`').nth(1).expect("a statement"));
    with(new, "setup --accept-gap").succeeds(seconds(30));
    case.sql.execute(&case.row("mail", [2]));
    with(new, "run --until-caught-up").succeeds(seconds(60));
    case.wait_arrived(&[2]);
}

#[test]
fn the_row_filter_of_a_shard_is_compared_without_the_term_that_selects_the_shard() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::without_setup(&postgres, kafka, Table::Walpost);
    let with = |filter, arguments| scene.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    let (old, new) = ("id > 0 and event_type like 'e%'", "id > 0");
    with(old, "setup --shards 2").succeeds(seconds(60));
    with(old, "run --until-caught-up").succeeds(seconds(60));
    assert_eq!(with(new, "run --until-caught-up").output(seconds(60)).code, 78);
}
