//! After a crash, a relay reads its topics back and skips exactly those rows whose own records it finds.

use kit::*;

/// Kills a relay after Kafka has acknowledged rows and before they are confirmed to Postgres.
fn killed_before_it_could_confirm(
    fixture: &OutboxFixture,
    workload: &WorkloadSettings,
    read_back: &str,
) -> (Vec<ExpectedRecord>, f64) {
    let run = || fixture.walpost("run").env("WALPOST_READ_BACK", read_back);
    let relay = run().spawn();
    let mut expected = workload.run();
    relay.wait_published(expected.len() as u64, seconds(40));
    fixture.wait_slot_follows(seconds(20));
    let _held = relay.hold_at("checkpoint");
    let before = relay.published();
    let more = workload.run();
    relay.wait_published(before + more.len() as u64, seconds(40));
    relay.kill9();
    expected.extend(more);
    let relay = run().spawn();
    expected.extend(workload.run());
    relay.wait_streaming();
    let sent = expected.len() as u64;
    wait_for(seconds(60), "all rows to be settled", || {
        let settled = relay.metric("walpost_messages_skipped_total", "").unwrap_or(0.0) as u64 + relay.published();
        settled >= sent / 3
    });
    let skipped = relay.metric("walpost_messages_skipped_total", "").unwrap_or(0.0);
    relay.stop();
    fixture.catch_up(seconds(40));
    (expected, skipped)
}

#[test]
fn read_back_prevents_duplicates_of_unconfirmed_rows_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for (read_back, repeats) in [("true", false), ("false", true)] {
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let workload = fixture.workload().rows(2_000);
        let (expected, skipped) = killed_before_it_could_confirm(&fixture, &workload, read_back);
        let report = kafka.verify(&workload, &expected);
        report.assert_at_least_once();
        assert_eq!(!report.repeated.is_empty(), repeats, "read_back = {read_back}: {report}");
        assert_eq!(skipped > 0.0, !repeats, "{skipped} rows were found in their topics");
    }
}

#[test]
fn kafka_3_receives_each_row_once_across_a_crash_slow() {
    let (kafka, postgres) = (Kafka::builder().version("3.6.2").start(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(500);
    let (expected, skipped) = killed_before_it_could_confirm(&fixture, &workload, "true");
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert!(report.repeated.is_empty() && skipped > 0.0, "{report}");
    fixture.walpost("doctor").succeeds(seconds(60));
}

#[test]
fn kills_under_load_cause_no_duplicates() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    for _ in 0..8 {
        let relay = fixture.walpost("run").spawn();
        relay.wait_published(300, seconds(60));
        relay.kill9();
    }
    let expected = load.stop();
    fixture.catch_up(seconds(90));
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    println!("{} rows, {} repeated after 8 kills", expected.len(), report.repeated.len());
    assert!(report.repeated.is_empty(), "{report}");
}

/// Accepted partitions move keys. A row whose record is in the key's former partition is published again, and no row is
/// lost.
#[test]
fn partitions_added_after_a_kill_lose_no_row() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(1_000);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 2, &[]);
    }
    let relay = fixture.walpost("run").spawn();
    let mut expected = workload.run();
    relay.wait_published(expected.len() as u64, seconds(40));
    wait_for(seconds(40), "both topics to be stored", || {
        fixture.sql().number("select count(*) from walpost.topics") == 2
    });
    let _held = relay.hold_at("checkpoint");
    let before = relay.published();
    expected.extend(workload.run());
    relay.wait_published(before + 1_000, seconds(40));
    relay.kill9();
    for topic in workload.topics() {
        kafka.add_partitions(&topic, 7);
    }
    fixture.walpost("setup --accept-partitions").succeeds(seconds(60));
    expected.extend(workload.run());
    fixture.catch_up(seconds(60));
    let report = kafka.verify(&workload, &expected);
    assert!(report.lost.is_empty() && report.invented.is_empty(), "{report}");
}

/// Rows that were sent to the old topic are not found in the new topic, so all of them are published there in order.
#[test]
fn a_route_changed_after_a_kill_loses_no_row() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let [before, after] = ["before", "after"].map(|name| format!("{name}-{}", fixture.name));
    let sql = fixture.sql();
    let insert = |from: u64| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select 'a', 'k', 'e', jsonb_build_object('n', n) from generate_series({from}, {from} + 49) n"
        ));
    };
    let numbers = |topic: &str| -> Vec<u64> {
        let number = |record: &ConsumedRecord| {
            let value: serde_json::Value = serde_json::from_slice(record.value.as_deref()?).ok()?;
            value["n"].as_u64()
        };
        kafka.read(&[topic]).iter().map(|record| number(record).expect("a number")).collect()
    };
    let run = |topic: &str| {
        kafka.create_topic(topic, 1, &[]);
        fixture.walpost("run").arg("--topic").arg(topic).spawn()
    };
    let relay = run(&before);
    insert(1);
    relay.wait_published(50, seconds(40));
    fixture.wait_slot_follows(seconds(20));
    let _held = relay.hold_at("checkpoint");
    insert(51);
    relay.wait_published(100, seconds(40));
    relay.kill9();
    insert(101);
    let relay = run(&after);
    wait_for(seconds(40), "the last row under its new name", || numbers(&after).last() == Some(&150));
    relay.stop();
    assert_eq!(numbers(&before), Vec::from_iter(1..=100));
    let there = numbers(&after);
    assert!(there == Vec::from_iter(51..=150) || there == Vec::from_iter(1..=150), "{there:?}");
}

