//! `doctor`, `setup`, `run` and `recover` agree on what a database lacks, and their remedies work.

use kit::*;

#[track_caller]
fn check(doctor: WalpostCommand, name: &str) -> DoctorCheck {
    doctor.arg("--json").output(seconds(60)).check(name)
}

/// Postgres 16 calls every invalidated slot both lost and conflicting, and names no reason.
#[test]
fn doctor_distinguishes_a_recovery_conflict_from_removed_wal_on_16_slow() {
    let (kafka, mut primary) = (Kafka::shared(), Postgres::start_major(16));
    let fixture = OutboxFixture::new(&primary, kafka, TablePreset::Walpost);
    let standby = primary.copy(true, &["hot_standby_feedback = off"]);
    let (sql, url) = (fixture.sql(), standby.url(&fixture.name));
    let on_standby = OutboxFixture { url: url.clone(), ..fixture.clone() };
    let create = "select pg_create_logical_replication_slot(current_database(), 'pgoutput')";
    let creating = std::thread::spawn(move || Sql::connect(&url).execute(create));
    wait_for(seconds(60), "a slot on the standby", || {
        sql.execute("select pg_log_standby_snapshot()");
        creating.is_finished()
    });
    creating.join().expect("a slot");
    let is_lost =
        |fixture: &OutboxFixture| fixture.sql().is_true("select wal_status = 'lost' from pg_replication_slots");

    // This also ends the hold of the primary's slot on old catalog rows.
    sql.execute("alter system set max_slot_wal_keep_size = 0");
    sql.execute("select pg_reload_conf()");
    wait_for(seconds(60), "the primary to remove its slot's WAL", || {
        sql.execute("create table churn (); drop table churn; select pg_switch_wal()");
        let replayed =
            format!("select pg_last_wal_replay_lsn() >= '{}'", sql.value("select pg_current_wal_flush_lsn()"));
        wait_for(seconds(60), "the standby to catch up", || on_standby.sql().is_true(&replayed));
        sql.execute("checkpoint");
        is_lost(&fixture)
    });
    let found = check(fixture.walpost("doctor"), "slot.position");
    assert!(found.outcome == "fail" && found.saw.contains("max_slot_wal_keep_size"), "{found:?}");

    wait_for(seconds(60), "a recovery conflict", || {
        sql.execute("create table churn (); drop table churn");
        sql.execute("vacuum pg_class");
        is_lost(&on_standby)
    });
    wait_for(seconds(20), "the conflict in the log", || standby.log().contains("conflicted with xid horizon"));
    on_standby.sql().execute("select pg_promote()");
    let found = check(on_standby.walpost("doctor"), "slot.position");
    assert!(found.saw.contains("(rows_removed)") && found.saw.contains("hot_standby_feedback"), "{found:?}");
}

#[test]
fn doctor_fails_if_commits_need_a_standby_and_there_is_none() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("alter system set synchronous_standby_names = '*'");
    fixture.sql().execute("select pg_reload_conf()");
    wait_for(seconds(30), "the reload", || fixture.sql().value("show synchronous_standby_names") == "*");
    assert_eq!(check(fixture.walpost("doctor"), "server.synchronous_standby_names").outcome, "fail");
}

#[test]
fn the_remedy_for_a_table_that_left_the_publication_begins_with_setup() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    outbox.sql.execute("alter publication walpost drop table outbox_messages");
    outbox.insert([1]);
    wait_for(seconds(40), "the remedy", || {
        relay.readyz().1.contains("`walpost setup`, as its owner; then run `walpost recover`")
    });
    assert_eq!(outbox.fixture.walpost("setup").output(seconds(30)).code, 100);
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    outbox.wait_arrived(&[1]);
    relay.stop();
}

#[test]
fn a_row_filter_that_differs_from_the_setting_is_refused_by_every_command() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages alter aggregate_id type varchar(50)");
    let (old, new) = ("aggregate_id='k'", "aggregate_id::text in ('k','mail') and id between 1 and 99");
    let with = |filter, arguments| outbox.fixture.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    let refused = |filter, arguments| {
        let output = with(filter, arguments).output(seconds(60));
        assert!(output.code == 78 && output.stderr.contains("route.row_filter"), "{arguments}: {}", output.stderr);
        output.stderr
    };
    with(old, "setup").succeeds(seconds(30));
    assert_eq!(check(with(old, "doctor"), "publication.row_filter").outcome, "ok");
    with(old, "run --until-caught-up").succeeds(seconds(60));

    outbox.sql.execute("alter publication walpost set table outbox_messages");
    outbox.sql.execute(&outbox.row("mail", [1]));
    refused(old, "recover --yes");
    assert_eq!(with(old, "setup").output(seconds(30)).code, 100);
    with(old, "recover --yes").succeeds(seconds(60));

    assert_eq!(check(with(new, "doctor"), "publication.table").outcome, "fail");
    refused(new, "run --until-caught-up");
    outbox.sql.execute(refused(new, "setup").split('`').nth(1).expect("a statement"));
    with(new, "setup --accept-gap").succeeds(seconds(30));
    outbox.sql.execute(&outbox.row("mail", [2]));
    with(new, "run --until-caught-up").succeeds(seconds(60));
    outbox.wait_arrived(&[2]);
}

#[test]
fn a_row_filter_on_an_enum_is_refused_with_a_remedy_that_works() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "target text");
    outbox.sql.execute(
        "create type destination as enum ('kafka', 'mail');
         alter table outbox_messages add destination destination",
    );
    let refusal = outbox.set("ROUTE_ROW_FILTER", "destination::text = 'kafka'").refuses("setup", 78);
    assert!(refusal.contains("a text column that a trigger fills"), "{refusal}");

    outbox.sql.execute(
        "create function copy() returns trigger language plpgsql as 'begin new.target = new.destination; return new; end';
         create trigger copy before insert on outbox_messages for each row execute function copy()",
    );
    outbox.set("ROUTE_ROW_FILTER", "target = 'kafka'").run("setup");
    outbox
        .sql
        .execute("insert into outbox_messages (payload, destination) values ('letter', 'mail'), ('event', 'kafka')");
    outbox.catch_up();
    assert_eq!(outbox.published(), "event");
}

#[test]
fn the_row_filter_of_a_shard_is_compared_without_the_term_that_selects_the_shard() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let with = |filter, arguments| fixture.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    let (old, new) = ("id > 0 and event_type like 'e%'", "id > 0");
    with(old, "setup --shards 2").succeeds(seconds(60));
    with(old, "run --until-caught-up").succeeds(seconds(60));
    assert_eq!(with(new, "run --until-caught-up").output(seconds(60)).code, 78);
}
