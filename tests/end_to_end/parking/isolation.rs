//! One topic, one parked queue or one large row does not stop the others.

use kit::*;

#[test]
fn a_missing_topic_does_not_stop_other_topics_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "topic text");
    let missing = format!("{}.missing", outbox.name);
    outbox.set("TOPICS_CREATE", "never").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.sql.execute(&format!("insert into outbox_messages (topic, payload) values ('{missing}', '1')"));
    relay.wait_state("waiting_for_topic", seconds(40));
    outbox.sql.execute(&format!("insert into outbox_messages (topic, payload) values ('{missing}', '2')"));
    outbox.add("a b");
    outbox.wait_published("a b");
    assert_eq!(relay.state(), "waiting_for_topic");
    relay.wait_status(seconds(30), "the report that other topics continue", |status| {
        status["reason"].as_str()?.ends_with("; other topics continue").then_some(())
    });
    Kafka::shared().create_topic(&missing, 1, &[]);
    relay.wait_published(4, seconds(40));
    let values: Vec<_> = Kafka::shared().read(&[&missing]).into_iter().filter_map(|record| record.value).collect();
    assert_eq!(values, [b"1", b"2"]);
    relay.stop();

    outbox.sql.execute(&format!(
        "insert into outbox_messages (topic, payload) select '{missing}' || n, n from generate_series(1, 3000) n"
    ));
    outbox.add("c");
    let _relay = outbox.set("ON_ROUTE_ERROR", "park").set("LOG_LEVEL", "off").walpost("run").spawn();
    outbox.wait_published("a b c");
    wait_count(seconds(40), "parked messages", 3000, || {
        outbox.sql.number("select count(*) from walpost.parked_messages") as u64
    });
}

#[test]
fn other_keys_continue_while_a_long_queue_drains_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    Kafka::shared().alter_topic(&outbox.name, &[]);
    outbox.set("PARKED_MAX_ROWS", "20100").run("setup");
    outbox.sql.execute("insert into outbox_messages (payload) select nullif(n, 0) from generate_series(0, 20000) n");
    outbox.catch_up();
    outbox.run("parked discard --all --yes");
    outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('other', 'other')");
    let relay = outbox.walpost("run").spawn();
    relay.wait_published(20_001, seconds(60));
    let published = outbox.published();
    let mut values: Vec<&str> = published.split(' ').collect();
    // The table is more than half full until 10,000 are gone.
    let position = values.iter().position(|value| *value == "other").expect("the other key's row");
    assert!(position < 9_000, "it came after {position} parked rows");
    values.remove(position);
    assert!(values.iter().zip(1..).all(|(value, number)| value.parse() == Ok(number)));
}

#[test]
fn a_large_value_from_a_path_is_parked_by_reference_and_retried() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("COLUMNS_PAYLOAD", "payload->>'v'").run("setup");
    outbox.sql.execute(r#"insert into outbox_messages (payload) values ('{"v": "' || repeat('x', 33 << 20) || '"}')"#);
    outbox.walpost("run --until-caught-up -X compression.type=none").succeeds(seconds(60));
    assert!(outbox.sql.number("select value_bytes from walpost.parked_messages") < 1_000);
    outbox.sql.execute(r#"update outbox_messages set payload = '{"v": "corrected"}'"#);
    outbox.run("parked retry --all");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("corrected");
    // The latency includes a message that was parked.
    wait_for(seconds(40), "its latency", || relay.metric("walpost_end_to_end_latency_seconds_count", "") == Some(1.0));
}