/// Two relays with separate slots publish one table to one topic, so each may find the other's records. Whichever
/// relay is killed, every row arrives, and the first copies are in order.
#[test]
fn two_slots_publishing_to_one_topic_lose_and_reorder_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let second = format!("{}_second", fixture.name);
    for slot in [&fixture.name, &second] {
        fixture.walpost("setup --accept-gap").slot(slot).succeeds(seconds(30));
    }
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    let mut relays = [&fixture.name, &second].map(|slot| fixture.walpost("run").slot(slot).spawn());
    for round in 0..6 {
        let slot = [&fixture.name, &second][round % 2];
        relays[round % 2].wait_published(100, seconds(60));
        relays[round % 2].kill9();
        relays[round % 2] = fixture.walpost("run").slot(slot).spawn();
    }
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    for (relay, slot) in relays.iter().zip([&fixture.name, &second]) {
        relay.stop();
        fixture.walpost("run --until-caught-up").slot(slot).succeeds(seconds(60));
    }
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    println!("{} rows, {} records", expected.len(), report.seen);
}

/// The relay stops between rows of one transaction that have the same message id. The last one also has the key and the
/// payload of the first.
#[test]
fn a_record_does_not_stand_for_other_rows_with_its_message_id() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id text default 'request-1'");
    outbox.set("ON_POISON", "stop").run("setup");
    outbox.sql.execute("begin");
    outbox.add("same");
    outbox.add_too_large();
    outbox.add("same");
    outbox.sql.execute("commit");
    assert_ne!(outbox.walpost("run --until-caught-up").output(seconds(60)).code, 0);
    assert_eq!(outbox.published(), "same");
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
    outbox.catch_up();
    assert_eq!(outbox.published(), "same large same");
}

#[test]
fn a_record_does_not_stand_for_a_row_of_another_outbox() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute(&format!("create table billing (id bigserial primary key, {EVENT_COLUMNS})"));
    let billing = |arguments: &str| {
        let command = outbox.walpost(arguments).args("--table billing --publication billing");
        command.slot(&format!("{}_billing", outbox.name)).succeeds(seconds(60))
    };
    outbox.run("setup");
    billing("setup");
    outbox.sql.execute(
        "insert into outbox_messages (payload) values ('placed'); insert into billing (payload) values ('invoiced')",
    );
    outbox.catch_up();
    billing("run --until-caught-up");
    assert_eq!(outbox.published(), "placed invoiced");
}

/// Restarts Postgres in a later second, so that the next relay begins a new epoch. With `disk`, its data is reset.
fn restart(postgres: &mut Postgres, outbox: &mut ShortPayloadOutbox, disk: Option<&std::path::Path>) {
    // The new epoch must follow both the last commit and the stored epoch, which can be rounded up.
    let last = outbox.sql.value("select greatest(now(), to_timestamp(epoch)) from walpost.checkpoint");
    let is_later = format!("select now() > '{last}'::timestamptz + '1 s'");
    wait_for(seconds(10), "a later second", || outbox.sql.is_true(&is_later));
    postgres.stop(ShutdownMode::Fast, seconds(30));
    disk.into_iter().for_each(|disk| postgres.put_back(disk));
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
}

/// A test database is reset from a copy of its data directory, and the same test runs again. The new row has the id, the
/// LSN and the content of the old one.
#[test]
fn a_record_from_before_a_restore_does_not_stand_for_an_equal_new_row_slow() {
    let mut postgres = Postgres::builder(MAJOR).conf("autovacuum = off").start();
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.catch_up();
    let disk = postgres.keep_disk();
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
    // In the last round, the row commits before the relay's epoch begins.
    for restarts_again in [false, false, true] {
        restart(&mut postgres, &mut outbox, Some(&disk));
        outbox.sql.execute("select pg_switch_wal(); insert into outbox_messages (payload) values ('same')");
        if restarts_again {
            restart(&mut postgres, &mut outbox, None);
        }
        outbox.catch_up();
    }
    assert_eq!(outbox.published(), "same same same");
    let tokens = Vec::from_iter(outbox.records().iter().filter_map(|record| record.header("token")));
    let positions = Vec::from_iter(tokens.iter().filter_map(|token| Some(token.split_once('-')?.1)));
    assert!(positions[0] == positions[1] || positions[1] == positions[2], "no LSN was repeated: {tokens:?}");
}

#[test]
fn a_row_is_found_in_an_earlier_epoch_and_without_the_id_header() {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("ON_POISON", "stop").set("HEADERS_ID", "").run("setup");
    outbox.sql.execute("begin");
    outbox.add("first");
    outbox.add_too_large();
    outbox.sql.execute("commit");
    assert_ne!(outbox.walpost("run --until-caught-up").output(seconds(60)).code, 0);
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
    restart(&mut postgres, &mut outbox, None);
    outbox.catch_up();
    assert_eq!(outbox.published(), "first large");
    let epochs =
        Vec::from_iter(outbox.records().iter().filter_map(|record| Some(record.header("token")?[..10].to_owned())));
    assert_ne!(epochs[0], epochs[1]);
}
