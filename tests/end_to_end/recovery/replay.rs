//! `walpost replay` publishes the selected rows again, with or without a running relay, and leaves each key with its
//! newest event.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kit::*;

fn insert(sql: &Sql, fixture: &OutboxFixture, key: &str, number: u32) {
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{}', '{key}', 'n', '{number}')",
        fixture.name
    ));
}

/// Returns the key and the value of each replayed record in a topic.
fn replayed(kafka: &Kafka, topic: &str) -> Vec<String> {
    let text = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap_or_default()).expect("text");
    let records =
        kafka.read(&[topic]).into_iter().filter(|record| record.header("origin").as_deref() == Some("replay"));
    records.map(|record| format!("{}={}", text(record.key), text(record.value))).collect()
}

#[test]
fn a_replay_ends_with_the_latest_row_of_each_key_and_can_be_resumed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    let sql = fixture.sql();
    for number in 1..=3 {
        insert(&sql, &fixture, "a", number);
        insert(&sql, &fixture, "b", number);
    }
    fixture.catch_up(seconds(60));
    let would = |options: &str| {
        let report = fixture.walpost("replay --dry-run --json").args(options).succeeds(seconds(30));
        serde_json::from_str::<serde_json::Value>(&report.stdout).expect("JSON")["would_publish"].as_u64()
    };
    let relay = fixture.walpost("run").spawn();
    insert(&sql, &fixture, "c", 1);
    relay.wait_published(1, seconds(40));
    assert_eq!(would("--all"), Some(7));

    // A replay to another topic adds no later rows of the selected keys.
    let other = format!("{topic}.again");
    fixture.walpost("replay --id 3..4 --yes --to").arg(&other).succeeds(seconds(60));
    assert_eq!(replayed(kafka, &other), ["a=2", "b=2"]);
    // Rows are skipped if `--to` names their own topic while the relay is writing to it.
    let left_out = fixture.walpost("replay --id 3..4 --yes --to").arg(&topic).succeeds(seconds(60));
    assert!(left_out.stderr.contains("2 rows skipped"), "{}", left_out.stderr);
    assert!(replayed(kafka, &topic).is_empty());
    relay.stop();

    // Later rows of the key are replayed too, so that its last record is its latest row.
    assert_eq!(would("--id 3..3"), Some(2));
    fixture.walpost("replay --id 3..3 --yes").succeeds(seconds(60));
    assert_eq!(replayed(kafka, &topic), ["a=2", "a=3"]);
    fixture.walpost("replay --key b --after 4 --rate 100 --yes").succeeds(seconds(60));
    assert_eq!(replayed(kafka, &topic), ["a=2", "a=3", "b=3"]);
    assert_eq!(fixture.walpost("replay --yes").output(seconds(30)).code, 2, "everything must be asked for");
    // The replay has not moved the slot.
    insert(&sql, &fixture, "a", 4);
    fixture.catch_up(seconds(60));
    let all = kafka.read(&[topic.as_str()]);
    assert_eq!(all.last().and_then(|record| record.value.clone()).as_deref(), Some(&b"4"[..]));
    assert_eq!(all.len(), 7 + 3 + 1);
}

/// Rows reach the same topic with the same key, although their columns differ.
#[test]
fn a_replay_follows_the_topic_and_key_of_the_records() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("orders.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    fixture.sql().execute(&format!(
        "alter table outbox_messages add new_key text, add region text;
         insert into outbox_messages (aggregate_type, aggregate_id, new_key, topic, region, event_type, payload) values
             ('order', 'a', null, null, '{name}', 'n', '1'),
             ('order', 'a', null, '{topic}', null, 'n', '2'),
             ('refund', 'a', null, '', '{name}', 'n', '3'),
             ('order', 'old', 'a', null, '{name}', 'n', '4'),
             ('order', 'a', 'b', null, '{name}', 'n', '5'),
             ('order', 'a', null, null, 'elsewhere', 'n', '6')",
        name = fixture.name
    ));
    let walpost = |arguments: &str, template: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_TOPIC", template);
        command.env("WALPOST_COLUMNS_AGGREGATE_ID", "new_key,aggregate_id").succeeds(seconds(60))
    };
    walpost("setup", "orders.{region}");
    assert_eq!(walpost("replay --id 1..1 --yes --json", "orders.{region}").json()["published"], 4);
    assert_eq!(replayed(kafka, &topic), ["a=1", "a=2", "a=3", "a=4"]);
    // The selection also finds the rows whose key is in the second listed column.
    assert_eq!(walpost("replay --key a --dry-run --json", "orders.{region}").json()["would_publish"], 5);
    // SQL cannot compute a topic with a filter, so the key is followed through all topics.
    assert_eq!(walpost("replay --id 1..1 --dry-run --json", "orders.{region|snake}").json()["would_publish"], 5);
}

