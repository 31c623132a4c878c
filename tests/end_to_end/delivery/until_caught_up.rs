//! `run --until-caught-up` exits with 0 once everything that was committed before its start is confirmed.

use kit::*;

#[test]
fn the_run_ends_once_everything_is_confirmed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(30));
    let workload = fixture.workload().rows(3_000);
    let expected = workload.run();
    let written = fixture.sql().value("select pg_current_wal_insert_lsn()");
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
    let confirmed =
        format!("select confirmed_flush_lsn from pg_replication_slots where slot_name = '{}'", fixture.name);
    let confirmed = fixture.sql().value(&confirmed);
    // All rows precede `written`. The last kilobytes of WAL may come from other sessions.
    assert!(
        fixture.sql().is_true(&format!("select pg_wal_lsn_diff('{written}', '{confirmed}') < 100000")),
        "{confirmed}"
    );
    fixture.catch_up(seconds(30));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Rows that commit after the start are left to the next run, so continuous writes do not prevent the run from ending.
#[test]
fn the_run_ends_although_applications_keep_writing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(100);
    let load = workload.start();
    wait_for(seconds(20), "some rows", || load.committed() > 500);
    fixture.catch_up(seconds(40));
    let expected = load.stop();
    fixture.catch_up(seconds(40));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// `--to-stdout` is meant for application tests: it runs the real relay without a real broker.
#[test]
fn to_stdout_prints_the_records_in_wal_order() {
    let postgres = Postgres::start_major(MAJOR);
    let url = postgres.create_database("printed");
    TablePreset::Walpost.create(&url, "outbox_messages");
    let to_stdout =
        || walpost("run --setup --until-caught-up --to-stdout").postgres(&postgres, "printed").slot("printed");
    assert_eq!(to_stdout().succeeds(seconds(60)).stdout, "");
    for number in 1..=20 {
        url.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
             values ('type{}', 'key{}', 'Placed', '{number}')",
            number % 3,
            number % 5
        ));
    }
    let printed = to_stdout().succeeds(seconds(60)).stdout;
    let records: Vec<serde_json::Value> =
        printed.lines().map(|line| serde_json::from_str(line).expect("a JSON object on each line")).collect();
    let values: Vec<u32> = records.iter().map(|record| record["value"].as_str().unwrap().parse().unwrap()).collect();
    assert_eq!(values, (1..=20).collect::<Vec<_>>());
    assert_eq!((&records[0]["topic"], &records[0]["key"]), (&"outbox.event.type1".into(), &"key1".into()));
    assert_eq!(records[0]["headers"]["eventType"], "Placed");
}

#[test]
fn a_run_that_is_stopped_with_rows_unpublished_exits_with_75() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("TOPIC", "no.such.topic").set("TOPICS_CREATE", "never").set("SHUTDOWN_TIMEOUT", "3s");
    // A second signal ends the process at once.
    for (setup, signals) in [("setup", 2), ("setup", 1), ("setup --shards 2", 1)] {
        outbox.run(setup);
        outbox.add("waiting");
        let blocker = postgres.sql(&outbox.name);
        if signals == 2 {
            // The row cannot be deferred, so the first signal does not end the process.
            blocker.execute("begin; lock walpost.parked_messages in share mode");
        }
        let job = outbox.walpost("run --until-caught-up").spawn();
        let is_waiting = |status: &serde_json::Value| status["state"] == "waiting_for_topic";
        job.wait_status(seconds(60), "a waiting row", |status| {
            (is_waiting(status) || status["shards"].as_array()?.iter().any(is_waiting)).then_some(())
        });
        job.sigterm();
        if signals == 2 {
            job.wait_log("SIGTERM: stopping", seconds(30));
            job.sigterm();
        }
        assert_eq!(job.wait_exit(seconds(30)), 75, "{}", job.log());
        blocker.execute("rollback");
        outbox.run("teardown --yes");
        // The row would precede the next slot.
        outbox.sql.execute("truncate outbox_messages");
    }
}

#[test]
fn a_run_gives_up_if_kafka_goes_away_and_the_next_one_publishes_its_rows_slow() {
    let (mut kafka, postgres) = (Kafka::start_own(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("TOPICS_CREATE", "never").run("setup");
    outbox.add("waiting");
    let job = outbox.walpost("run --until-caught-up").kafka(&kafka).spawn();
    wait_for(seconds(60), "the deferred row", || {
        outbox.sql.number("select count(*) from walpost.parked_messages") == 1
    });
    kafka.kill9();
    assert_eq!(job.wait_exit(seconds(90)), 69, "{}", job.log());
    outbox.catch_up();
    assert_eq!(outbox.published(), "waiting");
}
