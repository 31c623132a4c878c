//! Values at the limits of both servers: a payload that is too large to be parked as a copy, and a row that Postgres
//! can store but cannot send.

use serde_json::Value;

use kit::*;

/// This size exceeds the limit for a parked copy (32 MiB), but not the limit of the Kafka client (100 MB).
const LARGE: usize = 34_000_000;

fn listed(outbox: &NumberedOutbox) -> Vec<Value> {
    let output = outbox.fixture.walpost("parked list --all --json").succeeds(seconds(20));
    let whole: Value = serde_json::from_str(&output.stdout).expect("JSON");
    whole["messages"].as_array().expect("a list").clone()
}

/// A message with a large value is parked by reference. It blocks its key, but no copy is kept in memory or in the
/// database. A retry reads the identical bytes from the outbox, or reports that the row has been deleted.
#[test]
fn a_huge_value_is_parked_by_reference_and_retried_from_the_outbox_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for payload in ["jsonb", "bytea"] {
        let outbox = NumberedOutbox::without_setup(&postgres, kafka);
        outbox.sql.execute(&format!("alter table outbox_messages drop payload, add payload {payload}"));
        outbox.fixture.walpost("setup").succeeds(seconds(30));
        let large = match payload {
            "jsonb" => format!("jsonb_build_object('n', 1, 'filler', repeat('x', {LARGE}))"),
            _ => format!("decode('00ff', 'hex') || convert_to(repeat('x', {LARGE}), 'UTF8')"),
        };
        let insert = |key: &str, value: &str, headers: &str| {
            outbox.sql.execute(&format!(
                "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, headers)
                 values ('a', '{key}', 'e', '{}', {value}, '{headers}')",
                outbox.topic
            ));
        };
        let small = if payload == "jsonb" { "'{\"n\": 2}'" } else { "'\\x02'" };
        let relay = outbox.fixture.walpost("run").spawn();
        insert("k", &large, "{\"h\": \"ü\"}");
        insert("k", small, "{}");
        insert("gone", &large, "{}");
        // This row has no key, so it cannot be converted into a record.
        insert("", &large, "{}");
        insert("other", small, "{}");
        relay.wait_status(seconds(180), "all large messages to be parked", |status| {
            status["parked"]["messages"].as_u64().filter(|n| *n == 4)
        });
        wait_for(seconds(40), "the row of the other key", || kafka.count(&[&outbox.topic]) == 1);
        let kept = outbox.sql.number("select pg_total_relation_size('walpost.parked_messages')");
        let bytes = outbox.sql.number("select sum(value_bytes) from walpost.parked_messages");
        assert!(kept < 1_000_000 && bytes < 10_000, "{kept} bytes on disk, {bytes} counted");
        let of_k = listed(&outbox)[0]["id"].as_i64().expect("an id");
        let is_huge = |message: &Value| message["value_bytes"].as_u64() >= Some(LARGE as u64);
        assert_eq!(Vec::from_iter(listed(&outbox).iter().map(is_huge)), [true, false, true, true]);
        let shown = outbox.fixture.walpost(&format!("parked show {of_k} --json")).succeeds(seconds(20));
        let shown: Value = serde_json::from_str(&shown.stdout).expect("JSON");
        assert_eq!(shown["row"]["in_table"]["column"], "payload", "{shown}");
        relay.stop();

        kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "90000000")]);
        outbox.sql.execute("delete from outbox_messages where aggregate_id = 'gone'");
        let relay = outbox.fixture.walpost("run").env("WALPOST_ON_NULL_KEY", "allow").spawn();
        outbox.fixture.walpost("parked retry --all").succeeds(seconds(20));
        relay.wait_status(seconds(180), "only one parked message to remain", |status| {
            status["parked"]["messages"].as_u64().filter(|n| *n == 1)
        });
        let left = listed(&outbox);
        assert_eq!((&left[0]["reason"], &left[0]["state"]), (&"value_gone".into(), &"parked".into()), "{left:?}");
        assert_eq!(relay.metric("walpost_retries_total", "session").unwrap_or(0.0), 0.0, "{}", relay.log_tail());
        relay.stop();

        let seen = kafka.read(&[&outbox.topic]);
        let lengths: Vec<(&[u8], usize)> = seen
            .iter()
            .map(|record| (record.key.as_deref().unwrap_or_default(), record.value.as_deref().map_or(0, <[u8]>::len)))
            .collect();
        let (small, whole) = if payload == "jsonb" { (8, LARGE + 22) } else { (1, LARGE + 2) };
        let expected: [(&[u8], usize); 4] = [(b"other", small), (b"k", whole), (b"k", small), (b"", whole)];
        assert_eq!(lengths, expected, "{payload}");
        let value = seen[1].value.as_deref().expect("a value");
        match payload {
            "jsonb" => assert!(value.starts_with(b"{\"n\": 1, \"filler\": \"xxx") && value.ends_with(b"xxx\"}")),
            _ => assert!(value.starts_with(b"\x00\xffxxx")),
        }
        assert_eq!(seen[1].header("h").as_deref(), Some("ü"));
    }
}