/// Starts a replay of one row per second, and freezes it after its first record in `topic`.
fn frozen_replay(outbox: &ShortPayloadOutbox, options: &str, topic: &str) -> Walpost {
    let before = Kafka::shared().count(&[topic]);
    let replay = outbox.walpost("replay --rate 1 --yes").args(options).spawn();
    wait_for(seconds(60), "the first record", || Kafka::shared().count(&[topic]) > before);
    replay.pause();
    replay
}

/// Publishes the events `1` to `4` of one key with a relay that keeps running.
fn running_relay(outbox: &ShortPayloadOutbox, setup: &str) -> Walpost {
    outbox.run(setup);
    let relay = outbox.walpost("run").spawn();
    outbox.add("1 2 3 4");
    outbox.wait_published("1 2 3 4");
    relay
}

fn add_and_wait(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.add(payload);
    wait_for(seconds(60), "the relay to publish beside the replay", || outbox.published().contains(payload));
}

#[test]
fn an_event_that_the_relay_publishes_during_a_replay_is_repeated_at_its_end_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (setup, cleanup) in [("setup", "mark"), ("setup --shards 2", "keep")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
        outbox.set("AFTER_PUBLISH", cleanup);
        let relay = running_relay(&outbox, setup);
        let replay = frozen_replay(&outbox, "--key k", &outbox.name);
        add_and_wait(&outbox, "new");
        let writer = postgres.sql(&outbox.name);
        writer.execute("begin; insert into outbox_messages (aggregate_id, payload) values ('other', 'open')");
        replay.resume();
        wait_for(seconds(60), "the selected rows", || outbox.published().ends_with('4'));
        hold(seconds(1), "the replay waits for the writer", || outbox.published().ends_with('4'));
        writer.execute("rollback");
        assert_eq!(replay.wait_exit(seconds(60)), 0, "{}", replay.log());
        assert_eq!(replayed(Kafka::shared(), &outbox.name), ["k=1", "k=2", "k=3", "k=4", "k=new"]);
        assert!(outbox.published().ends_with("4 new"));

        // A row that the relay has not passed must not overtake the earlier rows of its key.
        relay.pause();
        outbox.add("5 6");
        let replay = outbox.walpost("replay --id 8 --yes").spawn();
        replay.wait_log("waiting for the relay", seconds(30));
        relay.resume();
        assert_eq!(replay.wait_exit(seconds(60)), 0, "{}", replay.log());
        assert!(outbox.published().ends_with("new 5 6 6"), "{}", outbox.published());
        relay.stop();
    }
}

#[test]
fn a_replay_of_a_busy_key_ends_and_keeps_the_order_of_first_arrivals() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let _relay = running_relay(&outbox, "setup");
    let (writer, is_done) = (postgres.sql(&outbox.name), AtomicBool::new(false));
    let (code, newest) = thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut newest = 4;
            while !is_done.load(Ordering::Relaxed) && newest < 5_000 {
                newest += 1;
                writer.execute(&format!("insert into outbox_messages (payload) values ('{newest}')"));
                pace(Instant::now() + Duration::from_millis(10));
            }
            newest
        });
        let code = outbox.walpost("replay --key k --yes").spawn().wait_exit(seconds(60));
        is_done.store(true, Ordering::Relaxed);
        (code, writing.join().expect("no failed insert"))
    });
    assert_eq!(code, 0);
    outbox.wait_first_arrivals(&Vec::from_iter((1..=newest).map(|number| number.to_string())).join(" "));
    assert!(outbox.published().ends_with(&format!(" {newest}")), "{}", outbox.published());
}

#[test]
fn an_interrupted_replay_says_that_keys_are_outdated_and_its_resumption_mends_them() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let relay = running_relay(&outbox, "setup");
    let replay = frozen_replay(&outbox, "--id 2", &outbox.name);
    add_and_wait(&outbox, "new");
    relay.stop();
    let writer = postgres.sql(&outbox.name);
    writer.execute("begin; lock outbox_messages in row exclusive mode");
    replay.resume();
    wait_for(seconds(60), "the selected rows", || outbox.published().ends_with('4'));
    replay.sigterm();
    assert_eq!(replay.wait_exit(seconds(30)), 75);
    let log = replay.log();
    assert!(log.contains("keys may end with an old event"), "{log}");
    let resumption = log.split('`').find(|part| part.starts_with("--after ")).expect("a position");
    // Without a relay, the open writer is no obstacle.
    outbox.run(&format!("replay --id 2 --yes {resumption}"));
    assert!(outbox.published().ends_with("4 new"), "{}", outbox.published());
}

