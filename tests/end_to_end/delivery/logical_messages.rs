//! Logical messages are published like rows, in WAL order, and only if their transaction commits.

use kit::*;

#[test]
fn committed_logical_messages_arrive_in_order_among_the_rows() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    let with = |arguments: &str| fixture.walpost(arguments).env("WALPOST_MESSAGES_PREFIX", "app.outbox");
    with("setup --install record,emit,payload-limit").succeeds(seconds(30));
    let again = with("setup --install record,emit,payload-limit").succeeds(seconds(30));
    assert!(again.stdout.contains("payload size limit: exists"), "{}", again.stdout);
    let relay = with("run").spawn();
    relay.wait_streaming();

    let sql = fixture.sql();
    let name = &fixture.name;
    let emit = |value: u32| {
        sql.execute(&format!(
            "select walpost.emit('{name}', 'key', 'Placed', '{{\"n\": {value}}}', '{{\"a\": \"b\"}}')"
        ))
    };
    let record =
        |value: u32| sql.execute(&format!("select walpost.record('{name}', 'key', 'Placed', '{{\"n\": {value}}}')"));
    sql.execute("begin");
    emit(1);
    record(2);
    emit(3);
    sql.execute("commit; begin");
    emit(4);
    sql.execute("rollback");
    sql.execute(
        "select pg_logical_emit_message(false, 'app.outbox', '{}'), pg_logical_emit_message(true, 'others', '{}')",
    );
    record(5);
    relay.wait_published(4, seconds(40));
    let records = kafka.read(&[topic.as_str()]);
    let values: Vec<String> =
        records.iter().map(|record| String::from_utf8(record.value.clone().expect("a value")).expect("text")).collect();
    assert_eq!(values, [r#"{"n": 1}"#, r#"{"n": 2}"#, r#"{"n": 3}"#, r#"{"n": 5}"#]);
    let first = &records[0];
    assert_eq!((first.header("eventType").as_deref(), first.header("a").as_deref()), (Some("Placed"), Some("b")));
    assert!(first.header("id").is_some_and(|id| id.len() == 36));
    let ignored = |kind: &str| relay.metric("walpost_changes_ignored_total", &format!("kind=\"{kind}\""));
    assert_eq!((ignored("message_not_transactional"), ignored("message")), (Some(1.0), Some(1.0)));

    // `walpost.record()` rejects an oversize message and, in strict mode, a message without an accompanying write.
    assert!(sql.try_execute("select walpost.record('x', 'k', 'E', '{}', strict => true)").is_err());
    assert!(sql.try_execute("select walpost.record('x', 'k', 'E', to_jsonb(repeat('x', 900000)))").is_err());
    // A message that is not a valid event is parked, as a row would be.
    sql.execute("select pg_logical_emit_message(true, 'app.outbox', 'no json')");
    wait_for(seconds(40), "the parked message", || relay.metric("walpost_parked_messages", "") == Some(1.0));
}

#[test]
fn logical_messages_prevent_sharding_and_arrive_again_after_a_merge() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    let with = |arguments: &str| fixture.walpost(arguments).env("WALPOST_MESSAGES_PREFIX", "app.outbox");
    let sql = fixture.sql();
    let emit = |value: u32| sql.execute(&format!("select walpost.emit('{}', 'key', 'E', '{value}')", fixture.name));
    let slots = || sql.number("select count(*) from pg_replication_slots");
    with("setup --install emit").succeeds(seconds(30));
    emit(1);
    let refused = with("setup --shards 2").output(seconds(30));
    assert!(refused.code == 78 && refused.stderr.contains("messages.prefix is set"), "{refused:?}");
    assert_eq!(slots(), 1);

    // A `setup` that lacks the setting divides the outbox. The old slot still publishes its messages.
    fixture.walpost("setup --shards 2").succeeds(seconds(60));
    let stopped = with("run --until-caught-up").output(seconds(60));
    assert!(stopped.code == 78 && stopped.stderr.contains("messages.prefix is set"), "{stopped:?}");
    assert_eq!((slots(), kafka.count(&[&topic])), (2, 1));

    fixture.walpost("setup --shards 1").succeeds(seconds(60));
    let refused = fixture.walpost("run --until-caught-up").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("messages.prefix was"), "{refused:?}");
    with("run --until-caught-up").env("WALPOST_MESSAGES_PREFIX", "").succeeds(seconds(60));
    emit(2);
    with("doctor").succeeds(seconds(60));
    with("run --until-caught-up").succeeds(seconds(60));
    let values: Vec<_> = kafka.read(&[&topic]).into_iter().filter_map(|record| record.value).collect();
    assert_eq!(values, [b"1", b"2"]);
    assert_eq!(slots(), 1);
}

#[test]
fn logical_messages_work_with_cloudevents_and_with_a_column_of_the_table_in_the_topic() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("orders.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    let with = |arguments: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_MESSAGES_PREFIX", "app.outbox");
        command.env("WALPOST_TOPIC", "orders.{region}").env("WALPOST_HEADERS_PROFILE", "cloudevents")
    };
    let sql = fixture.sql();
    sql.execute("alter table outbox_messages add region text; set timezone = 'Asia/Kolkata'");
    with("setup --install emit").succeeds(seconds(30));
    // The first message names no topic, and has no region for the template.
    sql.execute("select walpost.emit('order', 'a', 'Placed', '1')");
    sql.execute(&format!("select walpost.emit('order', 'b', 'Placed', '2', topic => '{topic}')"));
    with("run --until-caught-up").succeeds(seconds(60));
    assert_eq!(sql.value("select string_agg(reason, ' ') from walpost.parked_messages"), "bad_topic");
    let records = kafka.read(&[topic.as_str()]);
    let [record] = &records[..] else { panic!("expected one record: {records:?}") };
    let time = record.header("ce_time").expect("a time");
    assert!(time.ends_with('Z'), "{time}");
    assert!(sql.is_true(&format!("select '{time}' between now() - interval '1 hour' and now()")), "{time}");
}