/// The WAL has the only copy of such an event, so a reference to its row would lose it.
#[test]
fn a_huge_value_whose_row_is_deleted_stays_in_the_wal_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let write_and_delete = |key: &str| {
        outbox.sql.execute(&format!(
            "begin;
             insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', '{key}', 'e', '{}', to_jsonb(repeat('x', {LARGE})));
             delete from outbox_messages;
             commit",
            outbox.topic
        ));
    };
    let catch_up = outbox.fixture.walpost("run --until-caught-up");
    write_and_delete("k");
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_state("stopped", seconds(120));
    let (_, said) = relay.readyz();
    assert!(said.contains("its row no longer exists") && said.contains("on_poison = \"skip\""), "{said}");
    relay.kill9();
    kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "90000000")]);
    catch_up.succeeds(seconds(120));
    assert_eq!((kafka.count(&[&outbox.topic]), listed(&outbox).len()), (1, 0));

    // A row without a key is parked as its columns.
    write_and_delete("");
    let refused = catch_up.output(seconds(120));
    assert!(refused.code == 100 && refused.stderr.contains("its row no longer exists"), "{}", refused.stderr);
    outbox.fixture.walpost("run --until-caught-up").env("WALPOST_ON_POISON", "skip").succeeds(seconds(120));
    catch_up.succeeds(seconds(60));
    assert_eq!((kafka.count(&[&outbox.topic]), listed(&outbox).len()), (1, 0));
}

/// A `bytea` of 600 MB fits into a row, but its hexadecimal form exceeds the server's buffer limit, so the stream
/// always fails at the same position. The relay detects this, reports a remedy, and does not retry in a tight loop.
/// After the remedy, all other rows arrive.
#[test]
fn a_row_that_the_server_cannot_send_is_named_and_its_remedy_works_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages drop payload, add payload bytea");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    let insert = |number: u8| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', 'k', 'e', '{}', '\\x{number:02x}')",
            outbox.topic
        ));
    };
    insert(1);
    let relay = outbox.fixture.walpost("run").spawn();
    wait_for(seconds(40), "the first row", || kafka.count(&[&outbox.topic]) == 1);
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         values ('a', 'huge', 'e', '{}', convert_to(repeat('x', 600000000), 'UTF8'))",
        outbox.topic
    ));
    insert(2);
    relay.wait_state("stalled", seconds(120));
    let (ready, said) = relay.readyz();
    assert!(!ready && said.contains("repeatedly ends the stream") && said.contains("memory alloc"), "{said}");
    assert!(said.contains("pg_drop_replication_slot") && said.contains("walpost recover"), "{said}");
    assert_eq!(kafka.count(&[&outbox.topic]), 1);
    let attempts = relay.metric("walpost_retries_total", "session").unwrap_or(0.0);
    hold(seconds(8), "the relay does not retry in a tight loop", || {
        relay.state() == "stalled" && relay.metric("walpost_retries_total", "session").unwrap_or(0.0) <= attempts + 1.0
    });
    relay.stop();

    outbox.sql.execute("delete from outbox_messages where aggregate_id = 'huge'");
    outbox.sql.value(&format!("select pg_drop_replication_slot('{}')", outbox.fixture.name));
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    insert(3);
    outbox.fixture.catch_up(seconds(60));
    let mut values: Vec<_> = kafka.read(&[&outbox.topic]).into_iter().filter_map(|record| record.value).collect();
    values.dedup();
    // The first row was confirmed, but it may be newer than the checkpoint's horizon and so be published again.
    let expected = [vec![1], vec![2], vec![3]];
    assert!(values == expected || values == [&expected[..1], &expected[..]].concat(), "{values:?}");
}

/// The relay handles the largest text that the server can send. No row is lost or blocked, and the size of that row
/// bounds the memory usage.
#[test]
#[ignore = "slow: writes and decodes a row of 900 MB"]
fn a_row_of_nine_hundred_megabytes_is_parked_and_all_others_flow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages alter payload type text");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    outbox.insert([1]);
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         values ('a', 'huge', 'e', '{}', repeat('x', 900000000))",
        outbox.topic
    ));
    outbox.insert([2]);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_arrived(&[1, 2]);
    assert_eq!(listed(&outbox).len(), 1);
    outbox.fixture.wait_slot_follows(seconds(30));
    let memory = relay.memory().expect("a running relay");
    println!("peak {} MB", memory.peak / 1_000_000);
    assert!(memory.peak < 1_200_000_000, "peak of resident memory: {} MB", memory.peak / 1_000_000);
    wait_for(seconds(30), "memory to be released", || relay.memory().is_some_and(|memory| memory.now < 200_000_000));
    relay.stop();
}