#[test]
fn only_the_parked_messages_of_the_selected_keys_block_a_replay() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let add_to_large =
        || outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('large', 'x')");
    outbox.add("a");
    add_to_large();
    outbox.add_too_large();
    outbox.catch_up();
    // No relay has seen this row, which belongs behind the parked message.
    add_to_large();
    for selection in ["--key large", "--id 3", "--id 4"] {
        let dry_run = outbox.walpost(&format!("replay --dry-run {selection}")).output(seconds(60));
        assert!(dry_run.code == 100 && dry_run.stderr.contains("1 parked message"), "{dry_run:?}");
        assert!(!dry_run.stdout.contains("skipped"), "{dry_run:?}");
        outbox.refuses(&format!("replay --yes {selection}"), 100);
    }
    assert!(!outbox.run("replay --key k --dry-run").stderr.contains("parked"));
    outbox.run("replay --key k --yes");
    assert_eq!(outbox.published(), "a x a");

    let deleting = outbox.walpost("replay --key k --dry-run --json").env("WALPOST_AFTER_PUBLISH", "delete");
    let deleting = deleting.output(seconds(60));
    assert!(deleting.code == 100 && deleting.stderr.contains("after_publish = \"delete\""), "{deleting:?}");
    outbox.lose_slots();
    outbox.refuses("replay --key k --yes", 78);
}

#[test]
fn rows_that_are_deleted_during_a_replay_make_it_fail() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let _relay = running_relay(&outbox, "setup");
    let other = format!("{}.again", outbox.name);
    Kafka::shared().create_topic(&other, 1, &[]);
    let to_own_topic = frozen_replay(&outbox, "--all", &outbox.name);
    let to_other_topic = frozen_replay(&outbox, &format!("--all --to {other}"), &other);
    outbox.sql.execute("delete from outbox_messages where id = 4");
    for replay in [&to_own_topic, &to_other_topic] {
        replay.resume();
    }
    for replay in [&to_own_topic, &to_other_topic] {
        assert_eq!(replay.wait_exit(seconds(60)), 75);
        assert!(replay.log().contains("1 selected row could not be sent"), "{}", replay.log());
    }
    assert!(
        to_own_topic.log().contains(&format!("old event at the end of 1 key: ({},k)", outbox.name)),
        "{}",
        to_own_topic.log()
    );
    assert_eq!(replayed(Kafka::shared(), &other), ["k=1", "k=2", "k=3"]);
}

/// An idle relay would record its position only after a minute, and the open transaction holds back its horizon.
#[test]
fn an_idle_relay_records_its_position_for_a_waiting_replay() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let long = postgres.sql(&outbox.name);
    let _relay = running_relay(&outbox, "setup");
    long.execute("begin; select pg_current_xact_id()");
    let is_idle = "select updated_at < clock_timestamp() - interval '3 s' from walpost.checkpoint";
    wait_for(seconds(60), "the checkpoints to pause", || outbox.sql.is_true(is_idle));
    let paused_at = outbox.sql.value("select updated_at from walpost.checkpoint");
    outbox.sql.execute("update outbox_messages set payload = 'corrected' where id = 3");
    outbox.run("replay --id 3 --yes");
    assert_eq!(outbox.published(), "1 2 3 4 corrected 4");
    let was_early = format!("select updated_at < '{paused_at}'::timestamptz + interval '59 s' from walpost.checkpoint");
    assert!(outbox.sql.is_true(&was_early), "the replay has waited for the regular checkpoint");
}

#[test]
fn a_table_that_was_renamed_out_of_its_pattern_is_replayed_under_its_former_name() {
    let postgres = Postgres::start_major(MAJOR);
    let table = |schema: &str| {
        let ids = "id bigserial primary key, message_id uuid not null default gen_random_uuid()";
        format!("create schema {schema}; create table {schema}.outbox ({ids}, {EVENT_COLUMNS});")
    };
    let mut outbox = ShortPayloadOutbox::with(&postgres, &(table("tenant_a") + &table("tenant_b")));
    let name = outbox.name.clone();
    let topic = format!("{name}.tenant_b");
    Kafka::shared().create_topic(&topic, 1, &[]);
    outbox.set("TABLE", "tenant_*.outbox").set("TOPIC", &format!("{name}.{{schema}}")).run("setup");
    outbox.sql.execute("insert into tenant_b.outbox (payload) values ('1')");
    outbox.catch_up();
    outbox
        .sql
        .execute("alter schema tenant_b rename to suspended; insert into suspended.outbox (payload) values ('2')");
    outbox.catch_up();
    for selection in ["--key k", "--id 2 --in-table tenant_b.outbox", "--id 2 --in-table suspended.outbox"] {
        outbox.run(&format!("replay --yes {selection}"));
    }
    assert_eq!(replayed(Kafka::shared(), &topic), ["k=1", "k=2", "k=2", "k=2"]);
    outbox.refuses("replay --yes --id 2", 2);
}
