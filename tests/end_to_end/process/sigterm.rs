//! On SIGTERM the relay delivers and confirms what it has read, so that the next start causes no duplicates. A second
//! signal or the time limit ends the wait.

use kit::*;

#[test]
fn ten_restarts_under_load_cause_no_duplicates() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(60);
    let load = workload.start();
    for _ in 0..10 {
        let relay = fixture.walpost("run").spawn();
        relay.wait_published(500, seconds(60));
        relay.stop();
    }
    let expected = load.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn a_second_signal_ends_the_relay_at_once_slow() {
    let (mut kafka, postgres) = (Kafka::start_own(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    let mut expected = workload.run();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(40));
    kafka.kill9();
    expected.extend(workload.run());
    relay.wait_status(seconds(20), "rows in flight", |status| {
        (status["in_flight"]["messages"].as_u64()? > 0).then_some(())
    });
    relay.sigterm();
    hold(seconds(2), "the relay waits for Kafka after the first signal", || relay.is_running());
    relay.sigterm();
    relay.wait_exit(seconds(2));

    kafka.start();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
}

/// Frozen servers keep their connections open, but do not respond. The rows that were in flight are sent again.
#[test]
fn the_shutdown_timeout_holds_while_the_servers_are_frozen_slow() {
    let (kafka, postgres) = (Kafka::turn_on_one_broker(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    let mut expected = Vec::new();
    for kafka_hangs in [true, false] {
        let relay = fixture.walpost("run").env("WALPOST_SHUTDOWN_TIMEOUT", "3s").spawn();
        expected.extend(workload.run());
        relay.wait_published(500, seconds(40));
        if kafka_hangs {
            kafka.pause();
            expected.extend(workload.run());
            relay.wait_status(seconds(20), "rows in flight", |status| {
                (status["in_flight"]["messages"].as_u64()? > 0).then_some(())
            });
        }
        postgres.pause();
        relay.sigterm();
        relay.wait_exit(seconds(4));
        kafka.resume();
        postgres.resume();
        // The broker was fenced while it was frozen, and leads no partition until it has registered again.
        wait_for(seconds(60), "the broker to lead its partitions again", || kafka.is_in_sync());
    }
    let relay = fixture.walpost("run").spawn();
    relay.wait_leader();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    relay.stop();
}

/// If the checkpoint cannot be written within the time limit, delivered rows will be sent again. The last log line says
/// so.
#[test]
fn a_stop_that_cannot_confirm_announces_duplicates_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_SHUTDOWN_TIMEOUT", "2s").spawn();
    relay.wait_streaming();
    let holder = fixture.sql();
    holder.execute("begin");
    holder.execute("select from walpost.checkpoint for update");
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    relay.wait_published(100, seconds(20));
    relay.stop();
    holder.execute("rollback");
    let last = relay.log();
    assert!(!last.contains("there will be no duplicates"), "{last}");
    assert!(last.contains("the next start reads"), "{last}");
    fixture.walpost("run --until-caught-up").env("WALPOST_READ_BACK", "false").succeeds(seconds(40));
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert!(!report.repeated.is_empty(), "nothing repeated, so nothing was tested");
}

/// Rows that were delivered before the poison message are confirmed before the process exits, even if it is stopped
/// immediately.
#[test]
fn a_stop_at_a_poison_message_causes_no_duplicates() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(2_000);
    let expected = workload.run();
    fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         values ('a', 'b', 'Broken', 'not a topic', '{}')",
    );
    let relay = fixture.walpost("run").env("WALPOST_ON_POISON", "stop").spawn();
    relay.wait_published(2_000, seconds(40));
    relay.stop();
    fixture.walpost("run --until-caught-up").env("WALPOST_ON_POISON", "skip").succeeds(seconds(40));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// A newly parked message, and every row delivered after it, can be confirmed only once the stream has passed the write
/// that parked it. A relay that is stopped at that moment keeps reading up to that position.
#[test]
fn a_stop_right_after_parking_causes_no_duplicates() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let (workload, mut expected) = (fixture.workload().rows(50), Vec::new());
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_READ_BACK", "false");
    for round in 1..=5 {
        // All rows commit before the relay starts, so the write that parks the message follows all of them in the WAL.
        fixture.sql().execute(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', 'b', 'Broken', 'not a topic', '{}')",
        );
        expected.extend(workload.run());
        let relay = walpost("run").spawn();
        relay.wait_published(50, seconds(40));
        relay.stop();
        assert!(relay.log().contains("there will be no duplicates"), "{}", relay.log_tail());
        let parked = fixture.sql().number("select count(*) from walpost.parked_messages");
        assert_eq!(parked, round);
    }
    walpost("run --until-caught-up").succeeds(seconds(40));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn sighup_leaves_the_relay_running() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    relay.signal(libc::SIGHUP);
    relay.wait_log("SIGHUP has no effect", seconds(30));
    outbox.add("1");
    outbox.wait_published("1");
}
